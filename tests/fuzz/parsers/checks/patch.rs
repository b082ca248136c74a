//! Properties of the four patch types. An input has two lines of JSON: an object and a patch. A list is applied as a JSON patch, and any
//! other patch as a merge patch, as a strategic merge patch and by server-side apply.

use model::encoding::json_size::JsonSize;
use model::managed_fields::{self, Manifest, ObjectType, OnConflict, Subresource, Write};
use model::patch::{PatchType, apply_to_json};
use model::{Kind, client_view, default, object, validate};
use proto::Timestamp;
use proto::v1::Object;
use serde_json::Value;

pub(super) fn check(bytes: &[u8]) {
    let mut lines = bytes.splitn(2, |byte| *byte == b'\n').map_while(|line| {
        // The API checks the size of a body before it parses the body.
        JsonSize::from_text(line).check().ok()?;
        serde_json::from_slice(line).ok()
    });
    let (Some(document @ Value::Object(_)), Some(patch)) = (lines.next(), lines.next()) else {
        return;
    };
    if patch.is_array() {
        return check_json_patch(document, patch);
    }
    let kind = Kind::ALL
        .into_iter()
        .find(|kind| kind.is_kubernetes() && document["kind"] == kind.as_str());
    for patch_type in [PatchType::Merge, PatchType::Strategic] {
        let Ok(once) = apply_to_json(document.clone(), kind, &patch, patch_type) else {
            continue;
        };
        // A directive can depend on the previous order of a list.
        if (patch_type == PatchType::Merge || !bytes.contains(&b'$'))
            && let Ok(twice) = apply_to_json(once.clone(), kind, &patch, patch_type)
        {
            assert!(
                once == twice,
                "{patch_type:?} is not idempotent:\n{once}\n{twice}"
            );
        }
    }
    if let Some(kind) = kind {
        check_apply(kind, &document, patch);
    }
}

/// Compares the result with the `json-patch` crate. kube-apiserver accepts more than RFC 6902, so that crate may fail alone.
fn check_json_patch(mut document: Value, patch: Value) {
    let ours = apply_to_json(document.clone(), None, &patch, PatchType::Json);
    if ours
        .as_ref()
        .is_err_and(|error| error.message.contains("more than") || error.message.contains("limit"))
    {
        return; // the crate has no limits
    }
    let is_well_formed = patch
        .as_array()
        .is_some_and(|all| all.iter().all(|one| one["op"].is_string()));
    if let Ok(patch) = serde_json::from_value::<json_patch::Patch>(patch)
        && is_well_formed
        && json_patch::patch_unsafe(&mut document, &patch).is_ok()
        && JsonSize::from_value(&document).check().is_ok()
    {
        assert_eq!(ours, Ok(document));
    }
}

/// Checks that repeating a forced apply causes no conflict and no change. Returns `None` if the API would reject a step.
fn check_apply(kind: Kind, document: &Value, mut manifest: Value) -> Option<()> {
    let write = |manager, live| Write {
        manager,
        object_type: ObjectType::BuiltIn(kind),
        subresource: Subresource::None,
        time: Timestamp::default(),
        live,
        last_applied: &[],
    };
    let fields = manifest.as_object_mut()?;
    fields.extend(["apiVersion", "kind"].map(|name| (name.to_owned(), document[name].clone())));
    let mut given = client_view::from_json(kind, &manifest).ok()?;
    let mut live = admit(client_view::from_json(kind, document).ok()?)?;
    object::meta_mut(&mut given)
        .name
        .clone_from(&object::meta(&live).name);
    write("creator", None).update(&mut live).ok()?;
    let apply = |live, on_conflict| {
        write("applier", Some(live)).apply(given.clone(), Manifest::Json(&manifest), on_conflict)
    };
    let once = admit(apply(&live, OnConflict::Force).ok()?)?;
    assert!(managed_fields::is_valid(&object::meta(&once).managed_fields));
    let twice = apply(&once, OnConflict::Fail).expect("a repeated apply succeeds");
    let twice = admit(twice).expect("a repeated apply is valid");
    let [once, twice] = [&once, &twice].map(client_view::to_json);
    assert!(once == twice, "the apply is not idempotent:\n{once}\n{twice}");
    Some(())
}

fn admit(mut object: Object) -> Option<Object> {
    client_view::apply_defaults(&mut object);
    default::apply_defaults(&mut object);
    validate::object(&object).is_empty().then_some(object)
}

#[test]
fn corpus_patches_are_idempotent_and_follow_rfc_6902() {
    testkit::corpus::replay("patch", check);
}
