//! `ctl expose deployment web --port 80`: creates a Service that selects an object's pods by their labels.

use std::collections::BTreeMap;

use model::kinds::service::{CLUSTER_IP, LOAD_BALANCER, NODE_PORT};
use model::object;
use proto::v1::object::Object as Any;
use proto::v1::{Container, LabelSelector, Object, ObjectMeta, PodSpec, Service, ServicePort, ServiceSpec};

use crate::cluster::Cluster;
use crate::commands::create::service::parse_target_port as target_port;
use crate::commands::get;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::output::Output;
use crate::target;

#[derive(clap::Args)]
pub(crate) struct ExposeArgs {
    /// Deployment, ReplicaSet, ReplicationController, Pod or Service to expose, as KIND/NAME or KIND NAME
    #[arg(required = true, value_name = "KIND/NAME")]
    target: Vec<String>,
    /// Port of the Service [default: the ports of the containers]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(i32).range(1..=65535))]
    port: Option<i32>,
    /// Number or name of the container port [default: the port of the Service]
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol of the ports
    #[arg(long, value_name = "PROTOCOL", ignore_case = true, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: Option<String>,
    /// Name of the Service [default: the name of the exposed object]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Type of the Service
    #[arg(long = "type", value_name = "TYPE", default_value = CLUSTER_IP, value_parser = [CLUSTER_IP, NODE_PORT, LOAD_BALANCER])]
    of: String,
    /// Cluster IP, or `None` for a headless Service [default: a free address]
    #[arg(long, value_name = "ADDRESS")]
    cluster_ip: Option<String>,
    /// `ClientIP` routes all connections of a client to the same pod
    #[arg(long, value_name = "AFFINITY", value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    #[command(flatten)]
    made: CreateOptions,
}

/// Creates the Service. Fails if it already exists.
pub(crate) async fn run(
    args: ExposeArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let cluster = open()?;
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let Some(object) = cluster.find(key.clone()).await? else {
        let kind = target::parse_kind(&key.kind)?;
        return Err(CtlError::rejected(get::not_found(
            kind,
            &key.name,
            &cluster.namespace,
        )));
    };
    let service = args.build_service(&object)?;
    args.made
        .create("expose", vec![service], || Ok(cluster), namespace, out)
        .await?;
    Ok(())
}

impl ExposeArgs {
    fn build_service(&self, exposed: &Object) -> Result<Object, CtlError> {
        let shown = object::display(exposed);
        let (selector, containers) =
            selector_and_containers(exposed).map_err(|why| CtlError::rejected(format!("{shown}: {why}")))?;
        let meta = object::meta(exposed);
        let ports = self.ports(exposed, &containers);
        if ports.is_empty() {
            return Err(CtlError::rejected(format!(
                "{shown} declares no container port: specify --port PORT"
            )));
        }
        Ok(object::from(Service {
            metadata: Some(ObjectMeta {
                name: self.name.clone().unwrap_or_else(|| meta.name.clone()),
                labels: meta.labels.clone(),
                ..ObjectMeta::default()
            }),
            spec: Some(ServiceSpec {
                r#type: self.of.clone(),
                selector,
                ports,
                cluster_ip: self.cluster_ip.clone().unwrap_or_default(),
                session_affinity: self.session_affinity.clone().unwrap_or_default(),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        }))
    }

    /// Returns the port from `--port`, or else the ports of the exposed object.
    fn ports(&self, exposed: &Object, containers: &[Container]) -> Vec<ServicePort> {
        let target = self.target_port.as_deref().map(target_port);
        if let Some(port) = self.port {
            return vec![ServicePort {
                port,
                target_port: target,
                protocol: self.protocol.clone().unwrap_or_default(),
                ..ServicePort::default()
            }];
        }
        let mut ports: Vec<ServicePort> = match &exposed.object {
            Some(Any::Service(service)) => service.spec.iter().flat_map(|spec| spec.ports.clone()).collect(),
            _ => {
                let all = containers.iter().flat_map(|container| &container.ports);
                let port = all.map(|port| ServicePort {
                    port: port.container_port,
                    protocol: port.protocol.clone(),
                    ..ServicePort::default()
                });
                port.collect()
            }
        };
        let several = ports.len() > 1;
        for (index, port) in ports.iter_mut().enumerate() {
            port.node_port = 0;
            if several && port.name.is_empty() {
                port.name = format!("port-{}", index + 1);
            }
            if let Some(target) = &target {
                port.target_port = Some(target.clone());
            }
            if let Some(protocol) = &self.protocol {
                port.protocol.clone_from(protocol);
            }
        }
        ports
    }
}

/// Returns the labels that select an object's pods, and the containers of those pods.
fn selector_and_containers(
    object: &Object,
) -> Result<(BTreeMap<String, String>, Vec<Container>), &'static str> {
    let containers = |spec: Option<&PodSpec>| spec.map(|spec| spec.containers.clone()).unwrap_or_default();
    let by = |selector: Option<&LabelSelector>| match selector {
        Some(selector) if !selector.match_expressions.is_empty() => {
            Err("its selector has matchExpressions, which a Service can't have: write a manifest")
        }
        selector => Ok(selector
            .map(|selector| selector.match_labels.clone())
            .unwrap_or_default()),
    };
    let (selector, containers) = match &object.object {
        Some(Any::Pod(pod)) => {
            let labels = pod.metadata.as_ref().map(|meta| meta.labels.clone());
            (labels.unwrap_or_default(), containers(pod.spec.as_ref()))
        }
        Some(Any::Deployment(it)) => {
            let spec = it.spec.clone().unwrap_or_default();
            let template = spec.template.unwrap_or_default();
            (by(spec.selector.as_ref())?, containers(template.spec.as_ref()))
        }
        Some(Any::ReplicaSet(it)) => {
            let spec = it.spec.clone().unwrap_or_default();
            let template = spec.template.unwrap_or_default();
            (by(spec.selector.as_ref())?, containers(template.spec.as_ref()))
        }
        Some(Any::ReplicationController(it)) => {
            let spec = it.spec.clone().unwrap_or_default();
            let template = spec.template.unwrap_or_default();
            (spec.selector, containers(template.spec.as_ref()))
        }
        Some(Any::Service(it)) => {
            let selector = it.spec.as_ref().map(|spec| spec.selector.clone());
            (selector.unwrap_or_default(), Vec::new())
        }
        _ => {
            return Err(
                "cannot be exposed: expected a Deployment, ReplicaSet, ReplicationController, Pod or Service",
            );
        }
    };
    match selector.is_empty() {
        true => Err("has no labels that a Service could select its pods by"),
        false => Ok((selector, containers)),
    }
}
