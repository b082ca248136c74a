//! `ctl attach POD`: connects to the output and input of a container's main process.

use clap::Args;
use model::annotations::wellknown;
use model::{Kind, object};
use proto::v1::{Container, Pod};
use rpc::v1::{ExecStart, PodRef};

use super::exec;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{pods, target};

#[derive(Args)]
pub(crate) struct AttachArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload, such as deploy/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Container name [default: the pod's kubectl.kubernetes.io/default-container annotation, or else its first container]
    #[arg(short, long, value_name = "CONTAINER")]
    container: Option<String>,
    /// Pass standard input to the container, which must have `stdin: true`
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Connect this terminal to the container's TTY, which requires `tty: true`
    #[arg(short = 't', long)]
    tty: bool,
}

/// Stays attached until the container exits, and returns its exit code. If `ctl` exits first, the container keeps running.
pub(crate) async fn run(args: AttachArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let name = pods::resolve_pod(cluster, &args.pod, out).await?;
    let key = target::key(Kind::Pod, &cluster.namespace, name.clone());
    // Ignore errors here: a user who may attach may lack permission to read pods, and the attach call reports all other errors.
    let pod = cluster.get(key).await.ok().and_then(object::into::<Pod>);
    let container = pod
        .as_ref()
        .and_then(|pod| find_container(pod, args.container.as_deref()));
    let (has_input, has_terminal) =
        container.map_or((true, true), |container| (container.stdin, container.tty));
    if args.stdin && !has_input {
        return Err(CtlError::rejected(format!(
            "the container has no standard input: it needs `stdin: true` in the manifest of pod/{name}"
        )));
    }
    if args.tty && !has_terminal {
        out.note("the container has no terminal: it needs `tty: true`");
    }
    let container = pods::resolve_container(cluster, &name, args.container, out).await?;
    let start = ExecStart {
        pod: Some(PodRef {
            namespace: cluster.namespace.clone(),
            name,
            container,
        }),
        attach: true,
        stdin: args.stdin,
        tty: args.tty && has_terminal,
        ..ExecStart::default()
    };
    exec::run_session(cluster, start, out).await
}

/// Attaches to a pod that has a single container.
pub(super) async fn attach_to_pod(
    cluster: &Cluster,
    pod: &str,
    stdin: bool,
    tty: bool,
    out: &mut Output,
) -> Result<(), CtlError> {
    let args = AttachArgs {
        pod: pod.to_owned(),
        container: None,
        stdin,
        tty,
    };
    run(args, cluster, out).await
}

fn find_container<'a>(pod: &'a Pod, named: Option<&str>) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    let name = named.or_else(|| wellknown::default_container(pod).map(|(name, _)| name))?;
    let all = spec.init_containers.iter().chain(&spec.containers);
    all.chain(&spec.ephemeral_containers)
        .find(|container| container.name == name)
}
