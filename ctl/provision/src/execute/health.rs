//! The health checks between steps.

use std::collections::BTreeSet;
use std::time::{Instant, UNIX_EPOCH};

use model::status::node_problems::{MEMORY_CGROUP_UNAVAILABLE, NETWORK_DEGRADED};
use serde_json::Value;

use super::Executor;
use crate::error::ProvisionError;
use crate::file::Role;
use crate::observe::{BACKOFF, call_with_retries, is_ready, items, list_members, parse_json, retry, text};
use crate::release::sha256;
use crate::ssh::Session;
use crate::{env_file, test_pod};

const DEFAULT_AGENT_HEALTH_ADDRESS: &str = "127.0.0.1:7481";
const SKIP_ADVICE: &str = "if the release is not the cause, pass --skip-pod-checks";

/// Pairs of a namespace and a name.
type PodNames = BTreeSet<(String, String)>;

impl Executor<'_> {
    /// Repeats a check until it passes. `watched` is a service with its tolerated number of restarts; one more fails at once.
    pub(super) async fn poll<T>(
        &self,
        goal: &str,
        watched: Option<(Role, u32)>,
        check: impl AsyncFn() -> Result<T, ProvisionError>,
    ) -> Result<T, ProvisionError> {
        let (start, timeout, mut retries) = (Instant::now(), self.options.health_timeout, 0);
        loop {
            let result = check().await;
            if let Some((role, restarts)) = watched {
                self.read_uptime(role, restarts).await?;
            }
            let Err(ProvisionError::Operation { message, .. }) = &result else {
                return result;
            };
            if start.elapsed() > timeout {
                return Err(self.session.error(format!(
                    "{message}\nwaited {} s for {goal}; check `journalctl -u 'bulkhead-*'` and the firewall",
                    timeout.as_secs()
                )));
            }
            tokio::time::sleep(BACKOFF.delay(retries)).await;
            retries += 1;
        }
    }

    pub(super) async fn await_health(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        self.poll(&format!("a healthy {role}"), None, async || {
            self.check_service(role, via).await
        })
        .await
    }

    /// Waits until a service works with its new settings. A node is Ready before its network is set up, so it must also run a pod,
    /// unless it could not run one before the change.
    pub(super) async fn verify_settings(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        self.await_health(role, via).await?;
        if role == Role::Controller
            || self.had_problem(|name| blocks_test_pod(name) || name.ends_with("Pressure"))
        {
            return Ok(());
        }
        match self.run_test_pod(via, u32::MAX).await {
            Err(ProvisionError::Operation { message, .. }) => Err(self.session.error(format!(
                "{message}\nrepair the node or its settings, or pass --skip-pod-checks"
            ))),
            result => result,
        }
    }

    /// Waits until the service is healthy after running for the settle time.
    pub(super) async fn await_stability(&self, role: Role, restarts: u32) -> Result<(), ProvisionError> {
        let (start, settle_time, mut retries) = (Instant::now(), self.options.settle_time, 0);
        while self.read_uptime(role, restarts).await? < settle_time.as_secs() && start.elapsed() < settle_time
        {
            tokio::time::sleep(BACKOFF.delay(retries)).await;
            retries += 1;
        }
        let check = async || self.check_service(role, self.api()).await;
        self.poll(&format!("a healthy {role}"), Some((role, restarts)), check)
            .await
    }

    pub(super) async fn run_test_pod(&self, api: &Session, restarts: u32) -> Result<(), ProvisionError> {
        if self.options.skips_pods {
            (self.report)(format!("{}: the test pod is skipped", self.name));
            return Ok(());
        }
        let (node, machine) = (self.service_name(Role::Agent), &self.facts.machine);
        let program = test_pod::program(machine)
            .ok_or_else(|| self.session.error(format!("there is no test pod for {machine}")))?;
        let program = String::from_iter(program.iter().map(|byte| format!("\\x{byte:02x}")));
        // The name is new each time, because a broken agent may not complete the deletion of its pod.
        let label = &sha256(node.as_bytes())[..12];
        let name = format!(
            "upgrade-test-{label}-{}",
            UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()
        );
        let (namespace, watched) = (
            format!("--namespace={}", test_pod::NAMESPACE),
            Some((Role::Agent, restarts)),
        );
        let describe = |status: &Value| {
            let details = [&status["message"], &status["containerStatuses"][0]["state"]];
            let details = Vec::from_iter(details.iter().filter(|it| !it.is_null()).map(|it| it.to_string()));
            self.session.error(format!(
                "the test pod is {}: {}",
                text(&status["phase"]),
                details.join(" ")
            ))
        };
        let finish = async || {
            let pod: Value = parse_json(
                api,
                "the test pod",
                &api.call(&["ctl", "get", "pod", &name, &namespace, "-o", "json"])
                    .await?,
            )?;
            match text(&pod["status"]["phase"]) {
                "Succeeded" => Ok(Ok(())),
                "Failed" => Ok(Err(describe(&pod["status"]))),
                _ => match self.find_new_fault(api).await? {
                    Some(fault) => Ok(Err(self
                        .session
                        .error(format!("the test pod is blocked: {fault}")))),
                    None => Err(describe(&pod["status"])),
                },
            }
        };
        let import = async || {
            api.call(&["import_program", node, test_pod::IMAGE, &program])
                .await
        };
        self.poll("the import of an image", watched, import).await?;
        call_with_retries(api, &["apply_objects", &test_pod::manifest(&name, label, node)]).await?;
        let result = self.poll("the test pod", watched, finish).await.flatten();
        // The selector also matches the pods of interrupted runs.
        let selector = format!("--selector={}={label}", test_pod::LABEL);
        let deletion = call_with_retries(
            api,
            &[
                "ctl",
                "delete",
                "pods",
                &namespace,
                &selector,
                "--no-wait",
                "--ignore-not-found",
            ],
        )
        .await;
        // The pod's own error takes precedence, because it decides whether the change is reverted.
        if let (Err(_), Err(error)) = (&result, &deletion) {
            (self.report)(format!(
                "{error}; the test pod remains until this node runs another"
            ));
        }
        result.and(deletion.map(drop))
    }

    /// Waits while the agent's own probes report a fault of the pod network.
    pub(super) async fn await_network(&self, restarts: u32) -> Result<(), ProvisionError> {
        if self.options.skips_pods {
            return Ok(());
        }
        let check = async || {
            let node = self.read_node(self.api()).await?;
            let fault = items(&node["status"]["conditions"])
                .find(|it| it["type"] == NETWORK_DEGRADED && it["status"] == "True");
            fault.map_or(Ok(()), |fault| {
                Err(self
                    .session
                    .error(format!("{}; {SKIP_ADVICE}", text(&fault["message"]))))
            })
        };
        self.poll("the pod network", Some((Role::Agent, restarts)), check)
            .await
    }

    /// Waits until these pods are ready again, unless they have completed or were deleted.
    pub(super) async fn await_pods(&self, pods: &PodNames) -> Result<(), ProvisionError> {
        let check = async || {
            let unready = self.list_pods(false).await?;
            let Some((namespace, name)) = unready.intersection(pods).next() else {
                return Ok(());
            };
            let advice = format!("if the release is not the cause, pass --ignore-namespace={namespace}");
            Err(self
                .session
                .error(format!("pod {namespace}/{name} is no longer ready; {advice}")))
        };
        self.poll("the node's pods", Some((Role::Agent, 0)), check).await
    }

    /// Returns the node's long-running pods with this readiness.
    pub(super) async fn list_pods(&self, readiness: bool) -> Result<PodNames, ProvisionError> {
        if self.options.skips_pods {
            return Ok(BTreeSet::new());
        }
        let selector = format!(
            "--field-selector=spec.nodeName={}",
            self.service_name(Role::Agent)
        );
        let output = self
            .api()
            .call(&["ctl", "get", "pods", "-A", &selector, "-o", "json"])
            .await?;
        let list: Value = parse_json(self.api(), "the list of pods", &output)?;
        Ok(select_pods(&list, readiness, &self.options.ignored_namespaces))
    }

    pub(super) async fn require_healthy_members(&self) -> Result<(), ProvisionError> {
        retry(async || {
            match list_members(self.session)
                .await?
                .iter()
                .find(|member| !member.is_voting())
            {
                Some(member) => Err(self.session.error(format!(
                    "a restart could lose the quorum, because controller {} is not healthy",
                    member.name
                ))),
                None => Ok(()),
            }
        })
        .await
    }

    pub(super) async fn check_controller(&self) -> Result<(), ProvisionError> {
        match list_members(self.session)
            .await?
            .iter()
            .any(|member| member.name == self.name && member.is_voting())
        {
            true => Ok(()),
            false => Err(self.session.error("the controller is not a voting member")),
        }
    }

    /// A node stays Ready until its lease expires, so the agent's own endpoint must confirm that the new process has a session.
    async fn check_agent(&self, via: &Session) -> Result<(), ProvisionError> {
        let settings = env_file::effective_values(&self.session.call(&["settings", "agent"]).await?);
        let address = settings
            .get("BULKHEAD_METRICS_ADDRESS")
            .map_or(DEFAULT_AGENT_HEALTH_ADDRESS, String::as_str);
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        self.call(&["check_agent", host.trim_matches(['[', ']']), port])
            .await?;
        via.call(&[
            "ctl",
            "wait",
            &format!("node/{}", self.service_name(Role::Agent)),
            "--for=condition=Ready",
            "--timeout=10s",
        ])
        .await
        .map(drop)
    }

    async fn read_node(&self, api: &Session) -> Result<Value, ProvisionError> {
        let output = api
            .call(&["ctl", "get", "node", self.service_name(Role::Agent), "-o", "json"])
            .await?;
        parse_json(api, "the node", &output)
    }

    /// Returns the message of a condition that blocks the test pod. A condition that preceded the plan may be outdated, and is ignored.
    async fn find_new_fault(&self, api: &Session) -> Result<Option<String>, ProvisionError> {
        let node = self.read_node(api).await?;
        let fault = items(&node["status"]["conditions"]).find(|it| {
            it["status"] == "True"
                && blocks_test_pod(text(&it["type"]))
                && !self.had_problem(|name| it["type"] == name)
        });
        Ok(fault.map(|fault| text(&fault["message"]).to_owned()))
    }

    /// Whether the node had a matching condition when the plan was made.
    fn had_problem(&self, matches: impl Fn(&str) -> bool) -> bool {
        let mut nodes = self.all_facts.cluster.iter().flat_map(|cluster| &cluster.nodes);
        nodes.any(|node| {
            node.name == self.service_name(Role::Agent) && node.problems.iter().any(|name| matches(name))
        })
    }

    async fn check_service(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        match role {
            Role::Controller => self.check_controller().await,
            Role::Agent => self.check_agent(via).await,
        }
    }

    async fn read_uptime(&self, role: Role, restarts: u32) -> Result<u64, ProvisionError> {
        parse_json(
            self.session,
            "the service's uptime",
            &self
                .session
                .call(&["uptime", role.as_str(), &restarts.to_string()])
                .await?,
        )
    }

    /// Returns the session for API calls. A plan without an observed cluster has steps only on controllers.
    pub(super) fn api(&self) -> &Session {
        self.all_facts.cluster.as_ref().map_or(self.session, |cluster| {
            &self.provisioner.sessions[cluster.observer]
        })
    }
}

/// The test pod has no memory limit.
fn blocks_test_pod(condition: &str) -> bool {
    condition.ends_with("Unavailable") && condition != MEMORY_CGROUP_UNAVAILABLE
}

fn select_pods(list: &Value, readiness: bool, ignored_namespaces: &[String]) -> PodNames {
    let pods = items(&list["items"]).filter(|pod| {
        is_ready(pod) == readiness
            && pod["metadata"]["deletionTimestamp"].is_null()
            && !matches!(text(&pod["spec"]["restartPolicy"]), "Never" | "OnFailure")
    });
    let field = |pod: &Value, key: &str| text(&pod["metadata"][key]).to_owned();
    pods.map(|pod| (field(pod, "namespace"), field(pod, "name")))
        .filter(|(namespace, _)| !ignored_namespaces.contains(namespace))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_terminating_pods_and_ignored_namespaces_do_not_fail_an_upgrade() {
        let list = serde_json::json!({ "items": [
            { "metadata": { "namespace": "a", "name": "web" } },
            { "metadata": { "namespace": "a", "name": "job" }, "spec": { "restartPolicy": "Never" } },
            { "metadata": { "namespace": "a", "name": "old", "deletionTimestamp": "2026-01-01T00:00:00Z" } },
            { "metadata": { "namespace": "b", "name": "web" } },
        ]});
        let unready = select_pods(&list, false, &["b".to_owned()]);
        assert_eq!(Vec::from_iter(unready), [("a".to_owned(), "web".to_owned())]);
    }
}
