use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::LocalSet;

use super::*;

const HOST: (&str, &str) = ("host", "127.0.0.1:7380");
const ORIGIN: (&str, &str) = ("origin", "http://127.0.0.1:7380");

fn server() -> Rc<Server> {
    Rc::new(Server::new(7380, Backend::unconnected(), Box::new(drop)).unwrap())
}

/// Sends a request such as `GET /`.
fn send(server: &Rc<Server>, line: &str, headers: &[(&str, &str)]) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(path);
    let request = headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value));
    server.respond(request.body(()).unwrap(), &|| Ok(true))
}

fn status(server: &Rc<Server>, line: &str, headers: &[(&str, &str)]) -> u16 {
    send(server, line, headers).status().as_u16()
}

fn open_socket(server: &Rc<Server>, token: &str, origin: &[(&str, &str)]) -> u16 {
    let protocols = format!("{PROTOCOL}, token.{token}");
    let headers = [
        HOST,
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-version", "13"),
        ("sec-websocket-protocol", &protocols),
    ];
    status(server, "GET /api/socket", &[&headers[..], origin].concat())
}

#[tokio::test]
async fn only_loopback_hosts_are_served() {
    let server = server();
    for host in ["127.0.0.1:7380", "localhost:9000", "[::1]:7380", "localhost"] {
        assert_eq!(
            status(&server, "GET /assets/api.js", &[("host", host)]),
            200,
            "{host}"
        );
    }
    for host in [
        "example.com:7380",
        "localhost.example.com",
        "127.0.0.1.example.com:7380",
        "localhost:1@example.com",
        "",
    ] {
        assert_eq!(
            status(&server, "GET /assets/api.js", &[("host", host)]),
            421,
            "{host}"
        );
    }
    assert_eq!(status(&server, "GET /assets/api.js", &[]), 421);
}

#[tokio::test]
async fn other_origins_are_rejected_even_with_a_valid_credential() {
    let server = server();
    let token = server.sign_in.borrow().token().to_owned();
    let code = format!("Bearer {}", server.sign_in.borrow().code());
    let foreign: [&[(&str, &str)]; 5] = [
        &[],
        &[("origin", "null")],
        &[("origin", "http://example.com")],
        &[("origin", "http://127.0.0.1:8080")],
        &[ORIGIN, ("sec-fetch-site", "same-site")],
    ];
    for origin in foreign {
        let headers = [&[HOST, ("authorization", &code)][..], origin].concat();
        assert_eq!(status(&server, "POST /api/session", &headers), 403, "{origin:?}");
        assert_eq!(open_socket(&server, &token, origin), 403, "{origin:?}");
    }
    assert_eq!(status(&server, "OPTIONS /api/session", &[HOST, ORIGIN]), 405);
}

#[tokio::test]
async fn code_is_exchanged_once_and_is_not_a_token() {
    let server = server();
    let code = format!("Bearer {}", server.sign_in.borrow().code());
    let token = format!("Bearer {}", server.sign_in.borrow().token());
    let call = |line, bearer: &str| status(&server, line, &[HOST, ORIGIN, ("authorization", bearer)]);
    let link = server.link();
    assert_eq!(call("GET /api/session", &code), 401);
    assert_eq!(call("POST /api/session", "Bearer "), 401);
    assert_eq!(call("POST /api/session", &code), 200);
    assert_eq!(call("POST /api/session", &code), 401);
    assert_eq!(call("GET /api/session", &token), 204);
    assert_ne!(server.link(), link);
}

#[tokio::test]
async fn sockets_need_the_token_and_are_limited() {
    let server = server();
    let token = server.sign_in.borrow().token().to_owned();
    // The tasks of this set never run, so every socket keeps its slot.
    let tasks = LocalSet::new();
    let _entered = tasks.enter();
    assert_eq!(open_socket(&server, "", &[ORIGIN]), 401);
    assert_eq!(open_socket(&server, &token[1..], &[ORIGIN]), 401);
    for _ in 0..SOCKETS_MAX {
        assert_eq!(open_socket(&server, &token, &[ORIGIN]), 101);
    }
    assert_eq!(open_socket(&server, &token, &[ORIGIN]), 503);
}

#[tokio::test]
async fn request_bodies_are_rejected() {
    for body in [("content-length", "1"), ("transfer-encoding", "chunked")] {
        assert_eq!(status(&server(), "POST /api/session", &[HOST, ORIGIN, body]), 413);
    }
}

#[tokio::test]
async fn every_page_url_returns_the_index_with_the_policy() {
    let server = server();
    for line in [
        "GET /",
        "GET /pods/default/web",
        "GET /configmaps/default/main.js",
    ] {
        let reply = send(&server, line, &[HOST]);
        assert_eq!(reply.headers()["content-type"], "text/html; charset=utf-8");
        let policy = reply.headers()["content-security-policy"].to_str().unwrap();
        assert!(
            policy.contains("trusted-types 'none'") && !policy.contains("unsafe"),
            "{policy}"
        );
    }
    for line in [
        "GET /assets/../Cargo.toml",
        "GET /assets/missing.js",
        "GET /api/missing",
    ] {
        assert_eq!(status(&server, line, &[HOST]), 404, "{line}");
    }
}

#[tokio::test]
async fn assets_are_compressed_and_revalidated() {
    let server = server();
    let reply = send(
        &server,
        "GET /assets/api.js",
        &[HOST, ("accept-encoding", "br, gzip")],
    );
    assert_eq!(reply.headers()["content-encoding"], "gzip");
    let etag = reply.headers()["etag"].to_str().unwrap();
    assert_eq!(
        status(&server, "GET /assets/api.js", &[HOST, ("if-none-match", etag)]),
        304
    );
}

#[tokio::test]
async fn connection_over_the_limit_waits_for_a_free_slot() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = async {
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let mut last = TcpStream::connect(address).await.unwrap();
        last.write_all(b"GET /api/session HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .unwrap();
        let mut line = [0; 12];
        tokio::time::timeout(Duration::from_millis(100), last.read_exact(&mut line))
            .await
            .unwrap_err();
        idle.pop();
        last.read_exact(&mut line).await.unwrap();
        assert_eq!(&line, b"HTTP/1.1 401");
    };
    let tasks = LocalSet::new();
    tasks.spawn_local(server().serve(listener));
    tasks.run_until(client).await;
}
