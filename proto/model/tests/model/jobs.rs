//! Validation, table output and `--wait` progress of Jobs.

use model::rules::Progress;
use model::{default, object, read, validate};
use proto::Timestamp;
use proto::v1::{Condition, Job, JobStatus, Object};

const TEMPLATE: &str = "template: {spec: {restartPolicy: Never, containers: [{name: a, image: a:1}]}}";

fn job(name: &str, spec: &str) -> Object {
    let text = format!("{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}}}, spec: {{{spec}}}}}");
    let read = read::manifests("job.yaml", text.as_bytes());
    let mut object = read
        .unwrap_or_else(|refusals| panic!("{refusals}"))
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    object
}

fn paths(errors: Vec<validate::FieldError>) -> Vec<String> {
    errors.into_iter().map(|error| error.path).collect()
}

fn spec(object: &Object) -> proto::v1::JobSpec {
    object::of::<Job>(object).unwrap().spec.clone().unwrap()
}

#[test]
fn restart_policy_must_be_never_or_on_failure() {
    for (policy, is_right) in [
        ("", false),
        ("restartPolicy: Always, ", false),
        ("restartPolicy: Never, ", true),
        ("restartPolicy: OnFailure, ", true),
    ] {
        let text = format!(
            "{{apiVersion: batch/v1, kind: Job, metadata: {{name: a}}, \
             spec: {{template: {{spec: {{{policy}containers: [{{name: a, image: a:1}}]}}}}}}}}"
        );
        match read::manifests("job.yaml", text.as_bytes()) {
            Ok(_) => assert!(is_right, "{policy}"),
            Err(refusals) => {
                let output = refusals.to_string();
                assert!(
                    !is_right && output.contains("spec.template.spec.restartPolicy: must be set for a Job"),
                    "{output}"
                );
            }
        }
    }
}

#[test]
fn parallelism_without_completions_is_a_work_queue() {
    for (fields, parallelism, completions) in [
        ("", 1, Some(1)),
        ("parallelism: 3, ", 3, None),
        ("completions: 3, ", 1, Some(3)),
        ("completions: 3, parallelism: 2, ", 2, Some(3)),
    ] {
        let mut object = job("a", &format!("{fields}{TEMPLATE}"));
        default::apply_defaults(&mut object);
        let spec = spec(&object);
        assert_eq!(
            (spec.parallelism, spec.completions),
            (Some(parallelism), completions),
            "{fields}"
        );
        assert_eq!(spec.backoff_limit, Some(6));
    }
}

#[test]
fn unsupported_job_fields_are_rejected() {
    let text = format!(
        "{{apiVersion: batch/v1, kind: Job, metadata: {{name: a}}, spec: {{scheduling: {{schedulingPolicy: {{}}}}, {TEMPLATE}}}}}"
    );
    let refused = read::manifests("job.yaml", text.as_bytes())
        .unwrap_err()
        .to_string();
    assert!(refused.contains("spec.scheduling"), "{refused}");
}

#[test]
fn managed_by_is_an_immutable_domain_prefixed_path() {
    let built_in = job(
        "a",
        &format!("managedBy: kubernetes.io/job-controller, {TEMPLATE}"),
    );
    assert_eq!(
        spec(&built_in).managed_by,
        "",
        "the default needs no schema level"
    );
    let external = job("a", &format!("managedBy: example.com/other, {TEMPLATE}"));
    assert_eq!(paths(validate::update(&built_in, &external)), ["spec.managedBy"]);
    for name in [
        "other",
        "a.io/",
        "/a",
        "A_/a",
        "a.io/a b",
        &format!("a.io/{}", "x".repeat(59)),
    ] {
        let mut invalid = object::into::<Job>(external.clone()).unwrap();
        invalid.spec.as_mut().unwrap().managed_by = name.to_owned();
        assert_eq!(
            paths(validate::object(&object::from(invalid))),
            ["spec.managedBy"],
            "{name}"
        );
    }
}

#[test]
fn resources_can_change_once_a_suspended_job_has_no_active_pod() {
    let resized = job(
        "a",
        &TEMPLATE.replace("a:1", "a:1, resources: {limits: {cpu: 1}}"),
    );
    for (suspend, active, is_allowed) in [(true, 0, true), (true, 1, false), (false, 0, false)] {
        let mut before = object::into::<Job>(job("a", &format!("suspend: {suspend}, {TEMPLATE}"))).unwrap();
        before.status = Some(JobStatus {
            active,
            start_time: Some(Timestamp::default()),
            conditions: vec![Condition {
                r#type: "Suspended".to_owned(),
                status: "True".to_owned(),
                ..Condition::default()
            }],
            ..JobStatus::default()
        });
        assert_eq!(
            validate::update(&object::from(before), &resized).is_empty(),
            is_allowed
        );
    }
}

#[test]
fn template_and_completions_are_immutable() {
    let before = job("a", &format!("completions: 2, {TEMPLATE}"));
    let other = TEMPLATE.replace("a:1", "a:2");
    let changed = validate::update(&before, &job("a", &format!("completions: 3, {other}")));
    assert!(
        changed
            .iter()
            .all(|error| error.message.contains("ctl delete job/a")),
        "{changed:?}"
    );
    assert_eq!(paths(changed), ["spec.completions", "spec.template"]);
    let tuned = "parallelism: 2, completions: 2, backoffLimit: 1, suspend: true, ttlSecondsAfterFinished: 5";
    assert_eq!(
        validate::update(&before, &job("a", &format!("{tuned}, {TEMPLATE}"))),
        []
    );
}

#[test]
fn table_and_progress_reflect_job_status() {
    let output = |spec: &str, status: JobStatus| {
        let mut object = job("a", &format!("{spec}{TEMPLATE}"));
        if let Some(proto::v1::object::Object::Job(job)) = &mut object.object {
            job.status = Some(status);
        }
        let row = object::table_row(&object, 100);
        let cells = row[1..4].iter().map(|cell| cell.text.clone()).collect::<Vec<_>>();
        (cells.join(" "), object::progress(&object, 100))
    };
    let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
    let ended = |name: &str| JobStatus {
        succeeded: 1,
        start_time: at(10),
        conditions: vec![Condition {
            r#type: name.to_owned(),
            status: "True".to_owned(),
            reason: "Why".to_owned(),
            message: "so".to_owned(),
            last_transition_time: at(40),
            ..Condition::default()
        }],
        ..JobStatus::default()
    };
    let runs = JobStatus {
        start_time: at(90),
        ..JobStatus::default()
    };
    let waits = Progress::Waiting("job/a: 0/3 pods have succeeded".to_owned());
    assert_eq!(
        output("completions: 3, ", runs.clone()),
        ("Running 0/3 10s".to_owned(), waits)
    );
    assert_eq!(output("parallelism: 3, ", runs).0, "Running 0/1 of 3 10s");
    let complete = JobStatus {
        completion_time: at(30),
        ..ended("Complete")
    };
    assert_eq!(
        output("", complete),
        ("Complete 1/1 20s".to_owned(), Progress::Reached)
    );
    let failed = Progress::Failed("Why: so".to_owned());
    assert_eq!(output("", ended("Failed")), ("Failed 1/1 30s".to_owned(), failed));
}
