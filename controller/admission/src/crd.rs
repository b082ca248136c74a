//! Admission of custom resources: merges, defaults and validates them according to their CRD.

use std::sync::Arc;

use model::crd::{self, Definition, Version};
use model::object;
use model::validate::FieldError;
use proto::Feature;
use proto::v1::{Object, OwnerReference};
use rpc::v1::{ApplyItem, Refusal};

use super::item::{Admission, AdmittedItem};
use super::refusal::{Reason, invalid};
use super::rejected_values::invalid_with_values;

/// Returns the CRD version that an object is written in.
fn find_version<'a>(definition: &'a Definition, object: &Object) -> Option<Version<'a>> {
    match crd::version_of(object) {
        "" => definition.storage_version(),
        // Field ownership and admission webhooks skip an item of a version that is not served, and rely on its rejection here.
        name => definition.version(name),
    }
}

/// Returns the version that an admitted object records. With a conversion webhook it is the version of the request, until the object is
/// converted. Otherwise the content is valid in every version, and the object records the storage version unless that is implied.
fn recorded_version<'a>(definition: &'a Definition, version: &Version<'a>, level: u32) -> &'a str {
    let storage = definition.storage_version_name();
    let is_implied = definition
        .stored_versions()
        .first()
        .is_none_or(|first| first == storage);
    match definition.conversion_webhook() {
        Some(_) => version.name(),
        None if is_implied || !Feature::ConversionWebhooks.is_in(level) => "",
        None => storage,
    }
}

fn is_in_status(error: &FieldError) -> bool {
    error.path.split(['.', '[']).next() == Some("status")
}

impl Admission<'_> {
    pub(super) fn find_crd(&self, object: &Object) -> Option<Arc<Definition>> {
        let name = crd::split_name(&object::meta(object).name).0;
        let name = match name {
            "" => crd::split_name(&object::meta(object).generate_name).0,
            name => name,
        };
        let definition = self.definitions.get(name)?;
        let is_it = definition.is_established() && object::try_kind(object) == Some(definition.kind());
        is_it.then(|| definition.clone())
    }

    /// Merges the body of an applied custom resource. `given` is the manifest, and `object` is already merged except for its body.
    pub(super) fn merge_custom_resource(
        &self,
        object: &mut Object,
        given: &Object,
        live: &Object,
        applied: Option<&Object>,
        others: &[Object],
    ) {
        let Some(definition) = self.find_crd(given) else {
            return; // the missing CRD is reported later
        };
        let bodies = (
            crd::body(live),
            crd::body(given),
            find_version(&definition, given),
        );
        if let (Some(mut live), Some(new), Some(version)) = bodies {
            // The CRD may have dropped a field since the object was stored.
            version.prune(&mut live);
            let applied = applied.and_then(crd::body);
            let others: Vec<_> = others.iter().filter_map(crd::body).collect();
            let others: Vec<_> = others.iter().collect();
            let joined = crd::merge_applied(version.schema(), &live, &new, applied.as_ref(), &others);
            crd::set_body(object, joined);
        }
    }

    /// Returns the paths at which an object conflicts with another manager's apply.
    pub(super) fn custom_resource_conflicts(
        &self,
        live: &Object,
        object: &Object,
        other: &Object,
    ) -> Vec<String> {
        let definition = self.find_crd(object);
        let version = definition
            .as_deref()
            .and_then(|definition| find_version(definition, object));
        match (version, crd::body(live), crd::body(object), crd::body(other)) {
            (Some(version), Some(live), Some(new), Some(other)) => {
                crd::apply_conflicts(version.schema(), &live, &new, &other)
            }
            _ => Vec::new(),
        }
    }

    /// Applies the CRD's defaults, and records validation errors.
    pub(super) fn admit_custom_resource(&mut self, item: usize, object: &mut Object, live: Option<&Object>) {
        let Some(definition) = self.find_crd(object) else {
            let name = crd::split_name(&object::meta(object).name).0.to_owned();
            let message = format!("CustomResourceDefinition {name} does not exist or is not established");
            return self.refuse(item, "metadata.name", Reason::Invalid, message);
        };
        let Some(version) = find_version(&definition, object) else {
            let message = format!(
                "{} is not a served version of {}",
                crd::version_of(object),
                definition.name()
            );
            return self.refuse(item, "version", Reason::Invalid, message);
        };
        let live_version = live.map(|live| definition.content_version(live));
        if let Some(live_version) =
            live_version.filter(|it| *it != version.name() && definition.conversion_webhook().is_some())
        {
            let message = format!(
                "is {}, but the object is stored in {live_version} and this call does not convert it: apply a manifest instead",
                version.name()
            );
            return self.refuse(item, "version", Reason::Invalid, message);
        }
        let mut body = crd::body(object).unwrap_or_default();
        // A status that was stored before the CRD had the subresource stays until the operator writes it through the subresource.
        let stored_status = live.filter(|_| version.has_status()).and_then(crd::body);
        let stored_status = stored_status
            .and_then(|mut stored_status| stored_status.get_mut("status").map(serde_json::Value::take));
        if let (Some(status), Some(fields)) = (&stored_status, body.as_object_mut()) {
            fields.entry("status").or_insert_with(|| status.clone());
        }
        for path in version.prune(&mut body) {
            self.refuse(item, &path, Reason::Invalid, "unknown field");
        }
        version.apply_defaults(&mut body);
        let document = version.with_header(body.clone(), object);
        let mut errors = version.validate(&document);
        if !errors.is_empty()
            && let Some(mut before) = live.and_then(crd::body)
        {
            version.prune(&mut before);
            version.apply_defaults(&mut before);
            errors = version.validate_update(&document, &version.with_header(before, object));
        }
        // The status subresource validates the status.
        errors.retain(|error| !(version.has_status() && is_in_status(error)));
        crd::set_body(object, body);
        crd::set_version(
            object,
            recorded_version(&definition, &version, self.state.level()),
        );
        let mut whole = object.clone();
        if let Some(live) = live {
            object::copy_status(&mut whole, live);
        }
        self.check_schema_and_rules(item, errors, &version, &whole, live);
    }

    /// Records the schema errors. Only if there are none does it evaluate the CEL rules, which rely on the schema.
    fn check_schema_and_rules(
        &mut self,
        item: usize,
        errors: Vec<FieldError>,
        version: &Version<'_>,
        whole: &Object,
        live: Option<&Object>,
    ) {
        if !errors.is_empty() {
            let document = || version.to_client_json(whole);
            return self.refusals.extend(invalid_with_values(item, errors, document));
        }
        let broken = version.rule_violations(whole, live, &mut self.meter).into_iter();
        self.refusals.extend(broken.map(|broken| Refusal {
            reason: broken.reason.to_owned(),
            ..invalid(item, broken.error)
        }));
    }

    /// Admits a write to the `status` subresource, and ignores the rest of the object.
    pub(super) fn admit_custom_status(
        &mut self,
        item: usize,
        given: &ApplyItem,
        mut object: Object,
        live: Option<Object>,
    ) -> Option<AdmittedItem> {
        let Some(live) = live else {
            let message = format!("{} does not exist", object::display(&object));
            self.refuse(item, "", Reason::NotFound, message);
            return None;
        };
        let definition = self.find_crd(&object);
        let version = definition
            .as_deref()
            .and_then(|definition| find_version(definition, &object));
        let Some(version) = version.filter(Version::has_status) else {
            let message = format!("{} has no writable status subresource", object::display(&object));
            self.refuse(item, "status", Reason::Forbidden, message);
            return None;
        };
        let mut whole = object.clone();
        crd::set_body(&mut whole, crd::body(&live).unwrap_or_default());
        let mut applied = crd::content(&whole);
        version.prune(&mut applied);
        version.apply_defaults(&mut applied);
        let mut errors = version.validate(&applied);
        if !errors.is_empty() {
            let mut before = crd::content(&live);
            version.prune(&mut before);
            version.apply_defaults(&mut before);
            errors = version.validate_update(&applied, &before);
        }
        errors.retain(is_in_status);
        self.check_schema_and_rules(item, errors, &version, &whole, Some(&live));
        let fresh = self.check_preconditions(item, &object, &live);
        crd::set_status(
            &mut object,
            applied.get_mut("status").map(serde_json::Value::take),
        );
        let uid = object::meta(&live).uid.clone();
        let key = object::key(&live);
        let mut only = object::with_key(object::kind(&live), &key.namespace, &key.name);
        object::copy_status(&mut only, &object);
        object::meta_mut(&mut only).uid = uid;
        (fresh && given.object.is_some()).then_some(AdmittedItem {
            item,
            object: only,
            live: Some(live),
            last_applied: None,
            is_status: true,
        })
    }

    /// Returns whether the custom resource with this stored name has the kind and name in an owner reference.
    pub(super) fn matches_custom_owner(&self, name: &str, owner: &OwnerReference) -> bool {
        let (definition, own) = crd::split_name(name);
        let definition = self.definitions.get(definition);
        own == owner.name && definition.is_some_and(|definition| definition.names().kind == owner.kind)
    }
}
