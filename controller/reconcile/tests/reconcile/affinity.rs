//! Scheduling by affinity and topology spread, and the reasons of unschedulable pods.

use std::collections::BTreeMap;

use model::object::{self, from};
use model::pod_spec::taint;
use model::{Kind, read};
use proto::v1::{Deployment, Pod};
use reconcile::scheduler::explain;

use crate::daemon_set::daemon_set_variant;
use crate::incremental::Leader;
use crate::support::*;

/// Creates n1 and n2 in zone a, and n3 and n4 in zone b. n1 and n3 have SSDs.
fn two_zone_cluster() -> Leader {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3", "n4"]);
    for (node, zone, disk) in [
        ("n1", "a", "ssd"),
        ("n2", "a", "hdd"),
        ("n3", "b", "ssd"),
        ("n4", "b", "hdd"),
    ] {
        leader.set_node_labels(node, &[("zone", zone), ("disk", disk), ("cores", &node[1..])]);
    }
    leader
}

/// Sets a Deployment's affinity and spread constraints from a YAML fragment of a pod spec.
pub(crate) fn with_spec(mut deployment: Deployment, spec: &str) -> Deployment {
    let text = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{name: c, image: i}}], {spec}}}}}\n"
    );
    let manifests = read::manifests("f.yaml", text.as_bytes()).unwrap();
    let read = object::into::<Pod>(manifests[0].object.clone())
        .unwrap()
        .spec
        .unwrap();
    let template = deployment.spec.as_mut().unwrap().template.as_mut().unwrap();
    let pods = template.spec.as_mut().unwrap();
    pods.affinity = read.affinity;
    pods.topology_spread_constraints = read.topology_spread_constraints;
    deployment
}

impl Leader {
    fn set_node_labels(&mut self, node: &str, marks: &[(&str, &str)]) {
        let mut object = self.state.get(&key("Node", node)).unwrap();
        let labels = &mut object::meta_mut(&mut object).labels;
        for (key, value) in marks {
            labels.insert((*key).to_owned(), (*value).to_owned());
        }
        assert!(self.run(vec![put(object)]));
    }

    fn deploy_with(&mut self, name: &str, replicas: i32, spec: &str) {
        let deployment = with_spec(deployment(name, replicas, "web:1"), spec);
        assert!(self.run(vec![put(from(deployment))]));
        self.converge();
    }

    /// Simulates the agents cleaning up all terminating pods.
    fn clean_up_terminating_pods(&mut self) {
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(object::into::<Pod>);
        let terminating = pods.filter(|pod| pod.metadata.as_ref().unwrap().deletion_timestamp.is_some());
        for pod in terminating.collect::<Vec<_>>() {
            let (meta, node) = (pod.metadata.unwrap(), pod.spec.unwrap().node_name);
            self.apply(&report_by_uid(self.now, &meta.uid, &node, None, true));
        }
    }

    /// Formats a Deployment's pod count per node; `-` stands for unscheduled pods.
    fn distribution(&self, name: &str) -> String {
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(object::into::<Pod>);
        let mut nodes: BTreeMap<String, usize> = BTreeMap::new();
        for pod in pods {
            let meta = pod.metadata.unwrap();
            if meta.labels.get("app").is_some_and(|app| app == name) && meta.deletion_timestamp.is_none() {
                *nodes.entry(pod.spec.unwrap().node_name).or_default() += 1;
            }
        }
        let nodes = nodes.iter().map(|(node, count)| match node.as_str() {
            "" => format!("- {count}"),
            node => format!("{node} {count}"),
        });
        nodes.collect::<Vec<_>>().join(", ")
    }

    /// Returns why a pod of a Deployment is unschedulable.
    fn unschedulable_reason(&self, name: &str) -> String {
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(object::into::<Pod>);
        let mut waiting = pods.filter(|pod| pod.spec.as_ref().unwrap().node_name.is_empty());
        let waiting = waiting
            .find(|pod| pod.metadata.as_ref().unwrap().labels["app"] == name)
            .unwrap();
        let reasons = explain(&self.state, &object::key(&from(waiting)));
        let messages = reasons
            .iter()
            .map(|reason| format!("{}: {}", reason.nodes.join(" "), reason.message));
        messages.collect::<Vec<_>>().join("; ")
    }
}

fn node_affinity(requirement: &str) -> String {
    format!(
        "affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: [{requirement}]}}}}}}"
    )
}

fn pod_affinity(kind: &str, key: &str, labels: &str) -> String {
    format!(
        "affinity: {{{kind}: {{requiredDuringSchedulingIgnoredDuringExecution: [{{topologyKey: {key}, labelSelector: {{matchLabels: \
         {labels}}}}}]}}}}"
    )
}

fn spread(skew: i32, key: &str, when: &str, app: &str) -> String {
    format!(
        "topologySpreadConstraints: [{{maxSkew: {skew}, topologyKey: {key}, whenUnsatisfiable: {when}, labelSelector: {{matchLabels: \
         {{app: {app}}}}}}}]"
    )
}

const HOST: &str = "kubernetes.io/hostname";

#[test]
fn pods_go_to_nodes_matching_any_required_term() {
    let mut leader = two_zone_cluster();
    let fast = "{matchExpressions: [{key: disk, operator: In, values: [ssd]}, {key: zone, operator: NotIn, values: [b]}]}";
    leader.deploy_with("fast", 2, &node_affinity(fast));
    assert_eq!(leader.distribution("fast"), "n1 2");
    let named = "{matchFields: [{key: metadata.name, operator: In, values: [n4]}]}, {matchExpressions: [{key: cores, operator: Lt, \
     values: ['2']}]}";
    leader.deploy_with("named", 2, &node_affinity(named));
    assert_eq!(leader.distribution("named"), "n1 1, n4 1");
    let none = "{matchExpressions: [{key: disk, operator: In, values: [tape]}, {key: zone, operator: In, values: [b]}]}";
    leader.deploy_with("none", 1, &node_affinity(none));
    assert_eq!(
        leader.unschedulable_reason("none"),
        "n1 n2 n3 n4: outside of nodeAffinity; nearest is n3, which lacks disk=tape"
    );
    leader.set_node_labels("n2", &[("disk", "tape"), ("zone", "b")]);
    leader.converge();
    assert_eq!(leader.distribution("none"), "n2 1");
    leader.set_node_labels("n1", &[("disk", "hdd")]);
    leader.converge();
    assert_eq!(
        leader.distribution("fast"),
        "n1 2",
        "affinity is ignored during execution"
    );
}

#[test]
fn preferred_node_affinity_picks_the_highest_weight() {
    let mut leader = two_zone_cluster();
    let liked = "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [\
        {weight: 10, preference: {matchExpressions: [{key: disk, operator: In, values: [ssd]}]}}, \
        {weight: 5, preference: {matchExpressions: [{key: zone, operator: In, values: [b]}]}}]}}";
    leader.deploy_with("web", 7, liked);
    assert_eq!(leader.distribution("web"), "n1 1, n3 6", "a node takes six pods");
}

#[test]
fn daemon_set_follows_node_affinity() {
    let mut leader = two_zone_cluster();
    let mut set = daemon_set_variant("log:1", 0);
    let fast = node_affinity("{matchExpressions: [{key: disk, operator: In, values: [ssd]}]}");
    let affinity = with_spec(deployment("x", 1, "x"), &fast).spec.unwrap().template;
    let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.spec.as_mut().unwrap().affinity = affinity.unwrap().spec.clone().unwrap().affinity;
    assert!(leader.run(vec![put(from(set))]));
    leader.converge();
    assert_eq!(leader.distribution("log"), "n1 1, n3 1");
    leader.set_node_labels("n1", &[("disk", "hdd")]);
    leader.set_node_labels("n2", &[("disk", "ssd")]);
    leader.converge();
    assert_eq!(leader.distribution("log"), "n2 1, n3 1");
}

#[test]
fn anti_affinity_keeps_a_pod_pending_until_a_node_joins() {
    let mut leader = two_zone_cluster();
    leader.deploy_with("db", 5, &pod_affinity("podAntiAffinity", HOST, "{app: db}"));
    assert_eq!(leader.distribution("db"), "- 1, n1 1, n2 1, n3 1, n4 1");
    assert_eq!(
        leader.unschedulable_reason("db"),
        "n1 n2 n3 n4: with pods app=db there, against podAntiAffinity; nearest is n1, where 1 would have to go"
    );
    leader.apply(&join(leader.now, "n5"));
    leader.apply(&node_status(leader.now, "n5", &[("cpu", "2")]));
    leader.converge();
    assert_eq!(leader.distribution("db"), "n1 1, n2 1, n3 1, n4 1, n5 1");
}

#[test]
fn required_anti_affinity_applies_in_both_directions() {
    let mut leader = two_zone_cluster();
    let loud = pod_affinity("podAntiAffinity", "zone", "{app: web}");
    leader.deploy_with("loud", 1, &loud);
    assert_eq!(leader.distribution("loud"), "n1 1");
    leader.deploy_with("web", 2, "affinity: {}");
    assert_eq!(leader.distribution("web"), "n3 1, n4 1");
    leader.deploy_with("louder", 1, &loud);
    leader.cordon("n3", true);
    leader.cordon("n4", true);
    leader.deploy_with("web", 3, "affinity: {}");
    assert_eq!(leader.distribution("web"), "- 1, n3 1, n4 1");
    assert!(
        leader
            .unschedulable_reason("web")
            .starts_with("n1 n2: with pods of ReplicaSet/loud"),
        "{}",
        leader.unschedulable_reason("web")
    );
    // Once the last pod with anti-affinity is deleted, `web` may use the zone.
    leader.run(vec![delete("Deployment", "loud"), delete("Deployment", "louder")]);
    for _ in 0..3 {
        leader.converge();
        leader.clean_up_terminating_pods();
    }
    leader.converge();
    assert_ne!(leader.distribution("web"), "- 1, n3 1, n4 1");
}

#[test]
fn pod_affinity_colocates_pods_and_lets_the_first_run_anywhere() {
    let mut leader = two_zone_cluster();
    leader.deploy_with("web", 2, &pod_affinity("podAffinity", "zone", "{app: cache}"));
    assert_eq!(leader.distribution("web"), "- 2");
    assert!(
        leader
            .unschedulable_reason("web")
            .contains("without pods app=cache in their zone, as podAffinity asks"),
        "{}",
        leader.unschedulable_reason("web")
    );
    let group = pod_affinity("podAffinity", "zone", "{app: cache}");
    leader.cordon("n1", true);
    leader.cordon("n2", true);
    leader.deploy_with("cache", 3, &group);
    leader.cordon("n1", false);
    leader.cordon("n2", false);
    leader.deploy_with("cache", 4, &group);
    assert_eq!(leader.distribution("cache"), "n3 2, n4 2");
    assert_eq!(leader.distribution("web"), "n3 1, n4 1");
}

#[test]
fn hard_spread_keeps_pods_pending_at_max_skew() {
    let mut leader = two_zone_cluster();
    let even = spread(1, "zone", "DoNotSchedule", "web");
    leader.cordon("n2", true);
    leader.deploy_with("web", 6, &even);
    assert_eq!(leader.distribution("web"), "n1 3, n3 2, n4 1");
    leader.cordon("n1", true);
    leader.deploy_with("web", 8, &even);
    assert_eq!(leader.distribution("web"), "- 1, n1 3, n3 2, n4 2");
    let why = leader.unschedulable_reason("web");
    assert!(
        why.contains("n3 n4: with more pods in their zone than maxSkew 1 allows"),
        "{why}"
    );
    leader.cordon("n2", false);
    leader.converge();
    assert_eq!(leader.distribution("web"), "n1 3, n2 1, n3 2, n4 2");
    leader.cordon("n2", true);
    leader.deploy_with("any", 6, &spread(1, "zone", "ScheduleAnyway", "any"));
    assert_eq!(leader.distribution("any"), "n3 3, n4 3");
}

#[test]
fn node_without_the_topology_key_is_rejected() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.deploy_with("web", 1, &spread(1, "zone", "DoNotSchedule", "web"));
    assert_eq!(
        leader.unschedulable_reason("web"),
        "n1: without the label zone, which affinity or spread needs"
    );
    leader.set_node_labels("n1", &[("zone", "a")]);
    leader.converge();
    assert_eq!(leader.distribution("web"), "n1 1");
}

#[test]
fn spread_honors_min_domains_and_node_policies() {
    let placed = |more: &str, beside: &str, tainted: &[&str]| {
        let mut leader = two_zone_cluster();
        for node in tainted {
            leader.taint(node, Some(taint::system_taint("gpu", taint::NO_SCHEDULE)));
        }
        let even = spread(1, "zone", "DoNotSchedule", "web").replace("maxSkew", &format!("{more} maxSkew"));
        leader.deploy_with("web", 4, &format!("{even}, {beside}"));
        leader.distribution("web")
    };
    assert_eq!(placed("minDomains: 2,", "", &[]), "n1 1, n2 1, n3 1, n4 1");
    assert_eq!(placed("minDomains: 3,", "", &[]), "- 2, n1 1, n3 1");
    let zone = node_affinity("{matchExpressions: [{key: zone, operator: In, values: [a]}]}");
    assert_eq!(placed("", &zone, &[]), "n1 2, n2 2");
    assert_eq!(placed("nodeAffinityPolicy: Ignore,", &zone, &[]), "- 3, n1 1");
    assert_eq!(placed("", "", &["n3", "n4"]), "- 3, n1 1");
    assert_eq!(
        placed("nodeTaintsPolicy: Honor,", "", &["n3", "n4"]),
        "n1 2, n2 2"
    );
}

fn spread_by_node(taints_policy: &str) -> String {
    spread(1, HOST, "DoNotSchedule", "web")
        .replace("maxSkew", &format!("nodeTaintsPolicy: {taints_policy}, maxSkew"))
}

#[test]
fn cordoned_and_lost_nodes_are_no_spread_domains_if_taints_are_honored() {
    for (policy, cordoned, lost) in [
        ("Honor", "n1 2, n2 2, n3 2", "n1 3, n2 3"),
        ("Ignore", "- 3, n1 1, n2 1, n3 1", "- 4, n1 1, n2 1"),
    ] {
        let mut leader = two_zone_cluster();
        leader.cordon("n4", true);
        leader.deploy_with("web", 6, &spread_by_node(policy));
        assert_eq!(leader.distribution("web"), cordoned);
        leader.lost_nodes.insert("n3".to_owned(), leader.now);
        while leader.run_turn() {}
        assert_eq!(leader.distribution("web"), lost);
    }
}

#[test]
fn cordoning_the_emptiest_domain_wakes_pending_pods() {
    let mut leader = two_zone_cluster();
    let zone = node_affinity("{matchExpressions: [{key: zone, operator: In, values: [a]}]}");
    let even = spread_by_node("Honor").replace("maxSkew", "nodeAffinityPolicy: Ignore, maxSkew");
    leader.deploy_with("web", 4, &format!("{even}, {zone}"));
    assert_eq!(leader.distribution("web"), "- 2, n1 1, n2 1");
    for node in ["n3", "n4"] {
        leader.cordon(node, true);
        while leader.run_turn() {}
    }
    assert_eq!(leader.distribution("web"), "n1 2, n2 2");
}

/// The state of an existing pod with the labels `app: a` and `v: one` on n1.
#[derive(Clone, Copy, Debug)]
enum ExistingPod {
    Running,
    Terminating,
    InOtherNamespace,
}

/// Whether a pod of the same app, with this label `v` and this spec, is scheduled beside the existing pod.
fn is_colocated(there: ExistingPod, v: &str, spec: &str) -> bool {
    let mut leader = two_zone_cluster();
    assert!(leader.run(vec![put(namespace("other"))]));
    let make = |leader: &mut Leader, name: &str, namespace: &str, v: &str, spec: &str| {
        let text = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: {namespace}, labels: {{app: a, v: {v}}}}}, \
             spec: {{containers: [{{name: c, image: i}}], nodeSelector: {{{HOST}: n1}}, {spec}}}}}"
        );
        assert!(leader.run(vec![put(testkit_state::parse(&text))]));
        leader.converge();
    };
    let namespace = match there {
        ExistingPod::Running | ExistingPod::Terminating => "default",
        ExistingPod::InOtherNamespace => "other",
    };
    make(&mut leader, "first", namespace, "one", "");
    assert_eq!(leader.distribution("a"), "n1 1");
    if matches!(there, ExistingPod::Terminating) {
        assert!(leader.run(vec![delete("Pod", "first")]));
    }
    make(&mut leader, "second", "default", v, spec);
    get_pod(&leader.state, "second").spec.unwrap().node_name == "n1"
}

#[test]
fn terms_select_by_namespace_label_keys_and_lifecycle() {
    use ExistingPod::{InOtherNamespace, Running, Terminating};
    let with = |spec: String, more: &str| spec.replace("topologyKey", &format!("{more}, topologyKey"));
    let apart = || pod_affinity("podAntiAffinity", "zone", "{app: a}");
    let even = || spread(1, "zone", "DoNotSchedule", "a");
    for (there, v, spec, is_placed) in [
        (Running, "one", apart(), false),
        (Terminating, "one", apart(), false),
        (Running, "one", with(apart(), "matchLabelKeys: [v]"), false),
        (Running, "two", with(apart(), "matchLabelKeys: [v]"), true),
        (Running, "one", with(apart(), "mismatchLabelKeys: [v]"), true),
        (Running, "two", with(apart(), "mismatchLabelKeys: [v]"), false),
        (InOtherNamespace, "one", apart(), true),
        (
            InOtherNamespace,
            "one",
            with(apart(), "namespaces: [other]"),
            false,
        ),
        (Running, "one", with(apart(), "namespaces: [other]"), true),
        (
            InOtherNamespace,
            "one",
            with(apart(), "namespaceSelector: {}"),
            false,
        ),
        (
            InOtherNamespace,
            "one",
            with(apart(), "namespaceSelector: {matchLabels: {a: b}}"),
            true,
        ),
        (
            Running,
            "one",
            pod_affinity("podAntiAffinity", "rack", "{app: a}"),
            true,
        ),
        (
            Running,
            "one",
            pod_affinity("podAffinity", "rack", "{app: a}"),
            false,
        ),
        (Running, "two", with(even(), "nodeAffinityPolicy: Ignore"), false),
        (
            Terminating,
            "two",
            with(even(), "nodeAffinityPolicy: Ignore"),
            true,
        ),
        (
            Running,
            "two",
            with(even(), "nodeAffinityPolicy: Ignore, matchLabelKeys: [v]"),
            true,
        ),
    ] {
        assert_eq!(is_colocated(there, v, &spec), is_placed, "{there:?} {v} {spec}");
    }
}
