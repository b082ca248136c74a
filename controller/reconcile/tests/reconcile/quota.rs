//! ResourceQuotas are enforced for every writer and report their usage at once. LimitRanges apply to each pod.

use model::Kind;
use model::object::{self, from};
use proto::v1::{
    LimitRange, LimitRangeItem, LimitRangeSpec, ObjectMeta, Pod, PodStatus, Quantity, ReplicaSet,
    ResourceQuota, ResourceQuotaSpec, ResourceRequirements,
};
use state::{SCHEMA_LEVEL, State};

use crate::incremental::Leader;
use crate::support::*;

fn amount(text: &str) -> Quantity {
    Quantity {
        text: text.to_owned(),
    }
}

pub(crate) fn quota(name: &str, hard: &[(&str, String)]) -> ResourceQuota {
    ResourceQuota {
        metadata: Some(meta_with_other_uid(name)),
        spec: Some(ResourceQuotaSpec {
            hard: hard
                .iter()
                .map(|(name, text)| ((*name).to_owned(), amount(text)))
                .collect(),
            ..ResourceQuotaSpec::default()
        }),
        ..ResourceQuota::default()
    }
}

/// Builds a LimitRange with a default CPU request and a maximum per container.
pub(crate) fn limit_range(name: &str, usual: &str, most: &str) -> LimitRange {
    let of = |text: &str| [("cpu".to_owned(), amount(text))].into();
    LimitRange {
        metadata: Some(meta_with_other_uid(name)),
        spec: Some(LimitRangeSpec {
            limits: vec![LimitRangeItem {
                r#type: "Container".to_owned(),
                default_request: of(usual),
                default: of(most),
                max: of(most),
                ..LimitRangeItem::default()
            }],
        }),
        ..LimitRange::default()
    }
}

fn used(state: &State, name: &str) -> String {
    let quota: ResourceQuota = object::into(get(state, "ResourceQuota", "compute")).unwrap();
    quota.status.unwrap().used[name].text.clone()
}

fn with_quota(hard: &[(&str, &str)]) -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let hard: Vec<(&str, String)> = hard
        .iter()
        .map(|(name, text)| (*name, (*text).to_owned()))
        .collect();
    run(&mut state, 1, vec![put(from(quota("compute", &hard)))]);
    state
}

fn pod_requesting(name: &str, cpu: &str) -> Pod {
    Pod {
        spec: Some(pod_spec("web:1", &[("cpu", cpu)])),
        ..pod(name)
    }
}

#[test]
fn attributes_class_scope_counts_only_the_claims_of_that_class() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let scoped = testkit_state::parse(
        "{apiVersion: v1, kind: ResourceQuota, metadata: {name: compute, namespace: default}, spec: {hard: {requests.storage: 1Gi}, \
         scopeSelector: {matchExpressions: [{scopeName: VolumeAttributesClass, operator: In, values: [gold]}]}}}",
    );
    let claim = |name: &str, class: &str| {
        put(testkit_state::parse(&format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}, namespace: default}}, spec: {{storageClassName: '', \
             volumeAttributesClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
        )))
    };
    run(&mut state, 1, vec![put(scoped)]);
    run(
        &mut state,
        1,
        vec![claim("a", "gold"), claim("b", "silver"), claim("c", "null")],
    );
    assert_eq!(used(&state, "requests.storage"), "1Gi");
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![claim("d", "gold")])));
    assert!(message.contains("exceeded quota"), "{message}");
}

#[test]
fn quota_rejects_a_whole_transaction_and_reports_the_rest() {
    let mut state = with_quota(&[("pods", "3"), ("requests.cpu", "2")]);
    run(&mut state, 1, vec![put(from(pod_requesting("a", "500m")))]);
    assert_eq!(
        (used(&state, "pods"), used(&state, "requests.cpu")),
        ("1".into(), "500m".into())
    );
    let more = ["b", "c"].map(|name| put(from(pod_requesting(name, "1"))));
    let (reason, message) = expect_rejection(&state.apply(&transaction(1, more.to_vec())));
    assert_eq!(reason, "Forbidden");
    assert_eq!(
        message,
        "Pod default/c is forbidden: exceeded quota: compute, requested: requests.cpu=2, limited: requests.cpu=2, used: \
         requests.cpu=500m, left: requests.cpu=1500m"
    );
    assert_eq!(used(&state, "pods"), "1");
    // A deletion in the same transaction frees quota.
    run(
        &mut state,
        1,
        vec![
            put(from(pod_requesting("b", "1500m"))),
            delete("Pod", "a"),
            put(from(pod_requesting("c", "500m"))),
        ],
    );
    assert_eq!(
        (used(&state, "pods"), used(&state, "requests.cpu")),
        ("2".into(), "2".into())
    );
}

#[test]
fn finished_pod_releases_its_quota() {
    let mut state = with_quota(&[("pods", "1"), ("count/pods", "2")]);
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_status(0, "n1", &[("cpu", "2"), ("memory", "1Gi")])));
    make_ready(&mut state, "n1");
    run(&mut state, 1, vec![put(from(pod("a"))), bind("a", "n1")]);
    expect_rejection(&state.apply(&transaction(1, vec![put(from(pod("b")))])));
    let ended = PodStatus {
        phase: "Succeeded".to_owned(),
        ..PodStatus::default()
    };
    assert_applied(&state.apply(&report(2, "a", "n1", ended)));
    assert_eq!(
        (used(&state, "pods"), used(&state, "count/pods")),
        ("0".into(), "1".into())
    );
    run(&mut state, 3, vec![put(from(pod("b")))]);
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![put(from(pod("c")))])));
    assert!(message.contains("count/pods=1"), "{message}");
}

#[test]
fn cpu_quota_needs_explicit_or_default_limits() {
    let mut state = with_quota(&[("limits.cpu", "2")]);
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![put(from(pod("a")))])));
    assert!(message.contains("must specify limits.cpu for: main"), "{message}");
    run(&mut state, 1, vec![put(from(limit_range("bounds", "100m", "1")))]);
    run(&mut state, 1, vec![put(from(pod("a")))]);
    assert_eq!(used(&state, "limits.cpu"), "1");
    let made = get_pod(&state, "a");
    let resources: ResourceRequirements = made.spec.unwrap().containers.remove(0).resources.unwrap();
    assert_eq!(
        (&*resources.requests["cpu"].text, &*resources.limits["cpu"].text),
        ("100m", "1")
    );
    assert_eq!(
        made.metadata.unwrap().annotations["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu request for container main; cpu limit for container main"
    );
    let mut large = pod_requesting("b", "1");
    let container = &mut large.spec.as_mut().unwrap().containers[0];
    let limits = &mut container.resources.as_mut().unwrap().limits;
    limits.insert("cpu".to_owned(), amount("1500m"));
    let (reason, message) = expect_rejection(&state.apply(&transaction(1, vec![put(from(large))])));
    assert_eq!(reason, "Forbidden");
    assert_eq!(
        message,
        "limitrange bounds: container main: the maximum cpu is 1, and the limit is 1500m"
    );
}

#[test]
fn replica_set_fills_its_quota_and_reports_the_rest() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.run(vec![put(from(quota("compute", &[("pods", "3".to_owned())])))]);
    leader.run(vec![put(from(deployment("web", 5, "web:1")))]);
    leader.converge();
    assert_eq!(used(&leader.state, "pods"), "3");
    let failure = |leader: &Leader| {
        let sets = leader.state.list(Kind::ReplicaSet, None, None);
        let sets = sets.filter_map(object::into::<ReplicaSet>);
        let mut conditions = sets.flat_map(|set| set.status.unwrap().conditions);
        conditions
            .find(|it| it.r#type == "ReplicaFailure")
            .map(|it| it.message)
    };
    let message = failure(&leader).unwrap();
    assert_eq!(
        message,
        "exceeded quota: compute, requested: pods=1, limited: pods=3"
    );
    leader.run(vec![put(from(quota("compute", &[("pods", "5".to_owned())])))]);
    leader.converge();
    assert_eq!(
        (used(&leader.state, "pods"), failure(&leader)),
        ("5".into(), None)
    );
}

#[test]
fn quota_counts_only_pods_in_its_scopes() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let mut idle = quota("compute", &[("pods", "1".to_owned())]);
    idle.spec.as_mut().unwrap().scopes = vec!["BestEffort".to_owned()];
    run(&mut state, 1, vec![put(from(idle))]);
    run(
        &mut state,
        1,
        vec![put(from(pod_requesting("a", "1"))), put(from(pod("b")))],
    );
    assert_eq!(used(&state, "pods"), "1");
    expect_rejection(&state.apply(&transaction(1, vec![put(from(pod("c")))])));
    run(&mut state, 1, vec![put(from(pod_requesting("c", "1")))]);
}

#[test]
fn objects_are_counted_by_kind_and_namespace() {
    let mut state = with_quota(&[("configmaps", "2"), ("count/deployments.apps", "1")]);
    run(
        &mut state,
        1,
        vec![put(config_map("a", "1")), put(config_map("b", "1"))],
    );
    expect_rejection(&state.apply(&transaction(1, vec![put(config_map("c", "1"))])));
    run(&mut state, 1, vec![put(config_map("b", "2"))]);
    run(&mut state, 1, vec![put(namespace("other"))]);
    let mut elsewhere = config_map("c", "1");
    let meta: &mut ObjectMeta = object::meta_mut(&mut elsewhere);
    "other".clone_into(&mut meta.namespace);
    run(&mut state, 1, vec![put(elsewhere)]);
    run(&mut state, 1, vec![put(from(deployment("web", 1, "web:1")))]);
    let (_, message) =
        expect_rejection(&state.apply(&transaction(1, vec![put(from(deployment("shop", 1, "web:1")))])));
    assert!(message.contains("count/deployments.apps=1"), "{message}");
    run(&mut state, 1, vec![delete("ConfigMap", "a")]);
    assert_eq!(used(&state, "configmaps"), "1");
}

/// Creates a pod with these resources and volumes under a LimitRange of one item. Returns the pod or the rejection.
fn create_under_limit_range(item: &str, container: &str, volumes: &str) -> Result<Pod, String> {
    let made = |kind: &str, name: &str, spec: String| {
        let text = format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}");
        put(testkit_state::parse(&text))
    };
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    run(
        &mut state,
        1,
        vec![made("LimitRange", "bounds", format!("limits: [{{{item}}}]"))],
    );
    let spec =
        format!("containers: [{{name: main, image: i, resources: {{{container}}}}}], volumes: [{volumes}]");
    let outcome = state.apply(&transaction(1, vec![made("Pod", "a", spec)]));
    match outcome.is_applied() {
        true => Ok(get_pod(&state, "a")),
        false => Err(expect_rejection(&outcome).1),
    }
}

#[test]
fn limit_range_defaults_and_bounds_huge_pages() {
    const PAGES: &str = "hugepages-2Mi";
    let usual = "type: Container, min: {hugepages-2Mi: 4Mi}, default: {hugepages-2Mi: 6Mi}, max: {hugepages-2Mi: 8Mi}, \
                 maxLimitRequestRatio: {hugepages-2Mi: 1}";
    for (container, has) in [("", "6Mi"), ("limits: {hugepages-2Mi: 8Mi}", "8Mi")] {
        let mut spec = create_under_limit_range(usual, container, "")
            .unwrap()
            .spec
            .unwrap();
        let resources = spec.containers.remove(0).resources.unwrap();
        assert_eq!(
            [&resources.requests[PAGES], &resources.limits[PAGES]],
            [&amount(has); 2]
        );
    }
    let volume = "{name: v, emptyDir: {medium: HugePages}}";
    for (item, container, volumes, why) in [
        (
            usual,
            "limits: {hugepages-2Mi: 2Mi}",
            "",
            "the minimum hugepages-2Mi is 4Mi, and the request is 2Mi",
        ),
        (
            usual,
            "limits: {hugepages-2Mi: 10Mi}",
            "",
            "the maximum hugepages-2Mi is 8Mi, and the limit is 10Mi",
        ),
        (
            usual,
            "limits: {hugepages-1Gi: 1Gi}",
            volume,
            "volume v: with the LimitRange defaults, the pod has huge pages of two sizes",
        ),
        (
            "type: Container, min: {hugepages-2Mi: 2Mi}",
            "",
            "",
            "without an equal limit: set a limit",
        ),
        (
            "type: Pod, max: {hugepages-2Mi: 2Mi}",
            "limits: {hugepages-2Mi: 4Mi}",
            "",
            "the pod: the maximum hugepages-2Mi is 2Mi",
        ),
    ] {
        let refusal = create_under_limit_range(item, container, volumes).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}
