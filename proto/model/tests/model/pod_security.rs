//! Pod Security verdicts and messages, compared with those of kube-apiserver 1.34.3. The script `record` produces `verdicts.jsonl`.

use std::collections::BTreeMap;

use model::pod_security::{ENFORCE, ENFORCE_VERSION, Level, Policy, Standard, Version, WARN};
use model::{client_view, default, object, read};
use proto::v1::Pod;
use serde_json::Value;

fn evaluate(manifest: &str, standard: &str) -> Option<String> {
    let (level, version) = standard.split_once(':').expect("LEVEL:VERSION");
    let standard = Standard {
        level: Level::parse(level).expect("a level"),
        version: Version::parse(version).expect("a version"),
    };
    let mut pod = read::manifests("pod", manifest.as_bytes())
        .expect("a valid pod")
        .remove(0)
        .object;
    default::apply_defaults(&mut pod);
    let pod: Pod = object::into(pod).expect("a pod");
    let violations = standard.evaluate(pod.metadata.as_ref(), pod.spec.as_ref().expect("a spec"));
    violations.map(|violations| violations.to_string())
}

#[test]
fn verdicts_and_messages_equal_those_of_kube_apiserver() {
    let mut compared = 0;
    for line in include_str!("pod_security/verdicts.jsonl").lines() {
        let case: Value = serde_json::from_str(line).expect("JSON");
        for (standard, expected) in case["verdicts"].as_object().expect("verdicts") {
            let actual = evaluate(&case["pod"].to_string(), &standard.replace("latest", "v1.34"));
            let actual = actual.map(|message| message.replace(":v1.34", ":latest"));
            assert_eq!(
                actual.as_deref(),
                expected.as_str(),
                "{standard}: {}",
                case["pod"]
            );
            compared += 1;
        }
    }
    assert!(compared >= 80, "{compared}");
}

#[test]
fn restricted_accepts_defaults_but_requires_run_as_non_root() {
    let pod = |context: &str| {
        crate::helpers::pod(
            &format!(", securityContext: {{capabilities: {{drop: [ALL]}}{context}}}"),
            "",
        )
    };
    assert_eq!(evaluate(&pod(", runAsNonRoot: true"), "restricted:latest"), None);
    let message = evaluate(&pod(""), "restricted:v1.99").expect("a violation");
    assert!(message.contains(": runAsNonRoot != true ("), "{message}");
}

#[test]
fn long_violation_details_are_truncated() {
    let probe = format!(
        ", readinessProbe: {{tcpSocket: {{port: 1, host: {}}}}}",
        "a".repeat(60)
    );
    let names = (0..40).map(|number| format!("{{name: {}{number}, image: i{probe}}}", "c".repeat(60)));
    let containers = Vec::from_iter(names).join(", ");
    let pod =
        format!("{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{containers}]}}}}");
    let message = evaluate(&pod, "restricted:latest").expect("a violation");
    assert!(
        message.len() < 4200 && message.ends_with("..."),
        "{}",
        message.len()
    );
}

#[test]
fn labels_override_the_default_and_warn_follows_enforce() {
    let resolve = |labels: &[(&str, &str)]| {
        let labels = labels
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let policy = Policy::from_labels(&BTreeMap::from_iter(labels), Level::Baseline);
        format!("{} {}", policy.enforce, policy.warn)
    };
    assert_eq!(resolve(&[]), "baseline:latest baseline:latest");
    assert_eq!(
        resolve(&[(ENFORCE, "privileged")]),
        "privileged:latest privileged:latest"
    );
    assert_eq!(
        resolve(&[(ENFORCE, "restricted"), (ENFORCE_VERSION, "v1.25")]),
        "restricted:v1.25 restricted:v1.25"
    );
    assert_eq!(
        resolve(&[(ENFORCE, "typo"), (WARN, "typo")]),
        "restricted:latest privileged:latest"
    );
}

/// k8s.io/pod-security-admission/policy, `relaxPolicyForUserNamespacePod`.
#[test]
fn only_a_written_host_users_false_relaxes_the_checks_from_1_35_on() {
    let reasons = |host_users: Value, level, minor| {
        let context = serde_json::json!({ "runAsUser": 0, "procMount": "Unmasked", "capabilities": { "drop": ["ALL"] } });
        let containers = serde_json::json!([{ "name": "c", "image": "i", "securityContext": context }]);
        let spec = serde_json::json!({ "hostUsers": host_users, "containers": containers });
        let manifest = serde_json::json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "p" }, "spec": spec });
        let mut pod = client_view::from_json(model::Kind::Pod, &manifest).expect("a pod");
        client_view::accept(&mut pod, None);
        client_view::apply_defaults(&mut pod);
        let standard = Standard {
            level,
            version: Version::Minor(minor),
        };
        let violations = standard.evaluate(None, client_view::pod_spec(&pod).expect("a spec"));
        violations
            .map(|violations| violations.reasons())
            .unwrap_or_default()
    };
    let all = "procMount, runAsNonRoot != true, runAsUser=0";
    assert_eq!(reasons(false.into(), Level::Restricted, 35), "procMount");
    assert_eq!(reasons(false.into(), Level::Baseline, 35), "");
    assert_eq!(reasons(false.into(), Level::Restricted, 34), all);
    assert_eq!(reasons(Value::Null, Level::Restricted, 35), all);
    assert_eq!(reasons(Value::Null, Level::Baseline, 35), "procMount");
}
