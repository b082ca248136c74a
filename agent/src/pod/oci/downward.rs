//! The Downward API (Kubernetes, "Downward API"): a pod's metadata fields, and the requests and limits of its containers. Pure.

use std::collections::BTreeMap;

use model::pod_spec::huge_pages::PageSize;
use model::quantity::{self, Amount};
use proto::v1::{ObjectMeta, Pod, PodSpec, ResourceFieldSelector};

use crate::node_status::ResourceAmounts;
use crate::pod::volume::projected;

/// Returns a metadata field as a string, or `None` for any other path.
pub(crate) fn field_value(meta: &ObjectMeta, path: &str) -> Option<String> {
    let one = |map: &BTreeMap<String, String>, prefix: &str| {
        let key = path.strip_prefix(prefix)?.strip_suffix("']")?;
        Some(map.get(key).cloned().unwrap_or_default())
    };
    match path {
        "metadata.name" => Some(meta.name.clone()),
        "metadata.namespace" => Some(meta.namespace.clone()),
        "metadata.uid" => Some(meta.uid.clone()),
        "metadata.labels" => Some(format_map(&meta.labels)),
        "metadata.annotations" => Some(format_map(&meta.annotations)),
        _ => one(&meta.labels, "metadata.labels['")
            .or_else(|| one(&meta.annotations, "metadata.annotations['")),
    }
}

/// Formats a map as `KEY="VALUE"` lines with Go's escapes (Kubernetes, pkg/fieldpath, `FormatMap`).
fn format_map(map: &BTreeMap<String, String>) -> String {
    let lines = map
        .iter()
        .map(|(key, value)| format!("{key}={}", quote_like_go(value)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Quotes a string like Go's `%q`.
fn quote_like_go(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            '\x07' => quoted.push_str("\\a"),
            '\x08' => quoted.push_str("\\b"),
            '\x0b' => quoted.push_str("\\v"),
            '\x0c' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\0'..='\x7f' if char.is_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(char))),
            _ if char.is_control() => quoted.push_str(&format!("\\u{:04x}", u32::from(char))),
            _ => quoted.push(char),
        }
    }
    quoted.push('"');
    quoted
}

/// Returns a container's request or limit, divided by the divisor and rounded up. A missing limit defaults to the node's allocatable
/// amount. `own` is the container to use if the selector names none. Returns `None` for an unknown container or an invalid quantity, which
/// validation has already rejected.
pub(crate) fn resource_value(
    spec: &PodSpec,
    own: &str,
    from: &ResourceFieldSelector,
    allocatable: ResourceAmounts,
) -> Option<String> {
    let name = match from.container_name.as_str() {
        "" => own,
        name => name,
    };
    let mut containers = spec.init_containers.iter().chain(&spec.containers);
    let container = containers.find(|container| container.name == name)?;
    let (whose, resource) = from.resource.split_once('.')?;
    let (units, all): (fn(Amount) -> i64, i64) = match resource {
        "cpu" => (Amount::cpu_millis, allocatable.cpu_millis),
        "memory" => (Amount::bytes, allocatable.memory_bytes),
        "ephemeral-storage" => (Amount::bytes, allocatable.disk_bytes),
        pages => PageSize::from_resource(pages).map(|_| (Amount::bytes as _, 0))?,
    };
    let written = container.resources.as_ref().and_then(|resources| match whose {
        "limits" => resources.limits.get(resource),
        _ => resources.requests.get(resource),
    });
    let amount = written.map_or(Some(0), |written| {
        Some(units(quantity::from_proto(written).ok()?))
    })?;
    let amount = match amount {
        0 if whose == "limits" => all,
        amount => amount,
    };
    let one = if resource == "cpu" { 1000 } else { 1 };
    let divisor = from
        .divisor
        .as_ref()
        .and_then(|divisor| quantity::from_proto(divisor).ok());
    // Kubernetes serializes an unset divisor as `"0"`.
    let divisor = divisor.map(units).filter(|divisor| *divisor > 0).unwrap_or(one);
    let rounded = amount / divisor + i64::from(amount % divisor > 0);
    Some(rounded.to_string())
}

/// Returns the current values of all fields that the pod's volumes expose. The volumes are updated when these change.
pub(crate) fn exposed_fields(pod: &Pod) -> Vec<String> {
    let none = ObjectMeta::default();
    let meta = pod.metadata.as_ref().unwrap_or(&none);
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let fields = volumes.flat_map(projected::field_paths);
    fields.filter_map(|path| field_value(meta, path)).collect()
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, Quantity, ResourceRequirements};

    use super::*;

    #[test]
    fn labels_are_formatted_with_go_escapes() {
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let meta = ObjectMeta {
            name: "log-1".to_owned(),
            labels: [label("b", "2"), label("a", "1")].into(),
            annotations: [label("n", "a \"b\"\\\n\t\x01\u{85}é")].into(),
            ..ObjectMeta::default()
        };
        for (path, text) in [
            ("metadata.name", Some("log-1")),
            ("metadata.labels", Some("a=\"1\"\nb=\"2\"")),
            (
                "metadata.annotations",
                Some("n=\"a \\\"b\\\"\\\\\\n\\t\\x01\\u0085é\""),
            ),
            ("metadata.labels['b']", Some("2")),
            ("metadata.labels['c']", Some("")),
            ("metadata.annotations['n']", Some("a \"b\"\\\n\t\x01\u{85}é")),
            ("status.podIP", None),
        ] {
            assert_eq!(field_value(&meta, path).as_deref(), text, "{path}");
        }
    }

    #[test]
    fn resources_round_up_and_limits_default_to_allocatable() {
        let quantity = |text: &str| Quantity {
            text: text.to_owned(),
        };
        let amounts = |cpu, memory| {
            let all = [("cpu", cpu), ("memory", memory)];
            all.map(|(name, text)| (name.to_owned(), quantity(text))).into()
        };
        let limited = Container {
            name: "limited".to_owned(),
            resources: Some(ResourceRequirements {
                limits: amounts("1500m", "100Mi"),
                requests: amounts("250m", "1"),
                ..ResourceRequirements::default()
            }),
            ..Container::default()
        };
        let spec = PodSpec {
            containers: vec![
                limited,
                Container {
                    name: "free".to_owned(),
                    ..Container::default()
                },
            ],
            ..PodSpec::default()
        };
        let allocatable = ResourceAmounts {
            cpu_millis: 4000,
            memory_bytes: 8 << 30,
            disk_bytes: 50 << 30,
        };
        for (container, name, divisor, text) in [
            ("", "limits.cpu", "", Some("2")),
            ("", "limits.cpu", "0", Some("2")),
            ("", "limits.cpu", "1m", Some("1500")),
            ("", "requests.cpu", "", Some("1")),
            ("", "limits.memory", "", Some("104857600")),
            ("", "limits.memory", "1Gi", Some("1")),
            ("free", "limits.cpu", "", Some("4")),
            ("free", "limits.memory", "1Mi", Some("8192")),
            ("free", "requests.memory", "", Some("0")),
            ("free", "limits.ephemeral-storage", "1Gi", Some("50")),
            ("free", "limits.hugepages-2Mi", "", Some("0")),
            ("gone", "limits.cpu", "", None),
        ] {
            let from = ResourceFieldSelector {
                container_name: container.to_owned(),
                resource: name.to_owned(),
                divisor: (!divisor.is_empty()).then(|| quantity(divisor)),
            };
            let found = resource_value(&spec, "limited", &from, allocatable);
            assert_eq!(found.as_deref(), text, "{container} {name} {divisor}");
        }
    }
}
