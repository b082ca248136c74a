//! Finished pods cost the agent almost no memory, and their logs stay readable.

use tests::cluster::string_at;
use tests::{Cluster, can_run, is_optimized, kernel, wait_for};

use super::{TIMEOUT, TOOLS};

/// Enough pods to fill the ledger's page cache and to use every pod address once. Neither cost grows any further.
const WARM_UP_PODS: u64 = 260;
const MEASURED_PODS: u64 = 300;
/// The size of both Jobs with unoptimized programs, whose memory is not limited.
const UNOPTIMIZED_PODS: u64 = 20;
const KIB_PER_POD_MAX: u64 = 5;

fn run_job(cluster: &Cluster, name: &str, completions: u64) {
    cluster.apply(&format!(
        "{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}}}, spec: {{completions: {completions}, parallelism: 4, \
         template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{restartPolicy: Never, \
         containers: [{{name: main, image: 'hello:1', command: [echo, done]}}]}}}}}}}}\n"
    ));
    wait_for("the Job's completion", 5 * TIMEOUT, || {
        (cluster.get(&format!("job/{name}"))["status"]["succeeded"] == completions).then_some(())
    });
}

fn agent_kib(cluster: &Cluster) -> u64 {
    let status = kernel::status(cluster.process("node-1").pid);
    let kib = status["RssAnon"].split_whitespace().next();
    kib.and_then(|kib| kib.parse().ok()).expect("RssAnon")
}

#[test]
fn a_finished_pod_costs_the_agent_at_most_5_kib_and_keeps_its_logs() {
    if !can_run(
        "a_finished_pod_costs_the_agent_at_most_5_kib_and_keeps_its_logs",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let (warm_up, measured) = match is_optimized() {
        true => (WARM_UP_PODS, MEASURED_PODS),
        false => (UNOPTIMIZED_PODS, UNOPTIMIZED_PODS),
    };
    run_job(&cluster, "warm-up", warm_up);
    let before = agent_kib(&cluster);
    run_job(&cluster, "measured", measured);
    let growth = agent_kib(&cluster).saturating_sub(before);
    println!("{growth} KiB for {measured} pods");
    assert!(
        !is_optimized() || growth <= KIB_PER_POD_MAX * measured,
        "{growth} KiB for {measured} pods"
    );

    let pod = cluster.list("pods", "app=warm-up").remove(0);
    let name = string_at(&pod, "/metadata/name");
    assert_eq!(cluster.ctl_ok(&["logs", &name]), "done\n");
    cluster.kill("node-1");
    cluster.bring_up();
    wait_for("the logs after the agent's restart", TIMEOUT, || {
        (cluster.ctl(&["logs", "-f", &name]).stdout == "done\n").then_some(())
    });
    assert_eq!(cluster.get(&format!("pod/{name}"))["status"], pod["status"]);
    cluster.ctl_ok(&["delete", "job/warm-up"]);
    wait_for("the deletion of the Job's pods", TIMEOUT, || {
        cluster.list("pods", "app=warm-up").is_empty().then_some(())
    });
}
