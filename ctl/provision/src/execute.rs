//! Executes a plan. The user may confirm it long after the observation, so disruptive steps check their preconditions again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::error::{self, ProvisionError};
use crate::facts::{HostFacts, Identity, Record};
use crate::file::{Host, InitSettings, Role};
use crate::observe::{
    BACKOFF, call_with_retries, list_members, list_nodes, list_packages, parse_json, retry,
};
use crate::plan::{Action, Step, check_volumes};
use crate::ssh::Session;
use crate::{Proposal, Provisioner, env_file, in_parallel};

const END_PODS_SCRIPT: &str = include_str!("../../../deploy/agent/end-pods");
/// The time for a service to become healthy, which includes the transfer of a snapshot to a new controller.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const DEFAULT_AGENT_HEALTH_ADDRESS: &str = "127.0.0.1:7481";

/// The verified packages of a plan.
#[derive(Default)]
struct Packages {
    names_by_host: BTreeMap<usize, Vec<String>>,
    contents: BTreeMap<String, Vec<u8>>,
}

impl Provisioner {
    /// Runs the steps, and stops after the first stage with a failure. `report` receives a line when a step starts and when it finishes,
    /// and the warnings of a join.
    pub async fn execute(&self, proposal: &Proposal, report: &dyn Fn(String)) -> Result<(), ProvisionError> {
        let packages = self.fetch_packages(proposal, report).await?;
        let run = async |step: &Step| {
            let executor = Executor {
                provisioner: self,
                session: &self.sessions[step.host],
                host: &self.file.hosts[step.host],
                facts: &proposal.facts.hosts[step.host],
                name: &step.subject,
                report,
            };
            report(format!("{step} ..."));
            let start = Instant::now();
            let result = executor.run(step, &packages).await;
            let outcome = if result.is_ok() { "done" } else { "FAILED" };
            report(format!("{step}: {outcome} after {} s", start.elapsed().as_secs()));
            result
        };
        for stage in &proposal.plan.stages {
            error::collect(in_parallel(stage.iter().map(&run)).await)?;
        }
        Ok(())
    }

    /// Runs before the first step, so that a damaged release changes no host.
    async fn fetch_packages(
        &self,
        proposal: &Proposal,
        report: &dyn Fn(String),
    ) -> Result<Packages, ProvisionError> {
        let mut packages = Packages::default();
        for step in proposal.plan.steps() {
            let Action::Install { roles, .. } = &step.action else {
                continue;
            };
            let names = list_packages(&self.sessions[step.host], roles).await?;
            for name in &names {
                if !packages.contents.contains_key(name) {
                    report(format!("fetching and verifying {name}"));
                    packages
                        .contents
                        .insert(name.clone(), self.release.fetch(name).await?);
                }
            }
            packages.names_by_host.insert(step.host, names);
        }
        Ok(packages)
    }
}

/// Runs one step on its host.
struct Executor<'a> {
    provisioner: &'a Provisioner,
    session: &'a Session,
    host: &'a Host,
    facts: &'a HostFacts,
    name: &'a str,
    report: &'a dyn Fn(String),
}

impl Executor<'_> {
    async fn run(&self, step: &Step, packages: &Packages) -> Result<(), ProvisionError> {
        let Provisioner { file, sessions, .. } = self.provisioner;
        match &step.action {
            Action::Install { roles, init } => {
                for name in &packages.names_by_host[&step.host] {
                    self.session.upload(name, &packages.contents[name]).await?;
                }
                // Installing from the tarball restarts the host's controller.
                if self.facts.service(Role::Controller).is_active && self.check_controller().await.is_ok() {
                    self.require_healthy_members().await?;
                }
                self.call(&["install", &Role::components(roles)]).await?;
                self.write_record(init.clone()).await
            }
            Action::Adopt { init } => self.write_record(init.clone()).await,
            Action::Initialize => self.initialize(&file.init).await,
            Action::Join { role, via } => self.join(*role, &sessions[*via]).await,
            Action::Start(role) => {
                // A busy controller can appear unreachable while the quorum depends on it.
                let is_running = *role == Role::Controller && self.facts.service(*role).is_active;
                if is_running && retry(async || self.check_controller().await).await.is_ok() {
                    return self.restart(*role, self.session).await;
                }
                self.call(&["restart", role.as_str(), &self.render_settings(*role).await?])
                    .await
            }
            Action::Await { role, via } => self.await_health(*role, &sessions[*via]).await,
            Action::Restart { role, via, .. } => self.restart(*role, &sessions[*via]).await,
            Action::CancelJoin | Action::RemoveMember => retry(async || self.remove_member().await).await,
            Action::Drain => {
                self.refuse_if_volumes().await?;
                self.call(&["drain", self.name]).await
            }
            Action::DeleteNode => {
                self.refuse_if_volumes().await?;
                self.call_api(&["ctl", "delete", "node", self.name, "--ignore-not-found"])
                    .await
            }
            Action::Retire(Role::Controller) => self.call(&["retire_controller"]).await,
            Action::Retire(Role::Agent) => self.call(&["retire_agent", END_PODS_SCRIPT]).await,
            Action::ApplyObjects => self.call_api(&["apply_objects", &file.manifests]).await,
            Action::ScheduleBackups => {
                let backups = file
                    .backups
                    .as_ref()
                    .expect("the planner schedules only configured backups");
                let [schedule, script, key, environment] = &backups.arguments();
                self.call(&[
                    "schedule_backups",
                    schedule,
                    script,
                    key,
                    environment,
                    &backups.fingerprint(),
                ])
                .await
            }
            Action::UnscheduleBackups => self.call(&["unschedule_backups"]).await,
            Action::WriteContexts => {
                let contexts = &self.provisioner.contexts;
                contexts.write(
                    &file.name,
                    &call_with_retries(self.session, &["issue_context", &contexts.user]).await?,
                )
            }
        }
    }

    async fn call(&self, words: &[&str]) -> Result<(), ProvisionError> {
        self.session.call(words).await.map(drop)
    }

    async fn call_api(&self, words: &[&str]) -> Result<(), ProvisionError> {
        call_with_retries(self.session, words).await.map(drop)
    }

    async fn write_record(&self, init: Option<InitSettings>) -> Result<(), ProvisionError> {
        let record = Record {
            name: self.provisioner.file.name.clone(),
            init,
            packages: self.facts.packages.clone(),
            programs: self.session.call(&["programs"]).await?,
        };
        self.call(&["record", &format!("{:#}\n", serde_json::json!(record))])
            .await
    }

    /// Returns the new environment file, after checking that the installed program knows the settings.
    async fn render_settings(&self, role: Role) -> Result<String, ProvisionError> {
        let old = &self.facts.service(role).env_file;
        let Some(settings) = self.host.roles.get(&role) else {
            return Ok(old.clone());
        };
        if !settings.is_empty() {
            let names = settings.keys().map(String::as_str);
            self.call(&Vec::from_iter(
                ["check_settings", role.as_str()].into_iter().chain(names),
            ))
            .await?;
        }
        Ok(env_file::render(old, settings))
    }

    /// Prepares the host for `init` or `join`, and returns the flags that identify it.
    async fn prepare(&self, role: Role) -> Result<Vec<String>, ProvisionError> {
        self.call(&["configure", role.as_str(), &self.render_settings(role).await?])
            .await?;
        let mut flags = vec![format!("--name={}", self.name)];
        if role == Role::Controller {
            self.call(&["prepare_controller"]).await?;
            flags.extend(self.host.address.map(|address| format!("--address={address}")));
        }
        Ok(flags)
    }

    async fn initialize(&self, init: &InitSettings) -> Result<(), ProvisionError> {
        let mut words = vec![
            "init".to_owned(),
            format!("--pod-cidr={}", init.pod_cidr),
            format!("--service-cidr={}", init.service_cidr),
            format!("--cluster-domain={}", init.cluster_domain),
            format!("--lease-ms={}", init.lease_ms),
        ];
        words.extend(self.prepare(Role::Controller).await?);
        self.call(&Vec::from_iter(words.iter().map(String::as_str)))
            .await?;
        self.await_health(Role::Controller, self.session).await
    }

    async fn join(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        let flags = self.prepare(role).await?;
        let (operation, token_role) = match role {
            Role::Controller => ("join_controller", "member"),
            Role::Agent => ("join_agent", "node"),
        };
        let server: Identity = parse_json(via, "member.json", &via.call(&["identity"]).await?)?;
        let token = call_with_retries(
            via,
            &[
                "ctl",
                "token",
                "create",
                "--ttl=15m",
                "--role",
                token_role,
                "--name",
                self.name,
            ],
        )
        .await?;
        let mut words = vec![operation, &token, "--server", &server.address];
        words.extend(flags.iter().map(String::as_str));
        for warning in call_with_retries(self.session, &words).await?.lines() {
            if warning.starts_with("warning: ") || warning.starts_with("  -> ") {
                (self.report)(format!("{}: {warning}", self.name));
            }
        }
        self.await_health(role, via).await
    }

    /// Restores the previous settings if the service is not healthy with the new ones.
    async fn restart(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        let settings = self.render_settings(role).await?;
        if role == Role::Controller {
            self.require_healthy_members().await?;
        }
        let attempt = async {
            self.call(&["restart", role.as_str(), &settings]).await?;
            self.await_health(role, via).await
        };
        match attempt.await {
            Err(failure @ ProvisionError::Operation { .. }) => {
                let rollback = self
                    .call(&["restart", role.as_str(), &self.facts.service(role).env_file])
                    .await;
                let outcome = rollback.err().unwrap_or_else(|| {
                    self.session
                        .error(format!("the {role} runs with its previous settings again"))
                });
                Err(ProvisionError::Several(vec![failure, outcome]))
            }
            result => result,
        }
    }

    async fn require_healthy_members(&self) -> Result<(), ProvisionError> {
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

    async fn await_health(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        let (start, mut retries) = (Instant::now(), 0);
        loop {
            let result = match role {
                Role::Controller => self.check_controller().await,
                Role::Agent => self.check_agent(via).await,
            };
            let Err(ProvisionError::Operation { message, .. }) = &result else {
                return result;
            };
            if start.elapsed() > HEALTH_TIMEOUT {
                return Err(self.session.error(format!(
                    "{message}\nthe {role} is not healthy after {} s; check `journalctl -u bulkhead-{role}` and the firewall",
                    HEALTH_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(BACKOFF.delay(retries)).await;
            retries += 1;
        }
    }

    async fn check_controller(&self) -> Result<(), ProvisionError> {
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
        let text = env_file::render(
            &self.facts.service(Role::Agent).env_file,
            &self.host.roles[&Role::Agent],
        );
        let settings = env_file::effective_values(&text);
        let address = settings
            .get("BULKHEAD_METRICS_ADDRESS")
            .map_or(DEFAULT_AGENT_HEALTH_ADDRESS, String::as_str);
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        self.call(&["check_agent", host.trim_matches(['[', ']']), port])
            .await?;
        via.call(&[
            "ctl",
            "wait",
            &format!("node/{}", self.name),
            "--for=condition=Ready",
            "--timeout=10s",
        ])
        .await
        .map(drop)
    }

    /// The controller itself refuses a removal after which the responding voters would not be a quorum.
    async fn remove_member(&self) -> Result<(), ProvisionError> {
        match list_members(self.session)
            .await?
            .iter()
            .any(|member| member.name == self.name)
        {
            true => self.call(&["ctl", "cluster", "remove", "--", self.name]).await,
            false => Ok(()),
        }
    }

    async fn refuse_if_volumes(&self) -> Result<(), ProvisionError> {
        let nodes = retry(async || list_nodes(self.session).await).await?;
        let refusal = nodes
            .iter()
            .find(|node| node.name == self.name)
            .and_then(check_volumes);
        refusal.map_or(Ok(()), |refusal| Err(ProvisionError::refused(refusal)))
    }
}
