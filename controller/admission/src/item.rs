//! Admits one item of an apply: merges, defaults and validates it against the state and the other items of the request.

mod carry_over;
mod certificate_request;
mod csi_claims;
mod deadline;
mod ephemeral_containers;
mod finalize;
mod ingress_status;
mod kubernetes_rules;
mod last_applied;
mod manifest_status;
mod owners;
mod ownership;
mod pod_subresource;
mod repeated_restore;
mod resize;
mod server_set_fields;
mod service_addresses;
pub(super) mod status;
mod terminating;

use std::collections::{BTreeMap, BTreeSet};

use model::apply::merge;
use model::crd::{CostMeter, Definitions};
use model::validate::{EPHEMERAL_CONTAINERS_MESSAGE, FieldError};
use model::{Kind, client_view, default, managed_fields, name, object, validate};
use proto::Timestamp;
use proto::state::v1::LastApply;
use proto::v1::object::Object as Any;
use proto::v1::{ManagedFieldsEntry, Namespace, Object};
use rpc::apply_mode::{ApplyMode, OBJECT_TERMINATING};
use rpc::v1::{ApplyItem, Refusal};
use state::kinds::services::ServiceIndex;
use state::{State, rbac};

use super::AdmissionRequest;
use super::refusal::{Reason, refusal};
use super::rejected_values::invalid_with_values;
use super::results::{derive_name_suffix, derive_uid};
use carry_over::{clear_server_set_fields, copy_omitted_fields};
pub(super) use ownership::has_same_effect;

/// Maximum number of attempts to find a free name for `generateName`.
const NAME_ATTEMPTS_MAX: u32 = 16;

/// Maximum number of explicitly empty fields in one item. A realistic manifest of the maximum size has fewer.
const EMPTY_FIELDS_MAX: usize = 4096;

/// An item after the first stage of admission: merged and defaulted, but not validated. Mutating admission may replace `object`.
#[derive(Clone, Debug)]
pub struct PreparedItem {
    /// The index of the item in the request.
    pub item: usize,
    /// The type of the write.
    pub mode: ApplyMode,
    /// The requested object, with its new field ownership.
    pub object: Object,
    /// The currently stored object, if any.
    pub live: Option<Object>,
    /// See [`AdmittedItem::last_applied`].
    last_applied: Option<Object>,
    /// See `ApplyItem.kubernetesRules`.
    has_kubernetes_rules: bool,
    /// The item creates a Job that gets the labels of its pod template.
    inherits_job_labels: bool,
    /// The `managedFields` that the first stage computed.
    entries: Vec<ManagedFieldsEntry>,
}

/// An item that passed admission.
#[derive(Clone, Debug)]
pub(super) struct AdmittedItem {
    /// The index of the item in the request.
    pub(super) item: usize,
    /// The object to store.
    pub(super) object: Object,
    /// The currently stored object, if any.
    pub(super) live: Option<Object>,
    /// The manager's new last-applied configuration. None if it is unchanged, if the write is not an apply, or if the cluster records
    /// `managedFields` instead.
    pub(super) last_applied: Option<Object>,
    /// The write changes only the status.
    pub(super) is_status: bool,
}

impl AdmittedItem {
    /// Whether the write is known to change the state, so that no dry run is needed to find out.
    pub(super) fn is_certain_change(&self) -> bool {
        let Some(live) = &self.live else { return true };
        self.last_applied.is_some()
            || match (&self.object.object, &live.object) {
                _ if self.is_status => false,
                (Some(Any::ConfigMap(new)), Some(Any::ConfigMap(old))) => new.data != old.data,
                (Some(Any::Secret(new)), Some(Any::Secret(old))) => new.data != old.data,
                (Some(Any::Lease(new)), Some(Any::Lease(old))) => new.spec != old.spec,
                _ => object::kind(live).is_custom() && !object::spec_equal(&self.object, live),
            }
    }
}

/// The state of admission across all items of one request.
pub(super) struct Admission<'a> {
    pub(super) state: &'a State,
    request_id: &'a str,
    /// The number of items in the request.
    item_count: usize,
    /// The field manager.
    manager: &'a str,
    /// Set for an undo, which restores complete earlier revisions: the last-applied configurations of that time.
    undo: Option<&'a [LastApply]>,
    /// The time that changed `managedFields` entries record.
    now: Timestamp,
    /// The names of the namespaces in this request.
    namespaces: BTreeSet<String>,
    /// The allocated cluster IPs and node ports, including those of the items admitted so far.
    services: ServiceIndex,
    /// The CRDs, including those in this request.
    pub(super) definitions: Definitions,
    /// The cost of the CEL rules evaluated so far.
    pub(super) meter: CostMeter,
    /// The keys of the items admitted so far, each with its index in the request.
    seen_keys: BTreeMap<(Kind, String, String), usize>,
    pub(super) refusals: Vec<Refusal>,
    /// Objects that lose their finalizers because their namespace is finalized.
    pub(super) released: Vec<Object>,
}

impl<'a> Admission<'a> {
    pub(super) fn new(state: &'a State, request: &AdmissionRequest<'a>) -> Self {
        let namespaces = request.items.iter().filter_map(|item| {
            let object = item.object.as_ref()?;
            object::of::<Namespace>(object)?;
            Some(object::meta(object).name.clone())
        });
        Self {
            state,
            request_id: request.id,
            item_count: request.items.len(),
            manager: request.manager,
            undo: request.undo,
            now: Timestamp::default(),
            namespaces: namespaces.collect(),
            services: service_addresses::reserved_addresses(state, request.items),
            definitions: definitions(state, request.items),
            meter: CostMeter::default(),
            seen_keys: BTreeMap::new(),
            refusals: Vec::new(),
            released: Vec::new(),
        }
    }

    /// Sets the time of the request.
    pub(super) fn at(self, now: Timestamp) -> Self {
        Self { now, ..self }
    }

    /// The first stage: merges the item into the stored object, sets defaults and updates the field ownership. Returns none if it added
    /// refusals.
    pub(super) fn prepare_item(&mut self, item: usize, given: &ApplyItem) -> Option<PreparedItem> {
        let before = self.refusals.len();
        let identified = self.identify_item(item, given)?;
        let mut prepared = certificate_request::with_requester(self.merge_item(identified, given)?, given);
        prepared
            .entries
            .clone_from(&object::meta(&prepared.object).managed_fields);
        (self.refusals.len() == before).then_some(prepared)
    }

    /// The second stage: defaults, prunes and validates the possibly mutated object. Returns none if it added refusals.
    ///
    /// It uses no result of the first stage except `prepared`, so another `Admission` of the same request may run it.
    pub(super) fn finish_item(&mut self, prepared: PreparedItem) -> Option<AdmittedItem> {
        let before = self.refusals.len();
        let mut admitted = self.validate_item(prepared);
        if let Some(admitted) = &mut admitted {
            ownership::keep_times_if_unchanged(admitted);
        }
        admitted.filter(|_| self.refusals.len() == before)
    }

    /// Runs both stages without mutating admission.
    pub(super) fn admit_item(&mut self, item: usize, given: &ApplyItem) -> Option<AdmittedItem> {
        let prepared = self.prepare_item(item, given)?;
        self.finish_item(prepared)
    }

    pub(super) fn refuse(&mut self, item: usize, path: &str, reason: Reason, message: impl Into<String>) {
        self.refusals.push(refusal(item, path, reason, message));
    }

    /// Checks the kind and the mode of an item, and finds the stored object.
    fn identify_item(&mut self, item: usize, given: &ApplyItem) -> Option<PreparedItem> {
        let Some((kind, object)) = given
            .object
            .clone()
            .and_then(|object| Some((object::try_kind(&object)?, object)))
        else {
            self.refuse(item, "", Reason::Invalid, "the object has no kind");
            return None;
        };
        if let Some(message) = kind.read_only_reason() {
            self.refuse(item, "kind", Reason::Forbidden, message);
            return None;
        }
        let Some(mode) = ApplyMode::parse(&given.mode) else {
            let message = format!(
                "unknown mode `{}`: APPLY, AGREE, CREATE, REPLACE, PATCH, STATUS, PATCH_STATUS, APPROVAL, PATCH_APPROVAL, DEBUG, RESIZE or FINALIZE",
                given.mode
            );
            self.refuse(item, "", Reason::Invalid, message);
            return None;
        };
        self.check_type_meta(item, kind, &object);

        let namespace = match object::meta(&object).namespace.as_str() {
            _ if !kind.namespaced() => String::new(),
            "" => default::NAMESPACE.to_owned(),
            namespace => namespace.to_owned(),
        };
        let key = object::make_key(kind, &namespace, &object::meta(&object).name);
        let live = if key.name.is_empty() {
            None
        } else {
            self.state.get(&key)
        };
        self.check_empty_fields(item, given, &object);
        if live.is_none() && !is_status(mode) {
            self.check_repeated_restore(item, &object);
        }
        Some(PreparedItem {
            item,
            mode,
            object,
            live,
            last_applied: None,
            has_kubernetes_rules: given.kubernetes_rules,
            inherits_job_labels: false,
            entries: Vec::new(),
        })
    }

    fn merge_item(&mut self, mut prepared: PreparedItem, given: &ApplyItem) -> Option<PreparedItem> {
        let (kind, mode) = (object::kind(&prepared.object), prepared.mode);
        self.accept_written_form(&mut prepared, given);
        if mode == ApplyMode::Finalize {
            return Some(prepared);
        }
        if is_status(mode) {
            return self.record_ownership(prepared, given);
        }
        self.default_limit_range_name(&mut prepared);
        let omits_finalizers = prepared.omits_namespace_finalizers();
        finalize::keep_finalizers(&mut prepared.object, None);
        let is_aggregated = rbac::aggregation_rule(&prepared.object).is_some();
        let is_apply = is_apply(mode) || !given.manifest.is_empty();
        if is_apply {
            prepared = self.record_ownership(prepared, given)?;
        } else if let Some(live) = &prepared.live {
            let is_complete = self.undo.is_some() || given.kubernetes_rules;
            copy_omitted_fields(&mut prepared.object, live, is_complete);
            self.state.keep_protection(&mut prepared.object, live);
        }
        if let Some(Any::ClusterRole(role)) = &mut prepared.object.object
            && is_aggregated
        {
            // The request contains aggregated rules as the client read them. The state recomputes them on each write, as Kubernetes does.
            role.rules.clear();
        }
        finalize::keep_finalizers(&mut prepared.object, prepared.live.as_ref());
        prepared.default_job_labels();
        client_view::apply_defaults(&mut prepared.object);
        if kind.is_custom() {
            self.default_custom_resource(&mut prepared.object);
        }
        if !is_apply {
            prepared = self.record_ownership(prepared, given)?;
            if omits_finalizers {
                managed_fields::release(object::meta_mut(&mut prepared.object), "spec.finalizers");
            }
        }
        Some(prepared)
    }

    /// Checks the request's record of how the client spelled its values. A revision from the history already has the stored form.
    fn accept_written_form(&self, prepared: &mut PreparedItem, given: &ApplyItem) {
        let PreparedItem {
            mode, object, live, ..
        } = prepared;
        if self.undo.is_none() {
            let is_edit = matches!(
                mode,
                ApplyMode::Replace | ApplyMode::Patch | ApplyMode::Debug | ApplyMode::Resize
            ) && !object::meta(object).resource_version.is_empty();
            // An exported manifest has the effective values too.
            let is_export = matches!(mode, ApplyMode::Apply | ApplyMode::ApplyWithoutForce)
                && self.tracks_ownership()
                && !object::meta(object).resource_version.is_empty();
            client_view::accept(object, live.as_ref().filter(|_| is_edit || is_export));
            if is_export {
                client_view::to_written(object);
            }
            // The Kubernetes endpoint has already recorded these values.
            if !given.kubernetes_rules {
                client_view::add_empty_fields(object, &given.empty);
            }
        }
        if !self.tracks_ownership() || is_status(*mode) || *mode == ApplyMode::Finalize {
            client_view::clear(object);
        }
    }

    fn validate_item(&mut self, prepared: PreparedItem) -> Option<AdmittedItem> {
        let PreparedItem {
            item,
            mode,
            mut object,
            live,
            last_applied,
            has_kubernetes_rules,
            inherits_job_labels,
            entries,
        } = prepared;
        let kind = object::kind(&object);
        if has_kubernetes_rules && live.is_none() && self.refuse_by_existence(item, mode, &object) {
            return None;
        }
        // The entries have a size limit of their own, so the object is validated without them.
        let entries = self.take_entries(&mut object, entries);
        if is_status(mode) {
            client_view::clear(&mut object);
            object::meta_mut(&mut object).managed_fields = entries;
            if kind == Kind::CertificateSigningRequest || mode.is_approval() {
                return self.admit_request_status(item, mode, object, live);
            }
            return self.admit_status(item, object, live);
        }
        if mode == ApplyMode::Finalize {
            return self.admit_finalize(item, &object, live);
        }
        client_view::apply_defaults(&mut object);
        if kind.is_custom() {
            self.admit_custom_resource(item, &mut object, live.as_ref());
        }
        let random = derive_name_suffix(self.request_id, item, 0);
        for taken in
            service_addresses::allocate(&mut self.services, self.state, &mut object, live.as_ref(), random)
        {
            self.refuse(item, &taken.path, Reason::Conflict, taken.message);
        }
        let spellings = client_view::Spellings::take(&mut object, live.as_ref());
        let errors = match &live {
            Some(live) => validate::new_errors(live, &object),
            None => validate::object(&object),
        };
        let document = || client_view::to_json(&object);
        self.refusals.extend(invalid_with_values(item, errors, document));
        let updated = live.as_ref().filter(|_| mode != ApplyMode::Create);
        let is_current = self.check_server_set_fields(item, &object, updated);
        self.check_owners(item, &object, live.as_ref(), has_kubernetes_rules);
        if let Some(live) = live
            .as_ref()
            .filter(|_| has_kubernetes_rules && is_current && mode != ApplyMode::Create)
        {
            self.check_no_new_finalizers(item, &object, live);
        }
        clear_server_set_fields(&mut object);
        match &live {
            None => self.admit_create(item, kind, mode, &mut object),
            Some(live) if !has_kubernetes_rules && self.refuse_if_terminating(item, mode, &object, live) => {}
            Some(live) => self.admit_update(item, mode, &mut object, live, is_current),
        }
        if inherits_job_labels {
            let identity = object::meta(&object).clone();
            client_view::inherit_job_labels(&mut object, &identity);
        }
        match self.tracks_ownership() {
            true => spellings.restore(&mut object),
            false => client_view::clear(&mut object),
        }
        object::meta_mut(&mut object).managed_fields = entries;
        self.check_duplicate(item, kind, &object);
        Some(AdmittedItem {
            item,
            object,
            live,
            last_applied,
            is_status: false,
        })
    }

    /// Checks that each path listed as explicitly empty names a field that is not set.
    fn check_empty_fields(&mut self, item: usize, given: &ApplyItem, object: &Object) {
        if given.empty.len() > EMPTY_FIELDS_MAX {
            let message = format!(
                "the object has {} explicitly empty fields, the limit is {EMPTY_FIELDS_MAX}",
                given.empty.len()
            );
            self.refuse(item, "", Reason::Invalid, message);
            return;
        }
        for path in merge::invalid_empty_paths(object, &given.empty) {
            let message = "is listed as empty, but it has a value or is not a field";
            self.refuse(item, path, Reason::Invalid, message);
        }
    }

    /// Checks that `apiVersion` and `kind` match the type of the object.
    fn check_type_meta(&mut self, item: usize, kind: Kind, object: &Object) {
        let (api_version, applied) = object::type_meta(object);
        if !api_version.is_empty() && api_version != kind.api_version() {
            let message = format!("must be {} for {kind}, is `{api_version}`", kind.api_version());
            self.refuse(item, "apiVersion", Reason::Invalid, message);
        }
        if !applied.is_empty() && applied != kind.as_str() {
            self.refuse(
                item,
                "kind",
                Reason::Invalid,
                format!("must be {kind}, is `{applied}`"),
            );
        }
    }

    fn admit_create(&mut self, item: usize, kind: Kind, mode: ApplyMode, object: &mut Object) {
        let subject = object::display(object);
        if let Some(Any::Pod(pod)) = &object.object
            && pod
                .spec
                .as_ref()
                .is_some_and(|spec| !spec.ephemeral_containers.is_empty())
        {
            self.refuse(
                item,
                "spec.ephemeralContainers",
                Reason::Forbidden,
                EPHEMERAL_CONTAINERS_MESSAGE,
            );
        }
        if matches!(
            mode,
            ApplyMode::Replace | ApplyMode::Patch | ApplyMode::Debug | ApplyMode::Resize
        ) && !self.may_discard_update(object)
        {
            let message = format!("{subject} does not exist, so it can't be replaced");
            self.refuse(item, "", Reason::NotFound, message);
        }
        if kind == Kind::Node {
            let message = format!(
                "{subject} does not exist; a Node is created when its machine joins the cluster: see `ctl token create`"
            );
            self.refuse(item, "metadata.name", Reason::Forbidden, message);
        }
        if kind.namespaced() {
            self.check_namespace(item, &object::meta(object).namespace.clone());
        }
        self.check_signing_request(item, object);
        let uid = derive_uid(self.request_id, item);
        let meta = object::meta_mut(object);
        meta.uid = uid;
        if meta.name.is_empty() && !meta.generate_name.is_empty() {
            match self.generate_unused_name(item, kind, &meta.namespace, &meta.generate_name) {
                Some(name) => meta.name = name,
                None => {
                    let message = "cannot generate an unused name; try again".to_owned();
                    self.refuse(item, "metadata.generateName", Reason::AlreadyExists, message);
                }
            }
        }
    }

    fn check_namespace(&mut self, item: usize, namespace: &str) {
        let key = object::make_key(Kind::Namespace, "", namespace);
        let path = "metadata.namespace";
        match self.state.get(&key) {
            Some(stored) if object::meta(&stored).deletion_timestamp.is_some() => {
                let message =
                    format!("namespace {namespace} is being deleted; nothing new can be created in it");
                self.refuse(item, path, Reason::Forbidden, message);
            }
            None if !self.namespaces.contains(namespace) => {
                // A newly created namespace would lack the history of the deleted one, so during an undo the message suggests `ctl undo`.
                let verb = if self.undo.is_some() { "undo" } else { "create" };
                let message =
                    format!("namespace {namespace} does not exist; `ctl {verb} namespace {namespace}`");
                self.refuse(item, path, Reason::NotFound, message);
            }
            _ => {}
        }
    }

    fn generate_unused_name(&self, item: usize, kind: Kind, namespace: &str, prefix: &str) -> Option<String> {
        let mut names = (0..NAME_ATTEMPTS_MAX)
            .map(|round| name::generate(prefix, derive_name_suffix(self.request_id, item, round)));
        names.find(|name| {
            let key = object::make_key(kind, namespace, name);
            let place = (kind, key.namespace.clone(), key.name.clone());
            self.state.get(&key).is_none() && !self.seen_keys.contains_key(&place)
        })
    }

    /// Returns whether it rejected a write from `ctl` to a terminating object.
    fn refuse_if_terminating(
        &mut self,
        item: usize,
        mode: ApplyMode,
        object: &Object,
        live: &Object,
    ) -> bool {
        if mode == ApplyMode::Create || object::meta(live).deletion_timestamp.is_none() {
            return false;
        }
        let is_change = matches!(mode, ApplyMode::Replace | ApplyMode::Patch) && self.undo.is_none();
        let Some(message) = terminating::check_write(self.state, object, live, is_change) else {
            return false;
        };
        self.refuse(item, "metadata.name", Reason::Conflict, message);
        true
    }

    fn admit_update(
        &mut self,
        item: usize,
        mode: ApplyMode,
        object: &mut Object,
        live: &Object,
        is_current: bool,
    ) {
        let subject = object::display(live);
        let is_terminating = object::meta(live).deletion_timestamp.is_some();
        if mode == ApplyMode::Create {
            let message = if is_terminating {
                format!("{subject} exists already; it is being deleted")
            } else {
                format!("{subject} exists already")
            };
            let cause = if is_terminating { OBJECT_TERMINATING } else { "" };
            self.refusals.push(Refusal {
                cause: cause.to_owned(),
                ..refusal(item, "metadata.name", Reason::AlreadyExists, message)
            });
            return;
        }
        object::meta_mut(object).uid.clone_from(&object::meta(live).uid);
        if is_current {
            let errors: Vec<FieldError> = match mode {
                ApplyMode::Debug => {
                    match ephemeral_containers::add_ephemeral_containers(self.state, live, object) {
                        Ok(live) => validate::update(&live, object),
                        Err(error) => vec![error],
                    }
                }
                ApplyMode::Resize => resize::validate_resize(self.state, live, object),
                _ => validate::update(live, object),
            };
            let errors = errors
                .into_iter()
                .chain(csi_claims::check_update(self.state, live, object))
                .chain(deadline::check_quota_scope(self.state, live, object));
            let document = || client_view::to_json(object);
            self.refusals
                .extend(invalid_with_values(item, errors.collect(), document));
        }
    }

    /// Rejects an object that occurs twice in the request.
    fn check_duplicate(&mut self, item: usize, kind: Kind, object: &Object) {
        let meta = object::meta(object);
        if meta.name.is_empty() {
            return;
        }
        let place = (kind, meta.namespace.clone(), meta.name.clone());
        if self.seen_keys.insert(place, item).is_some() {
            let message = format!("{} is in this request twice", object::display(object));
            self.refuse(item, "metadata.name", Reason::Invalid, message);
        }
    }
}

fn is_apply(mode: ApplyMode) -> bool {
    matches!(mode, ApplyMode::Apply | ApplyMode::ApplyWithoutForce)
}

fn is_status(mode: ApplyMode) -> bool {
    mode.writes_status()
}

/// Returns the stored CRDs together with those among `items`.
pub fn definitions(state: &State, items: &[ApplyItem]) -> Definitions {
    let mut definitions = state.definitions().clone();
    let objects = items.iter().filter_map(|item| item.object.as_ref());
    for object in objects.filter(|object| object::try_kind(object) == Some(Kind::CustomResourceDefinition)) {
        definitions.insert_pending(object.clone());
    }
    definitions
}
