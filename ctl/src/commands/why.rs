//! `ctl why KIND/NAME`: prints the reasons why an object has not reached its desired state, the most important first.

use rpc::v1::{GetRequest, IsolationFinding};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Colour, Output};
use crate::{custom_resources, target};

#[derive(clap::Args)]
pub(crate) struct WhyArgs {
    /// Object to diagnose, such as pod/web-1 or deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
}

/// Prints each reason and its hint.
pub(crate) async fn run(args: WhyArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    custom_resources::fetch_crds_if_needed(&args.target, cluster).await?;
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let namespace = key.namespace.clone();
    let request = GetRequest {
        key: Some(key),
        stale: false,
    };
    let mut response = cluster
        .call(request, async |mut api, request| api.why(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    crate::progress::pulls::add_reasons(cluster, &namespace, &mut response.reasons).await;
    for reason in &response.reasons {
        let colour = match reason.severity.as_str() {
            "error" => Some(Colour::Red),
            "waiting" => Some(Colour::Yellow),
            _ => None,
        };
        let rest = format!(": {}: {}: {}", reason.subject, reason.reason, reason.message);
        out.highlighted(colour, &reason.severity, out.scope.complete(&rest))?;
        if let Some(finding) = &reason.finding {
            print_details(finding, out)?;
        } else if !reason.hint.is_empty() {
            out.advice(format_args!("  -> {}", reason.hint))?;
        }
    }
    Ok(())
}

/// Prints a finding's evidence, its fix, and the YAML to merge into the pod or its template.
pub(crate) fn print_details(finding: &IsolationFinding, out: &mut Output) -> Result<(), CtlError> {
    for line in &finding.evidence {
        out.line(format_args!("  * {line}"))?;
    }
    out.advice(format_args!("  -> {}", finding.fix))?;
    for line in finding.patch.lines() {
        out.line(format_args!("       {line}"))?;
    }
    Ok(())
}
