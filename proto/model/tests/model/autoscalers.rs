//! Validation and table output of HorizontalPodAutoscalers in both API versions.

use model::{object, read};
use proto::v1::{HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec};

fn read(version: &str, spec: &str) -> Result<HorizontalPodAutoscalerSpec, String> {
    let text = format!(
        "{{apiVersion: autoscaling/{version}, kind: HorizontalPodAutoscaler, metadata: {{name: a}}, spec: \
         {{scaleTargetRef: {{apiVersion: apps/v1, kind: Deployment, name: web}}, maxReplicas: 5{spec}}}}}"
    );
    let mut read =
        read::manifests("a.yaml", text.as_bytes()).map_err(|refusals| format!("{spec}: {refusals}"))?;
    let read: HorizontalPodAutoscaler = object::into(read.remove(0).object).unwrap();
    assert_eq!(read.api_version, "autoscaling/v2");
    Ok(read.spec.unwrap())
}

#[test]
fn metrics_and_scaling_bounds_are_validated() {
    let metric = |of: &str| format!(", metrics: [{{{of}}}]");
    let resource = |target: &str| {
        metric(&format!(
            "type: Resource, resource: {{name: memory, target: {{{target}}}}}"
        ))
    };
    let external = |name: &str, target: &str| {
        metric(&format!(
            "type: External, external: {{metric: {{name: '{name}'}}, target: {{{target}}}}}"
        ))
    };
    let queue = "{type: External, external: {metric: {name: a}, target: {type: Value, value: 3}}},";
    for (spec, path) in [
        (external("a", "type: Value, value: 3"), ""),
        (external("a", "type: Value, value: 0"), "external.target.value"),
        (external("a", "type: Value"), "external.target.averageValue"),
        (
            external("a", "type: Value, value: 3, averageValue: 3"),
            "external.target.value",
        ),
        (external("..", "type: Value, value: 3"), "external.metric.name"),
        (external("a/b", "type: Value, value: 3"), "external.metric.name"),
        (
            format!(", metrics: [{}]", queue.repeat(65)),
            "custom and external metrics",
        ),
        (
            ", behavior: {scaleUp: {tolerance: -1}}".to_owned(),
            "scaleUp.tolerance",
        ),
        (String::new(), ""),
        (resource("type: Utilization, averageUtilization: 60"), ""),
        (resource("type: AverageValue, averageValue: 1Gi"), ""),
        (
            resource("type: Utilization, averageValue: 1Gi"),
            "resource.target.averageValue",
        ),
        (
            resource("type: Utilization"),
            "resource.target.averageUtilization",
        ),
        (resource("type: Value, value: 3"), "resource.target.type"),
        (resource("type: AverageValue"), "resource.target.averageValue"),
        (metric("type: Resource"), "spec.metrics[0].resource"),
        (metric("type: Pods, pods: {}"), "spec.metrics[0].pods"),
        (
            metric(
                "type: ContainerResource, containerResource: {name: cpu, container: main, \
                 target: {type: Utilization, averageUtilization: 60}}",
            ),
            "",
        ),
        (
            metric(
                "type: ContainerResource, containerResource: {name: cpu, target: {type: AverageValue, averageValue: 1}}",
            ),
            "containerResource.container",
        ),
        (", minReplicas: 6".to_owned(), "spec.maxReplicas"),
        (", minReplicas: 0".to_owned(), "spec.minReplicas"),
        (
            ", behavior: {scaleDown: {stabilizationWindowSeconds: 3601}}".to_owned(),
            "spec.behavior.scaleDown.stabilizationWindowSeconds",
        ),
        (
            ", behavior: {scaleUp: {policies: [{type: Pods, value: 2, periodSeconds: 0}]}}".to_owned(),
            "spec.behavior.scaleUp.policies[0].periodSeconds",
        ),
    ] {
        match read("v2", &spec) {
            Ok(_) => assert_eq!(path, "", "{spec} was accepted"),
            Err(refusal) => assert!(!path.is_empty() && refusal.contains(path), "{refusal}"),
        }
    }
}

#[test]
fn v1_cpu_percentage_converts_to_a_v2_metric() {
    let older = read("v1", ", targetCPUUtilizationPercentage: 70").unwrap();
    let newer = read(
        "v2",
        ", metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}]",
    );
    assert_eq!(Ok(older), newer);
    assert!(read("v2beta2", "").unwrap_err().contains("autoscaling/v2"));
}

#[test]
fn scale_target_must_have_replicas() {
    let scaled = |kind: &str, version: &str| {
        let text = format!(
            "{{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {{name: a}}, spec: \
             {{scaleTargetRef: {{apiVersion: {version}, kind: {kind}, name: web}}, maxReplicas: 5}}}}"
        );
        read::manifests("a.yaml", text.as_bytes()).is_ok()
    };
    assert!(scaled("StatefulSet", "apps/v1"));
    assert!(scaled("ReplicationController", "v1"));
    assert!(scaled("Rollout", "argoproj.io/v1alpha1"));
    assert!(!scaled("Ingress", "networking.k8s.io/v1"));
    assert!(!scaled("DaemonSet", "apps/v1"));
    assert!(!scaled("Deployment", "extensions/v1beta1"));
}
