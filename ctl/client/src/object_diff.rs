//! Prepares two versions of an object for a diff.

use model::object;
use proto::v1::Object;
use proto::v1::object::Object as Any;
use serde_json::Value;

/// Renders both objects as YAML, without server-set fields. Secret values are masked and show only whether they differ.
pub fn render_pair(
    live: Option<Object>,
    merged: Option<Object>,
    to_json: &dyn Fn(&Object) -> Value,
) -> (String, String) {
    let either = merged.as_ref().or(live.as_ref());
    let secret = either.is_some_and(|object| matches!(object.object, Some(Any::Secret(_))));
    let mut old = live.map_or(Value::Null, |object| to_json(&without_server_fields(object)));
    let mut new = merged.map_or(Value::Null, |object| to_json(&without_server_fields(object)));
    if secret {
        mask_secret_values(&mut old, &mut new);
    }
    let text = |value: &Value| match value {
        Value::Null => String::new(),
        value => model::write::value_yaml(value),
    };
    (text(&old), text(&new))
}

/// Removes the status and the metadata that the cluster sets.
pub fn without_server_fields(mut object: Object) -> Object {
    object::clear_status(&mut object);
    let meta = object::meta_mut(&mut object);
    meta.uid.clear();
    meta.resource_version.clear();
    meta.generation = 0;
    meta.creation_timestamp = None;
    object
}

fn mask_secret_values(old: &mut Value, new: &mut Value) {
    let before = old.get("data").cloned().unwrap_or_default();
    let after = new.get("data").cloned().unwrap_or_default();
    let hide = |side: &mut Value, other: &Value, differs: &str| {
        let Some(data) = side.get_mut("data").and_then(Value::as_object_mut) else {
            return;
        };
        for (key, value) in data {
            let same = other.get(key).is_none_or(|other| *other == *value);
            *value = Value::from(if same { "***" } else { differs });
        }
    };
    hide(old, &after, "*** (before)");
    hide(new, &before, "*** (after)");
}

#[cfg(test)]
mod tests {
    use proto::v1::{ObjectMeta, Secret};

    use super::*;
    use crate::unified_diff;

    fn render(live: Option<Object>, merged: Option<Object>) -> (String, String) {
        render_pair(live, merged, &model::write::json)
    }

    fn secret(value: &str) -> Object {
        object::from(Secret {
            metadata: Some(ObjectMeta {
                name: "s".to_owned(),
                namespace: "default".to_owned(),
                uid: value.to_owned(),
                ..ObjectMeta::default()
            }),
            data: [
                ("changes".to_owned(), value.as_bytes().to_vec()),
                ("stays".to_owned(), b"hunter2".to_vec()),
            ]
            .into(),
            ..Secret::default()
        })
    }

    #[test]
    fn secret_diff_marks_changes_but_hides_values() {
        let (old, new) = render(Some(secret("hunter3")), Some(secret("hunter4")));
        let text = unified_diff::diff("old", "new", &old, &new);
        assert!(
            text.contains("before") && text.contains("after") && text.contains("stays"),
            "{text}"
        );
        for value in ["hunter2", "hunter3", "hunter4"] {
            let coded = model::write::yaml(&secret(value));
            let coded = coded
                .lines()
                .find(|line| line.contains("changes"))
                .unwrap()
                .trim()
                .to_owned();
            assert!(!old.contains(&coded) && !new.contains(&coded), "{text}");
        }
        let (old, new) = render(None, Some(secret("hunter3")));
        assert!(old.is_empty() && new.contains("***"));
        let (old, new) = render(Some(secret("hunter3")), None);
        assert!(new.is_empty() && old.contains("***"));
    }
}
