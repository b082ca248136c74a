//! Runs a credential plugin (client-go, plugin/pkg/client/auth/exec/exec.go).

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::config::Credentials;
use super::{array, text};

/// The time limit of a plugin. It may wait for a login in the browser.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Most bytes of a plugin's output that are read.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// The extension of a cluster that holds its settings for plugins.
const CLUSTER_EXTENSION: &str = "client.authentication.k8s.io/exec";

/// Runs the plugin that `exec` describes. `directory` contains the kubeconfig, and `authority` is the cluster's CA in PEM.
pub(super) async fn run(
    exec: &Value,
    directory: &Path,
    cluster: &Value,
    authority: Option<Vec<u8>>,
) -> Result<Credentials, String> {
    let name = text(exec, "command");
    let is_interactive = exec["interactiveMode"] != "Never" && io::stdin().is_terminal();
    let mut info = json!({"apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": is_interactive}});
    if exec["provideClusterInfo"] == true {
        let extension = array(cluster, "extensions")
            .iter()
            .find(|it| it["name"] == CLUSTER_EXTENSION);
        info["spec"]["cluster"] = json!({
            "server": cluster["server"],
            "tls-server-name": cluster["tls-server-name"],
            "insecure-skip-tls-verify": cluster["insecure-skip-tls-verify"],
            "certificate-authority-data": authority.map(|pem| STANDARD.encode(pem)),
            "config": extension.map(|it| &it["extension"]),
        });
    }
    // A command without a slash is searched in PATH.
    let program = if name.contains('/') {
        directory.join(name)
    } else {
        PathBuf::from(name)
    };
    let mut command = Command::new(program);
    command
        .args(array(exec, "args").iter().filter_map(Value::as_str))
        .envs(
            array(exec, "env")
                .iter()
                .map(|it| (text(it, "name"), text(it, "value"))),
        )
        .env("KUBERNETES_EXEC_INFO", info.to_string())
        .stdin(if is_interactive {
            Stdio::inherit()
        } else {
            Stdio::null()
        })
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let problem = match tokio::time::timeout(TIMEOUT, read_output(command)).await {
        Ok(Ok(output)) => match parse_output(&output) {
            Some(credentials) => return Ok(credentials),
            None => "printed no ExecCredential with a token or a client certificate".to_owned(),
        },
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            format!("is not installed. {}", text(exec, "installHint"))
        }
        Ok(Err(error)) => format!("failed: {error}"),
        Err(_) => format!("did not finish within {} s", TIMEOUT.as_secs()),
    };
    Err(format!("the credential plugin `{name}` {}", problem.trim_end()))
}

async fn read_output(mut command: Command) -> io::Result<Vec<u8>> {
    let mut child = command.spawn()?;
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    match child.wait().await? {
        status if status.success() => Ok(output),
        status => Err(io::Error::other(status.to_string())),
    }
}

fn parse_output(output: &[u8]) -> Option<Credentials> {
    let output: Value = serde_json::from_slice(output).ok()?;
    let field = |key| Some(text(&output["status"], key).to_owned()).filter(|it| !it.is_empty());
    let pem = |key| field(key).map(String::into_bytes);
    let (token, certificate) = (
        field("token"),
        pem("clientCertificateData").zip(pem("clientKeyData")),
    );
    (token.is_some() || certificate.is_some()).then_some(Credentials { token, certificate })
}
