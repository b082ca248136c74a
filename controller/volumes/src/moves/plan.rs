//! Decides the next step of a move. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Kind;
use model::kinds::volume_move::DOWNTIME_SECONDS_DEFAULT;
use model::kinds::volume_operations::Phase;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{
    BoundVolume, PersistentVolume, PersistentVolumeClaim, VolumeBackup, VolumeMove, VolumeMoveSpec,
    VolumeOperationStatus,
};
use rpc::v1::{ReceiveVolume, SendVolume};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::storage::capacity_bytes;
use state::kinds::storage::replacement::{Owner, Pods, Replacement, StagedVolume};
use state::record::millis;
use state::{State, identity};

use super::route::{Group, movable_volume, unavailable_reason};
use crate::operation::Failure;

/// The values of `status.step`.
pub(super) const COPYING: &str = "Copying";
pub(super) const FINALIZING: &str = "Finalizing";

/// The fewest passes while the pods run. The first one takes so long that many files have changed when it ends.
const LIVE_PASSES_MIN: u32 = 2;
/// The most passes while the pods run, for a workload whose changes shrink only slowly.
const LIVE_PASSES_MAX: u32 = 8;
/// A pass with at most this many changed bytes is short enough for the downtime.
const SMALL_CHANGE_BYTES: u64 = 16 << 20;
/// The least time between the starts of two live passes. A source cannot trust the times of files that are about a second old, so it
/// reads them again in the next pass, which must not be the final one.
const PASS_INTERVAL_MS: i64 = 1200;
/// The age up to which the last live pass is recent enough to stop the pods.
const PASS_AGE_MS_MAX: i64 = 5000;
/// The longest time without progress while the pods run.
pub(super) const STALL_MS_MAX: i64 = 15 * 60_000;
/// A pass that fails after this time has probably copied some data.
const LONG_PASS_MS: i64 = 2000;
/// The most consecutive such passes that count as progress. Further ones probably fail at the same file.
const LONG_FAILURES_MAX: u32 = 10;
/// The longest time for which stopped pods wait for a target that is not ready. They can run on the source at once.
pub(super) const TARGET_OUTAGE_MS_MAX: i64 = 30_000;

/// The next step of a move.
#[derive(Debug)]
pub(super) enum Next {
    /// Wait until this node may run another operation.
    AcquireSlot(String),
    Commit(Box<Transition>),
    /// Run these passes concurrently.
    Copy(Vec<Pass>),
    Sleep(Duration),
    /// Wait for a change of the state. With a reason, the wait counts as a stall.
    Wait(Option<String>),
    Finish(Result<String, Failure>),
}

/// Operations and a status that are committed together.
#[derive(Debug)]
pub(super) struct Transition {
    pub(super) operations: Vec<Op>,
    pub(super) status: VolumeOperationStatus,
    /// The reason of an Event with the status's message.
    pub(super) event: Option<&'static str>,
}

/// The two calls that copy the changes of one volume.
#[derive(Clone, Debug)]
pub(super) struct Pass {
    pub(super) source: String,
    pub(super) send: SendVolume,
    pub(super) target: String,
    pub(super) receive: ReceiveVolume,
}

/// The knowledge of one leader about a move. Losing it only repeats work.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    pub(super) has_slot: bool,
    live_passes: u32,
    /// The changed bytes of the last two live passes, the later one last.
    changed_bytes: [u64; 2],
    last_pass_started_ms: i64,
    last_pass_ended_ms: i64,
    /// The uids of the staged volumes whose final pass has succeeded.
    sealed: BTreeSet<String>,
    /// The start of the current stall, and its latest reason.
    stall: Option<(i64, String)>,
    /// The passes since the last success that failed after [`LONG_PASS_MS`] or more.
    long_failures: u32,
}

impl Memory {
    /// Records that all these passes have succeeded.
    pub(super) fn record_passes(&mut self, passes: &[Pass], changed_bytes: u64, started_ms: i64, now: i64) {
        let finals = passes.iter().filter(|pass| pass.receive.final_pass);
        self.sealed.extend(
            finals
                .flat_map(|pass| &pass.receive.volume)
                .map(|it| it.uid.clone()),
        );
        self.live_passes += 1;
        self.changed_bytes = [self.changed_bytes[1], changed_bytes];
        (self.last_pass_started_ms, self.last_pass_ended_ms) = (started_ms, now);
        (self.stall, self.long_failures) = (None, 0);
    }

    /// Records passes that have failed or were interrupted. The next ones continue their work, so at first their time is not part of a stall.
    pub(super) fn record_incomplete_passes(&mut self, duration_ms: i64) {
        self.long_failures += u32::from(duration_ms >= LONG_PASS_MS);
        if let Some((since, _)) = self
            .stall
            .as_mut()
            .filter(|_| self.long_failures <= LONG_FAILURES_MAX)
        {
            *since += duration_ms;
        }
    }

    pub(super) fn record_stall(&mut self, reason: &str, now: i64) {
        let since = self.stall.as_ref().map_or(now, |(since, _)| *since);
        self.stall = Some((since, reason.to_owned()));
    }

    /// Whether another live pass would not shorten the downtime much.
    fn has_converged(&self) -> bool {
        let [earlier, last] = self.changed_bytes;
        let is_shrinking = last > SMALL_CHANGE_BYTES && last < earlier / 4 * 3;
        self.live_passes >= LIVE_PASSES_MAX || (self.live_passes >= LIVE_PASSES_MIN && !is_shrinking)
    }
}

/// Returns the next step. `now` is in milliseconds since 1970.
pub(super) fn next(state: &State, stored: &VolumeMove, memory: &Memory, now: i64) -> Next {
    let planner = Planner::new(state, stored, memory, now);
    let next = match planner.status.claims.is_empty() {
        true => planner.start(),
        false => planner.advance(),
    };
    next.unwrap_or_else(|reason| Next::Finish(Err(failure(&reason))))
}

/// Whether a running copy must stop, because [`next`] would fail the move or wait for a node.
pub(super) fn is_interrupted(state: &State, stored: &VolumeMove, memory: &Memory, now: i64) -> bool {
    let planner = Planner::new(state, stored, memory, now);
    !matches!(
        planner.volumes().and_then(|all| planner.check_health(&all)),
        Ok(None)
    )
}

/// Returns the failure of a move whose claims were not switched.
pub(super) fn failure(reason: &str) -> Failure {
    Failure::Permanent(format!("{reason}. Nothing was moved"))
}

/// One claim of a move in progress.
struct MovingVolume<'a> {
    name: &'a str,
    claim: &'a PersistentVolumeClaim,
    volume: &'a PersistentVolume,
    source: &'a str,
    staged: StagedVolume<'a>,
}

impl MovingVolume<'_> {
    /// A volume that its node has not provisioned has no data: a pod writes to it only after the state has recorded it.
    fn has_data(&self) -> bool {
        self.volume.status.as_ref().is_some_and(|status| status.made)
    }
}

struct Planner<'a> {
    state: &'a State,
    namespace: &'a str,
    uid: &'a str,
    spec: VolumeMoveSpec,
    status: VolumeOperationStatus,
    memory: &'a Memory,
    now: i64,
}

/// Each `Err` is the reason why the move fails.
impl<'a> Planner<'a> {
    fn new(state: &'a State, stored: &'a VolumeMove, memory: &'a Memory, now: i64) -> Self {
        let meta = stored.metadata.as_ref();
        Self {
            state,
            namespace: meta.map_or("", |meta| &meta.namespace),
            uid: meta.map_or("", |meta| &meta.uid),
            spec: stored.spec.clone().unwrap_or_default(),
            status: stored.status.clone().unwrap_or_default(),
            memory,
            now,
        }
    }

    /// Validates the move, and stages its volumes.
    fn start(&self) -> Result<Next, String> {
        let (spec, name) = (&self.spec, &self.spec.claim_name);
        let group = Group::collect(self.state, self.namespace, name)?;
        let source = group.source;
        if let Some(reason) = group.volumes.keys().find_map(|claim| self.busy_reason(claim)) {
            return Ok(Next::Finish(Err(Failure::Wait(reason))));
        }
        if source == spec.to_node || !(spec.from_node.is_empty() || spec.from_node == source) {
            return Ok(Next::Finish(Ok(format!("pvc/{name} is already on {source}"))));
        }
        if let Some(reason) = unavailable_reason(self.state, source) {
            return Err(format!(
                "the data of pvc/{name} cannot be read from node {source}: {reason}"
            ));
        }
        self.check_stall()?;
        group.check_pods(spec)?;
        let target = group.select_target(&spec.to_node)?;
        if !self.memory.has_slot {
            return Ok(Next::AcquireSlot(source.to_owned()));
        }
        let claims: Vec<String> = group.volumes.into_keys().collect();
        let replacements = claims.iter().filter_map(|claim| self.replacement(claim));
        let operations = replacements.map(|it| it.stage(&target, Owner::Object(self.uid.to_owned())));
        let operations = operations.collect();
        let status = VolumeOperationStatus {
            step: COPYING.to_owned(),
            message: format!("copying {} from {source} to {target}", format_claims(&claims)),
            node: source.to_owned(),
            target_node: target,
            claims,
            ..self.status.clone()
        };
        Ok(commit(operations, status, Some(COPYING)))
    }

    /// Returns the other operation that uses a claim.
    fn busy_reason(&self, name: &str) -> Option<String> {
        let staged = self.state.staged_volume(self.state.claim(self.namespace, name)?);
        let backup = || {
            let mut all = self.state.entries(Kind::VolumeBackup, Some(self.namespace), None);
            let (key, _) = all.find(|(_, record)| {
                record.typed::<VolumeBackup>().is_some_and(|it| {
                    Phase::from_status(it.status.as_ref()) == Phase::Running
                        && it.spec.iter().any(|spec| spec.claim_name == name)
                })
            })?;
            Some(format!("volumebackup/{}", key.name()))
        };
        let other = staged
            .map(|it| self.state.describe_operation(&it))
            .or_else(backup)?;
        Some(format!("waiting for {other}, which uses pvc/{name}"))
    }

    fn replacement(&self, name: &str) -> Option<Replacement> {
        let claim_uid = &self.state.claim(self.namespace, name)?.metadata.as_ref()?.uid;
        Some(Replacement {
            claim_uid: claim_uid.clone(),
            volume_uid: identity::uid(&["move", self.uid, claim_uid]),
        })
    }

    fn advance(&self) -> Result<Next, String> {
        if self.is_switched() {
            return Ok(Next::Finish(Ok(self.summary())));
        }
        let volumes = self.volumes()?;
        let held_at = hold_time_ms(&volumes);
        if held_at.is_none() {
            self.check_stall()?;
        }
        if let Some(reason) = self.check_health(&volumes)? {
            return Ok(Next::Wait(Some(reason)));
        }
        match held_at {
            Some(held_at) => Ok(self.finalize(&volumes, held_at)),
            None => self.copy_live(&volumes),
        }
    }

    fn check_stall(&self) -> Result<(), String> {
        match &self.memory.stall {
            Some((since, reason)) if self.now - since > STALL_MS_MAX => Err(format!(
                "no progress for {} minutes ({reason}); fix that, and start the move again",
                STALL_MS_MAX / 60_000
            )),
            _ => Ok(()),
        }
    }

    /// One command switches all claims, so any of them shows its result, also if its reply was lost.
    fn is_switched(&self) -> bool {
        self.status.claims.iter().any(|name| {
            let claim = self.state.claim(self.namespace, name);
            let bound = claim.and_then(|claim| self.state.bound_volume(claim)?.metadata.as_ref());
            bound
                .zip(self.replacement(name))
                .is_some_and(|(meta, it)| meta.uid == it.volume_uid)
        })
    }

    fn summary(&self) -> String {
        let status = &self.status;
        let (claims, seconds) = (
            format_claims(&status.claims),
            status.paused_milliseconds as f64 / 1000.0,
        );
        let (source, target) = (&status.node, &status.target_node);
        format!("moved {claims} from {source} to {target}; pods could not use the data for {seconds:.1} s")
    }

    fn volumes(&self) -> Result<Vec<MovingVolume<'_>>, String> {
        let volumes = self.status.claims.iter().map(|name| {
            let (volume, source) = movable_volume(self.state, self.namespace, name)?;
            let claim = self.state.claim(self.namespace, name);
            let staged = claim.and_then(|claim| self.state.staged_volume(claim));
            let staged = staged.filter(|it| it.operation_uid == self.uid && !it.is_terminating);
            let (claim, staged) = claim.zip(staged).ok_or_else(|| {
                format!("the PersistentVolume for the copy of pvc/{name} was deleted; start the move again")
            })?;
            Ok(MovingVolume {
                name,
                claim,
                volume,
                source,
                staged,
            })
        });
        volumes.collect()
    }

    /// Enforces the time limits. Returns the reason to wait if a node is unavailable.
    fn check_health(&self, volumes: &[MovingVolume<'_>]) -> Result<Option<String>, String> {
        let stall = self.memory.stall.as_ref();
        let held_at = hold_time_ms(volumes);
        let limit = self.spec.max_downtime_seconds.unwrap_or(DOWNTIME_SECONDS_DEFAULT);
        if held_at.is_some_and(|held_at| self.now - held_at > i64::from(limit) * 1000) {
            let cause = stall.map_or(
                "the pods stopped or the last changes were copied too slowly",
                |(_, why)| why,
            );
            return Err(format!(
                "the downtime exceeded {limit} s ({cause}); try again with a longer --max-downtime"
            ));
        }
        for node in volumes.iter().take(1).flat_map(|it| [it.staged.node, it.source]) {
            let Some(reason) = unavailable_reason(self.state, node) else {
                continue;
            };
            let reason = format!("node {node}: {reason}");
            let is_awaited_by_pods = held_at.is_some() && node == self.status.target_node;
            let since = self.unavailable_since_ms(node);
            let gives_up =
                since.is_none_or(|since| is_awaited_by_pods && self.now - since > TARGET_OUTAGE_MS_MAX);
            return match gives_up {
                true => Err(format!(
                    "{reason}; see `ctl why node/{node}`, and start the move again"
                )),
                false => Ok(Some(reason)),
            };
        }
        Ok(None)
    }

    /// Returns the time of the last change of a node's readiness; `None` if the node was deleted.
    fn unavailable_since_ms(&self, node: &str) -> Option<i64> {
        let status = self.state.node(node)?.status.as_ref();
        let ready = status.and_then(|status| conditions::get(&status.conditions, "Ready"));
        Some(millis(
            ready.and_then(|ready| ready.last_transition_time.as_ref()),
        ))
    }

    /// Copies while the pods run, and stops them once the remaining changes are few.
    fn copy_live(&self, volumes: &[MovingVolume<'_>]) -> Result<Next, String> {
        let memory = self.memory;
        if !memory.has_slot {
            return Ok(Next::AcquireSlot(self.status.node.clone()));
        }
        let passes = self.passes(volumes);
        if !passes.is_empty() && !memory.has_converged() {
            return Ok(match memory.last_pass_started_ms + PASS_INTERVAL_MS - self.now {
                early @ 1..=PASS_INTERVAL_MS => Next::Sleep(Duration::from_millis(early.unsigned_abs())),
                _ => Next::Copy(passes),
            });
        }
        if let Some(reason) = self.stop_obstacle(volumes) {
            return Ok(Next::Wait(Some(reason)));
        }
        if !passes.is_empty() && self.now - memory.last_pass_ended_ms > PASS_AGE_MS_MAX {
            return Ok(Next::Copy(passes));
        }
        self.hold(volumes)
    }

    fn users(&self, volumes: &[MovingVolume<'_>]) -> BTreeSet<&'a ObjectKey> {
        volumes
            .iter()
            .flat_map(|it| self.state.users_of_claim(it.claim))
            .collect()
    }

    /// Returns why the pods must keep running for now.
    fn stop_obstacle(&self, volumes: &[MovingVolume<'_>]) -> Option<String> {
        // The pods of another move are about to use the target's capacity, which the check before the hold must see.
        let target = &self.status.target_node;
        let held = self
            .state
            .staged_volumes()
            .filter(|it| it.held_since.is_some() && it.node == target);
        let mut owners = held.filter_map(|it| self.state.object_key_by_uid(it.operation_uid));
        if owners.any(|key| key.kind == Kind::VolumeMove) {
            return Some(format!("waiting for another move to {target} to finish"));
        }
        let users = self
            .users(volumes)
            .into_iter()
            .filter(|_| !self.spec.disable_eviction);
        let pods: Vec<_> = users
            .filter_map(|key| Some((key, self.state.records().get(key)?.pod()?)))
            .collect();
        let blocked = self.state.blocked_evictions(&pods).into_iter().zip(&pods);
        let (key, _) = blocked
            .filter_map(|(is_blocked, pod)| is_blocked.then_some(pod))
            .next()?;
        Some(match self.state.eviction_blocker(&key.to_proto()) {
            Some(blocker) => format!("pod/{}: {blocker}", key.name()),
            None => "a PodDisruptionBudget does not allow stopping all pods of the claims at once".to_owned(),
        })
    }

    /// Validates the move again, because the copy may have taken hours, and stops the pods.
    fn hold(&self, volumes: &[MovingVolume<'_>]) -> Result<Next, String> {
        let mut unchecked: BTreeSet<&String> = self.status.claims.iter().collect();
        while let Some(name) = unchecked.pop_first() {
            let group = Group::collect(self.state, self.namespace, name)?;
            if let Some(new) = group.volumes.keys().find(|it| !self.status.claims.contains(it)) {
                return Err(format!(
                    "a pod of pvc/{name} now mounts pvc/{new} too; start the move again"
                ));
            }
            group.check_pods(&self.spec)?;
            group.select_target(&self.status.target_node)?;
            unchecked.retain(|name| !group.volumes.contains_key(*name));
        }
        let pods = if self.spec.disable_eviction {
            Pods::Delete
        } else {
            Pods::Evict
        };
        let operations = volumes.iter().map(|it| it.staged.replacement().hold(pods));
        let message = match self.users(volumes).first() {
            Some(pod) => format!("stopping pod/{} and copying the last changes", pod.name()),
            None => "copying the last changes".to_owned(),
        };
        let status = VolumeOperationStatus {
            step: FINALIZING.to_owned(),
            message,
            bytes_done: 0,
            bytes_total: 0,
            ..self.status.clone()
        };
        Ok(commit(operations.collect(), status, Some(FINALIZING)))
    }

    /// Copies the last changes, and switches the claims.
    fn finalize(&self, volumes: &[MovingVolume<'_>], held_at: i64) -> Next {
        let passes = self.passes(volumes);
        if !passes.is_empty() {
            return Next::Copy(passes);
        }
        if !self.users(volumes).is_empty() {
            return Next::Wait(None); // the node's report of the exit is on its way
        }
        let operations = volumes.iter().map(|it| match it.has_data() {
            true => it.staged.replacement().switch(),
            false => it.staged.replacement().switch_empty(),
        });
        let status = VolumeOperationStatus {
            paused_milliseconds: (self.now - held_at).max(0),
            ..self.status.clone()
        };
        commit(operations.collect(), status, None)
    }

    /// Returns a pass for each volume that may differ from its copy. It is final if the claim is held.
    fn passes(&self, volumes: &[MovingVolume<'_>]) -> Vec<Pass> {
        let open = volumes
            .iter()
            .filter(|it| it.has_data() && !self.memory.sealed.contains(it.staged.uid));
        let passes = open.map(|it| {
            // The claim may have been expanded since the volume was staged.
            let (size, image) = (capacity_bytes(it.volume), it.staged.image);
            let final_pass = it.staged.held_since.is_some();
            let source = BoundVolume {
                uid: it
                    .volume
                    .metadata
                    .as_ref()
                    .map_or("", |meta| &meta.uid)
                    .to_owned(),
                made: true,
                size,
                image,
                ..BoundVolume::default()
            };
            let target = rpc::v1::StagedVolume {
                uid: it.staged.uid.to_owned(),
                claim: format!("{}/{}", self.namespace, it.name),
                size: crate::size_limit::fill_limit(self.state, it.volume),
                image,
            };
            Pass {
                source: it.source.to_owned(),
                send: SendVolume {
                    volume: Some(source),
                    final_pass,
                    held_since: it.staged.held_since.unwrap_or(0),
                },
                target: it.staged.node.to_owned(),
                receive: ReceiveVolume {
                    volume: Some(target),
                    final_pass,
                },
            }
        });
        passes.collect()
    }
}

/// Returns the start of the hold. One command holds all claims.
fn hold_time_ms(volumes: &[MovingVolume<'_>]) -> Option<i64> {
    let staged = volumes.first()?.staged;
    staged.held_since.map(|_| staged.hold_time_ms)
}

fn commit(operations: Vec<Op>, status: VolumeOperationStatus, event: Option<&'static str>) -> Next {
    Next::Commit(Box::new(Transition {
        operations,
        status,
        event,
    }))
}

fn format_claims(names: &[String]) -> String {
    format!("pvc/{}", names.join(", pvc/"))
}
