//! Admits one item of an apply: merges, defaults and validates it against the state and the other items of the request.

mod addresses;
mod carry_over;
mod deadline;
mod debug;
mod finalize;
mod given_status;
mod going;
mod ingress;
mod part;
mod resize;

use std::collections::{BTreeMap, BTreeSet};

use model::custom::{Definitions, Meter};
use model::merge::{self, Known};
use model::validate::{EPHEMERAL, FieldError};
use model::{Kind, default, dispute, name, object, same, validate};
use proto::state::v1::Key;
use proto::v1::object::Object as Any;
use proto::v1::{Namespace, Object, OwnerReference};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, Refusal};
use state::services::Services;
use state::{State, rbac};

use super::Asked;
use super::refusal::{Reason, invalid, refusal};
use super::results::{made_suffix, made_uid};
use carry_over::{bare, keep};

/// Maximum number of attempts to find a free name for `generateName`.
const NAMES_MAX: u32 = 16;

/// Maximum number of explicitly empty fields in one item. A realistic manifest of the maximum size has fewer.
const EMPTY_MAX: usize = 4096;

/// The error for a server-set field with a different value.
const SET_BY_CLUSTER: &str =
    "is set by the cluster and differs from the stored value; remove it from the manifest";

/// An item that passed admission.
#[derive(Clone, Debug)]
pub(super) struct Admitted {
    /// The index of the item in the request.
    pub(super) item: usize,
    /// The object to store.
    pub(super) object: Object,
    /// The currently stored object, if any.
    pub(super) live: Option<Object>,
    /// The manager's new last-applied configuration. None if it is unchanged, or if the write is not an apply.
    pub(super) said: Option<Object>,
    /// The write changes only the status.
    pub(super) is_status: bool,
}

/// The state of admission across all items of one request.
pub(super) struct Admission<'a> {
    state: &'a State,
    request: &'a str,
    /// The field manager.
    manager: &'a str,
    /// The request is an undo, which restores complete earlier revisions.
    undoes: bool,
    /// The names of the namespaces in this request.
    namespaces: BTreeSet<String>,
    /// The allocated cluster IPs and node ports, including those of the items admitted so far.
    services: Services,
    /// The CRDs, including those in this request.
    pub(super) definitions: Definitions,
    /// The cost of the CEL rules evaluated so far.
    pub(super) meter: Meter,
    /// The keys of the items admitted so far, each with its index in the request.
    taken: BTreeMap<(Kind, String, String), usize>,
    pub(super) refusals: Vec<Refusal>,
    /// Objects that lose their finalizers because their namespace is finalized.
    pub(super) released: Vec<Object>,
}

impl<'a> Admission<'a> {
    pub(super) fn new(state: &'a State, asked: &Asked<'a>) -> Self {
        let namespaces = asked.items.iter().filter_map(|item| {
            let object = item.object.as_ref()?;
            object::of::<Namespace>(object)?;
            Some(object::meta(object).name.clone())
        });
        Self {
            state,
            request: asked.id,
            manager: asked.manager,
            undoes: asked.undo.is_some(),
            namespaces: namespaces.collect(),
            services: addresses::taken(state, asked.items),
            definitions: definitions(state, asked.items),
            meter: Meter::default(),
            taken: BTreeMap::new(),
            refusals: Vec::new(),
            released: Vec::new(),
        }
    }

    /// Admits one item. Returns none if it added refusals.
    pub(super) fn item(&mut self, item: usize, given: &ApplyItem) -> Option<Admitted> {
        let before = self.refusals.len();
        let admitted = self.look(item, given);
        admitted.filter(|_| self.refusals.len() == before)
    }

    pub(super) fn refuse(&mut self, item: usize, path: &str, reason: Reason, message: impl Into<String>) {
        self.refusals.push(refusal(item, path, reason, message));
    }

    fn look(&mut self, item: usize, given: &ApplyItem) -> Option<Admitted> {
        let Some((kind, mut object)) = given
            .object
            .clone()
            .and_then(|object| Some((object::try_kind(&object)?, object)))
        else {
            self.refuse(item, "", Reason::Invalid, "the object has no kind");
            return None;
        };
        if let Some(message) = kind.refusal() {
            self.refuse(item, "kind", Reason::Forbidden, message);
            return None;
        }
        let Some(mode) = ApplyMode::parse(&given.mode) else {
            let message = format!(
                "unknown mode `{}`: APPLY, AGREE, CREATE, REPLACE, PATCH, STATUS, PATCH_STATUS, DEBUG, RESIZE or FINALIZE",
                given.mode
            );
            self.refuse(item, "", Reason::Invalid, message);
            return None;
        };
        self.type_meta(item, kind, &object);

        let namespace = match object::meta(&object).namespace.as_str() {
            _ if !kind.namespaced() => String::new(),
            "" => default::NAMESPACE.to_owned(),
            namespace => namespace.to_owned(),
        };
        let key = object::key_of(kind, &namespace, &object::meta(&object).name);
        let live = if key.name.is_empty() {
            None
        } else {
            self.state.get(&key)
        };
        if matches!(mode, ApplyMode::Status | ApplyMode::PatchStatus) {
            return match (kind, &live) {
                (Kind::Ingress, Some(live)) => self.ingress_status(item, &object, live),
                _ => self.status(item, given, object, live),
            };
        }
        if mode == ApplyMode::Finalize {
            return self.finalize(item, &object, live);
        }
        self.empty(item, given, &object);
        finalize::keep_finalizers(&mut object, None);
        if let (ApplyMode::ApplyWithoutForce, Some(live)) = (mode, &live) {
            self.disputes(item, &key, &object, live);
        }
        let gathers = rbac::aggregation_rule(&object).is_some();
        let said = matches!(mode, ApplyMode::Apply | ApplyMode::ApplyWithoutForce)
            .then(|| self.merge(&key, given, &mut object, live.as_ref()));
        if let (Some(live), None) = (&live, &said) {
            keep(&mut object, live, self.undoes);
        }
        if let Some(Any::ClusterRole(role)) = &mut object.object
            && gathers
        {
            // The request contains aggregated rules as the client read them. The state recomputes them on each write, as Kubernetes does.
            role.rules.clear();
        }
        finalize::keep_finalizers(&mut object, live.as_ref());
        default::object(&mut object);
        if kind.is_custom() {
            self.custom(item, &mut object, live.as_ref());
        }
        let random = made_suffix(self.request, item, 0);
        for taken in addresses::fill(&mut self.services, self.state, &mut object, live.as_ref(), random) {
            self.refuse(item, &taken.path, Reason::Conflict, taken.message);
        }
        if let Some(live) = &live {
            same::keep(&mut object, live);
        }
        let errors = match &live {
            Some(live) => validate::changed(live, &object),
            None => validate::object(&object),
        };
        self.refusals
            .extend(errors.into_iter().map(|error| invalid(item, error)));
        let fresh = self.server_set(item, &object, live.as_ref());
        self.owners(item, &object, live.as_ref());
        bare(&mut object);
        match &live {
            None => self.creation(item, kind, mode, &mut object),
            Some(live) => self.update(item, mode, &mut object, live, fresh),
        }
        self.once(item, kind, &object);
        Some(Admitted {
            item,
            object,
            live,
            said: said.flatten(),
            is_status: false,
        })
    }

    /// Checks that each path listed as explicitly empty names a field that is not set.
    fn empty(&mut self, item: usize, given: &ApplyItem, object: &Object) {
        if given.empty.len() > EMPTY_MAX {
            let message = format!(
                "the object has {} explicitly empty fields, the limit is {EMPTY_MAX}",
                given.empty.len()
            );
            self.refuse(item, "", Reason::Invalid, message);
            return;
        }
        for path in merge::not_empty(object, &given.empty) {
            let message = "is listed as empty, but it has a value or is not a field";
            self.refuse(item, path, Reason::Invalid, message);
        }
    }

    /// Merges the manifest into the stored object. Returns the new last-applied configuration if it changed.
    fn merge(
        &self,
        key: &Key,
        given: &ApplyItem,
        object: &mut Object,
        live: Option<&Object>,
    ) -> Option<Object> {
        default::string_data(object);
        let now = merge::said(object);
        let Some(live) = live else { return Some(now) };
        let (mine, others): (Vec<_>, Vec<_>) = self
            .state
            .said(key)
            .into_iter()
            .partition(|(manager, _)| manager == self.manager);
        let before = mine.into_iter().next().map(|(_, said)| said);
        let others: Vec<Object> = others.into_iter().map(|(_, said)| said).collect();
        let known = Known {
            said: before.as_ref(),
            others: &others,
        };
        let empty: BTreeSet<String> = given.empty.iter().cloned().collect();
        let merged = merge::apply(live, object, &empty, known);
        let given = std::mem::replace(object, merged);
        if object::kind(&given).is_custom() {
            self.join(object, &given, live, before.as_ref(), &others);
        }
        (before.as_ref() != Some(&now)).then_some(now)
    }

    /// Rejects changes to fields that another field manager owns. A forced apply skips this check.
    fn disputes(&mut self, item: usize, key: &Key, object: &Object, live: &Object) {
        let mut wanted = object.clone();
        default::string_data(&mut wanted);
        for (manager, said) in self.state.said(key) {
            if manager == self.manager {
                continue;
            }
            let mut paths = dispute::paths(live, &wanted, &said);
            if object::kind(live).is_custom() {
                paths.retain(|path| path.starts_with("metadata"));
                paths.extend(self.disputed(live, &wanted, &said));
            }
            for path in paths {
                let message = format!("conflict with {manager:?}, which applied a different value");
                self.refuse(item, &path, Reason::Conflict, message);
            }
        }
    }

    /// Checks that `apiVersion` and `kind` match the type of the object.
    fn type_meta(&mut self, item: usize, kind: Kind, object: &Object) {
        let (api_version, said) = object::type_meta(object);
        if !api_version.is_empty() && api_version != kind.api_version() {
            let message = format!("must be {} for {kind}, is `{api_version}`", kind.api_version());
            self.refuse(item, "apiVersion", Reason::Invalid, message);
        }
        if !said.is_empty() && said != kind.as_str() {
            self.refuse(
                item,
                "kind",
                Reason::Invalid,
                format!("must be {kind}, is `{said}`"),
            );
        }
    }

    /// Rejects server-set fields that differ from those of the stored object. On creation they are ignored, so a client can recreate an
    /// exported object unchanged, also in another namespace. Returns false if the uid or resourceVersion precondition fails.
    fn server_set(&mut self, item: usize, object: &Object, live: Option<&Object>) -> bool {
        let Some(live) = live else {
            return true;
        };
        if !self.is_seen(item, object, live) {
            return false;
        }
        let given = object::meta(object);
        let there = object::meta(live);
        let fields = [
            (
                "generation",
                given.generation == 0 || given.generation == there.generation,
            ),
            (
                "creationTimestamp",
                given.creation_timestamp.is_none() || given.creation_timestamp == there.creation_timestamp,
            ),
            (
                "deletionTimestamp",
                given.deletion_timestamp.is_none() || given.deletion_timestamp == there.deletion_timestamp,
            ),
            (
                "deletionGracePeriodSeconds",
                given.deletion_grace_period_seconds.is_none()
                    || given.deletion_grace_period_seconds == there.deletion_grace_period_seconds,
            ),
        ];
        for (field, _) in fields.into_iter().filter(|(_, right)| !right) {
            self.refuse(
                item,
                &format!("metadata.{field}"),
                Reason::Invalid,
                SET_BY_CLUSTER,
            );
        }
        if given_status::differs(object, live) {
            self.refuse(item, "status", Reason::Invalid, SET_BY_CLUSTER);
        }
        self.gathered(item, object, live);
        true
    }

    /// Checks the uid and resourceVersion in the request against the stored object, and records a conflict if either differs.
    pub(super) fn is_seen(&mut self, item: usize, object: &Object, live: &Object) -> bool {
        let given = object::meta(object);
        let there = object::meta(live);
        let what = object::display(object);
        if !given.uid.is_empty() && given.uid != there.uid {
            let message = format!(
                "{what} was recreated with uid {}; to change the new object, remove uid and resourceVersion from the manifest",
                there.uid
            );
            self.refuse(item, "metadata.uid", Reason::Conflict, message);
            return false;
        }
        if !given.resource_version.is_empty() && given.resource_version != there.resource_version {
            let message = format!(
                "{what} has changed: its resourceVersion is {}, not {}; get it again",
                there.resource_version, given.resource_version
            );
            self.refuse(item, "metadata.resourceVersion", Reason::Conflict, message);
            return false;
        }
        true
    }

    /// Rejects explicit rules for an aggregated ClusterRole, because aggregation would silently overwrite them.
    fn gathered(&mut self, item: usize, object: &Object, live: &Object) {
        let rules = rbac::rules(object).unwrap_or_default();
        if rbac::aggregation_rule(object).is_some() && !rules.is_empty() && rbac::rules(live) != Some(rules) {
            self.refuse(item, "rules", Reason::Invalid, SET_BY_CLUSTER);
        }
    }

    /// Checks that the owners exist, because the garbage collector deletes an object whose owners are missing.
    fn owners(&mut self, item: usize, object: &Object, live: Option<&Object>) {
        let given = &object::meta(object).owner_references;
        if live.is_some_and(|live| object::meta(live).owner_references == *given) {
            return;
        }
        let managers = given.iter().filter(|owner| owner.controller == Some(true));
        if managers.count() > 1 {
            let message = "only one owner can be the controller";
            self.refuse(item, "metadata.ownerReferences", Reason::Invalid, message);
        }
        let namespace = object::meta(object).namespace.clone();
        for (index, owner) in given.iter().enumerate() {
            if let Some(message) = self.wrong_owner(owner, &namespace) {
                let path = format!("metadata.ownerReferences[{index}].uid");
                self.refuse(item, &path, Reason::Invalid, message);
            }
        }
    }

    fn wrong_owner(&self, owner: &OwnerReference, namespace: &str) -> Option<String> {
        if owner.uid.is_empty() {
            return None; // validation reports the missing uid
        }
        let what = format!("{} {}", owner.kind, owner.name);
        match self.state.key_by_uid(&owner.uid) {
            None => Some(format!("there is no object with the uid of {what}")),
            Some(Key { kind, name, .. })
                if (kind != owner.kind || name != owner.name) && !self.is_called(&name, owner) =>
            {
                Some(format!("this is the uid of {kind} {name}, not of {what}"))
            }
            Some(key) if !key.namespace.is_empty() && key.namespace != namespace => {
                Some(format!("{what} is in another namespace, {}", key.namespace))
            }
            Some(_) => None,
        }
    }

    fn creation(&mut self, item: usize, kind: Kind, mode: ApplyMode, object: &mut Object) {
        let what = object::display(object);
        if let Some(Any::Pod(pod)) = &object.object
            && pod
                .spec
                .as_ref()
                .is_some_and(|spec| !spec.ephemeral_containers.is_empty())
        {
            self.refuse(item, "spec.ephemeralContainers", Reason::Forbidden, EPHEMERAL);
        }
        if matches!(
            mode,
            ApplyMode::Replace | ApplyMode::Patch | ApplyMode::Debug | ApplyMode::Resize
        ) {
            let message = format!("{what} does not exist, so it can't be replaced");
            self.refuse(item, "", Reason::NotFound, message);
        }
        if kind == Kind::Node {
            let message = format!(
                "{what} does not exist; a Node is created when its machine joins the cluster: see `ctl token create`"
            );
            self.refuse(item, "metadata.name", Reason::Forbidden, message);
        }
        if kind.namespaced() {
            self.namespace(item, &object::meta(object).namespace.clone());
        }
        let uid = made_uid(self.request, item);
        let meta = object::meta_mut(object);
        meta.uid = uid;
        if meta.name.is_empty() && !meta.generate_name.is_empty() {
            match self.free_name(item, kind, &meta.namespace, &meta.generate_name) {
                Some(name) => meta.name = name,
                None => {
                    let message = "cannot generate an unused name; try again".to_owned();
                    self.refuse(item, "metadata.generateName", Reason::AlreadyExists, message);
                }
            }
        }
    }

    fn namespace(&mut self, item: usize, namespace: &str) {
        let key = object::key_of(Kind::Namespace, "", namespace);
        let path = "metadata.namespace";
        match self.state.get(&key) {
            Some(there) if object::meta(&there).deletion_timestamp.is_some() => {
                let message =
                    format!("namespace {namespace} is being deleted; nothing new can be created in it");
                self.refuse(item, path, Reason::Forbidden, message);
            }
            None if !self.namespaces.contains(namespace) => {
                // A recreated namespace would lose its history, so an undo suggests restoring it.
                let verb = if self.undoes { "undo" } else { "create" };
                let message =
                    format!("namespace {namespace} does not exist; `ctl {verb} namespace {namespace}`");
                self.refuse(item, path, Reason::NotFound, message);
            }
            _ => {}
        }
    }

    fn free_name(&self, item: usize, kind: Kind, namespace: &str, prefix: &str) -> Option<String> {
        let mut names =
            (0..NAMES_MAX).map(|round| name::generate(prefix, made_suffix(self.request, item, round)));
        names.find(|name| {
            let key = object::key_of(kind, namespace, name);
            let place = (kind, key.namespace.clone(), key.name.clone());
            self.state.get(&key).is_none() && !self.taken.contains_key(&place)
        })
    }

    fn update(&mut self, item: usize, mode: ApplyMode, object: &mut Object, live: &Object, fresh: bool) {
        let what = object::display(live);
        let going = object::meta(live).deletion_timestamp.is_some();
        if mode == ApplyMode::Create {
            let message = if going {
                format!("{what} exists already; it is being deleted")
            } else {
                format!("{what} exists already")
            };
            self.refuse(item, "metadata.name", Reason::AlreadyExists, message);
            return;
        }
        let is_change = matches!(mode, ApplyMode::Replace | ApplyMode::Patch) && !self.undoes;
        if let Some(message) = going.then(|| going::refusal(object, live, is_change)).flatten() {
            self.refuse(item, "metadata.name", Reason::Conflict, message);
            return;
        }
        object::meta_mut(object).uid.clone_from(&object::meta(live).uid);
        if fresh {
            let errors: Vec<FieldError> = match mode {
                ApplyMode::Debug => match debug::with_more(self.state, live, object) {
                    Ok(live) => validate::update(&live, object),
                    Err(error) => vec![error],
                },
                ApplyMode::Resize => resize::refusals(self.state, live, object),
                _ => validate::update(live, object),
            };
            let errors = errors
                .into_iter()
                .chain(deadline::refusal(self.state, live, object));
            self.refusals.extend(errors.map(|error| invalid(item, error)));
        }
    }

    /// Rejects an object that occurs twice in the request.
    fn once(&mut self, item: usize, kind: Kind, object: &Object) {
        let meta = object::meta(object);
        if meta.name.is_empty() {
            return;
        }
        let place = (kind, meta.namespace.clone(), meta.name.clone());
        if self.taken.insert(place, item).is_some() {
            let message = format!("{} is in this request twice", object::display(object));
            self.refuse(item, "metadata.name", Reason::Invalid, message);
        }
    }
}

/// Returns the stored CRDs together with those among `items`.
fn definitions(state: &State, items: &[ApplyItem]) -> Definitions {
    let mut definitions = state.definitions().clone();
    let objects = items.iter().filter_map(|item| item.object.as_ref());
    for object in objects.filter(|object| object::try_kind(object) == Some(Kind::CustomResourceDefinition)) {
        definitions.expect(object.clone());
    }
    definitions
}
