//! `ctl create service clusterip|nodeport|loadbalancer|externalname`: a Service for the pods with the label `app: NAME`.

use std::collections::BTreeMap;

use clap::Subcommand;
use model::kinds::service::{CLUSTER_IP, EXTERNAL_NAME, HEADLESS, LOAD_BALANCER, NODE_PORT};
use model::object;
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, Object, ObjectMeta, Service, ServicePort, ServiceSpec};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;

#[derive(clap::Args)]
pub(super) struct ServiceArgs {
    #[command(subcommand)]
    verb: ServiceType,
}

#[derive(Subcommand)]
enum ServiceType {
    /// Create a ClusterIP Service, which is reachable inside the cluster
    #[command(name = "clusterip")]
    ClusterIp(ClusterIp),
    /// Create a NodePort Service, which is reachable on a node port of every node
    #[command(name = "nodeport")]
    NodePort(NodePort),
    /// Create a LoadBalancer Service, which is reachable on its own ports on every node
    #[command(name = "loadbalancer")]
    LoadBalancer(CommonServiceArgs),
    /// Create an ExternalName Service, which is a DNS alias
    #[command(name = "externalname")]
    ExternalName(ExternalName),
}

#[derive(clap::Args)]
struct CommonServiceArgs {
    /// Name of the Service, and the value of the `app` label that it selects
    name: String,
    /// Service port, and the target port of the pods if it differs; may be repeated
    #[arg(long, value_name = "PORT[:TARGET]", value_delimiter = ',')]
    tcp: Vec<String>,
    #[command(flatten)]
    made: CreateOptions,
}

#[derive(clap::Args)]
struct ClusterIp {
    #[command(flatten)]
    ports: CommonServiceArgs,
    /// Cluster IP, or `None` for a headless Service [default: a free address]
    #[arg(long = "clusterip", value_name = "ADDRESS")]
    address: Option<String>,
}

#[derive(clap::Args)]
struct NodePort {
    #[command(flatten)]
    ports: CommonServiceArgs,
    /// Port to open on every node [default: a free port]
    #[arg(long, value_name = "PORT")]
    node_port: Option<i32>,
}

#[derive(clap::Args)]
struct ExternalName {
    #[command(flatten)]
    ports: CommonServiceArgs,
    /// DNS name that the Service resolves to
    #[arg(long, value_name = "NAME")]
    external_name: String,
}

impl ServiceArgs {
    /// Returns the Service, without a namespace, and the dry-run and output flags.
    pub(super) fn build(self) -> Result<(Object, CreateOptions), CtlError> {
        let mut spec = ServiceSpec::default();
        let (service_type, ports) = match self.verb {
            ServiceType::ClusterIp(args) => {
                spec.cluster_ip = args.address.unwrap_or_default();
                (CLUSTER_IP, args.ports)
            }
            ServiceType::NodePort(args) => {
                if args.node_port.is_some() && args.ports.tcp.len() > 1 {
                    let message =
                        "--node-port requires a single --tcp port; write a manifest for several ports";
                    return Err(CtlError::Usage(message.to_owned()));
                }
                spec.ports.push(ServicePort {
                    node_port: args.node_port.unwrap_or_default(),
                    ..ServicePort::default()
                });
                (NODE_PORT, args.ports)
            }
            ServiceType::LoadBalancer(ports) => (LOAD_BALANCER, ports),
            ServiceType::ExternalName(args) => {
                spec.external_name = args.external_name;
                (EXTERNAL_NAME, args.ports)
            }
        };
        let node_port = spec.ports.pop().map_or(0, |port| port.node_port);
        if ports.tcp.is_empty() && service_type != EXTERNAL_NAME && spec.cluster_ip != HEADLESS {
            return Err(CtlError::Usage(
                "specify a port with --tcp PORT[:TARGET]".to_owned(),
            ));
        }
        let written = ports.tcp.iter().map(|text| parse_service_port(text));
        spec.ports = written.collect::<Result<_, _>>()?;
        spec.ports.iter_mut().for_each(|port| port.node_port = node_port);
        service_type.clone_into(&mut spec.r#type);
        let labels = BTreeMap::from([("app".to_owned(), ports.name.clone())]);
        if service_type != EXTERNAL_NAME {
            spec.selector.clone_from(&labels);
        }
        let service = Service {
            metadata: Some(ObjectMeta {
                labels,
                ..metadata_with_name(&ports.name)
            }),
            spec: Some(spec),
            ..Service::default()
        };
        Ok((object::from(service), ports.made))
    }
}

/// Parses `80`, `80:8080` or `80:http`. The port gets the name that kubectl would give it.
fn parse_service_port(text: &str) -> Result<ServicePort, CtlError> {
    let (port, target) = text.split_once(':').unwrap_or((text, text));
    let Ok(number) = port.parse() else {
        return Err(CtlError::Usage(format!(
            "--tcp {text}: expected PORT or PORT:TARGET"
        )));
    };
    Ok(ServicePort {
        name: text.replace(':', "-"),
        port: number,
        target_port: Some(parse_target_port(target)),
        protocol: "TCP".to_owned(),
        ..ServicePort::default()
    })
}

/// Parses a target port, which is a number or a name.
pub(crate) fn parse_target_port(text: &str) -> IntOrString {
    let value = match text.parse() {
        Ok(number) => Value::Number(number),
        Err(_) => Value::Text(text.to_owned()),
    };
    IntOrString { value: Some(value) }
}
