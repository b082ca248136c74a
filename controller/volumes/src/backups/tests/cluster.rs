//! A cluster of one state machine, whose nodes only record their jobs. Its clock is tokio's paused clock.

use std::sync::{Arc, Mutex};

use futures_util::future::{BoxFuture, ready};
use futures_util::{FutureExt, StreamExt, stream};
use leader::{Write, WriteError};
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{ClusterSettings, RaiseLevel, Transaction};
use proto::v1::{Event, NodeStatus, NodeSystemInfo, NodeVolume, Object};
use rpc::v1::backup_job::Action;
use rpc::v1::backup_job_output::Output;
use rpc::v1::{
    BackupJobOutput, BackupJobResult, CarryUp, ResticSnapshot, SnapshotVerification, carry_up, open,
};
use state::kinds::storage::replacement::{Owner, Pods, Replacement};
use state::record::timestamp;
use state::{SCHEMA_LEVEL, State, identity};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use crate::{Cluster, NodeCall};

/// Half a minute past the start of 2030.
const START_MS: i64 = 1_893_456_030_000;
const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: kube-system}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local}, provisioner: bulkhead.io/local,
 volumeBindingMode: WaitForFirstConsumer}
---
{apiVersion: v1, kind: Secret, metadata: {name: key, namespace: kube-system}, data: {RESTIC_PASSWORD: c2VjcmV0}}
";

pub(super) struct TestCluster {
    pub(super) state: Mutex<State>,
    started: Instant,
    changed: watch::Sender<()>,
    /// The repository path and the action of every job so far.
    pub(super) jobs: Mutex<Vec<(String, Action)>>,
    /// The snapshots that jobs have created. None expires.
    pub(super) snapshots: Mutex<Vec<ResticSnapshot>>,
    /// The repository ID in every result.
    pub(super) repository_id: Mutex<&'static str>,
    /// Whether the volumes have files.
    pub(super) has_files: Mutex<bool>,
    /// Whether the new CSI volume of a restore has the files of the other volumes.
    pub(super) shares_storage: Mutex<bool>,
    /// The error of every job on a repository.
    pub(super) failure: Mutex<Option<Status>>,
    /// The number of commits after which one is applied but reported as failed.
    pub(super) lost_reply: Mutex<Option<usize>>,
    /// The user who creates objects.
    pub(super) user: Mutex<&'static str>,
    pub(super) events: Mutex<Vec<String>>,
}

impl TestCluster {
    /// Creates a cluster with the node n1 and the claim `db`, which has data there.
    pub(super) fn new() -> Arc<Self> {
        let cluster = Arc::new(Self {
            state: Mutex::default(),
            started: Instant::now(),
            changed: watch::Sender::new(()),
            jobs: Mutex::default(),
            snapshots: Mutex::default(),
            repository_id: Mutex::new("restic-id"),
            has_files: Mutex::new(true),
            shares_storage: Mutex::new(false),
            failure: Mutex::default(),
            lost_reply: Mutex::default(),
            user: Mutex::new("admin"),
            events: Mutex::default(),
        });
        let settings = ClusterSettings {
            cluster_id: "c1".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            node_prefix: 24,
            ..ClusterSettings::default()
        };
        cluster.execute(Body::Settings(settings)).unwrap();
        cluster
            .execute(Body::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL }))
            .unwrap();
        cluster.create(OBJECTS);
        cluster.join("n1");
        cluster.create_claim("db");
        cluster.move_claim("original", "n1");
        cluster
    }

    /// Binds the claim `db` to a new volume, as a move does.
    pub(super) fn move_claim(&self, volume_uid: &str, node: &str) {
        let replacement = Replacement {
            claim_uid: object::meta(&self.get(Kind::PersistentVolumeClaim, "db"))
                .uid
                .clone(),
            volume_uid: volume_uid.to_owned(),
        };
        let stage = replacement.stage(node, Owner::Until(timestamp(START_MS)));
        self.write(Write::unconditional([
            stage,
            replacement.hold(Pods::Refuse),
            replacement.switch(),
        ]));
    }

    /// Starts a leader, which stops when the handle is aborted.
    pub(super) fn lead(self: &Arc<Self>) -> JoinHandle<()> {
        let changes = stream::unfold(self.changed.subscribe(), |mut changed| async {
            changed.changed().await.ok().map(|()| (None, changed))
        });
        tokio::spawn(crate::run(self.clone(), changes.boxed()))
    }

    pub(super) fn join(&self, name: &str) {
        self.execute(testkit_state::join(testkit_state::node(name, name)))
            .unwrap();
        self.report(name, SCHEMA_LEVEL, &[]);
    }

    /// Reports a node's schema level, and the volumes of the claim `db` that it has from an earlier cluster.
    pub(super) fn report(&self, name: &str, schema_level: u32, inherited: &[&str]) {
        let volumes = inherited.iter().map(|uid| NodeVolume {
            uid: (*uid).to_owned(),
            claim: "default/db".to_owned(),
            ..NodeVolume::default()
        });
        let node_info = Some(NodeSystemInfo {
            schema_level,
            ..NodeSystemInfo::default()
        });
        let status = NodeStatus {
            node_info,
            volumes: volumes.collect(),
            ..NodeStatus::default()
        };
        self.execute(testkit_state::node_report(name, status)).unwrap();
    }

    pub(super) fn create_claim(&self, name: &str) {
        self.create(&format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, \
             spec: {{storageClassName: local, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
        ));
    }

    /// Creates an object of `storage.bulkhead.io`.
    pub(super) fn create_own(&self, kind: Kind, metadata: &str, spec: &str) {
        let version = kind.api_version();
        self.create(&format!(
            "{{apiVersion: {version}, kind: {kind}, metadata: {{{metadata}}}, spec: {{{spec}}}}}"
        ));
    }

    pub(super) fn create(&self, manifests: &str) {
        for mut new in testkit_state::parse_all(manifests) {
            object::meta_mut(&mut new).uid = identity::uid(&[&self.state().revision().to_string()]);
            // The settings create some of the default objects.
            if !self.state().contains(&object::key(&new)) {
                self.execute_as(
                    &self.user.lock().unwrap(),
                    Body::Transaction(Write::put(new).into()),
                )
                .unwrap();
            }
        }
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Object {
        let state = self.state();
        let found = state
            .entries(kind, None, None)
            .find(|(key, _)| key.name() == name);
        found.map(|(key, record)| record.object(key)).unwrap()
    }

    pub(super) fn delete(&self, stored: &Object) {
        self.write(Write::delete_any_version(stored.clone()).into());
    }

    pub(super) fn write(&self, transaction: Transaction) {
        self.execute(Body::Transaction(transaction)).unwrap();
    }

    /// Returns the result of a job. Until the first backup, every repository has one snapshot without a lineage.
    fn simulate(&self, path: &str, action: &Action) -> BackupJobResult {
        let mut stored = self.snapshots.lock().unwrap();
        let with_id = |id: &str| {
            vec![ResticSnapshot {
                id: id.to_owned(),
                ..ResticSnapshot::default()
            }]
        };
        let snapshots = match action {
            Action::Create(request) => {
                let created = ResticSnapshot {
                    id: format!("{:08x}", 0xa000_0000 + stored.len()),
                    time: Some(timestamp(self.now_ms())),
                    files: 1,
                    path: path.to_owned(),
                    origin: request.origin.clone(),
                    ..ResticSnapshot::default()
                };
                stored.push(created.clone());
                vec![created]
            }
            Action::List(_) if !stored.is_empty() => stored.clone(),
            Action::List(_) | Action::Verify(_) => with_id("abababab"),
            Action::Restore(request) => with_id(&request.snapshot.as_ref().unwrap().id),
            Action::Forget(_) => with_id("cdcdcdcd"),
            Action::RequireEmpty(_) => Vec::new(),
        };
        BackupJobResult {
            snapshots,
            repository_id: (*self.repository_id.lock().unwrap()).to_owned(),
            directory_id: "disk".to_owned(),
            is_first_snapshot: stored.len() == 1,
            verification: Some(SnapshotVerification::default()),
            ..BackupJobResult::default()
        }
    }

    fn execute(&self, body: Body) -> Result<(), String> {
        self.execute_as("", body)
    }

    fn execute_as(&self, user: &str, body: Body) -> Result<(), String> {
        let mut command = testkit_state::command(self.now_ms(), body);
        user.clone_into(&mut command.actor);
        let outcome = self.state.lock().unwrap().apply(&command);
        self.changed.send_replace(());
        outcome
            .is_applied()
            .then_some(())
            .ok_or_else(|| format!("{:?}", outcome.reply))
    }
}

impl Cluster for TestCluster {
    fn state(&self) -> State {
        self.state.lock().unwrap().clone()
    }

    fn now_ms(&self) -> i64 {
        START_MS + i64::try_from(self.started.elapsed().as_millis()).unwrap()
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>> {
        let result = self.execute(Body::Transaction(transaction)).map_err(WriteError);
        let mut remaining = self.lost_reply.lock().unwrap();
        let is_lost = *remaining == Some(0);
        *remaining = remaining.and_then(|count| count.checked_sub(1));
        ready(if is_lost {
            Err(WriteError("no reply".to_owned()))
        } else {
            result
        })
        .boxed()
    }

    fn call<'a>(&'a self, _: &'a str, call: open::Call) -> BoxFuture<'a, Result<NodeCall, Status>> {
        let open::Call::BackupJob(job) = call else {
            panic!("{call:?}")
        };
        let (path, action) = (job.repository.unwrap().path, job.action.unwrap());
        let result = self.simulate(&path, &action);
        let is_new = job
            .published
            .is_some_and(|it| it.name.starts_with("volume-restore-"));
        let failure = match action {
            Action::RequireEmpty(_) if is_new && !*self.shares_storage.lock().unwrap() => None,
            Action::RequireEmpty(_) => self
                .has_files
                .lock()
                .unwrap()
                .then(|| Status::already_exists("has files")),
            _ => self.failure.lock().unwrap().clone(),
        };
        self.jobs.lock().unwrap().push((path, action));
        let output = Some(Output::Result(result));
        let frame = Some(carry_up::Frame::BackupJob(BackupJobOutput { output }));
        let ((sender, up), (down, _)) = (mpsc::channel(1), mpsc::channel(1));
        sender
            .try_send(failure.map_or(Ok(CarryUp { frame }), Err))
            .unwrap();
        ready(Ok(NodeCall { up, down })).boxed()
    }

    fn record(&self, event: Event) {
        self.events.lock().unwrap().push(event.reason);
    }
}
