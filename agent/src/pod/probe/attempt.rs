//! Executes one probe attempt: by HTTP, gRPC or TCP from the node's network to the pod's address, or by a process in the container.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use base::error_chain;
use proto::v1::int_or_string::Value;
use proto::v1::probe::Handler;
use proto::v1::{Container, HttpGetAction, IntOrString, Probe};
use runtime::monitor::frame::StreamFrame;
use runtime::monitor::protocol::Request;
use runtime::transient;
use tokio::net::TcpStream;

use super::{grpc, http};
use crate::pod::monitor::{Client, MonitorError};
use crate::pod::oci::env;

/// The maximum output of an exec probe that is read; Kubernetes' limit.
const OUTPUT_BYTES_MAX: usize = 10 << 10;
/// The maximum output that is included in a failure message.
const REPORTED_BYTES_MAX: usize = 256;
/// The time beyond a probe's timeout for killing its process and reporting the exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The container run to probe.
#[derive(Clone, Debug)]
pub(in crate::pod) struct Target {
    /// The pod's address.
    pub(in crate::pod) address: IpAddr,
    /// Its monitor's directory.
    pub(in crate::pod) monitor: PathBuf,
    /// The run's id.
    pub(in crate::pod) run: String,
}

/// The result of a probe attempt, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    Success,
    /// Counts as a success, and is reported as an event.
    Warning(String),
    Failed(String),
    /// The probe could not be executed, or the response was truncated. The result is not counted (Kubernetes 1.34,
    /// pkg/kubelet/prober/worker.go, doProbe: "Prober error, throw away the result").
    Unknown(String),
}

impl ProbeOutcome {
    /// Prefixes the message of a failure with its context.
    pub(super) fn with_context(self, what: &str) -> Self {
        match self {
            Self::Failed(reason) => Self::Failed(format!("{what}: {reason}")),
            Self::Unknown(reason) => Self::Unknown(format!("{what}: {reason}")),
            other => other,
        }
    }
}

/// Classifies a connection error. A lack of resources on the node is not a failure of the container.
pub(super) fn classify_connect_error(error: &io::Error) -> ProbeOutcome {
    match transient::is_transient(error) || error.kind() == io::ErrorKind::AddrNotAvailable {
        true => ProbeOutcome::Unknown(error.to_string()),
        false => ProbeOutcome::Failed(error.to_string()),
    }
}

/// Executes a probe once.
pub(super) async fn probe_once(
    probe: &Probe,
    container: &Container,
    target: &Target,
    timeout: Duration,
) -> ProbeOutcome {
    match &probe.handler {
        Some(Handler::Exec(exec)) => {
            let command = match expand_command(&exec.command, container) {
                Ok(command) => command,
                Err(error) => return ProbeOutcome::Unknown(error.to_string()),
            };
            let result = tokio::time::timeout(timeout + KILL_TIMEOUT, probe_exec(&command, target, timeout));
            result
                .await
                .unwrap_or_else(|_| ProbeOutcome::Failed(timeout_message(timeout)))
        }
        Some(Handler::HttpGet(get)) => match resolve_port(get.port.as_ref(), container) {
            Ok(port) => http::get(get, port, target.address, timeout).await,
            Err(reason) => ProbeOutcome::Unknown(reason),
        },
        Some(Handler::TcpSocket(socket)) => match resolve_port(socket.port.as_ref(), container) {
            Ok(port) => probe_tcp(&socket.host, port, target, timeout).await,
            Err(reason) => ProbeOutcome::Unknown(reason),
        },
        Some(Handler::Grpc(action)) => grpc::check(action, target.address, timeout).await,
        None => ProbeOutcome::Unknown("the probe has no handler".to_owned()),
    }
}

/// Sends the HTTP request of a lifecycle hook. Any response counts as success (Kubernetes, pkg/kubelet/lifecycle/handlers.go,
/// runHTTPHandler).
pub(in crate::pod) async fn call_http_hook(
    get: &HttpGetAction,
    container: &Container,
    address: IpAddr,
    timeout: Duration,
) -> Result<(), String> {
    let port = resolve_port(get.port.as_ref(), container)?;
    match http::follow_redirects(get, port, address, timeout).await {
        Ok(_) | Err(ProbeOutcome::Success) => Ok(()),
        Err(ProbeOutcome::Warning(reason) | ProbeOutcome::Failed(reason) | ProbeOutcome::Unknown(reason)) => {
            Err(reason)
        }
    }
}

/// Executes the command of a backup hook, which must exit with 0.
pub(in crate::pod) async fn run_command(
    command: &[String],
    monitor: PathBuf,
    run: String,
    timeout: Duration,
) -> Result<(), String> {
    let target = Target {
        address: std::net::Ipv4Addr::UNSPECIFIED.into(),
        monitor,
        run,
    };
    let outcome = tokio::time::timeout(timeout + KILL_TIMEOUT, probe_exec(command, &target, timeout));
    match outcome.await.map_err(|_| timeout_message(timeout))? {
        ProbeOutcome::Success | ProbeOutcome::Warning(_) => Ok(()),
        ProbeOutcome::Failed(reason) | ProbeOutcome::Unknown(reason) => Err(reason),
    }
}

pub(super) fn timeout_message(timeout: Duration) -> String {
    format!("no answer within {} s", timeout.as_secs())
}

/// Resolves a port number, or the name of one of the container's ports.
fn resolve_port(port: Option<&IntOrString>, container: &Container) -> Result<u16, String> {
    let number = match port.and_then(|port| port.value.as_ref()) {
        Some(Value::Number(number)) => *number,
        Some(Value::Text(name)) => container
            .ports
            .iter()
            .find(|port| port.name == *name)
            .map(|port| port.container_port)
            .or_else(|| name.parse().ok()) // a quoted number
            .ok_or_else(|| format!("the container has no port named {name}"))?,
        None => return Err("no port".to_owned()),
    };
    u16::try_from(number).map_err(|_| format!("{number} is not a valid port"))
}

async fn probe_tcp(host: &str, port: u16, target: &Target, timeout: Duration) -> ProbeOutcome {
    let host = match host {
        "" => target.address.to_string(),
        host => host.to_owned(),
    };
    let result = tokio::time::timeout(timeout, TcpStream::connect((host.as_str(), port))).await;
    let answer = match result {
        Ok(Ok(_)) => ProbeOutcome::Success,
        Ok(Err(error)) => classify_connect_error(&error),
        Err(_) => ProbeOutcome::Failed(timeout_message(timeout)),
    };
    answer.with_context(&format!("dial tcp {host}:{port}"))
}

/// Expands the variables in a command that have literal values in the manifest (Kubernetes, ExpandContainerCommandOnlyStatic).
fn expand_command(command: &[String], container: &Container) -> Result<Vec<String>, env::EnvError> {
    let variables: BTreeMap<&str, &str> = container
        .env
        .iter()
        .map(|variable| (variable.name.as_str(), variable.value.as_str()))
        .collect();
    let mut budget = env::ExpansionBudget::default();
    command
        .iter()
        .map(|word| env::expand(word, &mut budget, |name| variables.get(name).copied()))
        .collect()
}

async fn probe_exec(command: &[String], target: &Target, timeout: Duration) -> ProbeOutcome {
    match exec_and_wait(command, target, timeout).await {
        Ok(answer) => answer,
        // For example, the program does not exist or the container has just exited.
        Err(error) => ProbeOutcome::Unknown(error_chain(&error)),
    }
}

async fn exec_and_wait(
    command: &[String],
    target: &Target,
    timeout: Duration,
) -> Result<ProbeOutcome, MonitorError> {
    let client = Client::connect(&target.monitor).await?;
    let request = Request::Exec {
        id: target.run.clone(),
        args: command.to_vec(),
        stdin: false,
        tty: false,
        size: None,
        timeout_ms: u64::try_from(timeout.as_millis()).ok(),
    };
    let mut session = client.stream(&request).await?;
    let mut output = Vec::new();
    loop {
        match session.receive().await? {
            StreamFrame::Stdout(bytes) | StreamFrame::Stderr(bytes) => {
                let remaining = OUTPUT_BYTES_MAX.saturating_sub(output.len());
                output.extend_from_slice(&bytes[..bytes.len().min(remaining)]);
            }
            StreamFrame::Exit(ended) => {
                if let Some(error) = ended.error {
                    return Ok(ProbeOutcome::Failed(format!(
                        "command {}: {error}",
                        command.join(" ")
                    )));
                }
                if ended.code == 0 {
                    return Ok(ProbeOutcome::Success);
                }
                let text = String::from_utf8_lossy(&output);
                let excerpt: String = text.trim().chars().take(REPORTED_BYTES_MAX).collect();
                return Ok(ProbeOutcome::Failed(format!(
                    "exit code {}: {excerpt}",
                    ended.code
                )));
            }
            StreamFrame::Stdin(_) | StreamFrame::Resize { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{ContainerPort, EnvVar, ExecAction, TcpSocketAction};
    use testkit::TIMEOUT;
    use tokio::net::TcpListener;

    fn local_target() -> Target {
        Target {
            address: IpAddr::from([127, 0, 0, 1]),
            monitor: "/nonexistent".into(),
            run: "x-0".into(),
        }
    }

    fn tcp(port: &str) -> Probe {
        Probe {
            handler: Some(Handler::TcpSocket(TcpSocketAction {
                port: Some(IntOrString {
                    value: Some(Value::Text(port.into())),
                }),
                host: String::new(),
            })),
            ..Probe::default()
        }
    }

    #[tokio::test]
    async fn tcp_probe_connects_by_port_number_or_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let number = listener.local_addr().unwrap().port();
        let container = Container {
            ports: vec![ContainerPort {
                name: "web".into(),
                container_port: number.into(),
                ..ContainerPort::default()
            }],
            ..Container::default()
        };
        for port in ["web", &number.to_string()] {
            assert_eq!(
                probe_once(&tcp(port), &container, &local_target(), TIMEOUT).await,
                ProbeOutcome::Success
            );
        }
        let unknown = probe_once(&tcp("other"), &container, &local_target(), TIMEOUT).await;
        assert!(matches!(unknown, ProbeOutcome::Unknown(_)), "{unknown:?}");
        drop(listener);
        let answer = probe_once(&tcp("web"), &container, &local_target(), TIMEOUT).await;
        assert!(
            matches!(&answer, ProbeOutcome::Failed(reason) if reason.contains("127.0.0.1")),
            "{answer:?}"
        );
    }

    #[test]
    fn exhausted_node_resources_do_not_fail_the_probe() {
        let of = |errno| classify_connect_error(&io::Error::from_raw_os_error(errno));
        assert!(matches!(of(libc::EMFILE), ProbeOutcome::Unknown(_)));
        assert!(matches!(of(libc::EADDRNOTAVAIL), ProbeOutcome::Unknown(_)));
        assert!(matches!(of(libc::ECONNREFUSED), ProbeOutcome::Failed(_)));
    }

    #[tokio::test]
    async fn unreachable_monitor_does_not_fail_the_probe() {
        let probe = Probe {
            handler: Some(Handler::Exec(ExecAction {
                command: vec!["true".into()],
            })),
            ..Probe::default()
        };
        let answer = probe_once(&probe, &Container::default(), &local_target(), TIMEOUT).await;
        assert!(matches!(answer, ProbeOutcome::Unknown(_)), "{answer:?}");
    }

    #[test]
    fn command_expands_the_manifests_variables() {
        let container = Container {
            env: vec![EnvVar {
                name: "PORT".into(),
                value: "80".into(),
                ..EnvVar::default()
            }],
            ..Container::default()
        };
        let command = ["nc", "$(PORT)", "$$(PORT)", "$(HOST)"].map(str::to_owned);
        assert_eq!(
            expand_command(&command, &container).unwrap(),
            ["nc", "80", "$(PORT)", "$(HOST)"]
        );
    }
}
