//! Adds the nodes' isolation findings to a diagnosis.

use model::{Kind, object};
use proto::v1::{Object, Pod};
use rpc::v1::{IsolationFinding, Reason};
use state::State;

use crate::{Severity, is_condition_true};

/// The most pods of a workload whose nodes are queried. Each query costs a connection, and replicas tend to fail for the same reason.
const QUERIED_PODS_MAX: usize = 3;
/// The most pods that are considered for the sample.
const CANDIDATES_MAX: usize = 200;

/// Returns the pods whose findings explain an object: the pod itself, or a few of a workload's pods, with unhealthy ones first.
pub fn sample_pods(state: &State, object: &Object) -> Vec<Pod> {
    let uid = &object::meta(object).uid;
    let mut pods: Vec<Pod> = match object::try_kind(object) {
        Some(Kind::Pod) => Vec::from_iter(object::of::<Pod>(object).cloned()),
        Some(Kind::Deployment | Kind::CronJob) => {
            let owners = Vec::from_iter(state.owned_by(uid).map(|owner| object::meta(&owner).uid.clone()));
            let owned = owners.iter().flat_map(|owner| state.owned_by(owner));
            owned.take(CANDIDATES_MAX).filter_map(object::into).collect()
        }
        Some(kind) if kind.creates_pods() => {
            let owned = state.owned_by(uid);
            owned.take(CANDIDATES_MAX).filter_map(object::into).collect()
        }
        _ => Vec::new(),
    };
    pods.retain(|pod| pod.spec.as_ref().is_some_and(|spec| !spec.node_name.is_empty()));
    pods.sort_by_key(is_healthy);
    pods.truncate(QUERIED_PODS_MAX);
    pods
}

fn is_healthy(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| {
        let never_restarted = status.container_statuses.iter().all(|it| it.restart_count == 0);
        status.phase == "Succeeded" || (never_restarted && is_condition_true(&status.conditions, "Ready"))
    })
}

/// Adds a reason for each finding of the named pods. A finding that several replicas share is added once.
pub fn add_findings<'a>(
    reasons: &mut Vec<Reason>,
    pods: impl Iterator<Item = (&'a str, Vec<IsolationFinding>)>,
) {
    let mut added: Vec<Reason> = Vec::new();
    for (pod, findings) in pods {
        let subject = format!("pod/{pod}");
        for finding in findings {
            let is_repeated = added.iter().any(|reason| {
                let is_same = |known: &IsolationFinding| {
                    (&known.container, &known.reason, &known.fix)
                        == (&finding.container, &finding.reason, &finding.fix)
                };
                reason.subject != subject && reason.finding.as_ref().is_some_and(is_same)
            });
            if !is_repeated {
                added.push(to_reason(&subject, finding));
            }
        }
    }
    if added
        .iter()
        .any(|reason| reason.severity == Severity::Error.as_str())
    {
        reasons.retain(|reason| reason.reason != "Fine");
    }
    reasons.append(&mut added);
    let order = [Severity::Error, Severity::Waiting, Severity::Info].map(Severity::as_str);
    reasons.sort_by_key(|reason| order.iter().position(|severity| *severity == reason.severity));
}

fn to_reason(subject: &str, finding: IsolationFinding) -> Reason {
    let severity = match finding.severity == Severity::Error.as_str() {
        true => Severity::Error,
        false => Severity::Info,
    };
    Reason {
        severity: severity.as_str().to_owned(),
        subject: subject.to_owned(),
        reason: finding.reason.clone(),
        message: format!("container {}: {}", finding.container, finding.summary),
        hint: finding.fix.clone(),
        finding: Some(finding),
    }
}
