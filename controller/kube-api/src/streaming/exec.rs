//! `exec` and `attach`. The client connects over a WebSocket, whose messages begin with a channel number, or over SPDY streams, as kubectl
//! does before 1.30.

use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output;
use rpc::v1::{ExecEnd, ExecInput, ExecOutput, ExecStart, PodRef, TerminalSize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::spdy::{self, Frame, ReplyEncoder};
use crate::streaming::upgrade::{Incoming, Negotiated, Outgoing};

/// The channels of the protocol (apimachinery, pkg/util/remotecommand).
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The `streamtype` header of the SPDY stream for each channel.
const STREAMS: [&str; 5] = ["stdin", "stdout", "stderr", "error", "resize"];
/// Closes the channel whose number follows. Only version 5 of the protocol has it.
const CLOSE_CHANNEL: u8 = 255;
/// The supported protocol versions, the preferred one first. They are equivalent over SPDY, whose streams can be closed.
const PROTOCOLS: [&str; 3] = ["v5.channel.k8s.io", "v4.channel.k8s.io", FIRST_PROTOCOL];
/// The first WebSocket protocol. Its error channel carries only the message of a failure, as plain text.
const FIRST_PROTOCOL: &str = "channel.k8s.io";

/// Maximum number of messages queued for the node. Further input waits in the client.
const INPUTS_MAX: usize = 16;
/// Maximum size of one input message for the node.
const INPUT_BYTES_MAX: usize = 32 << 10;
/// The time that a SPDY client gets to open all its streams, the same as in the kubelet.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a command in the pod, or with `attach` connects to the container's main process.
pub(crate) async fn serve_exec(
    call: &Arc<RequestContext>,
    target: &Target,
    attach: bool,
    mut request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let what = if attach { "attach" } else { "exec" };
    let negotiated = Negotiated::from_headers(request.headers(), what, &PROTOCOLS, &PROTOCOLS[1..2])?;
    let query = &call.query;
    let start = ExecStart {
        pod: Some(PodRef {
            namespace: target.namespace.clone(),
            name: target.name.clone(),
            container: query.text("container").to_owned(),
        }),
        command: query.all("command").map(str::to_owned).collect(),
        tty: query.flag("tty")?,
        stdin: query.flag("stdin")?,
        size: None,
        attach,
        detach_on_eof: attach,
    };
    let wanted = RequestedStreams {
        stdin: start.stdin,
        stdout: query.flag("stdout")?,
        stderr: query.flag("stderr")? && !start.tty,
        resize: start.tty,
    };
    let (sender, receiver) = mpsc::channel(INPUTS_MAX);
    let first = ExecInput {
        input: Some(Input::Start(start)),
    };
    if sender.send(first).await.is_err() {
        return Err(failure::bad_request("the exec was closed before it started"));
    }
    // Start the call before the upgrade, while an error can still be returned as an HTTP response.
    let reply = call
        .api()
        .exec(call.grpc_request(ReceiverStream::new(receiver)))
        .await;
    let outputs = reply
        .map_err(|status| target.subject().translate_error(status))?
        .into_inner();
    let upgraded = hyper::upgrade::on(&mut request);
    let response = negotiated.response();
    tokio::spawn(async move {
        let upgraded = match upgraded.await {
            Ok(upgraded) => upgraded,
            Err(cause) => {
                return tracing::debug!(%cause, "a client disconnected before its exec started");
            }
        };
        let (mut incoming, outgoing) = negotiated.split(upgraded);
        let framing = match negotiated.is_websocket() {
            true => Some((InputFraming::Messages, OutputFraming::Messages)),
            false => {
                let gathering = accept_streams(&mut incoming, &outgoing, wanted);
                tokio::time::timeout(STREAMS_TIMEOUT, gathering)
                    .await
                    .ok()
                    .flatten()
            }
        };
        match framing {
            Some((input, output_framing)) => {
                relay(
                    incoming,
                    input,
                    outgoing,
                    output_framing,
                    outputs,
                    sender,
                    negotiated.protocol,
                )
                .await
            }
            None => tracing::debug!("a client did not open the streams of its exec"),
        }
    });
    Ok(response)
}

/// The streams that a client requested.
#[derive(Clone, Copy, Debug)]
struct RequestedStreams {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    resize: bool,
}

impl RequestedStreams {
    /// Returns whether all requested streams and the error stream are open.
    fn are_open(self, streams: &[u32; 5]) -> bool {
        let wanted = [self.stdin, self.stdout, self.stderr, true, self.resize];
        wanted
            .iter()
            .zip(streams)
            .all(|(wanted, stream)| !wanted || *stream > 0)
    }
}

/// The framing of the client's input.
enum InputFraming {
    Messages,
    Streams {
        reader: Box<spdy::Reader>,
        streams: [u32; 5],
    },
}

/// The framing of the output.
#[derive(Clone, Copy)]
enum OutputFraming {
    Messages,
    /// The SPDY stream of each channel, or 0 if it has none.
    Streams([u32; 5]),
}

/// Waits for a SPDY client to open its streams, which it does in any order.
async fn accept_streams(
    incoming: &mut Incoming,
    outgoing: &Outgoing,
    wanted: RequestedStreams,
) -> Option<(InputFraming, OutputFraming)> {
    let mut reader = Box::new(spdy::Reader::default());
    let (mut replies, mut streams) = (ReplyEncoder::default(), [0; 5]);
    while !wanted.are_open(&streams) {
        let frame = match reader.next() {
            Ok(Some(frame)) => frame,
            Ok(None) => {
                reader.push(&incoming.next().await?);
                continue;
            }
            Err(broken) => {
                tracing::debug!(cause = broken.0, "closing an exec after a SPDY protocol error");
                return None;
            }
        };
        let reply = match frame {
            Frame::Open { stream, headers, .. } => {
                let kind = headers.iter().find(|(name, _)| name == "streamtype");
                let kind = kind.and_then(|(_, kind)| STREAMS.iter().position(|known| known == kind));
                match kind.filter(|kind| streams[*kind] == 0) {
                    Some(kind) => {
                        streams[kind] = stream;
                        replies.accept(stream)
                    }
                    None => spdy::refuse(stream),
                }
            }
            Frame::Ping(id) => spdy::pong(id),
            Frame::GoAway => return None,
            // Clients send no data before all streams are open.
            Frame::Data { .. } | Frame::Reset(_) => continue,
        };
        if !outgoing.send(&reply).await {
            return None;
        }
    }
    Some((
        InputFraming::Streams { reader, streams },
        OutputFraming::Streams(streams),
    ))
}

/// Relays both directions independently, because a command that is blocked on its output reads no input.
async fn relay(
    incoming: Incoming,
    input: InputFraming,
    outgoing: Outgoing,
    output_framing: OutputFraming,
    outputs: Streaming<ExecOutput>,
    inputs: mpsc::Sender<ExecInput>,
    protocol: &str,
) {
    let sending = async {
        let Some(status) = relay_output(outputs, &outgoing, output_framing).await else {
            return;
        };
        let report = match protocol {
            FIRST_PROTOCOL => status["message"].as_str().unwrap_or_default().to_owned(),
            _ => status.to_string(),
        };
        let is_sent = report.is_empty() || output_framing.send(&outgoing, ERROR, report.as_bytes()).await;
        if is_sent && output_framing.close(&outgoing).await {
            outgoing.finish().await;
        }
    };
    // The input is polled until the end, because it holds the write lock while it replies to a ping.
    tokio::select! {
        () = relay_input(incoming, input, &outgoing, inputs) => {} // the client disconnected; dropping the call terminates the command
        () = sending => {}
    }
}

impl OutputFraming {
    async fn send(self, outgoing: &Outgoing, channel: u8, data: &[u8]) -> bool {
        match self {
            Self::Messages => outgoing.send(&[&[channel][..], data].concat()).await,
            // Output on a channel that the client did not open is discarded.
            Self::Streams(streams) => match streams[usize::from(channel)] {
                0 => true,
                stream => outgoing.send(&spdy::data(stream, data, false)).await,
            },
        }
    }

    /// Closes the output streams.
    async fn close(self, outgoing: &Outgoing) -> bool {
        if let Self::Streams(streams) = self {
            for channel in [STDOUT, STDERR, ERROR] {
                let stream = streams[usize::from(channel)];
                if stream > 0 && !outgoing.send(&spdy::data(stream, &[], true)).await {
                    return false;
                }
            }
        }
        true
    }
}

/// Relays the command's output and returns its final status, or none if the client disconnected.
async fn relay_output(
    mut outputs: Streaming<ExecOutput>,
    outgoing: &Outgoing,
    output_framing: OutputFraming,
) -> Option<Value> {
    loop {
        let output = match outputs.message().await {
            Ok(Some(ExecOutput { output })) => output,
            Ok(None) => {
                return Some(internal_error_status(
                    "the node did not report the command's exit status",
                ));
            }
            Err(status) => return Some(Failure::from(status).status()),
        };
        let is_sent = match output {
            Some(Output::Stdout(bytes)) => output_framing.send(outgoing, STDOUT, &bytes).await,
            Some(Output::Stderr(bytes)) => output_framing.send(outgoing, STDERR, &bytes).await,
            Some(Output::End(end)) => return Some(exit_status(&end)),
            None => continue,
        };
        if !is_sent {
            return None;
        }
    }
}

/// Relays the client's input until it disconnects.
async fn relay_input(
    mut incoming: Incoming,
    mut input: InputFraming,
    outgoing: &Outgoing,
    inputs: mpsc::Sender<ExecInput>,
) {
    loop {
        let bytes = match &mut input {
            InputFraming::Streams { reader, streams } => match reader.next() {
                Ok(Some(frame)) => {
                    let parsed = match frame {
                        Frame::Data { stream, data, ended } => {
                            parse_stream_data(streams, stream, data, ended)
                        }
                        Frame::Ping(id) => match outgoing.send(&spdy::pong(id)).await {
                            true => continue,
                            false => return,
                        },
                        Frame::GoAway => return,
                        Frame::Open { .. } | Frame::Reset(_) => continue,
                    };
                    forward_inputs(parsed, &inputs).await;
                    continue;
                }
                Ok(None) => incoming.next().await,
                Err(broken) => {
                    return tracing::debug!(cause = broken.0, "closing an exec after a SPDY protocol error");
                }
            },
            InputFraming::Messages => incoming.next().await,
        };
        let Some(bytes) = bytes else { return };
        match &mut input {
            InputFraming::Messages => forward_inputs(parse_channel_message(&bytes), &inputs).await,
            InputFraming::Streams { reader, .. } => reader.push(&bytes),
        }
    }
}

async fn forward_inputs(parsed: Vec<Input>, inputs: &mpsc::Sender<ExecInput>) {
    for input in parsed {
        // The send fails once the command has exited.
        if inputs.send(ExecInput { input: Some(input) }).await.is_err() {
            return;
        }
    }
}

/// Converts data from a SPDY stream to inputs of the call.
fn parse_stream_data(streams: &[u32; 5], stream: u32, data: Vec<u8>, ended: bool) -> Vec<Input> {
    let channel = streams.iter().position(|own| *own == stream);
    let Some(channel) = channel.and_then(|channel| u8::try_from(channel).ok()) else {
        return Vec::new();
    };
    let mut inputs = match data.is_empty() {
        true => Vec::new(),
        false => parse_channel_message(&[&[channel][..], &data].concat()),
    };
    if ended && channel == STDIN {
        inputs.push(Input::CloseStdin(true));
    }
    inputs
}

/// Converts a channel message to inputs of the call.
fn parse_channel_message(message: &[u8]) -> Vec<Input> {
    match message {
        [STDIN, data @ ..] => data
            .chunks(INPUT_BYTES_MAX)
            .map(|part| Input::Stdin(part.to_vec()))
            .collect(),
        [RESIZE, size @ ..] => {
            let size: Value = serde_json::from_slice(size).unwrap_or_default();
            let cells = |name: &str| size[name].as_u64().and_then(|cells| u32::try_from(cells).ok());
            let size = cells("Width").zip(cells("Height"));
            let size = size.map(|(columns, rows)| TerminalSize { columns, rows });
            size.map(Input::Resize).into_iter().collect()
        }
        [CLOSE_CHANNEL, STDIN] => vec![Input::CloseStdin(true)],
        _ => Vec::new(),
    }
}

/// Builds the final `Status`, from which clients take their own exit code.
fn exit_status(end: &ExecEnd) -> Value {
    match (end.exit_code, end.error.as_str()) {
        (0, "") => json!({ "metadata": {}, "status": "Success" }),
        (code, "") => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: {code}"),
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        (_, error) => internal_error_status(error),
    }
}

fn internal_error_status(message: &str) -> Value {
    json!({ "metadata": {}, "status": "Failure", "reason": "InternalError", "message": message, "code": 500 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_messages_map_to_exec_inputs() {
        assert_eq!(parse_channel_message(b"\0ls"), [Input::Stdin(b"ls".to_vec())]);
        assert_eq!(parse_channel_message(&[255, 0]), [Input::CloseStdin(true)]);
        let size = TerminalSize {
            columns: 80,
            rows: 24,
        };
        assert_eq!(
            parse_channel_message(b"\x04{\"Width\":80,\"Height\":24}"),
            [Input::Resize(size)]
        );
        for nothing in [&b""[..], b"\0", b"\x04x", b"\x07x", &[255, 1]] {
            assert!(parse_channel_message(nothing).is_empty(), "{nothing:?}");
        }
    }

    #[test]
    fn spdy_streams_map_to_exec_inputs_and_fin_closes_stdin() {
        let streams = [3, 5, 7, 1, 0];
        let input = |stream, data: &[u8], ended| parse_stream_data(&streams, stream, data.to_vec(), ended);
        let typed = Input::Stdin(b"ls".to_vec());
        assert_eq!(input(3, b"ls", true), [typed, Input::CloseStdin(true)]);
        assert!(input(1, b"", true).is_empty() && input(9, b"x", false).is_empty());
        let wanted = RequestedStreams {
            stdin: true,
            stdout: true,
            stderr: true,
            resize: false,
        };
        assert!(wanted.are_open(&streams) && !wanted.are_open(&[3, 5, 7, 0, 0]));
    }

    #[test]
    fn exit_code_is_reported_in_the_status_causes() {
        let end = |exit_code, error: &str| {
            exit_status(&ExecEnd {
                exit_code,
                error: error.to_owned(),
            })
        };
        assert_eq!(end(0, ""), json!({ "metadata": {}, "status": "Success" }));
        let three = end(3, "");
        assert_eq!(
            three["details"]["causes"][0],
            json!({ "reason": "ExitCode", "message": "3" })
        );
        assert_eq!(end(0, "no such program")["message"], "no such program");
    }
}
