//! Jobs and CronJobs: each index runs exactly once, also with restarts, garbage collection and clock jumps.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{run, string_at};
use tests::{Cluster, can_run, machine, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
/// The completions of the Indexed Job. Every tenth index fails.
const COMPLETIONS: usize = 20;
/// The completions for each round of the chaos lane.
const COMPLETIONS_PER_ROUND: usize = 100;

pub(crate) fn job(name: &str, restart: &str, more: &str, script: &str) -> String {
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

/// Waits until a Job is complete or has failed, and returns the condition's reason.
pub(crate) fn wait_for_job_end(cluster: &Cluster, name: &str) -> String {
    wait_for("the Job to finish", 2 * MINUTE, || {
        let job = cluster.get(&format!("job/{name}"));
        let conditions = job["status"]["conditions"].as_array()?.clone();
        let is_end = |it: &&Value| ["Complete", "Failed"].contains(&it["type"].as_str().unwrap_or_default());
        let end = conditions.iter().find(is_end)?;
        Some(string_at(end, "/reason"))
    })
}

#[test]
fn indexed_job_runs_each_index_once_despite_failed_indexes() {
    let name = "indexed_job_runs_each_index_once_despite_failed_indexes";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let pieces = machine::chaos_rounds().map_or(COMPLETIONS, |rounds| COMPLETIONS_PER_ROUND * rounds);
    let ran = cluster.write_file("ran", "");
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
        let lines = std::fs::read_to_string(&ran).expect("the file of executed indexes");
        lines
            .lines()
            .map(|line| line.parse().expect("an index"))
            .collect()
    };
    // Limit the time between steps of progress, because the total time depends on the number of completions.
    for count in (0..=pieces).step_by(COMPLETIONS) {
        wait_for("more completions", MINUTE, || {
            (indexes().len() >= count).then_some(())
        });
    }
    assert_eq!(wait_for_job_end(&cluster, "pieces"), "FailedIndexes");
    let status = &cluster.get("job/pieces")["status"];
    let failed: Vec<String> = (7..pieces).step_by(10).map(|index| index.to_string()).collect();
    assert_eq!(string_at(status, "/failedIndexes"), failed.join(","));
    assert_eq!(status["succeeded"], pieces - failed.len());
    assert_eq!(status["failed"], failed.len());
    let mut indexes = indexes();
    indexes.sort_unstable();
    assert_eq!(indexes, Vec::from_iter(0..pieces));

    // Finished pods release their node's resources, and their final status survives an agent restart.
    for node in ["node-1", "node-2"] {
        let pods = format!("/run/bulkhead/{}/{node}/pods", cluster.name);
        wait_for("the files of finished pods to be removed", MINUTE, || {
            (std::fs::read_dir(&pods).expect("the pods' files").count() == 0).then_some(())
        });
        cluster.kill(node);
    }
    cluster.bring_up();
    cluster.apply(&job("next", "Never", "completions: 4", "true"));
    assert_eq!(wait_for_job_end(&cluster, "next"), "CompletionsReached");
    let pods = cluster.list("pods", "job-name=pieces");
    let has_failed = |pod: &&Value| string_at(pod, "/status/phase") == "Failed";
    assert_eq!(
        (pods.len(), pods.iter().filter(has_failed).count()),
        (pieces, failed.len())
    );
    assert!(pods.iter().all(|pod| !string_at(pod, "/status/podIP").is_empty()));
    cluster.ctl_ok(&["logs", &string_at(&pods[0], "/metadata/name")]);
    assert_eq!(
        std::fs::read_to_string(&ran)
            .expect("the file of executed indexes")
            .lines()
            .count(),
        pieces
    );
}

#[test]
fn job_readopts_its_pod_and_counts_pods_that_the_garbage_collector_deletes() {
    let name = "job_readopts_its_pod_and_counts_pods_that_the_garbage_collector_deletes";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.stop("controller-1");
    let output = cluster.bring_up_with(&[("BULKHEAD_TERMINATED_POD_GC_THRESHOLD", "3")]);
    assert_eq!(output.code, 0, "{output:?}");
    cluster.apply(&job("long", "Never", "", "sleep 3600"));
    let pods = cluster.wait_all_ready("job-name=long", 1, MINUTE);
    let pod = format!("pod/{}", string_at(&pods[0], "/metadata/name"));
    cluster.ctl_ok(&[
        "patch",
        &pod,
        "--type",
        "merge",
        "-p",
        r#"{"metadata": {"ownerReferences": null}}"#,
    ]);
    wait_for("the pod's adoption", MINUTE / 4, || {
        (cluster.get(&pod)["metadata"]["ownerReferences"][0]["name"] == "long").then_some(())
    });
    assert_eq!(cluster.list("pods", "job-name=long").len(), 1);

    cluster.apply(&job("many", "Never", "completions: 12\n  parallelism: 4", "true"));
    assert_eq!(wait_for_job_end(&cluster, "many"), "CompletionsReached");
    wait_for("3 finished pods", MINUTE / 4, || {
        (cluster.list("pods", "job-name=many").len() == 3).then_some(())
    });
    let status = &cluster.get("job/many")["status"];
    assert_eq!(
        (
            status["succeeded"].as_u64(),
            status["failed"].as_u64().unwrap_or(0)
        ),
        (Some(12), 0)
    );
}

/// Puts a process's wall clock two days ahead while the file `$CLOCK_JUMP` exists. libfaketime cannot be used: it allocates memory in
/// `clock_gettime`, which the controller's allocator calls during its own initialization.
const CLOCK_SHIM: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *jump = clock == CLOCK_REALTIME ? getenv("CLOCK_JUMP") : NULL;
    if (result == 0 && jump && access(jump, F_OK) == 0) time->tv_sec += 2 * 86400;
    return result;
}
"#;

/// Restarts the controllers so that the clock of each jumps once the test's directory has a file with that controller's name.
fn preload_clock_shim(cluster: &Cluster) {
    let (source, library) = (
        cluster.write_file("clock.c", CLOCK_SHIM),
        cluster.directory().join("clock.so"),
    );
    let compiled = run(Command::new("gcc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]));
    assert_eq!(compiled.code, 0, "{compiled:?}");
    for name in ["controller-1", "controller-2", "controller-3"] {
        cluster.stop(name);
        let output = cluster.bring_up_with(&[
            ("LD_PRELOAD", &library.display().to_string()),
            (
                "CLOCK_JUMP",
                &cluster.directory().join(name).display().to_string(),
            ),
        ]);
        assert_eq!(output.code, 0, "{output:?}");
    }
}

#[test]
fn leader_whose_clock_jumps_ahead_loses_no_node_and_runs_nothing_early() {
    let name = "leader_whose_clock_jumps_ahead_loses_no_node_and_runs_nothing_early";
    if !can_run(name, &["ip", "nft", "gcc"]) {
        return;
    }
    let cluster = Cluster::up(3, 2);
    preload_clock_shim(&cluster);
    // The Job runs longer than a node's lease of 6 s. The clock jumps past the Job's deadline, the CronJob's next run and the expiry of the
    // nodes' certificates.
    let words = [
        "create",
        "cronjob",
        "daily",
        "--image",
        "hello:1",
        "--schedule",
        "@every 24h",
        "--",
        "true",
    ];
    cluster.ctl_ok(&words);
    cluster.apply(&job("witness", "Never", "activeDeadlineSeconds: 3600", "sleep 9"));
    cluster.wait_all_ready("job-name=witness", 1, MINUTE);
    let readiness = || -> Vec<Value> {
        let nodes = cluster.list("nodes", "");
        let conditions = nodes
            .iter()
            .flat_map(|node| node["status"]["conditions"].as_array())
            .flatten();
        conditions.filter(|it| it["type"] == "Ready").cloned().collect()
    };
    let before = readiness();
    let leader = cluster.leader();
    cluster.write_file(&leader, "");

    assert_eq!(wait_for_job_end(&cluster, "witness"), "CompletionsReached");
    assert_eq!(readiness(), before);
    assert_eq!(cluster.list("jobs", "").len(), 1, "the CronJob ran early");
    let path = format!("/var/log/bulkhead/{}/{leader}.log", cluster.name);
    wait_for("the warning about the clock", MINUTE / 4, || {
        let log = std::fs::read_to_string(&path).expect("the leader's log");
        log.contains("ignoring the wall clock").then_some(())
    });
}
