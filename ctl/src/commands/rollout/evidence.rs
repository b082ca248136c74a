//! Formats the evidence of failed rollouts.

use client::error::status_messages;
use model::{object, rollout};
use proto::v1::{Object, RolloutFailure};
use rpc::v1::RolloutLog;

use crate::age;
use crate::cluster::Cluster;

/// The logs of a workload's failures, or the reason why they cannot be read.
type Logs = Result<Vec<RolloutLog>, String>;

/// Returns the log lines of the failure that rolled a workload back, and the next step. It is empty for other objects.
pub(crate) async fn describe_rollback(cluster: &Cluster, workload: &Object) -> String {
    let failure = rollout::status(workload).and_then(|status| {
        let mut failures = status.failures.iter();
        failures.rfind(|it| it.revision == status.revision && !it.retried)
    });
    let Some(failure) = failure else {
        return String::new();
    };
    let retry = format!("`ctl rollout retry {}`", object::display(workload));
    format!(
        "\n{}Apply a corrected template, or run {}.",
        format_log(failure, &fetch_logs(cluster, workload).await),
        model::suggestion::in_namespace(&retry, &object::meta(workload).namespace)
    )
}

/// Returns a paragraph for each failed rollout of a workload.
pub(super) async fn describe_failures(cluster: &Cluster, workload: &Object) -> String {
    let Some(status) = rollout::status(workload).filter(|status| !status.failures.is_empty()) else {
        return String::new();
    };
    let logs = fetch_logs(cluster, workload).await;
    let paragraphs = status.failures.iter().map(|failure| {
        let RolloutFailure {
            revision,
            revision_number,
            reason,
            message,
            ..
        } = failure;
        let (age, log) = (age::since(failure.time.as_ref()), format_log(failure, &logs));
        format!("\nRevision {revision_number} ({revision}) failed {age} ago ({reason}): {message}\n{log}")
    });
    paragraphs.collect::<Vec<_>>().concat()
}

async fn fetch_logs(cluster: &Cluster, workload: &Object) -> Logs {
    let logs = client::rollout::failure_logs(cluster, &object::key(workload)).await;
    logs.map_err(|status| status_messages(&status).join("; "))
}

fn format_log(failure: &RolloutFailure, logs: &Logs) -> String {
    let text = match logs {
        _ if failure.encrypted_log.is_empty() => String::new(),
        Err(reason) => format!("(cannot read the log: {reason})"),
        Ok(logs) => {
            let own = logs
                .iter()
                .find(|log| log.revision == failure.revision && log.time == failure.time);
            own.map(|log| log.text.clone()).unwrap_or_default()
        }
    };
    text.lines().flat_map(|line| ["  | ", line, "\n"]).collect()
}
