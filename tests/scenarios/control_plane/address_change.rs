//! A controller whose address has changed is found at the new address.

use std::process::Command;
use std::time::Duration;

use tests::{Cluster, can_run, wait_for};

#[test]
fn members_and_nodes_learn_a_controllers_new_address() {
    if !can_run(
        "members_and_nodes_learn_a_controllers_new_address",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(3, 1, &[]);
    // Move the leader. After its restart it does not know the new leader, and the new leader still uses its old address.
    let moved = cluster.leader();
    cluster.kill(&moved);
    let added = Command::new("ip")
        .args(["address", "add", "10.89.0.9/32", "dev", "lo"])
        .status()
        .expect("ip");
    assert!(added.success(), "{added}");
    // The moved controller listens only on the new address, so connections to the old one fail.
    let settings = [
        ("BULKHEAD_ADDRESS", "10.89.0.9"),
        ("BULKHEAD_LISTEN", "10.89.0.9"),
    ];
    let again = cluster.bring_up_with(&settings);
    assert_eq!(again.code, 0, "{}{}", again.stdout, again.stderr);
    wait_for("its new address", Duration::from_secs(60), || {
        let members = cluster.ctl_ok(&["cluster", "members"]);
        let line = members.lines().find(|line| line.contains(&moved))?;
        line.contains("10.89.0.9:").then_some(())
    });
    // The node's session continues with another controller, and the node still learns the new address.
    let identity = format!("/var/lib/bulkhead/{}/node-1/config/node.json", cluster.name);
    wait_for(
        "the node to learn the new address",
        Duration::from_secs(60),
        || {
            let identity = std::fs::read_to_string(&identity).ok()?;
            identity.contains("10.89.0.9:").then_some(())
        },
    );
    // After this kill, a quorum needs the moved controller.
    let mut others = ["controller-1", "controller-2", "controller-3"].into_iter();
    cluster.kill(others.find(|name| *name != moved).expect("another one"));
    cluster.apply("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: after\n");
}
