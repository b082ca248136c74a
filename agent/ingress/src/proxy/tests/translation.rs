//! Sends the same messages through the proxy and through nginx, and compares what the other side receives.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;

use testkit::{eventually, skip};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::harness::listener;
use super::raw::STREAMING;
use super::retry::{call, http2_client, request, start_annotated_proxy, start_proxy};
use crate::proxy::routing::tests::service;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Runs a strict HTTP/1.1 backend. It reports each body that starts with `part`, and whether that body arrived whole.
async fn start_backend() -> (u16, mpsc::UnboundedReceiver<&'static str>) {
    let (listener, port) = listener().await;
    let (sender, uploads) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(BufReader::new(stream), sender.clone()));
        }
    });
    (port, uploads)
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.strip_suffix("\r\n").map(str::to_owned)
}

async fn respond(
    mut stream: BufReader<TcpStream>,
    uploads: mpsc::UnboundedSender<&'static str>,
) -> Option<()> {
    let mut head = vec![read_line(&mut stream).await?];
    while !head.last()?.is_empty() {
        head.push(read_line(&mut stream).await?);
    }
    let values = |name: &str| -> Vec<&str> {
        let fields = head.iter().filter_map(|line| line.split_once(": "));
        fields
            .filter(|field| field.0.eq_ignore_ascii_case(name))
            .map(|field| field.1)
            .collect()
    };
    let mut body = vec![
        0;
        values("content-length")
            .first()
            .map_or(0, |length| length.parse().unwrap())
    ];
    stream.read_exact(&mut body).await.ok()?;
    let mut body = String::from_utf8(body).unwrap();
    let mut is_chunked = !values("transfer-encoding").is_empty();
    while is_chunked {
        let size = read_line(&mut stream).await;
        match (&size, &*body) {
            (None, "part") => uploads.send("aborted").unwrap(),
            (Some(_), "part") => uploads.send("complete").unwrap(),
            _ => {}
        }
        is_chunked = size? != "0";
        body += &read_line(&mut stream).await?;
        if is_chunked && body == "part" {
            uploads.send("started").unwrap();
        }
    }
    let ok =
        |fields: &str, text: &str| format!("200 OK\r\n{fields}Content-Length: {}\r\n\r\n{text}", text.len());
    let response = match head[0].split(' ').nth(1)? {
        "/body" => ok("", &body),
        "/cookie" => ok("", &values("cookie").join(" | ")),
        "/length" => ok("", &values("content-length").join(" | ")),
        "/case" => ok("", head.iter().find(|line| line.ends_with(": case"))?),
        "/many" => ok(&"X-Field: 1\r\n".repeat(150), "many"),
        "/empty" => "204 No Content\r\nContent-Length: 5\r\n\r\n".to_owned(),
        "/both" => "200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nwhole\r\n0\r\n\r\n"
            .to_owned(),
        "/coded" => "200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n".to_owned(),
        "/close" => "200 OK\r\n\r\nuntil the end".to_owned(),
        "/short" => "200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n".to_owned(),
        target => ok("", target),
    };
    let response = format!(
        "HTTP/1.1 {}",
        response.replacen("\r\n", "\r\nConnection: close\r\n", 1)
    );
    stream.write_all(response.as_bytes()).await.ok()
}

enum Proxy {
    Bulkhead(SocketAddr),
    Nginx {
        directory: tempfile::TempDir,
        _process: Child,
    },
}

impl Proxy {
    /// Returns the proxy and, if it is installed, nginx in front of one backend.
    async fn bulkhead_and_nginx(test: &str, port: u16) -> Vec<Self> {
        Self::both_annotated(test, &[port], STREAMING).await
    }

    /// Each annotation becomes the directive of the same name. The first request reaches the first port.
    async fn both_annotated(test: &str, ports: &[u16], annotations: &[(&str, &str)]) -> Vec<Self> {
        let mut all = vec![Self::Bulkhead(
            start_annotated_proxy(service("web", "", ports), annotations).await,
        )];
        let directory = tempfile::tempdir().unwrap();
        match start_nginx(directory.path(), ports, annotations) {
            Ok(_process) => all.push(Self::Nginx { directory, _process }),
            Err(error) => skip(test, &format!("the comparison needs nginx: {error}")),
        }
        all
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Bulkhead(_) => "bulkhead",
            Self::Nginx { .. } => "nginx",
        }
    }

    /// `socket` is `http1` or `http2`: without TLS, nginx needs one listener for each.
    async fn connect(&self, socket: &str) -> Box<dyn Stream> {
        let path = match self {
            Self::Bulkhead(address) => return Box::new(TcpStream::connect(address).await.unwrap()),
            Self::Nginx { directory, .. } => directory.path().join(socket),
        };
        let connect = async || UnixStream::connect(&path).await.ok();
        Box::new(eventually("nginx to listen", connect).await)
    }

    /// Returns `STATUS BODY` for an HTTP/1.1 request that consists of `start`, a few fields, and `rest`.
    async fn http1(&self, start: &str, rest: &str) -> String {
        let mut stream = self.connect("http1").await;
        let request = format!("{start} HTTP/1.1\r\nHost: a.example.com\r\nConnection: close\r\n{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        format!(
            "{} {}",
            &response[9..12],
            response.split_once("\r\n\r\n").unwrap().1
        )
    }
}

fn start_nginx(directory: &Path, ports: &[u16], annotations: &[(&str, &str)]) -> std::io::Result<Child> {
    let servers = String::from_iter(
        ports
            .iter()
            .map(|port| format!("server 127.0.0.1:{port} max_fails=0;")),
    );
    let directives = String::from_iter(
        annotations
            .iter()
            .map(|(name, value)| format!("{} {value};", name.replace('-', "_"))),
    );
    let top = directory.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary
        .map(|name| format!("{name}_temp_path {top}/{name};"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid {top}/pid; error_log {top}/log; events {{}}
         http {{ access_log off; {temporary} upstream pods {{ {servers} }} server {{
             listen unix:{top}/http1; listen unix:{top}/http2 http2;
             location / {{ proxy_pass http://pods; proxy_http_version 1.1; {directives} }}
         }} }}"
    );
    std::fs::write(directory.join("nginx.conf"), config)?;
    Command::new("nginx")
        .args(["-e", "stderr", "-c"])
        .arg(directory.join("nginx.conf"))
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
}

/// Collects the outcomes that differ from the expectation. The body of an error is ignored.
#[derive(Default)]
struct Differences(Vec<String>);

impl Differences {
    fn check(&mut self, proxy: &Proxy, case: &str, outcome: &str, expected: &str) {
        if outcome != expected && !(expected >= "400" && outcome.starts_with(expected)) {
            self.0
                .push(format!("{}: {case}: {outcome:?}, not {expected:?}", proxy.name()));
        }
    }
}

#[tokio::test(flavor = "local")]
async fn http1_requests_reach_the_backend_as_through_nginx() {
    let (port, _uploads) = start_backend().await;
    let many = format!("{}\r\n", "X-Field: 1\r\n".repeat(150));
    let mut differences = Differences::default();
    for proxy in Proxy::bulkhead_and_nginx("http1_requests_reach_the_backend_as_through_nginx", port).await {
        for (start, rest, expected) in [
            (
                "GET /body",
                "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
                "200 abc",
            ),
            ("DELETE /body", "Content-Length: 3\r\n\r\nabc", "200 abc"),
            (
                "POST /body",
                "Connection: content-length\r\nContent-Length: 3\r\n\r\nabc",
                "200 abc",
            ),
            (
                "POST /body",
                "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
                "501",
            ),
            (
                "POST /body",
                "Content-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
                "400",
            ),
            ("POST /body", "Transfer-Encoding: chunked\r\n\r\nzz\r\n", "400"),
            ("GET /case", "SOAPAction: case\r\n\r\n", "200 SOAPAction: case"),
            ("GET  /a", "Cookie: a=\u{1}\u{7f}\r\nA[b]: c\r\n\r\n", "200 /a"),
            ("POST /body", "Content-Length : 3\r\n\r\nabc", "400"),
            ("POST /body", "Content-Length: \u{b}3\r\n\r\nabc", "400"),
            ("GET /fields", &many, "200 /fields"),
            ("GET //a/%7Eb%2Fc?d=%20", "\r\n", "200 //a/%7Eb%2Fc?d=%20"),
            ("GET /<a>?q={\"b\":1}", "\r\n", "200 /<a>?q={\"b\":1}"),
            ("GET http://a.example.com?q", "\r\n", "200 /?q"),
        ] {
            differences.check(&proxy, start, &proxy.http1(start, rest).await, expected);
        }
    }
    assert!(differences.0.is_empty(), "{:#?}", differences.0);
}

#[tokio::test(flavor = "local")]
async fn http2_is_translated_to_http1_as_by_nginx() {
    let (port, _uploads) = start_backend().await;
    let mut differences = Differences::default();
    for proxy in Proxy::bulkhead_and_nginx("http2_is_translated_to_http1_as_by_nginx", port).await {
        let cookies = request("GET", "/cookie")
            .header("cookie", "a=1")
            .header("cookie", "b=2");
        for (head, body, expected) in [
            (cookies, "", "200 a=1; b=2"), // RFC 9113, 8.2.3
            (request("GET", "/body"), "abc", "200 abc"),
            (request("POST", "/body"), "abc", "200 abc"),
            (request("GET", "/length"), "", "200"),
            (request("GET", "/many"), "", "200 many"),
            (request("GET", "/empty"), "", "204"),
            (request("GET", "/close"), "", "200 until the end"),
            (request("HEAD", "/head"), "", "200"),
            (request("GET", "/short"), "", "stream error"),
        ] {
            let case = format!("{:?} {:?}", head.method_ref(), head.uri_ref());
            let client = http2_client(proxy.connect("http2").await).await;
            differences.check(&proxy, &case, &call(&client, head, body).await, expected);
        }
    }
    assert!(differences.0.is_empty(), "{:#?}", differences.0);
}

/// Versions of nginx differ from each other in these cases, so the RFCs decide.
#[tokio::test(flavor = "local")]
async fn forwarded_messages_declare_exactly_one_correct_length() {
    let (port, _uploads) = start_backend().await;
    let proxy = Proxy::Bulkhead(start_proxy(service("web", "", &[port])).await);
    let client = http2_client(proxy.connect("http2").await).await;
    // RFC 9112, 6.3: Transfer-Encoding overrides Content-Length, which an intermediary must remove.
    assert_eq!(call(&client, request("GET", "/both"), "").await, "200 whole");
    assert!(proxy.http1("GET /both", "\r\n").await.contains("whole"));
    // RFC 9112, 6.1: the proxy cannot decode this coding, and HTTP/2 cannot declare it.
    assert!(
        call(&client, request("GET", "/coded"), "")
            .await
            .starts_with("502")
    );
    // RFC 9110, 9.3.2: an error has no body either.
    assert_eq!(call(&client, request("HEAD", "/coded"), "").await, "502");
    // RFC 9113, 8.1.1.
    let lengths = request("GET", "/body").header("content-length", "3");
    let outcome = call(&client, lengths.header("content-length", "40"), "abc").await;
    assert!(outcome.starts_with("stream error"), "{outcome}");
    // RFC 9110, 8.6.
    assert_eq!(call(&client, request("POST", "/length"), "").await, "200 0");
}

#[tokio::test(flavor = "local")]
async fn upload_that_the_client_resets_never_looks_complete() {
    let (port, mut uploads) = start_backend().await;
    for proxy in Proxy::bulkhead_and_nginx("upload_that_the_client_resets_never_looks_complete", port).await {
        for reason in [h2::Reason::NO_ERROR, h2::Reason::CANCEL] {
            let mut client = http2_client(proxy.connect("http2").await).await;
            let head = request("PUT", "/body").body(()).unwrap();
            let (_response, mut upload) = client.send_request(head, false).unwrap();
            upload.send_data("part".into(), false).unwrap();
            assert_eq!(uploads.recv().await, Some("started"));
            upload.send_reset(reason);
            assert_eq!(
                uploads.recv().await,
                Some("aborted"),
                "{} {reason:?}",
                proxy.name()
            );
        }
    }
}

/// Runs a backend that reads until `end`, sends `response` and closes.
async fn start_fixed_backend(end: &'static str, response: String) -> u16 {
    let (listener, port) = listener().await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut received = Vec::new();
            while !received.ends_with(end.as_bytes()) {
                assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0);
            }
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    port
}

#[tokio::test(flavor = "local")]
async fn buffered_body_gets_a_length_as_in_nginx() {
    let (port, _uploads) = start_backend().await;
    let chunked = "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\nSum: 1\r\n\r\n";
    for proxy in Proxy::both_annotated("buffered_body_gets_a_length_as_in_nginx", &[port], &[]).await {
        let client = http2_client(proxy.connect("http2").await).await;
        let outcomes = [
            proxy.http1("POST /length", chunked).await,
            proxy.http1("POST /body", chunked).await,
            proxy
                .http1("POST /length", "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n")
                .await,
            call(&client, request("POST", "/length"), "abcd").await,
        ];
        assert_eq!(
            outcomes,
            ["200 3", "200 abc", "200 0", "200 4"],
            "{}",
            proxy.name()
        );
    }
}

#[tokio::test(flavor = "local")]
async fn next_pod_is_tried_as_by_nginx() {
    let (healthy, _uploads) = start_backend().await;
    let closing = start_fixed_backend("\nabc", String::new()).await;
    let busy = start_fixed_backend(
        "\nabc",
        "HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n".to_owned(),
    )
    .await;
    let on = |conditions| ("proxy-next-upstream", conditions);
    let (sized, chunked) = (
        "Content-Length: 3\r\n\r\nabc",
        "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    );
    let mut differences = Differences::default();
    for (first, annotations, method, body, expected) in [
        (closing, &[][..], "PUT", sized, "200 abc"),
        (closing, &[], "POST", sized, "502"),
        (closing, &[on("error non_idempotent")], "POST", chunked, "200 abc"),
        (closing, &[on("off")], "PUT", sized, "502"),
        (
            closing,
            &[("proxy-next-upstream-tries", "1")],
            "PUT",
            sized,
            "502",
        ),
        (busy, &[], "PUT", sized, "503"),
        (busy, &[on("http_503")], "PUT", sized, "200 abc"),
        (busy, &[on("http_503")], "POST", sized, "503"),
    ] {
        for proxy in
            Proxy::both_annotated("next_pod_is_tried_as_by_nginx", &[first, healthy], annotations).await
        {
            let outcome = proxy.http1(&format!("{method} /body"), body).await;
            differences.check(&proxy, &format!("{method} {annotations:?}"), &outcome, expected);
        }
    }
    assert!(differences.0.is_empty(), "{:#?}", differences.0);
}

#[tokio::test(flavor = "local")]
async fn quotes_in_a_query_are_escaped_for_an_http2_backend() {
    let port = super::harness::start_backend("web").await;
    let proxy = Proxy::Bulkhead(start_proxy(service("web", "h2c", &[port])).await);
    assert_eq!(
        proxy.http1("GET /?q=\"a\"", "\r\n").await,
        "200 web HTTP/2.0 /?q=%22a%22 127.0.0.1"
    );
}

#[tokio::test(flavor = "local")]
async fn invalid_responses_are_tolerated_as_by_nginx() {
    let sized = |start: &str| format!("HTTP/1.1 {start}\r\nContent-Length: 2\r\n\r\nok");
    let chunked =
        |minor: u8, body: &str| format!("HTTP/1.{minor} 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
    let long = "x".repeat(10_000);
    let mut differences = Differences::default();
    for (response, expected) in [
        (sized(" 200  OK"), "200"),
        (sized("200.1 OK"), "200"),
        (sized("200 OK\r\nX(a): b"), "200"),
        (sized("200 OK\r\nNoColon"), "200"),
        (sized("200 OK\r\nA: b\u{1}c"), "200"),
        (sized("200 OK\r\nA : b"), "502"),
        (sized("200 OK\r\nA: b\r\n c"), "502"),
        (sized("200 OK\r\nA: \0"), "502"),
        (chunked(0, "2\r\nok\r\n0\r\n\r\n"), "200"),
        (chunked(1, "2\r\nok\r\n0\r\nnot a field\r\n\r\n"), "200"),
        (
            chunked(1, &format!("1;{long}\r\no\r\n1;{long}\r\nk\r\n0\r\n\r\n")),
            "200",
        ),
    ] {
        let port = start_fixed_backend("\r\n\r\n", response.clone()).await;
        for proxy in Proxy::bulkhead_and_nginx("invalid_responses_are_tolerated_as_by_nginx", port).await {
            let outcome = proxy.http1("GET /", "\r\n").await;
            let is_complete = outcome.ends_with(" ok") || outcome.ends_with("k\r\n0\r\n\r\n");
            let outcome = if is_complete { "200" } else { &outcome };
            differences.check(&proxy, &format!("{response:.80}"), outcome, expected);
        }
    }
    assert!(differences.0.is_empty(), "{:#?}", differences.0);
}

/// The client of `h2` cannot send these characters. curl uses the Huffman code if that is shorter, as for the long query.
#[tokio::test(flavor = "local")]
async fn http2_client_may_send_every_printable_character_in_a_query() {
    let proxy = start_proxy(service("web", "", &[start_backend().await.0])).await;
    let printable = String::from_iter(('!'..='~').filter(|letter| *letter != '#'));
    let shifted = (8..16).map(|letters| "a".repeat(letters) + "\"");
    for query in shifted.chain(["<>".to_owned(), printable + &"a".repeat(200)]) {
        let mut curl = Command::new("curl");
        curl.args([
            "-qgsS",
            "--noproxy",
            "*",
            "--http2-prior-knowledge",
            "-H",
            "Host: a.example.com",
        ]);
        let Ok(output) = curl.arg(format!("http://{proxy}/?{query}")).output().await else {
            return skip(
                "http2_client_may_send_every_printable_character_in_a_query",
                "curl is not installed",
            );
        };
        let escaped = query
            .replace('"', "%22")
            .replace('<', "%3C")
            .replace('>', "%3E")
            .replace('`', "%60");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            format!("/?{escaped}"),
            "{output:?}"
        );
    }
}
