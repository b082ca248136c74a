//! Tests of the storage key file: creation, rotation, removal of unused keys, and loss.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use identity::config_file::ConfigError;
use openraft::storage::RaftLogStorage;
use raft::log::{LogStore, WriteMode};
use raft::store::Disk;
use raft::types::{LogId, Vote};
use seal::{KEYS_MAX, Keys};

use crate::setup::{MemberPaths, SetupError};
use crate::storage_keys::{StorageKeysError, rotate};

fn temporary_paths() -> (tempfile::TempDir, MemberPaths) {
    let tmp = tempfile::tempdir().unwrap();
    let places = MemberPaths {
        data: tmp.path().join("data"),
        config: tmp.path().join("config"),
    };
    fs::create_dir(&places.config).unwrap();
    (tmp, places)
}

fn log(places: &MemberPaths, keys: &Keys) -> LogStore<Disk> {
    let (log, _) = places.open_store().unwrap();
    LogStore::open(log, 1 << 20, keys.clone(), WriteMode::Caller).unwrap()
}

fn lines(places: &MemberPaths) -> usize {
    let text = fs::read_to_string(places.config.join("storage.keys")).unwrap();
    text.lines().count()
}

#[test]
fn first_start_creates_a_private_key_that_later_starts_reuse() {
    let (_tmp, places) = temporary_paths();
    let made = places.storage_keys().unwrap();
    let mode = fs::metadata(places.config.join("storage.keys"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let found = places.storage_keys().unwrap();
    assert_eq!(found.all().len(), 1);
    assert_eq!(found.active().to_line(), made.active().to_line());
}

#[test]
fn missing_key_file_is_an_error_if_encrypted_data_exists() {
    let (_tmp, places) = temporary_paths();
    drop(log(&places, &places.storage_keys().unwrap()));
    fs::remove_file(places.config.join("storage.keys")).unwrap();
    let refused = places.storage_keys().unwrap_err();
    let SetupError::StorageKeys(cause @ StorageKeysError::Lost { .. }) = refused else {
        panic!("{refused}")
    };
    let message = cause.to_string();
    assert!(
        message.contains("config/storage.keys does not exist"),
        "{message}"
    );
    assert!(message.contains("log/00000000000000000001.log"), "{message}");
    assert!(!places.config.join("storage.keys").exists());
}

#[tokio::test]
async fn old_key_is_dropped_once_no_file_needs_it() {
    let (_tmp, places) = temporary_paths();
    let before = places.storage_keys().unwrap();
    let mut store = log(&places, &before);
    store.save_vote(&Vote::new(1, 7)).await.unwrap();
    let id = rotate(&places.config).unwrap();
    // The running process still encrypts with the old key.
    assert_eq!(places.drop_unused_storage_keys(&before).unwrap(), 2);
    drop(store);

    let after = places.storage_keys().unwrap();
    assert_eq!(after.active().id(), id);
    assert_eq!(after.all()[1].id(), before.active().id());
    let mut store = log(&places, &after);
    assert_eq!(
        places.drop_unused_storage_keys(&after).unwrap(),
        2,
        "a segment needs it"
    );
    store.purge(LogId::new_term_index(1, 7)).await.unwrap();
    assert_eq!(places.drop_unused_storage_keys(&after).unwrap(), 1);
    assert_eq!(lines(&places), 1);
    drop(store);
    let mut store = log(&places, &places.storage_keys().unwrap());
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(LogId::new_term_index(1, 7)));
}

#[test]
fn key_count_is_limited_and_malformed_lines_are_reported() {
    let (_tmp, places) = temporary_paths();
    assert!(matches!(
        rotate(&places.config),
        Err(SetupError::Config(ConfigError::Missing { .. }))
    ));
    places.storage_keys().unwrap();
    for _ in 1..KEYS_MAX {
        rotate(&places.config).unwrap();
    }
    let refused = rotate(&places.config).unwrap_err();
    assert!(matches!(
        refused,
        SetupError::StorageKeys(StorageKeysError::TooMany { .. })
    ));
    assert_eq!(lines(&places), KEYS_MAX);
    let path = places.config.join("storage.keys");
    let text = fs::read_to_string(&path).unwrap();
    let first = text.lines().next().unwrap();
    for (bad, message) in [
        (format!("{first}\nnonsense\n"), "line 2: not `ID BASE64`"),
        (format!("{first}\n{first}\n"), "is listed twice"),
        (String::new(), "there is no key"),
    ] {
        fs::write(&path, bad).unwrap();
        let SetupError::StorageKeys(cause) = places.storage_keys().unwrap_err() else {
            panic!("{message}")
        };
        assert!(cause.to_string().contains(message), "{cause}");
    }
}
