//! `metrics.k8s.io/v1beta1`: resource usage of pods and nodes, for `kubectl top` and dashboards. The values are those of `ctl top`.

use http::{Response, StatusCode};
use model::Kind;
use model::selector::Fields;
use proto::Timestamp;
use rpc::v1::{ContainerUsage, Measured, TopRequest};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure, Subject};
use crate::response::{self, ResponseFormat};

pub(crate) const VERSION: &str = "metrics.k8s.io/v1beta1";
/// The kinds that have metrics, with the kinds of those metrics.
pub(crate) const METRICS_KINDS: [(Kind, &str); 2] = [(Kind::Node, "NodeMetrics"), (Kind::Pod, "PodMetrics")];
pub(crate) const VERBS: [&str; 2] = ["get", "list"];
/// The interval over which nodes measure.
const WINDOW: &str = "15s";

/// The objects whose metrics a path selects.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MetricsTarget {
    pub(crate) kind: Kind,
    metrics_kind: &'static str,
    pub(crate) namespace: String,
    /// Empty for a list.
    pub(crate) name: String,
}

/// Resolves the path after the group version and the optional namespace.
pub(crate) fn resolve_path(namespace: &str, resource: &str, rest: &[&str]) -> Option<MetricsTarget> {
    let (kind, called) = METRICS_KINDS
        .into_iter()
        .find(|(kind, _)| kind.plural() == resource)?;
    let name = match rest {
        [] => "",
        [name] => name,
        _ => return None,
    };
    // As for objects, a named pod needs a namespace, and nodes have none.
    let fits = kind.namespaced() != namespace.is_empty() || kind.namespaced() && name.is_empty();
    fits.then(|| MetricsTarget {
        kind,
        metrics_kind: called,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}

pub(crate) async fn serve(call: &RequestContext, target: &MetricsTarget) -> Result<Response<Body>, Failure> {
    let MetricsTarget {
        kind,
        metrics_kind: called,
        namespace,
        name,
    } = target;
    let fields = call.query.text("fieldSelector");
    let fields =
        Fields::parse(fields).map_err(|cause| failure::bad_request(format!("fieldSelector: {cause}")))?;
    let request = TopRequest {
        kind: kind.as_str().to_owned(),
        namespace: namespace.clone(),
        label_selector: call.query.text("labelSelector").to_owned(),
        name: match name.as_str() {
            "" => fields.name().unwrap_or_default().to_owned(),
            name => name.to_owned(),
        },
    };
    let subject = Subject {
        kind: *kind,
        custom: None,
        namespace,
        name,
    };
    let response = call.api().top(call.grpc_request(request)).await;
    let measured = response
        .map_err(|status| subject.translate_error(status))?
        .into_inner()
        .items;
    let time = model::display::age::format_timestamp(&Timestamp {
        seconds: call.now(),
        nanos: 0,
    });
    let items = measured
        .iter()
        .map(|one| metrics_object(one, *kind, called, &time));
    let mut items: Vec<Value> = items.collect();
    let is_table = matches!(call.format, ResponseFormat::Table(_));
    if !name.is_empty() && items.is_empty() {
        let message = format!("no metrics are available yet for {} {name:?}", kind.plural());
        return Err(Failure::new(StatusCode::NOT_FOUND, "NotFound", message));
    }
    let response = match (is_table, name.is_empty()) {
        (true, _) => table(&measured, &items),
        (_, true) => json!({
            "kind": format!("{called}List"), "apiVersion": VERSION, "metadata": {}, "items": items,
        }),
        (_, false) => items.remove(0),
    };
    Ok(response::json(StatusCode::OK, &response))
}

fn metrics_object(measured: &Measured, kind: Kind, metrics_kind: &str, time: &str) -> Value {
    let mut shown = json!({
        "kind": metrics_kind, "apiVersion": VERSION,
        "metadata": { "name": measured.name, "creationTimestamp": time },
        "timestamp": time, "window": WINDOW,
    });
    if kind == Kind::Node {
        shown["usage"] = usage(&sum(&measured.containers));
        return shown;
    }
    shown["metadata"]["namespace"] = measured.namespace.as_str().into();
    let containers = measured.containers.iter();
    let containers = containers.map(|one| json!({ "name": one.name, "usage": usage(one) }));
    shown["containers"] = containers.collect();
    shown
}

/// Formats usage as metrics-server does, in nanocores and KiB.
fn usage(used: &ContainerUsage) -> Value {
    json!({ "cpu": format!("{}n", used.cpu.saturating_mul(1000)), "memory": format!("{}Ki", used.memory >> 10) })
}

fn sum(containers: &[ContainerUsage]) -> ContainerUsage {
    ContainerUsage {
        name: String::new(),
        cpu: containers.iter().map(|one| one.cpu).sum(),
        memory: containers.iter().map(|one| one.memory).sum(),
    }
}

/// Formats the metrics as a table, for `kubectl get pods.metrics.k8s.io`.
fn table(measured: &[Measured], items: &[Value]) -> Value {
    let rows = measured.iter().zip(items).map(|(measured, item)| {
        let used = sum(&measured.containers);
        let (cpu, memory) = (
            format!("{}m", used.cpu.div_ceil(1000)),
            format!("{}Mi", used.memory >> 20),
        );
        (json!([measured.name, cpu, memory, WINDOW]), item)
    });
    response::string_table(&["Name", "CPU", "Memory", "Window"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_in_nanocores_and_kibibytes() {
        let container = |name: &str, cpu, memory| ContainerUsage {
            name: name.to_owned(),
            cpu,
            memory,
        };
        let measured = Measured {
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            containers: vec![container("a", 1500, 3 << 20), container("b", 500, 1 << 20)],
        };
        let pod = metrics_object(&measured, Kind::Pod, "PodMetrics", "now");
        assert_eq!(
            pod["containers"][0]["usage"],
            json!({ "cpu": "1500000n", "memory": "3072Ki" })
        );
        assert_eq!(pod["metadata"]["namespace"], "shop");
        let node = metrics_object(&measured, Kind::Node, "NodeMetrics", "now");
        assert_eq!(node["usage"], json!({ "cpu": "2000000n", "memory": "4096Ki" }));
        let table = table(&[measured], &[pod]);
        assert_eq!(table["rows"][0]["cells"], json!(["web", "2m", "4Mi", "15s"]));
    }

    #[test]
    fn metrics_paths_select_one_object_or_a_list() {
        assert!(resolve_path("", "nodes", &["n1"]).is_some() && resolve_path("", "nodes", &[]).is_some());
        assert!(resolve_path("shop", "pods", &["web"]).is_some() && resolve_path("", "pods", &[]).is_some());
        assert_eq!(resolve_path("", "pods", &["web"]), None);
        assert_eq!(resolve_path("shop", "nodes", &[]), None);
        assert_eq!(resolve_path("shop", "services", &[]), None);
    }
}
