//! Validation and rollout progress of DaemonSets.

use model::rules::Progress;
use model::{object, read};
use proto::v1::DaemonSet;

/// Returns the error paths of a DaemonSet with this strategy and these extra container fields, both in flow-style YAML.
fn paths(strategy: &str, more: &str) -> Vec<String> {
    let text = format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: log}}, spec: {{updateStrategy: {strategy}, \
         selector: {{matchLabels: {{app: log}}}}, template: {{metadata: {{labels: {{app: log}}}}, \
         spec: {{containers: [{{name: log, image: i{more}}}]}}}}}}}}"
    );
    let refused = read::manifests("log.yaml", text.as_bytes()).err();
    let refusals = refused.into_iter().flat_map(|refused| refused.refusals);
    refusals.map(|refusal| refusal.path).collect()
}

#[test]
fn a_new_pod_comes_before_the_old_one_goes_or_after_it() {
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
            paths(&format!("{{rollingUpdate: {rolling}}}"), ""),
            wrong,
            "{rolling}"
        );
    }
    assert_eq!(paths("{type: OnDelete}", ""), Vec::<String>::new());
}

#[test]
fn two_pods_cannot_have_one_port_of_their_node() {
    let surge = "{rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}";
    let port = ", ports: [{containerPort: 80, hostPort: 80}]";
    assert_eq!(paths("{}", port), Vec::<String>::new());
    assert_eq!(paths(surge, port), ["spec.updateStrategy.rollingUpdate.maxSurge"]);
}

#[test]
fn it_is_there_once_every_node_has_an_available_pod_of_the_newest_template() {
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
