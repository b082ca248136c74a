//! Container resources other than CPU and memory, and in-place resize.

use crate::helpers::{assert_single_error, pod};
use model::pod_spec::huge_pages::{PageSize, SIZES};
use model::pod_spec::{extended_resources, resize};
use model::{default, object, read};
use proto::v1::{Pod, PodSpec};

const RESOURCES: &str = "spec.containers[0].resources";

fn spec(container: &str, rest: &str) -> PodSpec {
    let text = pod(container, rest);
    let mut read = read::manifests("f.yaml", text.as_bytes()).expect("a good pod");
    let mut object = read.remove(0).object;
    default::apply_defaults(&mut object);
    let pod = object::into::<Pod>(object);
    pod.and_then(|pod| pod.spec).expect("a spec")
}

#[test]
fn the_limit_of_an_extended_resource_is_its_request() {
    let spec = spec(", resources: {limits: {example.com/gpu: 2}}", "");
    let resources = spec.containers[0].resources.as_ref().expect("resources");
    assert_eq!(resources.requests["example.com/gpu"].text, "2");
}

#[test]
fn huge_page_requests_equal_limits_and_volumes_match_the_pod() {
    let text = pod(
        ", resources: {requests: {hugepages-2Mi: 2Mi}, limits: {hugepages-2Mi: 4Mi}}",
        "",
    );
    assert_single_error(
        &text,
        &format!("{RESOURCES}.requests[hugepages-2Mi]"),
        "cannot be overcommitted: must be the limit, 4Mi",
    );
    let [small, large, ..] = SIZES;
    let size = |limits: &str, medium: &str| {
        PageSize::from_medium(
            medium,
            &spec(&format!(", resources: {{limits: {{{limits}}}}}"), ""),
        )
    };
    let both = "hugepages-2Mi: 2Mi, hugepages-1Gi: 1Gi";
    assert_eq!(size(both, "Memory"), Ok(None));
    assert_eq!(size(both, "HugePages-1Gi"), Ok(Some(large)));
    assert_eq!(
        size("hugepages-2Mi: 2Mi, hugepages-1Gi: 0", "HugePages"),
        Ok(Some(small))
    );
    assert!(
        size(both, "HugePages")
            .unwrap_err()
            .0
            .contains("specify one, such as HugePages-2Mi")
    );
    assert!(
        size("hugepages-2Mi: 2Mi", "HugePages-1Gi")
            .unwrap_err()
            .0
            .contains("write hugepages-1Gi")
    );
    let text = pod("", ", volumes: [{name: v, emptyDir: {medium: HugePages}}]");
    assert_single_error(
        &text,
        "spec.volumes[0].emptyDir.medium",
        "needs pages: write hugepages-2Mi",
    );
}

#[test]
fn extended_resources_are_integers_without_overcommit() {
    for (resources, field, message) in [
        ("limits: {a.b/c: 500m}", "limits[a.b/c]", "must be a whole number"),
        ("limits: {a.b/c: -1}", "limits[a.b/c]", "must not be negative"),
        (
            "requests: {a.b/c: 1}",
            "requests[a.b/c]",
            "cannot be overcommitted, and needs a limit",
        ),
        (
            "requests: {a.b/c: 1}, limits: {a.b/c: 2}",
            "requests[a.b/c]",
            "cannot be overcommitted: must be the limit, 2",
        ),
        (
            "requests: {a.b/c: 3}, limits: {a.b/c: 2}",
            "requests[a.b/c]",
            "3 is more than the limit 2",
        ),
        (
            "limits: {requests.a.b/c: 1}",
            "limits[requests.a.b/c]",
            "must not begin with",
        ),
        (
            "limits: {kubernetes.io/gpu: 1}",
            "limits[kubernetes.io/gpu]",
            "unknown resource",
        ),
    ] {
        let text = pod(&format!(", resources: {{{resources}}}"), "");
        assert_single_error(&text, &format!("{RESOURCES}.{field}"), message);
    }
    let many = (0..=extended_resources::KINDS_MAX).map(|number| format!("a.b/c{number:02}: 1"));
    let many = many.collect::<Vec<_>>().join(", ");
    let text = pod(&format!(", resources: {{limits: {{{many}}}}}"), "");
    assert_single_error(&text, &format!("{RESOURCES}.limits[a.b/c32]"), "is one too many");
}

#[test]
fn default_resize_policy_is_not_stored() {
    let idle = ", resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}, {resourceName: memory}]";
    assert_eq!(spec(idle, ""), spec("", ""));
    let one =
        ", resizePolicy: [{resourceName: cpu}, {resourceName: memory, restartPolicy: RestartContainer}]";
    let container = &spec(one, "").containers[0];
    assert_eq!(
        resize::RESOURCES.map(|name| resize::restarts_for(container, name)),
        [false, true]
    );
    let path = "spec.containers[0].resizePolicy";
    assert_single_error(
        &pod(one, ", restartPolicy: Never"),
        path,
        "cannot be RestartContainer",
    );
    let twice = pod(", resizePolicy: [{resourceName: cpu}, {resourceName: cpu}]", "");
    assert_single_error(
        &twice,
        &format!("{path}[1].resourceName"),
        "cpu has a policy already",
    );
    let other = pod(", resizePolicy: [{resourceName: disk}]", "");
    assert_single_error(&other, &format!("{path}[0].resourceName"), "");
    assert_single_error(
        &pod("", ", heldRequests: {cpu: 1}"),
        "spec.heldRequests",
        "is set by the cluster",
    );
}

#[test]
fn resize_changes_cpu_and_memory_but_removes_nothing() {
    let with = |resources: &str| spec(&format!(", resources: {{{resources}}}"), "");
    let before = with("limits: {cpu: 1, ephemeral-storage: 1Gi}");
    let wanted = with("limits: {cpu: 2, memory: 1Gi, ephemeral-storage: 2Gi}");
    let after = with("limits: {cpu: 2, memory: 1Gi, ephemeral-storage: 1Gi}");
    assert!(resize::differs(&before, &after) && !resize::differs(&before, &before));
    assert_eq!(resize::apply_resize(&before, &wanted), Ok(after));
    let refused = |before: &PodSpec, wanted: &PodSpec| -> Vec<String> {
        let errors = resize::apply_resize(before, wanted).expect_err("refusals");
        errors.into_iter().map(|error| error.path).collect()
    };
    assert_eq!(
        refused(&before, &with("requests: {cpu: 1}")),
        [format!("{RESOURCES}.limits[cpu]")]
    );
    assert_eq!(refused(&before, &with("limits: {cpu: 0}")).len(), 2);
    assert_eq!(refused(&before, &spec("", "")).len(), 2);
    let first = |more: &str, cpu: u32| {
        let container = format!("name: i, image: i, resources: {{limits: {{cpu: {cpu}}}}}{more}");
        spec("", &format!(", initContainers: [{{{container}}}]"))
    };
    let (small, large) = (first("", 1), first("", 2));
    assert_eq!(
        resize::required_feature(&small, &large),
        proto::Feature::InitContainerResize
    );
    assert_eq!(resize::apply_resize(&small, &large), Ok(large));
    let restarts = ", resizePolicy: [{resourceName: cpu, restartPolicy: RestartContainer}]";
    assert_eq!(
        refused(&first(restarts, 1), &first(restarts, 2)),
        ["spec.initContainers[0].resources"]
    );
    let sidecar = |cpu| first(", restartPolicy: Always", cpu);
    assert_eq!(resize::apply_resize(&sidecar(1), &sidecar(2)), Ok(sidecar(2)));
    let shared = |cpu: u32| spec("", &format!(", resources: {{limits: {{cpu: {cpu}}}}}"));
    assert!(resize::differs(&shared(1), &shared(2)));
    assert_eq!(resize::apply_resize(&shared(1), &shared(2)), Ok(shared(2)));
    assert_eq!(refused(&shared(1), &spec("", "")), ["spec.resources.limits[cpu]"]);
}

#[test]
fn huge_page_sizes_of_arm64_require_level_21() {
    for size in ["64Ki", "32Mi", "512Mi", "16Gi"] {
        let limits = format!(", resources: {{limits: {{hugepages-{size}: {size}}}}}");
        let required = model::encoding::level::required(&spec(&limits, ""), "bulkhead.v1.PodSpec");
        assert_eq!(required, 21, "{size}");
        let medium = format!("HugePages-{size}");
        let spec = spec(
            &limits,
            &format!(", volumes: [{{name: v, emptyDir: {{medium: {medium}}}}}]"),
        );
        let page = PageSize::from_medium(&medium, &spec).unwrap().unwrap();
        assert_eq!(page.pod_limit(&spec), page.bytes, "{size}");
    }
}
