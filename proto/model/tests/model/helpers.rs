//! Helpers that assert the errors of a manifest.

use model::read::manifests;

/// Returns each error as `PATH: MESSAGE`.
#[track_caller]
fn error_lines(text: &str) -> Vec<String> {
    match manifests("f.yaml", text.as_bytes()) {
        Ok(_) => panic!("nothing refused\n{text}"),
        Err(refusals) => refusals
            .errors
            .iter()
            .map(|refusal| format!("{}: {}", refusal.path, refusal.message))
            .collect(),
    }
}

/// Asserts that the manifest has exactly this error.
#[track_caller]
pub(crate) fn assert_single_error(text: &str, path: &str, message: &str) {
    let refused = error_lines(text);
    assert_eq!(refused.len(), 1, "{refused:#?}\n{text}");
    assert!(
        refused[0].starts_with(&format!("{path}: {message}")),
        "{}\n{path}: {message}",
        refused[0]
    );
}

/// Builds a pod with extra container and spec fields.
pub(crate) fn pod(container: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{name: c, image: i{container}}}]{spec}}}}}\n"
    )
}
