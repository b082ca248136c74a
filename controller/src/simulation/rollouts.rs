//! Rollbacks and canaries across leader changes. A workload gets two bad revisions and a good one, while every leader is crashed after a
//! few seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use model::rollout::{self, Phase};
use model::{Kind, object};
use proto::v1::{
    ContainerState, ContainerStateWaiting, ContainerStatus, Node, Object, Pod, PodStatus, RolloutStatus,
};
use state::kinds::nodes::is_lost;
use state::record::millis;
use tokio::sync::watch;
use tokio::time::Instant;

use super::client::Client;
use super::history::HistorySnapshot;
use super::scenario::{MEMBERSHIP_CLIENT, Scenario};
use super::{SEEDS, authority, env_number, run_in_simulation};

const KINDS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
const GOOD: &str = "app:2";
const CRASHING: &str = "app:crashing";
const UNREADY: &str = "app:unready";
const STATEFUL_SPEC: &str = "replicas: 3, volumeClaimTemplates: \
    [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}],";
/// This scenario runs once for this many seeds of the general one, because it is several times longer.
const GENERAL_SEEDS_PER_RUN: u64 = 32;
const CANARY_MS: i64 = 15_000;
/// The time limit for reaching a phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);
/// The shortest and longest time between two crashes. A leader never lasts as long as the canary or the deadline.
const LEADER_MS: (u64, u64) = (1_000, 10_000);

/// Returns the status of a pod with one of the bad images.
pub(super) fn bad_status(pod: &Pod) -> Option<PodStatus> {
    let reason = match image(pod) {
        CRASHING => "CrashLoopBackOff",
        UNREADY => "ImagePullBackOff",
        _ => return None,
    };
    let waiting = ContainerStateWaiting {
        reason: reason.to_owned(),
        ..ContainerStateWaiting::default()
    };
    let container = ContainerStatus {
        name: "main".to_owned(),
        restart_count: if image(pod) == CRASHING { 3 } else { 0 },
        state: Some(ContainerState {
            waiting: Some(waiting),
            ..ContainerState::default()
        }),
        ..ContainerStatus::default()
    };
    Some(PodStatus {
        phase: "Running".to_owned(),
        container_statuses: vec![container],
        ..PodStatus::default()
    })
}

fn image(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.containers.first())
        .map_or("", |it| &it.image)
}

fn manifest(kind: Kind, image: &str, has_canary: bool) -> String {
    let (deadline, spec) = match kind {
        Kind::Deployment => ("", "replicas: 3, progressDeadlineSeconds: 60,"),
        Kind::StatefulSet => ("bulkhead.io/progress-deadline: 60s,", STATEFUL_SPEC),
        _ => ("bulkhead.io/progress-deadline: 60s,", ""),
    };
    let canary = match has_canary {
        true => format!(
            "bulkhead.io/canary: '1', bulkhead.io/canary-duration: {}s,",
            CANARY_MS / 1000
        ),
        false => String::new(),
    };
    format!(
        "{{apiVersion: apps/v1, kind: {kind}, \
         metadata: {{name: app, annotations: {{{deadline} {canary} bulkhead.io/auto-rollback: 'true'}}}}, \
         spec: {{{spec} selector: {{matchLabels: {{app: app}}}}, \
         template: {{metadata: {{labels: {{app: app}}}}, spec: {{containers: [{{name: main, image: '{image}'}}]}}}}}}}}"
    )
}

impl Scenario {
    async fn run_rollouts(&mut self, kind: Kind) -> Result<(), String> {
        self.bootstrap(3).await?;
        // An upgrade scenario starts with old members, which this replaces.
        self.level = state::SCHEMA_LEVEL;
        let (goal, _goals) = watch::channel(None);
        self.heal_and_converge(Vec::new(), Vec::new(), &goal).await?;
        let canary_first = self.random.below(2) == 0;
        for (image, has_canary, phase) in [
            ("app:1", false, Phase::Complete),
            (CRASHING, canary_first, Phase::RolledBack),
            (UNREADY, !canary_first, Phase::RolledBack),
            // A GitOps tool applies a rejected revision again.
            (CRASHING, false, Phase::RolledBack),
            (GOOD, true, Phase::Complete),
        ] {
            self.apply_until_confirmed(manifest(kind, image, has_canary))
                .await?;
            self.crash_leaders_until(kind, image, phase).await?;
        }
        self.heal_and_converge(Vec::new(), Vec::new(), &goal).await?;
        check_history(&self.world.history.snapshot())
    }

    async fn apply_until_confirmed(&mut self, manifest: String) -> Result<(), String> {
        let mut client = Client::new(&self.world, MEMBERSHIP_CLIENT, &mut self.random);
        let applying = self.world.network.spawn(MEMBERSHIP_CLIENT, async move {
            while !client.apply_manifest(&manifest, 0).await {
                client.sleep_random(100, 500).await;
            }
        });
        let end = Instant::now() + PHASE_TIMEOUT;
        while !applying.is_finished() {
            if Instant::now() > end {
                return Err("a manifest is never accepted".to_owned());
            }
            self.pass_time(Instant::now() + Duration::from_millis(10)).await;
        }
        applying.await.map_err(|cause| cause.to_string())
    }

    /// Crashes the leader at random times, and often right after a change of the phase, until the image's rollout is in `phase`.
    async fn crash_leaders_until(&mut self, kind: Kind, image: &str, phase: Phase) -> Result<(), String> {
        let end = Instant::now() + PHASE_TIMEOUT;
        let mut crash_at = Instant::now() + self.random.millis(0, LEADER_MS.1);
        let mut seen = RolloutStatus::default();
        while Instant::now() < end {
            self.pass_time(Instant::now() + Duration::from_millis(20)).await;
            let Some(leader) = self.leader() else { continue };
            let key = object::make_key(kind, "default", "app");
            let Some(workload) = self.node(leader).and_then(|node| node.local_state().get(&key)) else {
                continue;
            };
            let status = rollout::status(&workload).cloned().unwrap_or_default();
            if status.phase == phase.as_str() && is_observed(&workload, image) {
                return Ok(());
            }
            if Instant::now() >= crash_at || (status.phase != seen.phase && self.random.below(2) == 0) {
                let is_silent = self.random.below(2) == 0;
                self.crash(leader, is_silent);
                crash_at = Instant::now() + self.random.millis(LEADER_MS.0, LEADER_MS.1);
            }
            seen = status;
        }
        Err(format!(
            "the rollout of {image} does not reach {phase:?}: {seen:?}"
        ))
    }
}

/// Whether the status describes the template with this image.
fn is_observed(workload: &Object, image: &str) -> bool {
    let json = model::write::json(workload);
    json["spec"]["template"]["spec"]["containers"][0]["image"] == image
        && json["status"]["observedGeneration"] == json["metadata"]["generation"]
}

/// Returns the image of each new pod with its creation time and the rollout's status at that time, and the final status.
fn created_pods(history: &HistorySnapshot) -> (Vec<(&str, i64, RolloutStatus)>, RolloutStatus) {
    let (mut created, mut last) = (Vec::new(), RolloutStatus::default());
    let mut uids = BTreeSet::new();
    for change in history.changes.values() {
        let meta = object::meta(&change.object);
        if let Some(pod) = object::of::<Pod>(&change.object).filter(|_| uids.insert(&meta.uid)) {
            created.push((image(pod), millis(meta.creation_timestamp.as_ref()), last.clone()));
        }
        if let Some(status) = rollout::status(&change.object) {
            last = status.clone();
        }
    }
    (created, last)
}

/// Checks that each bad image failed once and never returned, and that the canary kept its size and its duration.
fn check_history(history: &HistorySnapshot) -> Result<(), String> {
    let (created, last) = created_pods(history);
    let reasons: Vec<&str> = last.failures.iter().map(|it| it.reason.as_str()).collect();
    if reasons != ["CrashLoop", "ProgressDeadlineExceeded"] {
        return Err(format!("the failures are {reasons:?}"));
    }
    let objects = || history.changes.values().map(|change| &change.object);
    // A node whose agent is connected to a crashed member may miss its lease, and its pods are then replaced.
    let has_lost_node = objects().filter_map(object::of::<Node>).any(is_lost);
    let pods = |image: &'static str| created.iter().filter(move |(own, ..)| *own == image);
    for (earlier_failures, image) in [CRASHING, UNREADY].into_iter().enumerate() {
        let is_late =
            |status: &RolloutStatus| status.failures.len() > earlier_failures && status.phase != "Failed";
        if pods(image).any(|(.., status)| is_late(status)) || (!has_lost_node && pods(image).count() != 1) {
            let phases: Vec<_> = pods(image)
                .map(|(_, time, status)| (time, &status.phase))
                .collect();
            return Err(format!(
                "pods of {image} were created in {phases:?}; lost node: {has_lost_node}"
            ));
        }
    }
    let is_canary = |status: &RolloutStatus| status.phase == "Canary";
    let canaries = pods(GOOD).filter(|(.., status)| is_canary(status)).count();
    let promoted = pods(GOOD)
        .find(|(.., status)| !is_canary(status))
        .map(|(_, time, _)| *time);
    let available = objects()
        .filter_map(|it| rollout::status(it)?.canary?.available_since)
        .next_back();
    let lasted = promoted
        .zip(available)
        .map(|(end, start)| end - millis(Some(&start)));
    match (canaries == 1 || (has_lost_node && canaries > 1)) && lasted >= Some(CANARY_MS) {
        true => Ok(()),
        false => Err(format!(
            "the canary had {canaries} pods and lasted {lasted:?} ms; lost node: {has_lost_node}"
        )),
    }
}

#[test]
fn rollbacks_and_canaries_survive_leader_changes() {
    let runs = env_number("BULKHEAD_SEEDS")
        .unwrap_or(SEEDS)
        .div_ceil(GENERAL_SEEDS_PER_RUN);
    let mut failed = Vec::new();
    for (seed, kind) in (0..runs).zip(KINDS.into_iter().cycle()) {
        let violations = run_in_simulation(seed, async {
            let mut scenario = Scenario::new(seed, authority());
            let failure = scenario.run_rollouts(kind).await.err();
            let leaders = scenario.world.history.terms();
            let too_calm = (leaders < 10).then(|| format!("only {leaders} terms had a leader"));
            [
                scenario.world.history.violations(),
                failure.into_iter().chain(too_calm).collect(),
            ]
            .concat()
        });
        failed.extend(violations.iter().map(|it| format!("seed {seed}, {kind}: {it}")));
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
