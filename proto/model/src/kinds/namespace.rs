//! Namespace: a scope for object names.

use proto::v1::{Condition, Namespace, NamespaceStatus};

use crate::annotations::{compatibility, wellknown};
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, Status, cell,
};
use crate::validate::Errors;
use crate::{name, pod_security};

/// The entry of `spec.finalizers` that stands for the deletion of the namespace's content.
pub const CONTENT_FINALIZER: &str = "kubernetes";
/// Maximum number of entries in `spec.finalizers`, the same as for `metadata.finalizers`.
const FINALIZERS_MAX: usize = 32;

/// Returns the entries of `spec.finalizers` that third-party controllers must remove before the namespace can be deleted.
pub fn foreign_finalizers(namespace: &Namespace) -> impl Iterator<Item = &str> {
    let all = namespace.spec.iter().flat_map(|spec| &spec.finalizers);
    all.map(String::as_str).filter(|name| *name != CONTENT_FINALIZER)
}

/// Every namespace has [`CONTENT_FINALIZER`]. It is stored only beside other finalizers, so an ordinary namespace is the same
/// object at every schema level.
pub fn normalize_finalizers(namespace: &mut Namespace) {
    let Some(spec) = &mut namespace.spec else { return };
    if spec.finalizers.iter().all(|name| name == CONTENT_FINALIZER) {
        return spec.finalizers.clear();
    }
    let mut is_listed = false;
    spec.finalizers
        .retain(|name| name != CONTENT_FINALIZER || !std::mem::replace(&mut is_listed, true));
    // Kubernetes appends it too (pkg/registry/core/namespace, `PrepareForCreate`).
    if !is_listed {
        spec.finalizers.push(CONTENT_FINALIZER.to_owned());
    }
}

impl KindRules for Namespace {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "namespaces",
        short_names: &["ns"],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_label,
        created_by: CreatedBy::Users,
        pruned: false, // pruning would delete all its content
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Foundation,
        inactive_reason: None,
    };

    /// Always sets the name label, as Kubernetes does (pkg/apis/core/v1/defaults.go, SetDefaults_Namespace).
    fn apply_defaults(&mut self) {
        let meta = self.metadata.get_or_insert_default();
        if name::validate_dns1123_label(&meta.name).is_ok() {
            let (label, name) = (wellknown::NAMESPACE_NAME.to_owned(), meta.name.clone());
            meta.labels.insert(label, name);
        }
        normalize_finalizers(self);
    }

    fn validate(&self, errors: &mut Errors) {
        if let Some(meta) = &self.metadata
            && meta.name != pod_security::SETTINGS_NAMESPACE
            && meta.annotations.contains_key(pod_security::DEFAULT_LEVEL)
        {
            let message = format!(
                "applies to the whole cluster: set it on the namespace {}, or use the label {}",
                pod_security::SETTINGS_NAMESPACE,
                pod_security::ENFORCE
            );
            errors.add(
                format!("metadata.annotations[{}]", pod_security::DEFAULT_LEVEL),
                message,
            );
        }
        if let Some(meta) = &self.metadata
            && meta.name != compatibility::NAMESPACE
            && meta.annotations.contains_key(compatibility::ANNOTATION)
        {
            let (key, namespace) = (compatibility::ANNOTATION, compatibility::NAMESPACE);
            let message = format!("applies to the whole cluster: set it on the namespace {namespace}");
            errors.add(format!("metadata.annotations[{key}]"), message);
        }
        if foreign_finalizers(self).count() > FINALIZERS_MAX {
            return errors.add(
                "spec.finalizers",
                format!("must have at most {FINALIZERS_MAX} entries"),
            );
        }
        // Kubernetes, pkg/apis/core/validation, validateFinalizerName.
        for finalizer in foreign_finalizers(self) {
            let result = match finalizer.contains('/') {
                true => name::validate_label_key(finalizer).map_err(String::from),
                false => Err(format!(
                    "`{}` must have a domain, such as example.com/cleanup",
                    crate::text::excerpt(finalizer)
                )),
            };
            errors.check("spec.finalizers", result);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let phase = self.status.as_ref().map_or("Active", |status| &status.phase);
        vec![
            rules::name_cell(self),
            cell("STATUS", phase),
            rules::age_cell(self, now),
        ]
    }
}

impl Status for NamespaceStatus {
    fn initial() -> Self {
        Self {
            phase: "Active".to_owned(),
            conditions: Vec::new(),
        }
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}
