//! Moves PostgreSQL between nodes while a client writes, and kills agents, nodes, controllers and `ctl` during each move.

use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, can_run, machine, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::wait_for_all_rows;
use super::{SeededRng, TIMEOUT, claim_data_dir, pod_field, volumes_root};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// The moves of each round in the chaos lane. `storage::moves` is the short variant for a regular run.
const MOVES_PER_ROUND: usize = 2;
/// A fixed seed makes the order of the faults reproducible.
const SEED: u64 = 0x5eed_1e55;
/// The steps in which a fault occurs, each with the longest delay from its start in milliseconds.
const STEPS: [(&str, u64); 3] = [("Copying", 1500), ("Finalizing", 50), ("Finalizing", 400)];

#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    SourceAgent,
    TargetAgent,
    /// The agent, the monitors and the containers.
    SourceNode,
    TargetNode,
    Controller,
    Ctl,
}

const VICTIMS: [Victim; 7] = [
    Victim::Leader,
    Victim::SourceAgent,
    Victim::TargetAgent,
    Victim::SourceNode,
    Victim::TargetNode,
    Victim::Controller,
    Victim::Ctl,
];

/// Returns the status of the only VolumeMove. It is null while the controllers have no leader.
fn move_status(cluster: &Cluster) -> Value {
    cluster.get("volumemoves")["items"][0]["status"].clone()
}

fn is_finished(status: &Value) -> bool {
    matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
}

fn stop_ctl(ctl: &mut Child) {
    ctl.kill()
        .and_then(|()| ctl.wait())
        .expect("ctl is a child process");
}

/// Runs one move with one fault, and returns its final status.
fn move_with_fault(cluster: &Cluster, rng: &mut SeededRng, victim: Victim) -> Value {
    let source = pod_field(cluster, "db-0", "/spec/nodeName");
    let others: Vec<&str> = NODES.into_iter().filter(|node| *node != source).collect();
    let target = others[rng.below(2) as usize];
    let (step, delay_ms_max) = STEPS[rng.below(STEPS.len() as u64) as usize];
    println!("{source} to {target}: kill {victim:?} in the step {step}");
    let mut command = cluster.command(&["volume", "move", "data-db-0", "--to", target]);
    let mut ctl = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("ctl");
    wait_for("the step", 2 * TIMEOUT, || {
        let status = move_status(cluster);
        (status["step"] == step || status["step"] == "Finalizing" || is_finished(&status)).then_some(())
    });
    std::thread::sleep(Duration::from_millis(rng.below(delay_ms_max))); // a random moment
    match victim {
        Victim::Leader => cluster.kill(&cluster.leader()),
        Victim::SourceAgent => cluster.kill(&source),
        Victim::TargetAgent => cluster.kill(target),
        Victim::SourceNode => cluster.kill_node(&source),
        Victim::TargetNode => cluster.kill_node(target),
        Victim::Controller => cluster.kill(&format!("controller-{}", 1 + rng.below(3))),
        Victim::Ctl => stop_ctl(&mut ctl),
    }
    wait_for("all processes to restart", TIMEOUT, || {
        (cluster.try_bring_up().code == 0).then_some(())
    });
    let status = wait_for("the move to finish", 3 * TIMEOUT, || {
        Some(move_status(cluster)).filter(is_finished)
    });
    stop_ctl(&mut ctl);
    println!("  {}", status["message"]);
    let expected = if status["phase"] == "Succeeded" {
        target
    } else {
        &source
    };
    wait_for("the pod to run beside its data", 2 * TIMEOUT, || {
        let pod = cluster.get("pod/db-0");
        (tests::cluster::is_ready(&pod) && string_at(&pod, "/spec/nodeName") == expected).then_some(())
    });
    wait_for("the move to be deleted", TIMEOUT, || {
        (cluster.ctl(&["delete", "volumemoves", "--all"]).code == 0).then_some(())
    });
    status
}

/// Counts the volume directories of all nodes, including temporary ones.
fn count_copies(cluster: &Cluster) -> usize {
    let roots = NODES
        .iter()
        .filter_map(|node| std::fs::read_dir(volumes_root(cluster, node)).ok());
    roots
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .count()
}

#[test]
fn postgres_loses_no_committed_row_when_it_is_moved_under_kills() {
    let name = "postgres_loses_no_committed_row_when_it_is_moved_under_kills";
    if !can_run(name, &["ip", "nft", "ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let moves = match (std::env::var("BULKHEAD_MOVES"), machine::chaos_rounds()) {
        (Ok(moves), _) => moves.parse().expect("BULKHEAD_MOVES is a number"),
        (Err(_), Some(rounds)) => MOVES_PER_ROUND * rounds,
        (Err(_), None) => {
            machine::skip(name, "runs only in the chaos lane, or with BULKHEAD_MOVES");
            return;
        }
    };
    let cluster = Cluster::up_with(3, 3, &[]);
    postgres::import_image(&cluster);
    cluster.apply(&postgres::stateful_set(1, 0));
    let writer = postgres::start_writer();
    writer.wait_for_progress("at first");
    let mut rng = SeededRng(SEED);
    let (mut succeeded, mut attempts) = (0, 0);
    while succeeded < moves {
        // A move may give up if a killed node returns slowly, but that must be the exception.
        assert!(
            attempts - succeeded <= 1 + moves / 4,
            "too many moves have failed"
        );
        let victim = match VICTIMS.get(attempts) {
            Some(victim) => *victim,
            None => VICTIMS[rng.below(VICTIMS.len() as u64) as usize],
        };
        attempts += 1;
        succeeded += usize::from(move_with_fault(&cluster, &mut rng, victim)["phase"] == "Succeeded");
        writer.wait_for_progress("after a move");
    }
    wait_for_all_rows("db-0", &writer.finish(), || postgres::rows(PRIMARY));
    assert!(
        !claim_data_dir(&cluster, "data-db-0").join("twice").exists(),
        "two containers used the volume concurrently"
    );
    wait_for("the old copies to be deleted", TIMEOUT, || {
        (count_copies(&cluster) == 1 && cluster.list("pv", "").len() == 1).then_some(())
    });
}
