//! Validation and rollout progress of DaemonSets.

use model::rules::Progress;
use model::{object, read};
use proto::v1::DaemonSet;

/// Returns the error paths of a DaemonSet with this strategy and these extra container fields, both in flow-style YAML.
fn error_paths(strategy: &str, more: &str) -> Vec<String> {
    let text = format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: log}}, spec: {{updateStrategy: {strategy}, \
         selector: {{matchLabels: {{app: log}}}}, template: {{metadata: {{labels: {{app: log}}}}, \
         spec: {{containers: [{{name: log, image: i{more}}}]}}}}}}}}"
    );
    let refused = read::manifests("log.yaml", text.as_bytes()).err();
    let refusals = refused.into_iter().flat_map(|refused| refused.errors);
    refusals.map(|refusal| refusal.path).collect()
}

#[test]
fn exactly_one_of_max_surge_and_max_unavailable_is_nonzero() {
    let path = |name: &str| vec![format!("spec.updateStrategy.rollingUpdate.{name}")];
    for (rolling, wrong) in [
        ("{}", vec![]),
        ("{maxUnavailable: 30%}", vec![]),
        ("{maxSurge: 1, maxUnavailable: 0}", vec![]),
        ("{maxSurge: 1}", path("maxSurge")),
        ("{maxUnavailable: 0}", path("maxUnavailable")),
        ("{maxUnavailable: some}", path("maxUnavailable")),
    ] {
        assert_eq!(
            error_paths(&format!("{{rollingUpdate: {rolling}}}"), ""),
            wrong,
            "{rolling}"
        );
    }
    assert_eq!(error_paths("{type: OnDelete}", ""), Vec::<String>::new());
}

#[test]
fn surge_is_rejected_with_a_host_port() {
    let surge = "{rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}";
    let port = ", ports: [{containerPort: 80, hostPort: 80}]";
    assert_eq!(error_paths("{}", port), Vec::<String>::new());
    assert_eq!(
        error_paths(surge, port),
        ["spec.updateStrategy.rollingUpdate.maxSurge"]
    );
}

#[test]
fn rollout_completes_when_all_updated_pods_are_available() {
    let mut set = DaemonSet::default();
    set.spec.get_or_insert_default();
    let mut progress = |updated, available| {
        let status = set.status.get_or_insert_default();
        status.desired_number_scheduled = 3;
        status.updated_number_scheduled = updated;
        status.number_available = available;
        object::progress(&object::from(set.clone()), 0)
    };
    assert!(matches!(progress(2, 3), Progress::Waiting(text) if text.contains("2 of 3 new pods")));
    assert!(matches!(progress(3, 2), Progress::Waiting(text) if text.contains("2 of 3 updated pods")));
    assert_eq!(progress(3, 3), Progress::Reached);
}
