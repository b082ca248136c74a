//! The contents of a backup: its description, and the state's snapshot records.
//!
//! `BackupStart.schemaLevel` is the level of a backup: `ctl cluster verify` shows it, and every controller refuses to restore a
//! backup above its cluster's level. The snapshot header inside a backup has at most `RECORD_FORMAT_LEVEL`, because a `ctl` of
//! that level deletes a backup whose header has a higher one. That `ctl` stores the records byte for byte, so fields of later levels
//! are preserved. It would reject the kinds of later levels, so their records are masked. A restore puts the backup's level into the
//! header again.

use host::clock;
use model::Kind;
use proto::Message;
use proto::state::v1::snapshot_record::Record;
use proto::state::v1::{SnapshotHeader, SnapshotRecord};
use rpc::v1::{BackupStart, KindCount};
use state::State;
use state::record::timestamp;

/// The schema level of the oldest `ctl` that can write a backup. Later levels added no type of snapshot record.
const RECORD_FORMAT_LEVEL: u32 = 15;

/// Describes a backup of `state` that is made now.
pub fn describe(state: &State) -> BackupStart {
    let cluster_id = state.settings().map(|settings| settings.cluster_id.clone());
    BackupStart {
        cluster_id: cluster_id.unwrap_or_default(),
        revision: state.revision(),
        time: Some(timestamp(clock::now_ms())),
        schema_level: state.level(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        counts: count(state),
    }
}

/// Counts the objects of each kind that has any.
pub(crate) fn count(state: &State) -> Vec<KindCount> {
    let all = Kind::ALL.into_iter().map(|kind| KindCount {
        kind: kind.as_str().to_owned(),
        count: state.count(kind) as u64,
    });
    all.filter(|of| of.count > 0).collect()
}

/// Encodes `state` as the chunks of a backup.
pub fn encode(state: &State) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
    let mut chunks = state.encode_masked(RECORD_FORMAT_LEVEL);
    let first = chunks.next();
    let first = first.map(|chunk| map_level(chunk, |level| level.min(RECORD_FORMAT_LEVEL)));
    first.into_iter().chain(chunks)
}

/// Returns the first chunk of a backup with the backup's own level in its header.
pub(crate) fn restore_level(first_chunk: Vec<u8>, start: &BackupStart) -> Vec<u8> {
    map_level(first_chunk, |level| level.max(start.schema_level))
}

/// Maps the schema level in the snapshot header at the start of a chunk. A chunk that does not start with a header is returned unchanged;
/// the decoder reports it.
fn map_level(chunk: Vec<u8>, map: impl FnOnce(u32) -> u32) -> Vec<u8> {
    let Some((mut header, rest)) = split_header(&chunk) else {
        return chunk;
    };
    header.level = map(header.level);
    let record = Some(Record::Header(header));
    let mut mapped = SnapshotRecord {
        record,
        host_claims: Vec::new(),
    }
    .encode_length_delimited_to_vec();
    mapped.extend_from_slice(rest);
    mapped
}

fn split_header(mut chunk: &[u8]) -> Option<(SnapshotHeader, &[u8])> {
    let length = prost::decode_length_delimiter(&mut chunk).ok()?;
    let (first, rest) = chunk.split_at_checked(length)?;
    match SnapshotRecord::decode(first).ok()?.record? {
        Record::Header(header) => Some((header, rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use model::object;
    use proto::state::v1::{Command, Operation, Put, RaiseLevel, Transaction, command, operation};
    use state::SCHEMA_LEVEL;

    use super::*;

    /// A state of the newest level, with an object of a kind that the released level lacks.
    fn newest_state() -> State {
        let mut state = State::new();
        let raise = Command {
            kind: Some(command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL })),
            ..Default::default()
        };
        assert!(state.apply(&raise).is_applied());
        let mut class = object::with_key(Kind::RuntimeClass, "", "sandboxed");
        object::meta_mut(&mut class).uid = "u1".to_owned();
        let put = operation::Operation::Put(Box::new(Put { object: Some(class) }));
        let create = Command {
            kind: Some(command::Kind::Transaction(Transaction {
                operations: vec![Operation { operation: Some(put) }],
                ..Default::default()
            })),
            ..Default::default()
        };
        assert!(state.apply(&create).is_applied());
        state
    }

    #[test]
    fn a_backup_decodes_at_the_released_level_and_restores_at_its_own() {
        let state = newest_state();
        let (start, mut chunks) = (describe(&state), encode(&state).collect::<Vec<_>>());
        assert_eq!(start.schema_level, SCHEMA_LEVEL);
        assert_eq!(State::decode(&chunks).unwrap().level(), RECORD_FORMAT_LEVEL);
        chunks[0] = restore_level(chunks[0].clone(), &start);
        assert!(State::decode(&chunks).unwrap().encode().eq(state.encode()));
    }

    #[test]
    fn a_decoder_without_masks_sees_no_newer_kind() {
        let bytes: Vec<u8> = encode(&newest_state()).flatten().collect();
        let (mut rest, mut records) = (bytes.as_slice(), Vec::new());
        while !rest.is_empty() {
            let length = prost::decode_length_delimiter(&mut rest).unwrap();
            let (body, after) = rest.split_at(length);
            records.extend(SnapshotRecord::decode(body).unwrap().record);
            rest = after;
        }
        let [Record::Header(_), masked @ .., Record::End(_)] = records.as_slice() else {
            panic!("{records:?}");
        };
        assert!(!masked.is_empty());
        assert!(masked.iter().all(|record| matches!(record, Record::Template(_))));
    }

    #[test]
    fn no_record_type_is_newer_than_the_record_format_level() {
        // Every `oneof` case is itself a message, so an empty case is encoded as its field key and a length of zero.
        for number in 1..200_u32 {
            let mut bytes = Vec::new();
            prost::encoding::encode_key(number, prost::encoding::WireType::LengthDelimited, &mut bytes);
            bytes.push(0);
            let level =
                model::encoding::level::required_for_encoded(&bytes, "bulkhead.state.v1.SnapshotRecord");
            let is_type = SnapshotRecord::decode(bytes.as_slice()).unwrap().record.is_some();
            assert!(!is_type || level <= RECORD_FORMAT_LEVEL, "field {number}");
        }
    }
}
