//! Verifies a backup: its checksums and, with the key, that its records are the state that its header describes.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use backup::format::{Chunk, FormatError, Reader};
use model::Kind;
use rpc::v1::BackupStart;
use seal::{Key, KeyId};
use state::{SCHEMA_LEVEL, State};

use super::volumes::RecordedVolumes;
use crate::error::CtlError;

/// Bytes read at a time.
const READ_BYTES: usize = 256 << 10;

/// A backup that passed verification.
#[derive(Debug)]
pub(crate) struct VerifiedBackup {
    /// The backup's header, which describes its content.
    pub(crate) start: BackupStart,
    /// The id of its key.
    pub(crate) key: KeyId,
    /// Its size.
    pub(crate) bytes: u64,
    /// The snapshots of its claims. `None` if its objects could not be read.
    pub(crate) volumes: Option<RecordedVolumes>,
}

impl VerifiedBackup {
    /// The warning for a backup whose objects this version could not verify.
    pub(crate) fn warning(&self) -> Option<String> {
        has_newer_schema_level(&self.start).then(|| {
            format!(
                "warning: the backup has schema level {}, and this ctl supports {SCHEMA_LEVEL}: its bytes were verified, but not \
                 its objects; run `ctl cluster verify` with a newer ctl",
                self.start.schema_level
            )
        })
    }
}

fn has_newer_schema_level(start: &BackupStart) -> bool {
    start.schema_level > SCHEMA_LEVEL
}

/// Why a backup failed verification.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    /// The file is damaged or unreadable.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The bytes are intact, but they are not a valid state.
    #[error("the backup does not contain a valid cluster state: {0}")]
    State(#[from] state::DecodeError),
    /// The records contradict the header.
    #[error("the backup is inconsistent: {what}: its header has {said}, but its records have {found}")]
    HeaderMismatch {
        /// The property that differs.
        what: String,
        /// The value in the header.
        said: String,
        /// The value in the records.
        found: String,
    },
}

/// Opens a backup for reading.
pub(crate) fn open(path: &Path, key: Option<&Key>) -> Result<Reader<BufReader<File>>, CtlError> {
    let file = File::open(path).map_err(CtlError::io(format!("failed to open {}", path.display())))?;
    let reader = Reader::open(BufReader::with_capacity(READ_BYTES, file), key);
    reader.map_err(|cause| error_with_path(path, &cause.into()))
}

/// Reads and verifies the whole file.
pub(crate) fn verify_file(path: &Path, key: Option<&Key>) -> Result<VerifiedBackup, CtlError> {
    verify_stream(open(path, key)?).map_err(|cause| error_with_path(path, &cause))
}

/// Adds the path to an error.
pub(crate) fn error_with_path(path: &Path, cause: &CheckError) -> CtlError {
    CtlError::rejected(format!("{}: {cause}", path.display()))
}

fn verify_stream<R: Read>(mut reader: Reader<R>) -> Result<VerifiedBackup, CheckError> {
    let state = match has_newer_schema_level(reader.start()) {
        // The records may have kinds that this version cannot decode. Checksums and tags still cover every byte.
        true => {
            while reader.next_chunk()?.is_some() {}
            None
        }
        false => check_state(&mut reader)?,
    };
    Ok(VerifiedBackup {
        start: reader.start().clone(),
        key: reader.key(),
        bytes: reader.offset(),
        volumes: state.as_ref().map(RecordedVolumes::from_state),
    })
}

/// Reads all chunks and, if they can be decrypted, returns their state after checking that the header describes it.
fn check_state<R: Read>(reader: &mut Reader<R>) -> Result<Option<State>, CheckError> {
    let mut failed = None;
    let mut sealed = false;
    let records = std::iter::from_fn(|| {
        loop {
            match reader.next_chunk() {
                Ok(Some(Chunk::Records(records))) => return Some(records),
                Ok(Some(Chunk::Sealed)) => sealed = true,
                Ok(None) => return None,
                Err(cause) => {
                    failed = Some(cause);
                    return None;
                }
            }
        }
    });
    let state = State::decode(records);
    if let Some(cause) = failed {
        return Err(cause.into()); // this read error explains why the records ended too early
    }
    if sealed {
        return Ok(None);
    }
    let state = state?;
    check_header(reader.start(), &state)?;
    Ok(Some(state))
}

/// Checks that the state matches the header.
fn check_header(start: &BackupStart, state: &State) -> Result<(), CheckError> {
    let same = |what: &str, declared: String, found: String| match declared == found {
        true => Ok(()),
        false => Err(CheckError::HeaderMismatch {
            what: what.to_owned(),
            said: declared,
            found,
        }),
    };
    let cluster = state.settings().map_or("", |settings| &settings.cluster_id);
    same("cluster id", start.cluster_id.clone(), cluster.to_owned())?;
    same(
        "revision",
        start.revision.to_string(),
        state.revision().to_string(),
    )?;
    for kind in Kind::ALL {
        let declared = start.counts.iter().find(|of| of.kind == kind.as_str());
        let declared = declared.map_or(0, |of| of.count);
        same(kind.plural(), declared.to_string(), state.count(kind).to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use backup::format::Writer;
    use proto::state::v1::command::Kind as Body;
    use proto::state::v1::{ClusterSettings, Command};
    use rpc::v1::KindCount;

    use super::*;

    fn sample_state() -> State {
        let mut state = State::new();
        let settings = ClusterSettings {
            cluster_id: "a-cluster".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            ..Default::default()
        };
        let command = Command {
            level: 3,
            kind: Some(Body::Settings(settings)),
            ..Default::default()
        };
        assert!(state.apply(&command).is_applied());
        state
    }

    fn sample_header() -> BackupStart {
        BackupStart {
            cluster_id: "a-cluster".to_owned(),
            revision: 1,
            counts: vec![KindCount {
                kind: "Namespace".to_owned(),
                count: 1,
            }],
            ..Default::default()
        }
    }

    fn write_and_verify(
        start: &BackupStart,
        chunks: &[Vec<u8>],
        with_key: bool,
    ) -> Result<VerifiedBackup, CheckError> {
        let key = Key::generate();
        let mut writer = Writer::begin(Vec::new(), &key, start).unwrap();
        for chunk in chunks {
            writer.chunk(chunk.clone()).unwrap();
        }
        let bytes = writer.finish().unwrap();
        verify_stream(Reader::open(&bytes[..], with_key.then_some(&key))?)
    }

    #[test]
    fn header_that_contradicts_the_records_is_rejected() {
        let chunks: Vec<Vec<u8>> = sample_state().encode().collect();
        assert_eq!(
            write_and_verify(&sample_header(), &chunks, true).unwrap().start,
            sample_header()
        );
        let other_revision = BackupStart {
            revision: 2,
            ..sample_header()
        };
        let more_pods = BackupStart {
            counts: [
                &sample_header().counts[..],
                &[KindCount {
                    kind: "Pod".to_owned(),
                    count: 1,
                }],
            ]
            .concat(),
            ..sample_header()
        };
        for lie in [BackupStart::default(), other_revision, more_pods] {
            let refused = write_and_verify(&lie, &chunks, true).unwrap_err();
            assert!(matches!(refused, CheckError::HeaderMismatch { .. }), "{refused}");
            assert!(
                write_and_verify(&lie, &chunks, false).is_ok(),
                "the mismatch is undetectable without the key"
            );
        }
    }

    #[test]
    fn newer_schema_level_is_accepted_with_a_warning() {
        let newer = BackupStart {
            schema_level: SCHEMA_LEVEL + 1,
            ..sample_header()
        };
        let unknown = [b"records of".to_vec(), b"a later version".to_vec()];
        let warning = write_and_verify(&newer, &unknown, true)
            .unwrap()
            .warning()
            .unwrap();
        assert!(warning.contains("newer ctl"), "{warning}");
        let chunks: Vec<Vec<u8>> = sample_state().encode().collect();
        assert_eq!(
            write_and_verify(&sample_header(), &chunks, true)
                .unwrap()
                .warning(),
            None
        );
    }

    #[test]
    fn undecodable_records_are_rejected() {
        let chunks: Vec<Vec<u8>> = sample_state().encode().collect();
        let cut = vec![chunks[0][..chunks[0].len() - 3].to_vec()];
        for chunks in [&[][..], &cut, &[b"something else".to_vec()]] {
            let refused = write_and_verify(&sample_header(), chunks, true).unwrap_err();
            assert!(matches!(refused, CheckError::State(_)), "{refused}");
        }
    }
}
