//! `ctl inspect pod/NAME`: compares each requested isolation layer with the state that the kernel reports.

use rpc::v1::PodRef;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::{age, pods};

#[derive(clap::Args)]
pub(crate) struct InspectArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload, such as deploy/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Inspect only this container
    #[arg(short, long, value_name = "CONTAINER")]
    container: Option<String>,
}

/// Queries the pod's node and prints a table for each container, followed by the evidence that a layer has restricted one. Exits with 1 if
/// a layer is weaker than the spec requires.
pub(crate) async fn run(args: InspectArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let request = PodRef {
        namespace: cluster.namespace.clone(),
        name: pods::resolve_pod(cluster, &args.pod, out).await?,
        container: args.container.unwrap_or_default(),
    };
    let response = cluster
        .call_once(request, async |mut api, request| api.inspect(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut weak = Vec::new();
    for (number, container) in response.containers.into_iter().enumerate() {
        if number > 0 {
            out.line("")?;
        }
        let read = container
            .read_at
            .as_ref()
            .map(age::format_timestamp)
            .unwrap_or_default();
        out.line(format_args!(
            "container {} (pid {}, read {read})",
            container.container, container.pid
        ))?;
        let mut table = Table::new(["LAYER", "ISOLATED", "EXPECTED", "OBSERVED"]);
        for row in container.rows {
            let verdict = if row.isolated { "yes" } else { "NO" };
            if !row.isolated {
                weak.push(format!(
                    "{}: {}: expected {}, observed {}",
                    container.container, row.layer, row.expected, row.observed
                ));
            }
            table.row(vec![row.layer, verdict.to_owned(), row.expected, row.observed]);
        }
        out.table(&table)?;
    }
    for finding in &response.findings {
        out.line(format_args!(
            "\n{}: container {}: {}",
            finding.layer, finding.container, finding.summary
        ))?;
        super::why::print_details(finding, out)?;
    }
    if weak.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(weak))
    }
}
