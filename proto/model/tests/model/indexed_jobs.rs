//! Validation of Indexed Jobs and pod failure policies.

use model::{default, object, read, validate};
use proto::Timestamp;
use proto::v1::{Job, JobStatus, Object};

const TEMPLATE: &str = "template: {spec: {restartPolicy: Never, containers: [{name: a, image: a:1}]}}";

fn job(name: &str, spec: &str) -> Result<Object, String> {
    let text = format!("{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}}}, spec: {{{spec}}}}}");
    let mut read = read::manifests("a.yaml", text.as_bytes()).map_err(|refusals| refusals.to_string())?;
    let mut object = read.remove(0).object;
    default::apply_defaults(&mut object);
    Ok(object)
}

#[test]
fn job_policies_are_validated_field_by_field() {
    let indexed = "completionMode: Indexed, completions: 5, ";
    let each = "completionMode: Indexed, completions: 5, backoffLimitPerIndex: 1, ";
    for (before, policy, path) in [
        (
            indexed,
            "successPolicy: {rules: [{succeededIndexes: '0,2-4', succeededCount: 2}]}",
            "",
        ),
        (indexed, "podReplacementPolicy: Failed", ""),
        (each, "maxFailedIndexes: 2", ""),
        (
            each,
            "podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [3, 42]}}]}",
            "",
        ),
        (
            "",
            "podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}",
            "",
        ),
        (
            "",
            "manualSelector: true, selector: {matchLabels: {a: b}}",
            "spec.template.metadata.labels",
        ),
        ("", "selector: {matchLabels: {a: b}}", "spec.selector"),
        ("", "manualSelector: true", "spec.selector"),
        ("", "completionMode: Indexed, parallelism: 2", "spec.completions"),
        (
            "",
            "completionMode: Indexed, completions: 100001",
            "spec.completions",
        ),
        ("", "backoffLimitPerIndex: 1", "spec.backoffLimitPerIndex"),
        (indexed, "maxFailedIndexes: 1", "spec.maxFailedIndexes"),
        (each, "maxFailedIndexes: 6", "spec.maxFailedIndexes"),
        (
            "",
            "successPolicy: {rules: [{succeededCount: 1}]}",
            "spec.successPolicy",
        ),
        (indexed, "successPolicy: {rules: []}", "spec.successPolicy.rules"),
        (
            indexed,
            "successPolicy: {rules: [{}]}",
            "spec.successPolicy.rules[0]",
        ),
        (
            indexed,
            "successPolicy: {rules: [{succeededIndexes: 3-5}]}",
            "spec.successPolicy.rules[0].succeededIndexes",
        ),
        (
            indexed,
            "successPolicy: {rules: [{succeededIndexes: 0-1, succeededCount: 3}]}",
            "spec.successPolicy.rules[0].succeededCount",
        ),
        (
            indexed,
            "podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [1]}}]}",
            "spec.podFailurePolicy.rules[0].action",
        ),
        (
            "",
            "podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [0, 1]}}]}",
            "spec.podFailurePolicy.rules[0].onExitCodes.values",
        ),
        (
            "",
            "podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: NotIn, values: [2, 1]}}]}",
            "spec.podFailurePolicy.rules[0].onExitCodes.values",
        ),
        (
            "",
            "podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, containerName: b, values: [1]}}]}",
            "spec.podFailurePolicy.rules[0].onExitCodes.containerName",
        ),
        (
            "",
            "podFailurePolicy: {rules: [{action: FailJob}]}",
            "spec.podFailurePolicy.rules[0]",
        ),
        (
            "",
            "podFailurePolicy: {rules: []}, podReplacementPolicy: TerminatingOrFailed",
            "spec.podReplacementPolicy",
        ),
    ] {
        match job("a", &format!("{before}{policy}, {TEMPLATE}")) {
            Ok(_) => assert_eq!(path, "", "{policy} was accepted"),
            Err(refusal) => assert!(!path.is_empty() && refusal.contains(path), "{policy}: {refusal}"),
        }
    }
    let again = TEMPLATE.replace("Never", "OnFailure");
    for policy in [
        "podFailurePolicy: {rules: []}",
        "completionMode: Indexed, completions: 1, backoffLimitPerIndex: 1",
    ] {
        let refusal = job("a", &format!("{policy}, {again}")).unwrap_err();
        assert!(refusal.contains("needs restartPolicy: Never"), "{refusal}");
    }
}

#[test]
fn per_index_backoff_limit_lifts_the_default_limit() {
    let spec = |text: &str| {
        let object = job("a", &format!("{text}, {TEMPLATE}")).unwrap();
        object::into::<Job>(object).unwrap().spec.unwrap()
    };
    let each = "completionMode: Indexed, completions: 2, backoffLimitPerIndex: 1";
    assert_eq!(spec(each).backoff_limit, Some(i32::MAX));
    assert_eq!(spec(&format!("{each}, backoffLimit: 3")).backoff_limit, Some(3));
}

#[test]
fn indexed_job_name_must_fit_its_largest_index() {
    let of = |length: usize, completions: i32| {
        let spec = format!("completionMode: Indexed, completions: {completions}, {TEMPLATE}");
        job(&"a".repeat(length), &spec).is_ok()
    };
    assert_eq!(
        [of(55, 10), of(56, 10), of(54, 11), of(55, 11)],
        [true, false, true, false]
    );
}

#[test]
fn suspended_job_may_be_rescheduled_and_elastic_job_resized() {
    let changed = |before: &Object, spec: &str| validate::update(before, &job("a", spec).unwrap()).is_empty();
    let mut suspended = job("a", &format!("suspend: true, {TEMPLATE}")).unwrap();
    let elsewhere = TEMPLATE.replace("spec: {", "spec: {nodeSelector: {disk: ssd}, ");
    assert!(changed(&suspended, &elsewhere));
    assert!(!changed(&suspended, &TEMPLATE.replace("a:1", "a:2")));
    // Kubernetes, KEP-2926: node affinity is the only affinity that may change.
    let with_affinity =
        |affinity: &str| TEMPLATE.replace("spec: {", &format!("spec: {{affinity: {{{affinity}}}, "));
    let term = "matchExpressions: [{key: disk, operator: Exists}]";
    let nodes = format!(
        "nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: [{{{term}}}]}}}}"
    );
    assert!(changed(&suspended, &with_affinity(&nodes)));
    let pods = "podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, labelSelector: {}}]}";
    assert!(!changed(&suspended, &with_affinity(pods)));
    if let Some(proto::v1::object::Object::Job(job)) = &mut suspended.object {
        job.status = Some(JobStatus {
            start_time: Some(Timestamp { seconds: 1, nanos: 0 }),
            ..JobStatus::default()
        });
    }
    assert!(!changed(&suspended, &elsewhere), "the Job has started");
    let of = |completions: i32, parallelism: i32| {
        format!("completionMode: Indexed, completions: {completions}, parallelism: {parallelism}, {TEMPLATE}")
    };
    let before = job("a", &of(3, 3)).unwrap();
    assert_eq!(
        [changed(&before, &of(5, 5)), changed(&before, &of(5, 3))],
        [true, false]
    );
}
