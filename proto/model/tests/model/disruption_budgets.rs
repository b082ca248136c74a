//! Validation and table output of PodDisruptionBudgets.

use model::{object, read};
use proto::v1::{LabelSelector, PodDisruptionBudget, PodDisruptionBudgetStatus};

fn read(spec: &str) -> Result<PodDisruptionBudget, String> {
    let text = format!(
        "{{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {{name: a}}, spec: {{{spec}}}}}"
    );
    let mut read =
        read::manifests("a.yaml", text.as_bytes()).map_err(|refusals| format!("{spec}: {refusals}"))?;
    Ok(object::into(read.remove(0).object).unwrap())
}

#[test]
fn budget_has_at_most_one_count_or_percentage() {
    for (spec, path) in [
        ("minAvailable: 1", ""),
        ("maxUnavailable: 50%, selector: {matchLabels: {a: b}}", ""),
        ("maxUnavailable: 0, unhealthyPodEvictionPolicy: AlwaysAllow", ""),
        ("minAvailable: 1, maxUnavailable: 1", "spec.maxUnavailable"),
        ("selector: {}", ""),
        ("minAvailable: 101%", "spec.minAvailable"),
        ("maxUnavailable: -1", "spec.maxUnavailable"),
        ("maxUnavailable: many", "spec.maxUnavailable"),
        (
            "maxUnavailable: 1, unhealthyPodEvictionPolicy: Never",
            "spec.unhealthyPodEvictionPolicy",
        ),
        (
            "maxUnavailable: 1, selector: {matchExpressions: [{key: a, operator: In}]}",
            "spec.selector.matchExpressions[0].values",
        ),
    ] {
        match read(spec) {
            Ok(_) => assert_eq!(path, "", "{spec} was accepted"),
            Err(refusal) => assert!(!path.is_empty() && refusal.contains(path), "{refusal}"),
        }
    }
}

#[test]
fn empty_selector_differs_from_no_selector() {
    let spec = |text: &str| read(text).unwrap().spec.unwrap();
    assert_eq!(
        spec("minAvailable: 1, selector: {}").selector,
        Some(LabelSelector::default())
    );
    let plain = spec("minAvailable: 1, unhealthyPodEvictionPolicy: IfHealthyBudget");
    assert_eq!(
        (plain.selector, plain.unhealthy_pod_eviction_policy.as_str()),
        (None, "")
    );
}

#[test]
fn table_shows_allowed_disruptions() {
    let mut budget = read("maxUnavailable: 25%").unwrap();
    budget.status = Some(PodDisruptionBudgetStatus {
        disruptions_allowed: 2,
        ..PodDisruptionBudgetStatus::default()
    });
    let row = object::table_row(&object::from(budget), 0);
    let cells: Vec<&str> = row.iter().map(|cell| cell.text.as_str()).collect();
    assert_eq!(cells[..4], ["a", "N/A", "25%", "2"]);
}
