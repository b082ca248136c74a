//! Custom and external metrics. The expected counts follow Kubernetes' replica_calculator.go.

use model::{Kind, object, read};
use proto::v1::HorizontalPodAutoscaler;
use reconcile::autoscaler::{self, Measurements};
use serde_json::{Value, json};

use super::{Fixture, find_condition};
use crate::support::{get, meta_with_other_uid, put};

const PER_POD: &str =
    "{type: Pods, pods: {metric: {name: load}, target: {type: AverageValue, averageValue: 10}}}";
const SHARED: &str =
    "{type: External, external: {metric: {name: load}, target: {type: AverageValue, averageValue: 10}}}";
const TOTAL: &str = "{type: External, external: {metric: {name: load}, target: {type: Value, value: 10}}}";

/// Returns four ready pods whose autoscaler has these metrics and scales down at once. `up` adds scaling rules.
fn fixture(metrics: &str, up: &str) -> Fixture {
    let text = format!(
        "{{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {{name: web}}, spec: {{maxReplicas: 20, metrics: [{metrics}], \
         scaleTargetRef: {{kind: Deployment, name: web}}, behavior: {{scaleUp: {{{up}}}, scaleDown: {{stabilizationWindowSeconds: 0}}}}}}}}"
    );
    let mut parsed: HorizontalPodAutoscaler = object::into(
        read::manifests("a.yaml", text.as_bytes())
            .unwrap()
            .remove(0)
            .object,
    )
    .unwrap();
    parsed.metadata = Some(meta_with_other_uid("web"));
    let mut fixture = Fixture::new(4, &[]);
    assert!(fixture.leader.run(vec![put(object::from(parsed))]));
    fixture
}

/// Evaluates the autoscaler until it scales. The adapter returns these values for the metric `load`, one for each of the first pods.
fn scale(fixture: &mut Fixture, values: &[&str]) -> i32 {
    let pods = fixture.leader.state.list(Kind::Pod, None, None);
    let items = pods.zip(values).map(
        |(pod, value)| json!({ "describedObject": { "name": object::meta(&pod).name }, "value": value }),
    );
    let body = json!({ "items": items.collect::<Value>() }).to_string();
    let responses = autoscaler::needed_metrics(&fixture.leader.state)
        .queries
        .into_iter()
        .map(|query| {
            let result = query.parse_response(
                if query.path.contains("/load") { 200 } else { 404 },
                body.as_bytes(),
            );
            (query, result.map_err(String::from))
        });
    let measurements = Measurements {
        responses: responses.collect(),
        ..Measurements::default()
    };
    for _ in 0..2 {
        if fixture.replicas() == 4 {
            fixture.leader.now += 15_000;
            fixture.decide_with(&measurements);
        }
    }
    fixture.replicas()
}

#[test]
fn each_metric_type_yields_the_count_of_kubernetes() {
    for (metric, values, expected) in [
        (PER_POD, &["15"; 4][..], 6),
        (PER_POD, &["11"; 4], 4),
        (PER_POD, &["14"; 3], 4), // the pod without a value counts as idle
        (PER_POD, &["2"; 3], 2),  // and here as being at the target
        (SHARED, &["30", "31"], 7),
        (SHARED, &["43"], 4),
        (SHARED, &["-5"], 1),
        (TOTAL, &["15"], 6),
        (TOTAL, &["5"], 2),
        (TOTAL, &["9"], 4),
    ] {
        assert_eq!(
            scale(&mut fixture(metric, ""), values),
            expected,
            "{metric}: {values:?}"
        );
    }
}

#[test]
fn tolerance_applies_to_its_own_direction() {
    assert_eq!(scale(&mut fixture(TOTAL, "tolerance: 10m"), &["10200m"]), 5);
    assert_eq!(scale(&mut fixture(TOTAL, "tolerance: 1"), &["19"]), 4);
    assert_eq!(scale(&mut fixture(TOTAL, "tolerance: 1"), &["5"]), 2);
}

#[test]
fn failed_metric_prevents_only_scaling_down() {
    let metrics = format!("{}, {SHARED}", TOTAL.replace("load", "lost"));
    let mut busy = fixture(&metrics, "");
    assert_eq!(scale(&mut busy, &["60"]), 6);
    let message = find_condition(&busy.status("web"), "ScalingActive")
        .message
        .clone();
    assert!(
        message.contains("unable to get external metric lost"),
        "{message}"
    );
    let mut idle = fixture(&metrics, "");
    assert_eq!(scale(&mut idle, &["4"]), 4);
    let status = idle.status("web");
    assert_eq!(
        find_condition(&status, "ScalingActive").reason,
        "FailedGetExternalMetric"
    );
    assert!(status.current_metrics[0].external.is_none() && status.current_metrics[1].external.is_some());
    let row = object::table_row(&get(&idle.leader.state, "HorizontalPodAutoscaler", "web"), 0);
    assert_eq!(row[2].text, "<unknown>/10, 1/10 (avg)");
}

#[test]
fn queries_stay_in_the_namespace() {
    let of_object = |object: &str| {
        format!(
            "{{type: Object, object: {{describedObject: {{{object}}}, metric: {{name: 'a?b'}}, target: {{type: Value, value: 1}}}}}}"
        )
    };
    for (metric, path) in [
        (
            PER_POD.replace("load", "load, selector: {matchLabels: {a: b}}"),
            "pods/*/load?labelSelector=app%3Dweb&metricLabelSelector=a%3Db",
        ),
        (
            of_object("apiVersion: networking.k8s.io/v1, kind: Ingress, name: '*'"),
            "ingresses.networking.k8s.io/%2A/a%3Fb",
        ),
        (
            of_object("apiVersion: v1, kind: Namespace, name: kube-system"),
            "metrics/a%3Fb",
        ),
    ] {
        let needed = autoscaler::needed_metrics(&fixture(&metric, "").leader.state);
        assert_eq!(needed.queries[0].path, format!("/namespaces/default/{path}"));
        assert_eq!(needed.pods, [""; 0], "no node is queried");
    }
}
