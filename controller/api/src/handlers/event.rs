//! Writes of Events: the `RecordEvent` call, and the `Delete` call for Events. They bypass Raft.

use admission::derive_name_suffix;
use admission::refusal::{Reason, invalid, refusal, reject, rejection_status};
use authorization::access;
use host::{clock, new_uuid};
use model::admission::Operation;
use model::patch::{self, PatchType};
use model::{Kind, default, name, object, read, validate, write};
use nodes::events;
use proto::state::v1::DeleteOp;
use proto::v1::{Event, Object, ObjectMeta};
use proto::{Feature, Message};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{DeleteRequest, DeleteResponse, RecordEventRequest, Refusal};
use state::rbac;
use state::record::timestamp;
use tonic::{Request, Status};

use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::{Service, not_found_message, parse_key};

/// Maximum size of an Event after its message is truncated. It leaves space for labels, annotations and field managers, and limits all
/// clients' Events to 40 MiB.
const BYTES_MAX: usize = 8 << 10;
/// Maximum size of a patch. It may contain a whole message, and libraries "should be prepared to handle values up to 64kB" (Kubernetes,
/// events/v1, `note`).
const PATCH_BYTES_MAX: usize = 128 << 10;

impl Service {
    pub(crate) async fn handle_record_event(
        &self,
        request: Request<RecordEventRequest>,
    ) -> Result<Object, Status> {
        let mut requester = Requester::from_extensions(request.extensions())?;
        let RecordEventRequest {
            event,
            patch,
            mode,
            dry_run,
        } = request.into_inner();
        let event = object::from(event.unwrap_or_default());
        let verb = match ApplyMode::parse(&mode) {
            _ if !patch.is_empty() => "patch",
            Some(ApplyMode::Apply | ApplyMode::Create) => "create",
            Some(ApplyMode::Replace) => "update",
            Some(ApplyMode::Patch) => "patch",
            _ => {
                return Err(Status::invalid_argument(
                    "the mode of an Event must be CREATE, REPLACE or PATCH",
                ));
            }
        };
        if let Some(permission) = requester.kubernetes.as_mut().filter(|_| verb == "create") {
            // A PUT or an apply that creates the Event needs this verb too. The preceding read has checked the request's own verb.
            permission.verb = verb;
        }
        let who = requester.who.clone();
        let needs = |state: &_| Ok(access::for_event(state, &who, verb, object::meta(&event)));
        let call = match rbac::parse_account_user(&who.name) {
            // Like a Lease renewal, it is audited only if it is denied. Otherwise it would flood the audit log.
            Some(_) => CallInfo::reads("RecordEvent"),
            None => CallInfo::writes("RecordEvent"),
        };
        let authorized = self.authorize(call, requester, needs).await?;
        let write = |event, patch: &str, dry_run| match verb {
            "create" => self.create_event(event, dry_run),
            _ => self.update_event(event, patch, dry_run),
        };
        let operation = match verb {
            "create" => Operation::Create,
            _ => Operation::Update,
        };
        let origin = authorized.origin().with_dry_run(dry_run);
        let preview = || write(event.clone(), &patch, true);
        let reviewed = self.review_event(origin, operation, object::meta(&event), preview);
        let stored = match reviewed.await {
            Ok(Some(mutated)) => write(mutated, "", dry_run),
            Ok(None) => write(event, &patch, dry_run),
            Err(denied) => Err(denied),
        };
        authorized.finish(stored).await
    }

    fn create_event(&self, mut event: Object, dry_run: bool) -> Result<Object, Status> {
        let meta = object::meta_mut(&mut event);
        let namespace = object::make_key(Kind::Namespace, "", &meta.namespace);
        if !self.node.local_state().contains(&namespace) {
            let message = format!("namespace {} does not exist", meta.namespace);
            return Err(rejection_status(vec![refusal(
                0,
                "metadata.namespace",
                Reason::NotFound,
                message,
            )]));
        }
        meta.uid = new_uuid();
        meta.creation_timestamp = Some(timestamp(clock::now_ms()));
        if meta.name.is_empty() && !meta.generate_name.is_empty() {
            meta.name = name::generate(&meta.generate_name, derive_name_suffix(&meta.uid, 0, 0));
        }
        let is_taken = self.events.get(&meta.namespace, &meta.name).is_some();
        let exists = reject(
            Reason::AlreadyExists,
            format!("{} exists already", object::display(&event)),
        );
        match validate_event(event)? {
            _ if is_taken => Err(exists),
            event if dry_run => Ok(object::from(event)),
            event => self
                .events
                .write_if_unchanged(event, None)
                .map(|stored| stored.as_ref().clone())
                .ok_or(exists),
        }
    }

    /// Replaces or patches an Event. Returns NotFound if this member has not received the Event. Recorders then create it again.
    fn update_event(&self, given: Object, patch: &str, dry_run: bool) -> Result<Object, Status> {
        let key = object::key(&given);
        let live = self.events.get(&key.namespace, &key.name);
        let live = live.ok_or_else(|| not_found_status(Kind::Event, &key))?;
        let subject = object::display(&live);
        if self.events.is_cluster_generated(&key.namespace, &key.name) {
            let message = format!("{subject} was recorded by the cluster and cannot be changed");
            return Err(reject(Reason::Forbidden, message));
        }
        let mut event = if patch.is_empty() {
            given
        } else {
            patch_event(&live, patch)?
        };
        let (meta, stored) = (object::meta_mut(&mut event), object::meta(&live));
        if let Some(conflict) = check_preconditions(0, &live, &meta.uid, &meta.resource_version) {
            return Err(rejection_status(vec![conflict]));
        }
        meta.uid.clone_from(&stored.uid);
        meta.resource_version.clone_from(&stored.resource_version);
        meta.creation_timestamp = stored.creation_timestamp;
        let event = validate_event(event)?;
        if dry_run || object::of::<Event>(&live) == Some(&event) {
            return Ok(object::from(event));
        }
        match self
            .events
            .write_if_unchanged(event, Some(&stored.resource_version))
        {
            Some(stored) => Ok(stored.as_ref().clone()),
            None => Err(rejection_status(vec![outdated(0, &live)])),
        }
    }

    /// Whether all targets of a deletion are Events, and every member deletes them too.
    pub(crate) fn deletes_events(&self, request: &DeleteRequest) -> bool {
        let is_event = |target: &DeleteOp| {
            target
                .key
                .as_ref()
                .is_some_and(|key| key.kind == Kind::Event.as_str())
        };
        !request.targets.is_empty()
            && request.targets.iter().all(is_event)
            && self.node.local_state().supports(Feature::EventDeletion)
    }

    /// Deletes all targets or none. An Event has no dependents and no grace period, so those options have no effect.
    pub(crate) async fn handle_delete_events(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<DeleteResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let needs = access::for_delete(&request);
        let authorized = self
            .authorize(CallInfo::writes("Delete"), requester, |_| Ok(needs))
            .await?;
        authorized.finish(self.delete_events(&request)).await
    }

    fn delete_events(&self, request: &DeleteRequest) -> Result<DeleteResponse, Status> {
        let (mut deletions, mut refusals) = (Vec::new(), Vec::new());
        for (item, target) in request.targets.iter().enumerate() {
            let (kind, key) = parse_key(target.key.as_ref())?;
            let Some(live) = self.events.get(&key.namespace, &key.name) else {
                refusals.push(refusal(item, "", Reason::NotFound, not_found_message(kind, &key)));
                continue;
            };
            refusals.extend(check_preconditions(
                item,
                &live,
                &target.uid,
                &request.resource_version,
            ));
            let metadata = ObjectMeta {
                namespace: key.namespace,
                name: key.name,
                uid: object::meta(&live).uid.clone(),
                deletion_timestamp: Some(timestamp(clock::now_ms())),
                ..ObjectMeta::default()
            };
            deletions.push(Event {
                metadata: Some(metadata),
                ..Event::default()
            });
        }
        if !refusals.is_empty() {
            return Err(rejection_status(refusals));
        }
        if !request.dry_run {
            self.events.record(deletions);
        }
        Ok(DeleteResponse::default())
    }
}

/// Checks a uid and a resourceVersion against the stored Event. An empty one matches.
fn check_preconditions(item: usize, live: &Object, uid: &str, version: &str) -> Option<Refusal> {
    let stored = object::meta(live);
    if !uid.is_empty() && uid != stored.uid {
        let message = format!(
            "{} was recreated: its uid is now {}",
            object::display(live),
            stored.uid
        );
        return Some(refusal(item, "metadata.uid", Reason::Conflict, message));
    }
    (!version.is_empty() && version != stored.resource_version).then(|| outdated(item, live))
}

fn outdated(item: usize, live: &Object) -> Refusal {
    let message = format!("{} has changed; get it again", object::display(live));
    refusal(item, "metadata.resourceVersion", Reason::Conflict, message)
}

fn patch_event(live: &Object, patch: &str) -> Result<Object, Status> {
    let wrong = |cause: &dyn std::fmt::Display| reject(Reason::Invalid, format!("the patch: {cause}"));
    if patch.len() > PATCH_BYTES_MAX {
        return Err(wrong(&format!("has more than {} KiB", PATCH_BYTES_MAX >> 10)));
    }
    let patch = serde_json::from_str(patch).map_err(|cause| wrong(&cause))?;
    let patched = patch::apply_to_object(live, &patch, PatchType::Merge).map_err(|cause| wrong(&cause))?;
    let read = read::partial_manifests("patch", write::value_json(&patched).as_bytes());
    let read = read.map_err(|cause| wrong(&cause))?.pop();
    let same = read
        .map(|read| read.object)
        .filter(|event| object::key(event) == object::key(live));
    same.ok_or_else(|| wrong(&"must not change the kind, namespace or name"))
}

/// Returns the Event in its stored form.
fn validate_event(mut object: Object) -> Result<Event, Status> {
    // Only admission checks the spellings of a request, and an Event needs none.
    model::client_view::clear(&mut object);
    default::apply_defaults(&mut object);
    let errors = validate::object(&object).into_iter();
    let mut refusals = Vec::from_iter(errors.map(|error| invalid(0, error)));
    let meta = object::meta(&object);
    let unsupported = [
        ("metadata.ownerReferences", !meta.owner_references.is_empty()),
        ("metadata.finalizers", !meta.finalizers.is_empty()),
        ("metadata.deletionTimestamp", meta.deletion_timestamp.is_some()),
    ];
    for (path, _) in unsupported.into_iter().filter(|(_, is_set)| *is_set) {
        let message = "is not supported: an Event expires after an hour";
        refusals.push(refusal(0, path, Reason::Invalid, message));
    }
    let mut event: Event = object::into(object).unwrap_or_default();
    events::truncate_strings(&mut event);
    if event.encoded_len() > BYTES_MAX {
        let message = format!(
            "the event has {} bytes; the limit is {BYTES_MAX}",
            event.encoded_len()
        );
        refusals.push(refusal(0, "", Reason::Invalid, message));
    }
    match refusals.is_empty() {
        true => Ok(event),
        false => Err(rejection_status(refusals)),
    }
}
