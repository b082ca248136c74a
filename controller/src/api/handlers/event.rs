//! The `RecordEvent` call. As client-go's recorders expect, an Event is created once and patched when it recurs.

use model::kinds::event::fill_legacy_fields;
use model::patch::{self, PatchType};
use model::{Kind, default, name, object, read, validate, write};
use proto::Message;
use proto::v1::{Event, Object};
use rpc::v1::RecordEventRequest;
use state::rbac;
use tonic::{Request, Status};

use super::delete::not_found_status;
use crate::admission::access;
use crate::admission::derive_name_suffix;
use crate::admission::refusal::{Reason, invalid, refusal, reject, rejection_status};
use crate::api::Service;
use crate::api::audited_call::{CallInfo, Requester};
use crate::security::new_uuid;
use crate::{clock, events};

/// Maximum size of an Event after its message is truncated. It leaves space for labels and annotations, and limits all clients' Events to
/// 40 MiB.
const BYTES_MAX: usize = 8 << 10;
/// Maximum size of a patch. It may contain a whole message, and libraries "should be prepared to handle values up to 64kB" (Kubernetes,
/// events/v1, `note`).
const PATCH_BYTES_MAX: usize = 128 << 10;

impl Service {
    pub(crate) async fn handle_record_event(
        &self,
        request: Request<RecordEventRequest>,
    ) -> Result<Object, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let event = object::from(request.event.unwrap_or_default());
        let verb = if request.patch.is_empty() {
            "create"
        } else {
            "patch"
        };
        let who = requester.who.clone();
        let needs = |state: &_| Ok(access::for_event(state, &who, verb, object::meta(&event)));
        let account = rbac::parse_account_user(&who.name);
        let call = match account {
            // Like a Lease renewal, it is audited only if it is denied. Otherwise it would flood the audit log.
            Some(_) => CallInfo::reads("RecordEvent"),
            None => CallInfo::writes("RecordEvent"),
        };
        let authorized = self.authorize(call, requester, needs).await?;
        let event = match (account, request.patch.as_str()) {
            (None, _) => Err(reject(
                Reason::Forbidden,
                "only the cluster and ServiceAccounts may record an Event; it can't be applied",
            )),
            (Some(_), "") => self.new_event(event),
            (Some(_), patch) => self.patched_event(&event, patch),
        };
        let stored = event.and_then(|event| self.store_event(event, request.dry_run));
        authorized.finish(stored).await
    }

    fn new_event(&self, mut event: Object) -> Result<Object, Status> {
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
        meta.creation_timestamp = Some(clock::timestamp(clock::now_ms()));
        if meta.name.is_empty() && !meta.generate_name.is_empty() {
            meta.name = name::generate(&meta.generate_name, derive_name_suffix(&meta.uid, 0, 0));
        }
        match self.events.get(&meta.namespace, &meta.name) {
            Some(there) => Err(reject(
                Reason::AlreadyExists,
                format!("{} exists already", object::display(&there)),
            )),
            None => Ok(event),
        }
    }

    /// Returns NotFound if this member has not received the Event. Recorders then create it again.
    fn patched_event(&self, named: &Object, patch: &str) -> Result<Object, Status> {
        let key = object::key(named);
        let live = self.events.get(&key.namespace, &key.name);
        let live = live.ok_or_else(|| not_found_status(Kind::Event, &key))?;
        if self.events.is_cluster_generated(&key.namespace, &key.name) {
            let message = format!(
                "{} was recorded by the cluster and cannot be changed",
                object::display(&live)
            );
            return Err(reject(Reason::Forbidden, message));
        }
        let wrong = |cause: &dyn std::fmt::Display| reject(Reason::Invalid, format!("the patch: {cause}"));
        if patch.len() > PATCH_BYTES_MAX {
            return Err(wrong(&format!("has more than {} KiB", PATCH_BYTES_MAX >> 10)));
        }
        let patch = serde_json::from_str(patch).map_err(|cause| wrong(&cause))?;
        let patched =
            patch::apply_to_object(&live, &patch, PatchType::Merge).map_err(|cause| wrong(&cause))?;
        let read = read::partial_manifests("patch", write::value_json(&patched).as_bytes());
        let read = read.map_err(|cause| wrong(&cause))?.pop();
        let same = read
            .map(|read| read.object)
            .filter(|event| object::key(event) == key);
        let mut event = same.ok_or_else(|| wrong(&"must not change the kind, namespace or name"))?;
        let (meta, before) = (object::meta_mut(&mut event), object::meta(&live));
        if !meta.resource_version.is_empty() && meta.resource_version != before.resource_version {
            return Err(reject(
                Reason::Conflict,
                format!("{} has changed", object::display(&live)),
            ));
        }
        meta.uid.clone_from(&before.uid);
        meta.creation_timestamp = before.creation_timestamp;
        Ok(event)
    }

    fn store_event(&self, mut object: Object, dry_run: bool) -> Result<Object, Status> {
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
            refusals.push(refusal(
                0,
                path,
                Reason::Invalid,
                "is not supported: an Event expires after an hour",
            ));
        }
        let (key, created_at) = (object::key(&object), meta.creation_timestamp);
        let mut event: Event = object::into(object).unwrap_or_default();
        fill_legacy_fields(&mut event);
        event.last_timestamp = event.last_timestamp.or(created_at);
        events::normalize(&mut event);
        if event.encoded_len() > BYTES_MAX {
            let message = format!(
                "the event has {} bytes; the limit is {BYTES_MAX}",
                event.encoded_len()
            );
            refusals.push(refusal(0, "", Reason::Invalid, message));
        }
        if !refusals.is_empty() {
            return Err(rejection_status(refusals));
        }
        if dry_run {
            return Ok(object::from(event));
        }
        self.events.record(vec![event]);
        let stored = self.events.get(&key.namespace, &key.name);
        stored
            .map(|stored| stored.as_ref().clone())
            .ok_or_else(|| not_found_status(Kind::Event, &key))
    }
}
