//! Executes the steps of an upgrade, and keeps the host's journal ahead of its files.

use std::collections::BTreeSet;

use super::{Executor, Packages};
use crate::error::ProvisionError;
use crate::facts::Member;
use crate::file::Role;
use crate::journal::{JOURNAL_PATH, Journal, Phase, Programs};
use crate::observe::{call_with_retries, list_members, list_packages, parse_json, retry};
use crate::plan::{UpgradeAction, can_restart};

const LOAD_SELINUX_SCRIPT: &str = include_str!("../../../../deploy/selinux/load");

impl Executor<'_> {
    pub(super) async fn run_upgrade(
        &self,
        action: &UpgradeAction,
        packages: &Packages,
    ) -> Result<(), ProvisionError> {
        let (file, release) = (&self.provisioner.file, &self.provisioner.release);
        match action {
            UpgradeAction::Check => self.check_objects(packages).await,
            UpgradeAction::Backup => {
                let key = file.backups.as_ref().map_or("", |backups| &backups.key);
                self.report_lines(
                    &call_with_retries(self.session, &["back_up", &release.version, key]).await?,
                );
                Ok(())
            }
            UpgradeAction::RunTestPod => self.run_test_pod(self.api(), u32::MAX).await.map_err(|error| {
                let advice =
                    "the test pod fails before the upgrade; repair the node, or pass --skip-pod-checks";
                ProvisionError::Several(vec![error, self.session.error(advice)])
            }),
            UpgradeAction::Save(units) => {
                for unit in units.values() {
                    self.call(&["save", &Role::components(&unit.roles)]).await?;
                }
                let names =
                    list_packages(self.session, &Role::components(&self.facts.joined_roles())).await?;
                let checksums = names.iter().map(|name| release.checksum(name).cloned());
                self.write_journal(&Journal {
                    version: release.version.clone(),
                    packages: checksums.collect::<Result<_, _>>()?,
                    previous_version: self.facts.service(Role::Controller).version.clone(),
                    phase: Phase::Upgrading,
                    was_held: self.facts.holds_level,
                    units: units.clone(),
                })
                .await
            }
            UpgradeAction::Hold => self.call(&["hold"]).await,
            UpgradeAction::Resume(role) => self.call(&["resume", role.as_str()]).await,
            UpgradeAction::Replace(roles) => self.replace(roles, packages).await,
            UpgradeAction::Verify { role, restarts } => {
                self.await_stability(*role, *restarts).await?;
                match role {
                    Role::Controller => Ok(()),
                    Role::Agent => self.await_network(*restarts).await,
                }
            }
            UpgradeAction::Restore(roles) => self.restore(roles).await,
            UpgradeAction::Rescue(roles) => {
                let members = self.read_quorum().await?;
                match members
                    .iter()
                    .any(|member| member.name == self.name && member.is_voting())
                {
                    true => Ok(()),
                    false => self.restore_now(roles).await,
                }
            }
            UpgradeAction::Enter(phase) => {
                self.write_journal(&Journal {
                    phase: *phase,
                    ..self.read_journal().await?
                })
                .await
            }
            UpgradeAction::Unhold => self.call(&["unhold"]).await,
            UpgradeAction::AwaitLevel => {
                self.poll("the new schema level", None, async || {
                    self.call(&["check_level"]).await
                })
                .await
            }
            UpgradeAction::Commit(init) => {
                self.write_record(init.clone(), &self.read_journal().await?.packages)
                    .await?;
                self.call(&["discard"]).await
            }
            UpgradeAction::Discard => self.call(&["discard"]).await,
        }
    }

    async fn check_objects(&self, packages: &Packages) -> Result<(), ProvisionError> {
        let names = self.upload(packages, "ctl").await?;
        let findings = call_with_retries(self.session, &["check_upgrade", &names.concat()]).await?;
        if findings.is_empty() || self.options.accepts_changes {
            self.report_lines(&findings);
            return Ok(());
        }
        Err(self.session.error(format!(
            "{findings}\nthe new release treats these objects differently; edit them, or pass --accept-changes"
        )))
    }

    async fn replace(&self, roles: &BTreeSet<Role>, packages: &Packages) -> Result<(), ProvisionError> {
        let components = Role::components(roles);
        self.upload(packages, &components).await?;
        let is_resumed = self.read_programs(roles).await? == Programs::Changing;
        // After an interruption, the API may be unavailable until this step has run.
        let ready_pods = match roles.contains(&Role::Agent) && !is_resumed {
            true => retry(async || self.list_pods(true).await).await?,
            false => BTreeSet::new(),
        };
        if roles.contains(&Role::Controller) {
            match is_resumed {
                true => self.await_safe_restart().await?,
                false => {
                    self.poll("healthy controllers", None, async || {
                        self.require_healthy_members().await
                    })
                    .await?
                }
            }
        }
        self.write_programs(roles, Programs::Changing).await?;
        self.call(&["replace", &components]).await?;
        for &role in roles {
            self.await_stability(role, 0).await?;
        }
        if roles.contains(&Role::Agent) {
            self.run_test_pod(self.api(), 0).await?;
            self.await_pods(&ready_pods).await?;
        }
        self.write_programs(roles, Programs::New).await
    }

    async fn restore(&self, roles: &BTreeSet<Role>) -> Result<(), ProvisionError> {
        if self.read_programs(roles).await? == Programs::Previous {
            return Ok(());
        }
        if roles.contains(&Role::Controller) {
            self.await_safe_restart().await?;
        }
        self.restore_now(roles).await
    }

    async fn restore_now(&self, roles: &BTreeSet<Role>) -> Result<(), ProvisionError> {
        self.write_programs(roles, Programs::Changing).await?;
        self.report_lines(
            &self
                .session
                .call(&["restore", &Role::components(roles), LOAD_SELINUX_SCRIPT])
                .await?,
        );
        self.write_programs(roles, Programs::Previous).await
    }

    async fn await_safe_restart(&self) -> Result<(), ProvisionError> {
        self.poll("healthy controllers", None, async || {
            let members = self.read_quorum().await?;
            match can_restart(&members, self.service_name(Role::Controller)) {
                true => Ok(()),
                false => Err(self
                    .session
                    .error("a restart could lose the quorum, because another controller is not healthy")),
            }
        })
        .await
    }

    /// Returns the members, or none if no controller has a quorum.
    async fn read_quorum(&self) -> Result<Vec<Member>, ProvisionError> {
        match retry(async || self.find_members().await).await {
            Err(ProvisionError::Operation { .. }) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Queries this host last, because its `ctl` may be broken.
    async fn find_members(&self) -> Result<Vec<Member>, ProvisionError> {
        for (index, host) in self.all_facts.hosts.iter().enumerate() {
            if index != self.index && host.identity(Role::Controller).is_some() {
                match list_members(&self.provisioner.sessions[index]).await {
                    Err(ProvisionError::Operation { .. }) => {}
                    result => return result,
                }
            }
        }
        list_members(self.session).await
    }

    async fn read_journal(&self) -> Result<Journal, ProvisionError> {
        parse_json(
            self.session,
            JOURNAL_PATH,
            &self.session.call(&["journal"]).await?,
        )
    }

    async fn write_journal(&self, journal: &Journal) -> Result<(), ProvisionError> {
        self.call(&["write_journal", &format!("{:#}\n", serde_json::json!(journal))])
            .await
    }

    async fn read_programs(&self, roles: &BTreeSet<Role>) -> Result<Programs, ProvisionError> {
        let unit = self
            .read_journal()
            .await?
            .units
            .into_values()
            .find(|unit| unit.roles == *roles);
        unit.map(|unit| unit.programs).ok_or_else(|| {
            self.session
                .error(format!("{JOURNAL_PATH} changed after the plan was made"))
        })
    }

    async fn write_programs(&self, roles: &BTreeSet<Role>, programs: Programs) -> Result<(), ProvisionError> {
        let mut journal = self.read_journal().await?;
        for unit in journal.units.values_mut().filter(|unit| unit.roles == *roles) {
            unit.programs = programs;
        }
        self.write_journal(&journal).await
    }

    fn report_lines(&self, text: &str) {
        text.lines()
            .for_each(|line| (self.report)(format!("{}: {line}", self.name)));
    }
}
