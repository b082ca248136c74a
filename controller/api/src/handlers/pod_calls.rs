//! Calls about one pod that its node executes: logs, exec, port-forward, inspect and describe.

use std::time::Duration;

use admission::refusal::{Reason, reject};
use authorization::access;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use model::annotations::wellknown;
use model::{Kind, object};
use nodes::node_calls::Call;
use proto::v1::{Pod, PodSpec};
use rpc::v1::carry_up::Frame as Up;
use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output;
use rpc::v1::{
    CarryDown, CarryUp, DescribeResponse, ExecInput, ExecOutput, ExecStart, InspectResponse, LogChunk,
    LogsRequest, PodRef, PortForwardInput, PortForwardOutput, carry_down, open, port_forward_input,
};
use state::State;
use state::rbac::RbacUser;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use super::delete::not_found_status;
use super::diagnose::FindingsQuery;
use crate::Service;
use crate::audited_call::{self, Requester};

/// The client must send the first message of a stream within this time.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The node must respond to a query within this time. It only reads a few files.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The location of a pod.
#[derive(Clone, Debug)]
pub(super) struct PodLocation {
    pub(super) node: String,
    pub(super) uid: String,
    /// The requested container, or the default one.
    container: String,
}

/// Returns the location of a pod, or an error if the pod or container cannot be reached yet.
pub(super) fn locate_pod(pod: &Pod, container: &str) -> Result<PodLocation, Status> {
    let meta = pod.metadata.clone().unwrap_or_default();
    let none = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&none);
    let containers = || {
        let all = spec.init_containers.iter().chain(&spec.containers);
        all.chain(&spec.ephemeral_containers)
    };
    if !container.is_empty() && !containers().any(|it| it.name == container) {
        let names: Vec<&str> = containers().map(|it| it.name.as_str()).collect();
        let message = format!(
            "pod {} has no container {container}; it has {}",
            meta.name,
            names.join(", ")
        );
        return Err(reject(Reason::NotFound, message));
    }
    let conditions = pod.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let scheduled = conditions.iter().find(|it| it.r#type == "PodScheduled");
    if spec.node_name.is_empty() || scheduled.is_none_or(|it| it.status != "True") {
        let because = match scheduled.map(|it| it.message.as_str()) {
            None | Some("") => String::new(),
            Some(message) => format!(": {message}"),
        };
        let message = format!(
            "pod {0} is not scheduled yet{because}; run `ctl why pod/{0}` for details",
            meta.name
        );
        return Err(Status::failed_precondition(model::suggestion::in_namespace(
            &message,
            &meta.namespace,
        )));
    }
    let default_container = wellknown::default_container(pod).map_or("", |(name, _)| name);
    Ok(PodLocation {
        node: spec.node_name.clone(),
        uid: meta.uid,
        container: if container.is_empty() {
            default_container
        } else {
            container
        }
        .to_owned(),
    })
}

impl Service {
    pub(super) async fn locate_pod(&self, reference: Option<&PodRef>) -> Result<PodLocation, Status> {
        let (_, pod) = self.read_pod(reference).await?;
        locate_pod(&pod, reference.map_or("", |reference| &reference.container))
    }

    /// Returns the current state and the referenced pod.
    async fn read_pod(&self, reference: Option<&PodRef>) -> Result<(State, Pod), Status> {
        let reference =
            reference.ok_or_else(|| Status::invalid_argument("the request does not specify a pod"))?;
        let (_, key) = crate::parse_key(Some(&object::make_key(
            Kind::Pod,
            &reference.namespace,
            &reference.name,
        )))?;
        let state = self.state().await?;
        let pod = state.get(&key).and_then(object::into::<Pod>);
        let pod = pod.ok_or_else(|| not_found_status(Kind::Pod, &key))?;
        Ok((state, pod))
    }

    pub(crate) async fn do_logs(
        &self,
        who: &RbacUser,
        mut request: LogsRequest,
    ) -> Result<BoxStream<'static, Result<LogChunk, Status>>, Status> {
        if request.tail_lines < -1 {
            return Err(Status::invalid_argument(
                "tailLines must be a number of lines, or -1 for all",
            ));
        }
        let location = self.locate_pod(request.pod.as_ref()).await?;
        request
            .pod
            .get_or_insert_default()
            .container
            .clone_from(&location.container);
        let call = self
            .calls
            .open(who, &location.node, open::Call::Logs(request), &location.uid)
            .await?;
        let Call { down, up } = call;
        drop(down); // the call has no further input
        let chunks = stream::unfold(Some(up), |up| async move {
            let mut up = up?;
            match up.recv().await? {
                Ok(CarryUp {
                    frame: Some(Up::Logs(chunk)),
                }) => Some((Ok(chunk), Some(up))),
                Ok(other) => Some((Err(unexpected_frame(&other)), None)),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(chunks.boxed())
    }

    pub(crate) async fn do_inspect(
        &self,
        who: &RbacUser,
        request: PodRef,
    ) -> Result<InspectResponse, Status> {
        let (state, pod) = self.read_pod(Some(&request)).await?;
        let location = locate_pod(&pod, &request.container)?;
        let query = FindingsQuery::new(&state, who, &pod);
        drop(state); // a slow node must not keep an old state in memory
        let container = request.container.clone();
        let inspected = self.query_node(who, &location.node, open::Call::Inspect(request), &location.uid);
        let mut response = match inspected.await? {
            Up::Inspect(response) => response,
            other => return Err(unexpected_frame(&CarryUp { frame: Some(other) })),
        };
        if let Some(query) = query {
            response.findings = self.query_findings(who, &query).await;
            response
                .findings
                .retain(|finding| container.is_empty() || finding.container == container);
        }
        Ok(response)
    }

    pub(crate) async fn do_describe(
        &self,
        who: &RbacUser,
        request: PodRef,
    ) -> Result<DescribeResponse, Status> {
        let location = self.locate_pod(Some(&request)).await?;
        match self
            .query_node(who, &location.node, open::Call::Describe(request), &location.uid)
            .await?
        {
            Up::Describe(response) => Ok(response),
            other => Err(unexpected_frame(&CarryUp { frame: Some(other) })),
        }
    }

    pub(crate) async fn do_usage_history(
        &self,
        who: &RbacUser,
        request: PodRef,
    ) -> Result<rpc::v1::UsageHistoryResponse, Status> {
        let location = self.locate_pod(Some(&request)).await?;
        let call = open::Call::UsageHistory(request);
        match self.query_node(who, &location.node, call, &location.uid).await? {
            Up::UsageHistory(response) => Ok(response),
            other => Err(unexpected_frame(&CarryUp { frame: Some(other) })),
        }
    }

    /// Sends a query whose response is a single frame.
    pub(crate) async fn query_node(
        &self,
        who: &RbacUser,
        node: &str,
        call: open::Call,
        pod_uid: &str,
    ) -> Result<Up, Status> {
        let Call { down, mut up } = self.calls.open(who, node, call, pod_uid).await?;
        drop(down);
        match tokio::time::timeout(RESPONSE_TIMEOUT, up.recv()).await {
            Ok(Some(Ok(CarryUp { frame: Some(frame) }))) => Ok(frame),
            Ok(Some(Ok(CarryUp { frame: None }))) => Err(unexpected_frame(&CarryUp::default())),
            Ok(Some(Err(status))) => Err(status),
            Ok(None) => Err(Status::unavailable(format!(
                "node {node} closed the call without a response"
            ))),
            Err(_) => Err(Status::unavailable(format!(
                "node {node} did not respond within {} s",
                RESPONSE_TIMEOUT.as_secs()
            ))),
        }
    }

    pub(crate) async fn do_exec(
        &self,
        requester: Requester,
        mut input: Streaming<ExecInput>,
    ) -> Result<BoxStream<'static, Result<ExecOutput, Status>>, Status> {
        let first = tokio::time::timeout(START_TIMEOUT, input.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the `start` message of the exec")
        })??;
        let Some(Input::Start(start)) = first.and_then(|first| first.input) else {
            return Err(Status::invalid_argument(
                "the first message of an exec must be `start`",
            ));
        };
        if start.command.is_empty() != start.attach {
            return Err(Status::invalid_argument(
                "an exec must specify either a command or `attach`",
            ));
        }
        let needs = access::for_pod_call(&open::Call::Exec(start.clone()), start.pod.as_ref())?;
        let authorized = self
            .authorize(audited_call::CallInfo::writes("Exec"), requester, |_| Ok(needs))
            .await?;
        let opened = match self.review_exec(authorized.origin(), &start).await {
            Ok(()) => self.open_exec(&authorized.who, start).await,
            Err(denied) => Err(denied),
        };
        let call = authorized.finish(opened).await?;
        let input = input.map(|message| match message? {
            ExecInput {
                input: Some(Input::Start(_)),
            } => Err(Status::invalid_argument(
                "an exec must have only one `start` message",
            )),
            message => Ok(carry_down::Frame::Exec(message)),
        });
        let output = relay_bidirectional(input.boxed(), call).map(|frame| match frame? {
            Up::Exec(frame) => Ok(frame),
            other => Err(unexpected_frame(&CarryUp { frame: Some(other) })),
        });
        Ok(output.boxed())
    }

    pub(crate) async fn do_port_forward(
        &self,
        requester: Requester,
        mut input: Streaming<PortForwardInput>,
    ) -> Result<BoxStream<'static, Result<PortForwardOutput, Status>>, Status> {
        use port_forward_input::Input;
        let first = tokio::time::timeout(START_TIMEOUT, input.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the `start` message of the port-forward")
        })??;
        let Some(Input::Start(start)) = first.and_then(|first| first.input) else {
            return Err(Status::invalid_argument(
                "the first message of a port-forward must be `start`",
            ));
        };
        if start.port > u16::MAX.into() {
            return Err(Status::invalid_argument("the port must be at most 65535"));
        }
        let (port, is_probe) = (start.port, start.port == 0);
        let (pod, start) = (start.pod.clone(), open::Call::PortForward(start));
        let needs = access::for_pod_call(&start, pod.as_ref())?;
        let authorized = self
            .authorize(audited_call::CallInfo::writes("PortForward"), requester, |_| {
                Ok(needs)
            })
            .await?;
        let opened = async {
            self.review_port_forward(authorized.origin(), pod.as_ref(), port)
                .await?;
            let location = self.locate_pod(pod.as_ref()).await?;
            if is_probe {
                return Ok(None);
            }
            let opened = self
                .calls
                .open(&authorized.who, &location.node, start, &location.uid);
            opened.await.map(Some)
        };
        let opened = opened.await;
        let Some(call) = authorized.finish(opened).await? else {
            return Ok(stream::empty().boxed());
        };
        let input = input.map(|message| match message? {
            PortForwardInput {
                input: Some(Input::Start(_)),
            } => Err(Status::invalid_argument(
                "a port-forward must have only one `start` message",
            )),
            message => Ok(carry_down::Frame::PortForward(message)),
        });
        let output = relay_bidirectional(input.boxed(), call).map(|frame| match frame? {
            Up::PortForward(frame) => Ok(frame),
            other => Err(unexpected_frame(&CarryUp { frame: Some(other) })),
        });
        Ok(output.boxed())
    }

    async fn open_exec(&self, who: &RbacUser, mut start: ExecStart) -> Result<Call, Status> {
        let location = self.locate_pod(start.pod.as_ref()).await?;
        start.pod.get_or_insert_default().container = location.container;
        let call = open::Call::Exec(start);
        self.calls.open(who, &location.node, call, &location.uid).await
    }
}

/// Forwards the client's input to the node for the duration of the call, and returns the node's output.
fn relay_bidirectional(
    input: BoxStream<'static, Result<carry_down::Frame, Status>>,
    call: Call,
) -> impl Stream<Item = Result<Up, Status>> + Send + 'static {
    let Call { down, up } = call;
    let (broken, breaks) = oneshot::channel();
    tokio::spawn(forward_input(input, down, broken));
    let output = Outputs {
        up,
        input_error: Some(breaks),
    };
    stream::unfold(Some(output), Outputs::next)
}

/// The output from the node, and any error from the client's input.
struct Outputs {
    up: mpsc::Receiver<Result<CarryUp, Status>>,
    input_error: Option<oneshot::Receiver<Status>>,
}

impl Outputs {
    async fn next(output: Option<Self>) -> Option<(Result<Up, Status>, Option<Self>)> {
        let mut output = output?;
        loop {
            let broken = async {
                match &mut output.input_error {
                    Some(breaks) => breaks.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                frame = output.up.recv() => return match frame? {
                    Ok(CarryUp { frame: Some(frame) }) => {
                        let is_last = matches!(&frame, Up::Exec(ExecOutput { output: Some(Output::End(_)) }));
                        Some((Ok(frame), (!is_last).then_some(output)))
                    }
                    Ok(other) => Some((Err(unexpected_frame(&other)), None)),
                    Err(status) => Some((Err(status), None)),
                },
                broken = broken => match broken {
                    Ok(status) => return Some((Err(status), None)),
                    Err(_) => output.input_error = None, // the input ended normally
                },
            }
        }
    }
}

/// Forwards the client's input as fast as the node accepts it. The end of the input is forwarded too, and an input error fails the call.
async fn forward_input(
    mut input: BoxStream<'static, Result<carry_down::Frame, Status>>,
    down: mpsc::Sender<CarryDown>,
    broken: oneshot::Sender<Status>,
) {
    loop {
        let message = tokio::select! {
            biased;
            () = down.closed() => return,
            message = input.next() => message,
        };
        let failed = match message {
            Some(Ok(frame)) => {
                if down.send(CarryDown { frame: Some(frame) }).await.is_err() {
                    return;
                }
                continue;
            }
            None => return,
            Some(Err(status)) => status,
        };
        if broken.send(failed).is_err() {
            tracing::trace!("the client disconnected");
        }
        // Wait, so that the node sees a cancellation and not a normal end of the input.
        down.closed().await;
        return;
    }
}

/// The error for a frame that belongs to another type of call. Only a bug in the agent sends one.
pub(crate) fn unexpected_frame(frame: &CarryUp) -> Status {
    tracing::warn!(
        empty = frame.frame.is_none(),
        "a node sent a frame of the wrong type"
    );
    Status::internal("the node sent a response of the wrong type")
}

#[cfg(test)]
mod tests {
    use proto::v1::{Condition, Container, ObjectMeta, PodStatus};
    use rpc::v1::ExecEnd;
    use tonic::Code;

    use super::*;

    fn pod(node: &str, scheduled: &str, message: &str) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                name: "web".to_owned(),
                uid: "uid-web".to_owned(),
                ..Default::default()
            }),
            spec: Some(PodSpec {
                node_name: node.to_owned(),
                containers: vec![Container {
                    name: "main".to_owned(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            status: Some(PodStatus {
                conditions: vec![Condition {
                    r#type: "PodScheduled".to_owned(),
                    status: scheduled.to_owned(),
                    message: message.to_owned(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn unscheduled_pod_fails_with_the_scheduling_message() {
        let refused = locate_pod(&pod("", "False", "0 of 1 nodes fit"), "").unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(
            refused.message().contains("0 of 1 nodes fit"),
            "{}",
            refused.message()
        );
        // The pod names a node but is not scheduled yet.
        assert!(locate_pod(&pod("n1", "False", ""), "").is_err());
        let found = locate_pod(&pod("n1", "True", ""), "main").unwrap();
        assert_eq!((found.node.as_str(), found.uid.as_str()), ("n1", "uid-web"));
    }

    #[test]
    fn omitted_container_selects_the_default_container() {
        let mut pod = pod("n1", "True", "");
        let default_container = |pod: &Pod| locate_pod(pod, "").unwrap().container;
        let log = Container {
            name: "log".to_owned(),
            ..Default::default()
        };
        pod.spec.as_mut().unwrap().containers.push(log);
        assert_eq!(default_container(&pod), "main");
        let annotation = (wellknown::DEFAULT_CONTAINER.to_owned(), "log".to_owned());
        pod.metadata.as_mut().unwrap().annotations.extend([annotation]);
        assert_eq!(default_container(&pod), "log");
        assert_eq!(locate_pod(&pod, "main").unwrap().container, "main");
    }

    #[test]
    fn unknown_container_error_lists_the_containers() {
        let refused = locate_pod(&pod("n1", "True", ""), "other").unwrap_err();
        assert_eq!(refused.code(), Code::NotFound);
        assert!(refused.message().contains("it has main"), "{}", refused.message());
    }

    #[tokio::test]
    async fn exec_stream_ends_at_the_exit_frame_or_an_input_error() {
        let frame = |output| {
            Ok(CarryUp {
                frame: Some(Up::Exec(ExecOutput { output: Some(output) })),
            })
        };
        let (send, up) = mpsc::channel(4);
        let (broken, breaks) = oneshot::channel();
        send.send(frame(Output::Stdout(b"hi".to_vec()))).await.unwrap();
        send.send(frame(Output::End(ExecEnd::default()))).await.unwrap();
        drop(broken); // the client's input ended
        let output = Outputs {
            up,
            input_error: Some(breaks),
        };
        let all: Vec<_> = stream::unfold(Some(output), Outputs::next).collect().await;
        assert_eq!(all.len(), 2);
        assert!(all.iter().all(Result::is_ok));

        let (_send, up) = mpsc::channel(4);
        let (broken, breaks) = oneshot::channel();
        broken.send(Status::invalid_argument("twice")).unwrap();
        let output = Outputs {
            up,
            input_error: Some(breaks),
        };
        let all: Vec<_> = stream::unfold(Some(output), Outputs::next).collect().await;
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].as_ref().unwrap_err().code(), Code::InvalidArgument);
    }
}
