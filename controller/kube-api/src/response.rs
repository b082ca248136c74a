//! Responses: content negotiation, and the serialization of objects.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use model::kinds::horizontal_pod_autoscaler::LEGACY_API_VERSION;
use model::{Kind, client_view, default, object, write};
use proto::v1::{Object, ObjectMeta};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::COMMAND;
use crate::failure::{self, Failure};
use crate::query::Query;
use crate::{table, versions};

/// The `apiVersion` of Table and PartialObjectMetadata.
pub(crate) const META_API_VERSION: &str = "meta.k8s.io/v1";

/// The format of objects in a response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ResponseFormat {
    /// The complete object.
    Full,
    /// The second API version of a kind that has two.
    OlderVersion,
    /// Only the metadata.
    Metadata,
    /// Table rows, each with this part of its object.
    Table(IncludeObject),
}

/// The part of an object that its table row includes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum IncludeObject {
    Nothing,
    /// Only the name, the namespace and the labels.
    Labels,
    Metadata,
    Object,
}

impl ResponseFormat {
    /// Picks the first supported format in the `Accept` header. The fallback is plain JSON, which every client accepts.
    pub(crate) fn parse(headers: &HeaderMap<HeaderValue>, query: &Query) -> Result<Self, Failure> {
        let wanted = parse_accept(headers).into_iter().find_map(|parameters| {
            let named = |name: &str| parameters.iter().find(|(known, _)| known == name);
            let group = named("g").is_some_and(|(_, group)| group == "meta.k8s.io");
            let word = named("as").map(|(_, word)| word.as_str());
            match word {
                Some("Table") if group => Some(Self::Table(IncludeObject::Metadata)),
                Some("PartialObjectMetadata" | "PartialObjectMetadataList") if group => Some(Self::Metadata),
                None => Some(Self::Full),
                Some(_) => None,
            }
        });
        match (wanted.unwrap_or(Self::Full), query.text("includeObject")) {
            // `kubectl get` uses no other metadata, and spends most of its time parsing each row's object three times.
            (Self::Table(_), "") if is_kubectl_get(headers) => Ok(Self::Table(IncludeObject::Labels)),
            (Self::Table(_), "" | "Metadata") => Ok(Self::Table(IncludeObject::Metadata)),
            (Self::Table(_), "None") => Ok(Self::Table(IncludeObject::Nothing)),
            (Self::Table(_), "Object") => Ok(Self::Table(IncludeObject::Object)),
            (Self::Table(_), other) => Err(failure::bad_request(format!(
                "includeObject must be None, Metadata or Object, is `{other}`"
            ))),
            (form, _) => Ok(form),
        }
    }

    /// Serializes a single object.
    pub(crate) fn write_object(self, object: Object, now: i64, text: &mut Vec<u8>) {
        let Self::Table(_) = self else {
            return self.write_item(object, now, text);
        };
        let columns = object::try_kind(&object).map(table::columns);
        text.extend_from_slice(table_prefix(&object, columns).as_bytes());
        self.write_item(object, now, text);
        text.extend(b"]}");
    }

    /// Serializes an item of a list.
    pub(crate) fn write_item(self, mut object: Object, now: i64, text: &mut Vec<u8>) {
        match self {
            Self::Full => client_view::append_json(object, text),
            Self::OlderVersion => append_json(&versions::to_other(self::object(object)), text),
            Self::Metadata => {
                default::apply_defaults(&mut object);
                write_metadata_only(&mut object, text);
            }
            Self::Table(included) => {
                text.extend(br#"{"cells":"#);
                append_json(&table::cells(&object, now), text);
                text.extend(br#","object":"#);
                match included {
                    IncludeObject::Nothing => text.extend(b"null"),
                    IncludeObject::Labels => write_labels_only(&mut object, text),
                    IncludeObject::Metadata => write_metadata_only(&mut object, text),
                    IncludeObject::Object => Self::Full.write_item(object, now, text),
                }
                text.push(b'}');
            }
        }
    }

    /// Returns the text before the items of a list. The caller closes it with `]}`.
    pub(crate) fn list_prefix(self, kind: Kind, metadata: Value) -> String {
        let version = versions::other(kind).filter(|_| self == Self::OlderVersion);
        let of = (
            format!("{kind}List"),
            version.unwrap_or(kind.api_version()).to_owned(),
        );
        self.list_prefix_for(of, metadata, || table::columns(kind))
    }

    /// Like [`ResponseFormat::list_prefix`], for a list with this kind and apiVersion.
    pub(crate) fn list_prefix_for(
        self,
        of: (String, String),
        metadata: Value,
        columns: impl FnOnce() -> Value,
    ) -> String {
        let mut list = json!({ "metadata": metadata });
        let (name, version, items) = match self {
            Self::Full | Self::OlderVersion => (of.0, of.1, "items"),
            Self::Metadata => (
                "PartialObjectMetadataList".to_owned(),
                META_API_VERSION.to_owned(),
                "items",
            ),
            Self::Table(_) => {
                list["columnDefinitions"] = columns();
                ("Table".to_owned(), META_API_VERSION.to_owned(), "rows")
            }
        };
        (list["kind"], list["apiVersion"]) = (name.into(), version.into());
        serialize_up_to_items(&list, items)
    }

    /// Builds a watch bookmark. `ends_initial_events` marks the end of the initial events.
    pub(crate) fn bookmark(self, kind: Kind, revision: u64, ends_initial_events: bool) -> Value {
        let object = self.bookmark_object(kind.as_str(), kind.api_version(), revision, ends_initial_events);
        match self {
            Self::Full => object,
            Self::OlderVersion => versions::to_other(object),
            Self::Metadata => partial_object_metadata(&object),
            Self::Table(_) => json!({
                "kind": "Table", "apiVersion": META_API_VERSION, "metadata": { "resourceVersion": revision.to_string() },
                "columnDefinitions": table::columns(kind),
                "rows": [{ "cells": table::cells(&kind.empty(), 0), "object": partial_object_metadata(&object) }],
            }),
        }
    }
}

impl ResponseFormat {
    /// Builds the object of a bookmark, which carries only a resourceVersion.
    pub(crate) fn bookmark_object(
        self,
        kind: &str,
        api_version: &str,
        revision: u64,
        ends_initial_events: bool,
    ) -> Value {
        let mut object = json!({
            "kind": kind, "apiVersion": api_version,
            "metadata": { "resourceVersion": revision.to_string(), "creationTimestamp": null },
        });
        if ends_initial_events {
            object["metadata"]["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        object
    }
}

/// Returns the text before the row in the table of a single object.
pub(crate) fn table_prefix(object: &Object, columns: Option<Value>) -> String {
    let table = json!({
        "kind": "Table", "apiVersion": META_API_VERSION,
        "metadata": { "resourceVersion": object::meta(object).resource_version }, "columnDefinitions": columns,
    });
    serialize_up_to_items(&table, "rows")
}

/// Serializes a list or a table up to the opening bracket of its items.
fn serialize_up_to_items(list: &Value, items: &str) -> String {
    let mut text = list.to_string();
    text.pop(); // remove the closing brace
    text.push_str(&format!(",\"{items}\":["));
    text
}

pub(crate) fn append_json(value: &Value, text: &mut Vec<u8>) {
    serde_json::to_writer(text, value).expect("serializing a JSON value to a Vec cannot fail");
}

pub(crate) fn partial_object_metadata(object: &Value) -> Value {
    json!({ "kind": "PartialObjectMetadata", "apiVersion": META_API_VERSION, "metadata": object["metadata"] })
}

/// Serializes a PartialObjectMetadata without converting the rest of the object, which is most of a pod.
fn write_metadata_only(object: &mut Object, text: &mut Vec<u8>) {
    client_view::show_deletion_deadline(object);
    for part in [
        r#"{"kind":"PartialObjectMetadata","apiVersion":""#,
        META_API_VERSION,
        r#"","metadata":"#,
    ] {
        text.extend_from_slice(part.as_bytes());
    }
    write::append_client_metadata(object, text);
    text.push(b'}');
}

fn write_labels_only(object: &mut Object, text: &mut Vec<u8>) {
    let whole = std::mem::take(object::meta_mut(object));
    *object::meta_mut(object) = ObjectMeta {
        name: whole.name,
        namespace: whole.namespace,
        labels: whole.labels,
        ..ObjectMeta::default()
    };
    write_metadata_only(object, text);
}

fn is_kubectl_get(headers: &HeaderMap<HeaderValue>) -> bool {
    headers
        .get(COMMAND)
        .is_some_and(|command| command == "kubectl get")
}

/// Converts an object to the JSON that kube-apiserver would return. All defaults are filled in, whichever release stored it, because
/// clients dereference them.
pub(crate) fn object(object: Object) -> Value {
    client_view::to_json(&object)
}

/// Converts an autoscaler from autoscaling/v2 to v1, which supports only CPU.
pub fn to_autoscaling_v1(mut autoscaler: Value) -> Value {
    autoscaler["apiVersion"] = LEGACY_API_VERSION.into();
    let places = [
        ("spec", "metrics", "target", "targetCPUUtilizationPercentage"),
        (
            "status",
            "currentMetrics",
            "current",
            "currentCPUUtilizationPercentage",
        ),
    ];
    for (part, list, value, name) in places {
        let Some(part) = autoscaler.get_mut(part).and_then(Value::as_object_mut) else {
            continue;
        };
        let metrics = part.remove(list).unwrap_or_default();
        let metrics = metrics.as_array().into_iter().flatten();
        let mut cpu = metrics.filter(|metric| metric["resource"]["name"] == "cpu");
        let percent = cpu
            .next()
            .map(|metric| metric["resource"][value]["averageUtilization"].clone());
        part.extend(
            percent
                .filter(Value::is_number)
                .map(|percent| (name.to_owned(), percent)),
        );
        part.retain(|name, _| !["behavior", "conditions"].contains(&name.as_str()));
    }
    // Typed clients reject a whole list if these fields are missing, even in a newly created object.
    for name in ["currentReplicas", "desiredReplicas"] {
        let count = &mut autoscaler["status"][name];
        if count.is_null() {
            *count = 0.into();
        }
    }
    autoscaler
}

/// Returns the kinds of a group version, including those that are stored in another version.
pub(crate) fn kinds_in_version(version: &str) -> impl Iterator<Item = Kind> {
    let is_it = move |kind: &Kind| versions::other(*kind) == Some(version);
    Kind::ALL
        .into_iter()
        .filter(move |kind| kind.api_version() == version || is_it(kind))
}

/// Returns the parameters of each JSON media type in the `Accept` header, the preferred one first.
pub(crate) fn parse_accept(headers: &HeaderMap<HeaderValue>) -> Vec<Vec<(String, String)>> {
    let all = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let types = all.flat_map(|value| value.split(','));
    let types = types.filter_map(|one| {
        let mut parts = one.split(';').map(str::trim);
        let is_json = matches!(parts.next()?, "application/json" | "application/*" | "*/*");
        let pairs = parts.filter_map(|part| part.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
        is_json.then(|| pairs.collect())
    });
    types.collect()
}

pub(crate) fn json(code: StatusCode, value: &Value) -> Response<Body> {
    with_content(code, "application/json", value.to_string())
}

pub(crate) fn with_content(
    code: StatusCode,
    media_type: &'static str,
    content: impl Into<Bytes>,
) -> Response<Body> {
    with_body(code, media_type, Body::new(Full::new(content.into())))
}

pub(crate) fn with_body(code: StatusCode, media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let media_type = HeaderValue::from_static(media_type);
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    response
}

/// Builds the Table of a resource that is not stored. Each row has its cells, which are strings, and its object.
pub(crate) fn string_table<'a>(columns: &[&str], rows: impl Iterator<Item = (Value, &'a Value)>) -> Value {
    let columns = columns.iter().map(|name| {
        let format = if *name == "Name" { "name" } else { "" };
        json!({ "name": name, "type": "string", "format": format, "description": "", "priority": 0 })
    });
    let rows =
        rows.map(|(cells, object)| json!({ "cells": cells, "object": partial_object_metadata(object) }));
    json!({
        "kind": "Table", "apiVersion": META_API_VERSION, "metadata": {},
        "columnDefinitions": Vec::from_iter(columns), "rows": Vec::from_iter(rows),
    })
}

#[cfg(test)]
mod tests {
    use model::{patch, read};
    use proto::v1::{ControllerRevision, ControllerRevisionData, PodSpec, PodTemplateSpec, TemplateContent};

    use super::*;

    fn form(accept: &'static str, query: &str) -> ResponseFormat {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        ResponseFormat::parse(&headers, &Query::parse(query)).unwrap()
    }

    #[test]
    fn first_supported_accept_type_is_selected() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(form(kubectl, ""), ResponseFormat::Table(IncludeObject::Metadata));
        assert_eq!(
            form(kubectl, "includeObject=Object"),
            ResponseFormat::Table(IncludeObject::Object)
        );
        assert_eq!(
            form("application/json", "includeObject=Object"),
            ResponseFormat::Full
        );
        assert_eq!(
            form("application/vnd.kubernetes.protobuf, */*", ""),
            ResponseFormat::Full
        );
        assert_eq!(
            form("application/json;as=Nothing;g=x, application/json", ""),
            ResponseFormat::Full
        );
        let partial = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        assert_eq!(form(partial, ""), ResponseFormat::Metadata);
    }

    fn read(text: &str) -> Object {
        read::manifests("test", text.as_bytes()).unwrap().remove(0).object
    }

    /// Go clients dereference these fields, and `kubectl describe` panics without them.
    #[test]
    fn defaults_are_written_out() {
        let web = object(read(
            "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: \
             {labels: {a: b}}, spec: {containers: [{name: c, image: 'c:1'}]}}}}",
        ));
        assert_eq!(web["spec"]["replicas"], 1);
        assert_eq!(web["spec"]["strategy"]["type"], "RollingUpdate");
        assert_eq!(web["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
        let pod = &web["spec"]["template"]["spec"];
        assert_eq!(
            (&pod["restartPolicy"], &pod["dnsPolicy"]),
            (&json!("Always"), &json!("ClusterFirst"))
        );
        assert!(pod["securityContext"].is_object());
    }

    #[test]
    fn empty_list_has_an_empty_array_of_items() {
        for form in [
            ResponseFormat::Full,
            ResponseFormat::Metadata,
            ResponseFormat::Table(IncludeObject::Metadata),
        ] {
            let metadata = json!({ "resourceVersion": "7", "continue": "next" });
            let text = format!("{}]}}", form.list_prefix(Kind::Pod, metadata));
            let list: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(
                list["metadata"],
                json!({ "resourceVersion": "7", "continue": "next" })
            );
            let items = if matches!(form, ResponseFormat::Table(_)) {
                "rows"
            } else {
                "items"
            };
            assert_eq!(list[items], json!([]));
        }
    }

    #[test]
    fn controller_revision_data_is_a_rollback_patch() {
        let template = PodTemplateSpec::from(TemplateContent {
            spec: Some(PodSpec {
                hostname: "old".to_owned(),
                ..PodSpec::default()
            }),
            ..Default::default()
        });
        let revision = object(object::from(ControllerRevision {
            data: Some(ControllerRevisionData {
                template: Some(template),
                raw: None,
            }),
            ..ControllerRevision::default()
        }));
        let live = json!({ "spec": { "replicas": 2, "template": { "spec": { "hostname": "new", "subdomain": "x" } } } });
        let patched = patch::apply_to_json(
            live,
            Some(Kind::StatefulSet),
            &revision["data"],
            patch::PatchType::Strategic,
        );
        let spec = &patched.unwrap()["spec"];
        assert_eq!(
            (&spec["replicas"], &spec["template"]["spec"]["hostname"]),
            (&json!(2), &json!("old"))
        );
        assert!(
            spec["template"]["spec"].get("subdomain").is_none() && spec["template"].get("$patch").is_none()
        );
    }

    /// `kubectl autoscale` up to 1.33 supports only autoscaling/v1.
    #[test]
    fn autoscaler_is_converted_to_the_requested_version() {
        let text = "{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: web}, spec: {maxReplicas: 3, \
                    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, targetCPUUtilizationPercentage: 70}}";
        let older = serialize(ResponseFormat::OlderVersion, read(text));
        assert_eq!(older["apiVersion"], "autoscaling/v1");
        assert_eq!(older["spec"]["targetCPUUtilizationPercentage"], 70);
        assert!(older["spec"].get("metrics").is_none());
        assert!(serialize(ResponseFormat::Full, read(text))["spec"]["metrics"].is_array());
    }

    #[test]
    fn bookmark_marks_the_end_of_initial_events() {
        let bookmark = ResponseFormat::Full.bookmark(Kind::Pod, 7, true);
        assert_eq!(
            (&bookmark["kind"], &bookmark["apiVersion"]),
            (&json!("Pod"), &json!("v1"))
        );
        let metadata = &bookmark["metadata"];
        assert_eq!(metadata["resourceVersion"], "7");
        assert_eq!(metadata["annotations"]["k8s.io/initial-events-end"], "true");
        assert!(ResponseFormat::Full.bookmark(Kind::Pod, 8, false)["metadata"]["annotations"].is_null());
    }

    fn serialize(form: ResponseFormat, object: Object) -> Value {
        let mut text = Vec::new();
        form.write_object(object, 0, &mut text);
        serde_json::from_slice(&text).unwrap()
    }

    #[test]
    fn kubectl_get_rows_contain_only_name_namespace_and_labels() {
        let mut pod = object::with_key(Kind::Pod, "shop", "web");
        let meta = object::meta_mut(&mut pod);
        meta.labels.insert("app".to_owned(), "web".to_owned());
        meta.annotations.insert("note".to_owned(), "long".to_owned());
        let table = serialize(ResponseFormat::Table(IncludeObject::Labels), pod);
        let kept = json!({ "name": "web", "namespace": "shop", "labels": { "app": "web" } });
        assert_eq!(table["rows"][0]["object"]["metadata"], kept);
    }

    #[test]
    fn jobs_include_suspend_false() {
        let job = object::from(proto::v1::Job {
            spec: Some(proto::v1::JobSpec::default()),
            ..Default::default()
        });
        let cron_job = object::from(proto::v1::CronJob {
            spec: Some(proto::v1::CronJobSpec::default()),
            ..Default::default()
        });
        for one in [job, cron_job] {
            assert_eq!(object(one)["spec"]["suspend"], false);
        }
    }

    #[test]
    fn each_format_includes_the_requested_part_of_the_object() {
        for kind in Kind::ALL {
            let one = object::with_key(kind, "default", "a\"b");
            let whole = object(one.clone());
            assert_eq!(serialize(ResponseFormat::Full, one.clone()), whole);
            assert_eq!(
                serialize(ResponseFormat::Metadata, one.clone()),
                partial_object_metadata(&whole)
            );
            let row = |included| serialize(ResponseFormat::Table(included), one.clone())["rows"][0].take();
            let bare = json!({ "cells": table::cells(&one, 0), "object": null });
            assert_eq!(row(IncludeObject::Nothing), bare);
            assert_eq!(row(IncludeObject::Metadata)["object"]["metadata"]["name"], "a\"b");
            assert_eq!(row(IncludeObject::Labels)["object"]["metadata"]["name"], "a\"b");
            assert_eq!(row(IncludeObject::Object)["object"], whole);
        }
    }

    #[test]
    fn deletion_timestamp_of_a_pod_includes_its_grace_period_in_every_format() {
        let mut pod = object::with_key(Kind::Pod, "default", "web");
        let meta = object::meta_mut(&mut pod);
        meta.deletion_timestamp = Some(proto::Timestamp {
            seconds: 60,
            nanos: 0,
        });
        meta.deletion_grace_period_seconds = Some(300);
        let tables = [IncludeObject::Metadata, IncludeObject::Object].map(ResponseFormat::Table);
        for format in [[ResponseFormat::Full, ResponseFormat::Metadata], tables].concat() {
            let mut text = Vec::new();
            format.write_item(pod.clone(), 0, &mut text);
            let text = String::from_utf8(text).unwrap();
            assert!(
                text.contains(r#""deletionTimestamp":"1970-01-01T00:06:00Z""#),
                "{text}"
            );
        }
    }
}
