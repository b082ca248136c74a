//! Writes one document, compressed. The schema of one CRD at a time is in memory as a tree, because a cluster can have hundreds.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use flate2::Compression;
use flate2::write::GzEncoder;
use model::Kind;
use model::crd::Definition;
use serde_json::{Value, json};

use super::built_in::Schemas;
use super::paths::{self, Resource};
use super::{custom, protobuf};
use crate::{VERSION, discovery, response};

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub(super) enum Format {
    V2Json,
    V2Protobuf,
    V3,
}

impl Format {
    /// Returns a reference to a definition, to which a description can be added.
    pub(super) fn reference(self, name: &str) -> Value {
        match self {
            // OpenAPI 3 ignores the siblings of `$ref`.
            Self::V3 => json!({ "allOf": [self.plain_reference(name)] }),
            Self::V2Json | Self::V2Protobuf => self.plain_reference(name),
        }
    }

    pub(super) fn plain_reference(self, name: &str) -> Value {
        match self {
            Self::V3 => json!({ "$ref": format!("#/components/schemas/{name}") }),
            Self::V2Json | Self::V2Protobuf => json!({ "$ref": format!("#/definitions/{name}") }),
        }
    }
}

/// The content of a document.
pub(super) struct Document {
    pub(super) format: Format,
    /// The only group version that the document covers, if any.
    pub(super) api_version: Option<String>,
    pub(super) crds: Vec<Arc<Definition>>,
}

impl Document {
    pub(super) fn to_gzip(&self) -> io::Result<Vec<u8>> {
        let mut packing = BufWriter::new(GzEncoder::new(Vec::new(), Compression::fast()));
        self.write(&mut packing)?;
        packing.into_inner()?.finish()
    }

    fn replaces(&self, kind: Kind) -> bool {
        kind.is_replaceable() && self.crds.iter().any(|crd| crd.group() == kind.group())
    }

    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let covers = |version: &str| self.api_version.as_ref().is_none_or(|own| own == version);
        let mut built_in = Schemas::new(self.format);
        let mut resources: Vec<Resource> = Vec::new();
        for version in discovery::versions().filter(|version| covers(version)) {
            let kinds =
                response::kinds_in_version(version).filter(|kind| !kind.is_custom() && !self.replaces(*kind));
            resources.extend(kinds.map(|kind| built_in.add_kind(kind, version)));
        }
        let mut custom = Vec::new();
        for crd in &self.crds {
            for version in crd.versions() {
                let resource = custom::resource(crd, &version);
                // The reversed name of a group can equal a package of built-in definitions.
                let is_taken =
                    [resource.definition(), resource.list_definition()].map(|it| built_in.has(&it));
                if covers(&resource.api_version) && is_taken == [false; 2] {
                    custom.push((resource, version));
                }
            }
        }
        let format = self.format;
        let all = || {
            resources
                .iter()
                .chain(custom.iter().map(|(resource, _)| resource))
        };
        let paths = all().flat_map(|resource| paths::describe(resource, format));
        let lists = all().map(|resource| (resource.list_definition(), resource.list_schema(format)));
        let schemas = custom
            .iter()
            .map(|(resource, version)| (resource.definition(), custom::schema(resource, version, format)));
        let schemas = built_in.into_definitions().chain(schemas).chain(lists);
        let info = json!({ "title": "Kubernetes", "version": VERSION });
        let (head, middle, tail) = match format {
            Format::V2Protobuf => return protobuf::write_document(out, &info, paths, schemas),
            Format::V2Json => (r#""swagger":"2.0""#, r#""definitions":"#, "}"),
            Format::V3 => (r#""openapi":"3.0.0""#, r#""components":{"schemas":"#, "}}"),
        };
        write!(out, r#"{{{head},"info":{info},"paths":"#)?;
        write_map(out, paths)?;
        write!(out, ",{middle}")?;
        write_map(out, schemas)?;
        out.write_all(tail.as_bytes())
    }
}

fn write_map(out: &mut impl Write, entries: impl Iterator<Item = (String, Value)>) -> io::Result<()> {
    out.write_all(b"{")?;
    for (index, (name, value)) in entries.enumerate() {
        let separator = if index == 0 { "" } else { "," };
        write!(out, "{separator}{}:", Value::from(name))?;
        serde_json::to_writer(&mut *out, &value)?;
    }
    out.write_all(b"}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(format: Format, api_version: Option<&str>) -> Value {
        let document = Document {
            format,
            api_version: api_version.map(str::to_owned),
            crds: Vec::new(),
        };
        let mut text = Vec::new();
        document.write(&mut text).unwrap();
        serde_json::from_slice(&text).unwrap()
    }

    fn assert_references_resolve(document: &Value) {
        for reference in document.to_string().split(r##""$ref":"#"##).skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(
                document.pointer(pointer).is_some_and(Value::is_object),
                "{pointer}"
            );
        }
    }

    #[test]
    fn v3_document_has_merge_keys_parameters_and_valid_references() {
        let document = build(Format::V3, Some("apps/v1"));
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        assert!(patch["parameters"].to_string().contains("fieldValidation"));
        assert!(patch["requestBody"]["content"]["application/strategic-merge-patch+json"].is_object());
        let schemas = &document["components"]["schemas"];
        let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        let port = &schemas["io.k8s.api.core.v1.ContainerPort"]["properties"];
        assert_eq!(port["protocol"]["default"], "TCP");
        assert_references_resolve(&document);
    }

    /// Go's types omit empty lists and maps, so a document with one would change when a client encodes it again.
    #[test]
    fn v3_document_has_no_empty_lists_or_properties() {
        let text = build(Format::V3, None).to_string();
        for empty in [r#"":[]"#, r#""properties":{}"#] {
            assert!(!text.contains(empty), "{empty}");
        }
    }

    #[test]
    fn v2_document_has_the_definition_names_of_kubernetes() {
        let document = build(Format::V2Json, None);
        assert_references_resolve(&document);
        let definitions = &document["definitions"];
        for name in [
            "apimachinery.pkg.apis.meta.v1.ObjectMeta",
            "apimachinery.pkg.apis.meta.v1.LabelSelector",
            "apimachinery.pkg.util.intstr.IntOrString",
            "apimachinery.pkg.api.resource.Quantity",
            "api.core.v1.PodTemplateSpec",
            "api.core.v1.EphemeralContainer",
            "api.apps.v1.DeploymentCondition",
            "api.apps.v1.DeploymentList",
            "api.rbac.v1.PolicyRule",
            "api.autoscaling.v1.HorizontalPodAutoscaler",
            "apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinitionSpec",
            "kube-aggregator.pkg.apis.apiregistration.v1.APIService",
        ] {
            assert!(definitions[format!("io.k8s.{name}")].is_object(), "{name}");
        }
        assert!(definitions["io.k8s.api.apps.v1.PodSpec"].is_null());
        let pod = &definitions["io.k8s.api.core.v1.PodSpec"]["properties"];
        assert!(pod["spellings"].is_null() && pod["heldRequests"].is_null());
        assert_eq!(pod["serviceAccount"]["type"], "string");
    }
}
