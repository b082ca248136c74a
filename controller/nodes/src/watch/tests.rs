//! Tests of the change ring and of the events that watches receive.

use model::object;
use proto::state::v1::DeleteOp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{ConfigMap, ObjectMeta};
use state::State;

use super::*;

fn put(revision: u64, object: Object, before: Option<Object>) -> Change {
    Change::for_external_put(revision, before.map(Arc::new), Arc::new(object))
}

fn map(name: &str, colour: &str) -> Object {
    object::from(ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            uid: format!("uid-{name}"),
            labels: [("colour".to_owned(), colour.to_owned())].into(),
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn red(object: &Object) -> bool {
    object::meta(object)
        .labels
        .get("colour")
        .is_some_and(|colour| colour == "red")
}

#[test]
fn an_object_that_begins_to_match_is_added_and_one_that_stops_is_deleted() {
    let happened = |change: &Change| event_type(change, red);
    let added = |colour: &str| happened(&put(7, map("a", colour), None));
    let modified = |before: &str, now: &str| happened(&put(7, map("a", now), Some(map("a", before))));
    let deleted = |colour: &str| happened(&Change::for_external_delete(7, Arc::new(map("a", colour))));
    assert_eq!(added("red"), Some(ChangeType::Added));
    assert_eq!(added("blue"), None);
    assert_eq!(modified("red", "red"), Some(ChangeType::Modified));
    assert_eq!(modified("blue", "red"), Some(ChangeType::Added));
    assert_eq!(modified("red", "blue"), Some(ChangeType::Deleted));
    assert_eq!(modified("blue", "blue"), None);
    assert_eq!(deleted("red"), Some(ChangeType::Deleted));
    assert_eq!(deleted("blue"), None);
    let left = put(9, map("a", "blue"), Some(map("a", "red")));
    assert!(
        red(event_object(&left, ChangeType::Deleted)),
        "the event has the last matching state"
    );
}

#[test]
fn a_reader_behind_the_oldest_change_lists_again() {
    let ring = ChangeRing::new(10);
    assert!(ring.after(10, None, 100).unwrap().changes.is_empty());
    assert!(ring.after(9, None, 100).is_err());
    ring.push([put(11, map("a", "red"), None)]);
    assert_eq!(ring.after(10, None, 100).unwrap().changes.len(), 1);
    assert!(ring.after(11, None, 100).unwrap().changes.is_empty());
    assert!(
        ring.after(500, None, 100).unwrap().changes.is_empty(),
        "a future revision is not an error"
    );
    ring.reset(20);
    assert_eq!(
        ring.after(11, None, 100).unwrap_err(),
        RevisionTooOld {
            after: 11,
            oldest: 20
        }
    );
}

#[test]
fn lease_watch_sees_added_and_deleted_nodes_and_outlasts_other_changes() {
    let (ring, leases) = (ChangeRing::new(0), Some(Kind::Lease));
    let node = object::from(proto::v1::Node::default());
    let news = ring.subscribe(leases);
    let last = CHANGES_MAX as u64 + 10;
    ring.push((1..=last).map(|revision| put(revision, node.clone(), Some(node.clone()))));
    assert!(!news.has_changed().unwrap());
    ring.push([
        put(last + 1, node.clone(), None),
        put(last + 2, map("a", "red"), None),
        Change::for_external_delete(last + 3, Arc::new(node)),
    ]);
    assert!(news.has_changed().unwrap());
    let changes = ring.after(0, leases, 10).unwrap().changes;
    let revisions: Vec<_> = changes.iter().map(|change| change.revision).collect();
    assert_eq!(revisions, [last + 1, last + 3]);
}

#[test]
fn the_ring_is_bounded() {
    let ring = ChangeRing::new(0);
    let many = CHANGES_MAX as u64 + 100;
    ring.push((1..=many).map(|revision| put(revision, map("a", "red"), None)));
    assert!(ring.after(99, None, 1).is_err());
    assert_eq!(
        ring.after(100, None, usize::MAX).unwrap().changes.len(),
        CHANGES_MAX
    );
    let big = object::from(ConfigMap {
        data: [("key".to_owned(), "x".repeat(BYTES_MAX / 4))].into(),
        ..Default::default()
    });
    for revision in 1..=8 {
        ring.push([put(many + revision, big.clone(), None)]);
    }
    assert!(ring.after(many + 4, None, 10).is_err());
    assert!(ring.lock().bytes <= BYTES_MAX);
}

#[test]
fn watch_is_not_woken_or_expired_by_other_kinds() {
    let (ring, secrets) = (ChangeRing::new(0), Some(Kind::Secret));
    let secret = |revision| put(revision, object::with_key(Kind::Secret, "default", "a"), None);
    let read = |from, count| {
        let part = ring.after(from, secrets, count)?;
        let revisions: Vec<_> = part.changes.iter().map(|change| change.revision).collect();
        Ok::<_, RevisionTooOld>((revisions, part.reached))
    };
    ring.push([secret(1)]);
    let news = ring.subscribe(secrets);
    let last = CHANGES_MAX as u64 + 100;
    ring.push((2..=last).map(|revision| put(revision, map("a", "red"), None)));
    assert!(!news.has_changed().unwrap());
    assert_eq!(read(1, 10), Ok((vec![], last)));
    assert!(read(0, 10).is_err(), "one of its own is gone");
    ring.push([
        secret(last + 1),
        secret(last + 2),
        put(last + 3, map("a", "red"), None),
    ]);
    assert!(news.has_changed().unwrap());
    assert_eq!(read(1, 1), Ok((vec![last + 1], last + 1)));
    assert_eq!(read(1, 10), Ok((vec![last + 1, last + 2], last + 3)));
    let news = ring.subscribe(Some(Kind::Node));
    ring.reset(last + 9);
    assert!(news.has_changed().unwrap() && ring.after(last, Some(Kind::Node), 1).is_err());
}

/// A state, with the changes and the resulting state of each command.
struct RecordedState {
    state: State,
    sets: Vec<(Arc<[Change]>, State)>,
}

impl RecordedState {
    fn new() -> Self {
        let mut recorded = Self {
            state: State::new(),
            sets: Vec::new(),
        };
        recorded.apply_command(Body::Settings(testkit_state::settings()));
        recorded
    }

    fn apply_command(&mut self, kind: Body) {
        let outcome = self.state.apply(&testkit_state::command(0, kind));
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
        self.sets.push((outcome.changes.into(), self.state.clone()));
    }

    fn transaction(&mut self, operations: Vec<Op>) {
        self.apply_command(testkit_state::transaction(operations));
    }

    fn put(&mut self, name: &str, colour: &str) {
        self.transaction(vec![testkit_state::put(map(name, colour))]);
    }

    fn delete(&mut self, name: &str) {
        self.transaction(vec![Op::Delete(DeleteOp {
            key: Some(object::key(&map(name, ""))),
            ..Default::default()
        })]);
    }
}

#[test]
fn changes_carry_the_previous_object() {
    let mut recorded = RecordedState::new();
    recorded.put("a", "red");
    recorded.put("a", "blue");
    recorded.put("b", "red");
    recorded.delete("a");
    recorded.put("a", "green");
    for (index, (set, after)) in recorded.sets.iter().enumerate() {
        for change in set.iter() {
            let key = object::key(change.object());
            let before = index
                .checked_sub(1)
                .and_then(|index| recorded.sets[index].1.get(&key));
            let happened = match (&before, after.get(&key)) {
                (None, Some(_)) => ChangeType::Added,
                (Some(_), Some(_)) => ChangeType::Modified,
                (_, None) => ChangeType::Deleted,
            };
            assert_eq!(change.change_type, happened, "set {index}");
            let before = before.filter(|_| happened == ChangeType::Modified);
            assert_eq!(change.before(), before.as_ref(), "set {index}");
        }
    }
}

#[tokio::test]
async fn a_ring_follows_what_is_applied() {
    let mut recorded = RecordedState::new();
    let (applied, receiver) = watch::channel(AppliedState {
        state: recorded.state.clone(),
        log_id: None,
    });
    let (changes, _) = broadcast::channel(2);
    let ring = ChangeRing::new(0);
    let feeding = tokio::spawn(feed(ring.clone(), receiver, changes.subscribe()));
    let mut head = ring.subscribe(None);
    let start = recorded.state.revision();
    head.wait_for(|head| *head == start).await.unwrap();
    recorded.put("a", "red");
    let (set, state) = recorded.sets.last().unwrap();
    applied.send_replace(AppliedState {
        state: state.clone(),
        log_id: None,
    });
    changes
        .send(StateChange::Transactions([set.to_vec()].into()))
        .unwrap();
    head.wait_for(|head| *head == start + 1).await.unwrap();
    assert_eq!(ring.after(start, None, 10).unwrap().changes.len(), 1);
    // A snapshot replaces the whole state.
    changes.send(StateChange::Replaced).unwrap();
    drop(changes);
    feeding.await.unwrap();
    assert!(ring.after(start, None, 10).is_err());
    assert!(ring.after(start + 1, None, 10).unwrap().changes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn wakeups_are_delayed_only_with_many_watchers() {
    for (readers, wait) in [
        (DELAYED_WAKEUP_WATCHERS - 1, Duration::ZERO),
        (DELAYED_WAKEUP_WATCHERS, WAKEUP_DELAY),
    ] {
        let ring = ChangeRing::new(0);
        let mut all = vec![ring.subscribe(Some(Kind::ConfigMap)); readers];
        for revision in [1, 3] {
            let began = Instant::now();
            ring.push([put(revision, map("a", "red"), None)]);
            ring.push([put(revision + 1, map("b", "red"), None)]);
            for news in &mut all {
                news.changed().await.unwrap();
            }
            assert_eq!(began.elapsed(), wait);
        }
    }
}
