//! The controller's CPU time for one completion of a Job that has 1,000 finished pods, and of the same Job with 10,000.
//!
//! The pods are real and share one node, so the time includes the API, Raft, the reconcilers and the agent's session.
//! `BULKHEAD_COMPLETIONS` replaces the 10,000.

use std::process::ExitCode;
use std::time::Duration;

use tests::{Cluster, can_run, kernel};

const MANY: u64 = 10_000;
/// The largest allowed ratio between the cost with all finished pods and the cost with a tenth of them.
const RATIO_MAX: f64 = 2.0;
/// Each query costs the controller a TLS handshake, so queries are rare.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// Queries in a row without a new completion, after which the Job counts as stuck.
const STALLED_MAX: u32 = 120;

fn main() -> ExitCode {
    if !can_run("completions", &["ip", "nft"]) {
        return ExitCode::SUCCESS;
    }
    let many = std::env::var("BULKHEAD_COMPLETIONS").map_or(MANY, |text| text.parse().expect("a number"));
    let (few, window) = (many / 10, many / 20);
    let cluster = Cluster::up(1, 1);
    cluster.apply(&format!(
        "{{apiVersion: batch/v1, kind: Job, metadata: {{name: work}}, spec: {{completions: {}, parallelism: 10, template: {{spec: \
         {{restartPolicy: Never, containers: [{{name: main, image: 'hello:1', command: ['true']}}]}}}}}}}}",
        2 * many
    ));
    let controller = cluster.process("controller-1").pid;
    let [among_few, among_many] = [few, many].map(|finished| {
        let first = wait_for_completions(&cluster, finished);
        let before = kernel::cpu_time(controller);
        let last = wait_for_completions(&cluster, first + window);
        let cost = (kernel::cpu_time(controller) - before).as_secs_f64() * 1e3 / (last - first) as f64;
        println!(
            "completions            one among {finished} finished pods: {cost:.2} ms of the controller's CPU"
        );
        cost
    });
    let ratio = among_many / among_few;
    let (verdict, code) = match ratio <= RATIO_MAX {
        true => ("", ExitCode::SUCCESS),
        false => (", MISSED", ExitCode::FAILURE),
    };
    println!("completions            ratio {ratio:.2} (budget {RATIO_MAX}{verdict})");
    code
}

/// Waits until at least `count` pods have succeeded, and returns their number.
fn wait_for_completions(cluster: &Cluster, count: u64) -> u64 {
    let (mut last, mut stalled) = (0, 0);
    loop {
        let succeeded = cluster.get("job/work")["status"]["succeeded"]
            .as_u64()
            .unwrap_or(0);
        if succeeded >= count {
            return succeeded;
        }
        stalled = if succeeded == last { stalled + 1 } else { 0 };
        assert!(
            stalled < STALLED_MAX,
            "the Job is stuck at {succeeded} completions"
        );
        last = succeeded;
        std::thread::sleep(QUERY_INTERVAL);
    }
}
