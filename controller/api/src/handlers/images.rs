//! Imports an image archive to many nodes at once without a registry, and lists the images of each node.

use std::collections::BTreeSet;
use std::time::Duration;

use admission::refusal::{Reason, refusal, rejection_status};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, future};
use model::{Kind, object};
use nodes::node_calls::Call;
use proto::v1::Node;
use rpc::v1::carry_up::Frame as Up;
use rpc::v1::import_input::Input;
use rpc::v1::{
    CarryDown, CarryUp, ImportInput, ImportProgress, ImportStart, ListImagesRequest, ListImagesResponse,
    NodeImages, carry_down, open,
};
use state::State;
use state::rbac::RbacUser;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::pod_calls::START_TIMEOUT;
use crate::Service;

/// Maximum number of archive chunks queued for one node. The client is read only as fast as the slowest node accepts them.
const QUEUED_CHUNKS_MAX: usize = 4;
/// A node that accepts no chunk for this long is dropped, so that it does not block the others.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that has the whole archive must report progress within this time. Unpacking takes minutes at most.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum number of progress messages queued for the client.
const QUEUED_PROGRESS_MAX: usize = 64;
/// Maximum number of nodes that are queried concurrently.
pub(super) const CONCURRENT_NODES_MAX: usize = 64;
/// The time to wait for a node to notice a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// A chunk for one node. A stream that ends without `End` is an incomplete archive.
enum Chunk {
    Data(Vec<u8>),
    End,
}

/// The timeouts for one node.
#[derive(Clone, Copy, Debug)]
struct Timeouts {
    /// The time that a node has to accept one chunk.
    stall: Duration,
    /// The longest time between two progress messages of a node.
    silence: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            stall: STALL_TIMEOUT,
            silence: SILENCE_TIMEOUT,
        }
    }
}

impl Service {
    pub(crate) async fn do_import(
        &self,
        who: &RbacUser,
        mut input: Streaming<ImportInput>,
    ) -> Result<BoxStream<'static, Result<ImportProgress, Status>>, Status> {
        let first = tokio::time::timeout(START_TIMEOUT, input.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the `start` message of the import")
        })??;
        let Some(Input::Start(start)) = first.and_then(|first| first.input) else {
            return Err(Status::invalid_argument(
                "the first message of an import must be `start`",
            ));
        };
        let nodes = select_nodes(&self.state().await?, &start.nodes)?;
        let (steps, progress) = mpsc::channel(QUEUED_PROGRESS_MAX);
        let opened = stream::iter(nodes).map(|node| {
            let start = ImportStart {
                reference: start.reference.clone(),
                nodes: vec![node.clone()],
            };
            async move {
                let call = self
                    .calls
                    .open(who, &node, open::Call::ImportImage(start), "")
                    .await;
                (node, call)
            }
        });
        let opened: Vec<_> = opened.buffer_unordered(CONCURRENT_NODES_MAX).collect().await;
        let mut pieces = Vec::new();
        for (node, call) in opened {
            match call {
                Ok(call) => {
                    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
                    pieces.push(sender);
                    tokio::spawn(import_on_node(
                        node,
                        call,
                        receiver,
                        steps.clone(),
                        Timeouts::default(),
                    ));
                }
                Err(status) => {
                    let step = failed_progress(&node, status.message());
                    let steps = steps.clone();
                    // The client starts reading only after this call has returned.
                    tokio::spawn(async move { send_progress(&steps, step).await });
                }
            }
        }
        tokio::spawn(distribute(input, pieces, steps));
        Ok(ReceiverStream::new(progress).boxed())
    }

    pub(crate) async fn do_list_images(
        &self,
        who: &RbacUser,
        request: ListImagesRequest,
    ) -> Result<ListImagesResponse, Status> {
        let state = self.state().await?;
        let mut names: Vec<String> = request.nodes;
        if names.is_empty() {
            names = state
                .nodes()
                .filter_map(|node| Some(node.metadata.as_ref()?.name.clone()))
                .collect();
        }
        let queries = stream::iter(names).map(|node| {
            let there = state.get(&object::make_key(Kind::Node, "", &node)).is_some();
            async move {
                if !there {
                    return list_error(&node, "there is no such node");
                }
                let query = open::Call::ListImages(ListImagesRequest {
                    nodes: vec![node.clone()],
                });
                match self.query_node(who, &node, query, "").await {
                    Ok(Up::Images(images)) => NodeImages { node, ..images },
                    Ok(_) => list_error(&node, "the node sent a response of the wrong type"),
                    Err(status) => list_error(&node, status.message()),
                }
            }
        });
        Ok(ListImagesResponse {
            nodes: queries.buffered(CONCURRENT_NODES_MAX).collect().await,
        })
    }
}

fn list_error(node: &str, message: &str) -> NodeImages {
    NodeImages {
        node: node.to_owned(),
        error: message.to_owned(),
        images: Vec::new(),
    }
}

fn failed_progress(node: &str, message: &str) -> ImportProgress {
    ImportProgress {
        node: node.to_owned(),
        state: "failed".to_owned(),
        message: message.to_owned(),
        references: Vec::new(),
    }
}

/// Returns the named nodes, or all ready nodes if none is named.
fn select_nodes(state: &State, named: &[String]) -> Result<BTreeSet<String>, Status> {
    if named.is_empty() {
        let ready: BTreeSet<String> = state
            .nodes()
            .filter(|node| is_ready(node))
            .filter_map(node_name)
            .collect();
        if ready.is_empty() {
            return Err(Status::failed_precondition(
                "no node is ready to import an image; check `ctl get nodes`",
            ));
        }
        return Ok(ready);
    }
    let missing = named.iter().enumerate().filter_map(|(item, name)| {
        let key = object::make_key(Kind::Node, "", name);
        let gone = state.get(&key).is_none();
        gone.then(|| {
            refusal(
                item,
                "",
                Reason::NotFound,
                crate::not_found_message(Kind::Node, &key),
            )
        })
    });
    let missing: Vec<_> = missing.collect();
    if !missing.is_empty() {
        return Err(rejection_status(missing));
    }
    Ok(named.iter().cloned().collect())
}

pub(super) fn node_name(node: &Node) -> Option<String> {
    Some(node.metadata.as_ref()?.name.clone())
}

pub(super) fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    conditions
        .iter()
        .any(|condition| condition.r#type == "Ready" && condition.status == "True")
}

/// Sends progress to the client. Returns false if it disconnected.
async fn send_progress(steps: &mpsc::Sender<Result<ImportProgress, Status>>, step: ImportProgress) -> bool {
    steps.send(Ok(step)).await.is_ok()
}

/// Sends every chunk of the archive to every node that is still importing.
async fn distribute(
    mut input: Streaming<ImportInput>,
    mut nodes: Vec<mpsc::Sender<Chunk>>,
    steps: mpsc::Sender<Result<ImportProgress, Status>>,
) {
    loop {
        let message = tokio::select! {
            biased;
            () = steps.closed() => return,
            message = input.message() => message,
        };
        let failed = match message {
            Ok(Some(ImportInput {
                input: Some(Input::Data(data)),
            })) => {
                broadcast(&mut nodes, || Chunk::Data(data.clone())).await;
                if nodes.is_empty() {
                    return; // each node has reported its error
                }
                continue;
            }
            Ok(Some(_)) => {
                Status::invalid_argument("after `start`, an import must contain only data messages")
            }
            Ok(None) => return broadcast(&mut nodes, || Chunk::End).await,
            Err(status) => status,
        };
        // The nodes discard an archive that ends without `End`.
        if steps.send(Err(failed)).await.is_err() {
            tracing::trace!("the client disconnected");
        }
        return;
    }
}

async fn broadcast(nodes: &mut Vec<mpsc::Sender<Chunk>>, piece: impl Fn() -> Chunk) {
    let sent = future::join_all(nodes.iter().map(|node| node.send(piece()))).await;
    let mut sent = sent.into_iter();
    nodes.retain(|_| sent.next().is_some_and(|sent| sent.is_ok()));
}

/// Runs the import on one node.
async fn import_on_node(
    node: String,
    call: Call,
    mut pieces: mpsc::Receiver<Chunk>,
    steps: mpsc::Sender<Result<ImportProgress, Status>>,
    timeouts: Timeouts,
) {
    let Call { down, mut up } = call;
    let mut down = Some(down);
    let mut waiting: Option<CarryDown> = None;
    let mut deadline = Instant::now() + timeouts.silence;
    let cause = loop {
        let sender = down.clone().filter(|_| waiting.is_some());
        let room = async move {
            match sender {
                Some(down) => down.reserve_owned().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = steps.closed() => break None,
            frame = up.recv() => match frame {
                Some(Ok(CarryUp { frame: Some(Up::ImportImage(step)) })) => {
                    let last = matches!(step.state.as_str(), "done" | "failed");
                    let reads = send_progress(&steps, ImportProgress { node: node.clone(), ..step }).await;
                    if last {
                        return;
                    }
                    if !reads {
                        break None;
                    }
                    if waiting.is_none() {
                        deadline = Instant::now() + timeouts.silence;
                    }
                }
                Some(Ok(_)) => break Some("the node sent a response of the wrong type".to_owned()),
                Some(Err(status)) => break Some(status.message().to_owned()),
                None => break Some("the node ended the call".to_owned()),
            },
            room = room => match (room, waiting.take()) {
                (Ok(room), Some(frame)) => {
                    drop(room.send(frame));
                    deadline = Instant::now() + timeouts.silence;
                }
                // The node has closed its input. Its reason arrives on the output stream.
                _ => down = None,
            },
            piece = pieces.recv(), if down.is_some() && waiting.is_none() => match piece {
                Some(Chunk::Data(data)) => {
                    let data = ImportInput { input: Some(Input::Data(data)) };
                    waiting = Some(CarryDown { frame: Some(carry_down::Frame::ImportImage(data)) });
                    deadline = Instant::now() + timeouts.stall;
                }
                Some(Chunk::End) => down = None,
                None => break None,
            },
            () = sleep_until(deadline) => {
                let what = if waiting.is_some() { "accepted no data" } else { "reported no progress" };
                break Some(format!("the node {what} for too long"));
            }
        }
    };
    // Drop the output first, so that the node sees a cancellation and not a complete archive.
    drop(up);
    if let Some(cause) = cause {
        send_progress(&steps, failed_progress(&node, &cause)).await;
    }
    drop(steps);
    if let Some(down) = down
        && tokio::time::timeout(CANCEL_TIMEOUT, down.closed()).await.is_err()
    {
        tracing::warn!(node, "a node did not close a cancelled import in time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_import() -> (TestImport, mpsc::Receiver<Result<ImportProgress, Status>>) {
        start_import_with_timeouts(Timeouts::default())
    }

    fn start_import_with_timeouts(
        timeouts: Timeouts,
    ) -> (TestImport, mpsc::Receiver<Result<ImportProgress, Status>>) {
        let (down, to_node) = mpsc::channel(1);
        let (from_node, up) = mpsc::channel(4);
        let (pieces, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let (steps, progress) = mpsc::channel(QUEUED_PROGRESS_MAX);
        tokio::spawn(import_on_node(
            "n1".to_owned(),
            Call { down, up },
            receiver,
            steps,
            timeouts,
        ));
        let started = TestImport {
            to_node,
            from_node,
            pieces,
        };
        (started, progress)
    }

    struct TestImport {
        to_node: mpsc::Receiver<CarryDown>,
        from_node: mpsc::Sender<Result<CarryUp, Status>>,
        pieces: mpsc::Sender<Chunk>,
    }

    fn progress_frame(state: &str) -> Result<CarryUp, Status> {
        Ok(CarryUp {
            frame: Some(Up::ImportImage(ImportProgress {
                state: state.to_owned(),
                ..Default::default()
            })),
        })
    }

    #[tokio::test]
    async fn complete_import_reports_progress_with_the_node_name() {
        let (mut call, mut progress) = start_import();
        call.pieces.send(Chunk::Data(vec![1])).await.unwrap();
        call.pieces.send(Chunk::End).await.unwrap();
        assert!(call.to_node.recv().await.is_some());
        assert!(call.to_node.recv().await.is_none(), "it ends");
        assert!(!call.from_node.is_closed(), "and is not given up");
        call.from_node.send(progress_frame("unpacking")).await.unwrap();
        call.from_node.send(progress_frame("done")).await.unwrap();
        let first = progress.recv().await.unwrap().unwrap();
        assert_eq!((first.node.as_str(), first.state.as_str()), ("n1", "unpacking"));
        assert_eq!(progress.recv().await.unwrap().unwrap().state, "done");
        assert!(progress.recv().await.is_none());
    }

    #[tokio::test]
    async fn incomplete_archive_cancels_the_import() {
        let (mut call, mut progress) = start_import();
        call.pieces.send(Chunk::Data(vec![1])).await.unwrap();
        assert!(call.to_node.recv().await.is_some());
        drop(call.pieces);
        call.from_node.closed().await;
        assert!(
            matches!(call.to_node.try_recv(), Err(mpsc::error::TryRecvError::Empty)),
            "it does not look whole"
        );
        drop(call.to_node);
        assert!(progress.recv().await.is_none());
    }

    #[tokio::test]
    async fn client_disconnect_cancels_the_import() {
        let (call, progress) = start_import();
        drop(progress);
        call.from_node.closed().await;
    }

    #[tokio::test]
    async fn failed_node_is_reported_and_does_not_block_others() {
        let (call, mut progress) = start_import();
        call.from_node
            .send(Err(Status::internal("disk full")))
            .await
            .unwrap();
        let report = progress.recv().await.unwrap().unwrap();
        assert_eq!(
            (report.state.as_str(), report.message.as_str()),
            ("failed", "disk full")
        );
        drop(call.to_node);
        let (other, mut takes) = mpsc::channel(QUEUED_CHUNKS_MAX);
        call.pieces.closed().await;
        let mut nodes = vec![call.pieces, other];
        broadcast(&mut nodes, || Chunk::Data(vec![1])).await;
        assert_eq!(nodes.len(), 1);
        assert!(takes.recv().await.is_some());
    }

    #[tokio::test]
    async fn stalled_node_times_out() {
        let (call, mut progress) = start_import_with_timeouts(Timeouts {
            stall: Duration::from_millis(10),
            ..Timeouts::default()
        });
        for _ in 0..3 {
            call.pieces.send(Chunk::Data(vec![1])).await.unwrap();
        }
        let report = progress.recv().await.unwrap().unwrap();
        assert_eq!(report.state, "failed");
        assert!(report.message.contains("accepted no data"), "{}", report.message);
    }
}
