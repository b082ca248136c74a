//! The request metrics of the ingress proxy, in Prometheus' format.

use rpc::traffic::{LATENCY_BOUNDS_MICROS, STATUS_CLASSES};
use rpc::v1::RouteSample;

use super::exposition::{Exposition, Labels};
use crate::traffic::Traffic;

/// Returns the metric families, or nothing if the proxy has served no request.
pub fn render(traffic: &Traffic) -> String {
    let series = traffic.totals().map(|([kind, namespace, name, service], total)| {
        let labels = [
            ("kind", kind.as_str()),
            ("namespace", namespace),
            ("name", name),
            ("service", service),
        ];
        (Labels::new(&labels), total)
    });
    let series: Vec<(Labels, &RouteSample)> = series.collect();
    let mut text = Exposition::default();
    text.family(
        "bulkhead_ingress_requests_total",
        "Finished requests, by status class",
    );
    for (labels, total) in &series {
        // A counter that starts at 0 lets `rate` see the first error. Only protocol upgrades are 1xx, so that class appears on demand.
        let classes = STATUS_CLASSES.iter().zip(&total.statuses);
        for (class, count) in classes.filter(|(class, count)| **count > 0 || **class != "1xx") {
            text.sample(&labels.with("status", class), *count as f64);
        }
    }
    text.histogram_family(
        "bulkhead_ingress_request_duration_seconds",
        "Time from the request's head to the end of the response",
    );
    let bounds = LATENCY_BOUNDS_MICROS.map(seconds);
    for (labels, total) in &series {
        text.histogram(labels, &bounds, &total.latencies, seconds(total.latency_micros));
    }
    text.family("bulkhead_ingress_request_bytes_total", "Bytes of request bodies");
    for (labels, total) in &series {
        text.sample(labels, total.request_bytes as f64);
    }
    text.family(
        "bulkhead_ingress_response_bytes_total",
        "Bytes of response bodies",
    );
    for (labels, total) in &series {
        text.sample(labels, total.response_bytes as f64);
    }
    if !series.is_empty() {
        text.family(
            "bulkhead_ingress_access_log_dropped_lines_total",
            "Access log lines that were lost because a buffer was full or a write failed",
        );
        text.sample(&Labels::default(), traffic.dropped_lines as f64);
    }
    text.finish()
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}
