//! Servers outside the cluster that respond with their name and the request. Each speaks HTTP/1.1 with and without TLS, HTTP/2 and gRPC.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

/// The address of the machine that hosts the nodes.
pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 89, 0, 1);
/// The first byte of a TLS connection (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Starts a server and returns its port.
pub(super) fn start(runtime: &Runtime, name: String, tls: Arc<ServerConfig>) -> u16 {
    let listener = runtime.block_on(TcpListener::bind((ADDRESS, 0))).expect("a port");
    let port = listener.local_addr().expect("its port").port();
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (name, tls) = (name.clone(), tls.clone());
            tokio::spawn(async move {
                if let Err(error) = serve(stream, &name, tls).await {
                    eprintln!("backend {name}: {error}");
                }
            });
        }
    });
    port
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn serve(stream: TcpStream, name: &str, tls: Arc<ServerConfig>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut start = [0; 3];
    stream.peek(&mut start).await?;
    match &start {
        b"PRI" => {
            let mut connection = h2::server::handshake(stream).await?;
            while let Some((request, respond)) = connection.accept().await.transpose()? {
                tokio::spawn(respond_http2(name.to_owned(), request, respond));
            }
            Ok(())
        }
        [TLS_HANDSHAKE, ..] => {
            let stream = TlsAcceptor::from(tls).accept(stream).await?;
            serve_http1(Box::new(stream), name, "TLS").await
        }
        _ => serve_http1(Box::new(stream), name, "HTTP/1.1").await,
    }
}

/// Requests have no body. A path that contains `stall` gets no response, and an upgrade gets status 101.
async fn serve_http1(stream: Box<dyn Stream>, name: &str, protocol: &str) -> Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(first) = lines.next_line().await? {
        let mut headers = HeaderMap::new();
        while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
            let (name, value) = line.split_once(':').context("a header without a colon")?;
            headers.append(name.parse::<http::HeaderName>()?, value.trim().parse()?);
        }
        let body = describe(name, protocol, first.trim_end_matches(" HTTP/1.1"), &headers);
        let response = match headers.get("upgrade") {
            _ if first.contains("stall") => continue,
            Some(_) => {
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n".to_owned()
            }
            None => format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nx-kept: 1\r\nx-internal: 1\r\n",
                body.len()
            ),
        };
        let stream = lines.get_mut();
        stream
            .write_all(format!("{response}\r\n{body}").as_bytes())
            .await?;
        stream.flush().await?;
        if headers.contains_key("upgrade") {
            break;
        }
    }
    Ok(())
}

/// A gRPC response is one `google.protobuf.StringValue`.
async fn respond_http2(
    name: String,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<()> {
    let (head, mut body) = request.into_parts();
    while body.data().await.transpose()?.is_some() {}
    let text = describe(
        &name,
        "HTTP/2",
        &format!("{} {}", head.method, head.uri.path()),
        &head.headers,
    );
    let Some(content_type) = head.headers.get("content-type") else {
        return Ok(respond
            .send_response(Response::new(()), false)?
            .send_data(text.into(), true)?);
    };
    let response = Response::builder()
        .header("content-type", content_type)
        .body(())?;
    let mut stream = respond.send_response(response, false)?;
    let message = text.encode_to_vec();
    let length = u32::try_from(message.len())?.to_be_bytes();
    stream.send_data([&[0][..], &length, &message].concat().into(), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(0));
    Ok(stream.send_trailers(trailers)?)
}

/// Returns the lines that the cases expect. The values of a repeated header are joined with commas.
fn describe(name: &str, protocol: &str, target: &str, headers: &HeaderMap) -> String {
    let mut text = format!("backend: {name}\nprotocol: {protocol}\n> {target}\n");
    for name in headers.keys() {
        let values = headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok());
        text += &format!(
            "> {name}: {}\n",
            Vec::from_iter(values).join(",").replace(", ", ",")
        );
    }
    text
}
