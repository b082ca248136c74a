//! Tests of the events, bookmarks and termination of a watch.

use model::object;
use proto::v1::{ConfigMap, ObjectMeta};
use state::Change;
use tonic::Code;

use super::*;

fn added(revision: u64, namespace: &str) -> Change {
    let map = ConfigMap {
        metadata: Some(ObjectMeta {
            name: format!("map-{revision}"),
            namespace: namespace.to_owned(),
            resource_version: revision.to_string(),
            ..Default::default()
        }),
        ..Default::default()
    };
    Change::for_external_put(revision, None, Arc::new(object::from(map)))
}

fn new_watch(ring: &ChangeRing, revision: u64, namespace: &str) -> (WatchState, watch::Sender<bool>) {
    let (stop, stopped) = watch::channel(false);
    let watching = WatchState {
        ring: ring.clone(),
        kind: Some(Kind::ConfigMap),
        notifications: ring.subscribe(Some(Kind::ConfigMap)),
        filter: Filter::parse("ConfigMap", namespace, "", "").unwrap(),
        listing: None,
        revision,
        last_sent_revision: revision,
        queue: VecDeque::new(),
        generated: None,
        node_leases: None,
        bookmark_interval: Duration::from_millis(1),
        stopped,
    };
    (watching, stop)
}

#[tokio::test]
async fn watch_sends_matching_events_and_bookmarks() {
    let ring = ChangeRing::new(10);
    ring.push(vec![added(11, "web"), added(12, "other")]);
    let (watch, _stop) = new_watch(&ring, 10, "web");
    let (first, watch) = next_event(Some(watch)).await.unwrap();
    let first = first.unwrap().into_event();
    assert_eq!((first.r#type.as_str(), first.revision), ("ADDED", 11));
    // No further change matches, so a bookmark for revision 12 follows.
    let (event, watch) = next_event(watch).await.unwrap();
    let event = event.unwrap().into_event();
    assert_eq!((event.r#type.as_str(), event.revision), ("BOOKMARK", 12));
    ring.push(vec![added(13, "web")]);
    let (next, _) = next_event(watch).await.unwrap();
    assert_eq!(next.unwrap().revision, 13);
}

#[tokio::test(start_paused = true)]
async fn bookmarks_are_sent_despite_constant_unrelated_changes() {
    let ring = ChangeRing::new(10);
    let (mut watch, _stop) = new_watch(&ring, 10, "web");
    watch.bookmark_interval = BOOKMARK_INTERVAL;
    let others = async {
        for revision in 11..20 {
            ring.push(vec![added(revision, "other")]);
            tokio::time::sleep(BOOKMARK_INTERVAL * 2 / 5).await;
        }
    };
    let event = tokio::select! {
        event = next_event(Some(watch)) => event.unwrap().0.unwrap().into_event(),
        () = others => panic!("no bookmark was sent"),
    };
    assert_eq!((event.r#type.as_str(), event.revision), ("BOOKMARK", 13));
}

/// Reads `count` events of the namespace `web`, and returns their revisions and the last of them.
async fn read(ring: &ChangeRing, from: u64, count: usize) -> (Vec<u64>, u64) {
    let (mut watch, _stop) = new_watch(ring, from, "web");
    watch.bookmark_interval = Duration::from_secs(3600);
    let (mut seen, mut at, mut watch) = (Vec::new(), from, Some(watch));
    while seen.len() < count {
        let (event, next) = next_event(watch).await.expect("the watch goes on");
        let event = event.expect("nothing is too old");
        at = event.revision;
        seen.push(event.revision);
        watch = next;
    }
    (seen, at)
}

#[tokio::test]
async fn watch_resumes_at_another_member_without_gaps_or_duplicates() {
    let entry = |revision: u64| {
        added(
            revision,
            if revision.is_multiple_of(3) {
                "other"
            } else {
                "web"
            },
        )
    };
    let wanted: Vec<u64> = (11_u64..=40)
        .filter(|revision| !revision.is_multiple_of(3))
        .collect();
    for cut in 0..wanted.len() {
        // The second member is behind the client, level with it, or ahead, and received its changes in other batches.
        for ahead in [11, 20, 30, 40] {
            let (first, second) = (ChangeRing::new(10), ChangeRing::new(10));
            first.push((11..=40).map(entry));
            second.push((11..=ahead).map(entry));
            let (mut seen, at) = read(&first, 10, cut).await;
            let later = tokio::spawn(async move {
                for revision in ahead + 1..=40 {
                    second.push(vec![entry(revision)]);
                }
                second
            });
            let second = later.await.expect("the pushes");
            let (rest, _) = read(&second, at, wanted.len() - cut).await;
            seen.extend(rest);
            assert_eq!(seen, wanted, "after {cut} events, the other at {ahead}");
        }
    }
}

#[tokio::test]
async fn large_events_are_queued_one_at_a_time_and_none_is_skipped() {
    let ring = ChangeRing::new(10);
    let large = "x".repeat(STEP_BYTES);
    ring.push((11..=13).map(|revision| added(revision, &large)));
    let (watch, _stop) = new_watch(&ring, 10, "");
    let mut watch = Some(watch);
    for revision in 11..=13 {
        let (event, next) = next_event(watch).await.unwrap();
        let event = event.unwrap();
        assert_eq!((event.revision, event.is_last), (revision, true));
        watch = next;
    }
}

#[tokio::test]
async fn a_reader_that_is_too_slow_is_dropped() {
    let ring = ChangeRing::new(10);
    ring.push(vec![added(11, "web")]);
    let (watch, _stop) = new_watch(&ring, 10, "");
    let (_, watch) = next_event(Some(watch)).await.unwrap();
    ring.reset(50);
    let (dropped, watch) = next_event(watch).await.unwrap();
    assert_eq!(dropped.unwrap_err().code(), Code::OutOfRange);
    assert!(next_event(watch).await.is_none());
}

#[tokio::test]
async fn unread_initial_events_release_their_snapshot() {
    let ring = ChangeRing::new(10);
    let (mut watch, _stop) = new_watch(&ring, 10, "");
    let listing = InitialObjects::from_state(State::new(), Duration::ZERO);
    if let InitialObjects::State { state, .. } = &listing {
        testkit::eventually_true("the release of the snapshot", || state.strong_count() == 0).await;
    }
    watch.listing = Some(listing);
    let (ended, watch) = next_event(Some(watch)).await.unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::OutOfRange);
    assert!(watch.is_none());
}

#[tokio::test]
async fn watch_is_terminated_when_permission_is_revoked() {
    let refused = || Err(Status::permission_denied("no more"));
    let mut watch = end_when_unauthorized(stream::pending().boxed(), Duration::from_millis(1), refused);
    let ended = watch.next().await.unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::PermissionDenied);
    assert!(watch.next().await.is_none());
}

#[tokio::test]
async fn a_watch_ends_when_its_member_stops() {
    let ring = ChangeRing::new(10);
    let (watch, stop) = new_watch(&ring, 10, "");
    let next = tokio::spawn(next_event(Some(watch)));
    stop.send_replace(true);
    let (ended, watch) = next.await.unwrap().unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::Unavailable);
    assert!(watch.is_none());
}
