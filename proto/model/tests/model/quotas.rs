//! Validation of LimitRanges and ResourceQuotas, and the rejection of ephemeral containers in manifests.

use model::encoding::level;
use model::{default, object, read, validate};
use proto::v1::{LimitRange, Object};

fn manifest(text: &str) -> Object {
    let read = read::manifests("m.yaml", text.as_bytes());
    read.expect("the manifest is valid").remove(0).object
}

/// Returns the paths of the validation errors.
fn validation_errors(text: &str) -> Vec<String> {
    let mut read = match read::manifests("m.yaml", text.as_bytes()) {
        Ok(mut read) => read.remove(0).object,
        Err(refusals) => return vec![refusals.to_string()],
    };
    default::apply_defaults(&mut read);
    let errors = validate::object(&read);
    errors.into_iter().map(|error| error.to_string()).collect()
}

#[test]
fn a_limit_range_fills_its_defaults_as_kubernetes_does() {
    let mut range = manifest(
        "{apiVersion: v1, kind: LimitRange, metadata: {name: a}, spec: {limits: [{type: Container, max: {cpu: 2}, min: {cpu: 100m, \
         memory: 1Mi}, default: {cpu: 1}}]}}",
    );
    default::apply_defaults(&mut range);
    let item = object::of::<LimitRange>(&range)
        .unwrap()
        .spec
        .clone()
        .unwrap()
        .limits
        .remove(0);
    let format_amounts = |amounts: &std::collections::BTreeMap<String, proto::v1::Quantity>| {
        let all = amounts
            .iter()
            .map(|(name, amount)| format!("{name}={}", amount.text));
        all.collect::<Vec<_>>().join(",")
    };
    assert_eq!(
        (
            format_amounts(&item.default),
            format_amounts(&item.default_request)
        ),
        ("cpu=1".into(), "cpu=1,memory=1Mi".into())
    );
}

#[test]
fn invalid_limit_ranges_and_quotas_are_rejected() {
    let range = |item: &str| {
        format!("{{apiVersion: v1, kind: LimitRange, metadata: {{name: a}}, spec: {{limits: [{item}]}}}}")
    };
    let quota =
        |spec: &str| format!("{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: a}}, spec: {spec}}}");
    for (text, part) in [
        (
            range("{type: Container, min: {cpu: 2}, max: {cpu: 1}}"),
            "spec.limits[0].min[cpu]",
        ),
        (range("{type: Pod, default: {cpu: 1}}"), "spec.limits[0].default"),
        (range("{type: PersistentVolumeClaim}"), "spec.limits[0]"),
        (
            range("{type: Container, max: {gpu: 1}}"),
            "spec.limits[0].max[gpu]",
        ),
        (range("{type: Node, max: {cpu: 1}}"), "spec.limits[0].type"),
        (quota("{hard: {pod: 1}}"), "did you mean `pods`"),
        (quota("{hard: {pods: 1500m}}"), "whole number"),
        (
            quota("{hard: {secrets: 1}, scopes: [BestEffort]}"),
            "spec.hard[secrets]",
        ),
        (
            quota("{hard: {pods: 1}, scopes: [BestEffort, NotBestEffort]}"),
            "spec.scopes",
        ),
        (
            quota(
                "{hard: {pods: 1}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In}]}}",
            ),
            "matchExpressions[0].values",
        ),
    ] {
        let wrong = validation_errors(&text);
        assert!(wrong.iter().any(|one| one.contains(part)), "{text}: {wrong:?}");
    }
    let right = quota("{hard: {requests.cpu: 1500m, count/jobs.batch: 3}, scopeSelector: {}}");
    assert_eq!(
        validation_errors(&right.replace("count/jobs.batch: 3", "pods: 3")),
        Vec::<String>::new()
    );
}

#[test]
fn huge_page_limits_need_level_14_and_whole_equal_defaults() {
    let range = |item: &str| {
        format!("{{apiVersion: v1, kind: LimitRange, metadata: {{name: a}}, spec: {{limits: [{{{item}}}]}}}}")
    };
    let level = |text: &str| level::required(&manifest(text), "bulkhead.v1.Object");
    assert_eq!(level(&range("type: Container, max: {cpu: 1}")), 11);
    for field in ["min", "max", "default", "defaultRequest", "maxLimitRequestRatio"] {
        for size in ["2Mi", "1Gi"] {
            let text = range(&format!("type: Container, {field}: {{hugepages-{size}: 1Gi}}"));
            assert_eq!(
                (validation_errors(&text), level(&text)),
                (Vec::new(), 14),
                "{text}"
            );
        }
    }
    assert_eq!(
        validation_errors(&range("type: Pod, max: {hugepages-2Mi: 3Mi}")),
        [""; 0]
    );
    for (item, part) in [
        (
            "type: Container, default: {hugepages-2Mi: 4Mi}, defaultRequest: {hugepages-2Mi: 2Mi}",
            "defaultRequest[hugepages-2Mi]: cannot be overcommitted: must be default, 4Mi",
        ),
        (
            "type: Container, default: {hugepages-2Mi: 3Mi}",
            "default[hugepages-2Mi]: must be whole pages",
        ),
        ("type: Container, max: {hugepages-3Mi: 3Mi}", "max[hugepages-3Mi]"),
        (
            "type: PersistentVolumeClaim, max: {hugepages-2Mi: 2Mi}",
            "max[hugepages-2Mi]",
        ),
    ] {
        let wrong = validation_errors(&range(item));
        assert!(wrong.iter().any(|one| one.contains(part)), "{item}: {wrong:?}");
    }
}

#[test]
fn ephemeral_containers_are_rejected_in_a_template() {
    let text = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: \
                {labels: {a: b}}, spec: {containers: [{name: m, image: i}], ephemeralContainers: [{name: d, image: i}]}}}}";
    assert!(
        validation_errors(text)
            .iter()
            .any(|one| one.contains("ctl debug")),
        "{:?}",
        validation_errors(text)
    );
}
