//! CRDs, and the pruning, defaulting, validation and merging of their custom resources.

use std::fmt::Write;
use std::sync::Arc;

use model::crd::{self, Definition, Definitions};
use model::{object, read, write};
use serde_json::{Value, json};

const GADGETS: &str = "\
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Gadget, plural: gadgets, shortNames: [gd]}
  versions:
  - name: v1beta1
    served: true
    storage: false
    schema: &schema
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [size]
            properties:
              size: {type: integer, minimum: 1}
              color: {type: string, default: red}
              note: {type: string, nullable: true}
              tags: {type: array, items: {type: string}, x-kubernetes-list-type: set}
              parts:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items: {type: object, properties: {name: {type: string}, weight: {type: number}, grade: {type: string, default: a}}}
              limits: {type: object, additionalProperties: {x-kubernetes-int-or-string: true}}
              template: {type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true}
              one: {type: object, properties: {a: {type: string}, b: {type: string}}, oneOf: [{required: [a]}, {required: [b]}]}
  - {name: v1, served: true, storage: true, schema: *schema}
";

fn definitions(text: &str) -> Definitions {
    let manifests =
        read::manifests("crd.yaml", text.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    let mut definitions = Definitions::default();
    for manifest in manifests {
        definitions.insert_pending(manifest.object);
    }
    definitions
}

fn gadget() -> Arc<Definition> {
    let definitions = definitions(GADGETS);
    definitions
        .get("gadgets.example.com")
        .expect("GADGETS defines this CRD")
        .clone()
}

#[test]
fn crd_resolves_by_each_of_its_names() {
    let crds = definitions(GADGETS);
    for name in [
        "gadgets",
        "gadget",
        "gd",
        "Gadget",
        "gadgets.example.com",
        "gadgets.v1.example.com",
    ] {
        assert!(crds.resolve_name(name).is_some(), "{name}");
    }
    for name in ["gadgets.example.org", "gadgets.v2.example.com", "widgets"] {
        assert!(crds.resolve_name(name).is_none(), "{name}");
    }
    let versions = gadget();
    let versions: Vec<&str> = versions.versions().iter().map(|version| version.name()).collect();
    assert_eq!(versions, ["v1", "v1beta1"], "the stable one first");
}

#[test]
fn defaults_are_applied_and_unknown_fields_pruned() {
    let definition = gadget();
    let version = definition.version("v1").unwrap();
    let mut object = json!({
        "apiVersion": "example.com/v1", "kind": "Gadget", "metadata": { "name": "a" },
        "spec": {
            "size": 1, "color": null, "note": null, "lost": true, "parts": [{ "name": "x", "extra": 1 }],
            "template": { "apiVersion": "v1", "kind": "Pod", "spec": { "any": "thing" } },
        },
        "more": {},
    });
    assert_eq!(
        version.prune(&mut object),
        ["spec.lost", "spec.parts[0].extra", "more"]
    );
    version.apply_defaults(&mut object);
    assert_eq!(
        object["spec"],
        json!({
            "size": 1, "color": "red", "note": null, "parts": [{ "name": "x", "grade": "a" }],
            "template": { "apiVersion": "v1", "kind": "Pod", "spec": { "any": "thing" } },
        })
    );
    assert_eq!(version.validate(&object), []);
}

#[test]
fn schema_violations_are_reported_with_their_paths() {
    let definition = gadget();
    let version = definition.version("v1").unwrap();
    let wrong = |spec: Value| {
        let errors = version.validate(&json!({ "spec": spec }));
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        errors.join("; ")
    };
    assert_eq!(wrong(json!({ "size": 1.0, "limits": { "a": 1, "b": "2" } })), "");
    for (spec, message) in [
        (json!({}), "spec.size: is required"),
        (
            json!({ "size": "1" }),
            "spec.size: must be a whole number, is a string",
        ),
        (json!({ "size": 0 }), "spec.size: must be at least 1, is 0"),
        (
            json!({ "size": 1, "tags": ["a", "b", "a"] }),
            "spec.tags[2]: appears twice",
        ),
        (
            json!({ "size": 1, "limits": { "a": 1.5 } }),
            "spec.limits.a: must be a whole number or a string, is a number",
        ),
        (
            json!({ "size": 1, "template": { "kind": "Pod" } }),
            "spec.template.apiVersion: is required",
        ),
        (
            json!({ "size": 1, "template": { "apiVersion": "v1", "kind": "Pod", "metadata": { "labels": { "a": 1 } } } }),
            "spec.template: must have a mapping as its metadata, with strings as labels and annotations",
        ),
        (
            json!({ "size": 1, "one": { "a": "", "b": "" } }),
            "spec.one: must match exactly one of the schemas in oneOf",
        ),
    ] {
        assert_eq!(wrong(spec.clone()), message, "{spec}");
    }
}

#[test]
fn custom_resource_parses_only_with_its_crd() {
    let crds = definitions(GADGETS);
    let text = "apiVersion: example.com/v1\nkind: Gadget\nmetadata: {name: a, labels: {a: b}}\nspec: {size: 3, limits: {cpu: 1}}\n";
    let manifests = read::manifests_with("a.yaml", text.as_bytes(), &crds).unwrap();
    let object = &manifests[0].object;
    assert_eq!(object::display(object), "gadgets.example.com/a");
    let definition = gadget();
    let shown = definition.version("v1").unwrap().to_client_json(object);
    assert_eq!(
        (
            &shown["metadata"]["name"],
            &shown["spec"]["limits"]["cpu"],
            &shown["spec"]["color"]
        ),
        (&json!("a"), &json!(1), &json!("red"))
    );
    let wrong = text.replace("size: 3", "size: 0, sise: 1");
    let refused = read::manifests_with("a.yaml", wrong.as_bytes(), &crds)
        .unwrap_err()
        .to_string();
    assert_eq!(
        refused,
        "a.yaml:4:8: spec.size: must be at least 1, is 0\na.yaml:4:17: spec.sise: unknown field"
    );
    let unknown = read::manifests("a.yaml", text.as_bytes())
        .unwrap_err()
        .to_string();
    assert!(unknown.contains("unknown kind `Gadget`"), "{unknown}");
}

#[test]
fn apply_keeps_fields_of_other_managers() {
    let definition = gadget();
    let version = definition.version("v1").unwrap();
    let joined = |live: Value, new: Value, last_applied: Option<Value>, others: &[Value]| {
        let others: Vec<&Value> = others.iter().collect();
        crd::merge_applied(version.schema(), &live, &new, last_applied.as_ref(), &others)
    };
    let live = json!({ "spec": { "size": 3, "color": "blue", "parts": [{ "name": "x" }, { "name": "y", "weight": 1 }] } });
    // A field that this manager applied earlier and now omits is removed. A field that no manager applied is kept.
    let last_applied = json!({ "spec": { "size": 3, "parts": [{ "name": "x" }] } });
    assert_eq!(
        joined(
            live.clone(),
            json!({ "spec": { "size": 4 } }),
            Some(last_applied.clone()),
            &[]
        ),
        json!({ "spec": { "size": 4, "color": "blue", "parts": [{ "name": "y", "weight": 1 }] } })
    );
    // The field is kept if another manager also applied it.
    let other = json!({ "spec": { "parts": [{ "name": "x" }] } });
    let both = joined(
        live.clone(),
        json!({ "spec": { "size": 4 } }),
        Some(last_applied),
        std::slice::from_ref(&other),
    );
    assert_eq!(both["spec"]["parts"].as_array().unwrap().len(), 2);
    let disputed = |new: Value, other: &Value| crd::apply_conflicts(version.schema(), &live, &new, other);
    assert_eq!(
        disputed(
            json!({ "spec": { "size": 5 } }),
            &json!({ "spec": { "size": 3 } })
        ),
        ["spec.size"]
    );
    assert!(
        disputed(
            json!({ "spec": { "size": 5 } }),
            &json!({ "spec": { "size": 2 } })
        )
        .is_empty()
    );
    assert!(disputed(json!({ "spec": { "parts": [{ "name": "z" }] } }), &other).is_empty());
}

#[test]
fn non_structural_schema_is_rejected() {
    let refused = |from: &str, to: &str| {
        let text = GADGETS.replacen(from, to, 1);
        assert_ne!(text, GADGETS);
        read::manifests("crd.yaml", text.as_bytes())
            .unwrap_err()
            .to_string()
    };
    let size = "size: {type: integer, minimum: 1}";
    for (to, words) in [
        ("size: {minimum: 1}", "properties[size].type: is required"),
        ("size: {type: int}", "properties[size].type: must be array"),
        ("size: {type: array}", "properties[size].items: is required"),
        (
            "size: {type: integer, minimun: 1}",
            "properties[size].minimun: unknown field",
        ),
        (
            "size: {type: string, pattern: '('}",
            "properties[size].pattern: `(` is not a valid regular expression",
        ),
        (
            "size: {$ref: '#/a'}",
            "properties[size].$ref: references are not allowed",
        ),
        (
            "size: {type: integer, x-kubernetes-validations: [{rule: self >}]}",
            "properties[size].x-kubernetes-validations[0].rule: Syntax error: a value is expected",
        ),
    ] {
        let message = refused(size, to);
        assert!(message.contains(words), "{to}: {message}");
    }
    assert!(
        refused("storage: false", "storage: true").contains("exactly one must have storage: true, 2 have it")
    );
    assert!(refused("name: gadgets.", "name: gadget.").contains("must be gadgets.example.com"));
}

/// The CRDs of the Prometheus operator have this size, because they embed pod specs.
#[test]
fn a_definition_of_half_a_megabyte_is_read_and_written_back() {
    fn level(text: &mut String, depth: usize, indent: usize) {
        let pad = " ".repeat(indent);
        writeln!(text, "{pad}type: object\n{pad}properties:").unwrap();
        for field in 0..4 {
            let about = "What it is for, in as many words as people write about such fields. ".repeat(4);
            writeln!(text, "{pad}  field{field}:\n{pad}    description: {about}").unwrap();
            match depth {
                0 => writeln!(text, "{pad}    type: string\n{pad}    default: '{field}'").unwrap(),
                _ => level(text, depth - 1, indent + 4),
            }
        }
    }
    let (begin, _) = GADGETS.split_once("        type: object").unwrap();
    let mut text = begin
        .replace("v1beta1", "v1")
        .replace("storage: false", "storage: true");
    level(&mut text, 4, 8);
    assert!(text.len() > 500_000, "{}", text.len());
    let definitions = definitions(&text);
    let definition = definitions.get("gadgets.example.com").unwrap();
    let mut object = json!({ "field0": { "field1": { "field2": { "field3": {} } } } });
    definition.version("v1").unwrap().apply_defaults(&mut object);
    assert_eq!(object["field0"]["field1"]["field2"]["field3"]["field3"], "3");
    let manifest = read::manifests("crd.yaml", text.as_bytes()).unwrap().remove(0);
    let again = read::manifests("again", write::yaml(&manifest.object).as_bytes())
        .unwrap()
        .remove(0);
    assert_eq!(again.object, manifest.object);
}

/// Returns a CRD with this root schema, in YAML's flow style.
fn with_schema(schema: &str) -> Definitions {
    let (header, _) = GADGETS
        .split_once("  - name: v1beta1")
        .expect("GADGETS has this version");
    definitions(&format!(
        "{header}  - {{name: v1, served: true, storage: true, subresources: {{status: {{}}}}, schema: {{openAPIV3Schema: {schema}}}}}"
    ))
}

/// Runs a function on the version of a CRD whose `spec` has this schema.
fn with_spec<T>(schema: &str, run: impl FnOnce(crd::Version<'_>) -> T) -> T {
    let crds = with_schema(&format!("{{type: object, properties: {{spec: {schema}}}}}"));
    let definition = crds.get("gadgets.example.com").expect("the CRD");
    run(definition.storage_version().expect("its storage version"))
}

/// apiextensions-apiserver, pkg/apiserver/schema: `pruning.Prune`, `defaulting.PruneNonNullableNullsWithoutDefaults`, `defaulting.Default`.
#[test]
fn pruning_and_defaulting_follow_kubernetes() {
    const KEEP: &str = "x-kubernetes-preserve-unknown-fields: true";
    for (schema, written, stored) in [
        (
            format!("{{type: array, {KEEP}, items: {{type: object}}}}"),
            json!([{ "a": 1 }]),
            json!([{ "a": 1 }]),
        ),
        (
            format!(
                "{{type: array, {KEEP}, items: {{type: array, items: {{type: object, properties: {{known: {{type: object}}}}}}}}}}"
            ),
            json!([[{ "a": { "b": 1 }, "known": { "c": 1 } }]]),
            json!([[{ "a": { "b": 1 }, "known": {} }]]),
        ),
        (
            format!("{{type: object, {KEEP}, properties: {{any: {{{KEEP}}}, set: {{{KEEP}, default: 1}}}}}}"),
            json!({ "any": null, "set": null, "unknown": null }),
            json!({ "set": 1, "unknown": null }),
        ),
        (
            "{type: array, items: {type: string, default: a}}".to_owned(),
            json!([null, "b"]),
            json!(["a", "b"]),
        ),
        (
            "{type: object, additionalProperties: {type: string, default: a}}".to_owned(),
            json!({ "x": null }),
            json!({ "x": "a" }),
        ),
        (
            "{type: object, additionalProperties: true, properties: {count: {type: integer}}}".to_owned(),
            json!({ "count": 2.0, "x": null, "y": 1 }),
            json!({ "count": 2, "x": null, "y": 1 }),
        ),
        (
            "{type: number, multipleOf: 0.1}".to_owned(),
            json!(0.3),
            json!(0.3),
        ),
    ] {
        let mut object = json!({ "spec": written });
        with_spec(&schema, |version| {
            version.prune(&mut object);
            version.apply_defaults(&mut object);
            assert_eq!(version.validate(&object), [], "{schema}");
        });
        assert_eq!(object["spec"], stored, "{schema}");
    }
}

#[test]
fn a_schema_can_require_the_header_and_restrict_the_name() {
    let crds = with_schema(
        "{type: object, required: [apiVersion, kind, metadata], properties: {
           kind: {type: string, enum: [Gadget]},
           metadata: {type: object, properties: {name: {type: string, maxLength: 8}}},
           status: {type: object, required: [phase], properties: {phase: {type: string}}}}}",
    );
    let read = |metadata: &str| {
        let text =
            format!("{{apiVersion: example.com/v1, kind: Gadget, metadata: {metadata}, status: {{}}}}");
        let read = read::manifests_with("a.yaml", text.as_bytes(), &crds);
        read.map(drop).map_err(|refusals| refusals.to_string())
    };
    assert_eq!(read("{name: short}"), Ok(()));
    assert_eq!(read("{generateName: ab-}"), Ok(()));
    for metadata in ["{name: much-too-long}", "{generateName: abc-}"] {
        let refused = read(metadata).unwrap_err();
        assert!(
            refused.contains("metadata.name: must have at most 8"),
            "{refused}"
        );
    }
}

#[test]
fn applies_are_compared_with_their_defaults() {
    let port = "{type: object, properties: {port: {type: integer}, protocol: {type: string, default: TCP}}, x-kubernetes-map-type: atomic}";
    let schema = format!(
        "{{type: object, x-kubernetes-preserve-unknown-fields: true, properties: {{
           keyed: {{type: array, items: {port}, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [port, protocol]}},
           set: {{type: array, items: {port}, x-kubernetes-list-type: set}},
           atomic: {{type: array, items: {port}}},
           tls: {{type: object, properties: {{secret: {{type: string}}, mode: {{type: string, default: Terminate}}}}}}}}}}"
    );
    let manifest = |port: u16| {
        let ports = json!([{ "port": port }]);
        json!({ "spec": { "keyed": ports, "set": ports, "atomic": ports, "tls": { "secret": "a" }, "override": null } })
    };
    with_spec(&schema, |version| {
        let stored = |mut object: Value| {
            version.apply_defaults(&mut object);
            object
        };
        let live = stored(manifest(80));
        for new in [manifest(80), manifest(81), json!({ "spec": {} })] {
            let merged = crd::merge_applied(version.schema(), &live, &new, Some(&manifest(80)), &[]);
            assert_eq!(stored(merged), stored(new));
        }
        let conflicts = |new: &Value| crd::apply_conflicts(version.schema(), &live, new, &manifest(80));
        assert_eq!(conflicts(&manifest(81)), ["spec.atomic"]);
        assert_eq!(conflicts(&live), [""; 0]);
    });
}

/// Guards against a quadratic merge: searching the list for each item would take minutes for this input.
#[test]
fn a_long_set_is_merged() {
    let object = json!({ "spec": Vec::from_iter(0..30_000) });
    let schema = "{type: array, items: {type: integer}, x-kubernetes-list-type: set}";
    let merged = with_spec(schema, |version| {
        crd::merge_applied(version.schema(), &object, &object, Some(&object), &[])
    });
    assert!(merged == object);
}

#[test]
fn the_patterns_of_a_schema_share_a_memory_limit() {
    let errors = |count: fn(usize) -> usize| {
        let field = |index| {
            (
                format!("f{index}"),
                json!({ "type": "string", "pattern": format!(r"\pL{{{}}}", count(index)) }),
            )
        };
        let schema = json!({ "type": "object", "properties": Value::Object((0..40).map(field).collect()) });
        crd::Schema::parse(&schema, "").1
    };
    assert_eq!(errors(|_| 250), [], "equal patterns count once");
    assert!(
        errors(|index| 250 + index)[0]
            .message
            .contains("more than 128 MiB")
    );
}
