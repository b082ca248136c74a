//! Applies a client's write to the `status` subresource. Admission has already restricted it to the fields that clients may change, and a
//! resourceVersion precondition guarantees that admission saw the stored object.

use model::{Kind, object};
use proto::state::v1::Put;
use proto::v1::{Object, ObjectMeta, Pod};

use super::readiness_gates;
use crate::apply::check::check_object;
use crate::apply::put::{check_no_new_finalizers, written_template};
use crate::apply::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::{job, pod_ordinal};
use crate::record::{CompactStatus, PodRecord, Record};
use crate::{OBJECT_BYTES_MAX, STATUS_BYTES_MAX};

impl ApplyContext {
    /// Replaces the status and the writable metadata of an object in one revision. The spec is unchanged.
    pub(in crate::apply) fn write_status(&mut self, write: &Put) -> Result<(), Rejection> {
        let given = write.object.as_ref();
        let Some((key, given)) = given.and_then(|given| Some((ObjectKey::from_object(given)?, given))) else {
            return reject(RejectionReason::Invalid, "the status write has no object");
        };
        if !key.kind.has_status() {
            return reject(RejectionReason::Invalid, format!("{key} has no status"));
        }
        let bytes = object::status_bytes(given);
        let limit = match key.kind.is_custom() {
            true => OBJECT_BYTES_MAX,
            false => STATUS_BYTES_MAX,
        };
        if bytes > limit {
            let message = format!("the status of {key} has {bytes} bytes; the limit is {limit}");
            return reject(RejectionReason::Invalid, message);
        }
        let mut without_status = given.clone();
        object::clear_status(&mut without_status);
        check_object(&key, &without_status)?;
        // The quota check at the end of a transaction compares the usage with `status.used`. So no earlier operation may be pending, and
        // the true usage is restored before any later one.
        let is_quota = key.kind == Kind::ResourceQuota;
        if is_quota && !self.changes.is_empty() {
            let message = format!("the status of {key} must be written in a request of its own");
            return reject(RejectionReason::Invalid, message);
        }
        let meta = object::meta(given);
        let record = self.find(&key, &meta.uid)?;
        check_no_new_finalizers(
            &key,
            record.is_terminating(),
            record.finalizers(),
            &meta.finalizers,
        )?;
        match (&record, object::of::<Pod>(given)) {
            (Record::Pod(old), Some(pod)) => self.write_pod_status(&key, old, pod),
            (Record::Whole(old), _) => self.write_object_status(&key, old, given),
            (Record::Pod(_), None) => return reject(RejectionReason::Invalid, "the object is not a pod"),
        }
        // As in any other write, admission has converted the last applied configurations to these entries.
        if !meta.managed_fields.is_empty() {
            self.state.last_applied.forget(&key);
        }
        self.erase_if_finalized(&key, record.finalizers());
        self.add_to_reply(&key);
        if is_quota {
            self.update_quota_status();
        }
        Ok(())
    }

    fn write_object_status(&mut self, key: &ObjectKey, old: &Object, given: &Object) {
        let before = object::meta(old);
        let mut new = old.clone();
        object::copy_status(&mut new, given);
        *object::meta_mut(&mut new) = ObjectMeta {
            name: before.name.clone(),
            generate_name: before.generate_name.clone(),
            namespace: before.namespace.clone(),
            uid: before.uid.clone(),
            resource_version: before.resource_version.clone(),
            generation: before.generation,
            creation_timestamp: before.creation_timestamp,
            deletion_timestamp: before.deletion_timestamp,
            deletion_grace_period_seconds: before.deletion_grace_period_seconds,
            ..object::meta(given).clone()
        };
        if new != *old {
            self.store(key.clone(), new);
        }
    }

    fn write_pod_status(&mut self, key: &ObjectKey, old: &PodRecord, given: &Pod) {
        let mut meta = given.metadata.clone().unwrap_or_default();
        if old.ordinal.is_some() {
            pod_ordinal::strip_labels(&mut meta.labels);
        }
        if old.index.is_some() {
            job::strip_index_metadata(&mut meta);
        }
        let content = written_template(meta, old.template.spec().cloned(), self.state.level());
        let mut status = given.status.clone().unwrap_or_default();
        readiness_gates::apply(old, &mut status, &old.status.decoded().conditions, &self.time);
        let mut new = old.clone();
        new.status = CompactStatus::new(&status);
        if old.is_active() && new.status.finished {
            self.count_on_deactivation(old, status.phase == "Succeeded");
        }
        if new.status.ready != old.status.ready {
            new.routing_revision = self.state.revision + 1;
        }
        // The node receives metadata and the request to terminate the pod, but no other part of the status.
        if content != old.template.content || new.status.terminate_and_keep != old.status.terminate_and_keep {
            new.template = self.state.intern(content);
            self.store_pod(key.clone(), new);
        } else if new.status != old.status {
            self.store_pod_status(key.clone(), new);
        }
    }
}
