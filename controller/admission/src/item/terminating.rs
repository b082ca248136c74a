//! The writes that `ctl` may make to a terminating object. An ordinary apply is rejected, because its user would assume that the object
//! stays. Kubernetes clients may make any write.

use model::{default, object};
use proto::v1::Object;
use state::State;

/// Returns the reason for rejecting `new`. `is_change` means that the write is a patch or a replacement of the existing object.
pub(super) fn check_write(state: &State, new: &Object, live: &Object, is_change: bool) -> Option<String> {
    let [wanted, stored] =
        [new, live].map(|it| state.foreign_finalizers(object::kind(it), &object::meta(it).finalizers));
    // An operator may need to update its custom resource before it removes its finalizer, and to annotate other objects.
    if removes_finalizers(&wanted, &stored)
        || object::kind(live).is_custom()
        || (is_change && changes_only_metadata(new, live))
    {
        return None;
    }
    let what = object::display(live);
    Some(match stored.as_slice() {
        [] => format!("{what} is being deleted; apply it again after the deletion has finished"),
        kept => format!(
            "{what} is being deleted and waits for {}; you can only remove entries from \
             metadata.finalizers, or patch its labels, annotations and owners",
            kept.join(", ")
        ),
    })
}

/// Returns whether the write removes finalizers and adds none.
fn removes_finalizers(new: &[String], old: &[String]) -> bool {
    new.len() < old.len() && new.iter().all(|finalizer| old.contains(finalizer))
}

/// Returns whether only the metadata changes. The state itself rejects new finalizers.
fn changes_only_metadata(new: &Object, live: &Object) -> bool {
    let rest = |object: &Object| {
        let mut object = object.clone();
        default::apply_defaults(&mut object);
        object::clear_status(&mut object);
        *object::meta_mut(&mut object) = Default::default();
        object
    };
    rest(new) == rest(live)
}
