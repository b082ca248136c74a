//! Messages of DNS (RFC 1035, and RFC 6891 for what came later) as they come in and go out. Pure.

use std::str::FromStr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder};
use domain::base::name::{ToLabelIter, ToName};
use domain::base::{Message, MessageBuilder, Name, Serial, StaticCompressor, Ttl};
use domain::rdata::{A, AllRecordData, Cname, Ns, Ptr, Soa, Srv, Txt};

use super::zone::{Data, ZoneFacts};

/// Largest message by UDP: nothing between a pod and its node cuts it in two, nor on most ways to a resolver (RFC 9715).
pub(super) const DATAGRAM_BYTES_MAX: u16 = 1_232;
/// What everybody takes by UDP who says nothing else (RFC 1035, section 4.2.1).
const DATAGRAM_BYTES_MIN: u16 = 512;
/// An OPT record without options.
const OPT_BYTES: usize = 11;
/// How long anybody may keep what is said of the cluster, also that there is no such name: a stale one lives no longer.
const TTL: Ttl = Ttl::from_secs(5);
/// What an answer says that was kept beyond its time.
const TTL_STALE: Ttl = Ttl::from_secs(5);

type Target = StaticCompressor<BytesMut>;

/// A question as somebody asks it.
#[derive(Clone, Debug)]
pub(super) struct Query {
    id: u16,
    /// As it was written: who mixes cases wants to see them again.
    name: Name<Bytes>,
    pub(super) kind: Rtype,
    class: Class,
    recursion: bool,
    unchecked: bool,
    extension: Option<Extension>,
}

/// What an OPT record says.
#[derive(Clone, Copy, Debug)]
struct Extension {
    bytes: u16,
    dnssec: bool,
}

/// What is no question that could be answered.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unreadable {
    /// It is told so.
    Answered(Bytes),
    /// It could be an answer of ours that comes back, or nothing at all.
    Ignored,
}

/// What is said of the cluster's own names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) rcode: Rcode,
    /// Names that stand for each other, from the one that was asked for.
    pub(super) aliases: Vec<String>,
    /// Those of the last name.
    pub(super) records: Vec<Data>,
}

/// What a resolver is asked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Asked {
    name: Name<Bytes>,
    kind: Rtype,
    class: Class,
    dnssec: bool,
    unchecked: bool,
}

/// The form of a query to an upstream resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// With an OPT record (RFC 6891).
    Edns,
    /// RFC 1035 only.
    Plain,
}

/// What a resolver answered.
#[derive(Debug)]
pub(super) struct Heard {
    message: Message<Bytes>,
    ttl: Option<Duration>,
}

impl Query {
    pub(super) fn read(bytes: &[u8]) -> Result<Self, Unreadable> {
        let message = Message::from_slice(bytes).map_err(|_| Unreadable::Ignored)?;
        let header = message.header();
        if header.qr() {
            return Err(Unreadable::Ignored);
        }
        let refuse = |rcode| {
            let mut builder = MessageBuilder::new_bytes();
            builder.header_mut().set_id(header.id());
            builder.header_mut().set_qr(true);
            builder.header_mut().set_opcode(header.opcode());
            builder.header_mut().set_rd(header.rd());
            builder.header_mut().set_rcode(rcode);
            Unreadable::Answered(builder.finish().freeze())
        };
        if header.opcode() != Opcode::QUERY {
            return Err(refuse(Rcode::NOTIMP));
        }
        let question = message.sole_question().map_err(|_| refuse(Rcode::FORMERR))?;
        let extension = message.opt();
        let query = Self {
            id: header.id(),
            name: question.qname().to_name(),
            kind: question.qtype(),
            class: question.qclass(),
            recursion: header.rd(),
            unchecked: header.cd(),
            extension: extension.as_ref().map(|opt| Extension {
                bytes: opt.udp_payload_size(),
                dnssec: opt.dnssec_ok(),
            }),
        };
        match extension {
            // RFC 6891, section 6.1.3.
            Some(opt) if opt.version() != 0 => Err(Unreadable::Answered(query.end(
                query.begin(Rcode::NOERROR, usize::MAX).additional(),
                OptRcode::BADVERS,
            ))),
            _ if query.class != Class::IN => Err(Unreadable::Answered(query.failure(Rcode::REFUSED))),
            // Zones as a whole, and records about a connection: nobody has them from here.
            _ if (Rtype::TKEY..=Rtype::MAILA).contains(&query.kind) => {
                Err(Unreadable::Answered(query.failure(Rcode::NOTIMP)))
            }
            _ => Ok(query),
        }
    }

    /// The name in lower case, without a dot at the end. What no name of the cluster has in it is `?`, dots inside a label too.
    pub(super) fn text(&self) -> String {
        let mut text = String::with_capacity(self.name.len());
        for label in self.name.iter_labels().filter(|label| !label.is_root()) {
            if !text.is_empty() {
                text.push('.');
            }
            text.extend(
                label
                    .as_slice()
                    .iter()
                    .map(|byte| match byte.to_ascii_lowercase() {
                        byte @ (b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_') => char::from(byte),
                        _ => '?',
                    }),
            );
        }
        text
    }

    /// Most bytes of the answer by UDP.
    pub(super) fn room(&self) -> usize {
        let told = self
            .extension
            .map_or(DATAGRAM_BYTES_MIN, |extension| extension.bytes);
        told.clamp(DATAGRAM_BYTES_MIN, DATAGRAM_BYTES_MAX).into()
    }

    /// An answer that says no more than that.
    pub(super) fn failure(&self, rcode: Rcode) -> Bytes {
        self.end(self.begin(rcode, usize::MAX).additional(), OptRcode::NOERROR)
    }

    /// What the cluster has.
    pub(super) fn reply(&self, reply: &Reply, zone: &ZoneFacts, room: usize) -> Bytes {
        let mut answer = self.begin(reply.rcode, room);
        answer.header_mut().set_aa(true);
        let Some(owner) = self.aliases(&mut answer, &reply.aliases) else {
            return self.cut(answer);
        };
        for data in &reply.records {
            if !push(&mut answer, &owner, data, zone) {
                return self.cut(answer);
            }
        }
        let mut authority = answer.authority();
        // RFC 2308, section 2: without it nobody knows how long there is nothing.
        let is_answered = !reply.records.is_empty() || self.kind == Rtype::CNAME && !reply.aliases.is_empty();
        if !is_answered && reply.rcode != Rcode::SERVFAIL {
            let soa = name(&zone.domain).zip(authority_of(zone));
            let told = soa.map(|(apex, soa)| authority.push((apex, Class::IN, TTL, soa)));
            if !matches!(told, Some(Ok(()))) {
                tracing::debug!(zone = zone.domain, "no room for the record of the zone");
            }
        }
        let mut additional = authority.additional();
        for data in &reply.records {
            if let Data::Port {
                target,
                address: Some(address),
                ..
            } = data
                && let Some(target) = name(target)
                && additional
                    .push((target, Class::IN, TTL, A::new(*address)))
                    .is_err()
            {
                break; // these only spare a question
            }
        }
        self.end(additional, OptRcode::NOERROR)
    }

    /// What a resolver has heard, `age` ago, of the last alias or of the name itself.
    pub(super) fn pass_on(&self, aliases: &[String], heard: &Heard, age: Duration, room: usize) -> Bytes {
        let message = &heard.message;
        let mut answer = self.begin(message.header().rcode(), room);
        answer.header_mut().set_ad(message.header().ad());
        if self.aliases(&mut answer, aliases).is_none() {
            return self.cut(answer);
        }
        let age = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
        let left = |ttl: Ttl| match ttl.as_secs().checked_sub(age) {
            Some(left) => Ttl::from_secs(left),
            None => TTL_STALE,
        };
        // It was read whole when it came.
        let Ok((_, answers, authorities, more)) = message.sections() else {
            return self.failure(Rcode::SERVFAIL);
        };
        for record in answers.flatten() {
            let Ok(data) = record.to_any_record::<AllRecordData<_, _>>() else {
                continue;
            };
            let (class, ttl) = (record.class(), left(record.ttl()));
            let done = match aliases.is_empty() && record.owner().name_eq(&self.name) {
                true => answer.push((&self.name, class, ttl, data.data())),
                false => answer.push((record.owner(), class, ttl, data.data())),
            };
            if done.is_err() {
                return self.cut(answer);
            }
        }
        if message.header().tc() {
            return self.cut(answer);
        }
        let mut authority = answer.authority();
        for record in authorities.flatten() {
            if let Ok(data) = record.to_any_record::<AllRecordData<_, _>>()
                && authority
                    .push((record.owner(), record.class(), left(record.ttl()), data.data()))
                    .is_err()
            {
                break;
            }
        }
        let mut additional = authority.additional();
        for record in more.flatten().filter(|record| record.rtype() != Rtype::OPT) {
            if let Ok(data) = record.to_any_record::<AllRecordData<_, _>>()
                && additional
                    .push((record.owner(), record.class(), left(record.ttl()), data.data()))
                    .is_err()
            {
                break;
            }
        }
        self.end(additional, OptRcode::NOERROR)
    }

    /// Header and question. What does not fit into `room` can't be pushed, so that an OPT record still can.
    fn begin(&self, rcode: Rcode, room: usize) -> AnswerBuilder<Target> {
        let target = StaticCompressor::new(BytesMut::with_capacity(256));
        let mut builder = MessageBuilder::from_target(target).expect("a buffer grows");
        let kept = self.extension.map_or(0, |_| OPT_BYTES);
        builder.set_push_limit(room.saturating_sub(kept));
        let header = builder.header_mut();
        header.set_id(self.id);
        header.set_qr(true);
        header.set_rd(self.recursion);
        header.set_ra(true);
        header.set_cd(self.unchecked);
        header.set_rcode(rcode);
        let mut question = builder.question();
        let pushed = question.push((&self.name, self.kind, self.class));
        pushed.expect("a name and four bytes fit into the smallest datagram");
        question.answer()
    }

    /// A CNAME for each; the name that records stand under then. None where they have no room, or one is no name.
    fn aliases(&self, answer: &mut AnswerBuilder<Target>, aliases: &[String]) -> Option<Name<Bytes>> {
        let mut owner = self.name.clone();
        for alias in aliases {
            let alias = name(alias)?;
            answer.push((&owner, Class::IN, TTL, Cname::new(&alias))).ok()?;
            owner = alias;
        }
        Some(owner)
    }

    /// An answer of which only a part has room: who takes it for whole has something, others ask by TCP.
    fn cut(&self, mut answer: AnswerBuilder<Target>) -> Bytes {
        answer.header_mut().set_tc(true);
        self.end(answer.additional(), OptRcode::NOERROR)
    }

    fn end(&self, mut additional: AdditionalBuilder<Target>, rcode: OptRcode) -> Bytes {
        if let Some(extension) = self.extension {
            additional.clear_push_limit();
            let told = additional.opt(|opt| {
                opt.set_udp_payload_size(DATAGRAM_BYTES_MAX);
                opt.set_dnssec_ok(extension.dnssec);
                if rcode != OptRcode::NOERROR {
                    opt.set_rcode(rcode);
                }
                Ok(())
            });
            told.expect("there is room left for it");
        }
        additional.finish().into_target().freeze()
    }
}

impl Asked {
    /// `alias`: another name than the one that was asked for. None where it is no name.
    pub(super) fn of(query: &Query, alias: Option<&String>) -> Option<Self> {
        Some(Self {
            name: match alias {
                Some(alias) => name(alias)?,
                None => query.name.clone(),
            },
            kind: query.kind,
            class: query.class,
            dnssec: query.extension.is_some_and(|extension| extension.dnssec),
            unchecked: query.unchecked,
        })
    }

    /// Whether the client requested DNSSEC records, which requires EDNS.
    pub(super) fn needs_edns(&self) -> bool {
        self.dnssec
    }

    pub(super) fn write(&self, id: u16, dialect: Dialect) -> Bytes {
        let mut builder = MessageBuilder::new_bytes();
        let header = builder.header_mut();
        header.set_id(id);
        header.set_rd(true);
        header.set_cd(self.unchecked);
        // RFC 6840, section 5.7: who sets it understands it in the answer.
        header.set_ad(dialect == Dialect::Edns);
        let mut question = builder.question();
        let pushed = question.push((&self.name, self.kind, self.class));
        pushed.expect("a buffer grows");
        let mut additional = question.additional();
        if dialect == Dialect::Plain {
            return additional.finish().freeze();
        }
        let told = additional.opt(|opt| {
            opt.set_udp_payload_size(DATAGRAM_BYTES_MAX);
            opt.set_dnssec_ok(self.dnssec);
            Ok(())
        });
        told.expect("a buffer grows");
        additional.finish().freeze()
    }
}

impl Heard {
    /// None for what is no answer to this question: from somebody who guesses, or broken.
    pub(super) fn read(bytes: &[u8], asked: &Asked, id: u16) -> Option<Self> {
        let message = Message::from_octets(Bytes::copy_from_slice(bytes)).ok()?;
        let header = message.header();
        if !header.qr() || header.id() != id || header.opcode() != Opcode::QUERY {
            return None;
        }
        // A resolver that cannot parse the query may omit or garble its sections. Such a failure is never cached or passed on.
        if !header.tc() && !matches!(header.rcode(), Rcode::NOERROR | Rcode::NXDOMAIN) {
            return Some(Self { message, ttl: None });
        }
        let question = message.sole_question().ok()?;
        let is_answer = question.qname().name_eq(&asked.name)
            && question.qtype() == asked.kind
            && question.qclass() == asked.class;
        if !is_answer {
            return None;
        }
        let mut ttl = None;
        if !header.tc() {
            let (_, answers, authorities, more) = message.sections().ok()?;
            for record in answers {
                let record = record.ok()?;
                record.to_any_record::<AllRecordData<_, _>>().ok()?;
                let own = Duration::from_secs(record.ttl().as_secs().into());
                ttl = Some(ttl.map_or(own, |least: Duration| least.min(own)));
            }
            for record in authorities.chain(more) {
                record.ok()?.to_any_record::<AllRecordData<_, _>>().ok()?;
            }
        }
        Some(Self { message, ttl })
    }

    /// There is more, for who asks by TCP.
    pub(super) fn is_cut(&self) -> bool {
        self.message.header().tc()
    }

    /// Nobody else would know more.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.message.header().rcode(), Rcode::NOERROR | Rcode::NXDOMAIN)
    }

    /// Whether this failure may be caused by the OPT record. RFC 6891, section 7 specifies FORMERR, but resolvers also return
    /// other errors without an OPT record of their own.
    pub(super) fn rejects_edns(&self) -> bool {
        !self.is_final() && (self.message.header().rcode() == Rcode::FORMERR || self.message.opt().is_none())
    }

    /// How long all of its answers last; none where there are none.
    pub(super) fn ttl(&self) -> Option<Duration> {
        self.ttl
    }

    pub(super) fn bytes(&self) -> usize {
        self.message.as_slice().len()
    }
}

fn name(text: &str) -> Option<Name<Bytes>> {
    Name::from_str(text).ok()
}

fn authority_of(zone: &ZoneFacts) -> Option<Soa<Name<Bytes>>> {
    let day = Ttl::from_secs(86_400);
    let contact = name(&format!("hostmaster.{}", zone.domain))?;
    // Nobody copies this zone, so that its number need not rise.
    let serial = Serial::from(1);
    Some(Soa::new(
        name(&zone.server_name())?,
        contact,
        serial,
        day,
        day,
        day,
        TTL,
    ))
}

/// Whether it had room. What can't be a name in DNS is left out.
fn push(answer: &mut AnswerBuilder<Target>, owner: &Name<Bytes>, data: &Data, zone: &ZoneFacts) -> bool {
    let done = match data {
        Data::Address(address) => answer.push((owner, Class::IN, TTL, A::new(*address))),
        Data::Port { number, target, .. } => match name(target) {
            // One priority, and the same weight for all.
            Some(target) => answer.push((owner, Class::IN, TTL, Srv::new(0, 100, *number, target))),
            None => Ok(()),
        },
        Data::Pointer(target) => match name(target) {
            Some(target) => answer.push((owner, Class::IN, TTL, Ptr::new(target))),
            None => Ok(()),
        },
        Data::Server(target) => match name(target) {
            Some(target) => answer.push((owner, Class::IN, TTL, Ns::new(target))),
            None => Ok(()),
        },
        Data::Authority => match authority_of(zone) {
            Some(soa) => answer.push((owner, Class::IN, TTL, soa)),
            None => Ok(()),
        },
        Data::Text(text) => match Txt::<Bytes>::build_from_slice(text.as_bytes()) {
            Ok(text) => answer.push((owner, Class::IN, TTL, text)),
            Err(_) => Ok(()),
        },
    };
    done.is_ok()
}
