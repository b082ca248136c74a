//! Maps a cluster file and the observed facts to steps, or to the reasons for refusing the change. Pure.

mod checks;
mod preflight;
mod step;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::BTreeSet;

pub(crate) use checks::check_volumes;
pub(crate) use step::Action;
pub use step::Step;
use upgrade::{Course, UpgradePlanner};
pub(crate) use upgrade::{UpgradeAction, can_restart, undo};

use crate::backups::Backups;
use crate::env_file;
use crate::facts::{ClusterFacts, ContextState, Facts, HostFacts, Leftovers, Member, MemberState};
use crate::file::Role::{Agent, Controller};
use crate::file::{ClusterFile, Host, InitSettings, Role, UpgradeMode};

const FEW_CONTROLLERS: &str = "with fewer than three controllers, the API is unavailable while one restarts; at-most-once pods stop if that outlasts the node lease";

/// The steps that make a cluster match its file.
#[derive(Debug, Default)]
pub struct Plan {
    /// The stages run in order, and the steps of one stage in parallel.
    pub(crate) stages: Vec<Vec<Step>>,
    /// Conditions that the user should know about, and that the steps do not change.
    pub warnings: Vec<String>,
    /// The situation after the last step.
    pub sequel: Sequel,
    /// A failure in this many leading stages rolls back the upgrade.
    pub(crate) reversible_stages: usize,
}

/// The situation after a plan has run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sequel {
    /// The cluster matches the file.
    #[default]
    Done,
    /// The steps only regain the quorum or change the release, so another plan must follow.
    Replan,
    /// The upgrade that the file asks for has failed. Another plan would repeat it.
    RolledBack,
}

impl Plan {
    /// Returns the steps in order.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.stages.iter().flatten()
    }

    fn add_parallel(&mut self, steps: Vec<Step>) {
        self.stages.extend(Some(steps).filter(|steps| !steps.is_empty()));
    }

    fn add_sequential(&mut self, steps: impl IntoIterator<Item = Step>) {
        self.stages.extend(steps.into_iter().map(|step| vec![step]));
    }
}

/// A host of the file with its facts.
#[derive(Clone, Copy)]
struct Machine<'a> {
    index: usize,
    spec: &'a Host,
    facts: &'a HostFacts,
}

impl<'a> Machine<'a> {
    fn list(file: &'a ClusterFile, facts: &'a Facts) -> Vec<Self> {
        let hosts = file.hosts.iter().zip(&facts.hosts).enumerate();
        Vec::from_iter(hosts.map(|(index, (spec, facts))| Machine { index, spec, facts }))
    }

    /// A service keeps the name under which it joined, even if the host name changes.
    fn name(self, role: Role) -> &'a str {
        let joined = self.facts.identity(role).or(self.facts.identities().next());
        joined
            .map(|identity| &identity.name)
            .or(self.spec.name.as_ref())
            .unwrap_or(&self.facts.hostname)
    }

    fn step(self, role: Role, action: Action) -> Step {
        self.step_for(self.name(role), action)
    }

    fn step_for(self, subject: &str, action: Action) -> Step {
        Step {
            host: self.index,
            subject: subject.to_owned(),
            action,
        }
    }

    fn is_member(self, member: &Member) -> bool {
        self.facts
            .identity(Controller)
            .is_some_and(|identity| identity.id == member.id && identity.name == member.name)
    }

    fn member(self, cluster: &ClusterFacts) -> Option<&Member> {
        cluster.members.iter().find(|member| self.is_member(member))
    }

    /// Whether an earlier run recorded the packages that the host needs from this release.
    fn has_recorded_packages(self) -> bool {
        self.facts
            .record
            .as_ref()
            .is_some_and(|record| record.packages.is_superset(&self.facts.packages))
    }

    /// An interrupted installation leaves programs too, so only a record or a completed join proves that a role is installed.
    fn roles_to_install(self) -> BTreeSet<Role> {
        let is_recorded = self.has_recorded_packages()
            && self
                .facts
                .record
                .as_ref()
                .is_some_and(|record| record.programs == self.facts.programs);
        let is_installed = |role: &Role| {
            self.facts.service(*role).version.is_some()
                && (is_recorded || self.facts.identity(*role).is_some())
        };
        self.spec
            .roles
            .keys()
            .copied()
            .filter(|role| !is_installed(role))
            .collect()
    }

    /// Returns the step that makes a running service use the file's settings, if it does not yet.
    fn restart(self, role: Role, via: usize) -> Option<Step> {
        let service = self.facts.service(role);
        let changed = env_file::changed_names(&service.env_file, self.spec.roles.get(&role)?);
        (service.needs_restart || !changed.is_empty())
            .then(|| self.step(role, Action::Restart { role, via, changed }))
    }

    /// Returns the steps for a service that has joined, but is stopped or unhealthy.
    fn repair(self, role: Role, via: usize) -> impl Iterator<Item = Step> {
        let must_start = !self.facts.service(role).is_active || self.restart(role, via).is_some();
        let start = must_start.then(|| self.step(role, Action::Start(role)));
        start
            .into_iter()
            .chain([self.step(role, Action::Await { role, via })])
    }
}

/// Returns the plan, or every reason to refuse the file.
pub(crate) fn plan(file: &ClusterFile, facts: &Facts) -> Result<Plan, Vec<String>> {
    let machines = Machine::list(file, facts);
    let refusals = checks::find_refusals(file, facts, &machines);
    if !refusals.is_empty() {
        return Err(refusals);
    }
    let upgrade = UpgradePlanner::new(file, facts);
    match upgrade.course() {
        Course::Forward => upgrade.plan_forward(),
        Course::Back => upgrade.plan_rollback(),
        Course::Finalize => upgrade.plan_finalization(),
        Course::Current => {
            let mut plan = plan_changes(file, facts, &machines)?;
            if file.release.upgrade == UpgradeMode::Rollback {
                plan.warnings.push(format!(
                    "there is no upgrade to roll back, so the cluster stays at version {}",
                    facts.release_version
                ));
            }
            Ok(plan)
        }
        Course::Paused => keep_programs(plan_changes(file, facts, &machines)?, file.release.upgrade),
    }
}

/// Whether the plan for these facts upgrades, rolls back or finalizes. Such a plan makes none of the file's other changes.
pub(crate) fn changes_release(file: &ClusterFile, facts: &Facts) -> bool {
    !matches!(
        UpgradePlanner::new(file, facts).course(),
        Course::Current | Course::Paused
    )
}

/// Returns the plan that follows a failure in one of the reversible stages.
pub(crate) fn plan_rollback(file: &ClusterFile, facts: &Facts) -> Result<Plan, Vec<String>> {
    let upgrade = UpgradePlanner::new(file, facts);
    match upgrade.phase() {
        Some(_) => upgrade.plan_rollback(),
        None => Ok(Plan::default()),
    }
}

/// Restricts a plan to the changes that need no programs from the release. A new machine would have no previous programs to return to.
fn keep_programs(mut plan: Plan, mode: UpgradeMode) -> Result<Plan, Vec<String>> {
    if plan.sequel == Sequel::Replan {
        return Ok(plan);
    }
    let state = match mode {
        UpgradeMode::Hold => {
            "the upgrade is not finalized; set `release.upgrade` to `finalize` or `rollback`"
        }
        UpgradeMode::Finalize | UpgradeMode::Rollback => {
            "the cluster does not run the file's release; change `release.from` or `release.upgrade`"
        }
    };
    if let Some(step) = plan
        .steps()
        .find(|step| matches!(step.action, Action::Install { .. } | Action::Join { .. }))
    {
        return Err(vec![format!("cannot add {}, because {state}", step.subject)]);
    }
    for stage in &mut plan.stages {
        stage.retain(|step| !matches!(step.action, Action::Adopt { .. }));
    }
    plan.warnings.push(state.to_owned());
    Ok(plan)
}

fn plan_changes(file: &ClusterFile, facts: &Facts, machines: &[Machine<'_>]) -> Result<Plan, Vec<String>> {
    let first = *machines
        .iter()
        .find(|machine| machine.spec.has(Controller))
        .expect("the parser requires a controller");
    let new_cluster = ClusterFacts {
        observer: first.index,
        objects_differ: !file.manifests.is_empty(),
        lease_ms: file.lease_ms,
        ..ClusterFacts::default()
    };
    let (cluster, init) = match &facts.cluster {
        Some(cluster) => (cluster, checks::recorded_init(facts).cloned()),
        None if facts.hosts.iter().any(HostFacts::has_joined) => {
            return plan_without_quorum(facts, machines);
        }
        None => (&new_cluster, Some(file.init.clone())),
    };
    let mut planner = Planner {
        file,
        machines,
        cluster,
        first,
        plan: Plan::default(),
    };
    planner.plan.warnings.clone_from(&facts.warnings);
    planner.plan.warnings.extend(
        machines
            .iter()
            .flat_map(|machine| preflight::find_warnings(facts, *machine)),
    );
    // Adding a component from the tarball restarts the host's controller, so these installations are treated like restarts.
    let (disruptive, harmless): (Vec<_>, _) = planner.installations(init).into_iter().partition(|step| {
        matches!(step.action, Action::Install { .. })
            && machines[step.host].member(cluster).is_some_and(Member::is_voting)
    });
    planner.plan.add_parallel(harmless);
    planner.repair_controllers();
    for install in disruptive {
        let wait = machines[install.host].step(
            Controller,
            Action::Await {
                role: Controller,
                via: cluster.observer,
            },
        );
        planner.plan.add_sequential([install, wait]);
    }
    planner.update_controllers();
    planner.update_agents();
    planner.remove_machines();
    planner.configure_cluster(facts.context);
    Ok(planner.plan)
}

/// Without a quorum the membership is unknown, so the only safe step is to start controllers.
fn plan_without_quorum(facts: &Facts, machines: &[Machine<'_>]) -> Result<Plan, Vec<String>> {
    let is_stopped = |machine: &&Machine<'_>| {
        machine.facts.identity(Controller).is_some() && !machine.facts.service(Controller).is_active
    };
    let (staying, leaving): (Vec<_>, Vec<_>) = machines
        .iter()
        .filter(is_stopped)
        .partition(|machine| machine.spec.has(Controller));
    // A leaving controller may be half retired, so it is started only if the quorum needs it.
    let mut stopped: Vec<&Machine<'_>> = if staying.is_empty() { leaving } else { staying };
    if stopped.is_empty() {
        // A wrong setting can make a running controller unreachable. Each plan restarts only one.
        stopped.extend(machines.iter().find(|machine| {
            machine.facts.identity(Controller).is_some()
                && machine.restart(Controller, machine.index).is_some()
        }));
    }
    if stopped.is_empty() {
        let advice = "the hosts belong to a cluster, but no listed controller has a quorum; list all controllers and bring a majority \
            back, or follow docs/guides/disaster-recovery.md";
        return Err([facts.cluster_errors.clone(), vec![advice.to_owned()]].concat());
    }
    let steps = stopped
        .iter()
        .map(|machine| machine.step(Controller, Action::Start(Controller)));
    Ok(Plan {
        stages: vec![steps.collect()],
        warnings: vec!["the cluster has no quorum".to_owned()],
        sequel: Sequel::Replan,
        reversible_stages: 0,
    })
}

struct Planner<'a> {
    file: &'a ClusterFile,
    machines: &'a [Machine<'a>],
    cluster: &'a ClusterFacts,
    /// The file's first controller. It is healthy after `update_controllers`, and runs the later API calls.
    first: Machine<'a>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn with_role(&self, role: Role) -> impl Iterator<Item = Machine<'a>> + use<'a> {
        self.machines
            .iter()
            .copied()
            .filter(move |machine| machine.spec.has(role))
    }

    fn leaving_members(&self) -> Vec<&'a Member> {
        let stays = |member| {
            self.with_role(Controller)
                .any(|machine| machine.is_member(member))
        };
        self.cluster
            .members
            .iter()
            .filter(|member| !stays(member))
            .collect()
    }

    fn installations(&self, init: Option<InitSettings>) -> Vec<Step> {
        let steps = self
            .machines
            .iter()
            .filter(|machine| !machine.spec.roles.is_empty())
            .filter_map(|machine| {
                let (roles, init) = (machine.roles_to_install(), init.clone());
                let is_recorded = machine
                    .facts
                    .record
                    .as_ref()
                    .is_some_and(|record| record.name == self.file.name && record.init == init);
                match roles.is_empty() {
                    false => Some(machine.step(Controller, Action::Install { roles, init })),
                    true if is_recorded && machine.has_recorded_packages() => None,
                    true => Some(machine.step(Controller, Action::Adopt { init })),
                }
            });
        steps.collect()
    }

    /// Adds the steps that cannot weaken the quorum. After them, every member responds.
    fn repair_controllers(&mut self) {
        let observer = self.machines[self.cluster.observer];
        for machine in self.with_role(Controller) {
            if machine
                .member(self.cluster)
                .is_some_and(|member| !member.is_voting())
            {
                self.plan
                    .add_sequential(machine.repair(Controller, observer.index));
            }
        }
        for member in self
            .leaving_members()
            .into_iter()
            .filter(|member| !member.is_voting())
        {
            let was_joining = |machine: Machine<'_>| {
                machine.facts.leftovers == Leftovers::Interrupted && machine.name(Controller) == member.name
            };
            let action = match self.with_role(Controller).any(was_joining) {
                true => Action::CancelJoin,
                false => Action::RemoveMember,
            };
            self.plan
                .add_sequential([observer.step_for(&member.name, action)]);
        }
    }

    fn update_controllers(&mut self) {
        let (via, mut restarts) = (self.cluster.observer, Vec::new());
        for machine in self.with_role(Controller) {
            match machine.member(self.cluster) {
                Some(member) if member.is_voting() => {
                    restarts.extend(machine.restart(Controller, via).map(|step| (member.state, step)));
                }
                Some(_) => {}
                None if self.cluster.members.is_empty() && machine.index == via => {
                    self.plan
                        .add_sequential([machine.step(Controller, Action::Initialize)]);
                }
                None => {
                    let retire = machine
                        .facts
                        .identity(Controller)
                        .map(|_| Action::Retire(Controller));
                    let actions = retire.into_iter().chain([Action::Join {
                        role: Controller,
                        via,
                    }]);
                    self.plan
                        .add_sequential(actions.map(|action| machine.step(Controller, action)));
                }
            }
        }
        let count = self.with_role(Controller).count();
        if count.is_multiple_of(2) {
            self.plan.warnings.push(format!(
                "{count} controllers tolerate no more failures than {}; use an odd number",
                count - 1
            ));
        }
        let leaving = self
            .leaving_members()
            .into_iter()
            .filter(|member| member.is_voting());
        if count + leaving.count() < 3 && !restarts.is_empty() {
            self.plan.warnings.push(FEW_CONTROLLERS.to_owned());
        }
        // The leader restarts last, so that the leadership moves only once.
        restarts.sort_by_key(|(state, _)| *state == MemberState::Leader);
        self.plan
            .add_sequential(restarts.into_iter().map(|(_, step)| step));
    }

    fn update_agents(&mut self) {
        let (via, mut joins, mut repairs, mut restarts) =
            (self.first.index, Vec::new(), Vec::new(), Vec::new());
        for machine in self.with_role(Agent) {
            let (name, service) = (machine.name(Agent), machine.facts.service(Agent));
            let node = self.cluster.nodes.iter().find(|node| node.name == name);
            if node.is_some_and(|node| node.is_cordoned) {
                self.plan.warnings.push(format!(
                    "node {name} is cordoned; `ctl uncordon {name}` allows pods on it"
                ));
            }
            if let Some(node) = node.filter(|node| node.is_ready && !node.problems.is_empty()) {
                self.plan.warnings.push(format!(
                    "node {name} reports {}; `ctl doctor` prints the fix",
                    node.problems.join(", ")
                ));
            }
            match node.filter(|_| service.identity.is_some()) {
                None => joins.push(machine.step(Agent, Action::Join { role: Agent, via })),
                Some(node) if node.is_ready && service.is_active => {
                    restarts.extend(machine.restart(Agent, via))
                }
                Some(_) => repairs.extend(machine.repair(Agent, via)),
            }
        }
        self.plan.add_parallel(joins);
        self.plan.add_sequential(repairs.into_iter().chain(restarts));
    }

    /// Runs after the joins, so that the new machines can take over the pods and the votes.
    fn remove_machines(&mut self) {
        let mut unlisted = BTreeSet::new();
        let mut note_if_unlisted = |role, name: &'a str| {
            if !self.machines.iter().any(|machine| machine.name(role) == name) {
                unlisted.insert(name);
            }
        };
        let mut steps = Vec::new();
        for node in checks::leaving_nodes(self.cluster, self.machines) {
            note_if_unlisted(Agent, &node.name);
            // The pods of a lost node never confirm their termination, so a drain would not finish.
            steps.extend(
                node.is_ready
                    .then(|| self.first.step_for(&node.name, Action::Drain)),
            );
            steps.push(self.first.step_for(&node.name, Action::DeleteNode));
        }
        for member in self.leaving_members() {
            note_if_unlisted(Controller, &member.name);
            steps.extend(
                member
                    .is_voting()
                    .then(|| self.first.step_for(&member.name, Action::RemoveMember)),
            );
        }
        self.plan.add_sequential(steps);
        for role in [Agent, Controller] {
            let retiring = self
                .machines
                .iter()
                .filter(|machine| !machine.spec.has(role) && machine.facts.identity(role).is_some());
            self.plan.add_parallel(
                retiring
                    .map(|machine| machine.step(role, Action::Retire(role)))
                    .collect(),
            );
        }
        self.plan.warnings.extend(unlisted.into_iter().map(|name| {
            format!("{name} is not in the file, so its services cannot be stopped; if it still runs, list it with `roles: []`")
        }));
    }

    fn configure_cluster(&mut self, context: ContextState) {
        let changes_members = !self.leaving_members().is_empty()
            || self
                .with_role(Controller)
                .any(|machine| machine.member(self.cluster).is_none());
        // The contexts come first, because the user needs them to diagnose a failure of the later steps.
        if changes_members || context != ContextState::Current {
            self.plan
                .add_sequential([self.first.step_for(&self.file.name, Action::WriteContexts)]);
        }
        if let Some(lease_ms) = self
            .file
            .lease_ms
            .filter(|_| self.file.lease_ms != self.cluster.lease_ms)
        {
            match self.cluster.lease_ms.is_some()
                && !self.machines.iter().any(|machine| machine.facts.holds_level)
            {
                true => self
                    .plan
                    .add_sequential([self.first.step_for(&self.file.name, Action::SetLease(lease_ms))]),
                false => self
                    .plan
                    .warnings
                    .push("`leaseMs` takes effect only after a finalized upgrade".to_owned()),
            }
        }
        // Deletions come first, because a renamed pool overlaps its predecessor. The cluster refuses to delete a pool that is in use.
        for object in self.cluster.objects.difference(&self.file.objects) {
            self.plan.add_sequential([self
                .first
                .step_for(&self.file.name, Action::DeleteObject(object.clone()))]);
        }
        if self.cluster.objects_differ {
            self.plan
                .add_sequential([self.first.step_for(&self.file.name, Action::ApplyObjects)]);
        }
        let fingerprint = self.file.backups.as_ref().map(Backups::fingerprint);
        if fingerprint.is_some() && self.first.facts.backups != fingerprint {
            self.plan
                .add_sequential([self.first.step(Controller, Action::ScheduleBackups)]);
        }
        let owner = fingerprint.map(|_| self.first.index);
        let obsolete = self
            .machines
            .iter()
            .filter(|machine| machine.facts.backups.is_some() && Some(machine.index) != owner);
        self.plan.add_parallel(
            obsolete
                .map(|machine| machine.step(Controller, Action::UnscheduleBackups))
                .collect(),
        );
    }
}
