//! Fills a PersistentVolumeClaim from a tar archive that a client streams.
//!
//! An import is not a stored operation, because it cannot continue without its client. The member that serves the request stages a new
//! volume, holds the claim, relays the archive, and switches the claim after the node has committed the volume. The staged volume has a
//! deadline, which the member keeps extending. If the member dies, the leader aborts the replacement at that deadline.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use leader::Write;
use model::kinds::persistent_volume::node_name;
use model::kinds::storage_class::allows_node;
use proto::Timestamp;
use proto::state::v1::Transaction;
use proto::v1::{Node, PersistentVolumeClaim};
use rpc::v1::transfer_output::Output;
use rpc::v1::volume_import_input::Input;
use rpc::v1::{
    CarryDown, StagedVolume, TransferInput, TransferProgress, VolumeImportInput, VolumeImportProgress,
    VolumeImportStart, carry_down, carry_up, open, transfer_input,
};
use state::State;
use state::fields::conditions;
use state::kinds::storage::replacement::{Owner, Pods, Replacement};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::cluster::NodeCall;

/// How long the claim stays held after its member has died. It outlasts an election.
const LEASE_SECONDS: i64 = 45;
/// The interval at which the deadline is extended.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The longest pause in the archive. A client that hangs would otherwise hold the claim forever.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The most nodes that an error lists.
const LISTED_NODES_MAX: usize = 5;

/// The member that serves an import, acting for the client.
pub trait ImportHost: Send + Sync {
    /// Returns the state with all acknowledged writes.
    fn read(&self) -> BoxFuture<'_, Result<State, Status>>;
    /// Returns the time in milliseconds since 1970.
    fn now_ms(&self) -> i64;
    /// Proposes a transaction. After UNAVAILABLE, the outcome is unknown.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), Status>>;
    /// Opens a call to a node.
    fn call<'a>(&'a self, node: &'a str, call: open::Call) -> BoxFuture<'a, Result<NodeCall, Status>>;
}

/// An import that holds its claim.
pub struct Import {
    host: Box<dyn ImportHost>,
    replacement: Replacement,
    node: String,
    /// The schema level of the cluster when the import began.
    level: u32,
}

type Responses = mpsc::Sender<Result<VolumeImportProgress, Status>>;

impl Import {
    /// Holds the claim, and opens the call to its node. `volume_uid` must be new.
    pub async fn begin(
        host: Box<dyn ImportHost>,
        start: &VolumeImportStart,
        volume_uid: String,
    ) -> Result<(Self, NodeCall), Status> {
        let state = host.read().await?;
        let claim = importable_claim(&state, start)?;
        let import = Self {
            replacement: Replacement {
                claim_uid: claim
                    .metadata
                    .as_ref()
                    .map(|meta| meta.uid.clone())
                    .unwrap_or_default(),
                volume_uid,
            },
            node: select_node(&state, claim, &start.node)?,
            level: state.level(),
            host,
        };
        let hold = import.replacement.hold(Pods::Refuse);
        let stage = import.replacement.stage(&import.node, import.deadline());
        import.host.commit(Write::unconditional([stage, hold])).await?;
        match import.open(start).await {
            Ok(call) => Ok((import, call)),
            Err(status) => Err(import.abort(status).await),
        }
    }

    /// Relays the archive and switches the claim. The last response is `done` or an error.
    pub async fn run(
        self,
        mut call: NodeCall,
        input: BoxStream<'static, Result<VolumeImportInput, Status>>,
        responses: Responses,
    ) {
        let down = call.down.clone();
        let unpacked = tokio::select! {
            biased;
            unpacked = self.follow_node(&mut call, &responses) => unpacked,
            Err(status) = relay_archive(input, down) => Err(status),
            status = self.keep_holding() => Err(status),
            () = responses.closed() => Err(Status::cancelled("the client disconnected")),
        };
        drop(call);
        let last = match unpacked {
            Ok(progress) => self.switch().await.map(|()| self.response(progress, true)),
            Err(status) => Err(self.abort(status).await),
        };
        if responses.send(last).await.is_err() {
            tracing::debug!("the client of an import disconnected");
        }
    }

    async fn open(&self, start: &VolumeImportStart) -> Result<NodeCall, Status> {
        // A pod may have written to the volume between the first check and the hold.
        let state = self.host.read().await?;
        let staged = state.staged_volume(importable_claim(&state, start)?);
        let staged = staged.filter(|staged| staged.uid == self.replacement.volume_uid);
        let staged = staged.ok_or_else(|| Status::aborted("the import was cancelled"))?;
        let volume = StagedVolume {
            uid: staged.uid.to_owned(),
            claim: format!("{}/{}", start.namespace, start.claim),
            size: staged.size,
            image: staged.image,
        };
        self.host.call(&self.node, open::Call::ImportVolume(volume)).await
    }

    /// Forwards the node's progress until it has committed the volume.
    async fn follow_node(
        &self,
        call: &mut NodeCall,
        responses: &Responses,
    ) -> Result<TransferProgress, Status> {
        let failed = |code, message: &str| Status::new(code, format!("node {}: {message}", self.node));
        loop {
            let frame = call.next_frame().await;
            let output = match frame.map_err(|status| failed(status.code(), status.message()))? {
                Some(carry_up::Frame::Transfer(transfer)) => transfer.output,
                _ => None,
            };
            match output {
                Some(Output::Done(progress)) => return Ok(progress),
                // A client that reads slowly misses a report.
                Some(Output::Progress(progress)) => {
                    drop(responses.try_send(Ok(self.response(progress, false))))
                }
                Some(Output::Data(_)) | None => {
                    return Err(failed(Code::Unavailable, "the call ended early"));
                }
            }
        }
    }

    /// Returns only when the claim is no longer held.
    async fn keep_holding(&self) -> Status {
        loop {
            sleep(RENEW_INTERVAL).await;
            let renew = self.replacement.stage(&self.node, self.deadline());
            match self.host.commit(Write::unconditional([renew])).await {
                Err(status) if status.code() != Code::Unavailable => return status,
                Ok(()) | Err(_) => {} // the deadline allows for several attempts
            }
        }
    }

    async fn switch(&self) -> Result<(), Status> {
        let switch = self.replacement.switch_to_new_lineage(Vec::new(), self.level);
        match self.host.commit(Write::unconditional([switch])).await {
            Ok(()) => Ok(()),
            Err(status) if status.code() == Code::Unavailable => Err(Status::unavailable(format!(
                "{}; the import is complete if the claim's PersistentVolume has the uid {}, and must be repeated otherwise",
                status.message(),
                self.replacement.volume_uid
            ))),
            Err(status) => Err(self.abort(status).await),
        }
    }

    /// Releases the claim, and returns the error for the client.
    async fn abort(&self, cause: Status) -> Status {
        if let Err(status) = self
            .host
            .commit(Write::unconditional([self.replacement.abort()]))
            .await
        {
            tracing::warn!(
                cause = status.message(),
                "a failed import holds its claim until its deadline"
            );
        }
        Status::new(cause.code(), format!("nothing was imported: {}", cause.message()))
    }

    fn deadline(&self) -> Owner {
        Owner::Until(Timestamp {
            seconds: self.host.now_ms() / 1000 + LEASE_SECONDS,
            nanos: 0,
        })
    }

    fn response(&self, progress: TransferProgress, done: bool) -> VolumeImportProgress {
        VolumeImportProgress {
            node: self.node.clone(),
            progress: Some(progress),
            done,
        }
    }
}

/// Forwards the client's messages up to `end`.
async fn relay_archive(
    mut input: BoxStream<'static, Result<VolumeImportInput, Status>>,
    down: mpsc::Sender<CarryDown>,
) -> Result<(), Status> {
    let idle = |_| {
        Status::deadline_exceeded(format!(
            "the client sent no data for {} s",
            IDLE_TIMEOUT.as_secs()
        ))
    };
    loop {
        let message = timeout(IDLE_TIMEOUT, input.next())
            .await
            .map_err(idle)?
            .transpose()?;
        let (input, is_last) = match message.and_then(|message| message.input) {
            Some(Input::Data(data)) => (transfer_input::Input::Data(data), false),
            Some(Input::End(true)) => (transfer_input::Input::End(true), true),
            Some(Input::Start(_) | Input::End(false)) | None => {
                return Err(Status::invalid_argument(
                    "the client stopped before the end of the archive",
                ));
            }
        };
        let frame = Some(carry_down::Frame::Transfer(TransferInput { input: Some(input) }));
        // If the node has closed the call, its output has the reason.
        if down.send(CarryDown { frame }).await.is_err() || is_last {
            return Ok(());
        }
    }
}

fn importable_claim<'a>(
    state: &'a State,
    start: &VolumeImportStart,
) -> Result<&'a PersistentVolumeClaim, Status> {
    let (namespace, name) = (&start.namespace, &start.claim);
    let Some(claim) = state.find_typed::<PersistentVolumeClaim>(namespace, name) else {
        return Err(Status::not_found(format!(
            "pvc/{name} not found in namespace {namespace}; create it before the import"
        )));
    };
    if state.bound_volume(claim).and_then(model::csi::source).is_some() {
        return Err(Status::failed_precondition(format!(
            "pvc/{name} has a CSI volume; import into a local claim, back that up, and run `ctl volume restore {name} --from CLAIM`"
        )));
    }
    if let Some(pod) = state.users_of_claim(claim).first() {
        return Err(Status::failed_precondition(format!(
            "pvc/{name} is in use by pod/{}; scale its workload to zero before the import",
            pod.name()
        )));
    }
    let status = state
        .bound_volume(claim)
        .and_then(|volume| volume.status.as_ref());
    if status.is_some_and(|status| status.made) && !start.overwrite {
        return Err(Status::failed_precondition(format!(
            "pvc/{name} has a volume that may contain data; pass --overwrite to replace all of it"
        )));
    }
    Ok(claim)
}

/// The choice decides where the claim's pods will run, so it is left to the user if there are several candidates.
fn select_node(state: &State, claim: &PersistentVolumeClaim, requested: &str) -> Result<String, Status> {
    let present = || {
        state
            .bound_volume(claim)
            .and_then(node_name)
            .or(state.selected_node(claim))
    };
    if let Some(node) = Some(requested).filter(|node| !node.is_empty()).or_else(present) {
        return Ok(node.to_owned());
    }
    let class = state
        .binding_options(claim)
        .ok()
        .and_then(|options| options.class);
    let candidates = state.nodes().filter(|node| accepts_pods(node));
    let candidates = candidates.filter_map(|node| node.metadata.as_ref());
    let allowed = candidates.filter(|node| class.is_none_or(|class| allows_node(class, &node.labels)));
    let names: Vec<&str> = allowed.map(|node| &*node.name).take(LISTED_NODES_MAX).collect();
    match names[..] {
        [only] => Ok(only.to_owned()),
        [] => Err(Status::failed_precondition(
            "no ready node can provision the claim's volume; check `ctl get nodes`",
        )),
        _ => Err(Status::failed_precondition(format!(
            "the claim has no node yet, and its pods will run where its data is; pass --node, for example one of {}",
            names.join(", ")
        ))),
    }
}

fn accepts_pods(node: &Node) -> bool {
    let is_ready = |status: &proto::v1::NodeStatus| conditions::is_true(&status.conditions, "Ready");
    node.status.as_ref().is_some_and(is_ready) && !node.spec.as_ref().is_some_and(|spec| spec.unschedulable)
}
