//! Items that only a direct gRPC client can send, because the Kubernetes endpoint rejects them earlier.

use model::encoding::json_size::NODES_MAX;
use model::{crd, read};

use super::{Cluster, config_map, expected_refusal, item, outcomes};
use crate::*;

const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}
  - {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object}}}
";

fn parse(text: &str) -> Object {
    read::manifests("test", text.as_bytes()).unwrap().remove(0).object
}

/// Field ownership and admission webhooks skip such an item, so it must not be stored.
#[test]
fn custom_resource_in_a_stored_but_unserved_version_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(parse(WIDGETS))], "r1");
    let retired = WIDGETS
        .replace("served: true, storage: true", "served: false, storage: false")
        .replace(
            "v2, served: true, storage: false",
            "v2, served: true, storage: true",
        );
    cluster.apply(&[item(parse(&retired))], "r2");
    let definition = cluster
        .0
        .definitions()
        .get("widgets.example.com")
        .unwrap()
        .clone();
    assert_eq!(definition.stored_versions(), ["v1", "v2"]);

    let widget = |version: &str| {
        let mut object = object::with_key(definition.kind(), "default", "widgets.example.com:one");
        crd::set_body(&mut object, serde_json::json!({}));
        crd::set_version(&mut object, version);
        item(object)
    };
    assert_eq!(
        cluster.refusals(&[widget("v1")]),
        [expected_refusal(0, "version", "Invalid")]
    );
    assert_eq!(outcomes(&cluster.apply(&[widget("v2")], "r3")), ["created"]);
}

#[test]
fn manifest_with_too_many_values_is_rejected_before_it_is_parsed() {
    let cluster = Cluster::new();
    let apply = |manifest: String| {
        let given = ApplyItem {
            manifest,
            ..item(config_map("a", "", "1"))
        };
        cluster.admit(&[given], "r1")
    };
    apply(r#"{"data": {"key": "1"}}"#.to_owned()).unwrap();
    // The text is not even valid JSON, so only a check before the parser reports its size.
    let refusals = apply(format!(r#"{{"data": [{}"#, "0,".repeat(NODES_MAX))).unwrap_err();
    assert_eq!(
        refusals[0].message,
        format!("the manifest has more than {NODES_MAX} keys and values")
    );
}
