//! `ctl debug POD --image IMAGE`: adds an ephemeral debug container to a running pod.

use model::rules::Progress;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Capabilities, Container, ContainerState, Object, Pod, SecurityContext};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest, ExecStart, PodRef};

use super::{apply, exec};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{pods, target, watch_until};

/// How long to wait for the container to start, including the image pull.
const START_SECONDS: u64 = 300;
/// Characters of the request id that make the default container name unique.
const NAME_SUFFIX_LENGTH: usize = 5;

#[derive(clap::Args)]
pub(crate) struct DebugArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload, such as deploy/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Image of the debug container
    #[arg(long, value_name = "IMAGE")]
    image: String,
    /// Share the PID namespace of this container; its files appear under /proc/1/root
    #[arg(long, value_name = "CONTAINER")]
    target: Option<String>,
    /// Name of the debug container [default: debugger and a random suffix]
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Attach, and pass standard input to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Attach, and allocate a TTY
    #[arg(short = 't', long)]
    tty: bool,
    /// Environment variable of the debug container; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Command and arguments that replace the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Adds the container, waits until it has started, and attaches to it if `-i` or `-t` is set.
pub(crate) async fn run(args: DebugArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let name = pods::resolve_pod(cluster, &args.pod, out).await?;
    let key = target::key(Kind::Pod, &cluster.namespace, name.clone());
    let mut pod = cluster.get(key.clone()).await?;
    let id = apply::new_request_id().map_err(|status| CtlError::rejected(status.message()))?;
    let suffix: String = id.chars().take(NAME_SUFFIX_LENGTH).collect();
    let container = args
        .container
        .clone()
        .unwrap_or_else(|| format!("debugger-{suffix}"));
    let added = build_container(&args, &container)?;
    if let Some(Any::Pod(pod)) = &mut pod.object {
        let spec = pod.spec.get_or_insert_default();
        spec.ephemeral_containers.push(added);
    }
    object::clear_status(&mut pod);
    let request = ApplyRequest {
        items: vec![ApplyItem {
            object: Some(pod),
            mode: ApplyMode::Debug.as_str().to_owned(),
            ..ApplyItem::default()
        }],
        request_id: id,
        ..ApplyRequest::default()
    };
    let response = cluster
        .call(request, async |mut api, request| api.apply(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    apply::print_warnings(&[], &response, out);
    out.note(format_args!("container {container} of pod/{name}"));
    let judge = |object: Option<&Object>| start_progress(object, &container);
    watch_until::until(
        cluster,
        &key,
        "to start the debug container",
        START_SECONDS,
        out,
        judge,
    )
    .await?;
    if !args.stdin && !args.tty {
        out.note(format_args!("`ctl logs {name} -c {container}` shows its output"));
        return Ok(());
    }
    let start = ExecStart {
        pod: Some(PodRef {
            namespace: cluster.namespace.clone(),
            name,
            container,
        }),
        attach: true,
        stdin: args.stdin,
        tty: args.tty,
        ..ExecStart::default()
    };
    exec::run_session(cluster, start, out).await
}

fn build_container(args: &DebugArgs, name: &str) -> Result<Container, CtlError> {
    let env = args.env.iter().map(|word| match word.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok(proto::v1::EnvVar {
            name: name.to_owned(),
            value: value.to_owned(),
            value_from: None,
        }),
        _ => Err(CtlError::Usage(format!("--env {word}: expected NAME=VALUE"))),
    });
    // Inspecting another container's processes needs this capability. Its effect is limited to the pod.
    let context = args.target.as_ref().map(|_| SecurityContext {
        capabilities: Some(Capabilities {
            add: vec!["SYS_PTRACE".to_owned()],
            ..Capabilities::default()
        }),
        ..SecurityContext::default()
    });
    Ok(Container {
        name: name.to_owned(),
        image: args.image.clone(),
        command: args.command.clone(),
        env: env.collect::<Result<_, _>>()?,
        stdin: args.stdin,
        stdin_once: args.stdin,
        tty: args.tty,
        target_container_name: args.target.clone().unwrap_or_default(),
        security_context: context,
        ..Container::default()
    })
}

/// Returns whether the ephemeral container has started, or the reason why it is waiting.
fn start_progress(pod: Option<&Object>, name: &str) -> Progress {
    let Some(pod) = pod.and_then(object::of::<Pod>) else {
        return Progress::Failed("the pod was deleted".to_owned());
    };
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| &status.ephemeral_container_statuses);
    let found = statuses.into_iter().find(|status| status.name == name);
    match found.and_then(|status| status.state.as_ref()) {
        Some(
            ContainerState { running: Some(_), .. }
            | ContainerState {
                terminated: Some(_), ..
            },
        ) => Progress::Reached,
        Some(ContainerState {
            waiting: Some(waiting),
            ..
        }) => Progress::Waiting(match waiting.message.as_str() {
            "" => waiting.reason.clone(),
            message => message.to_owned(),
        }),
        _ => Progress::Waiting(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{ContainerStateRunning, ContainerStatus, PodStatus};

    #[test]
    fn wait_finishes_when_the_debug_container_runs() {
        let mut pod = Pod::default();
        let state = |pod: &Pod| start_progress(Some(&object::from(pod.clone())), "debugger");
        assert_eq!(state(&pod), Progress::Waiting(String::new()));
        pod.status = Some(PodStatus {
            ephemeral_container_statuses: vec![ContainerStatus {
                name: "debugger".to_owned(),
                state: Some(ContainerState {
                    running: Some(ContainerStateRunning::default()),
                    ..ContainerState::default()
                }),
                ..ContainerStatus::default()
            }],
            ..PodStatus::default()
        });
        assert_eq!(state(&pod), Progress::Reached);
    }
}
