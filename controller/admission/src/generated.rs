//! The deletion of a generated EndpointSlice or Endpoints object. In Kubernetes a controller recreates it. Here it is never stored, so the
//! deletion is counted in the status of its Service, and the count changes the uid of the generated object.

use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Key, Operation, Precondition, Put};
use state::State;
use state::node_view::slices::{SliceGenerator, is_generated_kind};

/// Returns the precondition and the operation that delete a generated object. `None` if there is no such object with this uid; an empty
/// uid matches any object.
pub(crate) fn delete_generated(
    state: &State,
    kind: Kind,
    key: &Key,
    uid: &str,
) -> Option<(Precondition, Operation)> {
    if !is_generated_kind(kind) || !state.supports(Feature::WritableStatus) || state.contains(key) {
        return None;
    }
    let generator = SliceGenerator {
        state,
        controllers: &[],
    };
    let generated = generator.get(kind, key)?;
    if !uid.is_empty() && uid != object::meta(&generated).uid {
        return None;
    }
    let service = generator.service_after_deletion(&generated)?;
    let precondition = Precondition {
        key: Some(object::key(&service)),
        expect: Some(Expect::ResourceVersion(
            object::meta(&service).resource_version.clone(),
        )),
    };
    let operation = Some(Op::WriteStatus(Put {
        object: Some(service),
    }));
    Some((precondition, Operation { operation }))
}
