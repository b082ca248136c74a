//! `bulkhead-controller backup`: writes a backup from the data directory of a stopped member. It needs no quorum.

use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::path::Path;

use api::backup_records;
use backup::atomic_file::AtomicFile;
use backup::format::{Reader, Writer};
use identity::config_file::ConfigError;
use rpc::v1::BackupStart;
use seal::Key;
use state::State;

use super::{MemberPaths, SetupError, SetupFuture};

/// The state of a stopped member, ready to be written as a backup.
pub struct OfflineBackup {
    state: State,
}

impl OfflineBackup {
    /// Reads the snapshot and the whole log.
    pub fn read(places: &MemberPaths) -> SetupFuture<'_, Self> {
        Box::pin(async move {
            let (_, offline) = places.open_offline().await?;
            let state = offline.state.for_backup();
            Ok(Self { state })
        })
    }

    /// Writes the backup to `path`, which must not exist. The file gets its name only after it was read back.
    pub fn write(&self, path: &Path, key: &Key) -> Result<BackupStart, SetupError> {
        let start = backup_records::describe(&self.state);
        let written = AtomicFile::create(path).and_then(|(target, file)| {
            let mut writer = Writer::begin(BufWriter::new(file), key, &start)?;
            for chunk in backup_records::encode(&self.state) {
                writer.chunk(chunk)?;
            }
            writer.finish()?.into_inner()?.sync_all()?;
            read_back(target.temporary(), key)?;
            target.persist_noclobber()
        });
        Ok(written.map(|()| start).map_err(ConfigError::io("write", path))?)
    }
}

fn read_back(path: &Path, key: &Key) -> io::Result<()> {
    let mut reader = Reader::open(BufReader::new(File::open(path)?), Some(key)).map_err(io::Error::other)?;
    while reader.next_chunk().map_err(io::Error::other)?.is_some() {}
    Ok(())
}
