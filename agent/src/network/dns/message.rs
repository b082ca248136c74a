//! Parses and builds DNS messages (RFC 1035, with EDNS from RFC 6891). Pure.

use std::str::FromStr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder};
use domain::base::name::{ToLabelIter, ToName};
use domain::base::{Message, MessageBuilder, Name, Serial, StaticCompressor, Ttl};
use domain::rdata::{A, AllRecordData, Cname, Ns, Ptr, Soa, Srv, Txt};

use super::zone::{RecordData, ZoneConfig};

/// Largest UDP message. It avoids fragmentation between a pod and its node, and on most paths to a resolver (RFC 9715).
pub(super) const DATAGRAM_BYTES_MAX: u16 = 1_232;
/// Largest UDP message for a client without EDNS (RFC 1035, section 4.2.1).
const DATAGRAM_BYTES_MIN: u16 = 512;
/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;
/// TTL of cluster records and of negative responses, which bounds how long a client uses stale data.
const TTL: Ttl = Ttl::from_secs(5);
/// TTL of an expired record that is served from the cache.
const TTL_STALE: Ttl = Ttl::from_secs(5);

type Target = StaticCompressor<BytesMut>;

/// A client's query.
#[derive(Clone, Debug)]
pub(super) struct Query {
    id: u16,
    /// The queried name in the client's spelling, because clients that randomize its case compare it in the response.
    name: Name<Bytes>,
    pub(super) kind: Rtype,
    class: Class,
    recursion_desired: bool,
    checking_disabled: bool,
    edns: Option<EdnsOptions>,
}

/// The content of an OPT record.
#[derive(Clone, Copy, Debug)]
struct EdnsOptions {
    udp_payload_size: u16,
    dnssec: bool,
}

/// A message that is not a supported query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InvalidQuery {
    /// The client receives this error response.
    ErrorResponse(Bytes),
    /// It is a response or unparsable, so it gets no response.
    Ignored,
}

/// The records for a cluster name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) rcode: Rcode,
    /// The CNAME chain, starting after the queried name.
    pub(super) aliases: Vec<String>,
    /// The records of the last name.
    pub(super) records: Vec<RecordData>,
}

/// A query to an upstream resolver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct UpstreamQuery {
    name: Name<Bytes>,
    kind: Rtype,
    class: Class,
    dnssec: bool,
    checking_disabled: bool,
}

/// The form of a query to an upstream resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueryFormat {
    /// With an OPT record (RFC 6891).
    Edns,
    /// RFC 1035 only.
    Plain,
}

/// A response of an upstream resolver.
#[derive(Debug)]
pub(super) struct UpstreamResponse {
    message: Message<Bytes>,
    ttl: Option<Duration>,
}

impl Query {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, InvalidQuery> {
        let message = Message::from_slice(bytes).map_err(|_| InvalidQuery::Ignored)?;
        let header = message.header();
        if header.qr() {
            return Err(InvalidQuery::Ignored);
        }
        let refuse = |rcode| {
            let mut builder = MessageBuilder::new_bytes();
            builder.header_mut().set_id(header.id());
            builder.header_mut().set_qr(true);
            builder.header_mut().set_opcode(header.opcode());
            builder.header_mut().set_rd(header.rd());
            builder.header_mut().set_rcode(rcode);
            InvalidQuery::ErrorResponse(builder.finish().freeze())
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
            recursion_desired: header.rd(),
            checking_disabled: header.cd(),
            edns: extension.as_ref().map(|opt| EdnsOptions {
                udp_payload_size: opt.udp_payload_size(),
                dnssec: opt.dnssec_ok(),
            }),
        };
        match extension {
            // RFC 6891, section 6.1.3.
            Some(opt) if opt.version() != 0 => Err(InvalidQuery::ErrorResponse(query.finish_response(
                query.start_response(Rcode::NOERROR, usize::MAX).additional(),
                OptRcode::BADVERS,
            ))),
            _ if query.class != Class::IN => {
                Err(InvalidQuery::ErrorResponse(query.error_response(Rcode::REFUSED)))
            }
            // Zone transfers and other meta queries are not supported.
            _ if (Rtype::TKEY..=Rtype::MAILA).contains(&query.kind) => {
                Err(InvalidQuery::ErrorResponse(query.error_response(Rcode::NOTIMP)))
            }
            _ => Ok(query),
        }
    }

    /// Returns the name in lower case, without a trailing dot. Bytes that no cluster name contains, including dots in a label, become `?`.
    pub(super) fn lowercase_name(&self) -> String {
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

    /// Returns the largest response that the client accepts by UDP.
    pub(super) fn udp_size_limit(&self) -> usize {
        let pushed = self
            .edns
            .map_or(DATAGRAM_BYTES_MIN, |extension| extension.udp_payload_size);
        pushed.clamp(DATAGRAM_BYTES_MIN, DATAGRAM_BYTES_MAX).into()
    }

    /// Builds a response with only an error code.
    pub(super) fn error_response(&self, rcode: Rcode) -> Bytes {
        self.finish_response(
            self.start_response(rcode, usize::MAX).additional(),
            OptRcode::NOERROR,
        )
    }

    /// Builds the response for a cluster name.
    pub(super) fn local_response(&self, reply: &Reply, zone: &ZoneConfig, size_limit: usize) -> Bytes {
        let mut answer = self.start_response(reply.rcode, size_limit);
        answer.header_mut().set_aa(true);
        let Some(owner) = self.push_cnames(&mut answer, &reply.aliases) else {
            return self.finish_truncated(answer);
        };
        for data in &reply.records {
            if !push_record(&mut answer, &owner, data, zone) {
                return self.finish_truncated(answer);
            }
        }
        let mut authority = answer.authority();
        // RFC 2308, section 2: the SOA record carries the TTL of a negative response.
        let is_answered = !reply.records.is_empty() || self.kind == Rtype::CNAME && !reply.aliases.is_empty();
        if !is_answered && reply.rcode != Rcode::SERVFAIL {
            let soa = parse_name(&zone.domain).zip(soa_record(zone));
            let pushed = soa.map(|(apex, soa)| authority.push((apex, Class::IN, TTL, soa)));
            if !matches!(pushed, Some(Ok(()))) {
                tracing::debug!(zone = zone.domain, "the SOA record does not fit the response");
            }
        }
        let mut additional = authority.additional();
        for data in &reply.records {
            if let RecordData::Srv {
                target,
                address: Some(address),
                ..
            } = data
                && let Some(target) = parse_name(target)
                && additional
                    .push((target, Class::IN, TTL, A::new(*address)))
                    .is_err()
            {
                break; // additional records are optional: they only save a query
            }
        }
        self.finish_response(additional, OptRcode::NOERROR)
    }

    /// Builds the response from an upstream response of this `age`, which is for the last alias or for the queried name.
    pub(super) fn forwarded_response(
        &self,
        aliases: &[String],
        response: &UpstreamResponse,
        age: Duration,
        size_limit: usize,
    ) -> Bytes {
        let message = &response.message;
        let mut answer = self.start_response(message.header().rcode(), size_limit);
        answer.header_mut().set_ad(message.header().ad());
        if self.push_cnames(&mut answer, aliases).is_none() {
            return self.finish_truncated(answer);
        }
        let age = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
        let left = |ttl: Ttl| match ttl.as_secs().checked_sub(age) {
            Some(left) => Ttl::from_secs(left),
            None => TTL_STALE,
        };
        // `UpstreamResponse::parse` has already validated the sections.
        let Ok((_, answers, authorities, more)) = message.sections() else {
            return self.error_response(Rcode::SERVFAIL);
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
                return self.finish_truncated(answer);
            }
        }
        if message.header().tc() {
            return self.finish_truncated(answer);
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
        self.finish_response(additional, OptRcode::NOERROR)
    }

    /// Writes the header and the question, and limits the message to `size_limit`, less the space for an OPT record.
    fn start_response(&self, rcode: Rcode, size_limit: usize) -> AnswerBuilder<Target> {
        let target = StaticCompressor::new(BytesMut::with_capacity(256));
        let mut builder = MessageBuilder::from_target(target).expect("a growable buffer cannot be full");
        let kept = self.edns.map_or(0, |_| OPT_BYTES);
        builder.set_push_limit(size_limit.saturating_sub(kept));
        let header = builder.header_mut();
        header.set_id(self.id);
        header.set_qr(true);
        header.set_rd(self.recursion_desired);
        header.set_ra(true);
        header.set_cd(self.checking_disabled);
        header.set_rcode(rcode);
        let mut question = builder.question();
        let pushed = question.push((&self.name, self.kind, self.class));
        pushed.expect("a name and four bytes fit into the smallest datagram");
        question.answer()
    }

    /// Writes the CNAME records and returns the final name. Returns `None` if they do not fit or an alias is invalid.
    fn push_cnames(&self, answer: &mut AnswerBuilder<Target>, aliases: &[String]) -> Option<Name<Bytes>> {
        let mut owner = self.name.clone();
        for alias in aliases {
            let alias = parse_name(alias)?;
            answer.push((&owner, Class::IN, TTL, Cname::new(&alias))).ok()?;
            owner = alias;
        }
        Some(owner)
    }

    /// Finishes a truncated response. Clients use the partial data or retry by TCP.
    fn finish_truncated(&self, mut answer: AnswerBuilder<Target>) -> Bytes {
        answer.header_mut().set_tc(true);
        self.finish_response(answer.additional(), OptRcode::NOERROR)
    }

    fn finish_response(&self, mut additional: AdditionalBuilder<Target>, rcode: OptRcode) -> Bytes {
        if let Some(extension) = self.edns {
            additional.clear_push_limit();
            let pushed = additional.opt(|opt| {
                opt.set_udp_payload_size(DATAGRAM_BYTES_MAX);
                opt.set_dnssec_ok(extension.dnssec);
                if rcode != OptRcode::NOERROR {
                    opt.set_rcode(rcode);
                }
                Ok(())
            });
            pushed.expect("space was reserved for the OPT record");
        }
        additional.finish().into_target().freeze()
    }
}

impl UpstreamQuery {
    /// Builds the upstream query for `alias`, or else for the queried name. Returns `None` if the alias is invalid.
    pub(super) fn from_query(query: &Query, alias: Option<&String>) -> Option<Self> {
        Some(Self {
            name: match alias {
                Some(alias) => parse_name(alias)?,
                None => query.name.clone(),
            },
            kind: query.kind,
            class: query.class,
            dnssec: query.edns.is_some_and(|extension| extension.dnssec),
            checking_disabled: query.checking_disabled,
        })
    }

    /// Whether the client requested DNSSEC records, which requires EDNS.
    pub(super) fn needs_edns(&self) -> bool {
        self.dnssec
    }

    pub(super) fn encode(&self, id: u16, format: QueryFormat) -> Bytes {
        let mut builder = MessageBuilder::new_bytes();
        let header = builder.header_mut();
        header.set_id(id);
        header.set_rd(true);
        header.set_cd(self.checking_disabled);
        // RFC 6840, section 5.7: the AD bit in a query requests that bit in the response.
        header.set_ad(format == QueryFormat::Edns);
        let mut question = builder.question();
        let pushed = question.push((&self.name, self.kind, self.class));
        pushed.expect("a growable buffer cannot be full");
        let mut additional = question.additional();
        if format == QueryFormat::Plain {
            return additional.finish().freeze();
        }
        let told = additional.opt(|opt| {
            opt.set_udp_payload_size(DATAGRAM_BYTES_MAX);
            opt.set_dnssec_ok(self.dnssec);
            Ok(())
        });
        told.expect("a growable buffer cannot be full");
        additional.finish().freeze()
    }
}

impl UpstreamResponse {
    /// Returns `None` for a malformed message, or one that does not match the query and may be spoofed.
    pub(super) fn parse(bytes: &[u8], query: &UpstreamQuery, id: u16) -> Option<Self> {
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
        let is_answer = question.qname().name_eq(&query.name)
            && question.qtype() == query.kind
            && question.qclass() == query.class;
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

    /// Whether the response is truncated.
    pub(super) fn is_truncated(&self) -> bool {
        self.message.header().tc()
    }

    /// Whether the response is definitive, so that no other resolver needs to be tried.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.message.header().rcode(), Rcode::NOERROR | Rcode::NXDOMAIN)
    }

    /// Whether this failure may be caused by the OPT record. RFC 6891, section 7 specifies FORMERR, but resolvers also return
    /// other errors without an OPT record of their own.
    pub(super) fn rejects_edns(&self) -> bool {
        !self.is_final() && (self.message.header().rcode() == Rcode::FORMERR || self.message.opt().is_none())
    }

    /// Returns the lowest TTL of the answer records, if there are any.
    pub(super) fn ttl(&self) -> Option<Duration> {
        self.ttl
    }

    pub(super) fn size(&self) -> usize {
        self.message.as_slice().len()
    }
}

fn parse_name(text: &str) -> Option<Name<Bytes>> {
    Name::from_str(text).ok()
}

fn soa_record(zone: &ZoneConfig) -> Option<Soa<Name<Bytes>>> {
    let day = Ttl::from_secs(86_400);
    let contact = parse_name(&format!("hostmaster.{}", zone.domain))?;
    // The zone is never transferred, so its serial number is constant.
    let serial = Serial::from(1);
    Some(Soa::new(
        parse_name(&zone.server_name())?,
        contact,
        serial,
        day,
        day,
        day,
        TTL,
    ))
}

/// Appends a record and returns whether it fit. A record with an invalid name is skipped.
fn push_record(
    answer: &mut AnswerBuilder<Target>,
    owner: &Name<Bytes>,
    data: &RecordData,
    zone: &ZoneConfig,
) -> bool {
    let done = match data {
        RecordData::Address(address) => answer.push((owner, Class::IN, TTL, A::new(*address))),
        RecordData::Srv { number, target, .. } => match parse_name(target) {
            // All SRV records have the same priority and the same weight.
            Some(target) => answer.push((owner, Class::IN, TTL, Srv::new(0, 100, *number, target))),
            None => Ok(()),
        },
        RecordData::Pointer(target) => match parse_name(target) {
            Some(target) => answer.push((owner, Class::IN, TTL, Ptr::new(target))),
            None => Ok(()),
        },
        RecordData::NameServer(target) => match parse_name(target) {
            Some(target) => answer.push((owner, Class::IN, TTL, Ns::new(target))),
            None => Ok(()),
        },
        RecordData::Soa => match soa_record(zone) {
            Some(soa) => answer.push((owner, Class::IN, TTL, soa)),
            None => Ok(()),
        },
        RecordData::Text(text) => match Txt::<Bytes>::build_from_slice(text.as_bytes()) {
            Ok(text) => answer.push((owner, Class::IN, TTL, text)),
            Err(_) => Ok(()),
        },
    };
    done.is_ok()
}
