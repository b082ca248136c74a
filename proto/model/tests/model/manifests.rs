//! Realistic manifests: supported ones are parsed, defaulted, validated and written back unchanged; in the others, every unsupported field
//! is reported.

use crate::helpers::{assert_single_error, pod};
use model::crd::Definitions;
use model::read::{Manifest, manifests};
use model::{default, object, validate, write};

fn read(name: &str, text: &str) -> Vec<Manifest> {
    manifests(name, text.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"))
}

const ACCEPTED: [(&str, &str); 12] = [
    ("web.yaml", include_str!("manifests/web.yaml")),
    ("hardened.yaml", include_str!("manifests/hardened.yaml")),
    ("tools.yaml", include_str!("manifests/tools.yaml")),
    ("list.json", include_str!("manifests/list.json")),
    ("flow.yaml", include_str!("manifests/flow.yaml")),
    ("anchors.yaml", include_str!("manifests/anchors.yaml")),
    ("secrets.yaml", include_str!("manifests/secrets.yaml")),
    ("services.yaml", include_str!("manifests/services.yaml")),
    ("jobs.yaml", include_str!("manifests/jobs.yaml")),
    ("daemons.yaml", include_str!("manifests/daemons.yaml")),
    ("lifecycle.yaml", include_str!("manifests/lifecycle.yaml")),
    ("exporter.yaml", include_str!("manifests/exporter.yaml")),
];

#[test]
fn supported_manifests_round_trip() {
    for (name, text) in ACCEPTED {
        for manifest in read(name, text) {
            let yaml = write::yaml(&manifest.object);
            let again = read("again.yaml", &yaml);
            assert_eq!(again.len(), 1, "{name}\n{yaml}");
            assert_eq!(again[0].object, manifest.object, "{name}\n{yaml}");

            let mut defaulted = manifest.object.clone();
            default::apply_defaults(&mut defaulted);
            assert_eq!(validate::object(&defaulted), [], "{name}");
            let yaml = write::yaml(&defaulted);
            assert_eq!(
                read("defaulted.yaml", &yaml)[0].object,
                defaulted,
                "{name}\n{yaml}"
            );
            assert_eq!(validate::update(&defaulted, &defaulted), []);
        }
    }
}

#[test]
fn every_unsupported_field_is_reported_with_its_line() {
    let text = include_str!("manifests/unsupported.yaml");
    let refusals = manifests("unsupported.yaml", text.as_bytes()).expect_err("it has unsupported fields");
    let refused: Vec<(u32, String)> = refusals
        .errors
        .iter()
        .map(|refusal| (refusal.line, refusal.to_string()))
        .collect();
    // A comment in the file marks each line that must be rejected.
    let marked: Vec<u32> = (1_u32..)
        .zip(text.lines())
        .filter(|(_, line)| line.contains("# refused"))
        .map(|(number, _)| number)
        .collect();
    let lines: Vec<u32> = refused.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, marked, "{refusals}");
    for (_, message) in refused {
        assert!(message.contains("not supported yet"), "{message}");
    }
}

#[test]
fn errors_suggest_an_equivalent_replacement() {
    for (container, spec, path, message) in [
        (
            "",
            ", volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t, audience: 'a b'}}]}}]",
            "volumes[0].projected.sources[0].serviceAccountToken.audience",
            "must be a name or URL",
        ),
        (
            "",
            ", hostUsers: false, volumes: [{name: v, nfs: {server: a, path: /a}}]",
            "volumes[0].nfs",
            "cannot be used with hostUsers: false",
        ),
        (
            ", lifecycle: {preStop: {tcpSocket: {port: 9000}}}",
            "",
            "containers[0].lifecycle.preStop.tcpSocket",
            "not supported yet: write exec, httpGet or sleep",
        ),
    ] {
        assert_single_error(&pod(container, spec), &format!("spec.{path}"), message);
    }
    assert_single_error(
        "{apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: a}}\n",
        "kind",
        "unknown kind `Certificate`; take this object out to apply the rest",
    );
}

#[test]
fn settings_without_effect_are_accepted() {
    for (container, spec) in [
        (
            ", resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]",
            "",
        ),
        (", restartPolicy: Always", ""),
        ("", ", hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet"),
        ("", ", os: {name: linux}"),
        (", restartPolicy: Never", ", restartPolicy: Never"),
    ] {
        assert_eq!(read("f.yaml", &pod(container, spec)).len(), 1);
    }
}

#[test]
fn pod_exported_from_kubernetes_is_accepted() {
    let stay = |key: &str| {
        format!(
            "{{effect: NoExecute, key: node.kubernetes.io/{key}, operator: Exists, tolerationSeconds: 300}}"
        )
    };
    let stay = format!("tolerations: [{}, {}]", stay("not-ready"), stay("unreachable"));
    let status = "{phase: Running, containerStatuses: [{name: c, resources: {requests: {cpu: 1}}, user: {linux: {uid: 0}}, volumeMounts: [{name: v, mountPath: /v, recursiveReadOnly: Disabled}]}]}";
    let exported = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{name: c, image: i}}], {stay}}}, status: {status}}}\n"
    );
    assert_eq!(read("f.yaml", &exported).len(), 1);
    let token = "{serviceAccountToken: {expirationSeconds: 3607, path: token}}";
    let ca = "{configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}}";
    let namespace = "{downwardAPI: {items: [{path: namespace, fieldRef: {apiVersion: v1, fieldPath: metadata.namespace}}]}}";
    let its_own = pod(
        ", volumeMounts: [{name: kube-api-access-x7k2p, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}]",
        &format!(
            ", volumes: [{{name: kube-api-access-x7k2p, projected: {{defaultMode: 420, sources: [{token}, {ca}, {namespace}]}}}}]"
        ),
    );
    let mut object = read("f.yaml", &its_own).remove(0).object;
    default::apply_defaults(&mut object);
    assert_eq!(validate::object(&object), []);
}

#[test]
fn output_has_kubernetes_order_and_zeros() {
    let text = "apiVersion: v1\nkind: Pod\nstatus: {containerStatuses: [{name: c, state: {terminated: {exitCode: 0, startedAt: \"2026-01-31T10:00:00Z\"}}}]}\nspec: {containers: [{image: i, name: c}]}\nmetadata: {labels: {b: \"1\", a: \"on\"}, name: p}\n";
    let manifest = &read("f.yaml", text)[0];
    let expected = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: p\n  labels:\n    a: \"on\"\n    b: \"1\"\nspec:\n  containers:\n";
    let yaml = write::yaml(&manifest.object);
    assert!(yaml.starts_with(expected), "{yaml}");
    let status = &write::json(&manifest.object)["status"]["containerStatuses"][0];
    assert_eq!(status["restartCount"], 0);
    assert_eq!(status["ready"], false);
    assert_eq!(status["state"]["terminated"]["exitCode"], 0);
    assert_eq!(status["state"]["terminated"]["startedAt"], "2026-01-31T10:00:00Z");
}

#[test]
fn pod_update_may_change_images_but_not_args() {
    let make = |image: &str, extra: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: p}}\nspec: {{containers: [{{name: c, image: {image}{extra}}}]}}\n"
        );
        let mut object = read("f.yaml", &text).remove(0).object;
        default::apply_defaults(&mut object);
        object
    };
    let old = make("a:1", "");
    assert_eq!(validate::update(&old, &make("a:2", "")), []);
    // A defaulted pull policy follows the image, but an explicit one may not change.
    assert_eq!(validate::update(&make("a", ""), &make("a:2", "")), []);
    let errors = validate::update(&make("a", ""), &make("a:2", ", imagePullPolicy: Never"));
    assert_eq!(errors.len(), 1);
    assert_eq!(errors[0].path, "spec.containers[0].imagePullPolicy");
    let errors = validate::update(&old, &make("a:2", ", args: [x]"));
    assert_eq!(errors.len(), 1);
    assert_eq!(errors[0].path, "spec.containers[0].args");
    assert_eq!(object::key(&old).name, "p");
}

#[test]
fn nested_misspellings_get_suggestions() {
    for (spec, path, message) in [
        (
            "tolerations: [{key: a, operatro: Exists}]",
            "tolerations[0].operatro",
            "unknown field; did you mean `operator`?",
        ),
        (
            "tolerations: [{key: a}, {key: b, operator: Exits}]",
            "tolerations[1].operator",
            "must be Equal or Exists, is `Exits`; did you mean `Exists`?",
        ),
        (
            "os: {nmae: linux}",
            "os.nmae",
            "unknown field; did you mean `name`?",
        ),
        (
            "dnsPolicy: ClusterFrist",
            "dnsPolicy",
            "must be ClusterFirst, ClusterFirstWithHostNet, Default or None, is `ClusterFrist`; did you mean `ClusterFirst`?",
        ),
    ] {
        assert_single_error(&pod("", &format!(", {spec}")), &format!("spec.{path}"), message);
    }
    let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  containers: [{name: a, image: b}]\n  tolerations:\n  - key: a\n    operatro: Exists\n";
    let refused = manifests("f.yaml", text.as_bytes()).unwrap_err().to_string();
    assert_eq!(
        refused,
        "f.yaml:8:5: spec.tolerations[0].operatro: unknown field; did you mean `operator`?"
    );
}

#[test]
fn unsupported_kinds_can_be_skipped() {
    let text = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n---\n\
        {apiVersion: example.com/v1, kind: Widget, metadata: {name: w}}\n---\n\
        {apiVersion: policy/v1beta1, kind: PodSecurityPolicy, metadata: {name: v}}\n";
    let (known, left_out) =
        model::read::supported_manifests("f.yaml", text.as_bytes(), &Definitions::default()).unwrap();
    assert_eq!(known.len(), 1);
    let report = left_out.to_string();
    let lines: Vec<&str> = report.lines().collect();
    assert_eq!(lines.len(), 2, "{report}");
    assert!(
        lines[0].starts_with("f.yaml:3:") && lines[0].contains("`Widget`"),
        "{report}"
    );
    assert!(lines[1].starts_with("f.yaml:5:"), "{report}");
    // Errors in the other objects are still reported.
    let wrong = format!("{text}---\n{{apiVersion: v1, kind: Namespace, metadata: {{nam: a}}}}\n");
    let refusals =
        model::read::supported_manifests("f.yaml", wrong.as_bytes(), &Definitions::default()).unwrap_err();
    assert!(refusals.to_string().contains("metadata.nam"), "{refusals}");
}

/// Legacy storage settings from charts and from manifests for other provisioners.
#[test]
fn legacy_storage_settings_keep_their_meaning() {
    let text = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, annotations: {volume.beta.kubernetes.io/storage-class: standard}}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}, limits: {storage: 1Gi}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast}
provisioner: k8s.io/minikube-hostpath
parameters: {type: pd-ssd}
";
    let read = manifests("f.yaml", text.as_bytes()).unwrap();
    let mut object = read[0].object.clone();
    default::apply_defaults(&mut object);
    let claim: proto::v1::PersistentVolumeClaim = object::into(object).unwrap();
    assert_eq!(
        claim.spec.unwrap().storage_class_name.as_deref(),
        Some("standard")
    );
    let others = text.replace("k8s.io/minikube-hostpath", "bulkhead.io/local");
    let refusals = manifests("f.yaml", others.as_bytes()).unwrap_err();
    assert!(
        refusals
            .to_string()
            .contains("parameters: `type` is not a parameter of bulkhead.io/local"),
        "{refusals}"
    );
}

/// Helm charts render unset fields as null.
#[test]
fn field_with_only_empty_children_is_empty() {
    let text = pod(
        ", lifecycle: {preStop: null}",
        ", affinity: {nodeAffinity: null, podAffinity: null, podAntiAffinity: }, dnsConfig: {options: []}",
    );
    let read = manifests("f.yaml", text.as_bytes()).unwrap().remove(0);
    assert!(
        read.empty.contains(&"spec.affinity".to_owned()),
        "{:?}",
        read.empty
    );
    assert_eq!(
        model::apply::merge::invalid_empty_paths(&read.object, &read.empty),
        Vec::<&str>::new()
    );
}

#[test]
fn storage_class_may_switch_between_provisioner_aliases() {
    let class = |provisioner: &str| {
        let text = format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: local-path}}, \
             provisioner: {provisioner}, volumeBindingMode: WaitForFirstConsumer}}"
        );
        let mut object = manifests("f.yaml", text.as_bytes()).unwrap().remove(0).object;
        default::apply_defaults(&mut object);
        object
    };
    let own = class("bulkhead.io/local");
    assert_eq!(validate::update(&own, &class("rancher.io/local-path")), []);
    assert_eq!(
        validate::update(&own, &class("kubernetes.io/no-provisioner")).len(),
        1
    );
}
