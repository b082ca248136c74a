//! `ctl logs POD`: prints a container's output from the log files on its node.

use client::logs::LogStream;
use proto::Timestamp;
use rpc::v1::{LogsRequest, PodRef};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{age, pods};

#[derive(clap::Args)]
pub(crate) struct LogsArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload, such as deploy/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Container name (same as -c)
    #[arg(value_name = "CONTAINER", conflicts_with = "container")]
    second: Option<String>,
    /// Container name [default: the pod's kubectl.kubernetes.io/default-container annotation, or else its first container]
    #[arg(short, long, value_name = "CONTAINER")]
    container: Option<String>,
    /// Keep streaming new output
    #[arg(short, long)]
    follow: bool,
    /// Print the logs of the container's previous run
    #[arg(short, long)]
    previous: bool,
    /// Print only the last N lines; all lines if omitted
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(-1..))]
    tail: Option<i32>,
    /// Print only lines newer than this duration, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = age::parse_duration)]
    since: Option<u64>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
}

/// Prints the logs of a pod that has a single container. With `follow`, it streams until the container exits.
pub(super) async fn print_pod_logs(
    cluster: &Cluster,
    pod: &str,
    follow: bool,
    out: &mut Output,
) -> Result<(), CtlError> {
    let args = LogsArgs {
        pod: pod.to_owned(),
        second: None,
        container: None,
        follow,
        previous: false,
        tail: None,
        since: None,
        timestamps: false,
    };
    run(args, cluster, out).await
}

/// Prints the logs, and resumes the stream if a controller or the agent restarts.
pub(crate) async fn run(args: LogsArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let since = args.since.map(|seconds| Timestamp {
        seconds: age::now().saturating_sub(i64::try_from(seconds).unwrap_or(i64::MAX)),
        nanos: 0,
    });
    let name = pods::resolve_pod(cluster, &args.pod, out).await?;
    let container = pods::resolve_container(cluster, &name, args.container.or(args.second), out).await?;
    let request = LogsRequest {
        pod: Some(PodRef {
            namespace: cluster.namespace.clone(),
            name,
            container,
        }),
        follow: args.follow,
        previous: args.previous,
        tail_lines: args.tail.unwrap_or(-1),
        since,
        timestamps: args.timestamps,
        position: Vec::new(),
    };
    let mut stream = LogStream::open(cluster, request)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    while let Some(data) = stream
        .read()
        .await
        .map_err(|status| cluster.convert_status(status))?
    {
        out.bytes(&data)?;
    }
    Ok(())
}
