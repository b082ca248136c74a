//! A pod that no node could run is rejected at the first excess item, with the limit in the message. A pod at the limit is
//! accepted.

use crate::helpers::{assert_single_error, pod};
use model::read::manifests;
use model::validate::{self, limits};
use model::{Kind, default, object};
use proto::v1::{ConfigMap, Container, Pod};

fn assert_accepted(text: &str) {
    if let Err(refusals) = manifests("f.yaml", text.as_bytes()) {
        panic!("{refusals}");
    }
}

/// Joins `count` items, each generated from its index.
fn join_generated(count: usize, one: impl Fn(usize) -> String) -> String {
    (0..count).map(one).collect::<Vec<_>>().join(", ")
}

fn containers(init: usize, main: usize) -> String {
    let list =
        |prefix: char, count| join_generated(count, |number| format!("{{name: {prefix}{number}, image: i}}"));
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{initContainers: [{}], containers: [{}]}}}}\n",
        list('i', init),
        list('m', main)
    )
}

#[test]
fn container_count_is_limited_to_the_monitor_capacity() {
    assert_accepted(&containers(0, 128));
    assert_accepted(&containers(28, 100));
    for (init, main, path) in [
        (0, 129, "spec.containers[128]"),
        (0, 5000, "spec.containers[128]"),
        (28, 101, "spec.containers[100]"),
        (200, 1, "spec.initContainers[128]"),
    ] {
        let message = format!(
            "is one too many: the pod has {} containers with its init containers, and a node runs at most 128",
            init + main
        );
        assert_single_error(&containers(init, main), path, &message);
    }
}

#[test]
fn args_and_env_are_limited_as_by_execve() {
    let long = |bytes: usize| "x".repeat(bytes);
    assert_accepted(&pod(&format!(", args: [{}]", long(limits::STRING_BYTES_MAX)), ""));
    for (field, path) in [
        (format!("args: [a, {}]", long(131_072)), "args[1]"),
        (
            format!("env: [{{name: A, value: {}}}]", long(131_070)),
            "env[0].value",
        ),
        (
            format!("livenessProbe: {{exec: {{command: [{}]}}}}", long(131_072)),
            "livenessProbe.exec.command[0]",
        ),
    ] {
        let message = "has 131072 bytes, and Linux takes at most 131071";
        assert_single_error(
            &pod(&format!(", {field}"), ""),
            &format!("spec.containers[0].{path}"),
            message,
        );
    }
    let mut object = manifests("f.yaml", pod("", "").as_bytes())
        .unwrap()
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    let mut many: Pod = object::into(object).unwrap();
    many.spec.as_mut().unwrap().containers[0].args = vec![String::new(); 250_000];
    let refused = validate::object(&object::from(many));
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert_eq!(refused[0].path, "spec.containers[0].args[233016]");
    assert!(
        refused[0]
            .message
            .starts_with("is one too many: Linux takes 2097152 bytes")
    );
}

#[test]
fn paths_must_fit_file_system_limits() {
    let name = "n".repeat(256);
    let long = "/n".repeat(2048);
    let mounted = |mount: &str| {
        pod(
            &format!(", volumeMounts: [{{name: v, {mount}}}]"),
            ", volumes: [{name: v}]",
        )
    };
    let volume = |source: &str| pod("", &format!(", volumes: [{{name: v, {source}}}]"));
    let container = "spec.containers[0]";
    for (text, path, message) in [
        (
            pod(&format!(", workingDir: /{name}"), ""),
            format!("{container}.workingDir"),
            "has 256 bytes",
        ),
        (
            mounted(&format!("mountPath: /{name}")),
            format!("{container}.volumeMounts[0].mountPath"),
            "has 256 bytes",
        ),
        (
            mounted(&format!("mountPath: {}", "/n".repeat(129))),
            format!("{container}.volumeMounts[0].mountPath"),
            "is 129 directories deep",
        ),
        (
            mounted(&format!("mountPath: /a, subPath: {name}")),
            format!("{container}.volumeMounts[0].subPath"),
            "has 256 bytes",
        ),
        (
            volume(&format!("hostPath: {{path: {long}}}")),
            "spec.volumes[0].hostPath.path".to_owned(),
            "has 4096 bytes; at most 4095",
        ),
        (
            volume(&format!(
                "configMap: {{name: m, items: [{{key: a, path: {name}}}]}}"
            )),
            "spec.volumes[0].configMap.items[0].path".to_owned(),
            "has 256 bytes",
        ),
        (
            mounted("mountPath: \"/a\\0b\""),
            format!("{container}.volumeMounts[0].mountPath"),
            "must not have a NUL",
        ),
    ] {
        let refused = manifests("f.yaml", text.as_bytes()).unwrap_err().errors;
        assert_eq!(refused.len(), 1, "{refused:#?}");
        assert_eq!(refused[0].path, path);
        assert!(refused[0].message.contains(message), "{}", refused[0]);
    }
    let namespace = "s".repeat(63);
    let named = |length: usize| {
        let meta = format!("name: {}, namespace: {namespace}", "p".repeat(length));
        pod("", "").replace("name: p", &meta)
    };
    assert_accepted(&named(154));
    assert_single_error(
        &named(155),
        "metadata.name",
        "has 218 characters with its namespace; at most 217",
    );
}

#[test]
fn volume_mount_and_probe_counts_are_limited() {
    let volumes = |count| join_generated(count, |number| format!("{{name: v{number}}}"));
    let mounts = |count| join_generated(count, |number| format!("{{name: v0, mountPath: /m{number}}}"));
    let probes = |count| {
        let one =
            |number| format!("{{name: c{number}, image: i, livenessProbe: {{exec: {{command: [a]}}}}}}");
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{}]}}}}\n",
            join_generated(count, one)
        )
    };
    let mounted = |count| {
        pod(
            &format!(", volumeMounts: [{}]", mounts(count)),
            ", volumes: [{name: v0}]",
        )
    };
    assert_accepted(&pod("", &format!(", volumes: [{}]", volumes(800))));
    assert_accepted(&mounted(960));
    assert_accepted(&probes(48));
    for (text, path, message) in [
        (
            pod("", &format!(", volumes: [{}]", volumes(801))),
            "spec.volumes[800]",
            "is one too many: 801 volumes",
        ),
        (
            mounted(961),
            "spec.containers[0].volumeMounts[960]",
            "is one too many: 961 mounts",
        ),
        (
            probes(49),
            "spec.containers[48].livenessProbe.exec",
            "is one too many: a pod can have 48",
        ),
    ] {
        assert_single_error(&text, path, message);
    }
}

#[test]
fn implausible_cpu_and_sysctl_values_are_rejected() {
    let sysctl = |name: &str, value: &str| {
        pod(
            "",
            &format!(", securityContext: {{sysctls: [{{name: {name}, value: \"{value}\"}}]}}"),
        )
    };
    assert_single_error(
        &pod(", resources: {limits: {cpu: 500M}}", ""),
        "spec.containers[0].resources.limits[cpu]",
        "`500M` is more CPUs than any machine has; did you mean `500m`?",
    );
    for (name, good, bad) in [
        ("net.ipv4.ip_local_port_range", "1024 65535", "1024-65535"),
        ("net.ipv4.ip_local_reserved_ports", "80,8000-8010", "80 81"),
        ("kernel.shm_rmid_forced", "1", "yes"),
        ("net.ipv4.tcp_rmem", "4096\\t131072\\t6291456", "1 2 3 4"),
    ] {
        assert_accepted(&sysctl(name, good));
        assert_single_error(
            &sysctl(name, bad),
            "spec.securityContext.sysctls[0].value",
            "must be ",
        );
    }
}

#[test]
fn object_size_is_limited() {
    let map = |data: &str| {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: m}}, data: {{{data}}}}}\n")
    };
    assert_accepted(&map(&format!("a: {}", "x".repeat(1_000_000))));
    assert_single_error(
        &map(&format!("a: {}", "x".repeat((1 << 20) - 10))),
        "",
        "the object has 10486",
    );
    let keys = ConfigMap {
        data: (0..30_000)
            .map(|number| (format!("k{number}"), "x".to_owned()))
            .collect(),
        ..object::into(object::with_key(Kind::ConfigMap, "default", "m")).unwrap()
    };
    let refused = validate::object(&object::from(keys));
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert!(
        refused[0]
            .message
            .starts_with("has 30000 keys, too many to record")
    );
}

#[test]
fn object_stored_under_older_rules_can_be_updated() {
    let mut before = manifests("f.yaml", containers(0, 1).as_bytes())
        .unwrap()
        .remove(0)
        .object;
    default::apply_defaults(&mut before);
    let mut pod: Pod = object::into(before).unwrap();
    let spec = pod.spec.as_mut().unwrap();
    let first = spec.containers[0].clone();
    let more = (1..200).map(|number| Container {
        name: format!("m{number}"),
        ..first.clone()
    });
    spec.containers.extend(more);
    let stored = object::from(pod);
    assert_eq!(validate::object(&stored).len(), 1);
    let mut labelled = stored.clone();
    object::meta_mut(&mut labelled)
        .labels
        .insert("a".to_owned(), "b".to_owned());
    assert_eq!(validate::new_errors(&stored, &labelled), []);
    let yaml = model::write::yaml(&labelled);
    assert!(manifests("f.yaml", yaml.as_bytes()).is_err());
    assert!(model::read::edited_manifests("f.yaml", yaml.as_bytes(), &stored).is_ok());
    object::meta_mut(&mut labelled)
        .labels
        .insert("a".to_owned(), "b c".to_owned());
    assert_eq!(
        validate::new_errors(&stored, &labelled).len(),
        1,
        "a new error is reported"
    );
}
