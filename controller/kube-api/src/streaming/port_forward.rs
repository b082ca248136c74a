//! `port-forward`: multiplexes connections to a pod's ports over one client connection. Each connection is one gRPC call.
//!
//! | client | protocol |
//! |---|---|
//! | kubectl up to 1.30 | SPDY, with a data stream and an error stream for each connection |
//! | kubectl 1.31 and later | the same, tunnelled through a WebSocket |
//! | client libraries | a WebSocket whose messages begin with a channel number; two channels for each port in the query |

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use http::{Request, Response};
use hyper::upgrade::Upgraded;
use rpc::v1::port_forward_input::Input;
use rpc::v1::port_forward_output::Output;
use rpc::v1::{PodRef, PortForwardInput, PortForwardStart};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::query::Query;
use crate::spdy::{self, Frame, ReplyEncoder};
use crate::streaming::upgrade::{Incoming, Negotiated, Outgoing};

/// The WebSocket protocol with a channel number before each message.
const CHANNEL_PROTOCOL: &str = "v4.channel.k8s.io";
/// SPDY tunnelled through a WebSocket.
const TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
const SPDY_PROTOCOL: &str = "portforward.k8s.io";

/// Maximum number of concurrent connections of one client; a browser opens dozens. Further ones are refused, which the client reports.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of ports in one request, because channel numbers end at 255.
const PORTS_MAX: usize = 128;
/// Maximum number of chunks queued for the pod on one connection. When the queue is full, the client's other connections wait too, because
/// the protocol has no flow control per stream.
const INPUTS_MAX: usize = 32;

pub(crate) async fn serve_port_forward(
    call: &Arc<RequestContext>,
    target: &Target,
    mut request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let negotiated = Negotiated::from_headers(
        request.headers(),
        "port-forward",
        &[TUNNEL_PROTOCOL, CHANNEL_PROTOCOL],
        &[SPDY_PROTOCOL],
    )?;
    let ports = match negotiated.protocol {
        CHANNEL_PROTOCOL => parse_ports(&call.query)?,
        _ => Vec::new(),
    };
    let pod = PodRef {
        namespace: target.namespace.clone(),
        name: target.name.clone(),
        container: String::new(),
    };
    // Check that the pod is reachable before the upgrade, while an error can still be returned as an HTTP response.
    let probe = call
        .api()
        .port_forward(call.grpc_request(stream::iter([start_message(&pod, 0)])))
        .await;
    probe.map_err(|status| target.subject().translate_error(status))?;
    let upgraded = hyper::upgrade::on(&mut request);
    let (call, response) = (call.clone(), negotiated.response());
    tokio::spawn(async move {
        match upgraded.await {
            Ok(upgraded) => serve(&negotiated, upgraded, call, pod, ports).await,
            Err(cause) => {
                tracing::debug!(%cause, "a client disconnected before its port-forward started")
            }
        }
    });
    Ok(response)
}

/// Parses `ports=80&ports=443` or `ports=80,443`.
fn parse_ports(query: &Query) -> Result<Vec<u16>, Failure> {
    let values = query.all("ports").flat_map(|values| values.split(','));
    let ports = values.map(|word| match word.parse() {
        Ok(port @ 1..) => Ok(port),
        _ => Err(failure::bad_request(format!(
            "ports: `{word}` is not a port from 1 to 65535"
        ))),
    });
    let ports: Vec<u16> = ports.collect::<Result<_, _>>()?;
    match ports.len() {
        0 => Err(failure::bad_request(
            "ports is required: specify the pod's ports to forward",
        )),
        1..=PORTS_MAX => Ok(ports),
        more => Err(failure::bad_request(format!(
            "ports: the request has {more} ports, the limit is {PORTS_MAX}"
        ))),
    }
}

fn start_message(pod: &PodRef, port: u16) -> PortForwardInput {
    PortForwardInput {
        input: Some(Input::Start(PortForwardStart {
            pod: Some(pod.clone()),
            port: port.into(),
        })),
    }
}

async fn serve(
    negotiated: &Negotiated,
    upgraded: Upgraded,
    call: Arc<RequestContext>,
    pod: PodRef,
    ports: Vec<u16>,
) {
    let (incoming, outgoing) = negotiated.split(upgraded);
    let forwarding = PortForwarder {
        call,
        pod,
        outgoing,
        connections: JoinSet::new(), // dropping the set aborts the connections
        inputs: HashMap::new(),
    };
    match negotiated.protocol {
        CHANNEL_PROTOCOL => forwarding.serve_channels(incoming, &ports).await,
        _ => forwarding.serve_spdy(incoming).await,
    }
}

/// The channels or streams that carry a connection's data and its errors.
#[derive(Clone, Copy, Debug, PartialEq)]
enum StreamPair {
    /// The number of the data channel. The error channel is the next one.
    Channels(u8),
    /// Two SPDY streams.
    Streams { data: u32, error: u32 },
}

impl StreamPair {
    fn data(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Self::Channels(first) => [&[first][..], bytes].concat(),
            Self::Streams { data, .. } => spdy::data(data, bytes, false),
        }
    }

    fn error(self, text: &str) -> Vec<u8> {
        match self {
            Self::Channels(first) => [&[first + 1][..], text.as_bytes()].concat(),
            Self::Streams { error, .. } => spdy::data(error, text.as_bytes(), false),
        }
    }

    /// Returns the frame that closes the data stream. Channels cannot be closed.
    fn close_data_frame(self) -> Option<Vec<u8>> {
        match self {
            Self::Channels(_) => None,
            Self::Streams { data, .. } => Some(spdy::data(data, &[], true)),
        }
    }

    /// Returns the frame that closes the error stream. SPDY clients wait for it even if there was no error.
    fn close_error_frame(self) -> Option<Vec<u8>> {
        match self {
            Self::Channels(_) => None,
            Self::Streams { error, .. } => Some(spdy::data(error, &[], true)),
        }
    }
}

/// The input side of one connection. Dropping it cancels the connection.
struct ConnectionInput {
    /// None after the client has closed its side.
    data: Option<mpsc::Sender<Vec<u8>>>,
    #[expect(dead_code, reason = "dropping it notifies the receiver")]
    cancel_on_drop: oneshot::Sender<()>,
}

/// The output side of one connection.
struct ConnectionOutput {
    outgoing: Outgoing,
    ends: StreamPair,
    /// Neither side has closed the data stream.
    is_open: bool,
}

impl ConnectionOutput {
    /// Closes both streams. kubectl reports an error only after the data stream has closed (client-go, `handleConnection`).
    async fn finish(self, error: Option<String>) {
        let frames = [
            error.map(|text| self.ends.error(&text)),
            self.ends.close_data_frame().filter(|_| self.is_open),
            self.ends.close_error_frame(),
        ];
        for frame in frames.into_iter().flatten() {
            // A failed send means that the client disconnected; the read loop handles that.
            self.outgoing.send(&frame).await;
        }
    }
}

struct PortForwarder {
    call: Arc<RequestContext>,
    pod: PodRef,
    outgoing: Outgoing,
    /// Each task returns the number of its connection.
    connections: JoinSet<u32>,
    /// Indexed by the number of the data channel or stream.
    inputs: HashMap<u32, ConnectionInput>,
}

impl PortForwarder {
    fn connect(&mut self, port: u16, number: u32, ends: StreamPair) {
        let (data, inputs) = mpsc::channel(INPUTS_MAX);
        let (wanted, cancelled) = oneshot::channel();
        let data = Some(data);
        self.inputs.insert(
            number,
            ConnectionInput {
                data,
                cancel_on_drop: wanted,
            },
        );
        let (call, pod, outgoing) = (self.call.clone(), self.pod.clone(), self.outgoing.clone());
        self.connections.spawn(async move {
            let mut output = ConnectionOutput {
                outgoing,
                ends,
                is_open: true,
            };
            let result = relay_connection(&call, &pod, port, inputs, cancelled, &mut output).await;
            let describe = |status: Status| {
                format!(
                    "error forwarding port {port} to pod {}: {}",
                    pod.name,
                    status.message()
                )
            };
            output.finish(result.err().map(describe)).await;
            number
        });
    }

    /// Forwards the client's data to a connection.
    async fn forward_data(&mut self, number: u32, data: Vec<u8>, ended: bool) {
        let Some(sender) = self.inputs.get_mut(&number) else {
            return;
        };
        if let Some(inputs) = &sender.data
            && !data.is_empty()
            && inputs.send(data).await.is_err()
        {
            sender.data = None; // the connection is closed, so further data is discarded
        }
        if ended {
            sender.data = None;
        }
    }

    async fn serve_channels(mut self, incoming: Incoming, ports: &[u16]) {
        for (index, port) in (0..).zip(ports) {
            let ends = StreamPair::Channels(2 * index);
            // Both channels begin with the port number.
            let port_bytes = port.to_le_bytes();
            let error = [&[2 * index + 1][..], &port_bytes].concat();
            if !self.outgoing.send(&ends.data(&port_bytes)).await || !self.outgoing.send(&error).await {
                return;
            }
            self.connect(*port, u32::from(2 * index), ends);
        }
        // The read is not cancelled when another branch completes, because it may be in the middle of replying to a ping.
        let mut coming = Box::pin(next_message(incoming));
        loop {
            tokio::select! {
                (message, incoming) = &mut coming => {
                    match message.as_deref() {
                        Some([channel, data @ ..]) => self.forward_data(u32::from(*channel), data.to_vec(), false).await,
                        Some([]) => {}
                        None => return,
                    }
                    coming.set(next_message(incoming));
                }
                ended = self.connections.join_next() => if ended.is_none() {
                    break; // all connections are closed
                },
            }
        }
        let receiving = async {
            if let (Some(_), incoming) = coming.await {
                incoming.discard().await;
            }
        };
        tokio::select! {
            () = receiving => {}
            () = self.outgoing.finish() => {}
        }
    }

    async fn serve_spdy(mut self, mut incoming: Incoming) {
        let (mut reader, mut replies) = (spdy::Reader::default(), ReplyEncoder::default());
        let mut opened = PendingStreams::default();
        loop {
            while let Some(ended) = self.connections.try_join_next() {
                if let Ok(number) = ended {
                    self.inputs.remove(&number);
                }
            }
            let frame = match reader.next() {
                Ok(Some(frame)) => frame,
                Ok(None) => match incoming.next().await {
                    Some(bytes) => {
                        reader.push(&bytes);
                        continue;
                    }
                    None => return,
                },
                Err(broken) => {
                    return tracing::debug!(
                        cause = broken.0,
                        "closing a port-forward after a SPDY protocol error"
                    );
                }
            };
            let reply = match frame {
                Frame::Open { stream, headers, .. } => {
                    let has_capacity = self.connections.len() + opened.0.len() < CONNECTIONS_MAX;
                    let pair = opened.add(stream, &headers, has_capacity);
                    let reply = match pair {
                        Some(_) => replies.accept(stream),
                        None => spdy::refuse(stream),
                    };
                    // The client discards data on a stream that is not accepted yet.
                    if !self.outgoing.send(&reply).await {
                        return;
                    }
                    if let Some(Some((port, data, error))) = pair {
                        self.connect(port, data, StreamPair::Streams { data, error });
                    }
                    continue;
                }
                Frame::Data { stream, data, ended } => {
                    self.forward_data(stream, data, ended).await;
                    continue;
                }
                Frame::Reset(stream) => {
                    self.inputs.remove(&stream);
                    opened.0.retain(|_, half| half.stream() != stream);
                    continue;
                }
                Frame::Ping(id) => spdy::pong(id),
                Frame::GoAway => continue, // open connections continue
            };
            if !self.outgoing.send(&reply).await {
                return;
            }
        }
    }
}

async fn next_message(mut incoming: Incoming) -> (Option<Vec<u8>>, Incoming) {
    let message = incoming.next().await;
    (message, incoming)
}

/// Streams that wait for the other stream of their connection, by request ID.
#[derive(Default)]
struct PendingStreams(HashMap<String, PendingStream>);

#[derive(Clone, Copy)]
enum PendingStream {
    Data { stream: u32, port: u16 },
    Error(u32),
}

impl PendingStream {
    fn stream(self) -> u32 {
        match self {
            Self::Data { stream, .. } | Self::Error(stream) => stream,
        }
    }
}

impl PendingStreams {
    /// Registers a stream. Returns the port, the data stream and the error stream once both are open. The outer none means that the stream
    /// is refused. Without `has_capacity`, only a stream that completes a pair is accepted.
    fn add(
        &mut self,
        stream: u32,
        headers: &[(String, String)],
        has_capacity: bool,
    ) -> Option<Option<(u16, u32, u32)>> {
        let header = |name: &str| {
            let found = headers.iter().find(|(known, _)| known == name);
            found.map(|(_, value)| value.as_str())
        };
        let port = header("port")?.parse().ok().filter(|port: &u16| *port > 0)?;
        let half = match header("streamtype")? {
            "data" => PendingStream::Data { stream, port },
            "error" => PendingStream::Error(stream),
            _ => return None,
        };
        // Clients before Kubernetes 1.2 send no ID, and open the data stream directly after the error stream.
        let id = header("requestid").unwrap_or_default();
        let pair = match (self.0.remove(id), half) {
            (Some(PendingStream::Error(error)), PendingStream::Data { stream, port })
            | (Some(PendingStream::Data { stream, port }), PendingStream::Error(error)) => {
                (port, stream, error)
            }
            (None, half) if has_capacity => {
                self.0.insert(id.to_owned(), half);
                return Some(None);
            }
            _ => return None, // over the limit, or a duplicate stream type
        };
        Some(Some(pair))
    }
}

/// Relays one connection until the pod closes it or the client cancels it.
async fn relay_connection(
    call: &RequestContext,
    pod: &PodRef,
    port: u16,
    inputs: mpsc::Receiver<Vec<u8>>,
    mut cancelled: oneshot::Receiver<()>,
    output: &mut ConnectionOutput,
) -> Result<(), Status> {
    let data = ReceiverStream::new(inputs).map(|data| PortForwardInput {
        input: Some(Input::Data(data)),
    });
    let inputs = stream::iter([start_message(pod, port)]).chain(data);
    let mut answers = call
        .api()
        .port_forward(call.grpc_request(inputs))
        .await?
        .into_inner();
    loop {
        // Cancellation is checked only between frames, so no frame is left incomplete.
        let answer = tokio::select! {
            biased;
            _ = &mut cancelled => {
                output.is_open = false;
                return Ok(());
            }
            answer = answers.message() => answer?,
        };
        let frame = match answer.map(|answer| answer.output) {
            Some(Some(Output::Data(bytes))) => Some(output.ends.data(&bytes)),
            Some(Some(Output::Closed(_))) if output.is_open => {
                output.is_open = false;
                output.ends.close_data_frame()
            }
            Some(_) => None,
            None if output.is_open => {
                return Err(Status::unavailable("the connection to the pod's node was lost"));
            }
            None => return Ok(()),
        };
        if let Some(frame) = frame
            && !output.outgoing.send(&frame).await
        {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_error_streams_are_paired_in_any_order() {
        let mut opened = PendingStreams::default();
        let mut add = |stream, kind: &str, id: &str, port: &str| {
            let headers = [("streamtype", kind), ("port", port), ("requestid", id)];
            opened.add(
                stream,
                &headers.map(|(name, value)| (name.to_owned(), value.to_owned())),
                stream < 100,
            )
        };
        assert_eq!(add(1, "error", "0", "80"), Some(None));
        assert_eq!(add(3, "data", "1", "81"), Some(None));
        assert_eq!(add(5, "data", "0", "80"), Some(Some((80, 5, 1))));
        assert_eq!(add(7, "error", "1", "81"), Some(Some((81, 3, 7))));
        assert_eq!(add(9, "other", "2", "80"), None);
        assert_eq!(add(9, "data", "2", "0"), None);
        assert_eq!(add(9, "data", "2", "80"), Some(None));
        assert_eq!(add(11, "data", "2", "80"), None, "twice the same");
        assert_eq!(add(13, "data", "3", "80"), Some(None));
        assert_eq!(add(101, "data", "4", "80"), None, "one too many");
        assert_eq!(add(103, "error", "3", "80"), Some(Some((80, 13, 103))));
        assert!(opened.0.is_empty());
    }

    #[test]
    fn ports_are_parsed_from_the_query() {
        let named = |text: &str| parse_ports(&Query::parse(text)).ok();
        assert_eq!(named("ports=80&ports=443"), Some(vec![80, 443]));
        assert_eq!(named("ports=80,443"), Some(vec![80, 443]));
        for wrong in ["", "ports=", "ports=0", "ports=70000", "ports=http"] {
            assert_eq!(named(wrong), None, "{wrong}");
        }
    }
}
