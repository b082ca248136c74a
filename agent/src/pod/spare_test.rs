//! Tests pods that start in the spare and pods that cannot use it, with the real runtime.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proto::v1::Pod;
use runtime::cgroup::Cgroup;

use super::real_test::{Ground, PATIENCE, delete, in_own_network, is_ready, output, pod, until};
use super::{monitor, spare};

/// A script that prints a pod's view of its namespaces.
const LOOK: &str = "hostname; cat /proc/sys/net/ipv4/ping_group_range /proc/sys/net/ipv4/ip_unprivileged_port_start \
                    /sys/class/net/lo/flags; ls /sys/class/net; grep -E '^(Cap|Seccomp|NoNew|Sig[BI])' /proc/1/status; ls /proc/1/fd; \
                    stat -c '%N %A %u %g %t %T' /dev /dev/*; grep -E ' /(dev|sys)' /proc/1/mounts | sort; cat /proc/1/cgroup; nproc";

fn sleeper() -> Pod {
    pod("exec sleep 3600")
}

fn new_spare(ground: &Ground) -> i32 {
    let node = &ground.node;
    spare::renew(&node.spares, &node.ledger, &node.settings, &node.layout).unwrap();
    ground.node.spares.pid().unwrap()
}

/// Runs a pod until it is ready, then deletes it. Returns its monitor processes and the script's output.
async fn life(ground: &Ground, pod: &Pod) -> (Vec<i32>, String) {
    let (sender, handle) = ground.start(pod);
    let status = until(&handle, "ready", is_ready).await;
    assert_eq!(status.container_statuses[0].restart_count, 0);
    let monitors = monitor::processes(&handle.container("").unwrap().monitor_dir).unwrap();
    let seen = output(&handle, &["sh", "-c", LOOK]).await;
    delete(&sender, handle).await;
    (monitors, seen)
}

async fn ended(pid: i32) {
    let deadline = Instant::now() + PATIENCE;
    while fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z ")) {
        assert!(Instant::now() < deadline, "{pid} goes on");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn a_pod_in_the_spare_finds_what_any_other_does() {
    in_own_network("a_pod_in_the_spare", |program| async move {
        let ground = Ground::new(program).await;
        let (_, cold) = life(&ground, &sleeper()).await;
        assert!(cold.starts_with("web\n"), "{cold}");
        let spare = new_spare(&ground);
        assert!(
            cold.contains("Seccomp:\t2") && cold.contains("/dev/null crw-rw-rw- 0 0 1 3"),
            "{cold}"
        );
        let node = &ground.node;
        let ahead = Cgroup::open(
            &node.layout,
            &node.settings.cgroup_parent.join("next.pod/next.container"),
        )
        .unwrap();
        assert_eq!(ahead.exists(), !node.layout.is_v2());
        assert_eq!(life(&ground, &sleeper()).await, (vec![spare], cold));
        assert!(!ahead.exists(), "the pod had them");
        ground.end();
    });
}

#[test]
fn a_spare_that_has_died_or_does_not_suit_keeps_no_pod_from_starting() {
    in_own_network("a_spare_that_has_died", |program| async move {
        let ground = Ground::new(program).await;
        let dead = new_spare(&ground);
        kill(Pid::from_raw(dead), Signal::SIGKILL).unwrap();
        ended(dead).await;
        assert_ne!(life(&ground, &sleeper()).await.0, [dead]);

        let spare = new_spare(&ground);
        let mut other = sleeper();
        other.spec.as_mut().unwrap().host_users = Some(true);
        assert_ne!(life(&ground, &other).await.0, [spare]);
        ground.end();
        ended(spare).await;
    });
}
