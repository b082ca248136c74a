//! CA rotation, API access objects, ACME, volume operations and aggregation across leader changes. All five have work at the same time,
//! while leaders crash, are partitioned or transfer their leadership, often between a counterpart's action and its response.
//!
//! Each submodule has the work, the simulated counterpart and the guarantees of one task.
//!
//! Token signatures and the keys of ACME orders use real randomness. Their sizes are constant and no decision depends on their bytes, so
//! the seed still determines the time and the size of every message.

pub(crate) mod acme_server;
pub(crate) mod aggregated_api;
mod api_access;
pub(super) mod backups;
mod ca_rotation;

use std::cell::RefCell;
use std::time::Duration;

use host::new_uuid;
use model::Kind;
use model::object::{self, Typed};
use proto::state::v1::DeleteOp;
use rpc::v1::{ApplyItem, ApplyRequest, DeleteRequest, RotateCaRequest};
use state::State;
use state::key::ObjectKey;
use state::rotation::{FINISHED, ISSUING};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::client::Client;
use super::member::World;
use super::scenario::{MEMBERSHIP_CLIENT, Scenario, ScenarioReport};
use super::{SEEDS, authority, env_number, run_and_catch_panics};
use crate::simulated_host::Random;

/// This scenario runs once for this many seeds of the general one.
const GENERAL_SEEDS_PER_RUN: u64 = 2;
/// The time limit for reaching a goal.
const GOAL_TIMEOUT: Duration = Duration::from_secs(240);
/// The interval at which the scenario checks the state and injects faults.
const STEP: Duration = Duration::from_millis(25);
/// The shortest and longest time between two faults.
const LEADER_MS: (u64, u64) = (3_000, 14_000);
/// The most faults that interrupt a request to one counterpart. With more, the tasks could exhaust their retries.
const INTERRUPTIONS_MAX: u32 = 3;

thread_local! {
    /// `None` in all other scenarios.
    static COUNTERPARTS: RefCell<Option<Counterparts>> = const { RefCell::new(None) };
}

/// The servers that the tasks call.
struct Counterparts {
    world: World,
    random: Random,
    acme: acme_server::Server,
    api: aggregated_api::Server,
    repository: backups::Repository,
    /// A counterpart has executed a request, and the leader is to fail before it receives the response.
    is_fault_due: bool,
}

/// Whether the scenario injects faults while it waits.
#[derive(Clone, Copy, PartialEq)]
enum Leaders {
    Changing,
    Stable,
}

/// A call of the administrator.
enum Request {
    Apply(ApplyRequest),
    Delete(DeleteRequest),
    RotateCa(RotateCaRequest),
}

/// Forgets the counterparts of the thread's previous simulation.
pub(super) fn reset() {
    COUNTERPARTS.set(None);
}

fn with_counterparts<T>(work: impl FnOnce(&mut Counterparts) -> T) -> Option<T> {
    COUNTERPARTS.with_borrow_mut(|all| all.as_mut().map(work))
}

fn find<'a, T: Typed>(state: &'a State, namespace: &str, name: &str) -> Result<&'a T, String> {
    let key = ObjectKey::new(T::KIND, namespace, name);
    let found = state.records().get(&key).and_then(|record| record.typed());
    found.ok_or_else(|| format!("{key} does not exist"))
}

fn require(condition: bool, failure: impl FnOnce() -> String) -> Result<(), String> {
    condition.then_some(()).ok_or_else(failure)
}

impl Counterparts {
    /// Requests a fault for one in three requests. Returns the counterpart's new count of interruptions.
    fn maybe_interrupt(&mut self, interruptions: u32) -> u32 {
        let interrupts = interruptions < INTERRUPTIONS_MAX && self.random.below(3) == 0;
        self.is_fault_due |= interrupts;
        interruptions + u32::from(interrupts)
    }
}

impl Scenario {
    async fn run_leader_tasks(&mut self) -> Result<(), String> {
        self.level = state::SCHEMA_LEVEL;
        self.bootstrap(3).await?;
        self.converge().await?;
        let manifests = [api_access::MANIFEST, aggregated_api::MANIFEST, backups::MANIFEST];
        self.apply(&manifests.join("---")).await?;

        self.stop_a_follower();
        self.rotate_ca("BEGIN").await?;
        self.apply(&acme_server::manifest()).await?;
        self.wait_until(Leaders::Changing, &|scenario, state| {
            backups::check_volumes_exist(state)?;
            scenario.check_trust(state, ISSUING)
        })
        .await?;

        aggregated_api::set_running(false);
        self.apply(backups::MANUAL_BACKUPS).await?;
        self.delete_api_access_objects().await?;
        self.depose_leader();
        self.wait_until(Leaders::Changing, &|_, state| {
            aggregated_api::check_condition(state)
        })
        .await?;

        aggregated_api::set_running(true);
        self.rotate_ca("FINISH").await?;
        self.depose_leader();
        self.wait_until(Leaders::Changing, &|scenario, state| {
            acme_server::check_certificates(state)?;
            backups::check_finished(state)?;
            api_access::check_orphan_is_deleted(state)?;
            scenario.check_trust(state, FINISHED)
        })
        .await?;

        // Each new leader starts with a full pass, which would hide a task that misses changes during its term.
        self.converge().await?;
        self.rotate_ca("BEGIN").await?;
        self.wait_until(Leaders::Stable, &|scenario, state| {
            scenario.check_trust(state, ISSUING)
        })
        .await?;
        self.delete_namespaces_during_an_outage().await?;
        self.converge().await?;
        backups::check_history(&self.world.history.snapshot())?;
        let terms = self.world.history.terms();
        require(terms >= 3, || format!("only {terms} terms had a leader"))
    }

    /// Checks that the rotation is in `phase`, and that all published certificates and tokens have followed it.
    fn check_trust(&self, state: &State, phase: &str) -> Result<(), String> {
        let authorities = self.check_rotation(state, phase)?;
        aggregated_api::check_condition(state)?;
        aggregated_api::check_published_cas(state, authorities)?;
        api_access::check_objects(state, authorities)
    }

    /// Advances the time by one step, and returns the newest state if there is a leader.
    async fn step(&mut self) -> Result<Option<State>, String> {
        self.pass_time(Instant::now() + STEP).await;
        let nodes = self.machines.values().filter_map(|machine| machine.node());
        let newest = nodes.max_by_key(|node| node.applied().borrow().next_index());
        let Some(state) = newest.map(|node| node.local_state()) else {
            return Ok(None);
        };
        self.check_signing_key_is_everywhere(&state)?;
        aggregated_api::load_client_cas(&state);
        Ok(self.leader().map(|_| state))
    }

    async fn wait_until(
        &mut self,
        leaders: Leaders,
        goal: &dyn Fn(&Self, &State) -> Result<(), String>,
    ) -> Result<(), String> {
        let end = Instant::now() + GOAL_TIMEOUT;
        let mut fault_at = Instant::now() + self.random.millis(0, LEADER_MS.1);
        let mut missing = "there is no leader".to_owned();
        while Instant::now() < end {
            let Some(state) = self.step().await? else { continue };
            match goal(self, &state) {
                Ok(()) => return Ok(()),
                Err(cause) => missing = cause,
            }
            let is_due = with_counterparts(|all| std::mem::take(&mut all.is_fault_due)) == Some(true);
            if leaders == Leaders::Changing && (is_due || Instant::now() >= fault_at) {
                self.depose_leader();
                fault_at = Instant::now() + self.random.millis(LEADER_MS.0, LEADER_MS.1);
            }
        }
        Err(format!("after {GOAL_TIMEOUT:?}, {missing}"))
    }

    /// A partitioned leader keeps running its tasks beside its successor, and still reaches the counterparts.
    fn depose_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        let others = Vec::from_iter(self.machines.keys().copied().filter(|id| *id != leader));
        match self.random.below(4) {
            0 => self.transfer_leadership_to(others[0]),
            1 => {
                self.cut(leader, others);
                let (network, duration) = (self.world.network.clone(), self.random.millis(2000, 6000));
                drop(self.world.network.spawn(0, async move {
                    tokio::time::sleep(duration).await;
                    network.heal();
                }));
            }
            crash => self.crash(leader, crash == 2),
        }
    }

    async fn apply(&mut self, manifest: &str) -> Result<(), String> {
        let manifests = model::read::manifests("leader tasks", manifest.as_bytes()).expect("valid manifests");
        let items = manifests.into_iter().map(|manifest| ApplyItem {
            object: Some(manifest.object),
            ..ApplyItem::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            request_id: new_uuid(),
            ..ApplyRequest::default()
        };
        self.send_until_confirmed(Request::Apply(request)).await
    }

    async fn delete(&mut self, kind: Kind, namespace: &str, name: &str) -> Result<(), String> {
        let target = DeleteOp {
            key: Some(object::make_key(kind, namespace, name)),
            ..DeleteOp::default()
        };
        let request = DeleteRequest {
            targets: vec![target],
            request_id: new_uuid(),
            ..DeleteRequest::default()
        };
        self.send_until_confirmed(Request::Delete(request)).await
    }

    async fn send_until_confirmed(&mut self, request: Request) -> Result<(), String> {
        let mut client = Client::new(&self.world, MEMBERSHIP_CLIENT, &mut self.random);
        let end = Instant::now() + GOAL_TIMEOUT;
        let sending = self.world.network.spawn(MEMBERSHIP_CLIENT, async move {
            while let Err(status) = request.send(&mut client).await {
                require(
                    Instant::now() < end && status.code() != Code::InvalidArgument,
                    || status.to_string(),
                )?;
                client.sleep_random(50, 300).await;
            }
            Ok(())
        });
        while !sending.is_finished() {
            self.step().await?;
        }
        sending.await.map_err(|cause| cause.to_string())?
    }
}

impl Request {
    async fn send(&self, client: &mut Client) -> Result<(), Status> {
        let member = client.any_member();
        let mut api = client.api(member);
        match self {
            Self::Apply(request) => client.with_timeout(api.apply(request.clone())).await.map(drop),
            Self::RotateCa(request) => client
                .with_timeout(api.rotate_ca(request.clone()))
                .await
                .map(drop),
            Self::Delete(request) => match client.with_timeout(api.delete(request.clone())).await {
                Err(status) if status.code() == Code::NotFound => Ok(()), // an earlier attempt succeeded
                outcome => outcome.map(drop),
            },
        }
    }
}

fn run_seed(seed: u64) -> ScenarioReport {
    run_and_catch_panics(seed, async {
        let mut scenario = Scenario::new(seed, authority());
        scenario.world.network.omit_checksums();
        COUNTERPARTS.set(Some(Counterparts {
            world: scenario.world.clone(),
            random: Random::new(scenario.random.next()),
            acme: acme_server::Server::default(),
            api: aggregated_api::Server::default(),
            repository: backups::Repository::default(),
            is_fault_due: false,
        }));
        if let Err(cause) = scenario.run_leader_tasks().await {
            scenario.world.history.record_violation(cause);
        }
        reset();
        scenario.into_report()
    })
}

#[test]
fn tasks_keep_their_guarantees_across_leader_changes() {
    let runs = env_number("BULKHEAD_SEEDS")
        .unwrap_or(SEEDS)
        .div_ceil(GENERAL_SEEDS_PER_RUN);
    let mut failed = Vec::new();
    for seed in env_number("BULKHEAD_SEED").map_or(0..runs, |seed| seed..seed + 1) {
        let report = run_seed(seed);
        if std::env::var_os("BULKHEAD_TRACE").is_some() {
            eprint!("{}", report.trace);
        }
        eprintln!("seed {seed}: {} terms had a leader", report.led);
        failed.extend(
            report
                .violations
                .iter()
                .map(|it| format!("BULKHEAD_SEED={seed}: {it}")),
        );
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn same_seed_produces_the_same_trace() {
    super::assert_reproducible(env_number("BULKHEAD_SEED").unwrap_or(1), run_seed);
}
