//! Automatic rollback and canaries in a simulated cluster, for each kind of workload.

mod commands;

use model::annotations::rollout::{AUTO_ROLLBACK, CANARY, CANARY_DURATION, PROGRESS_DEADLINE};
use model::rollout::{self, Action, Phase, STALLED};
use model::rules::Progress;
use model::{Kind, object};
use proto::state::v1::SetStatus;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{
    CanaryTraffic, ContainerState, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    Deployment, Object, PodStatus, RolloutStatus,
};
use reconcile::rollout::{Verdict, judge_canary};
use state::SCHEMA_LEVEL;

use crate::daemon_set::daemon_set_variant;
use crate::simulation::Cluster;
use crate::support::*;

const KINDS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
const AUTO: &[(&str, &str)] = &[(AUTO_ROLLBACK, "true")];
const MANUAL_CANARY: &[(&str, &str)] = &[(CANARY, "25%")];
const DEADLINE_SECONDS: i32 = 30;
const GOOD: &str = "app:1";
const NEXT: &str = "app:2";
const CRASHING: &str = "app:crashing";
const UNREADY: &str = "app:unready";

/// A workload of three pods on three nodes.
struct Workload {
    cluster: Cluster,
    kind: Kind,
    annotations: &'static [(&'static str, &'static str)],
    /// Changes a Deployment before it is applied.
    adjust: fn(&mut Deployment),
}

impl Workload {
    fn new(kind: Kind, annotations: &'static [(&str, &str)]) -> Workload {
        let mut state = cluster();
        raise_level(&mut state, SCHEMA_LEVEL);
        let mut cluster = Cluster::from_state(state, &["n1", "n2", "n3"]);
        cluster.broken_images.insert(UNREADY.to_owned());
        cluster.image_statuses.insert(CRASHING.to_owned(), crash_loop());
        Workload {
            cluster,
            kind,
            annotations,
            adjust: |_| {},
        }
    }

    /// Creates a workload whose pods run [`GOOD`].
    fn running(kind: Kind, annotations: &'static [(&str, &str)]) -> Workload {
        let mut workload = Workload::new(kind, annotations);
        workload.apply(GOOD);
        workload.run_for(20);
        workload
    }

    fn apply(&mut self, image: &str) {
        let mut workload = match self.kind {
            Kind::Deployment => {
                let mut it = deployment("log", 3, image);
                it.spec.as_mut().unwrap().progress_deadline_seconds = Some(DEADLINE_SECONDS);
                (self.adjust)(&mut it);
                object::from(it)
            }
            Kind::StatefulSet => object::from(stateful_set("log", 3, image)),
            _ => object::from(daemon_set_variant(image, 0)),
        };
        let annotations = &mut object::meta_mut(&mut workload).annotations;
        annotations.extend(
            self.annotations
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
        if self.kind != Kind::Deployment && !annotations.is_empty() {
            annotations.insert(PROGRESS_DEADLINE.to_owned(), format!("{DEADLINE_SECONDS}s"));
        }
        self.cluster.put(workload);
    }

    fn object(&self) -> Object {
        get(&self.cluster.state, self.kind.as_str(), "log")
    }

    fn status(&self) -> RolloutStatus {
        rollout::status(&self.object()).cloned().unwrap_or_default()
    }

    fn change_status(&mut self, change: impl FnOnce(&mut RolloutStatus)) {
        let mut workload = self.object();
        change(rollout::status_mut(&mut workload).unwrap().as_mut().unwrap());
        let write = Op::SetStatus(Box::new(SetStatus {
            object: Some(rollout::status_update(&workload)),
            ..SetStatus::default()
        }));
        assert!(self.cluster.apply(&transaction(self.cluster.now, vec![write])));
    }

    fn request(&mut self, action: Action) {
        assert_eq!(action.obstacle(&self.status()), None);
        self.change_status(|it| {
            (it.request, it.requested_by) = (action.as_str().to_owned(), "ann".to_owned())
        });
    }

    fn run_for(&mut self, seconds: i64) {
        let end = self.cluster.now + seconds * 1000;
        while self.cluster.now < end {
            self.cluster.step();
        }
    }

    /// Runs until the phase is reached, and returns the lowest number of ready pods on the way.
    #[track_caller]
    fn run_until(&mut self, phase: Phase) -> usize {
        let mut lowest = usize::MAX;
        for _ in 0..300 {
            self.cluster.step();
            lowest = lowest.min(self.cluster.active_and_ready().1);
            let progress = object::progress(&self.object(), 0);
            let is_stale = matches!(progress, Progress::Waiting(text) if text.ends_with("to be observed"));
            if self.status().phase == phase.as_str() && !is_stale {
                return lowest;
            }
        }
        panic!("{} never reaches {phase:?}: {:?}", self.kind, self.status());
    }

    fn count(&self, image: &str) -> usize {
        let pods = self.cluster.pods().into_iter();
        pods.filter(|pod| pod.spec.as_ref().unwrap().containers[0].image == image)
            .count()
    }

    /// Asserts that only the good pods run, that nothing changes any more, and that clients see a failure with this text.
    #[track_caller]
    fn assert_rolled_back(&mut self, text: &str) {
        self.cluster.converge(|_| {});
        let (kind, workload) = (self.kind, self.object());
        assert_eq!((self.count(GOOD), self.cluster.pods().len()), (3, 3), "{kind}");
        let progress = object::progress(&workload, 0);
        assert!(
            matches!(&progress, Progress::Failed(why) if why.contains(text)),
            "{kind}: {progress:?}"
        );
        let conditions = object::conditions(&workload);
        assert!(conditions.iter().any(|it| it.r#type == STALLED), "{kind}");
        let has_timed_out = conditions
            .iter()
            .any(|it| it.reason == "ProgressDeadlineExceeded");
        assert_eq!(has_timed_out, kind == Kind::Deployment);
    }

    #[track_caller]
    fn assert_complete(&mut self, image: &str) {
        self.run_until(Phase::Complete);
        self.run_for(2);
        let (kind, workload) = (self.kind, self.object());
        assert_eq!((self.count(image), self.cluster.pods().len()), (3, 3), "{kind}");
        assert_eq!(object::progress(&workload, 0), Progress::Reached, "{kind}");
        assert!(
            object::conditions(&workload)
                .iter()
                .all(|it| it.r#type != STALLED && it.status == "True")
        );
    }
}

fn crash_loop() -> PodStatus {
    let container = ContainerStatus {
        name: "main".to_owned(),
        restart_count: 3,
        state: Some(ContainerState {
            waiting: Some(ContainerStateWaiting {
                reason: "CrashLoopBackOff".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        last_state: Some(ContainerState {
            terminated: Some(ContainerStateTerminated {
                exit_code: 137,
                reason: "OOMKilled".to_owned(),
                message: "password=hunter2".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    PodStatus {
        container_statuses: vec![container],
        ..running(false)
    }
}

#[test]
fn crash_loop_is_rolled_back_and_its_revision_stays_rejected() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, AUTO);
        workload.apply(CRASHING);
        let lowest = workload.run_until(Phase::RolledBack);
        assert_eq!(lowest, if kind == Kind::Deployment { 3 } else { 2 }, "{kind}");
        workload.assert_rolled_back("exited 4 times, last with code 137 (OOMKilled)");
        assert!(
            !format!("{:?}", workload.object()).contains("hunter2"),
            "output needs pods/log"
        );
        // A GitOps tool applies the same template, possibly after its own rollback.
        for image in [CRASHING, GOOD, CRASHING] {
            workload.apply(image);
            workload
                .cluster
                .converge(|cluster| assert_eq!(cluster.images().len(), 1, "{kind}"));
        }
        workload.assert_rolled_back("CrashLoop");
        assert_eq!(workload.status().failures.len(), 1);
        workload.cluster.image_statuses.clear();
        workload.request(Action::Retry);
        workload.assert_complete(CRASHING);
    }
}

#[test]
fn deadline_survives_leader_changes_and_needs_no_earlier_annotation() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, &[]);
        assert_eq!(rollout::status(&workload.object()), None);
        workload.annotations = AUTO;
        workload.apply(UNREADY);
        for _ in 0..DEADLINE_SECONDS {
            workload.cluster.change_leader();
            workload.run_for(1);
        }
        assert_eq!(workload.status().failures, []);
        workload.run_for(5);
        assert_eq!(workload.status().failures.len(), 1, "{kind}");
        workload.assert_rolled_back("no progress for 30s");
        workload.apply(NEXT);
        workload.assert_complete(NEXT);
    }
}

#[test]
fn revision_that_was_never_healthy_is_not_restored() {
    for kind in KINDS {
        let mut workload = Workload::new(kind, AUTO);
        for image in [UNREADY, CRASHING] {
            workload.apply(image);
            workload.run_for(40);
            let status = workload.status();
            assert_eq!(
                (&*status.phase, &*status.stable_revision),
                ("Progressing", ""),
                "{kind}"
            );
        }
    }
}

#[test]
fn crash_loop_fails_a_completed_rollout_only_for_two_minutes() {
    for kind in KINDS {
        for (seconds, phase) in [(30, "RolledBack"), (125, "Complete")] {
            let mut workload = Workload::running(kind, AUTO);
            // The stable revision must outlive the history limit.
            workload.adjust = |it| it.spec.as_mut().unwrap().revision_history_limit = Some(0);
            workload.apply(NEXT);
            workload.assert_complete(NEXT);
            workload.run_for(seconds);
            // These pods were ready once, so an ordered StatefulSet would wait for them.
            workload
                .cluster
                .image_statuses
                .insert(NEXT.to_owned(), crash_loop());
            workload.run_for(40);
            assert_eq!(workload.status().phase, phase, "{kind} after {seconds} s");
            assert_eq!(
                workload.count(GOOD),
                if phase == "Complete" { 0 } else { 3 },
                "{kind}"
            );
        }
    }
}

#[test]
fn lost_node_does_not_fail_a_rollout() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, AUTO);
        workload.cluster.stop_heartbeats("n1");
        workload.apply(NEXT);
        workload.run_for(3 * i64::from(DEADLINE_SECONDS));
        workload.cluster.resume_heartbeats("n1");
        workload.run_for(30);
        assert_eq!(workload.status().failures, [], "{kind}");
        workload.assert_complete(NEXT);
    }
}

#[test]
fn recreate_rolls_back_without_running_two_revisions() {
    let mut workload = Workload::running(Kind::Deployment, AUTO);
    workload.adjust =
        |it| "Recreate".clone_into(&mut it.spec.as_mut().unwrap().strategy.get_or_insert_default().r#type);
    workload.cluster.termination_ms = 2000;
    workload.apply(CRASHING);
    workload
        .cluster
        .converge(|cluster| assert!(cluster.images().len() <= 1));
    workload.assert_rolled_back("CrashLoop");
}

#[test]
fn canary_waits_for_a_promotion_or_an_abort() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, MANUAL_CANARY);
        workload.apply(NEXT);
        workload.run_for(2 * i64::from(DEADLINE_SECONDS));
        let stable = if kind == Kind::Deployment { 3 } else { 2 };
        assert_eq!(
            (workload.count(NEXT), workload.count(GOOD)),
            (1, stable),
            "{kind}"
        );
        assert!(matches!(
            object::progress(&workload.object(), 0),
            Progress::Waiting(_)
        ));
        // Deleted pods return with their revision.
        for pod in workload.cluster.pods() {
            let deletion = delete("Pod", &pod.metadata.unwrap().name);
            workload
                .cluster
                .apply(&transaction(workload.cluster.now, vec![deletion]));
        }
        workload.run_for(15);
        assert_eq!(
            (workload.count(NEXT), workload.count(GOOD)),
            (1, stable),
            "{kind}"
        );
        workload.request(Action::Abort);
        workload.assert_rolled_back("ann aborted the rollout");
        workload.request(Action::Retry);
        workload.run_for(10);
        // A newer template replaces the canary and leaves the stable pods alone.
        workload.apply("app:3");
        workload.run_for(10);
        assert_eq!(
            [GOOD, NEXT, "app:3"].map(|image| workload.count(image)),
            [stable, 0, 1],
            "{kind}"
        );
        workload.request(Action::Promote);
        workload.assert_complete("app:3");
    }
}

#[test]
fn canary_is_promoted_after_its_duration_across_leader_changes() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, &[(CANARY, "2"), (CANARY_DURATION, "20s")]);
        workload.apply(NEXT);
        while workload.status().canary.is_none_or(|it| it.promote_at.is_none()) {
            assert!(workload.run_until(Phase::Canary) >= 2, "{kind}");
        }
        for _ in 0..19 {
            workload.cluster.change_leader();
            workload.run_for(1);
            assert_eq!(
                (workload.status().phase.as_str(), workload.count(NEXT)),
                ("Canary", 2),
                "{kind}"
            );
        }
        workload.run_for(2);
        assert_ne!(workload.status().phase, "Canary", "{kind}");
        workload.assert_complete(NEXT);
    }
}

#[test]
fn failing_canary_is_aborted_without_auto_rollback() {
    for (image, text) in [
        (CRASHING, "CrashLoop"),
        (UNREADY, "no progress"),
        (NEXT, "30 of 30 requests"),
    ] {
        let mut workload = Workload::running(Kind::Deployment, MANUAL_CANARY);
        workload.apply(image);
        workload.run_until(Phase::Canary);
        if image == NEXT {
            workload.change_status(|it| it.canary.as_mut().unwrap().traffic = Some(traffic([30, 30, 90, 0])));
        }
        assert_eq!(workload.run_until(Phase::RolledBack), 3);
        workload.assert_rolled_back(text);
    }
}

#[test]
fn only_the_last_five_failures_are_kept() {
    let mut workload = Workload::running(Kind::DaemonSet, MANUAL_CANARY);
    for number in 2..9 {
        workload.apply(&format!("app:{number}"));
        workload.run_until(Phase::Canary);
        workload.request(Action::Abort);
        workload.run_until(Phase::RolledBack);
    }
    let numbers = workload
        .status()
        .failures
        .into_iter()
        .map(|it| it.revision_number);
    assert_eq!(Vec::from_iter(numbers), [4, 5, 6, 7, 8]);
}

fn traffic([canary_requests, canary_errors, stable_requests, stable_errors]: [i64; 4]) -> CanaryTraffic {
    CanaryTraffic {
        canary_requests,
        canary_errors,
        stable_requests,
        stable_errors,
        ..CanaryTraffic::default()
    }
}

/// Returns how many of 200 canaries are aborted. Each receives a quarter of 4,000 requests, and is checked after every 20.
fn aborted_canaries(canary_per_mille: u64, stable_per_mille: u64) -> usize {
    let mut seed = 1_u64;
    let mut fails = |per_mille: u64| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        i64::from((seed >> 33) % 1000 < per_mille)
    };
    let mut is_aborted = || {
        let (mut canary, mut stable) = (0, 0);
        (1..=200).any(|round| {
            canary += (0..5).map(|_| fails(canary_per_mille)).sum::<i64>();
            stable += (0..15).map(|_| fails(stable_per_mille)).sum::<i64>();
            judge_canary(&traffic([5 * round, canary, 15 * round, stable])) == Verdict::Worse
        })
    };
    (0..200).filter(|_| is_aborted()).count()
}

#[test]
fn error_rates_abort_a_canary_only_if_they_differ() {
    for (canary, stable) in [(0, 0), (5, 5), (100, 100), (500, 500), (1000, 1000), (0, 500)] {
        assert_eq!(
            aborted_canaries(canary, stable),
            0,
            "{canary} and {stable} per mille"
        );
    }
    for (canary, stable) in [(30, 0), (80, 10), (1000, 500)] {
        assert_eq!(
            aborted_canaries(canary, stable),
            200,
            "{canary} and {stable} per mille"
        );
    }
}

#[test]
fn canary_with_few_completed_requests_is_not_promoted_in_doubt() {
    // The counts, and the phases shortly after the duration and after all waits.
    for (counts, early, late) in [
        ([0, 0, 0, 0], "Complete", "Complete"),
        ([30, 1, 90, 0], "Complete", "Complete"),
        ([30, 30, 90, 90], "Complete", "Complete"),
        ([0, 0, 2, 0], "Canary", "Complete"),
        ([1, 1, 2, 0], "Canary", "RolledBack"),
        ([30, 4, 90, 0], "Canary", "RolledBack"),
        ([6, 6, 18, 0], "RolledBack", "RolledBack"),
        ([20, 20, 0, 0], "RolledBack", "RolledBack"),
    ] {
        let mut workload = Workload::running(Kind::Deployment, &[(CANARY, "1"), (CANARY_DURATION, "5s")]);
        workload.apply(NEXT);
        workload.run_until(Phase::Canary);
        workload.change_status(|it| it.canary.as_mut().unwrap().traffic = Some(traffic(counts)));
        for (seconds, phase) in [(25, early), (70, late)] {
            workload.run_for(seconds);
            assert_eq!(workload.status().phase, phase, "{counts:?}");
        }
    }
}

#[test]
fn canary_is_not_promoted_on_unanswered_requests_nor_aborted_for_long_polls() {
    for (counts, [canary_stalled, stable_stalled, canary_slow], early, late) in [
        ([90, 0, 300, 0], [10, 0, 0], "Canary", "RolledBack"),
        ([0, 0, 300, 0], [1, 0, 0], "Canary", "RolledBack"),
        // The only client hangs, at once or after many responses.
        ([0, 0, 0, 0], [1, 0, 0], "Canary", "Canary"),
        ([900, 0, 2700, 0], [1, 0, 0], "Canary", "Canary"),
        // The stable pods have long polls, but the canary has answered nothing or has far more of them.
        ([0, 0, 5, 0], [10, 30, 0], "Canary", "Canary"),
        ([900, 0, 2700, 0], [100, 30, 200], "Canary", "Canary"),
        // Long polls in both groups, and in a workload whose only pod is the canary.
        ([90, 0, 270, 0], [10, 30, 0], "Complete", "Complete"),
        ([20, 0, 0, 0], [10, 0, 20], "Complete", "Complete"),
    ] {
        let mut workload = Workload::running(Kind::Deployment, &[(CANARY, "1"), (CANARY_DURATION, "5s")]);
        workload.apply(NEXT);
        workload.run_until(Phase::Canary);
        let traffic = CanaryTraffic {
            canary_stalled,
            stable_stalled,
            canary_slow,
            ..traffic(counts)
        };
        workload.change_status(|it| it.canary.as_mut().unwrap().traffic = Some(traffic));
        for (seconds, phase) in [(60, early), (35, late)] {
            workload.run_for(seconds);
            assert_eq!(workload.status().phase, phase, "{traffic:?}");
        }
    }
}

#[test]
fn canary_that_its_service_cannot_reach_is_aborted() {
    for (target_port, phase) in [("http", "RolledBack"), ("8080", "Complete")] {
        let mut workload = Workload::new(Kind::Deployment, &[(CANARY, "1"), (CANARY_DURATION, "5s")]);
        workload.cluster.put(testkit_state::parse(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: front, namespace: default}},
              spec: {{clusterIP: None, selector: {{app: log}}, ports: [{{port: 80, protocol: TCP, targetPort: {target_port}}}]}}}}"
        )));
        workload.adjust = |it| {
            let template = it.spec.as_mut().unwrap().template.as_mut().unwrap();
            template.spec.as_mut().unwrap().containers[0].ports = vec![proto::v1::ContainerPort {
                name: "http".to_owned(),
                container_port: 8080,
                protocol: "TCP".to_owned(),
                ..Default::default()
            }];
        };
        workload.apply(GOOD);
        workload.run_for(20);
        workload.adjust = |_| {};
        workload.apply(NEXT);
        workload.run_until(Phase::Canary);
        workload.change_status(|it| it.canary.as_mut().unwrap().traffic = Some(traffic([0, 0, 500, 0])));
        workload.run_for(130);
        assert_eq!(workload.status().phase, phase);
    }
}
