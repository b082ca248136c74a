//! Validation of CronJobs.

use crate::helpers::assert_single_error;

fn cron(name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: batch/v1, kind: CronJob, metadata: {{name: {name}}}, spec: {{{spec}, jobTemplate: {{spec: {{template: {{spec: \
         {{restartPolicy: Never, containers: [{{name: a, image: a:1}}]}}}}}}}}}}}}\n"
    )
}

#[test]
fn invalid_cron_job_fields_are_rejected() {
    let long = "a".repeat(53);
    for (name, spec, path, message) in [
        (
            "a",
            "schedule: '0 0 * *'",
            "spec.schedule",
            "must have five fields",
        ),
        (
            "a",
            "schedule: '@daily', timeZone: Mars",
            "spec.timeZone",
            "`Mars` is not a known time zone",
        ),
        (
            "a",
            "schedule: 'TZ=UTC 0 0 * * *'",
            "spec.schedule",
            "must not name a time zone",
        ),
        (
            "a",
            "schedule: '@daily', concurrencyPolicy: Never",
            "spec.concurrencyPolicy",
            "must be Allow",
        ),
        (
            "a",
            "schedule: '@daily', failedJobsHistoryLimit: -1",
            "spec.failedJobsHistoryLimit",
            "must be at least 0",
        ),
        (&long, "schedule: '@daily'", "metadata.name", "has 53 characters"),
    ] {
        assert_single_error(&cron(name, spec), path, message);
    }
}

#[test]
fn job_template_is_validated_like_a_job() {
    assert_single_error(
        "{apiVersion: batch/v1, kind: CronJob, metadata: {name: a}, spec: {schedule: '@daily', jobTemplate: {spec: {template: {spec: \
         {containers: [{name: a, image: a:1}]}}}}}}\n",
        "spec.jobTemplate.spec.template.spec.restartPolicy",
        "must be set for a Job",
    );
}
