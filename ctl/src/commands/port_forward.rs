//! `ctl port-forward deploy/web 8080:80`: forwards local ports to a pod while the command runs.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use model::kinds::service::{HEADLESS, pod_port};
use model::pod_spec::sidecar;
use model::rules::Progress;
use model::{Kind, object};
use proto::v1::{ContainerPort, Object, Pod, PodSpec, Service};
use rpc::v1::port_forward_input::Input;
use rpc::v1::port_forward_output::Output as Frame;
use rpc::v1::{PodRef, PortForwardInput, PortForwardStart};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::cluster::{Api, Cluster};
use crate::error::{self, CtlError};
use crate::output::Output;
use crate::{age, pods, target, watch_until};

/// Concurrent connections, each with its own connection to a controller. Further clients wait in the kernel's accept queue.
const CONNECTIONS_MAX: usize = 100;
/// Bytes read from a client at a time.
const INPUT_BYTES: usize = 32 << 10;
/// Input frames that are buffered. Reading pauses while the pod does not consume them.
const INPUT_FRAMES_MAX: usize = 8;
/// The delay after a failed accept, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct PortForwardArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload or Service, such as deploy/web or service/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Port mapping `[LOCAL:]REMOTE`. REMOTE is a number or a port name; `:REMOTE` picks a free local port
    #[arg(required = true, value_name = "PORT")]
    ports: Vec<String>,
    /// Local IP addresses to listen on, or localhost
    #[arg(
        long,
        value_name = "ADDRESS",
        value_delimiter = ',',
        default_value = "localhost"
    )]
    address: Vec<String>,
    /// How long to wait until the pod is running
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = age::parse_duration)]
    pod_running_timeout: u64,
}

/// A local port (0 for any free port) and the pod port that it forwards to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortMapping {
    local: u16,
    remote: u16,
}

/// Forwards connections until `ctl` is interrupted or the pod is deleted.
pub(crate) async fn run(args: PortForwardArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let addresses = parse_addresses(&args.address)?;
    let (kind, name) = target::parse_pod_or_workload(&args.pod)?;
    let service = match kind {
        Kind::Service => {
            let service = cluster.get(target::key(kind, &cluster.namespace, name)).await?;
            object::into::<Service>(service)
        }
        _ => None,
    };
    let name = pods::resolve_pod(cluster, &args.pod, out).await?;
    let key = target::key(Kind::Pod, &cluster.namespace, name);
    watch_until::until(
        cluster,
        &key,
        "to run",
        args.pod_running_timeout,
        out,
        running_progress,
    )
    .await?;
    let pod = object::into::<Pod>(cluster.get(key.clone()).await?).unwrap_or_default();
    let forwards = args
        .ports
        .iter()
        .map(|text| parse_mapping(text, &pod, service.as_ref()));
    let forwards: Vec<PortMapping> = forwards.collect::<Result<_, _>>()?;

    let (sender, mut accepted) = mpsc::channel(1);
    let mut listening = JoinSet::new(); // dropping it stops the listeners
    for (listener, forward) in listen(&addresses, &forwards, out).await? {
        listening.spawn(accept(listener, forward, sender.clone()));
    }
    let meta = pod.metadata.unwrap_or_default();
    let target = PodRef {
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        container: String::new(),
    };
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some((stream, forward)) = accepted.recv(), if connections.len() < CONNECTIONS_MAX => {
                let PortMapping { local, remote } = forward;
                out.line(format_args!("Handling connection for {local}"))?;
                let (api, target) = (cluster.dedicated_api(), target.clone());
                connections.spawn(async move { (forward, relay_connection(api, target, remote, stream).await) });
            }
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                let ended = ended.map_err(|error| CtlError::rejected(format!("a connection's task failed: {error}")))?;
                let (PortMapping { local, remote }, Err(status)) = ended else {
                    continue;
                };
                let why = error::status_messages(&status).join("; ");
                out.note(format_args!("an error occurred forwarding {local} -> {remote}: {why}"));
                // NotFound does not prove that the pod was deleted, because an agent that has just started may not know its pods yet. Check
                // the pod in the API.
                if status.code() == Code::NotFound {
                    let now = cluster.find(key.clone()).await?;
                    if now.is_none_or(|now| object::meta(&now).uid != meta.uid) {
                        return Err(CtlError::rejected(format!("lost connection to pod {}: it was deleted", meta.name)));
                    }
                }
            }
        }
    }
}

fn running_progress(pod: Option<&Object>) -> Progress {
    let Some(pod) = pod.and_then(object::of::<Pod>) else {
        return Progress::Failed("not found".to_owned());
    };
    match pod.status.as_ref().map_or("", |status| &status.phase) {
        "Running" => Progress::Reached,
        ended @ ("Succeeded" | "Failed") => {
            Progress::Failed(format!("cannot forward ports: the pod has terminated ({ended})"))
        }
        _ => Progress::Waiting(String::new()),
    }
}

/// Parses each listen address into its alternatives. `localhost` has two, IPv4 and IPv6, and one of them is enough.
fn parse_addresses(words: &[String]) -> Result<Vec<Vec<IpAddr>>, CtlError> {
    let address = |word: &String| match word.as_str() {
        "localhost" => Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]),
        word => match word.parse() {
            Ok(address) => Ok(vec![address]),
            Err(_) => Err(CtlError::Usage(format!(
                "--address {word}: expected an IP address or localhost"
            ))),
        },
    };
    words.iter().map(address).collect()
}

/// Parses `[LOCAL:]REMOTE`. With a Service, REMOTE is a Service port and is mapped to the pod's port.
fn parse_mapping(text: &str, pod: &Pod, service: Option<&Service>) -> Result<PortMapping, CtlError> {
    let refused = |what: &str| CtlError::Usage(format!("`{text}`: {what}"));
    let (local, remote) = match text.split_once(':') {
        Some((_, remote)) if remote.contains(':') => return Err(refused("expected [LOCAL:]REMOTE")),
        Some((local, remote)) => (Some(local), remote),
        None => (None, text),
    };
    let none = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&none);
    let (default_local, remote) = match service {
        Some(service) => resolve_service_port(service, spec, remote),
        None => resolve_pod_port(spec, remote).map(|port| (port, port)),
    }
    .map_err(|why| refused(&why))?;
    let local = match local {
        None => default_local,
        Some("") => 0,
        Some(number) => number
            .parse()
            .map_err(|_| refused("the local port must be a number up to 65535"))?,
    };
    Ok(PortMapping { local, remote })
}

/// Resolves a port number or name against a pod's containers.
fn resolve_pod_port(pod: &PodSpec, word: &str) -> Result<u16, String> {
    let ports = || sidecar::long_running(pod).flat_map(|container| &container.ports);
    let is_tcp = |port: &ContainerPort| port.protocol.is_empty() || port.protocol == "TCP";
    let number = word.parse::<u16>().ok();
    let meant = |port: &&ContainerPort| match number {
        Some(number) => port.container_port == i32::from(number),
        None => port.name == word,
    };
    match (number, ports().filter(meant).find(|port| is_tcp(port))) {
        (Some(0), _) => Err("the pod's port must be a number from 1 to 65535".to_owned()),
        (_, None) if ports().any(|port| meant(&port)) => Err("only TCP can be forwarded".to_owned()),
        // Containers need not declare their ports.
        (Some(number), _) => Ok(number),
        (None, Some(port)) => u16::try_from(port.container_port).map_err(|error| error.to_string()),
        (None, None) => Err("no container of the pod has such a port".to_owned()),
    }
}

/// Resolves the number or name of a Service port. Returns the Service port and its target port in the pod.
fn resolve_service_port(service: &Service, pod: &PodSpec, word: &str) -> Result<(u16, u16), String> {
    let spec = service.spec.clone().unwrap_or_default();
    let number = word.parse::<i32>().ok();
    let mut meant = spec.ports.iter().filter(|port| match number {
        Some(number) => port.port == number,
        None => port.name == word,
    });
    let Some(first) = meant.clone().next() else {
        let has: Vec<String> = spec.ports.iter().map(|port| port.port.to_string()).collect();
        return Err(format!("the service has no such port; it has {}", has.join(", ")));
    };
    let port = meant.find(|port| port.protocol == "TCP");
    let port = port.ok_or_else(|| format!("only TCP can be forwarded, not {}", first.protocol))?;
    let default_local = u16::try_from(port.port).map_err(|error| error.to_string())?;
    // As in kubectl, a headless Service has no port mapping: clients connect to its pods on the Service's port.
    if spec.cluster_ip == HEADLESS {
        return Ok((default_local, default_local));
    }
    match u16::try_from(pod_port(port, pod)) {
        Ok(port) if port > 0 => Ok((default_local, port)),
        _ => Err("the pod has no port with the name in the Service's targetPort".to_owned()),
    }
}

/// Binds and prints each available port. Fails only if no port could be bound.
async fn listen(
    addresses: &[Vec<IpAddr>],
    forwards: &[PortMapping],
    out: &mut Output,
) -> Result<Vec<(TcpListener, PortMapping)>, CtlError> {
    let mut listeners = Vec::new();
    for forward in forwards {
        for either in addresses {
            let mut forward = *forward;
            let mut failed = None;
            let before = listeners.len();
            for address in either {
                match bind(*address, forward.local).await {
                    Ok((listener, at)) => {
                        // Both localhost addresses use the same port, also if the kernel chose it.
                        forward.local = at.port();
                        out.line(format_args!("Forwarding from {at} -> {}", forward.remote))?;
                        listeners.push((listener, forward));
                    }
                    Err(error) => drop(failed.get_or_insert((*address, error))),
                }
            }
            if let Some((address, error)) = failed.filter(|_| listeners.len() == before) {
                let at = SocketAddr::new(address, forward.local);
                out.note(format_args!("unable to listen at {at}: {error}"));
            }
        }
    }
    match listeners.is_empty() {
        true => Err(CtlError::rejected(
            "unable to listen on any of the requested ports",
        )),
        false => Ok(listeners),
    }
}

async fn bind(address: IpAddr, port: u16) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind((address, port)).await?;
    let at = listener.local_addr()?;
    Ok((listener, at))
}

/// Passes accepted connections to the channel, one at a time, until it closes. Further clients wait in the kernel's accept queue.
async fn accept(
    listener: TcpListener,
    forward: PortMapping,
    accepted: mpsc::Sender<(TcpStream, PortMapping)>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if accepted.send((stream, forward)).await.is_err() {
                    return;
                }
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Relays data in both directions until the pod closes the connection or the client disconnects.
async fn relay_connection(mut api: Api, pod: PodRef, port: u16, mut stream: TcpStream) -> Result<(), Status> {
    let (input, frames) = mpsc::channel(INPUT_FRAMES_MAX);
    let frame = |input| PortForwardInput { input: Some(input) };
    let start = PortForwardStart {
        pod: Some(pod),
        port: port.into(),
    };
    // The channel is new, so the send cannot block.
    if input.send(frame(Input::Start(start))).await.is_err() {
        return Ok(());
    }
    let mut responses = api.port_forward(ReceiverStream::new(frames)).await?.into_inner();
    if stream.set_nodelay(true).is_err() {
        return Ok(()); // the client has disconnected
    }
    let (mut from, mut to) = stream.split();
    // Returns when the client has disconnected. The client may half-close earlier.
    let sending = async move {
        let mut buffer = vec![0; INPUT_BYTES];
        loop {
            let Ok(length) = from.read(&mut buffer).await else {
                return;
            };
            let bytes = buffer.get(..length).unwrap_or_default().to_vec();
            if bytes.is_empty() || input.send(frame(Input::Data(bytes))).await.is_err() {
                break;
            }
        }
        drop(input);
        std::future::pending().await
    };
    let receiving = async {
        while let Some(answer) = responses.message().await? {
            let passed = match answer.output {
                Some(Frame::Data(bytes)) => to.write_all(&bytes).await,
                Some(Frame::Closed(_)) => to.shutdown().await,
                None => Ok(()),
            };
            if passed.is_err() {
                break; // the client has disconnected
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        received = receiving => received,
        () = sending => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a manifest and applies the server's defaults.
    fn parse_manifest(text: &str) -> Object {
        let mut read = model::read::manifests("m.yaml", text.as_bytes()).unwrap();
        let mut object = read.remove(0).object;
        model::default::apply_defaults(&mut object);
        object
    }

    fn pod() -> Pod {
        let ports = "[{name: http, containerPort: 8080}, {name: dns, containerPort: 53, protocol: UDP}]";
        let containers = format!("[{{name: web, image: i, ports: {ports}}}]");
        let pod = parse_manifest(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: web}}, spec: {{containers: {containers}}}}}"
        ));
        object::into(pod).unwrap()
    }

    fn service(address: &str) -> Service {
        let ports =
            "[{name: web, port: 80, targetPort: http, protocol: TCP}, {name: dns, port: 53, protocol: UDP}]";
        let service = parse_manifest(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: web}}, spec: {{clusterIP: {address}, ports: {ports}}}}}"
        ));
        object::into(service).unwrap()
    }

    #[test]
    fn port_mappings_are_parsed_as_in_kubectl() {
        let meant = |text: &str, service: Option<&Service>| {
            let forward = parse_mapping(text, &pod(), service);
            forward.map(|forward| (forward.local, forward.remote)).ok()
        };
        for (text, expected) in [
            ("8080", Some((8080, 8080))),
            ("80:8080", Some((80, 8080))),
            (":8080", Some((0, 8080))),
            ("0:http", Some((0, 8080))),
            ("http", Some((8080, 8080))),
            ("9000", Some((9000, 9000))),
            ("dns", None),
            ("5300:53", None),
            ("other", None),
            ("80:", None),
            ("80:0", None),
            ("70000:80", None),
            ("1:2:3", None),
        ] {
            assert_eq!(meant(text, None), expected, "{text}");
        }
        let service = (service("10.96.0.7"), service("None"));
        for (text, expected) in [
            ("80", Some((80, 8080))),
            ("8000:web", Some((8000, 8080))),
            ("web", Some((80, 8080))),
            ("8080", None),
            ("53", None),
        ] {
            assert_eq!(meant(text, Some(&service.0)), expected, "{text}");
        }
        assert_eq!(meant("80", Some(&service.1)), Some((80, 80)));
    }

    #[test]
    fn localhost_is_the_only_accepted_host_name() {
        let all = |text: &str| {
            parse_addresses(&[text.to_owned()])
                .map(|all| all.concat().len())
                .ok()
        };
        assert_eq!(
            (all("localhost"), all("0.0.0.0"), all("::1")),
            (Some(2), Some(1), Some(1))
        );
        assert_eq!(all("example.com"), None);
    }
}
