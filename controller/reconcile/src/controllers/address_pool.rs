//! Writes the usage of an AddressPool to its status.

use model::object;
use proto::v1::{AddressPool, ObjectMeta};
use state::key::ObjectKey;

use super::{ReconcileContext, ReconcileResult, set_status};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(pool) = view.state.address_pool(key.name()) else {
        return result;
    };
    let status = Some(view.state.pool_usage(pool));
    if status != pool.status {
        let update = AddressPool {
            metadata: pool.metadata.as_ref().map(|meta| ObjectMeta {
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                ..ObjectMeta::default()
            }),
            status,
            ..AddressPool::default()
        };
        result.add_operation(set_status(object::from(update), Vec::new()), Vec::new());
    }
    result
}
