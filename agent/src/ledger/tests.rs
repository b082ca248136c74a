//! Tests the ledger's persistence, allocation and handling of damage.

use super::*;
use proto::v1::ObjectMeta;

const ALL: SlotRequest = SlotRequest {
    ids: true,
    address: true,
    categories: true,
};

struct LedgerDir {
    top: tempfile::TempDir,
}

impl LedgerDir {
    fn new() -> Self {
        Self {
            top: tempfile::tempdir().unwrap(),
        }
    }

    fn open(&self) -> Result<Ledger, LedgerError> {
        Ledger::open(
            &self.top.path().join("ledger.redb"),
            &self.top.path().join("claims"),
        )
    }
}

fn cluster_settings() -> ClusterSettings {
    ClusterSettings {
        pod_range: "10.244.3.0/24".parse().unwrap(),
        cluster_range: "10.244.0.0/16".parse().unwrap(),
        domain: "cluster.local".to_owned(),
        service_range: Some("10.96.0.0/16".parse().unwrap()),
    }
}

fn pod(uid: &str) -> Pod {
    Pod {
        metadata: Some(ObjectMeta {
            name: format!("pod-{uid}"),
            uid: uid.to_owned(),
            ..ObjectMeta::default()
        }),
        ..Pod::default()
    }
}

fn map(name: &str) -> ConfigMap {
    ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            ..ObjectMeta::default()
        }),
        ..ConfigMap::default()
    }
}

#[test]
fn all_entries_survive_reopening() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let change = Change {
        revision: Some(7),
        pods: vec![pod("a"), pod("b")],
        config_maps: vec![map("settings")],
        peers: Some(vec![Peer {
            name: "n2".to_owned(),
            address: "10.0.0.2".to_owned(),
            pod_cidr: "10.244.4.0/24".to_owned(),
        }]),
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    let slot = ledger.allocate("a", ALL).unwrap();
    ledger.put_record("a", b"once").unwrap();
    drop(ledger);

    let ledger = place.open().unwrap();
    assert_eq!(ledger.pods().unwrap(), change.pods);
    assert_eq!(ledger.revision().unwrap(), 7);
    assert_eq!(ledger.cluster_settings().unwrap(), Some(cluster_settings()));
    assert_eq!(Some(ledger.peers().unwrap()), change.peers);
    assert!(ledger.config_maps().unwrap().contains_key("default/settings"));
    assert_eq!(ledger.slot("a").unwrap(), Some(slot));
    assert_eq!(ledger.record("a").unwrap().as_deref(), Some(&b"once"[..]));
    assert_eq!(ledger.uids().unwrap(), ["a"]);
    // A repeated allocation returns the same slot.
    assert_eq!(ledger.allocate("a", ALL).unwrap(), slot);
}

#[test]
fn a_second_agent_on_one_directory_is_refused() {
    let place = LedgerDir::new();
    let _first = place.open().unwrap();
    assert!(matches!(place.open(), Err(LedgerError::InUse { .. })));
}

#[test]
fn released_ids_are_reused_before_addresses() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let a = ledger.allocate("a", ALL).unwrap();
    let b = ledger.allocate("b", ALL).unwrap();
    assert!(a.ids != b.ids && a.address != b.address && a.categories != b.categories);
    ledger.release("a").unwrap();
    assert_eq!(ledger.uids().unwrap(), ["b"]);
    let c = ledger.allocate("c", ALL).unwrap();
    assert_eq!(c.ids, a.ids);
    assert!(
        c.address != a.address && c.address != b.address,
        "a freed address is not reused at once"
    );
}

#[test]
fn a_pod_without_network_needs_no_range() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    assert!(matches!(ledger.allocate("a", ALL), Err(LedgerError::NoRange)));
    let want = SlotRequest {
        address: false,
        ..ALL
    };
    assert!(ledger.allocate("a", want).unwrap().ids.is_some());
}

#[test]
fn removed_pods_and_config_maps_are_deleted() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    let change = Change {
        pods: vec![pod("a"), pod("b")],
        config_maps: vec![map("x"), map("y")],
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    let change = Change {
        removed: vec!["a".to_owned(), "never-there".to_owned()],
        removed_config_maps: vec!["default/x".to_owned()],
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    assert_eq!(ledger.pods().unwrap(), [pod("b")]);
    assert_eq!(
        ledger.config_maps().unwrap().keys().collect::<Vec<_>>(),
        ["default/y"]
    );
    assert_eq!(ledger.revision().unwrap(), 0);
}

#[test]
fn joining_another_cluster_clears_the_desired_state() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.enter_cluster("one").unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let change = Change {
        revision: Some(7),
        pods: vec![pod("a")],
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    ledger.allocate("a", ALL).unwrap();
    ledger.enter_cluster("one").unwrap();
    assert_eq!(ledger.revision().unwrap(), 7);
    ledger.enter_cluster("two").unwrap();
    assert_eq!(
        (ledger.revision().unwrap(), ledger.cluster_settings().unwrap()),
        (0, None)
    );
    assert!(ledger.pods().unwrap().is_empty());
    assert_eq!(ledger.uids().unwrap(), ["a"], "its slot stays for the cleanup");
}

#[test]
fn writable_ledger_reports_no_failed_write() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.put_record("a", b"1").unwrap();
    assert!(!ledger.has_failed_write());
    ledger.put_record("a", b"2").unwrap();
    assert_eq!(ledger.record("a").unwrap().as_deref(), Some(&b"2"[..]));
}

#[test]
fn damaged_entry_does_not_affect_other_entries() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let change = Change {
        revision: Some(7),
        pods: vec![pod("a"), pod("b")],
        config_maps: vec![map("settings"), map("whole")],
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    ledger.allocate("a", ALL).unwrap();
    let kept = ledger.allocate("b", ALL).unwrap();
    let broken: &[u8] = b"\xff\xff\xff";
    let transaction = ledger.database.begin_write().unwrap();
    for (table, key) in [
        (PODS, "a"),
        (CONFIG_MAPS, "default/settings"),
        (SLOTS, "a"),
        (VALUES, REVISION),
        (VALUES, PEERS),
        (VALUES, PARTITION),
        (VALUES, LAST_ADDRESS),
    ] {
        transaction
            .open_table(table)
            .unwrap()
            .insert(key, broken)
            .unwrap();
    }
    transaction.commit().unwrap();
    drop(ledger);

    let ledger = place.open().unwrap();
    let pods = ledger.pods().unwrap();
    let uids: Vec<&str> = pods.iter().map(crate::desired::uid).collect();
    assert_eq!(uids, ["a", "b"]);
    assert!(pods[0].metadata.as_ref().unwrap().name.is_empty());
    assert_eq!(pods[1], pod("b"));
    assert_eq!(ledger.config_maps().unwrap().len(), 1);
    assert_eq!((ledger.revision().unwrap(), ledger.peers().unwrap()), (0, vec![]));
    assert!(matches!(ledger.slot("a"), Err(LedgerError::Damaged { .. })));
    // Other pods keep their slots, and the pod with the damaged entry gets a new one.
    assert_eq!(ledger.allocate("b", ALL).unwrap(), kept);
    let anew = ledger.allocate("a", ALL).unwrap();
    assert!(anew.ids.is_some() && anew.ids != kept.ids && anew.address != kept.address);
    assert_eq!(ledger.slot("a").unwrap(), Some(anew));
    let transaction = ledger.database.begin_write().unwrap();
    transaction
        .open_table(VALUES)
        .unwrap()
        .insert(CLUSTER_SETTINGS, broken)
        .unwrap();
    transaction.commit().unwrap();
    assert_eq!(ledger.cluster_settings().unwrap(), None);
}

#[test]
fn new_pod_is_durable_after_allocation_and_other_changes_at_once() {
    let nothing = SlotRequest {
        ids: false,
        address: false,
        categories: false,
    };
    for want in [ALL, nothing] {
        let place = LedgerDir::new();
        let ledger = place.open().unwrap();
        ledger.put_cluster_settings(&cluster_settings()).unwrap();
        // Copy the file while it is still open, as a crash would leave it.
        let after_a_crash = || {
            let other = LedgerDir::new();
            let [from, to] = [&place, &other].map(|place| place.top.path().join("ledger.redb"));
            std::fs::copy(from, to).unwrap();
            let found = other.open().unwrap();
            (found.revision().unwrap(), found.pods().unwrap())
        };
        let tell = |revision, uid, removed: &[String]| {
            let change = Change {
                revision: Some(revision),
                pods: vec![pod(uid)],
                removed: removed.to_vec(),
                ..Change::default()
            };
            ledger.commit(&change).unwrap();
        };
        tell(7, "a", &[]);
        assert_eq!(after_a_crash(), (0, vec![]), "the controller resends it");
        ledger.allocate("a", want).unwrap();
        assert_eq!(after_a_crash(), (7, vec![pod("a")]));
        tell(8, "a", &[]);
        assert_eq!(after_a_crash().0, 8);
        tell(9, "b", &["a".to_owned()]);
        assert_eq!(after_a_crash(), (9, vec![pod("b")]));
    }
}

/// Fills a ledger with every kind of entry, closes it cleanly, and returns the bytes of its file.
fn closed_ledger(place: &LedgerDir) -> Vec<u8> {
    let ledger = place.open().unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let change = Change {
        revision: Some(7),
        pods: vec![pod("a")],
        config_maps: vec![map("settings")],
        ..Change::default()
    };
    ledger.commit(&change).unwrap();
    ledger.allocate("a", ALL).unwrap();
    ledger.put_record("a", b"the record").unwrap();
    drop(ledger);
    std::fs::read(place.top.path().join("ledger.redb")).unwrap()
}

#[test]
fn a_flipped_bit_or_a_truncated_file_is_set_aside() {
    let place = LedgerDir::new();
    let whole = closed_ledger(&place);
    let flipped = |text: &[u8]| {
        let mut bytes = whole.clone();
        let positions = whole
            .windows(text.len())
            .enumerate()
            .filter(|(_, found)| *found == text);
        positions.for_each(|(position, _)| bytes[position] ^= 1);
        bytes
    };
    let path = place.top.path().join("ledger.redb");
    for damaged in [
        flipped(b"the record"),
        flipped(b"redb"),
        whole[..whole.len() / 2].to_vec(),
        Vec::new(),
    ] {
        std::fs::write(&path, &damaged).unwrap();
        let ledger = place.open().unwrap();
        assert!(ledger.damage().unwrap().moved_to.is_file());
        assert_eq!(
            (ledger.pods().unwrap(), ledger.record("a").unwrap()),
            (vec![], None)
        );
        drop(ledger);
        assert_eq!(place.open().unwrap().damage(), None);
    }
}

#[test]
#[ignore = "takes minutes; run it after upgrading redb"]
fn flipped_bit_in_a_page_header_is_detected_or_harmless() {
    let place = LedgerDir::new();
    let whole = closed_ledger(&place);
    let path = place.top.path().join("ledger.redb");
    let contents = |ledger: &Ledger| {
        let entries = (
            ledger.pods().unwrap(),
            ledger.slot("a").unwrap(),
            ledger.record("a").unwrap(),
        );
        (
            entries,
            ledger.cluster_settings().unwrap(),
            ledger.config_maps().unwrap(),
            ledger.revision().unwrap(),
        )
    };
    let expected = contents(&place.open().unwrap());
    let pages = whole
        .chunks(4096)
        .enumerate()
        .filter(|(_, page)| page.iter().any(|byte| *byte != 0));
    let positions = pages
        .flat_map(|(number, _)| (0..if number == 0 { 320 } else { 96 }).map(move |at| number * 4096 + at));
    for position in positions {
        for bit in [0x01, 0x80] {
            let mut damaged = whole.clone();
            damaged[position] ^= bit;
            std::fs::write(&path, &damaged).unwrap();
            let ledger = place
                .open()
                .unwrap_or_else(|error| panic!("byte {position}: {error:?}"));
            assert!(
                ledger.damage().is_some() || contents(&ledger) == expected,
                "byte {position}"
            );
        }
    }
}

#[test]
fn a_restored_slot_is_reserved_and_never_shared() {
    let place = LedgerDir::new();
    let ledger = place.open().unwrap();
    ledger.put_cluster_settings(&cluster_settings()).unwrap();
    let running = ledger.allocate("a", ALL).unwrap();
    assert!(!ledger.restore_slot("b", &running).unwrap());
    ledger.release("a").unwrap();
    assert!(ledger.restore_slot("b", &running).unwrap());
    let new = ledger.allocate("c", ALL).unwrap();
    assert!(new.ids != running.ids && new.categories != running.categories);
}
