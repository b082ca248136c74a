//! Work that ends: what of it failed can be read afterwards, and each piece of it is done once.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::text;
use tests::{Cluster, can_run, machine, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
/// Pieces of one Job, of which every tenth fails.
const PIECES: usize = 20;
/// For each round that the chaos lane asks for.
const PIECES_A_ROUND: usize = 100;

fn job(name: &str, restart: &str, more: &str, script: &str) -> String {
    format!(
        "apiVersion: batch/v1
kind: Job
metadata: {{name: {name}}}
spec:
  {more}
  template:
    spec:
      restartPolicy: {restart}
      terminationGracePeriodSeconds: 1
      containers: [{{name: main, image: 'hello:1', command: [sh, -c, '{script}']}}]
"
    )
}

/// The reason why a Job has ended, once it has.
fn end(cluster: &Cluster, name: &str) -> String {
    wait_for("the end of the Job", 2 * MINUTE, || {
        let job = cluster.get(&format!("job/{name}"));
        let conditions = job["status"]["conditions"].as_array()?.clone();
        let is_end = |it: &&Value| ["Complete", "Failed"].contains(&it["type"].as_str().unwrap_or_default());
        let end = conditions.iter().find(is_end)?;
        Some(text(end, "/reason"))
    })
}

#[test]
fn a_failed_job_can_be_asked_why_and_a_cron_job_can_be_run_now() {
    let name = "a_failed_job_can_be_asked_why_and_a_cron_job_can_be_run_now";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&job(
        "broken",
        "OnFailure",
        "backoffLimit: 1",
        "echo no such table; exit 3",
    ));
    cluster.apply(&job(
        "slow",
        "Never",
        "activeDeadlineSeconds: 2",
        "echo begun; sleep 3600",
    ));
    for (name, reason, said) in [
        ("broken", "BackoffLimitExceeded", "no such table"),
        ("slow", "DeadlineExceeded", "begun"),
    ] {
        assert_eq!(end(&cluster, name), reason);
        assert_eq!(cluster.ok(&["logs", &format!("job/{name}")]).trim(), said);
        let pods = cluster.list("pods", &format!("job-name={name}"));
        let [pod] = &pods[..] else { panic!("{pods:?}") };
        assert_eq!(
            (text(pod, "/status/phase"), text(pod, "/status/reason")),
            ("Failed".into(), reason.into())
        );
        assert!(cluster.first_processes(pod).is_empty(), "{name} still runs");
    }

    // Nobody waits for the night here.
    let dump = job("dump", "Never", "backoffLimit: 0", "echo dumped");
    let template: Vec<String> = dump.lines().skip(3).map(|line| format!("    {line}")).collect();
    cluster.apply(&format!(
        "apiVersion: batch/v1\nkind: CronJob\nmetadata: {{name: dump}}\nspec:\n  schedule: '30 2 * * *'\n  jobTemplate:\n{}\n",
        template.join("\n")
    ));
    cluster.ok(&["create", "job", "now", "--from", "cronjob/dump"]);
    assert_eq!(end(&cluster, "now"), "CompletionsReached");
    assert_eq!(cluster.ok(&["logs", "job/now"]).trim(), "dumped");
}

#[test]
fn each_piece_is_done_once_and_those_that_fail_hold_up_no_others() {
    let name = "each_piece_is_done_once_and_those_that_fail_hold_up_no_others";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let pieces = machine::chaos_rounds().map_or(PIECES, |rounds| PIECES_A_ROUND * rounds);
    let ran = cluster.manifest("ran", "");
    cluster.apply(&format!(
        "apiVersion: batch/v1
kind: Job
metadata: {{name: pieces}}
spec:
  completionMode: Indexed
  completions: {pieces}
  parallelism: 10
  backoffLimitPerIndex: 0
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: main
        image: hello:1
        command: [sh, -ec, 'echo $JOB_COMPLETION_INDEX >>/ran; test $((JOB_COMPLETION_INDEX % 10)) != 7']
        volumeMounts: [{{name: ran, mountPath: /ran}}]
      volumes: [{{name: ran, hostPath: {{path: {}, type: File}}}}]
",
        ran.display()
    ));
    let indexes = || -> Vec<usize> {
        let lines = std::fs::read_to_string(&ran).expect("what the pieces wrote");
        lines
            .lines()
            .map(|line| line.parse().expect("an index"))
            .collect()
    };
    // However many they are: it has to get on.
    for count in (0..=pieces).step_by(PIECES) {
        wait_for("more pieces", MINUTE, || (indexes().len() >= count).then_some(()));
    }
    assert_eq!(end(&cluster, "pieces"), "FailedIndexes");
    let status = &cluster.get("job/pieces")["status"];
    let failed: Vec<String> = (7..pieces).step_by(10).map(|index| index.to_string()).collect();
    assert_eq!(text(status, "/failedIndexes"), failed.join(","));
    assert_eq!(status["succeeded"], pieces - failed.len());
    assert_eq!(status["failed"], failed.len());
    let mut indexes = indexes();
    indexes.sort_unstable();
    assert_eq!(indexes, Vec::from_iter(0..pieces));

    // They have given back what they had of their nodes, and the next agents still know how they ended.
    for node in ["node-1", "node-2"] {
        let pods = format!("/run/bulkhead/{}/{node}/pods", cluster.name);
        wait_for("the files of finished pods to go", MINUTE, || {
            (std::fs::read_dir(&pods).expect("the pods' files").count() == 0).then_some(())
        });
        cluster.kill(node);
    }
    cluster.bring_up();
    cluster.apply(&job("next", "Never", "completions: 4", "true"));
    assert_eq!(end(&cluster, "next"), "CompletionsReached");
    let pods = cluster.list("pods", "job-name=pieces");
    let has_failed = |pod: &&Value| text(pod, "/status/phase") == "Failed";
    assert_eq!(
        (pods.len(), pods.iter().filter(has_failed).count()),
        (pieces, failed.len())
    );
    assert!(pods.iter().all(|pod| !text(pod, "/status/podIP").is_empty()));
    cluster.ok(&["logs", &text(&pods[0], "/metadata/name")]);
    assert_eq!(
        std::fs::read_to_string(&ran).expect("the pieces").lines().count(),
        pieces
    );
}
