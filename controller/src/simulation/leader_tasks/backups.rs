//! Volume operations: manual and scheduled backups, whose jobs reach simulated agents through real sessions. Every backup succeeds with
//! its own snapshot, a result is final, a claim has one running operation at most, and no scheduled time is run twice.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::volume_operations::Phase;
use model::{Kind, object};
use proto::v1::{StatefulSet, VolumeBackup};
use rpc::v1::backup_job::Action;
use rpc::v1::backup_job_output::Output;
use rpc::v1::carry_up::Frame;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{BackupJob, BackupJobOutput, BackupJobResult, CarryUp, Open, ResticSnapshot, open};
use state::State;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{find, require, with_counterparts};
use crate::simulation::history::HistorySnapshot;
use crate::simulation::network::Link;

pub(super) const MANIFEST: &str = "
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: store}, spec: {replicas: 2, podManagementPolicy: Parallel,
 selector: {matchLabels: {app: store}},
 template: {metadata: {labels: {app: store}}, spec: {containers: [{name: main, image: 'store:1'}]}},
 volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: restic, namespace: kube-system}, data: {RESTIC_PASSWORD: c2VjcmV0}}
---
{apiVersion: storage.bulkhead.io/v1, kind: BackupRepository, metadata: {name: main, namespace: kube-system},
 spec: {directory: /backups, secretName: restic, schedule: '* * * * *'}}
";
pub(super) const MANUAL_BACKUPS: &str = "
{apiVersion: storage.bulkhead.io/v1, kind: VolumeBackup, metadata: {name: a}, spec: {claimName: data-store-0, repository: main, verify: true}}
---
{apiVersion: storage.bulkhead.io/v1, kind: VolumeBackup, metadata: {name: b}, spec: {claimName: data-store-0, repository: main}}
---
{apiVersion: storage.bulkhead.io/v1, kind: VolumeBackup, metadata: {name: c}, spec: {claimName: data-store-1, repository: main, verify: true}}
";
/// The manual backups, and a scheduled one for each claim.
const BACKUPS_MIN: usize = 5;

#[derive(Default)]
pub(super) struct Repository {
    /// The uid of the operation that created each snapshot.
    snapshots: BTreeMap<String, String>,
    verified: BTreeSet<String>,
    interruptions: u32,
}

impl Repository {
    fn execute(&mut self, job: BackupJob) -> BackupJobResult {
        let mut result = BackupJobResult::default();
        match job.action {
            Some(Action::Create(create)) => {
                let id = format!("{:08x}", self.snapshots.len());
                self.snapshots.insert(id.clone(), create.operation_uid);
                result.snapshots.push(ResticSnapshot {
                    id,
                    ..ResticSnapshot::default()
                });
            }
            Some(Action::Verify(query)) => self.verified.extend([query.id]),
            _ => {}
        }
        result
    }
}

/// Serves a backup job as an agent does. Other calls get no response.
pub(in crate::simulation) async fn serve_call(mut client: NodeClient<Link>, open: Open) {
    let Some(open::Call::BackupJob(job)) = open.call else {
        return;
    };
    let executed = with_counterparts(|all| {
        all.repository.interruptions = all.maybe_interrupt(all.repository.interruptions);
        (all.random.millis(100, 1500), all.repository.execute(job))
    });
    let (duration, result) = executed.expect("no other scenario has backups");
    let output = Some(Output::Result(result));
    let (up, frames) = mpsc::channel(2);
    let send = move |frame| up.try_send(CarryUp { frame: Some(frame) }).is_ok();
    send(Frame::CallId(open.call_id));
    if let Ok(mut response) = client.carry(ReceiverStream::new(frames)).await {
        tokio::time::sleep(duration).await;
        send(Frame::BackupJob(BackupJobOutput { output })); // fails if the leader has cancelled the call
        drop(send);
        while let Ok(Some(_)) = response.get_mut().message().await {}
    }
}

pub(super) fn check_volumes_exist(state: &State) -> Result<(), String> {
    let status = find::<StatefulSet>(state, "default", "store")?.status.as_ref();
    require(status.is_some_and(|it| it.ready_replicas == 2), || {
        "the StatefulSet is not ready".to_owned()
    })
}

pub(super) fn check_finished(state: &State) -> Result<(), String> {
    for (key, record) in state.entries(Kind::VolumeBackup, None, None) {
        let status = record.typed::<VolumeBackup>().and_then(|it| it.status.as_ref());
        require(Phase::from_status(status).is_finished(), || {
            format!(
                "{key} is not finished: {:?}",
                status.map(|it| (&it.phase, &it.message))
            )
        })?;
    }
    require(state.count(Kind::VolumeBackup) >= BACKUPS_MIN, || {
        "a scheduled backup is missing".to_owned()
    })
}

pub(super) fn check_history(history: &HistorySnapshot) -> Result<(), String> {
    let (mut running, mut scheduled, mut snapshots) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let mut succeeded = BTreeSet::new();
    for change in history.changes.values().filter(|change| change.kind != "DELETED") {
        let Some(VolumeBackup {
            metadata: Some(meta),
            spec: Some(spec),
            status: Some(status),
            ..
        }) = object::of(&change.object)
        else {
            continue;
        };
        let (claim, uid) = (&spec.claim_name, &meta.uid);
        let check = |condition, failure: &str| {
            require(condition, || {
                format!("backup {} {failure}: {status:?}", meta.name)
            })
        };
        check(!succeeded.contains(uid), "changed after its result")?;
        if status.scheduled {
            let minute = meta.creation_timestamp.map(|time| time.seconds / 60);
            check(
                *scheduled.entry((claim, minute)).or_insert(uid) == uid,
                "repeats a scheduled time",
            )?;
        }
        if !status.snapshot.is_empty() {
            check(
                *snapshots.entry(uid).or_insert(&status.snapshot) == &status.snapshot,
                "replaced its snapshot",
            )?;
        }
        match Phase::from_status(Some(status)) {
            Phase::Running => check(*running.entry(claim).or_insert(uid) == uid, "overlaps another")?,
            Phase::Succeeded => {
                running.remove(claim);
                succeeded.insert(uid);
                let is_stored = with_counterparts(|all| {
                    all.repository.snapshots.get(&status.snapshot) == Some(uid)
                        && (!spec.verify || all.repository.verified.contains(&status.snapshot))
                });
                check(is_stored == Some(true), "lacks its snapshot or its verification")?;
            }
            phase => check(phase != Phase::Failed, "failed")?,
        }
    }
    Ok(())
}
