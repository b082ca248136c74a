//! Multiplexes the calls and streams of one tab over a WebSocket.
//!
//! The browser sends `{open: {id, method, params}}`, `{input: {id, input}}` and `{cancel: id}`. For each stream, the server sends any
//! number of `{id, value}` and then `{id, error}`, where the error is null after success. A call is a stream with one value.
//! `{unreachable}` reports the state of the connection to the cluster. Large messages are binary and compressed with gzip.

use std::collections::HashMap;
use std::rc::Rc;

use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_tungstenite::WebSocketStream;
use tungstenite::Message;
use tungstenite::error::ProtocolError;
use tungstenite::protocol::{Role, WebSocketConfig};

use crate::error::{ApiError, ErrorCode};
use crate::gzip;
use crate::methods::{self, Backend};

/// The size limit of a message from the browser. An edit contains two versions of an object. `api-socket.js` has the same limit.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Concurrent streams of one tab. A page has about ten watches, and one call for each problem that it explains.
const STREAMS_MAX: usize = 256;
/// Messages that wait for a slow browser. Then streams pause, and watches skip intermediate states.
const QUEUED_OUTPUT_MAX: usize = 4;
/// Inputs that wait for a stream. Then the socket is not read until the stream has accepted one.
const QUEUED_INPUT_MAX: usize = 256;
/// Smaller messages are not worth an asynchronous decompression in the browser.
const COMPRESSED_BYTES_MIN: usize = 4 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    #[error(transparent)]
    WebSocket(#[from] tungstenite::Error),
    #[error("invalid message: {0}")]
    Json(#[from] serde_json::Error),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Command {
    Open { id: u64, method: String, params: Value },
    Input { id: u64, input: Value },
    Cancel(u64),
}

/// Sends the values of one stream.
pub(crate) struct Output {
    id: u64,
    queue: mpsc::Sender<Message>,
}

impl Output {
    pub(crate) async fn send(&self, value: Value) {
        self.send_field("value", value).await;
    }

    async fn finish(&self, result: Result<(), ApiError>) {
        self.send_field("error", json!(result.err())).await;
    }

    async fn send_field(&self, name: &str, value: Value) {
        let mut message = json!({ "id": self.id });
        message[name] = value;
        enqueue(&self.queue, &message).await;
    }
}

/// Serves a tab until it disconnects, and then cancels its streams.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    backend: Rc<Backend>,
) -> Result<(), SocketError> {
    let config = WebSocketConfig::default()
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX));
    let (mut sink, mut source) = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config))
        .await
        .split();
    let (queue, mut queued) = mpsc::channel(QUEUED_OUTPUT_MAX);
    let mut streams = Streams {
        backend,
        queue,
        tasks: JoinSet::new(),
        open: HashMap::new(),
    };
    streams.report_reachability();
    let write = async {
        while let Some(message) = queued.recv().await {
            sink.send(message).await?;
        }
        Ok::<_, SocketError>(())
    };
    let read = async {
        while let Some(message) = source.next().await {
            // tungstenite itself responds to pings and to the closing handshake.
            if let Message::Text(text) = message? {
                streams.execute(serde_json::from_str(&text)?).await;
            }
        }
        Ok::<_, SocketError>(())
    };
    let result = tokio::select! { result = write => result, result = read => result };
    match result {
        Err(SocketError::WebSocket(error)) if is_disconnection(&error) => Ok(()),
        result => result,
    }
}

fn is_disconnection(error: &tungstenite::Error) -> bool {
    use tungstenite::Error::{AlreadyClosed, ConnectionClosed, Io, Protocol};
    matches!(
        error,
        ConnectionClosed
            | AlreadyClosed
            | Io(_)
            | Protocol(ProtocolError::ResetWithoutClosingHandshake | ProtocolError::SendAfterClosing)
    )
}

struct Streams {
    backend: Rc<Backend>,
    queue: mpsc::Sender<Message>,
    tasks: JoinSet<()>,
    open: HashMap<u64, (AbortHandle, mpsc::Sender<Value>)>,
}

impl Streams {
    fn report_reachability(&mut self) {
        let (mut cause, queue) = (self.backend.unreachable.subscribe(), self.queue.clone());
        self.tasks.spawn_local(async move {
            cause.mark_changed();
            while cause.changed().await.is_ok() {
                let message = json!({ "unreachable": *cause.borrow() });
                enqueue(&queue, &message).await;
            }
        });
    }

    /// A command for an unknown stream is ignored, because the stream may have just finished.
    async fn execute(&mut self, command: Command) {
        match command {
            Command::Open { id, method, params } => self.open(id, method, params).await,
            Command::Input { id, input } => {
                if let Some((_, inputs)) = self.open.get(&id)
                    && let Ok(slot) = inputs.reserve().await
                {
                    slot.send(input);
                }
            }
            Command::Cancel(id) => self.cancel(id),
        }
    }

    async fn open(&mut self, id: u64, method: String, params: Value) {
        self.cancel(id);
        while self.tasks.try_join_next().is_some() {}
        self.open.retain(|_, (task, _)| !task.is_finished());
        let output = Output {
            id,
            queue: self.queue.clone(),
        };
        if self.open.len() >= STREAMS_MAX {
            let message =
                format!("this tab has {STREAMS_MAX} open requests, which is the limit; reload the page");
            return output.finish(Err(ApiError::new(ErrorCode::Limit, message))).await;
        }
        let (inputs, input) = mpsc::channel(QUEUED_INPUT_MAX);
        let backend = self.backend.clone();
        let task = self.tasks.spawn_local(async move {
            let result = methods::run(&backend, &method, params, input, &output).await;
            output.finish(result).await;
        });
        self.open.insert(id, (task, inputs));
    }

    fn cancel(&mut self, id: u64) {
        if let Some((task, _)) = self.open.remove(&id) {
            task.abort();
        }
    }
}

async fn enqueue(queue: &mpsc::Sender<Message>, message: &Value) {
    // The queue closes only when the tab has disconnected, which also cancels the caller.
    if let Ok(slot) = queue.reserve().await {
        let text = message.to_string();
        slot.send(match text.len() < COMPRESSED_BYTES_MIN {
            true => Message::text(text),
            false => Message::binary(gzip::compress(text.as_bytes())),
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn stream_over_the_limit_is_rejected_until_another_is_cancelled() {
        let (queue, mut queued) = mpsc::channel(1);
        let mut streams = Streams {
            backend: Rc::new(Backend::unconnected()),
            queue,
            tasks: JoinSet::new(),
            open: HashMap::new(),
        };
        // The tasks of this set never run, so every stream stays open.
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        for id in 0..=STREAMS_MAX as u64 {
            streams.open(id, String::new(), Value::Null).await;
        }
        let message = queued.try_recv().unwrap().into_text().unwrap();
        assert!(
            message.starts_with(r#"{"id":256,"error":{"code":"limit""#),
            "{message}"
        );
        streams.execute(Command::Cancel(0)).await;
        streams.open(1000, String::new(), Value::Null).await;
        assert!(streams.open.contains_key(&1000));
    }

    #[tokio::test]
    async fn oversized_or_malformed_message_closes_the_socket() {
        for (text, cause) in [
            (" ".repeat(MESSAGE_BYTES_MAX + 1), "too long"),
            ("{}".to_owned(), "invalid message"),
        ] {
            let (browser, console) = tokio::io::duplex(2 * MESSAGE_BYTES_MAX);
            let mut browser = WebSocketStream::from_raw_socket(browser, Role::Client, None).await;
            browser.send(Message::text(text)).await.unwrap();
            let served = serve(console, Rc::new(Backend::unconnected()));
            let error = LocalSet::new().run_until(served).await.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
