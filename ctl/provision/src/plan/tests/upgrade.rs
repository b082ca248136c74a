//! Runs upgrades against the model, with broken releases, and with failures, interruptions and power cuts within every step.

use std::collections::BTreeMap;

use super::*;
use crate::journal::{Journal, Phase, Programs};

const OLD: &str = "0.1.0";
const NEW: &str = "0.4.0";

/// A defect of the new release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    None,
    /// The service does not start on this host.
    Start(Role, usize),
    /// The service crashes on every host, after the last one has passed its checks.
    Late(Role),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    Failed,
    Interrupted,
    PowerCut,
}

const STOPS: [Stop; 3] = [Stop::Failed, Stop::Interrupted, Stop::PowerCut];

#[derive(Clone)]
struct Simulation {
    file: ClusterFile,
    release: &'static str,
    world: World,
    defect: Defect,
    has_crashed: bool,
    has_backup: bool,
    has_new_level: bool,
    saved: BTreeSet<usize>,
    /// The number of changes so far, and the faults by that number.
    clock: usize,
    faults: BTreeMap<usize, Stop>,
    log: Vec<String>,
}

impl Simulation {
    /// Returns a cluster that was installed by hand. `tarballs` has one bit for each host.
    fn new(roles: &[&[Role]], tarballs: u8, defect: Defect) -> Self {
        let (file, mut world) = (cluster_file(roles, 0), World::new(roles.len()));
        world.apply(&file, usize::MAX);
        world.members[0].state = MemberState::Leader;
        for (index, host) in world.hosts.iter_mut().enumerate() {
            (host.record, host.has_tarball) = (None, tarballs >> index & 1 == 1);
            for role in host.joined_roles() {
                host.services[role as usize].version = Some(OLD.to_owned());
            }
        }
        Self {
            file,
            release: NEW,
            world,
            defect,
            has_crashed: false,
            has_backup: false,
            has_new_level: false,
            saved: BTreeSet::new(),
            clock: 0,
            faults: BTreeMap::new(),
            log: Vec::new(),
        }
    }

    fn observe(&self) -> Facts {
        let mut facts = self.world.observe(&self.file);
        facts.release_version = self.release.to_owned();
        facts.release_checksums = [self.release.to_owned()].into();
        facts
            .hosts
            .iter_mut()
            .for_each(|host| host.packages.clone_from(&facts.release_checksums));
        facts
    }

    fn all_have(&self, role: Role, version: &str) -> bool {
        self.world.hosts.iter().all(|host| {
            host.identity(role).is_none() || host.service(role).version.as_deref() == Some(version)
        })
    }

    /// Precedes every change.
    fn tick(&mut self, host: usize) -> Result<(), Stop> {
        self.has_new_level |=
            self.all_have(Controller, NEW) && !self.world.hosts.iter().any(|host| host.holds_level);
        self.clock += 1;
        let fault = self.faults.remove(&self.clock);
        if fault == Some(Stop::PowerCut) {
            self.world.hosts[host]
                .services
                .iter_mut()
                .for_each(|service| service.is_active = false);
        }
        fault.map_or(Ok(()), Err)
    }

    fn start(&mut self, host: usize, role: Role) {
        let is_broken = self.defect == Defect::Start(role, host)
            || (self.defect == Defect::Late(role) && self.has_crashed);
        let service = &mut self.world.hosts[host].services[role as usize];
        service.is_active = service
            .version
            .as_ref()
            .is_some_and(|version| version == OLD || !is_broken);
    }

    fn check(&self, host: usize, role: Role) -> Result<(), Stop> {
        (self.world.hosts[host].service(role).is_active && !self.world.serving().is_empty())
            .then_some(())
            .ok_or(Stop::Failed)
    }

    fn journal(&mut self, host: usize) -> &mut Journal {
        self.world.hosts[host].journal.as_mut().unwrap()
    }

    fn programs(&mut self, host: usize, roles: &BTreeSet<Role>) -> &mut Programs {
        &mut self
            .journal(host)
            .units
            .get_mut(roles.first().unwrap())
            .unwrap()
            .programs
    }

    fn install(&mut self, step: &Step, roles: &BTreeSet<Role>, version: &str) -> Result<(), Stop> {
        let host = step.host;
        assert!(
            self.saved.contains(&host) && self.has_backup && !self.has_new_level,
            "{step} cannot be undone"
        );
        if roles.contains(&Controller)
            && !can_restart(&self.observe().cluster.unwrap_or_default().members, &step.subject)
        {
            return Err(Stop::Failed);
        }
        *self.programs(host, roles) = Programs::Changing;
        for &role in roles {
            self.tick(host)?;
            let must_serve = !self.world.serving().is_empty() && self.world.members.len() >= 3;
            self.world.hosts[host].services[role as usize].version = None;
            self.start(host, role);
            assert!(
                !must_serve || !self.world.serving().is_empty(),
                "{step} lost the quorum"
            );
            self.tick(host)?;
            self.world.hosts[host].services[role as usize].version = Some(version.to_owned());
            self.start(host, role);
        }
        self.tick(host)
    }

    fn record(&mut self, host: usize, packages: BTreeSet<String>) {
        let host = &mut self.world.hosts[host];
        host.record = Some(Record {
            name: self.file.name.clone(),
            init: None,
            packages,
            programs: host.programs.clone(),
        });
    }

    fn execute(&mut self, step: &Step) -> Result<(), Stop> {
        let host = step.host;
        self.log.push(step.to_string());
        self.tick(host)?;
        match &step.action {
            Action::Upgrade(action) => self.execute_upgrade(step, action)?,
            Action::Await { role, .. } => self.check(host, *role)?,
            Action::Start(role) => self.start(host, *role),
            Action::Adopt { .. } => self.record(host, [self.release.to_owned()].into()),
            _ => self.world.execute(&self.file, step, &mut 100).unwrap(),
        }
        self.tick(host)
    }

    fn execute_upgrade(&mut self, step: &Step, action: &UpgradeAction) -> Result<(), Stop> {
        let host = step.host;
        match action {
            UpgradeAction::Check => self.check(host, Controller)?,
            UpgradeAction::RunTestPod => self.check(host, Agent)?,
            UpgradeAction::Backup => {
                assert!(self.all_have(Controller, OLD) && self.all_have(Agent, OLD));
                (self.has_backup, self.has_crashed) = (true, false);
            }
            UpgradeAction::Save(units) => {
                assert!(self.all_have(Controller, OLD) && self.all_have(Agent, OLD));
                self.saved.insert(host);
                self.tick(host)?;
                let host = &mut self.world.hosts[host];
                host.journal = Some(Journal {
                    version: NEW.to_owned(),
                    packages: [NEW.to_owned()].into(),
                    previous_version: host.service(Controller).version.clone(),
                    phase: Phase::Upgrading,
                    was_held: host.holds_level,
                    units: units.clone(),
                });
            }
            UpgradeAction::Hold => self.world.hosts[host].holds_level = true,
            UpgradeAction::Unhold => self.world.hosts[host].holds_level = false,
            UpgradeAction::Resume(role) => self.start(host, *role),
            UpgradeAction::Replace(roles) => {
                assert!(
                    roles.contains(&Controller) || self.all_have(Controller, NEW),
                    "{step} is too early"
                );
                self.install(step, roles, NEW)?;
                roles.iter().try_for_each(|role| self.check(host, *role))?;
                *self.programs(host, roles) = Programs::New;
            }
            UpgradeAction::Rescue(_) if self.world.serving().contains(&host) => {}
            UpgradeAction::Restore(roles) | UpgradeAction::Rescue(roles) => {
                if *self.programs(host, roles) != Programs::Previous {
                    self.install(step, roles, OLD)?;
                    *self.programs(host, roles) = Programs::Previous;
                }
            }
            UpgradeAction::Verify { role, .. } => {
                if let Defect::Late(role) = self.defect {
                    self.has_crashed = true;
                    (0..self.world.hosts.len()).for_each(|host| self.start(host, role));
                }
                self.check(host, *role)?;
            }
            UpgradeAction::Enter(phase) => self.journal(host).phase = *phase,
            UpgradeAction::AwaitLevel => assert!(self.has_new_level),
            UpgradeAction::Commit(_) | UpgradeAction::Discard => {
                if *action != UpgradeAction::Discard {
                    let packages = self.journal(host).packages.clone();
                    self.record(host, packages);
                    self.tick(host)?;
                }
                self.world.hosts[host].journal = None;
                self.saved.remove(&host);
            }
        }
        Ok(())
    }

    fn roll_back(&mut self, failed: &Step) -> Result<(), Stop> {
        match undo(failed).iter().try_for_each(|step| self.execute(step)) {
            Ok(()) | Err(Stop::Failed) => {}
            stop => return stop,
        }
        for _ in 0..2 {
            let plan = plan_rollback(&self.file, &self.observe()).unwrap();
            plan.steps().try_for_each(|step| self.execute(step))?;
            if plan.sequel != Sequel::Replan {
                return Err(Stop::Failed);
            }
        }
        panic!("too many plans for a rollback: {:#?}", self.log);
    }

    /// Runs the command once.
    fn apply(&mut self) -> Result<(), Stop> {
        for _ in 0..5 {
            let plan = plan(&self.file, &self.observe()).map_err(|refusals| {
                assert!(self.has_new_level && self.release == OLD, "{refusals:?}");
                Stop::Failed
            })?;
            for (number, stage) in plan.stages.iter().enumerate() {
                // The steps of a stage run in any order.
                let mut steps = stage.clone();
                steps.rotate_left(self.clock.checked_rem(stage.len()).unwrap_or_default());
                for step in &steps {
                    match self.execute(step) {
                        Err(Stop::Failed) if number < plan.reversible_stages => self.roll_back(step)?,
                        result => result?,
                    }
                }
            }
            match plan.sequel {
                Sequel::Done => return Ok(()),
                Sequel::RolledBack => return Err(Stop::Failed),
                Sequel::Replan => {}
            }
        }
        panic!("too many plans: {:#?}", self.log);
    }

    #[track_caller]
    fn assert_runs(&self, version: &str) {
        let is_clean = |host: &HostFacts| {
            host.journal.is_none()
                && !host.holds_level
                && host
                    .joined_roles()
                    .iter()
                    .all(|role| host.service(*role).is_active)
        };
        assert!(
            Role::ALL.iter().all(|role| self.all_have(*role, version))
                && self.world.hosts.iter().all(is_clean)
                && self.has_new_level == (version == NEW),
            "expected {version} with {:?} after {:#?}",
            self.defect,
            self.log
        );
    }

    /// Asserts that the user can still go back, unless the finalization has begun, and can still go on.
    fn assert_recovers(mut self) {
        self.faults.clear();
        self.release = NEW;
        let phase = UpgradePlanner::new(&self.file, &self.observe()).phase();
        let mut back = self.clone();
        back.file.release.upgrade = UpgradeMode::Rollback;
        assert_eq!(back.apply(), Ok(()), "{:#?}", back.log);
        back.assert_runs(if self.has_new_level || phase == Some(Phase::Finalizing) {
            NEW
        } else {
            OLD
        });

        self.file.release.upgrade = UpgradeMode::Finalize;
        if phase == Some(Phase::RollingBack) || self.defect != Defect::None {
            assert_eq!(self.apply(), Err(Stop::Failed));
            self.assert_runs(OLD);
        }
        self.defect = Defect::None;
        assert_eq!(self.apply(), Ok(()), "{:#?}", self.log);
        self.assert_runs(NEW);
        assert_eq!(describe(&self.file, &self.observe()), [""; 0]);
    }

    fn apply_with(&mut self, mode: UpgradeMode) {
        self.file.release.upgrade = mode;
        self.apply().unwrap();
    }

    fn refusal(&self) -> String {
        plan(&self.file, &self.observe()).unwrap_err().join("\n")
    }
}

fn defects(host: usize) -> [Defect; 5] {
    [
        Defect::None,
        Defect::Start(Controller, host),
        Defect::Start(Agent, host),
        Defect::Late(Controller),
        Defect::Late(Agent),
    ]
}

fn held() -> Simulation {
    let mut simulation = Simulation::new(&[BOTH; 3], 0, Defect::None);
    simulation.apply_with(UpgradeMode::Hold);
    simulation
}

#[test]
fn every_change_of_an_upgrade_and_its_rollback_survives_every_fault() {
    for defect in defects(0) {
        let start = Simulation::new(&[BOTH, BOTH, &[Controller]], 0b010, defect);
        let mut whole = start.clone();
        assert_eq!(whole.apply().is_ok(), defect == Defect::None);
        for (clock, stop) in (1..=whole.clock).flat_map(|clock| STOPS.map(|stop| (clock, stop))) {
            let mut simulation = start.clone();
            simulation.faults.insert(clock, stop);
            assert!(simulation.apply().is_err());
            simulation.assert_recovers();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn upgrade_stays_reversible_through_edits_and_repeated_faults(
        roles in vec(0..4_usize, 1..6),
        (tarballs, victim, defect) in (any::<u8>(), 0..5_usize, 0..8_usize),
        runs in vec((0..6_usize, vec((1..160_usize, 0..3_usize), 0..4)), 1..7),
    ) {
        let mut roles = Vec::from_iter(roles.into_iter().map(|index| ROLE_SETS[index]));
        let victim = victim % roles.len();
        roles[victim] = BOTH;
        let mut simulation = Simulation::new(&roles, tarballs, *defects(victim).get(defect).unwrap_or(&Defect::None));
        for (edit, faults) in runs {
            (simulation.release, simulation.file.release.upgrade) = match edit {
                0 => (OLD, UpgradeMode::Finalize),
                1 => (NEW, UpgradeMode::Rollback),
                2 | 3 => (NEW, UpgradeMode::Hold),
                _ => (NEW, UpgradeMode::Finalize),
            };
            simulation.faults = faults.into_iter().map(|(delay, stop)| (simulation.clock + delay, STOPS[stop])).collect();
            if simulation.apply().is_ok() {
                prop_assert_eq!(describe(&simulation.file, &simulation.observe()), [""; 0]);
            }
        }
        simulation.assert_recovers();
    }
}

#[test]
fn controllers_are_upgraded_first_and_restored_last() {
    let mut simulation = held();
    simulation.release = OLD;
    simulation.apply().unwrap();
    simulation.assert_runs(OLD);
    let order = |verb: &str| {
        Vec::from_iter(
            simulation
                .log
                .iter()
                .filter(|line| line.contains(verb))
                .map(|line| line.replace(verb, "")),
        )
        .join(", ")
    };
    let (controllers, agents) = (
        "h1 controller, h2 controller, h0 controller",
        "h1 agent, h2 agent, h0 agent",
    );
    assert_eq!(order(": upgrade the"), format!("{controllers}, {agents}"));
    assert_eq!(
        order(": restore the previous"),
        format!("{agents}, {controllers}")
    );
}

#[test]
fn upgrade_that_could_not_be_undone_is_refused() {
    type Change = fn(&mut ClusterFile, &mut Facts);
    let cases: [(&str, Change); 7] = [
        ("only a backup can undo", |_, facts| {
            facts.hosts[1].services[1].version = Some("0.10.0".to_owned())
        }),
        ("cannot hold the schema level", |_, facts| {
            facts.release_version = "0.3.0".to_owned()
        }),
        ("before 0cba33a4", |_, facts| {
            facts.cluster.as_mut().unwrap().members[1].level = 19
        }),
        ("h1: has only 0 MiB", |_, facts| facts.hosts[1].free_bytes = 0),
        ("missing or damaged", |_, facts| {
            facts.hosts[1].services[1].version = None
        }),
        ("h1 has other roles", |file, _| file.hosts[1].roles.clear()),
        ("controller h2 is not in the file", |file, facts| {
            file.hosts.pop();
            facts.cluster.as_mut().unwrap().nodes.pop();
        }),
    ];
    for (expected, change) in cases {
        let mut simulation = Simulation::new(&[BOTH; 3], 0, Defect::None);
        let mut facts = simulation.observe();
        change(&mut simulation.file, &mut facts);
        let refusals = plan(&simulation.file, &facts).expect_err(expected).join("\n");
        assert!(refusals.contains(expected), "{expected}: {refusals}");
    }
}

#[test]
fn another_build_of_the_same_version_is_an_upgrade() {
    let mut simulation = held();
    simulation.apply_with(UpgradeMode::Finalize);
    let mut facts = simulation.observe();
    facts.release_checksums = ["rebuilt".to_owned()].into();
    assert!(describe(&simulation.file, &facts).contains(&"h0: upgrade the agent".to_owned()));
}

#[test]
fn upgrade_whose_holds_were_removed_by_hand_can_only_be_finalized() {
    let mut simulation = held();
    simulation
        .world
        .hosts
        .iter_mut()
        .for_each(|host| host.holds_level = false);
    simulation.file.release.upgrade = UpgradeMode::Rollback;
    assert!(simulation.refusal().contains("cannot roll back"));
    let mut finished_by_hand = simulation.clone();
    *finished_by_hand.programs(0, &[Controller].into()) = Programs::Previous;
    assert!(finished_by_hand.refusal().contains("cannot roll back"));
    simulation.apply_with(UpgradeMode::Finalize);
    simulation.assert_runs(NEW);
}

#[test]
fn rollback_keeps_a_hold_of_the_administrator() {
    let mut simulation = Simulation::new(&[BOTH; 3], 0, Defect::Late(Agent));
    simulation.world.hosts[1].holds_level = true;
    assert_eq!(simulation.apply(), Err(Stop::Failed));
    assert_eq!(
        Vec::from_iter(simulation.world.hosts.iter().map(|host| host.holds_level)),
        [false, true, false]
    );
}

#[test]
fn machine_is_added_only_after_the_finalization() {
    let mut simulation = held();
    simulation.file.hosts = cluster_file(&[BOTH; 4], 0).hosts;
    simulation.world.hosts.push(fresh_host(3));
    assert!(simulation.refusal().contains("cannot add h3"));
    simulation.apply_with(UpgradeMode::Finalize);
    assert_eq!(simulation.world.serving().len(), 4);
}

#[test]
fn lost_machine_blocks_neither_a_rollback_nor_the_finalization() {
    let mut simulation = held();
    simulation.file.hosts.pop();
    simulation.world.hosts.pop();
    simulation.file.release.upgrade = UpgradeMode::Rollback;
    let mut facts = simulation.observe();
    facts.cluster.as_mut().unwrap().nodes[2]
        .volumes
        .push("pvc/db".to_owned());
    assert!(plan(&simulation.file, &facts).is_ok());
    simulation.assert_recovers();
}
