//! Tests of the change ring and of the events that watches receive.

use model::object;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{ClusterSettings, Command, DeleteOp, Operation, Put, Transaction};
use proto::v1::{ConfigMap, ObjectMeta};

use state::State;

use super::*;

fn put(revision: u64, object: Object, before: Option<Object>) -> Change {
    Change::of_put(revision, before.map(Arc::new), Arc::new(object))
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
    let happened = |change: &Change| happened(change, red);
    let added = |colour: &str| happened(&put(7, map("a", colour), None));
    let modified = |before: &str, now: &str| happened(&put(7, map("a", now), Some(map("a", before))));
    let deleted = |colour: &str| happened(&Change::of_erased(7, Arc::new(map("a", colour))));
    assert_eq!(added("red"), Some(Happened::Added));
    assert_eq!(added("blue"), None);
    assert_eq!(modified("red", "red"), Some(Happened::Modified));
    assert_eq!(modified("blue", "red"), Some(Happened::Added));
    assert_eq!(modified("red", "blue"), Some(Happened::Deleted));
    assert_eq!(modified("blue", "blue"), None);
    assert_eq!(deleted("red"), Some(Happened::Deleted));
    assert_eq!(deleted("blue"), None);
    let left = put(9, map("a", "blue"), Some(map("a", "red")));
    assert!(
        red(shown(&left, Happened::Deleted)),
        "the event has the last matching state"
    );
}

#[test]
fn a_reader_behind_the_oldest_change_lists_again() {
    let ring = Ring::new(10);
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
        TooOld {
            after: 11,
            oldest: 20
        }
    );
}

#[test]
fn the_ring_is_bounded() {
    let ring = Ring::new(0);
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
fn who_follows_a_kind_is_neither_woken_nor_left_behind_by_others() {
    let (ring, secrets) = (Ring::new(0), Some(Kind::Secret));
    let secret = |revision| put(revision, object::named(Kind::Secret, "default", "a"), None);
    let read = |from, count| {
        let part = ring.after(from, secrets, count)?;
        let revisions: Vec<_> = part.changes.iter().map(|change| change.revision).collect();
        Ok::<_, TooOld>((revisions, part.reached))
    };
    ring.push([secret(1)]);
    let news = ring.news(secrets);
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
    let news = ring.news(Some(Kind::Node));
    ring.reset(last + 9);
    assert!(news.has_changed().unwrap() && ring.after(last, Some(Kind::Node), 1).is_err());
}

/// A state, with the changes and the resulting state of each command.
struct Told {
    state: State,
    sets: Vec<(Arc<[Change]>, State)>,
}

impl Told {
    fn new() -> Self {
        let mut told = Self {
            state: State::new(),
            sets: Vec::new(),
        };
        told.tell(Body::Settings(ClusterSettings {
            cluster_id: "test".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            lease_ms: 0,
        }));
        told
    }

    fn tell(&mut self, kind: Body) {
        let outcome = self.state.apply(&Command {
            level: 1,
            kind: Some(kind),
            ..Default::default()
        });
        assert!(outcome.applied(), "{:?}", outcome.reply);
        self.sets.push((outcome.changes.into(), self.state.clone()));
    }

    fn transaction(&mut self, operations: Vec<Op>) {
        let operations = operations.into_iter().map(|operation| Operation {
            operation: Some(operation),
        });
        self.tell(Body::Transaction(Transaction {
            operations: operations.collect(),
            ..Default::default()
        }));
    }

    fn put(&mut self, name: &str, colour: &str) {
        self.transaction(vec![Op::Put(Box::new(Put {
            object: Some(map(name, colour)),
        }))]);
    }

    fn delete(&mut self, name: &str) {
        self.transaction(vec![Op::Delete(DeleteOp {
            key: Some(object::key(&map(name, ""))),
            ..Default::default()
        })]);
    }
}

#[test]
fn what_was_before_is_known() {
    let mut told = Told::new();
    told.put("a", "red");
    told.put("a", "blue");
    told.put("b", "red");
    told.delete("a");
    told.put("a", "green");
    for (index, (set, after)) in told.sets.iter().enumerate() {
        for change in set.iter() {
            let key = object::key(change.object());
            let before = index
                .checked_sub(1)
                .and_then(|index| told.sets[index].1.get(&key));
            let happened = match (&before, after.get(&key)) {
                (None, Some(_)) => Happened::Added,
                (Some(_), Some(_)) => Happened::Modified,
                (_, None) => Happened::Deleted,
            };
            assert_eq!(change.happened, happened, "set {index}");
            let before = before.filter(|_| happened == Happened::Modified);
            assert_eq!(change.before(), before.as_ref(), "set {index}");
        }
    }
}

#[tokio::test]
async fn a_ring_follows_what_is_applied() {
    let mut told = Told::new();
    let (applied, receiver) = watch::channel(Applied {
        state: told.state.clone(),
        log_id: None,
    });
    let (changes, _) = broadcast::channel(2);
    let ring = Ring::new(0);
    let feeding = tokio::spawn(feed(ring.clone(), receiver, changes.subscribe()));
    let mut head = ring.news(None);
    let start = told.state.revision();
    head.wait_for(|head| *head == start).await.unwrap();
    told.put("a", "red");
    let (set, state) = told.sets.last().unwrap();
    applied.send_replace(Applied {
        state: state.clone(),
        log_id: None,
    });
    changes.send(Changed::By([set.to_vec()].into())).unwrap();
    head.wait_for(|head| *head == start + 1).await.unwrap();
    assert_eq!(ring.after(start, None, 10).unwrap().changes.len(), 1);
    // A snapshot replaces the whole state.
    changes.send(Changed::All).unwrap();
    drop(changes);
    feeding.await.unwrap();
    assert!(ring.after(start, None, 10).is_err());
    assert!(ring.after(start + 1, None, 10).unwrap().changes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_few_readers_are_woken_at_once_and_a_crowd_a_moment_later() {
    for (readers, wait) in [(CROWD - 1, Duration::ZERO), (CROWD, CROWD_WAIT)] {
        let ring = Ring::new(0);
        let mut all = vec![ring.news(Some(Kind::ConfigMap)); readers];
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
