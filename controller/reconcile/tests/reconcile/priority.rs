//! Pod priority and preemption.

use model::object::{self, from};
use proptest::prelude::*;
use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta, Pod, PodSpec, PriorityClass, ReplicaSet};
use reconcile::Reconciler;
use state::{SCHEMA_LEVEL, State};

use crate::disruption_budget::{BudgetLimit, budget};
use crate::incremental::Leader;
use crate::simulation::Cluster;
use crate::support::*;

pub(crate) fn priority_class(name: &str, value: i32, global_default: bool) -> Object {
    from(PriorityClass {
        metadata: Some(ObjectMeta {
            namespace: String::new(),
            ..meta(name)
        }),
        value,
        global_default,
        preemption_policy: "PreemptLowerPriority".to_owned(),
        ..PriorityClass::default()
    })
}

fn pod_with_class(name: &str, class: &str, priority: i32) -> Pod {
    let mut pod = pod(name);
    let spec = pod.spec.insert(pod_spec("web:1", &[("cpu", "1")]));
    class.clone_into(&mut spec.priority_class_name);
    spec.priority = priority;
    pod
}

fn class_and_priority(state: &State, name: &str) -> (String, i32) {
    let spec = get_pod(state, name).spec.unwrap();
    (spec.priority_class_name, spec.priority)
}

#[test]
fn priority_is_resolved_at_pod_creation() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(priority_class("high", 1000, false))]);
    run(&mut state, 1, vec![put(from(pod_with_class("a", "high", 0)))]);
    run(&mut state, 1, vec![put(from(pod_with_class("b", "", 0)))]);
    run(&mut state, 1, vec![put(priority_class("usual", 10, true))]);
    run(&mut state, 1, vec![put(from(pod_with_class("c", "", 0)))]);
    run(&mut state, 1, vec![put(from(pod_with_class("d", "high", 1000)))]);
    run(&mut state, 1, vec![delete("PriorityClass", "high")]);
    let all = ["a", "b", "c", "d"].map(|name| class_and_priority(&state, name));
    let high = ("high".to_owned(), 1000);
    assert_eq!(
        all,
        [high.clone(), (String::new(), 0), ("usual".to_owned(), 10), high]
    );
    for (pod, part) in [
        (
            pod_with_class("e", "high", 0),
            "priority class high does not exist",
        ),
        (pod_with_class("e", "usual", 11), "11 is not 10"),
        (pod_with_class("e", "", 7), "7 is not 10"),
    ] {
        let (reason, message) = expect_rejection(&state.apply(&transaction(1, vec![put(from(pod))])));
        assert!(
            reason == "Forbidden" && message.contains(part),
            "{reason}: {message}"
        );
    }
}

#[test]
fn higher_priority_pods_are_scheduled_first() {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_status(0, "n1", &[("cpu", "2"), ("memory", "1Gi")])));
    make_ready(&mut state, "n1");
    run(
        &mut state,
        1,
        vec![
            put(priority_class("high", 1000, false)),
            put(priority_class("low", -1, false)),
        ],
    );
    let pods = [("a", "low"), ("b", ""), ("c", "high"), ("d", "")];
    for (time, (name, class)) in pods.into_iter().enumerate() {
        let time = 1 + i64::try_from(time).unwrap();
        run(
            &mut state,
            1000 * time,
            vec![put(from(pod_with_class(name, class, 0)))],
        );
    }
    for command in full_schedule(&state, 9000).0 {
        assert_applied(&state.apply(&command));
    }
    let placed = pods.map(|(name, _)| !get_pod(&state, name).spec.unwrap().node_name.is_empty());
    assert_eq!(placed, [false, true, true, false], "of equal ones the older");
}

/// Creates PriorityClasses, and nodes that each fit two pods of one CPU.
fn small_cluster(nodes: &[&str]) -> Cluster {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let mut cluster = Cluster::from_state(state, &[]);
    for name in nodes {
        cluster.apply(&join(cluster.now, name));
        let amounts = [("cpu", "2"), ("memory", "1Gi"), ("pods", "9")];
        cluster.apply(&node_status(cluster.now, name, &amounts));
    }
    cluster.termination_ms = 5_000;
    for (name, value) in [("high", 1000), ("middle", 10), ("low", -1)] {
        cluster.put(priority_class(name, value, false));
    }
    let mut modest = priority_class("modest", 2000, false);
    if let Some(Any::PriorityClass(class)) = &mut modest.object {
        "Never".clone_into(&mut class.preemption_policy);
    }
    cluster.put(modest);
    cluster
}

/// Returns the node and name of each pod, sorted; `-` stands for no node.
fn placements(cluster: &Cluster) -> Vec<String> {
    let pods = cluster.pods().into_iter().map(|pod| {
        let (name, node) = (pod.metadata.unwrap().name, pod.spec.unwrap().node_name);
        format!("{} {name}", if node.is_empty() { "-" } else { &node })
    });
    let mut places: Vec<String> = pods.collect();
    places.sort();
    places
}

#[test]
fn preemption_evicts_the_lowest_priority_and_reserves_capacity() {
    let mut cluster = small_cluster(&["n1", "n2"]);
    for (name, class) in [("a", "middle"), ("b", "low"), ("c", "middle"), ("d", "middle")] {
        cluster.put(from(pod_with_class(name, class, 0)));
        cluster.converge(|_| {});
    }
    let node = get_pod(&cluster.state, "b").spec.unwrap().node_name;
    // This pod cannot preempt, but would fit into the capacity that the victim frees.
    cluster.put(from(pod_with_class("waits", "low", 0)));
    cluster.converge(|_| {});
    cluster.put(from(pod_with_class("new", "high", 0)));
    cluster.step();
    let status = get_pod(&cluster.state, "new").status.unwrap();
    assert_eq!(status.nominated_node_name, node);
    let victim = get_pod(&cluster.state, "b");
    assert!(victim.metadata.unwrap().deletion_timestamp.is_some());
    let conditions = victim.status.unwrap().conditions;
    assert!(
        conditions
            .iter()
            .any(|condition| condition.reason == "PreemptionByScheduler")
    );
    cluster.converge(|cluster| assert!(cluster.pods().len() >= 5, "only one pod is preempted"));
    let places = placements(&cluster);
    assert_eq!(places[0], "- waits");
    assert!(places.contains(&format!("{node} new")), "{places:?}");
    assert_eq!(
        get_pod(&cluster.state, "new").status.unwrap().nominated_node_name,
        ""
    );
}

#[test]
fn victim_does_not_learn_the_name_of_a_preemptor_in_another_namespace() {
    let mut cluster = small_cluster(&["n1"]);
    for (name, class) in [("a", "middle"), ("b", "low")] {
        cluster.put(from(pod_with_class(name, class, 0)));
    }
    cluster.put(from(proto::v1::Namespace {
        metadata: Some(ObjectMeta {
            namespace: String::new(),
            ..meta("tenant")
        }),
        ..Default::default()
    }));
    cluster.converge(|_| {});
    let mut preemptor = pod_with_class("new", "high", 0);
    "tenant".clone_into(&mut preemptor.metadata.as_mut().unwrap().namespace);
    cluster.put(from(preemptor));
    cluster.step();
    let conditions = get_pod(&cluster.state, "b").status.unwrap().conditions;
    let preempted = conditions
        .iter()
        .find(|it| it.reason == "PreemptionByScheduler")
        .unwrap();
    assert!(!preempted.message.contains("tenant/new"), "{preempted:?}");
}

#[test]
fn new_leader_keeps_the_nomination() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.run(vec![put(priority_class("high", 1000, false))]);
    leader.run(
        ["a", "b"]
            .map(|name| put(from(pod_with_class(name, "", 0))))
            .into(),
    );
    leader.converge();
    let mut large = pod_with_class("large", "high", 0);
    large.spec.as_mut().unwrap().containers = pod_spec("web:1", &[("cpu", "2")]).containers;
    leader.run(vec![put(from(large))]);
    leader.converge();
    let (mut state, now) = (leader.state, leader.now);
    assert_applied(&state.apply(&report_cleaned_up(now, "a", "n1")));
    run(&mut state, now, vec![put(from(pod_with_class("late", "", 0)))]);
    let mut reconciler = Reconciler::from_state(&state);
    for batch in reconciler.schedule(&state, now) {
        assert_applied(&state.apply(&batch.command));
    }
    assert_eq!(get_pod(&state, "late").spec.unwrap().node_name, "");
    assert_eq!(get_pod(&state, "large").status.unwrap().nominated_node_name, "n1");
}

#[test]
fn no_preemption_if_forbidden_or_useless() {
    let mut cluster = small_cluster(&["n1"]);
    for name in ["a", "b"] {
        cluster.put(from(pod_with_class(name, "low", 0)));
    }
    cluster.converge(|_| {});
    cluster.put(from(pod_with_class("meek", "modest", 0)));
    let mut large = pod_with_class("large", "high", 0);
    large.spec = Some(PodSpec {
        priority_class_name: "high".to_owned(),
        ..pod_spec("web:1", &[("cpu", "3")])
    });
    cluster.put(from(large));
    let mut elsewhere = pod_with_class("elsewhere", "high", 0);
    let selector = &mut elsewhere.spec.as_mut().unwrap().node_selector;
    selector.insert("disk".to_owned(), "ssd".to_owned());
    cluster.put(from(elsewhere));
    cluster.converge(|_| {});
    assert_eq!(
        placements(&cluster),
        ["- elsewhere", "- large", "- meek", "n1 a", "n1 b"]
    );
}

#[test]
fn deployment_reports_a_missing_priority_class_and_recovers() {
    let mut cluster = Cluster::new(&["n1"]);
    let mut web = deployment("web", 2, "web:1");
    let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
    "high".clone_into(&mut template.spec.as_mut().unwrap().priority_class_name);
    cluster.put(from(web));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (0, 0));
    let sets: Vec<Object> = cluster.state.list(model::Kind::ReplicaSet, None, None).collect();
    let set = object::of::<ReplicaSet>(&sets[0]).unwrap();
    let condition = &set.status.as_ref().unwrap().conditions[0];
    assert_eq!(condition.r#type, "ReplicaFailure");
    assert!(condition.message.contains("priority class high"), "{condition:?}");
    cluster.put(priority_class("high", 1000, false));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (2, 2));
}

/// Returns a pod's CPU request in millicores, and its priority.
fn cpu_and_priority(pod: &Pod) -> (i64, i32) {
    let spec = pod.spec.as_ref().unwrap();
    let requests = &spec.containers[0].resources.as_ref().unwrap().requests;
    let cpu = model::quantity::from_proto(&requests["cpu"])
        .unwrap()
        .cpu_millis();
    (cpu, spec.priority)
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.as_ref().unwrap().deletion_timestamp.is_some()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    /// For any Deployments in any order: no pod stays pending while pods of lower priority hold the capacity that it needs, and the
    /// victims' replacements do not take it back, so the cluster converges.
    #[test]
    fn preemption_converges_without_priority_inversion(
        sets in prop::collection::vec((0..4_usize, 1..4_i32, 1..5_i32), 1..7),
        end_s in 0..20_i64,
    ) {
        let mut cluster = small_cluster(&["n1", "n2", "n3"]);
        cluster.termination_ms = 1000 * end_s;
        for (number, (class, cpu, replicas)) in sets.iter().enumerate() {
            let mut set = deployment(&format!("web-{number}"), *replicas, "web:1");
            let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
            template.spec = Some(PodSpec {
                priority_class_name: ["low", "middle", "high", "modest"][*class].to_owned(),
                ..pod_spec("web:1", &[("cpu", &format!("{}m", cpu * 500))])
            });
            cluster.put(from(set));
            for _ in 0..number * 3 {
                cluster.step();
            }
        }
        cluster.converge(|_| {});
        let pods = cluster.pods();
        for pod in &pods {
            prop_assert!(!is_terminating(pod), "no pod is still terminating");
        }
        let of = |node: &'static str| pods.iter().filter(move |pod| pod.spec.as_ref().unwrap().node_name == node).map(cpu_and_priority);
        for (cpu, priority) in of("").filter(|(_, priority)| *priority < 2000) {
            for node in ["n1", "n2", "n3"] {
                let above: i64 = of(node).filter(|(_, other)| *other >= priority).map(|(cpu, _)| cpu).sum();
                prop_assert!(above + cpu > 2000, "{priority} waits for {cpu}m though {node} has only {above}m of its like");
            }
        }
    }
}

#[test]
fn preemption_avoids_violating_a_budget() {
    let mut cluster = small_cluster(&["n1", "n2"]);
    for (name, app) in [("a", "web"), ("b", "web"), ("c", "shop"), ("d", "shop")] {
        let mut pod = pod_with_class(name, "low", 0);
        pod.metadata
            .as_mut()
            .unwrap()
            .labels
            .insert("app".to_owned(), app.to_owned());
        cluster.put(from(pod));
        cluster.converge(|_| {});
    }
    cluster.put(from(budget("web", "web", BudgetLimit::MinAvailable("2"))));
    for name in ["new-1", "new-2"] {
        cluster.put(from(pod_with_class(name, "high", 0)));
        cluster.converge(|_| {});
    }
    let left = |cluster: &Cluster| {
        let names = cluster.pods().into_iter().map(|pod| pod.metadata.unwrap().name);
        let mut names: Vec<String> = names.collect();
        names.sort();
        names.join(" ")
    };
    assert_eq!(left(&cluster), "a b new-1 new-2");
    cluster.put(from(pod_with_class("new-3", "high", 0)));
    cluster.converge(|_| {});
    assert_eq!(
        left(&cluster).split(' ').count(),
        4,
        "a budget is violated only as a last resort"
    );
}

#[test]
fn victims_are_chosen_by_priority_then_count_then_age() {
    // The node, class and CPUs of each pod, oldest first. In each case n2 must be chosen.
    let cases: [&[(&str, &str, &str)]; 4] = [
        &[("n2", "low", "1"), ("n2", "low", "1"), ("n1", "middle", "2")],
        &[
            ("n2", "middle", "1"),
            ("n2", "low", "1"),
            ("n1", "middle", "1"),
            ("n1", "middle", "1"),
        ],
        &[("n2", "low", "2"), ("n1", "low", "1"), ("n1", "low", "1")],
        &[("n1", "low", "2"), ("n2", "low", "2")],
    ];
    for pods in cases {
        let mut leader = Leader::with_nodes(&["n1", "n2"]);
        let classes = [("high", 1000), ("middle", 10), ("low", -1)];
        leader.run(
            classes
                .map(|(name, value)| put(priority_class(name, value, false)))
                .into(),
        );
        for (number, (node, class, cpu)) in pods.iter().chain(&[("", "high", "2")]).enumerate() {
            let mut pod = pod_with_class(&format!("p{number}"), class, 0);
            let spec = pod.spec.as_mut().unwrap();
            spec.containers = pod_spec("web:1", &[("cpu", cpu)]).containers;
            if !node.is_empty() {
                spec.node_selector = [("kubernetes.io/hostname".to_owned(), (*node).to_owned())].into();
            }
            leader.now += 2000;
            assert!(leader.run(vec![put(from(pod))]));
            leader.converge();
        }
        let status = get_pod(&leader.state, &format!("p{}", pods.len()))
            .status
            .unwrap();
        assert_eq!(status.nominated_node_name, "n2", "{pods:?}");
    }
}

/// Returns a pod without requests that has the label `app`. Each term is a kind of required affinity and the `app` that it selects.
fn pod_with_terms(name: &str, app: &str, class: &str, terms: &[(&str, &str)]) -> Object {
    let terms = terms.iter().map(|(kind, other)| {
        format!(
            "{kind}: {{requiredDuringSchedulingIgnoredDuringExecution: \
             [{{topologyKey: kubernetes.io/os, labelSelector: {{matchLabels: {{app: {other}}}}}}}]}}"
        )
    });
    testkit_state::parse(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: default, labels: {{app: {app}}}}}, \
         spec: {{priorityClassName: {class}, affinity: {{{}}}, containers: [{{name: main, image: 'web:1'}}]}}}}",
        Vec::from_iter(terms).join(", ")
    ))
}

#[test]
fn anti_affinity_in_either_direction_preempts_only_the_conflicting_pod() {
    let (avoids_web, avoids_db) = ([("podAntiAffinity", "web")], [("podAntiAffinity", "db")]);
    for (of_old, of_new) in [(&avoids_db[..], &[][..]), (&[][..], &avoids_web[..])] {
        let mut cluster = small_cluster(&["n1"]);
        cluster.put(pod_with_terms("old", "web", "middle", of_old));
        cluster.put(pod_with_terms("other", "mail", "low", &[]));
        cluster.converge(|_| {});
        cluster.put(pod_with_terms("new", "db", "high", of_new));
        cluster.step();
        // The victim's replacement must not take its place while it terminates.
        cluster.put(pod_with_terms("replacement", "web", "middle", of_old));
        cluster.converge(|_| {});
        assert_eq!(placements(&cluster), ["- replacement", "n1 new", "n1 other"]);
    }
}

#[test]
fn no_pod_is_preempted_if_a_constraint_would_still_fail() {
    let terms = [("podAntiAffinity", "web"), ("podAffinity", "web")];
    // The second conflicting pod has the same priority, or is on another node of the domain, or the preemptor needs its victims.
    for (nodes, class, count) in [(1, "high", 1), (2, "low", 1), (1, "low", 2)] {
        let mut cluster = small_cluster(&["n1", "n2"][..nodes]);
        cluster.put(pod_with_terms("a", "web", "low", &[]));
        cluster.put(pod_with_terms("b", "web", class, &[]));
        cluster.converge(|_| {});
        cluster.put(pod_with_terms("new", "db", "high", &terms[..count]));
        cluster.converge(|_| {});
        assert_eq!(
            placements(&cluster),
            ["- new", "n1 a", format!("n{nodes} b").as_str()]
        );
    }
}
