//! Pod usage flows from cgroups to `ctl top` and to a HorizontalPodAutoscaler.

use std::time::Duration;

use tests::{Cluster, can_run, wait_for};

/// The time limit for scaling. The autoscaler ignores a pod's CPU usage for its first 30 s. Nodes measure and the leader reconciles every
/// 15 s.
const SCALE_TIMEOUT: Duration = Duration::from_secs(150);

/// A pod that uses its whole CPU limit, which is twice its request.
const BUSY_DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: busy}
spec:
  selector: {matchLabels: {app: busy}}
  template:
    metadata: {labels: {app: busy}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: hello:1
          command: [sh, -c, 'while :; do :; done']
          resources: {requests: {cpu: 25m}, limits: {cpu: 50m}}
";

#[test]
fn hpa_scales_busy_deployment_to_max_and_top_shows_usage() {
    if !can_run(
        "hpa_scales_busy_deployment_to_max_and_top_shows_usage",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(BUSY_DEPLOYMENT);
    cluster.ctl_ok(&["autoscale", "deployment", "busy", "--max", "3", "--cpu", "10%"]);

    let row = wait_for("the pod's metrics", SCALE_TIMEOUT, || {
        let top = cluster.ctl(&["top", "pods", "--no-headers"]);
        (top.code == 0).then_some(top.stdout)
    });
    let words: Vec<&str> = row.split_whitespace().collect();
    let millis = words[1].strip_suffix('m').and_then(|number| number.parse().ok());
    // The usage can be below the limit on a busy machine.
    assert!(
        words[0].starts_with("busy-") && matches!(millis, Some(1..=75_u32)),
        "{row}"
    );

    cluster.wait_all_ready("app=busy", 3, SCALE_TIMEOUT);
    assert_eq!(cluster.get("deployment/busy")["spec"]["replicas"], 3);
    let status = &cluster.get("hpa/busy")["status"];
    assert_eq!(status["desiredReplicas"], 3, "{status}");
}
