//! Executes one probe attempt: by HTTP, gRPC or TCP from the node's network to the pod's address, or by a process in the container.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use proto::v1::int_or_string::Value;
use proto::v1::probe::Handler;
use proto::v1::{Container, HttpGetAction, IntOrString, Probe};
use runtime::moment;
use runtime::monitor::chain;
use runtime::monitor::frame::Stream;
use runtime::monitor::protocol::Request;
use tokio::net::TcpStream;

use super::{grpc, http};
use crate::pod::env;
use crate::pod::monitor::{Client, MonitorError};

/// The maximum output of an exec probe that is read; Kubernetes' limit.
const OUTPUT_BYTES_MAX: usize = 10 << 10;
/// The maximum output that is included in a failure message.
const TOLD_BYTES_MAX: usize = 256;
/// The time beyond a probe's timeout for killing its process and reporting the exit.
const END_WAIT: Duration = Duration::from_secs(5);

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
pub(super) enum Answer {
    Well,
    /// Counts as a success, and is reported as an event.
    Warning(String),
    Failed(String),
    /// The probe could not be executed, or the response was truncated. The result is not counted (Kubernetes 1.34,
    /// pkg/kubelet/prober/worker.go, doProbe: "Prober error, throw away the result").
    Unasked(String),
}

impl Answer {
    /// Prefixes the message of a failure with its context.
    pub(super) fn about(self, what: &str) -> Self {
        match self {
            Self::Failed(reason) => Self::Failed(format!("{what}: {reason}")),
            Self::Unasked(reason) => Self::Unasked(format!("{what}: {reason}")),
            other => other,
        }
    }
}

/// Classifies a connection error. A lack of resources on the node is not a failure of the container.
pub(super) fn unreached(error: &io::Error) -> Answer {
    match moment::passes(error) || error.kind() == io::ErrorKind::AddrNotAvailable {
        true => Answer::Unasked(error.to_string()),
        false => Answer::Failed(error.to_string()),
    }
}

/// Executes a probe once.
pub(super) async fn ask(probe: &Probe, container: &Container, target: &Target, timeout: Duration) -> Answer {
    match &probe.handler {
        Some(Handler::Exec(exec)) => {
            let command = expanded(&exec.command, container);
            let asked = tokio::time::timeout(timeout + END_WAIT, run(&command, target, timeout));
            asked.await.unwrap_or_else(|_| Answer::Failed(timed_out(timeout)))
        }
        Some(Handler::HttpGet(get)) => match port(get.port.as_ref(), container) {
            Ok(port) => http::get(get, port, target.address, timeout).await,
            Err(reason) => Answer::Unasked(reason),
        },
        Some(Handler::TcpSocket(socket)) => match port(socket.port.as_ref(), container) {
            Ok(port) => connect(&socket.host, port, target, timeout).await,
            Err(reason) => Answer::Unasked(reason),
        },
        Some(Handler::Grpc(action)) => grpc::check(action, target.address, timeout).await,
        None => Answer::Unasked("the probe has no handler".to_owned()),
    }
}

/// Sends the HTTP request of a lifecycle hook. Any response counts as success (Kubernetes, pkg/kubelet/lifecycle/handlers.go,
/// runHTTPHandler).
pub(in crate::pod) async fn call(
    get: &HttpGetAction,
    container: &Container,
    address: IpAddr,
    timeout: Duration,
) -> Result<(), String> {
    let port = port(get.port.as_ref(), container)?;
    match http::last_answer(get, port, address, timeout).await {
        Ok(_) | Err(Answer::Well) => Ok(()),
        Err(Answer::Warning(reason) | Answer::Failed(reason) | Answer::Unasked(reason)) => Err(reason),
    }
}

pub(super) fn timed_out(timeout: Duration) -> String {
    format!("no answer within {} s", timeout.as_secs())
}

/// Resolves a port number, or the name of one of the container's ports.
fn port(port: Option<&IntOrString>, container: &Container) -> Result<u16, String> {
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

async fn connect(host: &str, port: u16, target: &Target, timeout: Duration) -> Answer {
    let host = match host {
        "" => target.address.to_string(),
        host => host.to_owned(),
    };
    let asked = tokio::time::timeout(timeout, TcpStream::connect((host.as_str(), port))).await;
    let answer = match asked {
        Ok(Ok(_)) => Answer::Well,
        Ok(Err(error)) => unreached(&error),
        Err(_) => Answer::Failed(timed_out(timeout)),
    };
    answer.about(&format!("dial tcp {host}:{port}"))
}

/// Expands the variables in a command that have literal values in the manifest (Kubernetes, ExpandContainerCommandOnlyStatic).
fn expanded(command: &[String], container: &Container) -> Vec<String> {
    let variables: BTreeMap<&str, &str> = container
        .env
        .iter()
        .map(|variable| (variable.name.as_str(), variable.value.as_str()))
        .collect();
    let words = command.iter();
    words
        .map(|word| env::expand(word, |name| variables.get(name).copied()))
        .collect()
}

async fn run(command: &[String], target: &Target, timeout: Duration) -> Answer {
    match run_to_end(command, target, timeout).await {
        Ok(answer) => answer,
        // For example, the program does not exist or the container has just exited.
        Err(error) => Answer::Unasked(chain(&error)),
    }
}

async fn run_to_end(command: &[String], target: &Target, timeout: Duration) -> Result<Answer, MonitorError> {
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
            Stream::Stdout(bytes) | Stream::Stderr(bytes) => {
                let room = OUTPUT_BYTES_MAX.saturating_sub(output.len());
                output.extend_from_slice(&bytes[..bytes.len().min(room)]);
            }
            Stream::Exit(ended) => {
                if let Some(error) = ended.error {
                    return Ok(Answer::Failed(format!("command {}: {error}", command.join(" "))));
                }
                if ended.code == 0 {
                    return Ok(Answer::Well);
                }
                let text = String::from_utf8_lossy(&output);
                let told: String = text.trim().chars().take(TOLD_BYTES_MAX).collect();
                return Ok(Answer::Failed(format!("exit code {}: {told}", ended.code)));
            }
            Stream::Stdin(_) | Stream::Resize { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{ContainerPort, EnvVar, ExecAction, TcpSocketAction};
    use tokio::net::TcpListener;

    fn here() -> Target {
        Target {
            address: IpAddr::from([127, 0, 0, 1]),
            monitor: "/nonexistent".into(),
            run: "x-0".into(),
        }
    }

    const PATIENCE: Duration = Duration::from_secs(5);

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
    async fn tcp_asks_whether_somebody_listens_also_by_a_ports_name() {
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
            assert_eq!(ask(&tcp(port), &container, &here(), PATIENCE).await, Answer::Well);
        }
        let unknown = ask(&tcp("other"), &container, &here(), PATIENCE).await;
        assert!(matches!(unknown, Answer::Unasked(_)), "{unknown:?}");
        drop(listener);
        let answer = ask(&tcp("web"), &container, &here(), PATIENCE).await;
        assert!(
            matches!(&answer, Answer::Failed(reason) if reason.contains("127.0.0.1")),
            "{answer:?}"
        );
    }

    #[test]
    fn a_lack_of_files_here_is_no_fault_of_the_container() {
        let of = |errno| unreached(&io::Error::from_raw_os_error(errno));
        assert!(matches!(of(libc::EMFILE), Answer::Unasked(_)));
        assert!(matches!(of(libc::EADDRNOTAVAIL), Answer::Unasked(_)));
        assert!(matches!(of(libc::ECONNREFUSED), Answer::Failed(_)));
    }

    #[tokio::test]
    async fn a_container_that_cannot_be_asked_has_not_failed() {
        let probe = Probe {
            handler: Some(Handler::Exec(ExecAction {
                command: vec!["true".into()],
            })),
            ..Probe::default()
        };
        let answer = ask(&probe, &Container::default(), &here(), PATIENCE).await;
        assert!(matches!(answer, Answer::Unasked(_)), "{answer:?}");
    }

    #[test]
    fn a_command_has_the_variables_of_its_manifest() {
        let container = Container {
            env: vec![EnvVar {
                name: "PORT".into(),
                value: "80".into(),
                ..EnvVar::default()
            }],
            ..Container::default()
        };
        let command = ["nc", "$(PORT)", "$$(PORT)", "$(HOST)"].map(str::to_owned);
        assert_eq!(expanded(&command, &container), ["nc", "80", "$(PORT)", "$(HOST)"]);
    }
}
