//! Tests pods that start in the spare and pods that cannot use it, with the real runtime.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proto::v1::Pod;
use runtime::cgroup::Cgroup;

use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_exit, wait_for_status,
};
use crate::pod::{monitor, spare};

/// A script that prints a pod's view of its namespaces.
const INSPECT_SCRIPT: &str = "hostname; cat /proc/sys/net/ipv4/ping_group_range /proc/sys/net/ipv4/ip_unprivileged_port_start \
                    /sys/class/net/lo/flags; ls /sys/class/net; grep -E '^(Cap|Seccomp|NoNew|Sig[BI])' /proc/1/status; ls /proc/1/fd; \
                    stat -c '%N %A %u %g %t %T' /dev /dev/*; grep -E ' /(dev|sys)' /proc/1/mounts | sort; cat /proc/1/cgroup; nproc";

fn sleeper() -> Pod {
    pod("exec sleep 3600")
}

fn new_spare(fixture: &TestNode) -> i32 {
    let node = &fixture.node;
    spare::ensure_spare(&node.spares, &node.ledger, &node.settings, &node.layout).unwrap();
    fixture.node.spares.pid().unwrap()
}

/// Runs a pod until it is ready, then deletes it. Returns its monitor processes and the script's output.
async fn run_pod(fixture: &TestNode, pod: &Pod) -> (Vec<i32>, String) {
    let (sender, handle) = fixture.start(pod);
    let status = wait_for_status(&handle, "ready", is_ready).await;
    assert_eq!(status.container_statuses[0].restart_count, 0);
    let monitors = monitor::find_processes(&handle.container("").unwrap().monitor_dir).unwrap();
    let seen = exec_output(&handle, &["sh", "-c", INSPECT_SCRIPT]).await;
    delete(&sender, handle).await;
    (monitors, seen)
}

#[test]
fn pod_in_the_spare_has_the_same_environment_as_other_pods() {
    run_in_netns("a_pod_in_the_spare", |program| async move {
        let fixture = TestNode::new(program).await;
        let (_, cold) = run_pod(&fixture, &sleeper()).await;
        assert!(cold.starts_with("web\n"), "{cold}");
        let spare = new_spare(&fixture);
        assert!(
            cold.contains("Seccomp:\t2") && cold.contains("/dev/null crw-rw-rw- 0 0 1 3"),
            "{cold}"
        );
        let node = &fixture.node;
        let ahead = Cgroup::open(
            &node.layout,
            &node.settings.cgroup_parent.join("next.pod/next.container"),
        )
        .unwrap();
        assert_eq!(ahead.exists(), !node.layout.is_v2());
        assert_eq!(run_pod(&fixture, &sleeper()).await, (vec![spare], cold));
        assert!(!ahead.exists(), "the pod had them");
        fixture.assert_clean();
    });
}

#[test]
fn dead_or_unsuitable_spare_does_not_block_a_pod() {
    run_in_netns("a_spare_that_has_died", |program| async move {
        let fixture = TestNode::new(program).await;
        let dead = new_spare(&fixture);
        kill(Pid::from_raw(dead), Signal::SIGKILL).unwrap();
        wait_for_exit(dead).await;
        assert_ne!(run_pod(&fixture, &sleeper()).await.0, [dead]);

        let spare = new_spare(&fixture);
        let mut other = sleeper();
        other.spec.as_mut().unwrap().host_users = Some(true);
        assert_ne!(run_pod(&fixture, &other).await.0, [spare]);
        fixture.assert_clean();
        wait_for_exit(spare).await;
    });
}
