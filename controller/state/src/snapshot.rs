//! Encodes and decodes a state as length-prefixed records in chunks of bounded size.

use std::sync::Arc;

use proto::Message;
use proto::state::v1::snapshot_record::Record as Part;
use proto::state::v1::{SnapshotEnd, SnapshotHeader, SnapshotRecord, StoredPod, StoredReply, StoredSaid};

use crate::SCHEMA_LEVEL;
use crate::apply::restore::StagedRestore;
use crate::apply::rotation::is_consistent;
use crate::key::ObjectKey;
use crate::kinds::hosts::HostClaims;
use crate::record::{CompactStatus, PodRecord, Record, Template};
use crate::store::State;
use model::encoding::level;
use model::{Kind, object};

/// The size at which a chunk is closed. Its last record may exceed it: see [`CHUNK_BYTES_MAX`].
const CHUNK_BYTES: usize = 256 << 10;
/// The largest chunk. The largest record is a cached reply, which the size of one command bounds.
pub const CHUNK_BYTES_MAX: usize = CHUNK_BYTES + RECORD_BYTES_MAX;
/// Largest record.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// An upper bound for revisions: one per nanosecond would take 292 years to reach it.
pub(crate) const REVISION_MAX: u64 = i64::MAX as u64;

/// The start of a masked record: an empty `template`, then the key of field 1000, which holds the real record. A decoder that does not know
/// masks skips that field, and sees a template that no pod uses.
const MASK_PREFIX: [u8; 4] = [0x12, 0x00, 0xc2, 0x3e];

/// Why a snapshot cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The data is damaged or is not a snapshot.
    #[error("the snapshot's record {record} cannot be read")]
    Record {
        /// The index of the record, from 0.
        record: u64,
        /// The decoder's error.
        source: proto::DecodeError,
    },
    /// A newer version wrote it.
    #[error("the snapshot has schema level {found}; this version reads up to {SCHEMA_LEVEL}")]
    Level {
        /// The snapshot's level.
        found: u32,
    },
    /// The records are inconsistent.
    #[error("the snapshot is inconsistent: {problem}")]
    Inconsistent {
        /// The description of the inconsistency.
        problem: &'static str,
    },
}

fn inconsistent<T>(problem: &'static str) -> Result<T, DecodeError> {
    Err(DecodeError::Inconsistent { problem })
}

impl State {
    /// Encodes the state as chunks of at most [`CHUNK_BYTES_MAX`]. Equal states give equal chunks.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        self.chunks(Vec::new())
    }

    /// Like [`State::encode`], but masks the records of kinds that a decoder of level `oldest` would reject. That decoder skips them, and
    /// [`State::decode`] reads them.
    pub fn encode_masked(&self, oldest: u32) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        let is_newer =
            |kind: &Kind| level::required(&object::with_key(*kind, "", ""), "bulkhead.v1.Object") > oldest;
        self.chunks(Kind::ALL.into_iter().filter(is_newer).collect())
    }

    fn chunks(&self, masked_kinds: Vec<Kind>) -> Chunks {
        // The clone shares all data, and the original can keep changing meanwhile.
        Chunks {
            snapshot_records: Box::new(snapshot_records(self.clone())),
            hosts: self.hosts.clone(),
            masked_kinds,
            records: 0,
            ended: false,
        }
    }

    /// Decodes a state. The chunk boundaries may differ from those of the encoding.
    pub fn decode<B: AsRef<[u8]>>(chunks: impl IntoIterator<Item = B>) -> Result<State, DecodeError> {
        let mut decoder = Decoder::new();
        for chunk in chunks {
            decoder.push(chunk.as_ref())?;
        }
        decoder.finish()
    }
}

struct Chunks {
    snapshot_records: Box<dyn Iterator<Item = Part> + Send>,
    hosts: HostClaims,
    masked_kinds: Vec<Kind>,
    records: u64,
    ended: bool,
}

impl Iterator for Chunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if self.ended {
            return None;
        }
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        while chunk.len() < CHUNK_BYTES {
            let part = self.snapshot_records.next().unwrap_or_else(|| {
                self.ended = true;
                Part::End(SnapshotEnd {
                    records: self.records,
                })
            });
            self.records += 1;
            let is_masked = !self.masked_kinds.is_empty()
                && kind_of(&part).is_some_and(|kind| self.masked_kinds.contains(&kind));
            let host_claims = object_key(&part).map(|key| self.hosts.to_stored(&key));
            let record = SnapshotRecord {
                record: Some(part),
                host_claims: host_claims.unwrap_or_default(),
            };
            let record = record.encode_length_delimited_to_vec();
            if is_masked {
                prost::encoding::encode_varint((MASK_PREFIX.len() + record.len()) as u64, &mut chunk);
                chunk.extend(MASK_PREFIX);
            }
            chunk.extend(record);
            if self.ended {
                break;
            }
        }
        Some(chunk)
    }
}

/// Returns the kind of the object that a record belongs to; `None` for pods and for records without an object.
fn kind_of(part: &Part) -> Option<Kind> {
    let key = match part {
        Part::Object(object) => return object::try_kind(object),
        Part::Said(last_applied) => last_applied.key.as_ref(),
        Part::Past(past) => past.key.as_ref(),
        _ => None,
    };
    ObjectKey::from_proto(key?).map(|key| key.kind)
}

fn object_key(part: &Part) -> Option<ObjectKey> {
    match part {
        Part::Object(object) => ObjectKey::from_object(object),
        _ => None,
    }
}

/// Returns the record inside a masked record, and any other record unchanged.
fn unmask(body: &[u8]) -> &[u8] {
    let Some(mut masked) = body.strip_prefix(MASK_PREFIX.as_slice()) else {
        return body;
    };
    match prost::decode_length_delimiter(&mut masked) {
        Ok(length) if length == masked.len() => masked,
        _ => body,
    }
}

/// Returns all records except the end marker, in an order that can be decoded as a stream: templates precede their pods. The iterator owns
/// the state and collects only the templates' positions.
fn snapshot_records(state: State) -> impl Iterator<Item = Part> + Send {
    let header = SnapshotHeader {
        level: state.level(),
        revision: state.revision,
        settings: state.settings.as_deref().cloned(),
    };
    // Order templates by their first pod, so that the output does not depend on their hashes.
    let mut positions = std::collections::HashMap::new();
    let mut templates: Vec<Arc<Template>> = Vec::new();
    for (_, record) in state.entries(Kind::Pod, None, None) {
        let Record::Pod(pod) = record else { continue };
        positions
            .entry(Arc::as_ptr(&pod.template) as usize)
            .or_insert_with(|| {
                templates.push(pod.template.clone());
                templates.len() as u64 - 1
            });
    }
    let State {
        records,
        tokens,
        revocations,
        rotation,
        replies,
        last_applied,
        history,
        staged_restore: stage,
        ..
    } = state;
    // Iterate key by key, like the objects, so that the unvisited part stays shared with the original.
    let applied_keys: Vec<ObjectKey> = last_applied.keys().cloned().collect();
    let last_applied = applied_keys.into_iter().flat_map(move |key| {
        let all = last_applied
            .get_decoded(&key)
            .map(|(manager, last_applied)| StoredSaid {
                key: Some(key.to_proto()),
                manager: manager.to_owned(),
                said: Some(last_applied),
            });
        all.collect::<Vec<_>>()
    });
    let revisions = history.revisions();
    let past = revisions
        .into_iter()
        .filter_map(move |revision| history.at(revision));
    let staged = stage
        .map(Arc::unwrap_or_clone)
        .into_iter()
        .flat_map(StagedRestore::into_records);
    let replies: Vec<StoredReply> = replies
        .iter()
        .map(|(id, reply)| StoredReply {
            request_id: id.to_owned(),
            reply: Some(reply),
        })
        .collect();
    std::iter::once(Part::Header(header))
        .chain(
            templates
                .into_iter()
                .map(|template| Part::Template(template.content.clone())),
        )
        .chain(records.into_iter().map(move |(key, record)| match record {
            Record::Pod(pod) => {
                let template = positions
                    .get(&(Arc::as_ptr(&pod.template) as usize))
                    .copied()
                    .unwrap_or(u64::MAX);
                Part::Pod(to_stored_pod(&key, &pod, template))
            }
            Record::Whole(object) => Part::Object(object.as_ref().clone()),
        }))
        .chain(
            tokens
                .into_iter()
                .map(|(_, token)| Part::Token(token.as_ref().clone())),
        )
        .chain(
            revocations
                .into_iter()
                .map(|(_, revocation)| Part::Revocation(revocation.as_ref().clone())),
        )
        .chain(rotation.map(|rotation| Part::CaRotation(Arc::unwrap_or_clone(rotation))))
        .chain(last_applied.map(Part::Said))
        .chain(past.map(Part::Past))
        .chain(replies.into_iter().map(Part::Reply))
        .chain(staged.map(Part::Restore))
}

fn to_stored_pod(key: &ObjectKey, pod: &PodRecord, template: u64) -> StoredPod {
    StoredPod {
        template,
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        uid: pod.uid.as_ref().to_owned(),
        resource_version: pod.resource_version,
        desired_revision: pod.desired_revision,
        turned_revision: pod.routing_revision,
        generation: pod.generation,
        creation_timestamp: pod.created,
        deletion_timestamp: pod.deleted,
        deletion_grace_period_seconds: pod.grace_seconds,
        node: pod.node.as_str().to_owned(),
        ordinal: pod.ordinal,
        index: pod.index,
        pinned: pod.pinned_node.as_deref().unwrap_or_default().to_owned(),
        status: Some(pod.status.decoded()),
    }
}

/// Decodes a snapshot incrementally.
#[derive(Debug)]
struct Decoder {
    state: State,
    templates: Vec<Arc<Template>>,
    /// The received bytes of an incomplete record.
    rest: Vec<u8>,
    records: u64,
    ended: bool,
}

impl Decoder {
    fn new() -> Decoder {
        Decoder {
            state: State::new(),
            templates: Vec::new(),
            rest: Vec::new(),
            records: 0,
            ended: false,
        }
    }

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        self.rest.extend_from_slice(chunk);
        let bytes = std::mem::take(&mut self.rest);
        let mut at = 0;
        while let Some((length, prefix)) = parse_length_prefix(&bytes[at..])? {
            let Some(body) = bytes.get(at + prefix..at + prefix + length) else {
                break;
            };
            let record = SnapshotRecord::decode(unmask(body)).map_err(|source| DecodeError::Record {
                record: self.records,
                source,
            })?;
            self.load_record(record)?;
            self.records += 1;
            at += prefix + length;
        }
        self.rest = bytes[at..].to_vec();
        Ok(())
    }

    fn finish(self) -> Result<State, DecodeError> {
        if !self.ended || !self.rest.is_empty() {
            return inconsistent("it is truncated");
        }
        Ok(self.state)
    }

    fn load_record(&mut self, record: SnapshotRecord) -> Result<(), DecodeError> {
        if self.ended {
            return inconsistent("data follows its end marker");
        }
        let Some(part) = record.record else {
            return inconsistent("an unknown record");
        };
        if matches!(part, Part::Header(_)) != (self.records == 0) {
            return inconsistent("the header is not at the start");
        }
        for claim in &record.host_claims {
            let Some(key) = object_key(&part).filter(|_| claim.since <= self.state.revision) else {
                return inconsistent("a host claim has no object, or is newer than the snapshot");
            };
            self.state.hosts.load(&key, claim);
        }
        match part {
            Part::Header(header) => {
                if header.level > SCHEMA_LEVEL {
                    return Err(DecodeError::Level { found: header.level });
                }
                if header.revision > REVISION_MAX {
                    return inconsistent("the revision is out of range");
                }
                self.state.level = header.level;
                self.state.revision = header.revision;
                self.state.settings = header.settings.map(Arc::new);
            }
            Part::Template(content) => self.templates.push(Arc::new(Template::new(content))),
            Part::Pod(pod) => self.load_pod(pod)?,
            Part::Object(object) => self.load_object(object)?,
            Part::Token(token) => {
                self.state.tokens.insert(token.id.clone(), Arc::new(token));
            }
            Part::Revocation(revocation) => {
                let known = &mut self.state.revocations;
                known.insert(revocation.identity.clone(), Arc::new(revocation));
            }
            Part::CaRotation(rotation) => {
                if self.state.rotation.is_some() || !is_consistent(&rotation) {
                    return inconsistent("an invalid CA rotation");
                }
                self.state.rotation = Some(Arc::new(rotation));
            }
            Part::Reply(StoredReply { request_id, reply }) => match reply {
                Some(reply) => self.state.replies.push(&request_id, &reply, &[]),
                None => return inconsistent("a cached reply is empty"),
            },
            Part::Said(last_applied) => self.load_last_applied(&last_applied)?,
            Part::Past(past) => {
                if past.revision > self.state.revision || !self.state.history.load_entry(&past) {
                    return inconsistent("a history entry is out of order");
                }
            }
            Part::Restore(part) => {
                if !StagedRestore::push_record(&mut self.state.staged_restore, &part) {
                    return inconsistent("a part of a restore belongs to another attempt, or is too large");
                }
            }
            Part::End(end) => {
                if end.records != self.records {
                    return inconsistent("records are missing");
                }
                self.ended = true;
            }
        }
        Ok(())
    }

    fn load_pod(&mut self, pod: StoredPod) -> Result<(), DecodeError> {
        let place = usize::try_from(pod.template).unwrap_or(usize::MAX);
        let Some(template) = self.templates.get(place).cloned() else {
            return inconsistent("a pod without its template");
        };
        if pod.uid.is_empty() || pod.desired_revision == 0 || pod.desired_revision > pod.resource_version {
            return inconsistent("a pod without a uid, or with revisions out of order");
        }
        let key = ObjectKey::new(Kind::Pod, &pod.namespace, &pod.name);
        let record = PodRecord {
            template,
            uid: pod.uid.into(),
            resource_version: pod.resource_version,
            desired_revision: pod.desired_revision,
            routing_revision: pod.turned_revision,
            generation: pod.generation,
            created: pod.creation_timestamp,
            deleted: pod.deletion_timestamp,
            grace_seconds: pod.deletion_grace_period_seconds,
            node: pod.node.into(),
            ordinal: pod.ordinal,
            index: pod.index,
            pinned_node: (!pod.pinned.is_empty()).then(|| pod.pinned.into()),
            status: CompactStatus::new(&pod.status.unwrap_or_default()),
        };
        self.insert(key, Record::Pod(Arc::new(record)))
    }

    fn load_object(&mut self, object: proto::v1::Object) -> Result<(), DecodeError> {
        let Some(key) = ObjectKey::from_object(&object) else {
            return inconsistent("an empty object");
        };
        if key.kind == Kind::Pod || !key.kind.about().stored {
            return inconsistent("an object of a kind that is not stored whole");
        }
        if object::meta(&object).uid.is_empty() {
            return inconsistent("an object without a uid");
        }
        self.insert(key, Record::Whole(Arc::new(object)))
    }

    fn load_last_applied(&mut self, stored: &StoredSaid) -> Result<(), DecodeError> {
        let key = stored.key.as_ref().and_then(ObjectKey::from_proto);
        let (Some(key), Some(last_applied)) = (key, &stored.said) else {
            return inconsistent("a last applied configuration has no object");
        };
        if !self.state.records.contains_key(&key)
            || !self.state.last_applied.set(&key, &stored.manager, last_applied)
        {
            return inconsistent("a last applied configuration has no object, or too many managers");
        }
        Ok(())
    }

    fn insert(&mut self, key: ObjectKey, record: Record) -> Result<(), DecodeError> {
        let unknown = !self.state.records.contains_key(&key) && !self.state.by_uid.contains_key(record.uid());
        if !unknown || record.resource_version() > self.state.revision {
            return inconsistent("two objects with one key or uid, or one that is newer than the snapshot");
        }
        self.state.insert(key, record);
        Ok(())
    }
}

/// Returns a record's length and the size of that prefix; `None` if the prefix is incomplete.
fn parse_length_prefix(bytes: &[u8]) -> Result<Option<(usize, usize)>, DecodeError> {
    let mut value = 0_u64;
    for (place, byte) in bytes.iter().take(5).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            let length = usize::try_from(value).unwrap_or(usize::MAX);
            if length > RECORD_BYTES_MAX {
                return inconsistent("a record is too large");
            }
            return Ok(Some((length, place + 1)));
        }
    }
    if bytes.len() >= 5 {
        inconsistent("a record has no length")
    } else {
        Ok(None)
    }
}
