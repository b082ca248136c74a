//! Executes a plan. The user may confirm it long after the observation, so disruptive steps check their preconditions again.

mod health;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::error::{self, ProvisionError};
use crate::facts::{Facts, HostFacts, Identity, Record};
use crate::file::{Host, InitSettings, Role};
use crate::observe::{
    call_with_retries, check_settings, list_members, list_nodes, list_packages, observe, parse_json, retry,
};
use crate::plan::{self, Action, Sequel, Step, UpgradeAction, check_volumes};
use crate::ssh::Session;
use crate::{Proposal, Provisioner, env_file, in_parallel};

const END_PODS_SCRIPT: &str = include_str!("../../../deploy/agent/end-pods");
/// A rollback needs one plan to regain a lost quorum, and one to finish. A third allows for a controller that crashes in between.
const ROLLBACK_PLANS_MAX: usize = 3;

/// The parameters of the checks between steps.
#[derive(Default)]
pub struct CheckOptions {
    /// The time for a service to become healthy, which includes the transfer of a snapshot to a new controller.
    pub health_timeout: Duration,
    /// The time for which an upgraded service must run without a crash.
    pub settle_time: Duration,
    /// An upgrade continues despite the findings of the pre-upgrade check.
    pub accepts_changes: bool,
    /// No test pod runs, and an upgrade ignores the readiness of other pods.
    pub skips_pods: bool,
    /// An upgrade ignores the readiness of the pods in these namespaces, so that one tenant cannot keep it from succeeding.
    pub ignored_namespaces: Vec<String>,
}

/// The verified packages of a plan.
#[derive(Default)]
struct Packages {
    /// By host and list of components.
    names: BTreeMap<(usize, String), Vec<String>>,
    contents: BTreeMap<String, Vec<u8>>,
}

impl Provisioner {
    /// Runs the steps, and stops after the first stage with a failure. A failed upgrade is rolled back. `report` receives a line when a
    /// step starts and when it finishes, and the steps' warnings.
    pub async fn execute(
        &self,
        proposal: &Proposal,
        options: &CheckOptions,
        report: &dyn Fn(String),
    ) -> Result<(), ProvisionError> {
        let packages = self.fetch_packages(proposal, report).await?;
        let run = Run {
            provisioner: self,
            packages,
            options,
            report,
        };
        for (number, stage) in proposal.plan.stages.iter().enumerate() {
            let Err(failure) = run.run_stage(stage, &proposal.facts).await else {
                continue;
            };
            // A lost connection is no evidence against the release, and a rollback needs every host.
            if number >= proposal.plan.reversible_stages || failure.is_connection() {
                return Err(failure);
            }
            // The cause must be visible even if the rollback is interrupted.
            failure
                .to_string()
                .lines()
                .for_each(|line| report(line.to_owned()));
            let outcome = match run.roll_back(stage, &proposal.facts).await {
                Ok(()) => vec![failure, ProvisionError::RolledBack],
                Err(error) => vec![
                    failure,
                    ProvisionError::refused("the rollback is not complete:"),
                    error,
                ],
            };
            return Err(ProvisionError::Several(outcome));
        }
        match proposal.plan.sequel {
            Sequel::RolledBack => Err(ProvisionError::RolledBack),
            Sequel::Done | Sequel::Replan => Ok(()),
        }
    }

    /// Runs before the first step, so that a damaged release changes no host.
    async fn fetch_packages(
        &self,
        proposal: &Proposal,
        report: &dyn Fn(String),
    ) -> Result<Packages, ProvisionError> {
        let mut packages = Packages::default();
        for step in proposal.plan.steps() {
            let components = match &step.action {
                Action::Install { roles, .. } | Action::Upgrade(UpgradeAction::Replace(roles)) => {
                    Role::components(roles)
                }
                Action::Upgrade(UpgradeAction::Check) => "ctl".to_owned(),
                _ => continue,
            };
            let names = list_packages(&self.sessions[step.host], &components).await?;
            for name in &names {
                if !packages.contents.contains_key(name) {
                    report(format!("fetching and verifying {name}"));
                    packages
                        .contents
                        .insert(name.clone(), self.release.fetch(name).await?);
                }
            }
            packages.names.insert((step.host, components), names);
        }
        Ok(packages)
    }
}

/// The execution of one plan, and of its rollback.
struct Run<'a> {
    provisioner: &'a Provisioner,
    packages: Packages,
    options: &'a CheckOptions,
    report: &'a dyn Fn(String),
}

impl Run<'_> {
    async fn run_stage(&self, stage: &[Step], facts: &Facts) -> Result<(), ProvisionError> {
        error::collect(in_parallel(stage.iter().map(|step| self.run_step(step, facts))).await).map(drop)
    }

    async fn run_step(&self, step: &Step, facts: &Facts) -> Result<(), ProvisionError> {
        let Self {
            provisioner,
            options,
            report,
            ..
        } = *self;
        let executor = Executor {
            provisioner,
            options,
            all_facts: facts,
            index: step.host,
            session: &provisioner.sessions[step.host],
            host: &provisioner.file.hosts[step.host],
            facts: &facts.hosts[step.host],
            name: &step.subject,
            report,
        };
        report(format!("{step} ..."));
        let start = Instant::now();
        let result = Box::pin(executor.run(step, &self.packages)).await;
        let outcome = if result.is_ok() { "done" } else { "FAILED" };
        report(format!("{step}: {outcome} after {} s", start.elapsed().as_secs()));
        result
    }

    async fn roll_back(&self, failed: &[Step], facts: &Facts) -> Result<(), ProvisionError> {
        let Provisioner {
            file,
            sessions,
            release,
            ..
        } = self.provisioner;
        for step in failed.iter().flat_map(plan::undo) {
            // The plan below repeats the step, after it has restored any other controller that has failed.
            if let Err(error) = self.run_step(&step, facts).await {
                error
                    .to_string()
                    .lines()
                    .for_each(|line| (self.report)(line.to_owned()));
                break;
            }
        }
        for _ in 0..ROLLBACK_PLANS_MAX {
            let facts = observe(file, sessions, release).await?;
            let plan = plan::plan_rollback(file, &facts).map_err(ProvisionError::Refused)?;
            for stage in &plan.stages {
                self.run_stage(stage, &facts).await?;
            }
            if plan.sequel != Sequel::Replan {
                return Ok(());
            }
        }
        Err(ProvisionError::refused(
            "the controllers keep losing their quorum; see `journalctl -u bulkhead-controller`",
        ))
    }
}

/// Runs one step on its host.
struct Executor<'a> {
    provisioner: &'a Provisioner,
    options: &'a CheckOptions,
    all_facts: &'a Facts,
    index: usize,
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
                self.upload(packages, &Role::components(roles)).await?;
                // Installing from the tarball restarts the host's controller.
                if self.facts.service(Role::Controller).is_active && self.check_controller().await.is_ok() {
                    self.require_healthy_members().await?;
                }
                self.call(&["install", &Role::components(roles)]).await?;
                self.write_record(init.clone(), &self.facts.packages).await
            }
            Action::Adopt { init } => self.write_record(init.clone(), &self.facts.packages).await,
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
            Action::DeleteObject(object) => {
                self.call_api(&["ctl", "delete", object, "--ignore-not-found"])
                    .await
            }
            Action::SetLease(lease_ms) => {
                self.call_api(&["ctl", "cluster", "lease", &format!("{lease_ms}ms")])
                    .await
            }
            Action::Upgrade(action) => self.run_upgrade(action, packages).await,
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

    /// Uploads the packages of these components, and returns their names.
    async fn upload<'p>(
        &self,
        packages: &'p Packages,
        components: &str,
    ) -> Result<&'p [String], ProvisionError> {
        let names = &packages.names[&(self.index, components.to_owned())];
        for name in names {
            self.session.upload(name, &packages.contents[name]).await?;
        }
        Ok(names)
    }

    /// The controller and the agent of one host can have joined under different names.
    fn service_name(&self, role: Role) -> &str {
        self.facts
            .identity(role)
            .map_or(self.name, |identity| &identity.name)
    }

    async fn write_record(
        &self,
        init: Option<InitSettings>,
        packages: &BTreeSet<String>,
    ) -> Result<(), ProvisionError> {
        let record = Record {
            name: self.provisioner.file.name.clone(),
            init,
            packages: packages.clone(),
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
        check_settings(self.session, role, settings).await?;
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
        ];
        words.extend(
            self.provisioner
                .file
                .lease_ms
                .map(|lease_ms| format!("--lease-ms={lease_ms}")),
        );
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
        self.verify_settings(role, via).await
    }

    /// Restores the previous settings if the service is not healthy with the new ones.
    async fn restart(&self, role: Role, via: &Session) -> Result<(), ProvisionError> {
        let settings = self.render_settings(role).await?;
        if role == Role::Controller {
            self.require_healthy_members().await?;
        }
        let attempt = async {
            self.call(&["restart", role.as_str(), &settings]).await?;
            self.verify_settings(role, via).await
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
