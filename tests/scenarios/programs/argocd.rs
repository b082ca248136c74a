//! Argo CD's application controller and repository server, which manage the namespace `shop` from a local Git repository.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tests::cluster::string_at;
use tests::tools::{install_conda_packages, run_checked};
use tests::{can_run, machine, timeout_flag};

use super::fixture::{Fixture, TOOLS, read_file, read_manifest};

const PACKAGE: &str = "argocd-3.4.3";
/// The workloads in `shop.yaml`. Each has one pod.
const WORKLOADS: [&str; 3] = ["deployment/web", "statefulset/store", "daemonset/agent"];
/// The pods exit if their release or their text has this value.
const BROKEN: &str = "broken";
const REFRESH: &str = "argocd.argoproj.io/refresh";

#[test]
fn argocd_syncs_heals_and_prunes_across_a_failover() {
    let Some(argo) = ArgoCd::start("argocd_syncs_heals_and_prunes_across_a_failover") else {
        return;
    };
    argo.check_self_healing();
    argo.check_config_rollout_and_pruning("one", "two");

    assert!(argo.fixture.kill_leader() > 0, "Argo CD was not connected");

    argo.check_self_healing();
    argo.check_config_rollout_and_pruning("two", "three");
}

#[test]
fn argocd_reports_rollbacks_across_a_failover() {
    let Some(argo) = ArgoCd::start("argocd_reports_rollbacks_across_a_failover") else {
        return;
    };
    // The built-in health checks, with a failed configuration and then a failed template.
    for (release, text) in [("v1", BROKEN), (BROKEN, "one")] {
        argo.deploy("v1", "one");
        argo.sync(release, text);
        argo.wait_for_rollback();
        argo.check_built_in_health("v1 one");
    }

    assert!(argo.fixture.kill_leader() > 0, "Argo CD was not connected");

    let checks = machine::root()
        .join("deploy/argocd/health.yaml")
        .display()
        .to_string();
    argo.fixture
        .ctl(&["patch", "configmap/argocd-cm", "--patch-file", &checks]);
    argo.wait_for_degraded("CrashLoop");
    argo.deploy("v2", "one");
    argo.pin_configuration("v2");
    argo.wait_for_pods("v2 one");
    argo.wait_for_degraded("configmap/settings");
}

struct ArgoCd {
    fixture: Fixture,
    repository: PathBuf,
}

impl ArgoCd {
    /// Starts Argo CD, and deploys the release `v1` with the text `one`. Returns `None` if the test is skipped.
    fn start(test: &str) -> Option<Self> {
        let packages = ["argocd-cli=3.4.3", "redis-server=8.8.0"];
        if !can_run(test, &[TOOLS, &["git"]].concat()) || !install_conda_packages(test, PACKAGE, &packages) {
            return None;
        }
        let fixture = Fixture::up("argocd", 1);
        let repository = fixture.cluster.directory().join("repository");
        std::fs::create_dir(&repository).expect("a directory");
        let manifest =
            read_manifest("argocd.yaml", PACKAGE).replace("$REPOSITORY", &repository.display().to_string());
        let argo = Self { fixture, repository };
        argo.git(&["init", "--initial-branch=main"]);
        argo.git(&["commit", "--allow-empty", "--message=Start"]);
        argo.fixture.cluster.apply(&manifest);
        argo.fixture.wait_ready("argocd");
        argo.fixture.cluster.apply(&read_file("argocd-application.yaml"));
        argo.deploy("v1", "one");
        Some(argo)
    }

    /// No refresh is requested and none is scheduled, so Argo CD can notice these changes only through its watches.
    fn check_self_healing(&self) {
        self.shop(&["scale", "deployment/web", "--replicas=0"]);
        self.shop(&["delete", "service/web", "--no-wait"]);
        self.fixture.wait_until("self-healing", || {
            self.fixture.get("shop", "deployment/web")["spec"]["replicas"] == 1 && self.exists("service/web")
        });
    }

    fn check_config_rollout_and_pruning(&self, old: &str, new: &str) {
        assert!(self.exists(&format!("configmap/only-{old}")));
        self.deploy("v1", new);
        assert!(!self.exists(&format!("configmap/only-{old}")));
        // Self-healing would hide a drift that the rollout had caused, but its sync operation would list the drifted resources.
        let status = &self.refresh()["status"];
        assert_eq!(status["sync"]["status"], "Synced", "{status:#}");
        let operation = &status["operationState"]["operation"]["sync"];
        assert!(
            operation.is_object() && operation["resources"].is_null(),
            "{status:#}"
        );
    }

    /// Commits the manifests, and waits until their pods run and the application is healthy.
    fn deploy(&self, release: &str, text: &str) {
        self.sync(release, text);
        self.wait_for_pods(&format!("{release} {text}"));
        for workload in WORKLOADS {
            self.shop(&["rollout", "status", workload, &timeout_flag(60)]);
        }
        self.fixture.wait_until("a healthy application", || {
            self.application()["status"]["health"]["status"] == "Healthy"
        });
    }

    /// Commits the manifests, and waits until Argo CD has applied that commit.
    fn sync(&self, release: &str, text: &str) {
        let manifests = read_file("shop.yaml")
            .replace("$RELEASE", release)
            .replace("$VALUE", text);
        std::fs::write(self.repository.join("shop.yaml"), manifests).expect("the manifests");
        self.git(&["add", "."]);
        self.git(&["commit", "--allow-empty", "--message=Change the shop"]);
        let commit = self.git(&["rev-parse", "HEAD"]);
        self.fixture
            .wait_until(&format!("the sync of {release} {text}"), || {
                let status = &self.application()["status"];
                if status["sync"]["revision"] != commit.trim() {
                    self.refresh();
                    return false;
                }
                status["sync"]["status"] == "Synced" && status["operationState"]["phase"] == "Succeeded"
            });
    }

    /// Changes the text from `one` to `two`, and undoes that rollout without a commit.
    fn pin_configuration(&self, release: &str) {
        self.deploy(release, "two");
        for workload in WORKLOADS {
            self.shop(&["rollout", "undo", workload]);
        }
    }

    fn wait_for_rollback(&self) {
        for workload in WORKLOADS {
            self.fixture
                .wait_until(&format!("the rollback of {workload}"), || {
                    let workload = self.fixture.get("shop", workload);
                    let mut conditions = workload["status"]["conditions"].as_array().into_iter().flatten();
                    conditions
                        .any(|condition| condition["type"] == "Stalled" && condition["status"] == "True")
                });
        }
    }

    /// Waits for the restored pods, which log `line`, and checks that Argo CD still reports no workload as healthy.
    fn check_built_in_health(&self, line: &str) {
        self.wait_for_pods(line);
        // Until the status counts the restored pods, Argo CD would report `Progressing` for that reason alone.
        for (workload, ready) in
            WORKLOADS
                .into_iter()
                .zip(["availableReplicas", "readyReplicas", "numberAvailable"])
        {
            self.fixture
                .wait_until(ready, || self.fixture.get("shop", workload)["status"][ready] == 1);
        }
        let application = self.refresh();
        let statuses = WORKLOADS.map(|workload| string_at(health(&application, workload), "/status"));
        assert_eq!(statuses, ["Degraded", "Progressing", "Progressing"]);
        assert_eq!(application["status"]["sync"]["status"], "Synced");
    }

    /// Waits until the application is in sync, but every workload is degraded with a message that contains `cause`.
    fn wait_for_degraded(&self, cause: &str) {
        self.fixture
            .wait_until(&format!("degraded workloads with `{cause}`"), || {
                let application = self.refresh();
                let is_degraded = |health: &Value| {
                    health["status"] == "Degraded" && string_at(health, "/message").contains(cause)
                };
                application["status"]["sync"]["status"] == "Synced"
                    && WORKLOADS
                        .iter()
                        .all(|workload| is_degraded(health(&application, workload)))
            });
    }

    fn wait_for_pods(&self, line: &str) {
        self.fixture.wait_for_logs("shop", WORKLOADS.len(), line);
    }

    /// Requests a comparison with the repository, as a Git webhook does, and returns the resulting application.
    fn refresh(&self) -> Value {
        self.fixture
            .ctl(&["annotate", "application/shop", &format!("{REFRESH}=normal")]);
        self.fixture.wait_until("the refresh", || {
            self.application()["metadata"]["annotations"][REFRESH].is_null()
        });
        self.application()
    }

    fn application(&self) -> Value {
        self.fixture.get("argocd", "application/shop")
    }

    fn exists(&self, target: &str) -> bool {
        !self.fixture.get("shop", target).is_null()
    }

    #[track_caller]
    fn shop(&self, args: &[&str]) {
        self.fixture.cluster.ctl_ok(&[&["-n", "shop"], args].concat());
    }

    #[track_caller]
    fn git(&self, args: &[&str]) -> String {
        let mut git = Command::new("git");
        git.env("GIT_CONFIG_GLOBAL", "/dev/null")
            .current_dir(&self.repository);
        run_checked(
            git.args(["-c", "user.name=Test", "-c", "user.email=test@example.com"])
                .args(args),
        )
    }
}

impl Drop for ArgoCd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let output = self
                .fixture
                .cluster
                .ctl(&["-n", "argocd", "get", "application/shop", "-o", "yaml"]);
            eprintln!("--- the application\n{}{}", output.stdout, output.stderr);
        }
    }
}

/// Returns the health that Argo CD reports for `KIND/NAME`, or null.
fn health<'a>(application: &'a Value, workload: &str) -> &'a Value {
    let name = |resource: &Value| {
        format!(
            "{}/{}",
            string_at(resource, "/kind"),
            string_at(resource, "/name")
        )
    };
    let mut resources = application["status"]["resources"]
        .as_array()
        .into_iter()
        .flatten();
    let found = resources.find(|resource| name(resource).eq_ignore_ascii_case(workload));
    found.map_or(&Value::Null, |resource| &resource["health"])
}
