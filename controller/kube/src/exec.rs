//! `exec` and `attach`. The client connects over a WebSocket, whose messages begin with a channel number, or over SPDY streams, as kubectl
//! does before 1.30.

use std::pin::pin;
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

use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::spdy::{self, Frame, Replies};
use crate::upgrade::{Agreed, Incoming, Outgoing};

/// The channels of the protocol (apimachinery, pkg/util/remotecommand).
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The `streamtype` header of the SPDY stream for each channel.
const STREAMS: [&str; 5] = ["stdin", "stdout", "stderr", "error", "resize"];
/// Closes the channel whose number follows. Only version 5 of the protocol has it.
const ENDED: u8 = 255;
/// The supported protocol versions, the preferred one first. They are equivalent over SPDY, whose streams can be closed.
const PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];

/// Maximum number of messages queued for the node. Further input waits in the client.
const INPUTS_MAX: usize = 16;
/// Maximum size of one such message.
const INPUT_BYTES_MAX: usize = 32 << 10;
/// The time that the client gets to close after the command exits. Closing the connection at once would lose the last output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a SPDY client gets to open all its streams, the same as in the kubelet.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a command in the pod, or with `attach` connects to the container's main process.
pub(crate) async fn begin(
    call: &Arc<Call>,
    target: &Target,
    attach: bool,
    mut request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let what = if attach { "attach" } else { "exec" };
    let agreed = Agreed::on(request.headers(), what, &PROTOCOLS, &PROTOCOLS[1..])?;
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
    };
    let wanted = Wanted {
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
        return Err(failure::bad("the exec was closed before it started"));
    }
    // Start the call before the upgrade, while an error can still be returned as an HTTP response.
    let answer = call.api().exec(call.ask(ReceiverStream::new(receiver))).await;
    let outputs = answer
        .map_err(|status| target.subject().failure(status))?
        .into_inner();
    let upgraded = hyper::upgrade::on(&mut request);
    let response = agreed.response();
    tokio::spawn(async move {
        let upgraded = match upgraded.await {
            Ok(upgraded) => upgraded,
            Err(cause) => return tracing::debug!(%cause, "a client disconnected before its exec started"),
        };
        let (mut incoming, outgoing) = agreed.split(upgraded);
        let speech = match agreed.is_socket() {
            true => Some((Heard::Messages, Said::Messages)),
            false => {
                let gathering = gather(&mut incoming, &outgoing, wanted);
                tokio::time::timeout(STREAMS_TIMEOUT, gathering)
                    .await
                    .ok()
                    .flatten()
            }
        };
        match speech {
            Some((heard, said)) => converse(incoming, heard, outgoing, said, outputs, sender).await,
            None => tracing::debug!("a client did not open the streams of its exec"),
        }
    });
    Ok(response)
}

/// The streams that a client requested.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    resize: bool,
}

impl Wanted {
    /// Returns whether all requested streams and the error stream are open.
    fn is_there(self, streams: &[u32; 5]) -> bool {
        let wanted = [self.stdin, self.stdout, self.stderr, true, self.resize];
        wanted
            .iter()
            .zip(streams)
            .all(|(wanted, stream)| !wanted || *stream > 0)
    }
}

/// The framing of the client's input.
enum Heard {
    Messages,
    Streams {
        reader: Box<spdy::Reader>,
        streams: [u32; 5],
    },
}

/// The framing of the output.
#[derive(Clone, Copy)]
enum Said {
    Messages,
    /// The SPDY stream of each channel, or 0 if it has none.
    Streams([u32; 5]),
}

/// Waits for a SPDY client to open its streams, which it does in any order.
async fn gather(incoming: &mut Incoming, outgoing: &Outgoing, wanted: Wanted) -> Option<(Heard, Said)> {
    let mut reader = Box::new(spdy::Reader::default());
    let (mut replies, mut streams) = (Replies::default(), [0; 5]);
    while !wanted.is_there(&streams) {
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
        let answer = match frame {
            Frame::Open { stream, headers, .. } => {
                let kind = headers.iter().find(|(name, _)| name == "streamtype");
                let kind = kind.and_then(|(_, kind)| STREAMS.iter().position(|known| known == kind));
                match kind.filter(|kind| streams[*kind] == 0) {
                    Some(kind) => {
                        streams[kind] = stream;
                        replies.take(stream)
                    }
                    None => spdy::refuse(stream),
                }
            }
            Frame::Ping(id) => spdy::pong(id),
            Frame::GoAway => return None,
            // Clients send no data before all streams are open.
            Frame::Data { .. } | Frame::Reset(_) => continue,
        };
        if !outgoing.put(&answer).await {
            return None;
        }
    }
    Some((Heard::Streams { reader, streams }, Said::Streams(streams)))
}

/// Relays both directions independently, because a command that is blocked on its output reads no input.
async fn converse(
    incoming: Incoming,
    heard: Heard,
    outgoing: Outgoing,
    said: Said,
    outputs: Streaming<ExecOutput>,
    inputs: mpsc::Sender<ExecInput>,
) {
    let mut receiving = pin!(receive(incoming, heard, &outgoing, inputs));
    let status = tokio::select! {
        () = &mut receiving => return, // the client disconnected; dropping the call terminates the command
        status = send(outputs, &outgoing, said) => status,
    };
    let Some(status) = status else { return };
    let told = said.put(&outgoing, ERROR, status.to_string().as_bytes()).await;
    if told && said.end(&outgoing).await && tokio::time::timeout(CLOSE_TIMEOUT, receiving).await.is_err() {
        tracing::debug!("a client did not close its exec");
    }
}

impl Said {
    async fn put(self, outgoing: &Outgoing, channel: u8, data: &[u8]) -> bool {
        match self {
            Self::Messages => outgoing.put(&[&[channel][..], data].concat()).await,
            // Output on a channel that the client did not open is discarded.
            Self::Streams(streams) => match streams[usize::from(channel)] {
                0 => true,
                stream => outgoing.put(&spdy::data(stream, data, false)).await,
            },
        }
    }

    /// Closes the output streams.
    async fn end(self, outgoing: &Outgoing) -> bool {
        if let Self::Streams(streams) = self {
            for channel in [STDOUT, STDERR, ERROR] {
                let stream = streams[usize::from(channel)];
                if stream > 0 && !outgoing.put(&spdy::data(stream, &[], true)).await {
                    return false;
                }
            }
        }
        outgoing.close().await
    }
}

/// Relays the command's output and returns its final status, or none if the client disconnected.
async fn send(mut outputs: Streaming<ExecOutput>, outgoing: &Outgoing, said: Said) -> Option<Value> {
    loop {
        let output = match outputs.message().await {
            Ok(Some(ExecOutput { output })) => output,
            Ok(None) => return Some(failed("the node did not report the command's exit status")),
            Err(status) => return Some(Failure::from(status).status()),
        };
        let is_heard = match output {
            Some(Output::Stdout(bytes)) => said.put(outgoing, STDOUT, &bytes).await,
            Some(Output::Stderr(bytes)) => said.put(outgoing, STDERR, &bytes).await,
            Some(Output::End(end)) => return Some(ended(&end)),
            None => continue,
        };
        if !is_heard {
            return None;
        }
    }
}

/// Relays the client's input until it disconnects.
async fn receive(
    mut incoming: Incoming,
    mut heard: Heard,
    outgoing: &Outgoing,
    inputs: mpsc::Sender<ExecInput>,
) {
    loop {
        let bytes = match &mut heard {
            Heard::Streams { reader, streams } => match reader.next() {
                Ok(Some(frame)) => {
                    let meant = match frame {
                        Frame::Data { stream, data, ended } => of_stream(streams, stream, data, ended),
                        Frame::Ping(id) => match outgoing.put(&spdy::pong(id)).await {
                            true => continue,
                            false => return,
                        },
                        Frame::GoAway => return,
                        Frame::Open { .. } | Frame::Reset(_) => continue,
                    };
                    pass(meant, &inputs).await;
                    continue;
                }
                Ok(None) => incoming.next().await,
                Err(broken) => {
                    return tracing::debug!(cause = broken.0, "closing an exec after a SPDY protocol error");
                }
            },
            Heard::Messages => incoming.next().await,
        };
        let Some(bytes) = bytes else { return };
        match &mut heard {
            Heard::Messages => pass(meant(&bytes), &inputs).await,
            Heard::Streams { reader, .. } => reader.push(&bytes),
        }
    }
}

async fn pass(meant: Vec<Input>, inputs: &mpsc::Sender<ExecInput>) {
    for input in meant {
        // The send fails once the command has exited.
        if inputs.send(ExecInput { input: Some(input) }).await.is_err() {
            return;
        }
    }
}

/// Converts data from a SPDY stream to inputs of the call.
fn of_stream(streams: &[u32; 5], stream: u32, data: Vec<u8>, ended: bool) -> Vec<Input> {
    let channel = streams.iter().position(|own| *own == stream);
    let Some(channel) = channel.and_then(|channel| u8::try_from(channel).ok()) else {
        return Vec::new();
    };
    let mut inputs = match data.is_empty() {
        true => Vec::new(),
        false => meant(&[&[channel][..], &data].concat()),
    };
    if ended && channel == STDIN {
        inputs.push(Input::CloseStdin(true));
    }
    inputs
}

/// Converts a channel message to inputs of the call.
fn meant(message: &[u8]) -> Vec<Input> {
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
        [ENDED, STDIN] => vec![Input::CloseStdin(true)],
        _ => Vec::new(),
    }
}

/// Builds the final `Status`, from which clients take their own exit code.
fn ended(end: &ExecEnd) -> Value {
    match (end.exit_code, end.error.as_str()) {
        (0, "") => json!({ "metadata": {}, "status": "Success" }),
        (code, "") => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: {code}"),
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        (_, error) => failed(error),
    }
}

fn failed(message: &str) -> Value {
    json!({ "metadata": {}, "status": "Failure", "reason": "InternalError", "message": message, "code": 500 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channels_mean_what_clients_mean() {
        assert_eq!(meant(b"\0ls"), [Input::Stdin(b"ls".to_vec())]);
        assert_eq!(meant(&[255, 0]), [Input::CloseStdin(true)]);
        let size = TerminalSize {
            columns: 80,
            rows: 24,
        };
        assert_eq!(meant(b"\x04{\"Width\":80,\"Height\":24}"), [Input::Resize(size)]);
        for nothing in [&b""[..], b"\0", b"\x04x", b"\x07x", &[255, 1]] {
            assert!(meant(nothing).is_empty(), "{nothing:?}");
        }
    }

    #[test]
    fn streams_mean_the_same_and_have_an_end() {
        let streams = [3, 5, 7, 1, 0];
        let heard = |stream, data: &[u8], ended| of_stream(&streams, stream, data.to_vec(), ended);
        let typed = Input::Stdin(b"ls".to_vec());
        assert_eq!(heard(3, b"ls", true), [typed, Input::CloseStdin(true)]);
        assert!(heard(1, b"", true).is_empty() && heard(9, b"x", false).is_empty());
        let wanted = Wanted {
            stdin: true,
            stdout: true,
            stderr: true,
            resize: false,
        };
        assert!(wanted.is_there(&streams) && !wanted.is_there(&[3, 5, 7, 0, 0]));
    }

    #[test]
    fn the_exit_code_is_where_kubectl_looks_for_it() {
        let end = |exit_code, error: &str| {
            ended(&ExecEnd {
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
