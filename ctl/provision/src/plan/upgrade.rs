//! Plans a change of the release, its rollback and its finalization. Pure.
//!
//! docs/internals/cluster-apply.md lists the steps and the reasons for their order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Action, Machine, Plan, Sequel, Step, checks};
use crate::facts::{ClusterFacts, Facts, Member, MemberState};
use crate::file::Role::{Agent, Controller};
use crate::file::{ClusterFile, InitSettings, Role, UpgradeMode};
use crate::journal::{Journal, Phase, Programs, Unit};

/// The level of 0cba33a4. Earlier releases cannot read the files that later programs write.
const REVERSIBLE_LEVEL_MIN: u32 = 20;
/// The first version whose controller obeys `hold-schema-level`.
const HOLDING_VERSION_MIN: &str = "0.4.0";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UpgradeAction {
    /// Runs `ctl cluster check-upgrade` with the `ctl` of the new release.
    Check,
    Backup,
    /// Proves that a later failure of the test pod is caused by the new agent.
    RunTestPod,
    /// Saves the installed programs, and creates the journal.
    Save(BTreeMap<Role, Unit>),
    Hold,
    /// Starts a stopped service without changing its settings.
    Resume(Role),
    /// Installs the new programs of a unit, and checks their health.
    Replace(BTreeSet<Role>),
    /// Checks that a service is healthy, and that systemd has restarted it at most this often.
    Verify {
        role: Role,
        restarts: u32,
    },
    /// Installs the saved programs of a unit, unless it has them.
    Restore(BTreeSet<Role>),
    /// As `Restore`, but skips a controller that is voting again, because the quorum may depend on it.
    Rescue(BTreeSet<Role>),
    Enter(Phase),
    Unhold,
    AwaitLevel,
    /// Records the new packages, and then does the same as `Discard`.
    Commit(Option<InitSettings>),
    /// Deletes the journal and the saved programs.
    Discard,
}

impl fmt::Display for UpgradeAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |roles: &BTreeSet<Role>| Vec::from_iter(roles.iter().map(|role| role.as_str())).join(" and ");
        match self {
            Self::Check => write!(f, "run the pre-upgrade check"),
            Self::Backup => write!(f, "back up the cluster"),
            Self::RunTestPod => write!(f, "run a test pod"),
            Self::Save(_) => write!(f, "save the installed programs"),
            Self::Hold => write!(f, "hold the schema level"),
            Self::Resume(role) => write!(f, "start the {role}"),
            Self::Replace(roles) => write!(f, "upgrade the {}", list(roles)),
            Self::Verify { role, .. } => write!(f, "check the {role} again"),
            Self::Restore(roles) => write!(f, "restore the previous {}", list(roles)),
            Self::Rescue(roles) => write!(f, "restore the previous {} if it has not recovered", list(roles)),
            Self::Enter(Phase::Held) => write!(f, "postpone the finalization"),
            Self::Enter(Phase::Upgrading) => write!(f, "begin the upgrade"),
            Self::Enter(Phase::RollingBack) => write!(f, "begin the rollback"),
            Self::Enter(Phase::Finalizing) => write!(f, "finalize the upgrade, which cannot be undone"),
            Self::Unhold => write!(f, "remove the hold on the schema level"),
            Self::AwaitLevel => write!(f, "wait for the new schema level"),
            Self::Commit(_) | Self::Discard => write!(f, "delete the saved programs"),
        }
    }
}

/// The change of the release that the file and the journals call for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Course {
    /// The cluster runs the file's release.
    Current,
    /// The programs stay as they are, because of `release.upgrade`.
    Paused,
    Forward,
    Back,
    Finalize,
}

/// Whether a controller can restart without costing the quorum. `members` is empty if there is no quorum to lose.
pub(crate) fn can_restart(members: &[Member], name: &str) -> bool {
    let voters = members
        .iter()
        .filter(|member| member.state != MemberState::Learner)
        .count();
    let healthy = members.iter().filter(|member| member.is_voting()).count();
    // One or two healthy controllers have no better moment.
    healthy == voters
        || healthy > voters / 2 + 1
        || members
            .iter()
            .all(|member| member.name != name || !member.is_voting())
}

/// Returns the steps that undo a failed step at once. An observation would take longer than the lease of a node without an agent.
pub(crate) fn undo(failed: &Step) -> Vec<Step> {
    let Action::Upgrade(UpgradeAction::Replace(roles)) = &failed.action else {
        return Vec::new();
    };
    let actions = [
        UpgradeAction::Enter(Phase::RollingBack),
        UpgradeAction::Restore(roles.clone()),
    ];
    Vec::from(actions.map(|action| Step {
        action: Action::Upgrade(action),
        ..failed.clone()
    }))
}

pub(super) struct UpgradePlanner<'a> {
    file: &'a ClusterFile,
    facts: &'a Facts,
    /// The machines that have joined. Others are installed after the upgrade.
    machines: Vec<Machine<'a>>,
    plan: Plan,
}

impl<'a> UpgradePlanner<'a> {
    pub(super) fn new(file: &'a ClusterFile, facts: &'a Facts) -> Self {
        let mut machines = Machine::list(file, facts);
        machines.retain(|machine| machine.facts.has_joined());
        let plan = Plan {
            sequel: Sequel::Replan,
            ..Plan::default()
        };
        Self {
            file,
            facts,
            machines,
            plan,
        }
    }

    /// Returns `None` if no upgrade has started.
    pub(super) fn phase(&self) -> Option<Phase> {
        self.journals().map(|(_, journal)| journal.phase).max()
    }

    pub(super) fn course(&self) -> Course {
        let mode = self.file.release.upgrade;
        match self.phase() {
            None if self.units().is_empty() => Course::Current,
            // Without a quorum, the ordinary plan starts the controllers first.
            None if mode == UpgradeMode::Rollback || self.facts.cluster.is_none() => Course::Paused,
            Some(Phase::Finalizing) => Course::Finalize,
            Some(Phase::RollingBack) if self.is_reversible() => Course::Back,
            Some(_) if !self.is_wanted() => Course::Back,
            Some(Phase::Held) if mode == UpgradeMode::Hold => Course::Paused,
            None | Some(Phase::Held | Phase::Upgrading | Phase::RollingBack) => Course::Forward,
        }
    }

    pub(super) fn plan_forward(mut self) -> Result<Plan, Vec<String>> {
        let mut units = self.units();
        let is_untouched = units.iter().all(|(_, unit)| unit.programs == Programs::Previous);
        let cluster = self.facts.cluster.as_ref();
        if let Some(cluster) = cluster.filter(|_| is_untouched) {
            self.check_start(cluster)?;
        }
        self.recover()?;
        if let Some(cluster) = cluster.filter(|_| is_untouched) {
            self.add_waits(Controller);
            self.add_waits(Agent);
            self.add_on_observer(cluster, UpgradeAction::Check);
            self.add_for_each(|machine| runs(machine, Agent).then_some(UpgradeAction::RunTestPod));
            self.add_on_observer(cluster, UpgradeAction::Backup);
        }
        let (facts, is_reversible) = (self.facts, self.is_reversible());
        if cluster.is_some() {
            self.add_for_each(|machine| {
                machine
                    .facts
                    .journal
                    .is_none()
                    .then(|| UpgradeAction::Save(outdated_units(facts, machine)))
            });
            // A new hold on a level that has already risen would make a rollback appear safe.
            self.add_for_each(|machine| {
                (is_reversible && lacks_hold(machine)).then_some(UpgradeAction::Hold)
            });
        }
        units.retain(|(_, unit)| match unit.programs {
            Programs::Previous => cluster.is_some(),
            Programs::Changing => cluster.is_some() || unit.roles.contains(&Controller),
            Programs::New => false,
        });
        // An interrupted unit may be down, so it is first. The leader is last, so that the leadership moves only once.
        units.sort_by_key(|(machine, unit)| {
            let is_leader = self.state(*machine) == Some(MemberState::Leader);
            (
                !unit.roles.contains(&Controller),
                unit.programs != Programs::Changing,
                is_leader,
            )
        });
        for (machine, unit) in &units {
            self.plan
                .add_sequential([step(*machine, UpgradeAction::Replace(unit.roles.clone()))]);
        }
        match cluster {
            Some(_) => self.add_verification(&units),
            None => self.add_waits(Controller),
        }
        // After a postponed finalization, a fault is no evidence against the release.
        if is_reversible && self.phase() != Some(Phase::Held) {
            self.plan.reversible_stages = self.plan.stages.len();
        }
        match (cluster, self.file.release.upgrade) {
            (None, _) => {}
            (Some(_), UpgradeMode::Hold) => self.add_for_each(|_| Some(UpgradeAction::Enter(Phase::Held))),
            (Some(_), _) => self.add_finalization(|_| true),
        }
        if !units.is_empty() && cluster.is_some_and(|cluster| cluster.members.len() < 3) {
            self.plan.warnings.push(super::FEW_CONTROLLERS.to_owned());
        }
        Ok(self.plan)
    }

    pub(super) fn plan_finalization(mut self) -> Result<Plan, Vec<String>> {
        if !self.is_wanted() {
            self.plan.warnings.push(
                "the upgrade can no longer be rolled back, because its finalization has begun".to_owned(),
            );
        }
        self.recover()?;
        match self.facts.cluster {
            Some(_) => self.add_finalization(has_journal),
            None => self.add_waits(Controller),
        }
        Ok(self.plan)
    }

    pub(super) fn plan_rollback(mut self) -> Result<Plan, Vec<String>> {
        if !self.is_reversible() {
            return Err(vec![
                "cannot roll back, because no controller has hold-schema-level and the level may have risen; apply the new release \
                 with `release.upgrade: finalize`, or restore the backup (docs/guides/disaster-recovery.md)".to_owned(),
            ]);
        }
        self.add_for_each(|machine| {
            (machine.facts.journal.as_ref()?.phase != Phase::RollingBack)
                .then_some(UpgradeAction::Enter(Phase::RollingBack))
        });
        self.recover()?;
        let mut units = self.units();
        units.retain(|(_, unit)| unit.programs != Programs::Previous);
        // Failed controllers are first, because the quorum is at risk.
        units.sort_by_key(|(machine, _)| machine.facts.service(Controller).is_active);
        for (machine, unit) in &units {
            if unit.roles.contains(&Controller)
                && !matches!(
                    self.state(*machine),
                    Some(MemberState::Leader | MemberState::Follower)
                )
            {
                self.plan
                    .add_sequential([step(*machine, UpgradeAction::Rescue(unit.roles.clone()))]);
            }
        }
        if self.facts.cluster.is_none() {
            self.add_waits(Controller);
            return Ok(self.plan);
        }
        units.sort_by_key(|(machine, unit)| {
            let is_leader = self.state(*machine) == Some(MemberState::Leader);
            let is_running = unit
                .roles
                .iter()
                .all(|role| machine.facts.service(*role).is_active);
            (
                unit.roles.contains(&Controller),
                unit.programs != Programs::Changing,
                is_running,
                is_leader,
            )
        });
        for (machine, unit) in units {
            self.plan
                .add_sequential([step(machine, UpgradeAction::Restore(unit.roles.clone()))]);
            // An agent may be unhealthy because of the new controllers, so only controllers are awaited here.
            if unit.roles.contains(&Controller) && runs(machine, Controller) {
                self.plan.add_sequential([self.wait(machine, Controller)]);
            }
        }
        self.add_waits(Controller);
        self.add_for_each(|machine| {
            (!machine.facts.journal.as_ref()?.was_held && machine.facts.holds_level)
                .then_some(UpgradeAction::Unhold)
        });
        self.add_for_each(|machine| has_journal(machine).then_some(UpgradeAction::Discard));
        // This wait is last, so that a node with an unrelated fault cannot keep the rollback unfinished.
        self.add_waits(Agent);
        if self.is_wanted() {
            self.plan.sequel = Sequel::RolledBack;
        }
        Ok(self.plan)
    }

    fn journals(&self) -> impl Iterator<Item = (Machine<'a>, &'a Journal)> {
        self.machines
            .iter()
            .filter_map(|machine| Some((*machine, machine.facts.journal.as_ref()?)))
    }

    /// Whether the file still asks for the upgrade that the journals describe.
    fn is_wanted(&self) -> bool {
        self.file.release.upgrade != UpgradeMode::Rollback
            && self
                .journals()
                .all(|(_, journal)| journal.packages.is_subset(&self.facts.release_checksums))
    }

    /// The level cannot have risen while one controller holds it or has its previous program.
    fn is_reversible(&self) -> bool {
        let mut units = self.units();
        units.retain(|(_, unit)| unit.roles.contains(&Controller));
        units.is_empty()
            || units
                .iter()
                .any(|(machine, unit)| unit.programs == Programs::Previous && !was_upgraded_by_hand(*machine))
            || self.machines.iter().any(|machine| machine.facts.holds_level)
    }

    fn units(&self) -> Vec<(Machine<'a>, Unit)> {
        let units = self.machines.iter().flat_map(|&machine| {
            let units = match &machine.facts.journal {
                Some(journal) => journal.units.clone(),
                None => outdated_units(self.facts, machine),
            };
            units.into_values().map(move |unit| (machine, unit))
        });
        units.collect()
    }

    fn state(&self, machine: Machine<'_>) -> Option<MemberState> {
        Some(machine.member(self.facts.cluster.as_ref()?)?.state)
    }

    /// Refuses an upgrade that could not be completed or undone.
    fn check_start(&self, cluster: &ClusterFacts) -> Result<(), Vec<String>> {
        let (release, mut refusals) = (&self.facts.release_version, BTreeSet::new());
        let by_hand = "upgrade by hand (docs/guides/upgrade.md)";
        let mut leaving = Vec::from_iter(
            checks::leaving_nodes(cluster, &self.machines)
                .into_iter()
                .map(|node| node.name.as_str()),
        );
        for &machine in &self.machines {
            let ssh = &machine.spec.ssh;
            refusals.extend(checks::check_space(machine.facts).map(|problem| format!("{ssh}: {problem}")));
            for role in machine.facts.joined_roles() {
                let is_listed = match role {
                    Controller => machine.member(cluster).is_some(),
                    Agent => cluster.nodes.iter().any(|node| node.name == machine.name(Agent)),
                };
                leaving.extend((!is_listed || !machine.spec.has(role)).then(|| machine.name(role)));
                refusals.extend(match &machine.facts.service(role).version {
                    None => Some(format!("{ssh}: bulkhead-{role} is missing or damaged; reinstall the running release first")),
                    Some(version) if is_older(release, version) => Some(format!(
                        "{ssh}: runs version {version}, but the release is {release}; only a backup can undo a finalized upgrade \
                         (docs/guides/disaster-recovery.md)"
                    )),
                    Some(_) if is_older(release, HOLDING_VERSION_MIN) => Some(format!(
                        "version {release} cannot hold the schema level, so the upgrade could not be undone; {by_hand}"
                    )),
                    Some(_) => None,
                });
            }
        }
        refusals.extend(leaving.iter().map(|name| {
            format!("{name} has other roles in the cluster than in the file; list its roles, or first remove it with `release.upgrade: rollback`, which keeps the running release")
        }));
        if cluster
            .members
            .iter()
            .any(|member| member.is_voting() && member.level < REVERSIBLE_LEVEL_MIN)
        {
            refusals.insert(format!(
                "the cluster runs a release before 0cba33a4, so the upgrade could not be undone; {by_hand}"
            ));
        }
        if refusals.is_empty() {
            Ok(())
        } else {
            Err(Vec::from_iter(refusals))
        }
    }

    /// Starts the stopped services, and removes the lost controllers that the file no longer lists.
    fn recover(&mut self) -> Result<(), Vec<String>> {
        for role in Role::ALL {
            self.add_for_each(|machine| {
                (runs(machine, role) && !machine.facts.service(role).is_active)
                    .then_some(UpgradeAction::Resume(role))
            });
        }
        let Some(cluster) = &self.facts.cluster else {
            return Ok(());
        };
        for member in &cluster.members {
            if self.machines.iter().any(|machine| machine.is_member(member)) {
                continue;
            }
            if member.state != MemberState::Unreachable {
                return Err(vec![format!(
                    "controller {} is not in the file; list it until the release has changed",
                    member.name
                )]);
            }
            self.plan.add_sequential([Step {
                host: cluster.observer,
                subject: member.name.clone(),
                action: Action::RemoveMember,
            }]);
        }
        Ok(())
    }

    /// Detects the services that have crashed since their own checks. A replacement resets the count of restarts.
    fn add_verification(&mut self, replaced: &[(Machine<'_>, Unit)]) {
        for role in Role::ALL {
            self.add_for_each(|machine| {
                let is_replaced = replaced
                    .iter()
                    .any(|(other, unit)| other.index == machine.index && unit.roles.contains(&role));
                let restarts = if is_replaced {
                    0
                } else {
                    machine.facts.service(role).restarts
                };
                runs(machine, role).then_some(UpgradeAction::Verify { role, restarts })
            });
        }
    }

    fn add_finalization(&mut self, has_journal: fn(Machine<'_>) -> bool) {
        let facts = self.facts;
        self.add_for_each(|machine| has_journal(machine).then_some(UpgradeAction::Enter(Phase::Finalizing)));
        self.add_for_each(|machine| machine.facts.identity(Controller).map(|_| UpgradeAction::Unhold));
        if let Some(cluster) = &facts.cluster {
            self.add_on_observer(cluster, UpgradeAction::AwaitLevel);
        }
        self.add_for_each(|machine| {
            has_journal(machine).then(|| UpgradeAction::Commit(checks::recorded_init(facts).cloned()))
        });
    }

    fn add_for_each(&mut self, action: impl Fn(Machine<'a>) -> Option<UpgradeAction>) {
        let steps = self
            .machines
            .iter()
            .filter_map(|&machine| Some(step(machine, action(machine)?)));
        self.plan.add_parallel(steps.collect());
    }

    fn add_on_observer(&mut self, cluster: &ClusterFacts, action: UpgradeAction) {
        self.add_for_each(|machine| (machine.index == cluster.observer).then(|| action.clone()));
    }

    fn add_waits(&mut self, role: Role) {
        let machines = self.machines.iter().filter(|machine| runs(**machine, role));
        let steps = machines.map(|machine| self.wait(*machine, role)).collect();
        self.plan.add_parallel(steps);
    }

    fn wait(&self, machine: Machine<'_>, role: Role) -> Step {
        let via = self
            .facts
            .cluster
            .as_ref()
            .map_or(machine.index, |cluster| cluster.observer);
        machine.step(role, Action::Await { role, via })
    }
}

fn step(machine: Machine<'_>, action: UpgradeAction) -> Step {
    machine.step(Controller, Action::Upgrade(action))
}

fn runs(machine: Machine<'_>, role: Role) -> bool {
    machine.spec.has(role) && machine.facts.identity(role).is_some()
}

fn has_journal(machine: Machine<'_>) -> bool {
    machine.facts.journal.is_some()
}

fn was_upgraded_by_hand(machine: Machine<'_>) -> bool {
    machine
        .facts
        .journal
        .as_ref()
        .is_some_and(|journal| journal.previous_version != machine.facts.service(Controller).version)
}

fn lacks_hold(machine: Machine<'_>) -> bool {
    machine.facts.identity(Controller).is_some() && !machine.facts.holds_level
}

/// Returns the units whose programs are not those of the release.
fn outdated_units(facts: &Facts, machine: Machine<'_>) -> BTreeMap<Role, Unit> {
    let host = machine.facts;
    let is_other_build = host.record.as_ref().is_some_and(|record| {
        record.programs == host.programs && !record.packages.is_subset(&facts.release_checksums)
    });
    let outdated = host.joined_roles().into_iter().filter(|role| {
        // A leaving controller still replicates its data to the new ones.
        (*role == Controller || machine.spec.has(*role))
            && host
                .service(*role)
                .version
                .as_ref()
                .is_some_and(|version| is_other_build || *version != facts.release_version)
    });
    let units = outdated.filter_map(|role| {
        let roles = if host.has_tarball {
            host.joined_roles()
        } else {
            [role].into()
        };
        Some((
            *roles.first()?,
            Unit {
                roles,
                programs: Programs::Previous,
            },
        ))
    });
    units.collect()
}

fn is_older(left: &str, right: &str) -> bool {
    let numbers = |version: &str| Vec::from_iter(version.split('.').map(|part| part.parse::<u64>().ok()));
    numbers(left) < numbers(right)
}
