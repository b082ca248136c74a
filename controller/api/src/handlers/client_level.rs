//! Rejects an edit by a gRPC client that is too old for the stored object.
//!
//! Such a client drops the unknown fields when it reads the object, so writing the object back would remove them. For example, a CSI volume
//! would become an `emptyDir`, and an AddressPool would lose its restriction to namespaces.

use admission::refusal::{Reason, refusal, rejection_status};
use model::encoding::level;
use model::object;
use proto::v1::Object;
use rpc::v1::ApplyItem;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::Service;

/// The highest schema level whose clients do not send [`rpc::SCHEMA_LEVEL_HEADER`].
const UNDECLARED_LEVEL: u32 = 20;

/// Returns the schema level that a client declares.
pub(super) fn from_metadata(metadata: &MetadataMap) -> u32 {
    metadata
        .get(rpc::SCHEMA_LEVEL_HEADER)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .unwrap_or(UNDECLARED_LEVEL)
}

impl Service {
    /// Checks the items that have the `resourceVersion` of their stored object. Admission rejects any other version as a conflict.
    pub(super) async fn check_client_level(
        &self,
        items: &[ApplyItem],
        client_level: u32,
    ) -> Result<(), Status> {
        if items.iter().all(|item| edited_object(item).is_none()) {
            return Ok(());
        }
        let state = self.state().await?;
        let refusals = Vec::from_iter(items.iter().enumerate().filter_map(|(index, item)| {
            let edited = edited_object(item)?;
            let mut live = state.get(&object::key(edited))?;
            object::clear_status(&mut live);
            let needed = level::required(&live, "bulkhead.v1.Object");
            let is_current = object::meta(&live).resource_version == object::meta(edited).resource_version;
            (is_current && needed > client_level).then(|| {
                let message = format!(
                    "{} has fields of schema level {needed}, which this older client could remove: upgrade ctl",
                    object::display(&live)
                );
                refusal(index, "", Reason::Invalid, message)
            })
        }));
        match refusals.is_empty() {
            true => Ok(()),
            false => Err(rejection_status(refusals)),
        }
    }
}

/// Returns an item's object if the client has read it from the cluster.
fn edited_object(item: &ApplyItem) -> Option<&Object> {
    item.object
        .as_ref()
        .filter(|it| object::try_kind(it).is_some() && !object::meta(it).resource_version.is_empty())
}

#[cfg(test)]
mod tests {
    use proto::v1::AddressPool;
    use rpc::apply_mode::ApplyMode;
    use rpc::v1::ApplyRequest;

    use super::*;
    use crate::tests::service::{TestMember, admin_request};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn older_client_edits_only_objects_without_newer_fields() {
        let one = TestMember::at_newest_level().await;
        let text = "{apiVersion: networking.bulkhead.io/v1, kind: AddressPool, metadata: {name: a}, \
                    spec: {addresses: [192.0.2.0/30], namespaces: [shop]}}";
        let pool = model::read::manifests("test.yaml", text.as_bytes())
            .unwrap()
            .remove(0)
            .object;
        let key = object::key(&pool);
        one.apply(vec![pool], "r1").await.unwrap();
        for (level, is_accepted) in [(None, false), (Some(proto::SCHEMA_LEVEL), true), (None, true)] {
            let live = one.service.node.local_state().get(&key).unwrap();
            let mut pool = object::into::<AddressPool>(live).unwrap();
            pool.spec.as_mut().unwrap().namespaces.clear();
            pool.status = None;
            let mut request = admin_request(ApplyRequest {
                items: vec![ApplyItem {
                    object: Some(object::from(pool)),
                    mode: ApplyMode::Replace.as_str().to_owned(),
                    ..ApplyItem::default()
                }],
                ..ApplyRequest::default()
            });
            if let Some(level) = level {
                request
                    .metadata_mut()
                    .insert(rpc::SCHEMA_LEVEL_HEADER, level.into());
            }
            match one.service.handle_apply(request).await {
                Ok(_) => assert!(is_accepted),
                Err(error) => assert!(!is_accepted && error.message().contains("upgrade ctl"), "{error}"),
            }
        }
    }
}
