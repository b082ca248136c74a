//! `ctl scale KIND/NAME --replicas N`.

use rpc::v1::ScaleRequest;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::target;

#[derive(clap::Args)]
pub(crate) struct ScaleArgs {
    /// Workload to scale, such as deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// Desired number of replicas
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    replicas: i32,
    /// Fail unless the desired number of replicas currently has this value
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    current_replicas: Option<i32>,
}

/// Runs `ctl scale`.
pub(crate) async fn run(args: ScaleArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let shown = target::display_key(&key);
    let request = ScaleRequest {
        key: Some(key),
        replicas: args.replicas,
        current_replicas: args.current_replicas,
        ..ScaleRequest::default()
    };
    cluster
        .call_once(request, async |mut api, request| api.scale(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.line(format_args!("{shown} scaled to {}", args.replicas))
}
