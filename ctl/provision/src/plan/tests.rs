//! Runs plans against a model of the hosts and the cluster, which asserts the safety of every step.

mod upgrade;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::facts::{Identity, Node, Record};
use crate::file::Settings;

const BOTH: &[Role] = &Role::ALL;
const ROLE_SETS: [&[Role]; 5] = [BOTH, BOTH, &[Controller], &[Agent], &[]];

fn cluster_file(roles: &[&[Role]], setting: u8) -> ClusterFile {
    let settings = Settings::from_iter((setting > 0).then(|| ("A".to_owned(), setting.to_string())));
    let hosts = roles.iter().enumerate().map(|(index, roles)| Host {
        ssh: format!("h{index}"),
        roles: roles.iter().map(|role| (*role, settings.clone())).collect(),
        ..Host::default()
    });
    ClusterFile {
        name: "prod".to_owned(),
        hosts: hosts.collect(),
        manifests: "x".repeat(setting.into()),
        objects: (0..setting)
            .map(|number| format!("addresspool/{number}"))
            .collect(),
        lease_ms: (setting > 0).then(|| u32::from(setting) * 10_000),
        backups: (setting > 1).then(Backups::default),
        ..ClusterFile::default()
    }
}

fn fresh_host(index: usize) -> HostFacts {
    HostFacts {
        hostname: format!("h{index}"),
        free_bytes: u64::MAX,
        ..HostFacts::default()
    }
}

fn packages(host: &Host) -> BTreeSet<String> {
    host.roles.keys().map(Role::to_string).collect()
}

#[derive(Clone, Debug, Default)]
struct World {
    hosts: Vec<HostFacts>,
    /// `Follower` stands for a voter, whether it runs or not.
    members: Vec<Member>,
    nodes: BTreeSet<String>,
    last_id: u64,
    manifests: String,
    objects: BTreeSet<String>,
    lease_ms: u32,
    context: Option<Vec<u64>>,
}

impl World {
    fn new(count: usize) -> Self {
        Self {
            hosts: (0..count).map(fresh_host).collect(),
            ..Self::default()
        }
    }

    fn running(&self, role: Role) -> impl Iterator<Item = (usize, &Identity)> {
        let hosts = self
            .hosts
            .iter()
            .enumerate()
            .filter(move |(_, host)| host.service(role).is_active);
        hosts.filter_map(move |(index, host)| Some((index, host.identity(role)?)))
    }

    fn voters(&self) -> Vec<u64> {
        self.members
            .iter()
            .filter(|member| member.is_voting())
            .map(|member| member.id)
            .collect()
    }

    /// Returns the hosts whose controllers can serve requests, which are none without a quorum.
    fn serving(&self) -> Vec<usize> {
        let running = self
            .running(Controller)
            .filter(|(_, identity)| self.voters().contains(&identity.id));
        let hosts = Vec::from_iter(running.map(|(index, _)| index));
        if hosts.len() * 2 > self.voters().len() {
            hosts
        } else {
            Vec::new()
        }
    }

    fn observe(&self, file: &ClusterFile) -> Facts {
        let members = self.members.iter().cloned().map(|member| {
            match self.running(Controller).any(|(_, it)| it.id == member.id) {
                true => member,
                false => Member {
                    state: MemberState::Unreachable,
                    ..member
                },
            }
        });
        let nodes = self.nodes.iter().map(|name| Node {
            name: name.clone(),
            is_ready: self.running(Agent).any(|(_, it)| it.name == *name),
            ..Node::default()
        });
        let hosts = self.hosts.iter().zip(&file.hosts);
        Facts {
            hosts: hosts
                .map(|(facts, spec)| HostFacts {
                    packages: packages(spec),
                    ..facts.clone()
                })
                .collect(),
            cluster: self.serving().first().map(|&observer| ClusterFacts {
                observer,
                ca: String::new(),
                members: members.collect(),
                nodes: nodes.collect(),
                objects_differ: !file.manifests.is_empty()
                    && (self.manifests != file.manifests || self.objects != file.objects),
                objects: self.objects.clone(),
                lease_ms: Some(self.lease_ms),
            }),
            release_checksums: Role::ALL.iter().map(Role::to_string).collect(),
            context: match &self.context {
                None => ContextState::Missing,
                Some(_) if self.serving().is_empty() => ContextState::Foreign,
                Some(ids) if ids.iter().eq(self.members.iter().map(|member| &member.id)) => {
                    ContextState::Current
                }
                Some(_) => ContextState::Outdated,
            },
            ..Facts::default()
        }
    }

    /// Executes a step. Every change uses one unit of `fuel`, and the run is interrupted when none is left.
    fn execute(&mut self, file: &ClusterFile, step: &Step, fuel: &mut usize) -> Option<()> {
        let mut spend = || fuel.checked_sub(1).map(|left| *fuel = left);
        let (serving, voters, spec, name) = (
            self.serving(),
            self.voters(),
            &file.hosts[step.host],
            &step.subject,
        );
        let assert_serves =
            |via: usize| assert!(serving.contains(&via), "{step}: h{via} cannot serve requests");
        let host = &mut self.hosts[step.host];
        let configure = |host: &mut HostFacts, role: Role| {
            let service = &mut host.services[role as usize];
            assert!(service.version.is_some(), "{step}: not installed");
            service.needs_restart = false;
            if let Some(settings) = spec.roles.get(&role) {
                service.env_file = env_file::render(&service.env_file, settings);
            }
        };
        let identity = |id| {
            Some(Identity {
                id,
                name: name.clone(),
                ..Identity::default()
            })
        };
        let member = |id, state| Member {
            id,
            name: name.clone(),
            address: String::new(),
            level: 20,
            state,
        };
        spend()?;
        match &step.action {
            Action::Install { init, .. } | Action::Adopt { init } => {
                if let Action::Install { roles, .. } = &step.action {
                    let may_restart = serving.contains(&step.host);
                    assert!(
                        !may_restart || serving.len() == voters.len(),
                        "{step}: another voter is down"
                    );
                    roles
                        .iter()
                        .for_each(|role| host.services[*role as usize].version = Some(String::new()));
                    host.programs.push('x');
                    spend()?;
                }
                host.record = Some(Record {
                    name: file.name.clone(),
                    init: init.clone(),
                    packages: packages(spec),
                    programs: host.programs.clone(),
                });
            }
            Action::Initialize => {
                assert_eq!(self.last_id, 0, "a second cluster was initialized");
                configure(host, Controller);
                host.leftovers = Leftovers::Interrupted;
                spend()?;
                self.last_id = 1;
                self.lease_ms = file.lease_ms.unwrap_or_default();
                self.members.push(member(1, MemberState::Follower));
                (host.services[0].identity, host.leftovers) = (identity(1), Leftovers::None);
                spend()?;
                host.services[0].is_active = true;
            }
            Action::Join {
                role: Controller,
                via,
            } => {
                assert_serves(*via);
                assert!(
                    host.identity(Controller).is_none() && self.members.iter().all(|it| it.name != *name)
                );
                configure(host, Controller);
                host.leftovers = Leftovers::Interrupted;
                self.last_id += 1;
                self.members.push(member(self.last_id, MemberState::Learner));
                spend()?;
                (host.services[0].identity, host.leftovers) = (identity(self.last_id), Leftovers::None);
                spend()?;
                host.services[0].is_active = true;
                spend()?;
                self.members.last_mut()?.state = MemberState::Follower;
            }
            Action::Join { role: Agent, via } => {
                assert_serves(*via);
                configure(host, Agent);
                (host.services[1].identity, host.services[1].is_active) = (None, false);
                self.nodes.insert(name.clone());
                spend()?;
                host.services[1].identity = identity(0);
                spend()?;
                host.services[1].is_active = true;
            }
            Action::Start(role) | Action::Restart { role, .. } => {
                if *role == Controller && serving.contains(&step.host) {
                    assert_eq!(serving.len(), voters.len(), "{step}: another voter is down");
                }
                configure(host, *role);
                let service = &mut host.services[*role as usize];
                service.needs_restart = true;
                spend()?;
                (service.needs_restart, service.is_active) = (false, true);
            }
            Action::Await { role, via } => {
                assert_serves(*via);
                assert!(host.service(*role).is_active, "{step}: waits forever");
                if *role == Controller {
                    self.members.iter_mut().find(|it| it.name == *name).unwrap().state =
                        MemberState::Follower;
                }
            }
            Action::CancelJoin | Action::RemoveMember => {
                assert_serves(step.host);
                let removed = self
                    .members
                    .remove(self.members.iter().position(|it| it.name == *name).unwrap());
                assert!(
                    step.is_removal() || !removed.is_voting(),
                    "{step}: a voter is removed without consent"
                );
            }
            Action::Drain => assert_serves(step.host),
            Action::DeleteNode => assert!(self.nodes.remove(name)),
            Action::Retire(role) => {
                match role {
                    Controller => assert!(self.members.iter().all(|it| it.name != *name)),
                    Agent => assert!(!self.nodes.contains(name)),
                }
                host.services[*role as usize].is_active = false;
                spend()?;
                host.services[*role as usize].identity = None;
            }
            Action::ApplyObjects => {
                self.manifests.clone_from(&file.manifests);
                self.objects.extend(file.objects.clone());
            }
            Action::DeleteObject(object) => assert!(self.objects.remove(object) && step.is_removal()),
            Action::SetLease(lease_ms) => self.lease_ms = *lease_ms,
            Action::Upgrade(_) => panic!("{step}: the release has not changed"),
            Action::ScheduleBackups => host.backups = file.backups.as_ref().map(Backups::fingerprint),
            Action::UnscheduleBackups => host.backups = None,
            Action::WriteContexts => {
                assert_serves(step.host);
                self.context = Some(voters);
            }
        }
        Some(())
    }

    /// Runs the command once.
    fn apply(&mut self, file: &ClusterFile, mut fuel: usize) -> Option<()> {
        for _ in 0..3 {
            let plan = plan(file, &self.observe(file)).unwrap();
            for step in plan.steps() {
                let had_quorum = !self.serving().is_empty();
                let outcome = self.execute(file, step, &mut fuel);
                assert!(
                    !had_quorum || !self.serving().is_empty(),
                    "{step} lost the quorum"
                );
                outcome?;
            }
            if plan.sequel == Sequel::Done {
                return Some(());
            }
        }
        panic!("too many partial plans");
    }
}

fn describe(file: &ClusterFile, facts: &Facts) -> Vec<String> {
    plan(file, facts).unwrap().steps().map(Step::to_string).collect()
}

fn converged() -> (ClusterFile, World) {
    let (file, mut world) = (cluster_file(&[BOTH; 3], 0), World::new(3));
    world.apply(&file, usize::MAX);
    (file, world)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn interrupted_runs_converge_and_keep_the_quorum(
        edits in vec((vec(0..5_usize, 5), 0..5_usize, 0..3_u8, 0..40_usize, vec((0..5_usize, 0..3_usize), 0..3)), 1..6),
    ) {
        let mut world = World::new(5);
        for (roles, controller, setting, fuel, faults) in edits {
            let mut roles = Vec::from_iter(roles.into_iter().map(|index| ROLE_SETS[index]));
            roles[controller] = BOTH;
            let file = cluster_file(&roles, setting);
            world.apply(&file, fuel);
            for (host, fault) in faults {
                if fault < 2 {
                    world.hosts[host].services[fault].is_active = false;
                } else if world.serving().len() * 2 > world.voters().len() + 2 {
                    world.hosts[host] = fresh_host(host);
                }
            }
            // The next edit starts from the interrupted state.
            let mut resumed = world.clone();
            resumed.apply(&file, usize::MAX);
            prop_assert_eq!(describe(&file, &resumed.observe(&file)), [""; 0]);
            prop_assert_eq!(&resumed.objects, &file.objects);
            prop_assert!(file.lease_ms.is_none_or(|lease_ms| lease_ms == resumed.lease_ms));
            let hosts_with = |role| Vec::from_iter((0..5).filter(|index| roles[*index].contains(&role)));
            prop_assert_eq!(resumed.serving(), hosts_with(Controller));
            prop_assert_eq!(resumed.members.len(), hosts_with(Controller).len());
            prop_assert_eq!(Vec::from_iter(resumed.running(Agent).map(|(index, _)| index)), hosts_with(Agent));
            prop_assert_eq!(resumed.nodes.len(), hosts_with(Agent).len());
        }
    }
}

#[test]
fn unsafe_changes_are_refused() {
    type Change = fn(&mut ClusterFile, &mut Facts);
    let cases: [(&str, Change); 14] = [
        ("different clusters", |_, facts| {
            facts.hosts[1].services[1]
                .identity
                .as_mut()
                .unwrap()
                .cluster_id
                .push('x')
        }),
        ("belongs to the cluster prod", |file, _| file.name.push('x')),
        ("has joined as h1", |file, _| {
            file.hosts[1].name = Some("x".to_owned())
        }),
        ("change its address by hand", |file, _| {
            file.hosts[1].address = Some([192, 0, 2, 9].into())
        }),
        ("\"cluster.local\"", |file, _| file.init.cluster_domain.push('x')),
        ("initialized by hand", |file, facts| {
            file.init.cluster_domain.push('x');
            facts.hosts.iter_mut().for_each(|host| host.record = None);
        }),
        ("same name as h0", |_, facts| facts.hosts[1] = fresh_host(0)),
        ("another running machine", |_, facts| {
            facts.hosts[1] = fresh_host(1)
        }),
        ("mount the controller's disk", |_, facts| {
            facts.hosts[1].leftovers = Leftovers::Unexplained
        }),
        ("not in the default directory", |_, facts| {
            facts.hosts[1].services[0].identity = None
        }),
        ("has another CA", |_, facts| facts.context = ContextState::Foreign),
        ("no listed controller has a quorum", |_, facts| {
            (facts.cluster, facts.hosts[0], facts.hosts[1]) = (None, fresh_host(0), fresh_host(1));
        }),
        ("were they reinstalled", |_, facts| {
            (facts.cluster, facts.hosts, facts.context) = (None, World::new(3).hosts, ContextState::Foreign);
        }),
        ("has the data of pvc/db", |file, facts| {
            file.hosts.pop();
            facts.cluster.as_mut().unwrap().nodes[2]
                .volumes
                .push("pvc/db".to_owned());
        }),
    ];
    for (expected, change) in cases {
        let (mut file, world) = converged();
        let mut facts = world.observe(&file);
        change(&mut file, &mut facts);
        let refusals = plan(&file, &facts).expect_err(expected).join("\n");
        assert!(refusals.contains(expected), "{expected}: {refusals}");
    }
}

#[test]
fn release_is_adopted_after_a_manual_upgrade() {
    let (file, world) = converged();
    let mut facts = world.observe(&file);
    facts.release_checksums = ["new".to_owned()].into();
    for host in &mut facts.hosts {
        (host.programs, host.packages) = ("new".to_owned(), facts.release_checksums.clone());
    }
    let steps = describe(&file, &facts);
    assert!(
        steps.len() == 3 && steps.iter().all(|step| step.contains("adopt")),
        "{steps:?}"
    );
}

#[test]
fn services_restart_one_at_a_time_and_the_leader_last() {
    let file = cluster_file(&[BOTH; 3], 1);
    let mut facts = converged().1.observe(&file);
    facts.cluster.as_mut().unwrap().members[0].state = MemberState::Leader;
    let plan = plan(&file, &facts).unwrap();
    assert!(plan.stages.iter().all(|stage| stage.len() == 1));
    assert_eq!(
        Vec::from_iter(plan.steps().take(6).map(|step| step.host)),
        [1, 2, 0, 0, 1, 2]
    );
}

#[test]
fn lost_machine_is_removed_without_a_drain() {
    let (mut file, mut world) = converged();
    file.hosts.pop();
    world.hosts.pop();
    assert_eq!(
        describe(&file, &world.observe(&file))[..2],
        [
            "h2: remove the controller from the cluster",
            "h2: delete the node"
        ]
    );
}

#[test]
fn corrected_setting_restarts_one_controller_of_a_cluster_without_a_quorum() {
    let (unchanged, world) = converged();
    let mut facts = world.observe(&unchanged);
    facts.cluster = None;
    assert!(plan(&unchanged, &facts).is_err());
    assert_eq!(
        describe(&cluster_file(&[BOTH; 3], 1), &facts),
        ["h0: start the controller"]
    );
}

#[test]
fn translated_address_and_wrong_clock_cause_warnings_only_before_the_join() {
    let warnings = |file: &ClusterFile, world: &World| {
        let mut facts = world.observe(file);
        facts.hosts[0].ssh_address = Some([203, 0, 113, 1].into());
        facts.hosts[0].route_address = Some([10, 0, 0, 1].into());
        facts.hosts[1].clock_offset = -600;
        facts.hosts[2].lacks_iproute = true;
        plan(file, &facts).unwrap().warnings
    };
    let (mut file, joined) = converged();
    let found = warnings(&file, &World::new(3));
    assert!(found[0].contains("`address: 203.0.113.1`"), "{found:?}");
    assert!(found[1].starts_with("h1: its clock is 600 s behind"), "{found:?}");
    assert!(found[2].starts_with("h2: its routes and ports"), "{found:?}");
    assert_eq!(warnings(&file, &joined), [""; 0]);
    file.hosts[0].address = Some([10, 0, 0, 1].into());
    assert_eq!(warnings(&file, &World::new(3)), found[1..]);
}

#[test]
fn plan_warns_about_faulty_nodes_and_the_volumes_of_a_reinstalled_host() {
    let (file, mut world) = converged();
    world.hosts[2] = fresh_host(2);
    let mut facts = world.observe(&file);
    let nodes = &mut facts.cluster.as_mut().unwrap().nodes;
    nodes[0].problems.push("NetworkDegraded".to_owned());
    nodes
        .iter_mut()
        .for_each(|node| node.volumes.push("pvc/db".to_owned()));
    let warnings = plan(&file, &facts).unwrap().warnings;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("h2: it replaces the node that had the data of pvc/db"));
    assert!(warnings[1].starts_with("node h0 reports NetworkDegraded"));
}
