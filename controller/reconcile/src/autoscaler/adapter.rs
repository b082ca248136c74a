//! The requests to the custom and external metrics APIs, and their responses (k8s.io/metrics, pkg/client).
//!
//! Every path lies below the autoscaler's namespace, so an autoscaler cannot read the metrics of another namespace.

use std::collections::BTreeMap;

use model::kinds::horizontal_pod_autoscaler::MetricSource;
use model::selector::Labels;
use model::{InvalidValue, Kind, quantity};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use proto::v1::CrossVersionObjectReference;
use serde::Deserialize;
use serde_json::Value;
use state::State;

/// The characters of an adapter's error message that a condition includes.
const MESSAGE_CHARS_MAX: usize = 512;

/// An aggregated API that provides metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetricsApi {
    /// Metrics of pods and other objects.
    Custom,
    /// Metrics from outside the cluster.
    External,
}

impl MetricsApi {
    /// Returns the API group.
    pub fn group(self) -> &'static str {
        match self {
            Self::Custom => "custom.metrics.k8s.io",
            Self::External => "external.metrics.k8s.io",
        }
    }

    /// Returns the supported versions, the preferred one first. They agree in all paths and fields that the autoscaler uses.
    pub fn versions(self) -> &'static [&'static str] {
        match self {
            Self::Custom => &["v1beta2", "v1beta1"],
            Self::External => &["v1beta1"],
        }
    }
}

/// A GET request for one metric. Autoscalers with equal queries share the response.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetricQuery {
    /// The API that serves the request.
    pub api: MetricsApi,
    /// The path and query string that follow `/apis/GROUP/VERSION`.
    pub path: String,
    shape: ResponseShape,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ResponseShape {
    ItemPerPod,
    OneItem,
    ItemsToSum,
}

/// The values of a metric, in thousandths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetricValues {
    pub(super) total: i64,
    /// For a Pods metric: the values by pod name.
    pub(super) by_pod: BTreeMap<String, i64>,
}

#[derive(Deserialize)]
struct ValueList {
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Item {
    #[serde(default)]
    described_object: DescribedObject,
    /// A quantity, which is a string or a number.
    value: Value,
}

#[derive(Default, Deserialize)]
struct DescribedObject {
    #[serde(default)]
    name: String,
}

/// The body of a failed request.
#[derive(Deserialize)]
struct Status {
    message: String,
}

impl MetricQuery {
    /// Builds the query for a metric that an adapter provides. `pods` selects the target's pods.
    pub(super) fn new(
        state: &State,
        namespace: &str,
        source: MetricSource<'_>,
        pods: &Labels,
    ) -> Result<Self, String> {
        let metric = source.identifier().cloned().unwrap_or_default();
        let series =
            Labels::from_selector(&metric.selector.unwrap_or_default()).map_err(|cause| cause.to_string())?;
        let (api, shape, collection, selectors) = match source {
            MetricSource::Resource(source) => return Err(format!("no adapter provides {}", source.name)),
            MetricSource::Pods(_) => (
                MetricsApi::Custom,
                ResponseShape::ItemPerPod,
                "pods/*/".to_owned(),
                vec![("labelSelector", pods), ("metricLabelSelector", &series)],
            ),
            MetricSource::Object(source) => (
                MetricsApi::Custom,
                ResponseShape::OneItem,
                object_path(state, &source.described_object.clone().unwrap_or_default())?,
                vec![("metricLabelSelector", &series)],
            ),
            MetricSource::External(_) => (
                MetricsApi::External,
                ResponseShape::ItemsToSum,
                String::new(),
                vec![("labelSelector", &series)],
            ),
        };
        let mut path = format!(
            "/namespaces/{namespace}/{collection}{}",
            percent_encode(&metric.name)
        );
        let selectors = selectors.into_iter().filter(|(_, selector)| !selector.is_empty());
        for (index, (name, selector)) in selectors.enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            path.push_str(&format!(
                "{separator}{name}={}",
                percent_encode(&selector.to_string())
            ));
        }
        Ok(Self { api, path, shape })
    }

    /// Interprets the adapter's response.
    pub fn parse_response(&self, status_code: u16, body: &[u8]) -> Result<MetricValues, InvalidValue> {
        let group = self.api.group();
        if status_code != 200 {
            let status = serde_json::from_slice::<Status>(body);
            let message = status.map_or_else(|_| String::from_utf8_lossy(body).into_owned(), |it| it.message);
            return Err(InvalidValue(format!(
                "{group} returned {status_code}: {}",
                shorten(&message)
            )));
        }
        let invalid = |cause: String| format!("{group} returned an invalid response: {}", shorten(&cause));
        let list: ValueList = serde_json::from_slice(body).map_err(|cause| invalid(cause.to_string()))?;
        let items = list.items.unwrap_or_default();
        match (items.len(), self.shape) {
            (0, _) => return Err(InvalidValue(format!("no metrics returned from {group}"))),
            (count @ 2.., ResponseShape::OneItem) => {
                return Err(InvalidValue(invalid(format!("{count} values for one object"))));
            }
            _ => {}
        }
        let mut values = MetricValues::default();
        for item in items {
            let text = item
                .value
                .as_str()
                .map_or_else(|| item.value.to_string(), str::to_owned);
            let value = quantity::parse(&text)
                .map_err(|cause| invalid(cause.to_string()))?
                .cpu_millis();
            values.total = values.total.saturating_add(value);
            if self.shape == ResponseShape::ItemPerPod {
                values.by_pod.insert(item.described_object.name, value);
            }
        }
        Ok(values)
    }
}

/// Returns the part of the path between the namespace and the metric's name, such as `ingresses.networking.k8s.io/shop/`.
fn object_path(state: &State, object: &CrossVersionObjectReference) -> Result<String, String> {
    let (group, _) = object.api_version.split_once('/').unwrap_or_default();
    let built_in = Kind::from_name(&object.kind).filter(|kind| kind.group() == group && !kind.is_custom());
    let resource = match (built_in, state.definitions().find_by_kind(group, &object.kind)) {
        // As in Kubernetes, the name is ignored: the reference must not leave the autoscaler's namespace.
        (Some(Kind::Namespace), _) => return Ok("metrics/".to_owned()),
        (Some(kind), _) if group.is_empty() => kind.plural().to_owned(),
        (Some(kind), _) => format!("{}.{group}", kind.plural()),
        (None, Some(definition)) => definition.name().to_owned(),
        (None, None) => {
            let (kind, version) = (&object.kind, &object.api_version);
            return Err(format!(
                "the cluster has no kind {kind} in the apiVersion `{version}`"
            ));
        }
    };
    Ok(format!("{resource}/{}/", percent_encode(&object.name)))
}

/// Encodes every byte except the unreserved characters (RFC 3986, section 2.3).
fn percent_encode(text: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, ENCODED).to_string()
}

fn shorten(message: &str) -> String {
    let printable = message
        .trim()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MESSAGE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(shape: ResponseShape, status_code: u16, body: &str) -> Result<i64, String> {
        let query = MetricQuery {
            api: MetricsApi::External,
            path: String::new(),
            shape,
        };
        Ok(query.parse_response(status_code, body.as_bytes())?.total)
    }

    #[test]
    fn values_are_summed_without_overflow() {
        let sum = |body| parse(ResponseShape::ItemsToSum, 200, body);
        assert_eq!(sum(r#"{"items": [{"value": "1500m"}, {"value": 2}]}"#), Ok(3500));
        assert_eq!(
            sum(r#"{"items": [{"value": "8P"}, {"value": "8P"}]}"#),
            Ok(i64::MAX)
        );
    }

    #[test]
    fn unusable_responses_are_errors_of_bounded_length() {
        let endless = "x".repeat(1 << 16);
        for (status_code, body, expected) in [
            (200, r#"{"items": null}"#, "no metrics returned"),
            (200, r#"{"items": [{"value": "many"}]}"#, "invalid response"),
            (
                200,
                r#"{"items": [{"value": 1}, {"value": 1}]}"#,
                "2 values for one object",
            ),
            (200, "<html>", "invalid response"),
            (
                404,
                r#"{"message": "no such\nqueue"}"#,
                "returned 404: no such queue",
            ),
            (500, &endless, "returned 500: xxx"),
        ] {
            let message = parse(ResponseShape::OneItem, status_code, body).unwrap_err();
            assert!(
                message.contains(expected) && message.len() < 2 * MESSAGE_CHARS_MAX,
                "{message}"
            );
        }
    }
}
