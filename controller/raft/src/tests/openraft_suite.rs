//! Runs openraft's storage test suite against the log and the state machine.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use seal::{Key, Keys};

use crate::log::{LogStore, SEGMENT_BYTES, WriteMode};
use crate::snapshot::Snapshots;
use crate::state_machine::{StateChannels, StateMachine};
use crate::store::os::OsDir;
use crate::types::Types;

struct Builder(WriteMode);

impl StoreBuilder<Types, LogStore<OsDir>, StateMachine<OsDir>, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore<OsDir>, StateMachine<OsDir>), StorageError<Types>> {
        let tmp = tempfile::tempdir().unwrap();
        let log = OsDir::open(&tmp.path().join("log")).unwrap();
        let keys = Keys::new(tmp.path(), vec![Key::generate()]);
        let snapshots = OsDir::open(&tmp.path().join("snapshots")).unwrap();
        let snapshots = Snapshots::open(snapshots, keys.clone()).unwrap();
        let store = LogStore::open(log, SEGMENT_BYTES, keys, self.0).unwrap();
        Ok((
            tmp,
            store,
            StateMachine::new(snapshots, self.0, state::SCHEMA_LEVEL, StateChannels::new()),
        ))
    }
}

#[tokio::test]
async fn openraft_storage_suite_passes_with_writer_thread() {
    Suite::test_all(Builder(WriteMode::Thread)).await.unwrap();
}

#[tokio::test]
async fn openraft_storage_suite_passes_with_inline_writes() {
    Suite::test_all(Builder(WriteMode::Caller)).await.unwrap();
}
