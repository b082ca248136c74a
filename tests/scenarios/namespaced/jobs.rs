//! The pods of failed Jobs stay available for inspection, and a CronJob can be triggered manually.

use tests::cluster::string_at;
use tests::{Cluster, can_run, patient_seconds};

use crate::jobs::{job, wait_for_job_end};

#[test]
fn failed_job_keeps_its_logs_and_cron_job_can_be_triggered() {
    let name = "failed_job_keeps_its_logs_and_cron_job_can_be_triggered";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(&job(
        "broken",
        "OnFailure",
        "backoffLimit: 1",
        "echo no such table; exit 3",
    ));
    cluster.apply(&job(
        "slow",
        "Never",
        // The container must start before the deadline.
        &format!("activeDeadlineSeconds: {}", patient_seconds(2)),
        "echo begun; sleep 3600",
    ));
    for (name, reason, last_line) in [
        ("broken", "BackoffLimitExceeded", "no such table"),
        ("slow", "DeadlineExceeded", "begun"),
    ] {
        assert_eq!(wait_for_job_end(&cluster, name), reason);
        assert_eq!(
            cluster.ctl_ok(&["logs", &format!("job/{name}")]).trim(),
            last_line
        );
        let pods = cluster.list("pods", &format!("job-name={name}"));
        let [pod] = &pods[..] else { panic!("{pods:?}") };
        assert_eq!(
            (string_at(pod, "/status/phase"), string_at(pod, "/status/reason")),
            ("Failed".into(), reason.into())
        );
        assert!(cluster.container_pids(pod).is_empty(), "{name} still runs");
    }

    // A suggested command is complete without the flags of the command that printed it.
    let context = cluster.ctl_ok(&["config", "current-context"]);
    let diagnosis = cluster.ctl_ok(&["--context", context.trim(), "why", "job/broken"]);
    let namespace = string_at(&cluster.get("job/broken"), "/metadata/namespace");
    let command = format!(
        "`ctl delete job/broken -n {namespace} --context {}`",
        context.trim()
    );
    assert!(diagnosis.contains(&command), "{diagnosis}");

    // Trigger the CronJob manually instead of waiting for its schedule.
    let dump = job("dump", "Never", "backoffLimit: 0", "echo dumped");
    let template: Vec<String> = dump.lines().skip(3).map(|line| format!("    {line}")).collect();
    cluster.apply(&format!(
        "apiVersion: batch/v1\nkind: CronJob\nmetadata: {{name: dump}}\nspec:\n  schedule: '30 2 * * *'\n  jobTemplate:\n{}\n",
        template.join("\n")
    ));
    cluster.ctl_ok(&["create", "job", "now", "--from", "cronjob/dump"]);
    assert_eq!(wait_for_job_end(&cluster, "now"), "CompletionsReached");
    assert_eq!(cluster.ctl_ok(&["logs", "job/now"]).trim(), "dumped");
}
