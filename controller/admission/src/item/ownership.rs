//! Records the field ownership of a write, and merges the manifest of an apply. [`model::managed_fields`] has the rules.

use model::crd::{self, Definition};
use model::encoding::json_size::JsonSize;
use model::managed_fields::{
    self, ApplyError, EarlierOwnership, Manifest, ObjectType, OnConflict, Subresource, Write,
};
use model::validate::FieldError;
use model::{client_view, object};
use proto::Feature;
use proto::v1::{ManagedFieldsEntry, Object};
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;
use serde_json::Value;
use state::MANAGER_BYTES_MAX;

use super::{Admission, AdmittedItem, PreparedItem, is_apply, is_status};
use crate::refusal::from_apply_error;

impl Admission<'_> {
    pub(super) fn tracks_ownership(&self) -> bool {
        self.state.supports(Feature::ManagedFields)
    }

    /// Sets the object's `managedFields`. For an apply, it first merges the manifest into the stored object. Returns none if it added
    /// refusals.
    pub(super) fn record_ownership(
        &mut self,
        mut prepared: PreparedItem,
        given: &ApplyItem,
    ) -> Option<PreparedItem> {
        // `ctl` does not show the entries, so those in its requests are outdated or from another cluster.
        if self.undo.is_none() && !given.kubernetes_rules {
            object::meta_mut(&mut prepared.object).managed_fields.clear();
        }
        if !self.tracks_ownership() && is_apply(prepared.mode) {
            self.apply_with_last_applied(&mut prepared, given);
            return Some(prepared);
        }
        let kind = object::kind(&prepared.object);
        let definition = kind
            .is_custom()
            .then(|| self.find_crd(&prepared.object))
            .flatten();
        let object_type = match &definition {
            Some(definition) => custom_type(definition, &prepared.object),
            None => (!kind.is_custom()).then_some(ObjectType::BuiltIn(kind)),
        };
        let Some(object_type) = object_type else {
            // The permission for the `scale` subresource must never cover an unrestricted object.
            if given.scale {
                let error = invalid("the CustomResourceDefinition does not serve this version");
                self.refusals.extend(from_apply_error(prepared.item, error));
                return None;
            }
            return Some(prepared); // the second stage reports the missing CRD or version
        };
        let object = std::mem::take(&mut prepared.object);
        match self.write_fields(object_type, object, &prepared, given) {
            Ok(object) => Some(PreparedItem { object, ..prepared }),
            Err(error) => {
                self.refusals.extend(from_apply_error(prepared.item, error));
                None
            }
        }
    }

    fn write_fields(
        &self,
        object_type: ObjectType<'_>,
        mut object: Object,
        prepared: &PreparedItem,
        given: &ApplyItem,
    ) -> Result<Object, ApplyError> {
        let (mode, live) = (prepared.mode, prepared.live.as_ref());
        if self.manager.len() > MANAGER_BYTES_MAX {
            return Err(invalid(format!(
                "the field manager's name must have at most {MANAGER_BYTES_MAX} bytes"
            )));
        }
        let unconverted = live.filter(|live| object::meta(live).managed_fields.is_empty());
        let last_applied = unconverted.map(|live| self.state.last_applied(&object::key(live)));
        let write = Write {
            manager: self.manager,
            object_type,
            subresource: subresource(mode, given),
            time: self.now,
            // The second stage rejects the creation of an existing object.
            live: live.filter(|_| mode != ApplyMode::Create),
            last_applied: last_applied.as_deref().unwrap_or_default(),
        };
        let mut replicas_path = None;
        if given.scale {
            let scale = match object_type {
                ObjectType::Custom(version, _) if matches!(mode, ApplyMode::Replace | ApplyMode::Patch) => {
                    version.scale()
                }
                _ => None,
            };
            let scale = scale.ok_or_else(|| {
                invalid("only a custom resource with a scale subresource can be scaled this way")
            })?;
            replicas_path = Some(scale.spec_replicas_path.as_str());
        }
        if !given.manifest.is_empty() || is_apply(mode) {
            let on_conflict = match mode == ApplyMode::Apply || given.force || !self.tracks_ownership() {
                true => OnConflict::Force,
                false => OnConflict::Fail,
            };
            object = match given.manifest.as_str() {
                "" => write.apply(object, Manifest::Typed(&given.empty), on_conflict)?,
                text => write.apply(
                    object,
                    Manifest::Json(&parse_manifest(text, replicas_path)?),
                    on_conflict,
                )?,
            };
            if !self.tracks_ownership() {
                client_view::apply_defaults(&mut object);
                client_view::clear(&mut object);
            }
            return Ok(object);
        }
        if let Some((path, live)) = replicas_path.zip(live) {
            object = write
                .with_replicas(live, &object, path)
                .map_err(ApplyError::Invalid)?;
        }
        match self.undo {
            _ if !self.tracks_ownership() => {}
            Some(last_applied) => {
                let entries = std::mem::take(&mut object::meta_mut(&mut object).managed_fields);
                let earlier = EarlierOwnership {
                    object: &object,
                    entries: &entries,
                    last_applied: &EarlierOwnership::by_manager(last_applied),
                };
                object::meta_mut(&mut object).managed_fields = write.restore(earlier);
            }
            None => write.update(&mut object).map_err(ApplyError::Invalid)?,
        }
        Ok(object)
    }

    /// Removes the entries from an object that enters the second stage, and returns those to store.
    pub(super) fn take_entries(
        &self,
        object: &mut Object,
        recorded: Vec<ManagedFieldsEntry>,
    ) -> Vec<ManagedFieldsEntry> {
        let entries = std::mem::take(&mut object::meta_mut(object).managed_fields);
        if !self.tracks_ownership() {
            return Vec::new();
        }
        // As in Kubernetes, a mutating webhook's malformed change is discarded (apiserver, pkg/endpoints/handlers/fieldmanager/admission.go).
        match entries == recorded || !managed_fields::is_valid(&entries) {
            true => recorded,
            false => entries,
        }
    }

    /// Applies the CRD's defaults, so that an update owns them and mutating admission sees them.
    pub(super) fn default_custom_resource(&self, object: &mut Object) {
        let definition = self.find_crd(object);
        let object_type = definition
            .as_deref()
            .and_then(|definition| custom_type(definition, object));
        if let (Some(ObjectType::Custom(version, _)), Some(mut body)) = (object_type, crd::body(object)) {
            let omits_status = version.has_status() && body.get("status").is_none();
            version.apply_defaults(&mut body);
            // The second stage prefers a stored status to the default.
            if let Some(fields) = body.as_object_mut().filter(|_| omits_status) {
                fields.remove("status");
            }
            crd::set_body(object, body);
        }
    }
}

/// Keeps the stored entries if the write changes nothing but their times.
pub(super) fn keep_times_if_unchanged(admitted: &mut AdmittedItem) {
    if let Some(live) = &admitted.live
        && (!admitted.is_status || object::status_equal(&admitted.object, live))
    {
        managed_fields::keep_times_if_unchanged(&mut admitted.object, live);
    }
}

/// Whether a write changed only the field ownership and the spellings, such as an implied value that an exported manifest spells out.
pub(crate) fn has_same_effect(after: &Object, live: &Object) -> bool {
    if object::kind(live).is_custom() || object::spec_equal(after, live) {
        return managed_fields::has_same_content(after, live);
    }
    let [mut after, mut live] = [after.clone(), live.clone()];
    client_view::clear(&mut after);
    client_view::clear(&mut live);
    managed_fields::has_same_content(&after, &live)
}

fn custom_type<'a>(definition: &'a Definition, object: &Object) -> Option<ObjectType<'a>> {
    let version = match crd::version_of(object) {
        "" => definition.storage_version(),
        name => definition.version(name),
    };
    Some(ObjectType::Custom(version?, definition))
}

fn subresource(mode: ApplyMode, given: &ApplyItem) -> Subresource {
    match mode {
        _ if is_status(mode) => Subresource::Status,
        ApplyMode::Debug => Subresource::EphemeralContainers,
        ApplyMode::Resize => Subresource::Resize,
        _ if given.scale => Subresource::Scale,
        _ => Subresource::None,
    }
}

/// Parses `ApplyItem.manifest`. An apply to the `scale` subresource may set only the field at `replicas_path`.
fn parse_manifest(text: &str, replicas_path: Option<&str>) -> Result<Value, ApplyError> {
    let size = JsonSize::from_text(text.as_bytes());
    size.check()
        .map_err(|cause| invalid(format!("the manifest {cause}")))?;
    let manifest: Value =
        serde_json::from_str(text).map_err(|cause| invalid(format!("the manifest is not JSON: {cause}")))?;
    let mut names = replicas_path
        .into_iter()
        .flat_map(|path| path.trim_start_matches('.').split('.'));
    let replicas = names.try_fold(&manifest, |value, name| {
        value.as_object().filter(|fields| fields.len() == 1)?.get(name)
    });
    match replicas {
        Some(value) if manifest.is_object() && (replicas_path.is_none() || value.is_u64()) => Ok(manifest),
        _ => Err(invalid(
            "the manifest must be an object, and for the scale subresource it must set only the replicas",
        )),
    }
}

fn invalid(message: impl Into<String>) -> ApplyError {
    ApplyError::Invalid(vec![FieldError::new("", message)])
}
