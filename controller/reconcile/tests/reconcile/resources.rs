//! Extended resources, huge pages, node pressure and in-place resize.

use model::object::{self, from};
use proto::state::v1::command::Kind as Body;
use proto::v1::{NodeSystemInfo, Pod, PodStatus, PriorityClass, ResourceQuota};
use reconcile::scheduler;
use state::{SCHEMA_LEVEL, State};

use crate::incremental::Leader;
use crate::quota::{limit_range, quota};
use crate::support::*;
use crate::taints::toleration;

const GPU: &str = "example.com/gpu";

fn pod_requesting(name: &str, requests: &[(&str, &str)]) -> Pod {
    Pod {
        spec: Some(pod_spec("web:1", requests)),
        ..pod(name)
    }
}

/// Builds the status report of a node with two CPUs, this schema level, one more resource and these true conditions.
fn node_report(
    node: &str,
    level: u32,
    besides: (&str, &str),
    conditions: &[&str],
) -> proto::state::v1::Command {
    let amounts = [("cpu", "2"), ("memory", "4Gi"), besides];
    let mut command = node_status(1, node, &amounts);
    let Some(Body::Status(batch)) = &mut command.kind else {
        panic!("no status");
    };
    let status = batch.nodes[0].status.as_mut().unwrap();
    status.conditions = conditions.iter().map(|name| condition(name, "True")).collect();
    status.node_info = Some(NodeSystemInfo {
        schema_level: level,
        ..NodeSystemInfo::default()
    });
    command
}

fn node_of(state: &State, pod: &str) -> String {
    get_pod(state, pod).spec.unwrap().node_name
}

fn unschedulable_reason(state: &State, pod: &str) -> String {
    let reasons = scheduler::explain(state, &key("Pod", pod)).into_iter();
    reasons
        .map(|reason| reason.message)
        .collect::<Vec<_>>()
        .join("; ")
}

impl Leader {
    fn report_node(&mut self, node: &str, gpus: &str, conditions: &[&str]) {
        assert!(self.apply(&node_report(node, SCHEMA_LEVEL, (GPU, gpus), conditions)));
        self.converge();
    }

    fn put_pod(&mut self, pod: Pod) {
        assert!(self.run(vec![put(from(pod))]));
        self.converge();
    }

    /// Reports a pod's status with this observed generation.
    fn report_generation(&mut self, pod: &str, generation: i32, conditions: &[&str]) {
        let mut status = PodStatus {
            observed_generation: generation,
            start_time: Some(time(1)),
            ..running(true)
        };
        status
            .conditions
            .extend(conditions.iter().map(|name| condition(name, "True")));
        assert!(self.apply(&report(2, pod, "n1", status)));
        self.converge();
    }
}

#[test]
fn extended_resource_is_not_overcommitted() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.report_node("n1", "0", &[]);
    leader.report_node("n2", "0", &[]);
    leader.put_pod(pod_requesting("a", &[(GPU, "2")]));
    assert!(unschedulable_reason(&leader.state, "a").starts_with("have no example.com/gpu"));
    leader.report_node("n2", "3", &[]);
    assert_eq!(node_of(&leader.state, "a"), "n2");
    leader.put_pod(pod_requesting("b", &[(GPU, "2")]));
    assert_eq!(
        unschedulable_reason(&leader.state, "b"),
        "lack example.com/gpu (need 2, most free 1)"
    );
    assert!(!leader.run(vec![bind("b", "n2")]), "nor by a late command");
    let ended = PodStatus {
        phase: "Succeeded".to_owned(),
        ..PodStatus::default()
    };
    leader.apply(&report(2, "a", "n2", ended));
    leader.converge();
    assert_eq!(node_of(&leader.state, "b"), "n2");
}

#[test]
fn huge_pages_are_not_overcommitted() {
    const PAGES: &str = "hugepages-2Mi";
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.report_node("n1", "0", &[]);
    leader.put_pod(pod_requesting("a", &[(PAGES, "4Mi")]));
    assert!(
        unschedulable_reason(&leader.state, "a").starts_with("have no hugepages-2Mi (reserve huge pages")
    );
    assert!(leader.apply(&node_report("n1", SCHEMA_LEVEL, (PAGES, "6144Ki"), &[])));
    leader.put_pod(pod_requesting("b", &[(PAGES, "4Mi")]));
    assert_eq!(node_of(&leader.state, "a"), "n1");
    assert_eq!(
        unschedulable_reason(&leader.state, "b"),
        "lack hugepages-2Mi (need 4Mi, most free 2Mi)"
    );
}

#[test]
fn preemption_takes_only_the_holder_of_the_extended_resource() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.report_node("n1", "1", &[]);
    let mut class = PriorityClass {
        metadata: Some(meta("high")),
        value: 9,
        ..PriorityClass::default()
    };
    class.metadata.as_mut().unwrap().namespace.clear();
    assert!(leader.run(vec![put(from(class))]));
    leader.put_pod(pod_requesting("with", &[(GPU, "1")]));
    leader.put_pod(pod_requesting("without", &[("cpu", "1")]));
    let mut important = pod_requesting("important", &[(GPU, "1")]);
    "high".clone_into(&mut important.spec.as_mut().unwrap().priority_class_name);
    leader.put_pod(important);
    let is_terminating = |name: &str| {
        get_pod(&leader.state, name)
            .metadata
            .unwrap()
            .deletion_timestamp
            .is_some()
    };
    assert_eq!([is_terminating("with"), is_terminating("without")], [true, false]);
    leader.apply(&report_cleaned_up(3, "with", "n1"));
    leader.converge();
    assert_eq!(node_of(&leader.state, "important"), "n1");
}

#[test]
fn a_quota_counts_an_extended_resource() {
    let mut leader = Leader::with_nodes(&[]);
    let hard = [("requests.example.com/gpu", "3".to_owned())];
    assert!(leader.run(vec![put(from(quota("gpus", &hard)))]));
    leader.put_pod(pod_requesting("a", &[(GPU, "2")]));
    assert!(!leader.run(vec![put(from(pod_requesting("b", &[(GPU, "2")])))]));
    leader.put_pod(pod_requesting("c", &[(GPU, "1")]));
}

#[test]
fn node_under_pressure_accepts_only_tolerating_pods() {
    for (condition, taint) in [
        ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
        ("DiskPressure", "node.kubernetes.io/disk-pressure"),
        ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ] {
        let mut leader = Leader::with_nodes(&["n1"]);
        leader.report_node("n1", "0", &[condition]);
        leader.put_pod(pod_requesting("a", &[("memory", "1Mi")]));
        assert!(unschedulable_reason(&leader.state, "a").starts_with(&format!("with {condition}")));
        let mut tolerant = pod("b");
        tolerant.spec.as_mut().unwrap().tolerations = vec![toleration(taint, "NoSchedule", None)];
        leader.put_pod(tolerant);
        assert_eq!(["a", "b"].map(|pod| node_of(&leader.state, pod)), ["", "n1"]);
        leader.report_node("n1", "0", &[]);
        assert_eq!(node_of(&leader.state, "a"), "n1");
    }
}

#[test]
fn pressure_is_ignored_below_its_schema_level() {
    for (level, binds) in [(11, true), (12, false)] {
        let mut state = cluster();
        raise_level(&mut state, level);
        assert_applied(&state.apply(&join(0, "n1")));
        assert_applied(&state.apply(&node_report("n1", level, (GPU, "0"), &["DiskPressure"])));
        make_ready(&mut state, "n1");
        run(&mut state, 1, vec![put(from(pod("a")))]);
        let outcome = state.apply(&transaction(2, vec![bind("a", "n1")]));
        assert_eq!(outcome.is_applied(), binds, "at level {level}");
    }
}

#[test]
fn host_fault_keeps_away_only_the_pods_that_would_fail() {
    for (condition, expected) in [
        ("RuntimeUnavailable", ["", "", ""]),
        ("MemoryCgroupUnavailable", ["n1", "", "n1"]),
        ("UserNamespacesUnavailable", ["", "", "n1"]),
        ("SeccompUnavailable", ["", "", "n1"]),
        ("VethUnavailable", ["", "", "n1"]),
        ("HostDegraded", ["n1"; 3]),
        ("NetworkDegraded", ["n1"; 3]),
    ] {
        let mut leader = Leader::with_nodes(&["n1"]);
        leader.report_node("n1", "0", &[condition]);
        leader.put_pod(pod_requesting("plain", &[]));
        leader.put_pod(pod_requesting("memory", &[("memory", "1Mi")]));
        let mut privileged = pod_requesting("privileged", &[]);
        let spec = privileged.spec.as_mut().unwrap();
        (spec.host_network, spec.host_users) = (true, Some(true));
        spec.containers[0]
            .security_context
            .get_or_insert_default()
            .privileged = Some(true);
        leader.put_pod(privileged);
        let nodes = |state: &State| ["plain", "memory", "privileged"].map(|pod| node_of(state, pod));
        assert_eq!(nodes(&leader.state), expected, "{condition}");
        leader.report_node("n1", "0", &[]);
        assert_eq!(nodes(&leader.state), ["n1"; 3], "{condition}");
    }
}

#[test]
fn host_fault_is_a_foreign_condition_below_its_schema_level() {
    const FAULT: &str = "RuntimeUnavailable";
    for (level, binds, after_omission, after_resolution) in [
        (15, true, None, None),
        (20, true, Some(true), Some(false)),
        (21, false, None, None),
    ] {
        let mut state = cluster();
        raise_level(&mut state, level);
        assert_applied(&state.apply(&join(0, "n1")));
        assert_applied(&state.apply(&node_report("n1", level, (GPU, "0"), &[FAULT])));
        make_ready(&mut state, "n1");
        run(&mut state, 1, vec![put(from(pod("a")))]);
        let outcome = state.apply(&transaction(2, vec![bind("a", "n1")]));
        assert_eq!(outcome.is_applied(), binds, "at level {level}");

        let mut stored_after = |report: proto::state::v1::Command| {
            assert_applied(&state.apply(&report));
            let node = state.get(&object::make_key(model::Kind::Node, "", "n1")).unwrap();
            let stored = object::conditions(&node).iter().find(|it| it.r#type == FAULT);
            stored.map(|it| it.status == "True")
        };
        assert_eq!(
            stored_after(node_report("n1", level, (GPU, "0"), &[])),
            after_omission
        );
        let mut resolved = node_report("n1", level, (GPU, "0"), &[]);
        let Some(Body::Status(batch)) = &mut resolved.kind else {
            panic!("no status");
        };
        let reported = &mut batch.nodes[0].status.as_mut().unwrap().conditions;
        model::status::node_problems::add_resolved(reported, level, |_| true);
        assert_eq!(stored_after(resolved), after_resolution);
    }
}

/// Creates a node with two CPUs, and on it a pod `a` with this CPU request.
fn with_pod(cpu: &str) -> Leader {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.report_node("n1", "0", &[]);
    leader.put_pod(pod_requesting("a", &[("cpu", cpu)]));
    leader.report_generation("a", 1, &[]);
    leader
}

#[test]
fn shrinking_pod_holds_its_capacity_until_resized() {
    let mut leader = with_pod("2");
    assert!(leader.run(vec![put(from(quota("cpus", &[("cpu", "3".to_owned())])))]));
    let used = |state: &State| {
        let quota: ResourceQuota = object::into(get(state, "ResourceQuota", "cpus")).unwrap();
        quota.status.unwrap().used["cpu"].text.clone()
    };
    leader.put_pod(pod_requesting("b", &[("cpu", "1")]));
    leader.put_pod(pod_requesting("a", &[("cpu", "1")]));
    let mut shown = get_pod(&leader.state, "a");
    assert!(shown.spec.as_ref().unwrap().held_requests.is_empty());
    // Neither another change of the pod nor an incomplete resize releases the capacity.
    let labels = &mut shown.metadata.as_mut().unwrap().labels;
    labels.insert("a".to_owned(), "b".to_owned());
    leader.put_pod(shown);
    leader.report_generation("a", 1, &["Other"]);
    leader.report_generation("a", 2, &[model::pod_spec::resize::IN_PROGRESS]);
    assert_eq!(
        (node_of(&leader.state, "b"), used(&leader.state)),
        (String::new(), "3".to_owned())
    );
    leader.report_generation("a", 2, &[]);
    assert_eq!(
        (node_of(&leader.state, "b"), used(&leader.state)),
        ("n1".to_owned(), "2".to_owned())
    );
    assert_eq!(get_pod(&leader.state, "a").metadata.unwrap().generation, 2);
}

#[test]
fn growing_pod_reserves_its_capacity_at_once() {
    let mut leader = with_pod("1");
    leader.put_pod(pod_requesting("a", &[("cpu", "2")]));
    leader.put_pod(pod_requesting("b", &[("cpu", "1")]));
    assert_eq!(
        unschedulable_reason(&leader.state, "b"),
        "lack cpu (need 1, most free 0)"
    );
}

#[test]
fn resize_respects_qos_class_node_size_and_namespace_limits() {
    let refusal = |state: &State, pod: Pod| {
        expect_rejection(&state.clone().apply(&transaction(5, vec![put(from(pod))]))).1
    };
    let has = |state: &State, cpu: &str, part: &str| {
        let message = refusal(state, pod_requesting("a", &[("cpu", cpu)]));
        assert!(message.contains(part), "{message}");
    };
    let mut state = with_pod("1").state;
    has(&state, "3", "it would request 3 of cpu, and node n1 has 2 in all");
    let mut guaranteed = pod_requesting("a", &[("cpu", "1"), ("memory", "1Gi")]);
    let resources = guaranteed.spec.as_mut().unwrap().containers[0]
        .resources
        .as_mut()
        .unwrap();
    resources.limits = resources.requests.clone();
    assert!(refusal(&state, guaranteed).ends_with("from Burstable to Guaranteed"));
    run(
        &mut state,
        3,
        vec![put(from(quota("cpus", &[("cpu", "1700m".to_owned())])))],
    );
    has(&state, "1800m", "cpus");
    run(&mut state, 3, vec![put(from(limit_range("usual", "1", "1500m")))]);
    has(&state, "1600m", "LimitRange");
    assert_applied(&state.apply(&report(4, "a", "n1", running(true))));
    has(&state, "500m", "has not started the pod yet");
    assert_applied(&state.apply(&node_report("n1", 11, (GPU, "0"), &[])));
    has(&state, "500m", "upgrade it first");
}

#[test]
fn resize_of_an_init_container_needs_capacity_and_a_current_agent() {
    let with_init = |cpu: &str| {
        let mut pod = pod_requesting("a", &[]);
        let mut containers = pod_spec("web:1", &[("cpu", cpu)]).containers;
        containers[0].name = "init".to_owned();
        pod.spec.as_mut().unwrap().init_containers = containers;
        pod
    };
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.report_node("n1", "0", &[]);
    leader.put_pod(with_init("1"));
    leader.report_generation("a", 1, &[]);
    for (level, cpu, part) in [(21, "3", "has 2 in all"), (20, "2", "upgrade it first")] {
        assert_applied(&leader.state.apply(&node_report("n1", level, (GPU, "0"), &[])));
        let resize = transaction(5, vec![put(from(with_init(cpu)))]);
        let message = expect_rejection(&leader.state.apply(&resize)).1;
        assert!(message.contains(part), "{message}");
    }
}
