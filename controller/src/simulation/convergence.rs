//! Checks that a cluster converges to its desired state after the faults stop.

use std::time::Duration;

use identity::MemberId;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use raft::store::sim::Fault;
use state::{State, invariant};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::member::Machine;
use super::scenario::{HEALTHY_NETWORK, Scenario};
use super::workload_checks;
use crate::simulated_host;

/// The time limit for convergence.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

impl Scenario {
    /// Heals all faults, then waits until the clients finish and the cluster converges.
    pub(super) async fn heal_and_converge(
        &mut self,
        clients: Vec<JoinHandle<()>>,
        watchers: Vec<JoinHandle<()>>,
        goal: &watch::Sender<Option<u64>>,
    ) -> Result<State, String> {
        self.world.network.log(format_args!("the trouble is over"));
        self.world.network.heal();
        self.world.network.set_conditions(HEALTHY_NETWORK);
        for (id, machine) in &self.machines {
            machine.set_latency(Duration::from_millis(2));
            simulated_host::set_blocking_delay(*id, Duration::ZERO);
        }
        // Restart machines with a pending or unnoticed disk fault, which clears the fault, and machines with the old version, which
        // upgrades them.
        let fails = |machine: &&Machine| {
            machine.level < self.level || machine.disks().iter().any(|disk| disk.fault() != Fault::None)
        };
        let failing: Vec<MemberId> = self
            .machines
            .values()
            .filter(fails)
            .map(|machine| machine.id)
            .collect();
        for id in failing {
            self.crash(id, false);
        }
        let began = Instant::now();
        let finished = |tasks: &[JoinHandle<()>]| tasks.iter().all(JoinHandle::is_finished);
        let state = loop {
            if began.elapsed() > CONVERGENCE_TIMEOUT {
                return Err(format!(
                    "after {CONVERGENCE_TIMEOUT:?} of calm: clients done: {}, watchers done: {}, {}",
                    finished(&clients),
                    finished(&watchers),
                    self.converged_state().err().unwrap_or_default()
                ));
            }
            self.pass_time(Instant::now() + Duration::from_millis(200)).await;
            let Some(state) = finished(&clients).then(|| self.converged_state().ok()).flatten() else {
                continue;
            };
            if goal.borrow().is_none() {
                let maps = self
                    .world
                    .history
                    .last_revision_of(|object| matches!(object.object, Some(Any::ConfigMap(_))));
                goal.send_replace(Some(maps));
            }
            if finished(&watchers) {
                break state;
            }
        };
        for task in clients.into_iter().chain(watchers) {
            task.await.map_err(|cause| cause.to_string())?;
        }
        invariant::check(&state).map_err(|violation| violation.to_string())?;
        Ok(state)
    }

    /// Like [`Self::heal_and_converge`], without clients.
    pub(super) async fn converge(&mut self) -> Result<State, String> {
        self.heal_and_converge(Vec::new(), Vec::new(), &watch::Sender::new(None))
            .await
    }

    /// Returns the state if all members agree on it and it has converged; otherwise a description of the difference.
    fn converged_state(&self) -> Result<State, String> {
        let mut states = Vec::new();
        for id in self.machines.keys() {
            let node = self
                .node(*id)
                .ok_or_else(|| format!("member {id} does not run"))?;
            if node.leadership().borrow().leader.is_none() {
                return Err(format!("member {id} knows no leader"));
            }
            let members = node.members();
            if !node.is_membership_settled() || !members.iter().all(|member| member.voter) {
                return Err(format!(
                    "to member {id} a change of the members is not done: {members:?}"
                ));
            }
            if !members.iter().map(|member| &member.id).eq(self.machines.keys()) {
                return Err(format!(
                    "the members are to be {:?}, and member {id} has {members:?}",
                    self.machines.keys()
                ));
            }
            states.push((*id, node.local_state()));
        }
        let (first, state) = &states[0];
        if state.level() < self.level {
            return Err(format!(
                "schema level {} is in use yet, all know {}",
                state.level(),
                self.level
            ));
        }
        let bytes: Vec<Vec<u8>> = state.encode().collect();
        for (id, other) in &states[1..] {
            if other.revision() != state.revision() {
                return Err(format!(
                    "member {id} is at revision {}, member {first} at {}",
                    other.revision(),
                    state.revision()
                ));
            }
            if !other.encode().eq(bytes.iter().cloned()) {
                return Err(format!("members {first} and {id} have different states"));
            }
        }
        for deployment in state.list(Kind::Deployment, None, None) {
            let name = object::display(&deployment).to_string();
            let Some(Any::Deployment(it)) = deployment.object else {
                continue;
            };
            let wanted = it.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
            let status = it.status.unwrap_or_default();
            if (status.ready_replicas, status.replicas, status.updated_replicas) != (wanted, wanted, wanted) {
                return Err(format!("{name} is to have {wanted} replicas: {status:?}"));
            }
        }
        workload_checks::check_converged(state, self.nodes.len())?;
        for node in &self.nodes {
            let mut wanted: Vec<String> = state
                .pod_versions_on(&node.name)
                .map(|(uid, _)| uid.to_owned())
                .collect();
            wanted.sort();
            if node.pods() != wanted {
                return Err(format!("{} has {:?}, not {wanted:?}", node.name, node.pods()));
            }
        }
        Ok(state.clone())
    }
}
