use proto::v1::object::Object as Any;
use proto::v1::{IngressClass, Object, ObjectMeta};
use rpc::v1::{Item, item};
use serde_json::{Value, json};

use super::*;
use crate::proxy::routing::TableBuilder;
use crate::proxy::routing::tests::{Routed, annotated, ingress, ingress_item};

const OUTCOME: Outcome = Outcome {
    status: 200,
    request_bytes: 3,
    response_bytes: 5,
    pod: None,
    attempt: None,
};

/// Returns a table with the Ingresses `web`, which rewrites its path, and `quiet`, which is not logged.
fn table(access_log: &str) -> TableBuilder {
    let class = IngressClass {
        metadata: Some(ObjectMeta {
            annotations: [("ingress.bulkhead.io/access-log".to_owned(), access_log.to_owned())].into(),
            ..ObjectMeta::default()
        }),
        ..IngressClass::default()
    };
    let object = Some(Any::IngressClass(Box::new(class)));
    TableBuilder::with_items([
        Item {
            key: "IngressClass/bulkhead".to_owned(),
            item: Some(item::Item::Object(Box::new(Object { object }))),
            ..Item::default()
        },
        ingress_item(&annotated(
            ingress("web", "a.test", "/", "1"),
            &[("rewrite-target", "/new")],
        )),
        ingress_item(&annotated(
            ingress("quiet", "b.test", "/", "2"),
            &[("enable-access-log", "false")],
        )),
    ])
}

fn finish(recorder: &Recorder, routed: &mut Routed) {
    routed.exchange.finish(recorder, &routed.head, OUTCOME);
}

#[test]
fn requests_of_all_threads_are_reported_once_under_their_route() {
    let (table, reports) = (table("false"), Reports::default());
    let recorders = [reports.recorder(), reports.recorder()];
    for (thread, text) in [(0, "a.test/1"), (0, "a.test/2"), (1, "unknown.test/")] {
        finish(&recorders[thread], &mut table.send(text));
    }
    let report = reports.take();
    let rows = report.series.iter().map(|series| {
        let sample = &series.samples[0];
        (
            &*series.name,
            &*series.service,
            sample.requests(),
            sample.response_bytes,
        )
    });
    assert_eq!(
        Vec::from_iter(rows),
        [("web", "default/1", 2, 10), ("", "", 1, 5)]
    );
    assert_eq!(report.access_log, b"");
    assert_eq!(reports.take(), ProxyReport::default());
}

#[test]
fn log_line_is_printable_json_with_the_original_path_and_no_query() {
    let (table, reports) = (table("true"), Reports::default());
    let recorder = reports.recorder();
    let mut routed = table.send("POST a.test/old?token=secret referer:http://a.test/?token=secret");
    let agent = [&b"\"\\\n\x1b\xff"[..], "é😀".as_bytes(), &[b'x'; 2_000]].concat();
    routed.head.fields.append_parsed(b"user-agent", &agent);
    finish(&recorder, &mut routed);
    finish(&recorder, &mut table.send("b.test/"));
    let log = reports.take().access_log;
    let line = log.strip_suffix(b"\n").unwrap();
    assert!(line.iter().all(|byte| (b' '..=b'~').contains(byte)));
    let mut line: Value = serde_json::from_slice(line).unwrap();
    let members = line.as_object_mut().unwrap();
    members
        .remove("time")
        .unwrap()
        .as_str()
        .unwrap()
        .parse::<jiff::Timestamp>()
        .unwrap();
    assert!(members.remove("duration_ms").unwrap().is_f64());
    let wanted = json!({
        "client": "192.0.2.7", "method": "POST", "scheme": "http", "host": "a.test", "path": "/old", "protocol": "HTTP/1.1",
        "status": 200, "request_bytes": 3, "response_bytes": 5,
        "kind": "Ingress", "namespace": "default", "name": "web", "service": "default/1",
        "referer": "http://a.test/", "user_agent": format!("\"\\\n\x1b\u{fffd}é😀{}", "x".repeat(1_013)),
    });
    assert_eq!(line, wanted);
}

#[test]
fn full_buffers_drop_lines_and_labels_but_count_every_request() {
    let (table, reports) = (table("true"), Reports::default());
    let recorder = reports.recorder();
    lock(&recorder.0).log.resize(LOG_BYTES_MAX - 1, b'\n');
    for _ in 0..3 {
        finish(&recorder, &mut table.send("a.test/"));
    }
    for _ in 0..LABELS_MAX + 4 {
        recorder.count(&Label::new("Ingress", "default", "new"), &OUTCOME, Duration::ZERO);
    }
    let report = reports.take();
    assert_eq!((report.dropped_lines, report.series.len()), (2, LABELS_MAX + 1));
    let unmatched = report.series.iter().find(|series| series.name.is_empty());
    assert_eq!(unmatched.unwrap().samples[0].requests(), 5);
}
