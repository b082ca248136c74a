//! Decides who may write backup hooks. Pure.
//!
//! A hook on an existing pod runs a command in its container, as `pods/exec` does. The author of a new pod or of a pod template chooses
//! the containers' commands anyway, and a backup runs only the hooks that a pod has, so these need no further permission.

use model::annotations::backup::{changes_commands, is_used_by};
use model::{Kind, object};
use proto::v1::Object;
use state::State;
use state::rbac::{self, Access, RbacUser};

/// Returns the reason why a user may not write the backup hooks of an object.
pub fn hook_denial(state: &State, who: &RbacUser, new: &Object) -> Option<String> {
    if object::kind(new) != Kind::Pod || !is_used_by(new) || who.is_admin() {
        return None;
    }
    let (old, meta) = (state.get(&object::key(new))?, object::meta(new));
    let exec = Access::for_object("create", Kind::Pod, &meta.namespace, &meta.name).subresource("exec");
    let is_denied = changes_commands(&object::meta(&old).annotations, &meta.annotations)
        && rbac::authorize(state, who, &exec).is_none();
    is_denied.then(|| {
        format!(
            "a backup hook runs a command in the pod, and user {} may not {exec}",
            who.name
        )
    })
}
