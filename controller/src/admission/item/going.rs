//! What may still be done to an object that is being deleted. Whoever applies one would take it for one that stays.

use model::{default, object};
use proto::v1::Object;

/// Why it is not to become `new`. `is_change`: whoever writes has named what is there, by a patch or a replacement.
pub(super) fn refusal(new: &Object, live: &Object, is_change: bool) -> Option<String> {
    // A program may have much to note of an object of its own before it lets it go, and notes a little on those of others.
    if finalizes(new, live) || object::kind(live).is_custom() || (is_change && is_of_metadata(new, live)) {
        return None;
    }
    let what = object::display(live);
    Some(match object::meta(live).finalizers.as_slice() {
        [] => format!("{what} is being deleted; apply it again once it is gone"),
        kept => format!(
            "{what} is being deleted and waits for {}; until it is gone, all that can be done is to take one of these out of \
             metadata.finalizers, or to patch its labels, annotations and owners",
            kept.join(", ")
        ),
    })
}

/// Whether finalizers are taken out and none put in.
fn finalizes(new: &Object, live: &Object) -> bool {
    let (new, old) = (&object::meta(new).finalizers, &object::meta(live).finalizers);
    new.len() < old.len() && new.iter().all(|finalizer| old.contains(finalizer))
}

/// Whether all else stays as it is. That no finalizer is put in the state itself sees to.
fn is_of_metadata(new: &Object, live: &Object) -> bool {
    let rest = |object: &Object| {
        let mut object = object.clone();
        default::object(&mut object);
        object::clear_status(&mut object);
        *object::meta_mut(&mut object) = Default::default();
        object
    };
    rest(new) == rest(live)
}
