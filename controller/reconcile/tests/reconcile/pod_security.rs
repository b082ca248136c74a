//! Pod Security for the pods that workloads create.

use model::Kind;
use model::object::{self, from};
use model::pod_security::{DEFAULT_LEVEL, ENFORCE, Level, Standard};
use proto::v1::object::Object as Any;
use proto::v1::{JobSpec, Object, RollingUpdateStatefulSetStrategy, StatefulSetUpdateStrategy};

use crate::daemon_set::daemon_set_variant;
use crate::incremental::Leader;
use crate::replication_controller::controller;
use crate::support::*;

const VIOLATION: &str =
    r#"is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#;

fn leader() -> Leader {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.converge();
    leader
}

fn with_host_pid(mut workload: Object) -> Object {
    let template = object::workload_mut(&mut workload)
        .unwrap()
        .template
        .as_mut()
        .unwrap();
    template.spec.as_mut().unwrap().host_pid = true;
    workload
}

fn enforce(leader: &mut Leader, level: &str) {
    let mut namespace = get(&leader.state, "Namespace", "default");
    object::meta_mut(&mut namespace)
        .labels
        .insert(ENFORCE.to_owned(), level.to_owned());
    write(leader, namespace);
}

fn set_default(leader: &mut Leader, level: &str) {
    let mut namespace = get(&leader.state, "Namespace", "kube-system");
    object::meta_mut(&mut namespace)
        .annotations
        .insert(DEFAULT_LEVEL.to_owned(), level.to_owned());
    write(leader, namespace);
}

fn write(leader: &mut Leader, object: Object) {
    assert!(leader.run(vec![put(object)]));
    leader.converge();
}

#[test]
fn no_workload_creates_a_violating_pod_until_the_level_is_lowered() {
    for workload in [
        from(deployment("web", 1, "web:1")),
        from(stateful_set("web", 1, "web:1")),
        from(controller("web", 1, "web:1")),
        from(daemon_set_variant("log:1", 0)),
        from(job("work", JobSpec::default())),
    ] {
        let (mut leader, workload) = (leader(), with_host_pid(workload));
        let kind = object::kind(&workload);
        enforce(&mut leader, "baseline");
        write(&mut leader, workload.clone());
        assert_eq!(leader.state.count(Kind::Pod), 0, "{kind}");
        let events = leader.take_events();
        let reports = |(_, reason, message): &(String, String, String)| {
            reason == "FailedCreate" && message.ends_with(VIOLATION)
        };
        assert!(events.iter().any(reports), "{kind}: {events:?}");
        assert!(
            leader
                .state
                .pod_creation_blocker(&workload)
                .unwrap()
                .ends_with(VIOLATION)
        );
        enforce(&mut leader, "privileged");
        assert_eq!(leader.state.count(Kind::Pod), 1, "{kind}");
    }
}

#[test]
fn default_level_applies_to_namespaces_without_a_label() {
    let mut leader = leader();
    set_default(&mut leader, "baseline");
    write(&mut leader, with_host_pid(from(deployment("web", 1, "web:1"))));
    assert_eq!(leader.state.count(Kind::Pod), 0);
    set_default(&mut leader, "privileged");
    assert_eq!(leader.state.count(Kind::Pod), 1);
}

#[test]
fn partition_does_not_create_pods_from_a_violating_earlier_revision() {
    let mut leader = leader();
    enforce(&mut leader, "baseline");
    write(&mut leader, with_host_pid(from(stateful_set("web", 1, "web:1"))));
    let mut harmless = from(stateful_set("web", 1, "web:2"));
    let Some(Any::StatefulSet(set)) = &mut harmless.object else {
        unreachable!()
    };
    set.spec.as_mut().unwrap().update_strategy = Some(StatefulSetUpdateStrategy {
        r#type: "RollingUpdate".to_owned(),
        rolling_update: Some(RollingUpdateStatefulSetStrategy {
            partition: 1,
            ..Default::default()
        }),
    });
    write(&mut leader, harmless);
    assert_eq!(leader.state.count(Kind::Pod), 0);
}

#[test]
fn check_of_existing_pods_groups_replicas_and_stops_at_its_budget() {
    let mut leader = leader();
    write(&mut leader, with_host_pid(from(stateful_set("web", 1, "web:1"))));
    write(&mut leader, with_host_pid(from(deployment("worker", 3, "web:1"))));
    let standard = Standard {
        level: Level::Baseline,
        ..Standard::default()
    };
    assert_eq!(
        leader.state.existing_pod_warnings("default", standard, &mut 3),
        [
            "new PodSecurity enforce level only checked against the first 3 of 4 existing pods",
            r#"existing pods in namespace "default" violate the new PodSecurity enforce level "baseline:latest""#,
            "web-0 (and 2 other pods): host namespaces",
        ]
    );
}
