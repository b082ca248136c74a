//! Responses: content negotiation, and the serialization of objects.

use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use model::kinds::horizontal_pod_autoscaler::OLDER_VERSION;
use model::{Kind, default, object, write};
use proto::v1::{Object, ObjectMeta};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::amendment::amendment;
use crate::call::COMMAND;
use crate::failure::{self, Failure};
use crate::query::Query;
use crate::table;

/// The `apiVersion` of Table and PartialObjectMetadata.
pub(crate) const META: &str = "meta.k8s.io/v1";

/// Smaller documents are not compressed, because they fit into one or two packets.
const PACKED_BYTES_MIN: usize = 2 << 10;

/// The format of objects in a response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Form {
    /// The complete object.
    Whole,
    /// The earlier API version of the only kind that has two, HorizontalPodAutoscaler.
    Older,
    /// Only the metadata.
    Metadata,
    /// Table rows, each with this part of its object.
    Table(Included),
}

/// The part of an object that its table row includes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Included {
    Nothing,
    /// Only the name, the namespace and the labels.
    Labels,
    Metadata,
    Object,
}

impl Form {
    /// Picks the first supported format in the `Accept` header. The fallback is plain JSON, which every client accepts.
    pub(crate) fn parse(headers: &HeaderMap<HeaderValue>, query: &Query) -> Result<Self, Failure> {
        let wanted = accepted(headers).into_iter().find_map(|parameters| {
            let named = |name: &str| parameters.iter().find(|(known, _)| known == name);
            let group = named("g").is_some_and(|(_, group)| group == "meta.k8s.io");
            let word = named("as").map(|(_, word)| word.as_str());
            match word {
                Some("Table") if group => Some(Self::Table(Included::Metadata)),
                Some("PartialObjectMetadata" | "PartialObjectMetadataList") if group => Some(Self::Metadata),
                None => Some(Self::Whole),
                Some(_) => None,
            }
        });
        match (wanted.unwrap_or(Self::Whole), query.text("includeObject")) {
            // `kubectl get` uses no other metadata, and spends most of its time parsing each row's object three times.
            (Self::Table(_), "") if is_kubectl_get(headers) => Ok(Self::Table(Included::Labels)),
            (Self::Table(_), "" | "Metadata") => Ok(Self::Table(Included::Metadata)),
            (Self::Table(_), "None") => Ok(Self::Table(Included::Nothing)),
            (Self::Table(_), "Object") => Ok(Self::Table(Included::Object)),
            (Self::Table(_), other) => Err(failure::bad(format!(
                "includeObject must be None, Metadata or Object, is `{other}`"
            ))),
            (form, _) => Ok(form),
        }
    }

    /// Serializes a single object.
    pub(crate) fn object(self, object: Object, now: i64, text: &mut Vec<u8>) {
        let Self::Table(_) = self else {
            return self.item(object, now, text);
        };
        let table = json!({
            "kind": "Table", "apiVersion": META,
            "metadata": { "resourceVersion": object::meta(&object).resource_version },
            "columnDefinitions": object::try_kind(&object).map(table::columns),
        });
        text.extend_from_slice(before_items(&table, "rows").as_bytes());
        self.item(object, now, text);
        text.extend(b"]}");
    }

    /// Serializes an item of a list.
    pub(crate) fn item(self, mut object: Object, now: i64, text: &mut Vec<u8>) {
        match self {
            Self::Whole if amendment(&object).is_some() => append(&self::object(object), text),
            Self::Whole => {
                default::object(&mut object);
                write::client_text(&object, text);
            }
            Self::Older => append(&older(self::object(object)), text),
            Self::Metadata => {
                default::object(&mut object);
                metadata_alone(object::meta(&object), text);
            }
            Self::Table(included) => {
                text.extend(br#"{"cells":"#);
                append(&table::cells(&object, now), text);
                text.extend(br#","object":"#);
                match included {
                    Included::Nothing => text.extend(b"null"),
                    Included::Labels => labels_alone(&mut object, text),
                    Included::Metadata => metadata_alone(object::meta(&object), text),
                    Included::Object => Self::Whole.item(object, now, text),
                }
                text.push(b'}');
            }
        }
    }

    /// Returns the text before the items of a list. The caller closes it with `]}`.
    pub(crate) fn opening(self, kind: Kind, revision: u64, go_on: &str) -> String {
        let of = (format!("{kind}List"), kind.api_version().to_owned());
        self.open(of, revision, go_on, || table::columns(kind))
    }

    /// Like [`Form::opening`], for a list with this kind and apiVersion.
    pub(crate) fn open(
        self,
        of: (String, String),
        revision: u64,
        go_on: &str,
        columns: impl FnOnce() -> Value,
    ) -> String {
        let mut list = json!({ "metadata": { "resourceVersion": revision.to_string() } });
        if !go_on.is_empty() {
            list["metadata"]["continue"] = go_on.into();
        }
        let (name, version, items) = match self {
            Self::Whole => (of.0, of.1, "items"),
            Self::Older => (of.0, OLDER_VERSION.to_owned(), "items"),
            Self::Metadata => ("PartialObjectMetadataList".to_owned(), META.to_owned(), "items"),
            Self::Table(_) => {
                list["columnDefinitions"] = columns();
                ("Table".to_owned(), META.to_owned(), "rows")
            }
        };
        (list["kind"], list["apiVersion"]) = (name.into(), version.into());
        before_items(&list, items)
    }

    /// Builds a watch bookmark. `over` marks the end of the initial events.
    pub(crate) fn bookmark(self, kind: Kind, revision: u64, over: bool) -> Value {
        let object = self.mark(kind.as_str(), kind.api_version(), revision, over);
        match self {
            Self::Whole => object,
            Self::Older => older(object),
            Self::Metadata => metadata(&object),
            Self::Table(_) => json!({
                "kind": "Table", "apiVersion": META, "metadata": { "resourceVersion": revision.to_string() },
                "columnDefinitions": table::columns(kind),
                "rows": [{ "cells": table::cells(&kind.empty(), 0), "object": metadata(&object) }],
            }),
        }
    }
}

impl Form {
    /// Builds the object of a bookmark, which carries only a resourceVersion.
    pub(crate) fn mark(self, kind: &str, api_version: &str, revision: u64, over: bool) -> Value {
        let mut object = json!({
            "kind": kind, "apiVersion": api_version,
            "metadata": { "resourceVersion": revision.to_string(), "creationTimestamp": null },
        });
        if over {
            object["metadata"]["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        object
    }
}

/// Serializes a list or a table up to the opening bracket of its items.
fn before_items(list: &Value, items: &str) -> String {
    let mut text = list.to_string();
    text.pop(); // remove the closing brace
    text.push_str(&format!(",\"{items}\":["));
    text
}

pub(crate) fn append(value: &Value, text: &mut Vec<u8>) {
    serde_json::to_writer(text, value).expect("serializing a JSON value to a Vec cannot fail");
}

pub(crate) fn metadata(object: &Value) -> Value {
    json!({ "kind": "PartialObjectMetadata", "apiVersion": META, "metadata": object["metadata"] })
}

/// Serializes a PartialObjectMetadata without converting the rest of the object, which is most of a pod.
fn metadata_alone(metadata: &ObjectMeta, text: &mut Vec<u8>) {
    for part in [
        r#"{"kind":"PartialObjectMetadata","apiVersion":""#,
        META,
        r#"","metadata":"#,
    ] {
        text.extend_from_slice(part.as_bytes());
    }
    write::client_metadata(metadata, text);
    text.push(b'}');
}

fn labels_alone(object: &mut Object, text: &mut Vec<u8>) {
    let whole = std::mem::take(object::meta_mut(object));
    let shown = ObjectMeta {
        name: whole.name,
        namespace: whole.namespace,
        labels: whole.labels,
        ..ObjectMeta::default()
    };
    metadata_alone(&shown, text);
}

fn is_kubectl_get(headers: &HeaderMap<HeaderValue>) -> bool {
    headers.get(COMMAND).is_some_and(|said| said == "kubectl get")
}

/// Converts an object to the JSON that kube-apiserver would return. All defaults are filled in, whichever release stored it, because
/// clients dereference them.
pub(crate) fn object(mut object: Object) -> Value {
    default::object(&mut object);
    let mut value = write::client_json(&object);
    if let Some(amend) = amendment(&object) {
        amend(&mut value);
    }
    value
}

/// Converts an autoscaler from autoscaling/v2 to v1, which supports only CPU.
fn older(mut autoscaler: Value) -> Value {
    autoscaler["apiVersion"] = OLDER_VERSION.into();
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

/// Returns the kinds of a group version. autoscaling/v1 serves the same kind as v2.
pub(crate) fn kinds(version: &str) -> impl Iterator<Item = Kind> {
    let is_it = move |kind: &Kind| *kind == Kind::HorizontalPodAutoscaler && version == OLDER_VERSION;
    Kind::ALL
        .into_iter()
        .filter(move |kind| kind.api_version() == version || is_it(kind))
}

/// Returns the parameters of each JSON media type in the `Accept` header, the preferred one first.
pub(crate) fn accepted(headers: &HeaderMap<HeaderValue>) -> Vec<Vec<(String, String)>> {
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
    response(code, "application/json", value.to_string())
}

pub(crate) fn response(
    code: StatusCode,
    media_type: &'static str,
    content: impl Into<Bytes>,
) -> Response<Body> {
    with_body(code, media_type, Body::new(Full::new(content.into())))
}

/// Builds a response, compressed with gzip if the client accepts that.
pub(crate) fn packed(
    headers: &HeaderMap<HeaderValue>,
    media_type: &'static str,
    content: impl Into<Vec<u8>>,
) -> Response<Body> {
    let content = content.into();
    let takes = headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut takes = takes.flat_map(|value| value.split(',')).map(str::trim);
    if content.len() < PACKED_BYTES_MIN || !takes.any(|one| one == "gzip" || one.starts_with("gzip;q=1")) {
        return response(StatusCode::OK, media_type, content);
    }
    let mut packing = GzEncoder::new(Vec::new(), Compression::fast());
    // Compressing in memory cannot fail. If it did, the uncompressed document would do.
    let packed = packing.write_all(&content).and_then(|()| packing.finish());
    let Ok(packed) = packed else {
        return response(StatusCode::OK, media_type, content);
    };
    let mut response = response(StatusCode::OK, media_type, packed);
    let headers = response.headers_mut();
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    response
}

pub(crate) fn with_body(code: StatusCode, media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let media_type = HeaderValue::from_static(media_type);
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    response
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use http_body_util::BodyExt;
    use model::{patch, read};
    use proto::v1::{ControllerRevision, ControllerRevisionData, PodSpec, PodTemplate, PodTemplateSpec};

    use super::*;

    fn form(accept: &'static str, query: &str) -> Form {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        Form::parse(&headers, &Query::parse(query)).unwrap()
    }

    #[test]
    fn the_first_form_that_is_known_is_taken() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(form(kubectl, ""), Form::Table(Included::Metadata));
        assert_eq!(
            form(kubectl, "includeObject=Object"),
            Form::Table(Included::Object)
        );
        assert_eq!(form("application/json", "includeObject=Object"), Form::Whole);
        assert_eq!(form("application/vnd.kubernetes.protobuf, */*", ""), Form::Whole);
        assert_eq!(
            form("application/json;as=Nothing;g=x, application/json", ""),
            Form::Whole
        );
        let partial = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        assert_eq!(form(partial, ""), Form::Metadata);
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

    #[tokio::test]
    async fn a_document_is_packed_for_whoever_takes_it_so() {
        let text = "long ".repeat(1000);
        for (takes, encoding) in [
            ("gzip, deflate", Some("gzip")),
            ("identity", None),
            ("gzip;q=0", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(takes));
            let response = packed(&headers, "text/plain", text.clone());
            let named = response
                .headers()
                .get(CONTENT_ENCODING)
                .and_then(|value| value.to_str().ok());
            assert_eq!(named, encoding, "{takes}");
            let bytes = response.into_body().collect().await.unwrap().to_bytes();
            let mut plain = String::new();
            match encoding {
                Some(_) => flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut plain),
                None => (&bytes[..]).read_to_string(&mut plain),
            }
            .unwrap();
            assert!(plain == text, "{takes}");
        }
    }

    #[test]
    fn a_list_is_whole_json_and_never_null() {
        for form in [Form::Whole, Form::Metadata, Form::Table(Included::Metadata)] {
            let text = format!("{}]}}", form.opening(Kind::Pod, 7, "next"));
            let list: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(
                list["metadata"],
                json!({ "resourceVersion": "7", "continue": "next" })
            );
            let items = if matches!(form, Form::Table(_)) {
                "rows"
            } else {
                "items"
            };
            assert_eq!(list[items], json!([]));
        }
    }

    #[test]
    fn a_revision_is_a_patch_that_brings_it_back() {
        let template = PodTemplateSpec::from(PodTemplate {
            spec: Some(PodSpec {
                hostname: "old".to_owned(),
                ..PodSpec::default()
            }),
            ..Default::default()
        });
        let revision = object(object::from(ControllerRevision {
            data: Some(ControllerRevisionData {
                template: Some(template),
            }),
            ..ControllerRevision::default()
        }));
        let live = json!({ "spec": { "replicas": 2, "template": { "spec": { "hostname": "new", "subdomain": "x" } } } });
        let patched = patch::patched_json(
            live,
            Some(Kind::StatefulSet),
            &revision["data"],
            patch::Patch::Strategic,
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
    fn an_autoscaler_is_shown_in_the_version_that_is_asked_for() {
        let text = "{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: web}, spec: {maxReplicas: 3, \
                    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, targetCPUUtilizationPercentage: 70}}";
        let older = written(Form::Older, read(text));
        assert_eq!(older["apiVersion"], "autoscaling/v1");
        assert_eq!(older["spec"]["targetCPUUtilizationPercentage"], 70);
        assert!(older["spec"].get("metrics").is_none());
        assert!(written(Form::Whole, read(text))["spec"]["metrics"].is_array());
    }

    #[test]
    fn a_watch_says_in_kubernetes_words_that_all_was_shown() {
        let bookmark = Form::Whole.bookmark(Kind::Pod, 7, true);
        assert_eq!(
            (&bookmark["kind"], &bookmark["apiVersion"]),
            (&json!("Pod"), &json!("v1"))
        );
        let metadata = &bookmark["metadata"];
        assert_eq!(metadata["resourceVersion"], "7");
        assert_eq!(metadata["annotations"]["k8s.io/initial-events-end"], "true");
        assert!(Form::Whole.bookmark(Kind::Pod, 8, false)["metadata"]["annotations"].is_null());
    }

    fn written(form: Form, object: Object) -> Value {
        let mut text = Vec::new();
        form.object(object, 0, &mut text);
        serde_json::from_slice(&text).unwrap()
    }

    #[test]
    fn rows_for_kubectl_get_keep_what_it_shows() {
        let mut pod = object::named(Kind::Pod, "shop", "web");
        let meta = object::meta_mut(&mut pod);
        meta.labels.insert("app".to_owned(), "web".to_owned());
        meta.annotations.insert("note".to_owned(), "long".to_owned());
        let table = written(Form::Table(Included::Labels), pod);
        let kept = json!({ "name": "web", "namespace": "shop", "labels": { "app": "web" } });
        assert_eq!(table["rows"][0]["object"]["metadata"], kept);
    }

    #[test]
    fn jobs_that_are_not_suspended_say_so() {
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
    fn each_form_has_as_much_of_any_object_as_was_asked_for() {
        for kind in Kind::ALL {
            let one = object::named(kind, "default", "a\"b");
            let whole = object(one.clone());
            assert_eq!(written(Form::Whole, one.clone()), whole);
            assert_eq!(written(Form::Metadata, one.clone()), metadata(&whole));
            let row = |included| written(Form::Table(included), one.clone())["rows"][0].take();
            let bare = json!({ "cells": table::cells(&one, 0), "object": null });
            assert_eq!(row(Included::Nothing), bare);
            assert_eq!(row(Included::Metadata)["object"]["metadata"]["name"], "a\"b");
            assert_eq!(row(Included::Labels)["object"]["metadata"]["name"], "a\"b");
            assert_eq!(row(Included::Object)["object"], whole);
        }
    }
}
