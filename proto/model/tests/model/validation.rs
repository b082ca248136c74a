//! Validation of manifests that parse. Each row violates one rule and must produce exactly one error.

mod containers;
mod valid_in_kubernetes;

use crate::helpers::{assert_single_error, pod};
use containers::INVALID_CONTAINERS;

fn deployment(spec: &str, pod: &str, image: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: d}}, spec: {{selector: {{matchLabels: {{a: b}}}}, template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: {image}}}]{pod}}}}}{spec}}}}}\n"
    )
}

/// Each case has pod spec fields and the only expected error: its path relative to the spec, and the start of its message.
const INVALID_POD_SPECS: &[(&str, &str, &str)] = &[
    (
        "restartPolicy: Onfailure",
        "restartPolicy",
        "must be Always, OnFailure or Never, is `Onfailure`; did you mean `OnFailure`?",
    ),
    ("hostname: a.b", "hostname", "`a.b` is not a DNS-1123 label"),
    ("subdomain: a.b", "subdomain", "`a.b` is not a DNS-1123 label"),
    (
        "hostAliases: [{ip: a, hostnames: [b]}]",
        "hostAliases[0].ip",
        "`a` is not an IP address",
    ),
    (
        "hostAliases: [{ip: 192.0.2.1, hostnames: [\"b c\"]}]",
        "hostAliases[0].hostnames[0]",
        "`b c` is not a DNS-1123 name",
    ),
    (
        "dnsPolicy: None",
        "dnsConfig.nameservers",
        "at least one is required with dnsPolicy: None",
    ),
    (
        "dnsConfig: {nameservers: [192.0.2.1, '::1', 192.0.2.3, 192.0.2.4]}",
        "dnsConfig.nameservers[3]",
        "is one too many: 4 resolvers, at most 3 are possible",
    ),
    (
        "dnsConfig: {nameservers: [dns.example]}",
        "dnsConfig.nameservers[0]",
        "`dns.example` is not an IP address",
    ),
    (
        "dnsConfig: {searches: [a_b.example., \"c\\nd\"]}",
        "dnsConfig.searches[1]",
        "`c\\nd` is not a DNS-1123 name",
    ),
    (
        "dnsConfig: {options: [{name: ndots, value: '2'}, {name: \"a\\nnameserver\"}]}",
        "dnsConfig.options[1].name",
        "must be one word",
    ),
    (
        "activeDeadlineSeconds: 0",
        "activeDeadlineSeconds",
        "must be at least 1, is 0",
    ),
    (
        "hostUsers: false, securityContext: {runAsUser: 70000}",
        "securityContext.runAsUser",
        "70000 is outside of the pod's user namespace",
    ),
    (
        "nodeSelector: {disk: \"a b\"}",
        "nodeSelector[disk]",
        "`a b` may have letters",
    ),
    (
        "hostUsers: false, hostNetwork: true",
        "hostUsers",
        "must not be false with hostNetwork: true",
    ),
    (
        "hostPID: true, shareProcessNamespace: true",
        "shareProcessNamespace",
        "must not be true with hostPID: true",
    ),
    (
        "initContainers: [{name: c, image: i}]",
        "containers[0].name",
        "`c` is the name of spec.initContainers[0] too",
    ),
    (
        "initContainers: [{name: d, image: i, readinessProbe: {tcpSocket: {port: 1}}}]",
        "initContainers[0].readinessProbe",
        "an init container has no probes",
    ),
    (
        "initContainers: [{name: d, image: i, lifecycle: {preStop: {sleep: {seconds: 1}}}}]",
        "initContainers[0].lifecycle",
        "an init container has no hooks",
    ),
    (
        "initContainers: [{name: d, image: i, restartPolicy: Always, ports: [{containerPort: 80, hostPort: 80}, {containerPort: 81, hostPort: 80}]}]",
        "initContainers[0].ports[1].hostPort",
        "80/TCP is taken by spec.initContainers[0].ports[0].hostPort",
    ),
    (
        "initContainers: [{name: d, image: I}]",
        "initContainers[0].image",
        "`I` is not a repository name; upper case is not allowed",
    ),
    (
        "initContainers: [{name: d}]",
        "initContainers[0].image",
        "is required",
    ),
    (
        "volumes: [{name: v, emptyDir: {}, hostPath: {path: /a}}]",
        "volumes[0]",
        "emptyDir and hostPath exclude each other",
    ),
    (
        "volumes: [{name: v}, {name: v}]",
        "volumes[1].name",
        "`v` is the name of another volume too",
    ),
    (
        "volumes: [{name: v, hostPath: {path: a}}]",
        "volumes[0].hostPath.path",
        "must be an absolute path of the node",
    ),
    (
        "volumes: [{name: v, hostPath: {path: /a/../b}}]",
        "volumes[0].hostPath.path",
        "must not have `..`",
    ),
    (
        "volumes: [{name: v, hostPath: {path: /a, type: Dir}}]",
        "volumes[0].hostPath.type",
        "must be DirectoryOrCreate",
    ),
    (
        "volumes: [{name: v, emptyDir: {medium: memory}}]",
        "volumes[0].emptyDir.medium",
        "must be Memory, HugePages, HugePages-2Mi, HugePages-1Gi, HugePages-64Ki, HugePages-32Mi, HugePages-512Mi or HugePages-16Gi, is `memory`; did you mean `Memory`?",
    ),
    (
        "volumes: [{name: v, configMap: {name: m, defaultMode: 644}}]",
        "volumes[0].configMap.defaultMode",
        "must be from 0 to 0777",
    ),
    (
        "volumes: [{name: v, configMap: {}}]",
        "volumes[0].configMap.name",
        "is required",
    ),
    (
        "volumes: [{name: v, configMap: {name: m, items: [{key: a, path: ../a}]}}]",
        "volumes[0].configMap.items[0].path",
        "must be a relative path without `..`",
    ),
    (
        "securityContext: {sysctls: [{name: kernel.shmmax, value: \"1\"}]}",
        "securityContext.sysctls[0].name",
        "not supported yet",
    ),
    (
        "securityContext: {fsGroupChangePolicy: Never}",
        "securityContext.fsGroupChangePolicy",
        "must be Always or OnRootMismatch",
    ),
    (
        "securityContext: {supplementalGroups: [4000000000]}",
        "securityContext.supplementalGroups[0]",
        "must be from 0 to 2147483647",
    ),
];

/// The same for the fields of a Deployment's spec.
const INVALID_DEPLOYMENTS: &[(&str, &str, &str)] = &[
    ("replicas: -1", "replicas", "must be at least 0, is -1"),
    (
        "strategy: {type: Rolling}",
        "strategy.type",
        "must be RollingUpdate or Recreate",
    ),
    (
        "strategy: {type: Recreate, rollingUpdate: {maxSurge: 1}}",
        "strategy.rollingUpdate",
        "is for type: RollingUpdate only",
    ),
    (
        "strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 0%}}",
        "strategy.rollingUpdate.maxUnavailable",
        "must not be 0 with maxSurge: 0",
    ),
    (
        "strategy: {rollingUpdate: {maxUnavailable: 101%}}",
        "strategy.rollingUpdate.maxUnavailable",
        "must not be more than 100%",
    ),
    (
        "strategy: {rollingUpdate: {maxSurge: half}}",
        "strategy.rollingUpdate.maxSurge",
        "must be a number or a percentage such as 25%",
    ),
    (
        "minReadySeconds: 10, progressDeadlineSeconds: 10",
        "progressDeadlineSeconds",
        "must be more than minReadySeconds (10)",
    ),
];

#[test]
fn each_invalid_container_yields_exactly_its_error() {
    for (fields, path, message) in INVALID_CONTAINERS {
        assert_single_error(
            &pod(&format!(", {fields}"), ""),
            &format!("spec.containers[0].{path}"),
            message,
        );
    }
}

#[test]
fn each_invalid_pod_spec_yields_exactly_its_error() {
    for (fields, path, message) in INVALID_POD_SPECS {
        assert_single_error(&pod("", &format!(", {fields}")), &format!("spec.{path}"), message);
    }
}

#[test]
fn each_invalid_deployment_yields_exactly_its_error() {
    for (fields, path, message) in INVALID_DEPLOYMENTS {
        assert_single_error(
            &deployment(&format!(", {fields}"), "", "i"),
            &format!("spec.{path}"),
            message,
        );
    }
    assert_single_error(
        &deployment("", ", restartPolicy: Never", "i"),
        "spec.template.spec.restartPolicy",
        "must be Always here",
    );
    assert_single_error(
        &deployment("", ", activeDeadlineSeconds: 60", "i"),
        "spec.template.spec.activeDeadlineSeconds",
        "is for pods and Jobs",
    );
    assert_single_error(
        &deployment("", "", "I"),
        "spec.template.spec.containers[0].image",
        "`I` is not a repository name",
    );
    let other = deployment("", "", "i").replace("labels: {a: b}", "labels: {a: c}");
    assert_single_error(
        &other,
        "spec.template.metadata.labels",
        "do not match the selector `a=b`",
    );
    let all = deployment("", "", "i").replace("{matchLabels: {a: b}}", "{}");
    assert_single_error(&all, "spec.selector", "must not be empty");
}

#[test]
fn duplicate_or_invalid_mounts_are_rejected() {
    let with = |mounts: &str| pod(&format!(", volumeMounts: [{mounts}]"), ", volumes: [{name: v}]");
    for (mounts, path, message) in [
        (
            "{name: v, mountPath: /a}, {name: v, mountPath: /a}",
            "[1].mountPath",
            "`/a` is mounted twice",
        ),
        (
            "{name: v, mountPath: /a/../b}",
            "[0].mountPath",
            "must not have `..`",
        ),
        ("{name: v, mountPath: /}", "[0].mountPath", "must not be the root"),
        (
            "{name: v, mountPath: /a, subPath: ../b}",
            "[0].subPath",
            "must be a relative path without `..`",
        ),
        (
            "{name: v, mountPath: /a, subPathExpr: /$(A)}",
            "[0].subPathExpr",
            "must be a relative path without `..`",
        ),
        (
            "{name: v, mountPath: /a, subPath: a, subPathExpr: $(A)}",
            "[0].subPathExpr",
            "cannot be combined with subPath",
        ),
        (
            "{name: v, mountPath: /a, mountPropagation: Bidirectional}",
            "[0].mountPropagation",
            "Bidirectional is for privileged containers",
        ),
        (
            "{name: v, mountPath: /a, recursiveReadOnly: Enabled}",
            "[0].recursiveReadOnly",
            "needs readOnly: true",
        ),
    ] {
        assert_single_error(
            &with(mounts),
            &format!("spec.containers[0].volumeMounts{path}"),
            message,
        );
    }
}

#[test]
fn invalid_metadata_is_rejected() {
    let map = |meta: &str, data: &str| {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{{meta}}}, {data}}}\n")
    };
    for (meta, data, path, message) in [
        ("labels: {}", "data: {}", "metadata.name", "is required"),
        (
            "name: a, namespace: A",
            "data: {}",
            "metadata.namespace",
            "`A` is not a DNS-1123 label",
        ),
        (
            "name: a, labels: {a/b/c: d}",
            "data: {}",
            "metadata.labels[a/b/c]",
            "`b/c` may have letters",
        ),
        (
            "name: a, annotations: {\"a b\": d}",
            "data: {}",
            "metadata.annotations[a b]",
            "`a b` may have letters",
        ),
        ("name: a", "data: {a/b: c}", "data[a/b]", "`a/b` may have letters"),
        (
            "name: a",
            "data: {a: c}, binaryData: {a: YQ==}",
            "binaryData[a]",
            "the same key is in data",
        ),
        (
            "name: a",
            "binaryData: {a: \"%\"}",
            "binaryData[a]",
            "must be base64, has `%`; plain text goes into data",
        ),
        (
            "name: a, creationTimestamp: yesterday",
            "data: {}",
            "metadata.creationTimestamp",
            "must be a time such as",
        ),
        (
            "name: a, generation: 1.5",
            "data: {}",
            "metadata.generation",
            "must be a whole number",
        ),
    ] {
        assert_single_error(&map(meta, data), path, message);
    }
    let slow = pod("", "").replace(
        "name: p",
        "name: p, annotations: {kubernetes.io/egress-bandwidth: 10}",
    );
    assert_single_error(
        &slow,
        "metadata.annotations[kubernetes.io/egress-bandwidth]",
        "must be a string, is a number",
    );
    let armored = pod("", "").replace(
        "name: p",
        "name: p, annotations: {container.apparmor.security.beta.kubernetes.io/c: localhost/a}",
    );
    assert_single_error(
        &armored,
        "metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]",
        "not supported yet: write securityContext.appArmorProfile",
    );
    let filtered = |value: &str| {
        let annotation =
            format!("name: p, annotations: {{seccomp.security.alpha.kubernetes.io/pod: {value}}}");
        pod("", "").replace("name: p", &annotation)
    };
    assert_single_error(
        &filtered("localhost/a.json"),
        "metadata.annotations[seccomp.security.alpha.kubernetes.io/pod]",
        "not supported yet: write securityContext.seccompProfile",
    );
    assert!(model::read::manifests("f.yaml", filtered("runtime/default").as_bytes()).is_ok());
    let owner = "{apiVersion: v1, kind: Node, name: o, uid: u, controller: true}";
    assert_single_error(
        &map(
            &format!("name: a, ownerReferences: [{owner}, {owner}]"),
            "data: {}",
        ),
        "metadata.ownerReferences[1].controller",
        "only one owner can be the controller",
    );
    let slow = slow.replace("bandwidth: 10", "bandwidth: \"10\"");
    assert_single_error(
        &slow,
        "metadata.annotations[kubernetes.io/egress-bandwidth]",
        "must be from 1k to 1P",
    );
}

#[test]
fn pod_security_labels_are_validated() {
    let labelled = |label: &str| {
        format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: a, labels: {{pod-security.kubernetes.io/{label}}}}}}}\n"
        )
    };
    assert_single_error(
        &labelled("enforce: strict"),
        "metadata.labels[pod-security.kubernetes.io/enforce]",
        "Invalid value: \"strict\": must be one of privileged, baseline, restricted",
    );
    assert_single_error(
        &labelled("warn-version: v1.05"),
        "metadata.labels[pod-security.kubernetes.io/warn-version]",
        "Invalid value: \"v1.05\": must be \"latest\" or \"v1.x\"",
    );
    for label in ["enforce: restricted", "warn: baseline", "audit-version: v1.30"] {
        assert!(
            model::read::manifests("f.yaml", labelled(label).as_bytes()).is_ok(),
            "{label}"
        );
    }
}

#[test]
fn apparmor_annotation_cannot_be_added_changed_or_removed() {
    let key = "container.apparmor.security.beta.kubernetes.io/c";
    let pods = [
        String::new(),
        format!("{key}: unconfined"),
        format!("{key}: runtime/default"),
    ]
    .map(|annotation| {
        let text = pod("", "").replace("name: p", &format!("name: p, annotations: {{{annotation}}}"));
        model::read::manifests("f.yaml", text.as_bytes())
            .unwrap()
            .remove(0)
            .object
    });
    for old in &pods {
        for new in &pods {
            let errors = model::validate::update(old, new);
            assert_eq!(errors.len(), usize::from(old != new), "{errors:?}");
        }
    }
}
