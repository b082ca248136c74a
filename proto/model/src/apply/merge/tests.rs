//! Checks that the fast path of apply gives the same result as the field-by-field merge.

use super::*;
use crate::read;

/// Several revisions of one object for each kind.
const REVISIONS: [(&str, &[&str]); 4] = [
    (
        "apiVersion: v1\nkind: ConfigMap",
        &[
            "",
            "data: {a: '1', b: '2'}",
            "data: {a: '3'}\nbinaryData: {c: YQ==}",
            "immutable: false",
        ],
    ),
    (
        "apiVersion: v1\nkind: Secret",
        &["", "type: example.com/a\nstringData: {a: b}", "data: {c: YQ==}"],
    ),
    (
        "apiVersion: v1\nkind: Service",
        &[
            "spec: {ports: [{port: 80}]}",
            "spec: {type: NodePort, selector: {a: b}, ports: [{name: a, port: 81}, {name: b, port: 80, targetPort: c}]}",
            "spec: {sessionAffinity: ClientIP, ports: [{name: b, port: 80}, {name: a, port: 81, protocol: UDP}]}",
        ],
    ),
    (
        "apiVersion: v1\nkind: Pod",
        &[
            "spec: {containers: [{name: a, image: a}]}",
            "spec: {hostNetwork: true, containers: [{name: b, image: 'b:1', env: [{name: A, value: b}]}, {name: a, image: a, resources: {}}]}",
            "spec: {volumes: [{name: v, emptyDir: {}}], containers: [{name: a, image: 'a:2', readinessProbe: {tcpSocket: {port: 1}}}]}",
            "spec: {volumes: [{name: v, secret: {secretName: s}}], containers: [{name: a, image: a, readinessProbe: {exec: {command: [a]}}}]}",
        ],
    ),
];

#[test]
fn fast_path_equals_field_by_field_merge() {
    for (kind, forms) in REVISIONS {
        let metas = ["{name: a}", "{name: a, labels: {a: b}, annotations: {c: d}}"];
        let texts = metas.iter().flat_map(|meta| {
            forms
                .iter()
                .map(move |form| format!("{kind}\nmetadata: {meta}\n{form}"))
        });
        let object = |text: String| {
            let mut object = read::manifests("a.yaml", text.as_bytes())
                .unwrap()
                .remove(0)
                .object;
            default::merge_string_data(&mut object);
            object
        };
        let objects: Vec<Object> = texts.map(object).collect();
        for first in &objects {
            let (before, mut live) = (to_last_applied(first), first.clone());
            default::apply_defaults(&mut live);
            let implied = with_defaults(&before, &live).unwrap();
            let known = LastApplied {
                own: Some(&before),
                others: &[],
            };
            for new in &objects {
                assert!(is_unchanged_since_apply(&live, &implied, new), "{live:?}");
                // The results must also match if the live object was changed outside of apply.
                for mut live in objects.iter().cloned() {
                    default::apply_defaults(&mut live);
                    let long = merge_by_fields(&live, new, &BTreeSet::new(), known, Some(&implied));
                    assert_eq!(apply(&live, new, &BTreeSet::new(), known), long);
                }
            }
        }
    }
}
