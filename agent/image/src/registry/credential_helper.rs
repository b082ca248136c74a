//! Runs Docker credential helpers (the `get` command of docker/docker-credential-helpers).
//!
//! Only the node's own `config.json` can name a helper. A pull Secret never runs a program.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::auth::Login;

/// The time limit for a helper. It is long because the helpers of cloud providers make network requests.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a helper's output. Tokens have a few KiB.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Characters of a helper's error that appear in a pod's status.
const MESSAGE_CHARACTERS_MAX: usize = 400;
/// The protocol's error for a registry without credentials (credentials/error.go).
const NOT_FOUND: &str = "credentials not found in native keychain";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    #[serde(default)]
    username: String,
    secret: String,
}

/// Queries `docker-credential-NAME`, found in `directory` or on `PATH`, for the credentials of `server`.
pub(crate) async fn query(directory: &Path, name: &str, server: &str) -> Result<Login, String> {
    let program = format!("docker-credential-{name}");
    if name.contains('/') {
        return Err(format!("`{name}` is not the name of a credential helper"));
    }
    let local = directory.join(&program);
    let path: PathBuf = if local.exists() {
        local
    } else {
        PathBuf::from(&program)
    };
    let result = tokio::time::timeout(TIMEOUT, run(&path, server)).await;
    let result = result.unwrap_or_else(|_| Err(format!("no response within {} s", TIMEOUT.as_secs())));
    result.map_err(|reason| format!("credential helper {program}: {reason}"))
}

async fn run(program: &Path, server: &str) -> Result<Login, String> {
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| format!("cannot run it: {error}; install it on the agent's PATH"))?;
    if let Some(mut input) = child.stdin.take()
        && let Err(error) = input.write_all(server.as_bytes()).await
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        return Err(error.to_string());
    }
    let (output, errors) =
        tokio::try_join!(read_output(child.stdout.take()), read_output(child.stderr.take()))?;
    let status = child.wait().await.map_err(|error| error.to_string())?;
    if !status.success() {
        if output.trim() == NOT_FOUND {
            return Ok(Login::Anonymous);
        }
        // Helpers print their errors to either stream.
        let message = if errors.trim().is_empty() { output } else { errors };
        let message: String = message.trim().chars().take(MESSAGE_CHARACTERS_MAX).collect();
        return Err(format!("{status}: {}", message.escape_debug()));
    }
    // Do not report the JSON parser's error, because it could quote a secret.
    let response: Response =
        serde_json::from_str(&output).map_err(|_| "its output is not JSON with Username and Secret")?;
    Ok(match response.username.as_str() {
        _ if response.secret.is_empty() => Login::Anonymous,
        "<token>" => Login::Refresh(response.secret),
        _ => Login::Basic {
            name: response.username,
            password: response.secret,
        },
    })
}

async fn read_output(stream: Option<impl AsyncRead + Unpin>) -> Result<String, String> {
    let mut bytes: Vec<u8> = Vec::new();
    if let Some(stream) = stream {
        let mut stream = stream.take(OUTPUT_BYTES_MAX + 1);
        stream
            .read_to_end(&mut bytes)
            .await
            .map_err(|error| error.to_string())?;
    }
    if bytes.len() as u64 > OUTPUT_BYTES_MAX {
        return Err(format!("its output exceeds {OUTPUT_BYTES_MAX} bytes"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
