//! Behaviour of Kubernetes' registry that applies only to writes from Kubernetes clients.

use model::validate::{Cause, FieldError};
use model::{Kind, client_view, object};
use proto::v1::{Namespace, Object};
use rpc::apply_mode::ApplyMode;
use state::node_view::node_leases;
use state::node_view::slices::{SliceGenerator, is_generated_kind};

use super::{Admission, PreparedItem};
use crate::refusal::{Reason, invalid};
use crate::results::derive_uid;

/// The prefixes of the annotations that kubectl and Kubernetes' endpoints controller write for their own bookkeeping.
const DISPENSABLE_ANNOTATIONS: [&str; 2] = ["kubectl.kubernetes.io/", "endpoints.kubernetes.io/"];

impl PreparedItem {
    /// Whether the request updates a namespace and omits `spec.finalizers`. Kubernetes records that as their removal, and restores them
    /// only afterwards (pkg/registry/core/namespace, `PrepareForUpdate`).
    pub(super) fn omits_namespace_finalizers(&self) -> bool {
        let namespace = object::of::<Namespace>(&self.object);
        self.has_kubernetes_rules
            && self.live.is_some()
            && namespace.is_some_and(|it| it.spec.as_ref().is_none_or(|spec| spec.finalizers.is_empty()))
    }

    /// Gives a Job without labels those of its pod template (pkg/apis/batch/v1/defaults.go, `SetDefaults_Job`). They include the Job's name
    /// and uid, so a new Job gets them in the second stage. A stored Job without labels stays unchanged.
    pub(super) fn default_job_labels(&mut self) {
        if !self.has_kubernetes_rules
            || object::kind(&self.object) != Kind::Job
            || !object::meta(&self.object).labels.is_empty()
        {
            return;
        }
        match self.live.as_ref().map(object::meta) {
            None => self.inherits_job_labels = true,
            Some(live) if live.labels.is_empty() => {}
            Some(live) => client_view::inherit_job_labels(&mut self.object, live),
        }
    }
}

impl Admission<'_> {
    /// Checks a write to an object that is not stored, and returns whether it was refused. A generated object exists for clients, and
    /// programs that restore backups skip it only after AlreadyExists.
    pub(super) fn refuse_by_existence(&mut self, item: usize, mode: ApplyMode, object: &Object) -> bool {
        let kind = object::kind(object);
        let generator = SliceGenerator {
            state: self.state,
            controllers: &[],
        };
        let is_generated = is_generated_kind(kind) && generator.get(kind, &object::key(object)).is_some();
        let meta = object::meta(object);
        let is_node_lease = kind == Kind::Lease
            && meta.namespace == node_leases::NAMESPACE
            && self.state.node(&meta.name).is_some();
        let (path, reason, problem) = match mode {
            ApplyMode::Create if is_generated || is_node_lease => {
                ("metadata.name", Reason::AlreadyExists, "exists already")
            }
            // Kubernetes reads the object before it validates an update.
            ApplyMode::Replace if !is_generated => ("", Reason::NotFound, "does not exist"),
            _ => return false,
        };
        self.refuse(
            item,
            path,
            reason,
            format!("{} {problem}", object::display(object)),
        );
        true
    }

    /// Whether an update of generated Endpoints may succeed without an effect. Kubernetes reverts their addresses and labels, but keeps
    /// their annotations. Programs such as Patroni store a lock there, so the write of an annotation must not appear to succeed.
    pub(super) fn may_discard_update(&self, object: &Object) -> bool {
        let meta = object::meta(object);
        let is_dispensable = |key: &String| {
            DISPENSABLE_ANNOTATIONS
                .iter()
                .any(|prefix| key.starts_with(prefix))
        };
        // Another item could remove the Service's selector, and the update would then create the object.
        self.item_count == 1
            && self.state.generates_endpoints(object)
            && meta.finalizers.is_empty()
            && meta.annotations.keys().all(is_dispensable)
    }

    /// Names a new LimitRange without a name after its uid (pkg/registry/core/limitrange, `PrepareForCreate`).
    pub(super) fn default_limit_range_name(&self, prepared: &mut PreparedItem) {
        if !prepared.has_kubernetes_rules
            || prepared.mode != ApplyMode::Create
            || object::kind(&prepared.object) != Kind::LimitRange
        {
            return;
        }
        let meta = object::meta_mut(&mut prepared.object);
        if meta.name.is_empty() && meta.generate_name.is_empty() {
            meta.name = derive_uid(self.request_id, prepared.item);
        }
    }

    /// Rejects new finalizers on a terminating object as invalid (apimachinery, pkg/api/validation, `ValidateNoNewFinalizers`). The state
    /// rejects them too, but with the reason Forbidden.
    pub(super) fn check_no_new_finalizers(&mut self, item: usize, object: &Object, live: &Object) {
        let live = object::meta(live);
        if live.deletion_timestamp.is_none() {
            return;
        }
        let mut finalizers = object::meta(object).finalizers.iter();
        if let Some(added) = finalizers.find(|name| !live.finalizers.contains(name)) {
            let message =
                format!("no new finalizers can be added while the object is being deleted: remove {added}");
            let error = FieldError::with_cause(Cause::Forbidden, "metadata.finalizers", message);
            self.refusals.push(invalid(item, error));
        }
    }
}
