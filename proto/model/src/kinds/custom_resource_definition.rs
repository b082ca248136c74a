//! CustomResourceDefinition: defines a kind of custom resource (Kubernetes, apiextensions-apiserver, pkg/apis/apiextensions/validation).

use std::collections::BTreeSet;

use proto::v1::{
    CustomResourceConversion, CustomResourceDefinition, CustomResourceDefinitionNames,
    CustomResourceDefinitionSpec, CustomResourceDefinitionStatus, CustomResourceDefinitionVersion,
};
use serde_json::Value;

use crate::admission::validation::{default_client_config, validate_client_config, validate_review_versions};
use crate::crd::{self, ESTABLISHED, Schema};
use crate::display::age;
use crate::display::jsonpath::Template;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, has_condition,
};
use crate::validate::{Cause, Errors};
use crate::{Kind, default, name};

/// Suffixes of Kubernetes' own API groups. A CRD in such a group needs the approval annotation.
const PROTECTED_GROUP_SUFFIXES: [&str; 2] = [".k8s.io", ".kubernetes.io"];
const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";
/// Maximum number of `selectableFields` in a version, as in Kubernetes.
const SELECTABLE_MAX: usize = 8;
/// Maximum number of versions. Each has its own schema, and all must fit in the size limit of one object.
const VERSIONS_MAX: usize = 32;

impl KindRules for CustomResourceDefinition {
    const INFO: KindInfo = KindInfo {
        api_version: "apiextensions.k8s.io/v1",
        plural: "customresourcedefinitions",
        short_names: &["crd", "crds"],
        categories: &["api-extensions"],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false,              // pruning would delete all its custom resources
        read_by: BuiltinRole::View, // discovery already shows every user which kinds exist
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Foundation,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        let conversion = spec.conversion.get_or_insert_default();
        default::set_if_empty(&mut conversion.strategy, "None");
        if let Some(config) = conversion
            .webhook
            .as_mut()
            .and_then(|it| it.client_config.as_mut())
        {
            default_client_config(config);
        }
        if let Some(names) = &mut spec.names {
            (names.singular, names.list_kind) = (crd::singular(names), crd::list_kind(names));
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validate_group(errors, self, spec);
        if let Some(names) = &spec.names {
            let own = format!("{}.{}", names.plural, spec.group);
            let given = self.metadata.as_ref().map_or("", |meta| &meta.name);
            if !given.is_empty() && given != own {
                errors.add("metadata.name", format!("must be {own}: plural and group"));
            }
            validate_names(errors, names);
        }
        if let Some(conversion) = &spec.conversion {
            validate_conversion(errors, conversion);
        }
        validate_versions(errors, &spec.versions);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(spec), Some(old)) = (&self.spec, &before.spec) else {
            return;
        };
        let kind = |spec: &CustomResourceDefinitionSpec| spec.names.as_ref().map(|names| names.kind.clone());
        for (path, is_same) in [
            ("spec.scope", spec.scope == old.scope),
            ("spec.names.kind", kind(spec) == kind(old)),
        ] {
            if !is_same {
                errors.add(
                    path,
                    "cannot change: delete the CRD, which deletes its objects, and create it again",
                );
            }
        }
        let stored = before.status.iter().flat_map(|status| &status.stored_versions);
        for name in stored.filter(|name| !spec.versions.iter().any(|version| version.name == **name)) {
            let message =
                format!("{name} is missing, but objects may be stored in it: keep it with served: false");
            errors.add("spec.versions", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        let conditions = self.status.as_ref().map_or(&[][..], |status| &status.conditions);
        match has_condition(conditions, ESTABLISHED, "True") {
            true => Progress::Reached,
            false => {
                let refused = conditions.iter().find(|condition| condition.status == "False");
                Progress::Waiting(refused.map_or_else(String::new, |refused| refused.message.clone()))
            }
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, _: i64) -> Vec<Cell> {
        let created = self.metadata.as_ref().and_then(|meta| meta.creation_timestamp);
        vec![
            rules::name_cell(self),
            cell(
                "CREATED AT",
                created.as_ref().map_or_else(String::new, age::format_timestamp),
            ),
        ]
    }
}

rules::status_with_conditions!(CustomResourceDefinitionStatus);

fn validate_conversion(errors: &mut Errors, conversion: &CustomResourceConversion) {
    let path = "spec.conversion.webhook";
    match (conversion.strategy.as_str(), &conversion.webhook) {
        ("Webhook", Some(webhook)) => {
            if let Some(config) = &webhook.client_config {
                validate_client_config(errors, &format!("{path}.clientConfig"), config);
            }
            let path = format!("{path}.conversionReviewVersions");
            validate_review_versions(errors, &path, &webhook.conversion_review_versions);
        }
        ("Webhook", None) => errors.add_as(Cause::Required, path, "required when strategy is set to Webhook"),
        ("None", Some(_)) => {
            let message = "should not be set when strategy is not set to Webhook";
            errors.add_as(Cause::Forbidden, path, message);
        }
        (strategy, _) => errors.one_of(
            "spec.conversion.strategy".to_owned(),
            strategy,
            &["None", "Webhook"],
        ),
    }
}

fn validate_group(
    errors: &mut Errors,
    definition: &CustomResourceDefinition,
    spec: &CustomResourceDefinitionSpec,
) {
    let group = spec.group.as_str();
    errors.check("spec.group", name::validate_dns1123_subdomain(group));
    let is_own = Kind::ALL
        .into_iter()
        .any(|kind| kind.group() == group && !kind.is_replaceable());
    if is_own || !group.contains('.') {
        let message =
            "must be a domain such as example.com; built-in API groups cannot have custom resources";
        errors.add("spec.group", message);
    }
    let annotations = definition.metadata.as_ref().map(|meta| &meta.annotations);
    let is_approved = annotations.is_some_and(|annotations| annotations.contains_key(APPROVAL_ANNOTATION));
    if PROTECTED_GROUP_SUFFIXES.iter().any(|end| group.ends_with(end)) && !is_approved {
        let message = format!(
            "is reserved for Kubernetes: the annotation {APPROVAL_ANNOTATION} must link to the API approval"
        );
        errors.add("spec.group", message);
    }
}

/// Validates a DNS label that begins with a letter (RFC 1035, section 2.3.1).
fn validate_dns1035_label(text: &str) -> name::NameResult {
    match text.starts_with(|c: char| c.is_ascii_digit()) {
        true => Err("must begin with a letter".into()),
        false => name::validate_dns1123_label(text),
    }
}

fn validate_names(errors: &mut Errors, names: &CustomResourceDefinitionNames) {
    let path = |field: &str| format!("spec.names.{field}");
    errors.check(path("plural"), validate_dns1035_label(&names.plural));
    errors.check(path("singular"), validate_dns1035_label(&names.singular));
    errors.check(
        path("kind"),
        validate_dns1035_label(&names.kind.to_ascii_lowercase()),
    );
    errors.check(
        path("listKind"),
        validate_dns1035_label(&names.list_kind.to_ascii_lowercase()),
    );
    if names.kind == names.list_kind {
        errors.add(path("listKind"), "must differ from kind");
    }
    for (field, words) in [
        ("shortNames", &names.short_names),
        ("categories", &names.categories),
    ] {
        for (index, one) in words.iter().enumerate() {
            errors.check(path(&format!("{field}[{index}]")), validate_dns1035_label(one));
        }
    }
}

fn validate_versions(errors: &mut Errors, versions: &[CustomResourceDefinitionVersion]) {
    if versions.len() > VERSIONS_MAX {
        errors.add(
            "spec.versions",
            format!("are {}, at most {VERSIONS_MAX} are possible", versions.len()),
        );
        return;
    }
    let stored = versions.iter().filter(|version| version.storage).count();
    if stored != 1 && !versions.is_empty() {
        let message = format!("exactly one must have storage: true, {stored} have it");
        errors.add("spec.versions", message);
    }
    let mut seen = BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{index}]");
        errors.check(format!("{path}.name"), validate_dns1035_label(&version.name));
        if !seen.insert(&version.name) {
            errors.add_duplicate(format!("{path}.name"), format!("{} appears twice", version.name));
        }
        validate_schema(errors, &path, version);
        validate_version_paths(errors, &path, version);
    }
}

fn validate_schema(errors: &mut Errors, path: &str, version: &CustomResourceDefinitionVersion) {
    let path = format!("{path}.schema.openAPIV3Schema");
    let schema = version
        .schema
        .as_ref()
        .and_then(|schema| schema.open_apiv3_schema.as_ref());
    match schema.map(|schema| serde_json::from_str::<Value>(&schema.text)) {
        None => errors.add_required(path, "is required: it defines the fields of this version"),
        Some(Err(cause)) => errors.add(path, format!("must be a schema: {cause}")),
        Some(Ok(value)) => errors.list.extend(Schema::parse(&value, &path).1),
    }
}

fn validate_version_paths(errors: &mut Errors, path: &str, version: &CustomResourceDefinitionVersion) {
    let scale = version
        .subresources
        .as_ref()
        .and_then(|parts| parts.scale.as_ref());
    if let Some(scale) = scale {
        for (field, text, begin) in [
            ("specReplicasPath", &scale.spec_replicas_path, ".spec."),
            ("statusReplicasPath", &scale.status_replicas_path, ".status."),
            ("labelSelectorPath", &scale.label_selector_path, "."),
        ] {
            let is_unset = field == "labelSelectorPath" && text.is_empty();
            if !is_unset && (!text.starts_with(begin) || !is_simple_path(text)) {
                let message = format!("must be a path of fields, as {begin}replicas");
                errors.add(format!("{path}.subresources.scale.{field}"), message);
            }
        }
    }
    for (index, column) in version.additional_printer_columns.iter().enumerate() {
        if let Err(cause) = format!("{{{}}}", column.json_path).parse::<Template>() {
            errors.add(
                format!("{path}.additionalPrinterColumns[{index}].jsonPath"),
                cause,
            );
        }
    }
    let fields = &version.selectable_fields;
    if fields.len() > SELECTABLE_MAX {
        let message = format!("are {}, at most {SELECTABLE_MAX} are possible", fields.len());
        errors.add(format!("{path}.selectableFields"), message);
    }
    for (index, field) in fields.iter().enumerate() {
        if !is_simple_path(&field.json_path) {
            let message = "must be a path of fields, as .spec.color";
            errors.add(format!("{path}.selectableFields[{index}].jsonPath"), message);
        }
    }
}

/// Whether a JSONPath consists only of `.field` segments.
fn is_simple_path(path: &str) -> bool {
    let field =
        |field: &str| !field.is_empty() && field.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    path.strip_prefix('.')
        .is_some_and(|path| path.split('.').all(field))
}
