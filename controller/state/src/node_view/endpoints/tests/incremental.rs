//! Compares the incrementally updated endpoints with those of a new view, after random changes.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Service(usize, BTreeMap<String, String>, bool),
    NoService(usize),
    Pod(usize, BTreeMap<String, String>),
    Report(usize, bool, u8),
    Delete(usize),
    Gone(usize),
}

/// Generates a random step. The ranges are small, so that steps often affect the same objects.
fn step() -> impl Strategy<Value = Step> {
    let pairs = || proptest::collection::btree_map("[ab]", "[xy]", 0..3);
    prop_oneof![
        (0..4_usize, pairs(), any::<bool>()).prop_map(|(n, labels, early)| Step::Service(n, labels, early)),
        (0..4_usize).prop_map(Step::NoService),
        (0..5_usize, pairs()).prop_map(|(n, labels)| Step::Pod(n, labels)),
        (0..5_usize, any::<bool>(), 1..4_u8).prop_map(|(n, ready, ip)| Step::Report(n, ready, ip)),
        (0..5_usize).prop_map(Step::Delete),
        (0..5_usize).prop_map(Step::Gone),
    ]
}

/// Applies a step. A pod's uid is its name and the revision of its creation.
fn apply_step(state: &mut State, step: Step) -> Vec<Change> {
    let uid = |state: &State, name: &str| {
        let there = state.get(&key(Kind::Pod, name));
        there
            .map(|pod| object::meta(&pod).uid.clone())
            .unwrap_or_default()
    };
    let commands = match step {
        Step::Service(n, selector, early) => vec![put(service(
            &format!("s{n}"),
            ServiceSpec {
                selector,
                publish_not_ready_addresses: early,
                ..Default::default()
            },
        ))],
        Step::NoService(n) => vec![delete(Kind::Service, &format!("s{n}"))],
        Step::Pod(n, labels) => {
            let name = format!("p{n}");
            let there = uid(state, &name);
            let uid = match there.as_str() {
                "" => format!("{name}-{}", state.revision()),
                _ => there,
            };
            vec![put(pod(&name, &uid, labels)), bind(&name, &uid, NODES[n % 2])]
        }
        Step::Report(n, ready, ip) => {
            let uid = uid(state, &format!("p{n}"));
            vec![report(
                &uid,
                NODES[n % 2],
                "Running",
                ready,
                &format!("10.244.0.{ip}"),
            )]
        }
        Step::Delete(n) => vec![delete(Kind::Pod, &format!("p{n}"))],
        Step::Gone(n) => vec![report_cleaned_up(&uid(state, &format!("p{n}")), NODES[n % 2])],
    };
    commands
        .iter()
        .flat_map(|command| state.apply(command).changes)
        .collect()
}

proptest! {
    #[test]
    fn incremental_view_matches_full_recomputation(steps in proptest::collection::vec(step(), 0..40)) {
        let mut state = cluster();
        let mut followed = EndpointTracker::from_state(&state);
        let mut whole = NodeView::from_state(&state);
        let mut views: BTreeMap<ObjectKey, ServiceView> = BTreeMap::new();
        for step in steps {
            let changes = apply_step(&mut state, step);
            for change in &changes {
                whole.observe(change);
            }
            whole.refresh(&state);
            // A fresh view does not know of force-deleted pods.
            let lasting = whole.items().all().filter(|item| !item.key.starts_with("Gone/"));
            prop_assert!(lasting.eq(&items(&state, "n1")));
            for service in changes.iter().flat_map(|change| followed.observe(change)).collect::<Vec<_>>() {
                match followed.service_view(&state, &service) {
                    Some(view) => views.insert(service, view),
                    None => views.remove(&service),
                };
            }
            let mut fresh = EndpointTracker::from_state(&state);
            let services: Vec<ObjectKey> = fresh.services().collect();
            let wanted: BTreeMap<ObjectKey, ServiceView> = services
                .into_iter()
                .filter_map(|key| Some((key.clone(), fresh.service_view(&state, &key)?)))
                .collect();
            prop_assert_eq!(&views, &wanted);
        }
    }
}
