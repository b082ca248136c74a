use super::*;

fn target(kind: Kind, name: &str) -> Target {
    Target {
        kind,
        crd: None,
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        subresource: None,
        is_older_version: false,
    }
}

fn parse(target: &Target, body: Value) -> Result<Object, Failure> {
    let mut object = parse_unvalidated(target, body)?.object;
    client_view::apply_defaults(&mut object);
    Ok(object)
}

fn web() -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": "web", "uid": "u1", "creationTimestamp": null, "annotations": { "a": "b" } },
        "spec": {
            "replicas": 2, "selector": { "matchLabels": { "app": "web" } }, "strategy": {},
            "template": {
                "metadata": { "creationTimestamp": null, "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "main", "image": "web:1", "resources": {} }] },
            },
        },
        "status": { "replicas": 7, "somethingNew": true },
    })
}

#[test]
fn server_set_fields_are_dropped_from_the_body() {
    let object = parse(&target(Kind::Deployment, ""), web()).unwrap();
    let meta = object::meta(&object);
    assert_eq!((meta.namespace.as_str(), meta.uid.as_str()), ("shop", "u1"));
    assert_eq!(object::status_bytes(&object), 0);
}

#[test]
fn body_must_match_the_path() {
    let code = |target: &Target, change: fn(&mut Value)| {
        let mut body = web();
        change(&mut body);
        parse(target, body).map_or_else(|failure| failure.code().as_u16(), |_| 200)
    };
    let web = target(Kind::Deployment, "web");
    assert_eq!(code(&web, |_| {}), 200);
    assert_eq!(
        code(&web, |body| drop(body.as_object_mut().unwrap().remove("kind"))),
        200
    );
    assert_eq!(code(&web, |body| body["metadata"]["name"] = "other".into()), 400);
    assert_eq!(
        code(&web, |body| body["metadata"]["namespace"] = "other".into()),
        400
    );
    assert_eq!(code(&web, |body| body["kind"] = "Pod".into()), 400);
    assert_eq!(
        code(&web, |body| body["spec"]["replica"] = 1.into()),
        400,
        "an unknown field"
    );
}

/// `kubectl apply` and `kubectl rollout undo` patch fields that exist only in the client's view of the object.
#[test]
fn patch_applies_to_the_defaulted_client_view() {
    let web = target(Kind::Deployment, "web");
    let live = parse(&web, self::web()).unwrap();
    let spec = |patch: Value, how| {
        let patched = patch_document(&web, live.clone(), &patch, how).unwrap();
        let object = parse(&web, patched).unwrap();
        response::object(object)
    };
    let strategic = json!({ "spec": { "template": { "spec": {
            "$setElementOrder/containers": [{ "name": "main" }], "containers": [{ "name": "main", "image": "web:2" }],
        } } } });
    let changed = spec(strategic, patch::PatchType::Strategic);
    assert_eq!(
        changed["spec"]["template"]["spec"]["containers"][0]["image"],
        "web:2"
    );
    let steps = json!([
        { "op": "replace", "path": "/spec/strategy/rollingUpdate/maxSurge", "value": 1 },
        { "op": "replace", "path": "/metadata/annotations", "value": { "c": "d" } },
    ]);
    let changed = spec(steps, patch::PatchType::Json);
    assert_eq!(changed["spec"]["strategy"]["rollingUpdate"]["maxSurge"], 1);
    assert_eq!(changed["metadata"]["annotations"], json!({ "c": "d" }));

    let limits = "/spec/template/spec/containers/0/resources/limits";
    let steps = json!([{ "op": "add", "path": limits, "value": { "cpu": "1" } }]);
    assert_eq!(
        spec(steps, patch::PatchType::Json).pointer(limits),
        Some(&json!({ "cpu": "1" }))
    );
}

/// If an empty patch changed the stored object, each `kubectl label` would start a rollout.
#[test]
fn empty_patch_leaves_the_stored_object_unchanged() {
    let web = target(Kind::Deployment, "web");
    let live = parse(&web, self::web()).unwrap();
    let patched = patch_document(&web, live.clone(), &json!({}), patch::PatchType::Strategic).unwrap();
    let mut back = parse(&web, patched).unwrap();
    client_view::Spellings::take(&mut back, Some(&live)).restore(&mut back);
    assert_eq!(back, live);
}
