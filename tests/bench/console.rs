//! Measures the web console with 10,000 pods: the time until its pod list is usable, against `kubectl get pods`, and the size of the first
//! page load. The pods stay pending, because this machine cannot run so many. `ctl/console/tests/bench.js` does the measuring.

use std::time::Duration;

use anyhow::ensure;
use tests::{Cluster, Release, browser, kernel, tools, wait_for};

const PODS: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(300);

fn main() -> anyhow::Result<()> {
    if !browser::can_run("console") || !Release::New.ensure_downloaded("console") {
        return Ok(());
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: many}}\nspec:\n  replicas: {PODS}\n  \
         selector: {{matchLabels: {{app: many}}}}\n  template:\n    metadata: {{labels: {{app: many}}}}\n    \
         spec: {{nodeSelector: {{size: none}}, containers: [{{name: main, image: 'hello:1'}}]}}\n"
    ));
    let pid = cluster.process("controller-1").pid;
    wait_for("all pods, and an idle controller", TIMEOUT, || {
        let is_idle = kernel::idle_cpu_percent(&[pid], Duration::from_secs(1))[0] < 5.0;
        (is_idle && cluster.ctl_ok(&["get", "pods"]).lines().count() == PODS + 1).then_some(())
    });
    let status = browser::command(&cluster, "bench.js")
        .arg(PODS.to_string())
        .arg(Release::New.programs().join("kubectl"))
        .env("KUBECONFIG", tools::kubeconfig(&cluster))
        .status()?;
    ensure!(status.success(), "bench.js: {status}");
    Ok(())
}
