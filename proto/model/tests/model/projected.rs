//! Validation of the downward API in volumes and environment variables, and of tolerations and taints.

use crate::helpers::pod;
use model::read;

/// Returns the paths of a pod's validation errors.
fn paths(text: &str) -> Vec<String> {
    let refused = read::manifests("f.yaml", text.as_bytes()).err();
    let refusals = refused.into_iter().flat_map(|refused| refused.errors);
    refusals.map(|refusal| refusal.path).collect()
}

fn volume(source: &str) -> Vec<String> {
    let found = paths(&pod("", &format!(", volumes: [{{name: v, {source}}}]")));
    let below = |path: String| path.replace("spec.volumes[0].", "");
    found.into_iter().map(below).collect()
}

#[test]
fn downward_api_files_expose_only_fields_known_before_start() {
    let field =
        |path: &str| format!("downwardAPI: {{items: [{{path: f, fieldRef: {{fieldPath: \"{path}\"}}}}]}}");
    for path in ["metadata.labels", "metadata.labels['a.b/c']", "metadata.uid"] {
        assert_eq!(volume(&field(path)), Vec::<String>::new(), "{path}");
    }
    for path in ["status.podIP", "spec.nodeName", "metadata.labels['']"] {
        assert_eq!(
            volume(&field(path)),
            ["downwardAPI.items[0].fieldRef.fieldPath"],
            "{path}"
        );
    }
    let resource =
        |text: &str| format!("downwardAPI: {{items: [{{path: f, resourceFieldRef: {{{text}}}}}]}}");
    let good = resource("containerName: c, resource: limits.memory, divisor: 1Mi");
    assert_eq!(volume(&good), Vec::<String>::new());
    for (text, wrong) in [
        ("resource: limits.cpu", "containerName"),
        ("containerName: d, resource: limits.cpu", "containerName"),
        (
            "containerName: c, resource: limits.memory, divisor: 1m",
            "divisor",
        ),
    ] {
        let wrong = format!("downwardAPI.items[0].resourceFieldRef.{wrong}");
        assert_eq!(volume(&resource(text)), [wrong], "{text}");
    }
}

#[test]
fn projected_sources_need_unique_paths_and_valid_fields() {
    let twice = "projected: {sources: [{configMap: {name: a, items: [{key: k, path: p}]}}, {serviceAccountToken: {path: p}}]}";
    assert_eq!(volume(twice), ["projected.sources[1].serviceAccountToken.path"]);
    let short = "projected: {sources: [{serviceAccountToken: {path: p, expirationSeconds: 599}}, {secret: {name: A}}]}";
    let wrong = [
        "projected.sources[0].serviceAccountToken.expirationSeconds",
        "projected.sources[1].secret.name",
    ];
    assert_eq!(volume(short), wrong);
}

#[test]
fn unsupported_sources_are_rejected() {
    for name in ["clusterTrustBundle", "podCertificate"] {
        let found = volume(&format!("projected: {{sources: [{{{name}: {{path: p}}}}]}}"));
        assert!(
            found.contains(&format!("projected.sources[0].{name}")),
            "{found:?}"
        );
    }
}

#[test]
fn tolerations_invalid_in_kubernetes_are_rejected() {
    for (text, wrong) in [
        ("{operator: Exists}", None),
        (
            "{key: a, value: b, effect: NoExecute, tolerationSeconds: 0}",
            None,
        ),
        ("{value: b}", Some("operator")),
        ("{key: a, operator: Exists, value: b}", Some("value")),
        (
            "{key: a, effect: NoSchedule, tolerationSeconds: 5}",
            Some("tolerationSeconds"),
        ),
        ("{key: -a}", Some("key")),
    ] {
        let wrong: Vec<String> = wrong
            .iter()
            .map(|it| format!("spec.tolerations[0].{it}"))
            .collect();
        assert_eq!(
            paths(&pod("", &format!(", tolerations: [{text}]"))),
            wrong,
            "{text}"
        );
    }
}
