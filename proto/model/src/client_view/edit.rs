//! Converts the objects of gRPC requests to the written form.
//!
//! `ctl` sees effective values and sends no spellings, so that it works with every controller. After `ctl edit`, `patch` or `set`, its
//! object still has the old implied values. The edit is therefore repeated on the view of the stored object.

use std::collections::HashMap;

use proto::v1::Object;
use serde_json::{Map, Value};

use super::record::resolve;
use super::spellings::{self, mark_written, omitted_value, pod_spec};
use super::{implied, reparse, shape, to_json_without_aliases};
use crate::schema::Cardinality;
use crate::{Kind, default, object, write};

/// Prepares the object of a request for [`super::apply_defaults`]. `edited` is the stored object if the client has read and modified it.
///
/// The request's spellings are untrusted: only values without an effect are kept. Otherwise a client could show webhooks and policies
/// another object than the one that runs.
pub fn accept(object: &mut Object, edited: Option<&Object>) {
    let Some(kind) = object::try_kind(object) else {
        return;
    };
    let is_written = spellings::is_written(object);
    let mut no_ops = std::mem::take(&mut object::meta_mut(object).spellings);
    spellings::clear(object);
    if kind.is_custom() {
        return;
    }
    no_ops.retain(|spelling| {
        let found = resolve(kind, &spelling.path).filter(|_| is_written && !spelling.replaces);
        found.is_some_and(|(message, name)| shape::is_no_op(message, name, &spelling.json))
    });
    if let (false, Some(live)) = (is_written, edited) {
        if keeps_spellings(object, live) {
            return spellings::copy_spellings(object, live);
        }
        if let Some(written) = redo_edit(object, live) {
            *object = written;
            return;
        }
    }
    mark_written(object, no_ops);
}

/// Adds the fields that a manifest of `ctl` sets to an empty value ([`crate::read::Manifest::empty`]) to a written object.
pub fn add_empty_fields(object: &mut Object, paths: &[String]) {
    if paths.is_empty() || !spellings::is_written(object) {
        return;
    }
    let kind = object::kind(object);
    let added = paths.iter().filter_map(|path| {
        let (message, name) = resolve(kind, path)?;
        let field = message.field(name)?;
        let json = match shape::unsaid_json(field) {
            Some(unsaid) if field.value_type.message().is_none() => unsaid,
            // Only `null` leaves these fields unset. It also stands for `affinity: {}`, which removes the stored value.
            _ if field.has_presence || field.cardinality == Cardinality::Map => "null".to_owned(),
            _ => shape::zero_json(field).to_owned(),
        };
        Some(omitted_value(path, json))
    });
    let all = &mut object::meta_mut(object).spellings;
    all.extend(added);
    spellings::sort(all);
}

/// Whether an edit has left everything that spellings and implied values depend on unchanged, as scaling does.
fn keeps_spellings(object: &Object, live: &Object) -> bool {
    let (Some(new), Some(old)) = (pod_spec(object), pod_spec(live)) else {
        return false;
    };
    let mut old = old.clone();
    old.spellings.clear();
    *new == old && object::meta(live).spellings.is_empty() && object::kind(live) != Kind::CronJob
}

/// Returns the written form of `live` with the changes that lead from `live` to `edited`. Returns none if `edited` is as good as that
/// form, or if it cannot be parsed, which validation reports.
pub(crate) fn redo_edit(edited: &Object, live: &Object) -> Option<Object> {
    let has_spellings = !object::meta(live).spellings.is_empty();
    if object::try_kind(edited) != object::try_kind(live) || pod_spec(live).is_none() && !has_spellings {
        return None;
    }
    let mut before = live.clone();
    default::apply_defaults(&mut before);
    let mut minimal = edited.clone();
    implied::remove_implied(&mut minimal);
    let merged = merge(Versions {
        before: Some(&write::json(&before)),
        after: Some(&write::json(edited)),
        minimal: Some(&write::json(&minimal)),
        view: Some(&to_json_without_aliases(live)),
    })?;
    let mut written = reparse(edited, merged)?;
    // The edited object may lack the uid that identifies the generated selector and labels of a Job.
    let uid = object::meta(live).uid.clone();
    let own = std::mem::replace(&mut object::meta_mut(&mut written).uid, uid);
    crate::kinds::job::remove_generated_selector(&mut written);
    super::remove_generated_job_labels(&mut written);
    object::meta_mut(&mut written).uid = own;
    Some(written)
}

/// The versions of one value.
#[derive(Clone, Copy)]
struct Versions<'a> {
    /// The effective value before the edit.
    before: Option<&'a Value>,
    /// The effective value after the edit.
    after: Option<&'a Value>,
    /// `after` without its implied values. `ctl` adds them to a new container, for example.
    minimal: Option<&'a Value>,
    /// The value as clients saw it before the edit.
    view: Option<&'a Value>,
}

fn merge(value: Versions<'_>) -> Option<Value> {
    if value.before == value.after {
        return value.view.cloned();
    }
    match (value.before, value.after?) {
        (Some(Value::Object(_)), Value::Object(after)) => merge_fields(value, after),
        (Some(Value::Array(before)), Value::Array(after)) if after.iter().all(Value::is_object) => {
            Some(merge_items(value, before, after))
        }
        (_, Value::Object(_) | Value::Array(_)) => value.minimal.cloned(),
        // A value that was explicit stays explicit.
        (_, after) => value.minimal.or(value.view).map(|_| after.clone()),
    }
}

fn merge_fields(value: Versions<'_>, after: &Map<String, Value>) -> Option<Value> {
    let shown = value
        .view
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(Map::keys);
    let names = after
        .keys()
        .chain(shown.filter(|name| !after.contains_key(*name)));
    let fields = names.filter_map(|name| {
        let field = Versions {
            before: value.before.and_then(|it| it.get(name)),
            after: after.get(name),
            minimal: value.minimal.and_then(|it| it.get(name)),
            view: value.view.and_then(|it| it.get(name)),
        };
        Some((name.clone(), merge(field)?))
    });
    let fields = Map::from_iter(fields);
    (!fields.is_empty() || value.minimal.is_some()).then_some(Value::Object(fields))
}

/// Merges the items of a list. An item corresponds to the earlier item with its name, preferably at the same index.
fn merge_items(value: Versions<'_>, before: &[Value], after: &[Value]) -> Value {
    let view = value.view.and_then(Value::as_array);
    let view = view.filter(|view| view.len() == before.len());
    let named = before.iter().enumerate();
    let by_name: HashMap<&str, usize> = named
        .filter_map(|(index, item)| Some((item["name"].as_str()?, index)))
        .collect();
    let items = after.iter().enumerate().filter_map(|(index, item)| {
        let earlier = match before.get(index) {
            Some(old) if old["name"] == item["name"] => Some(index),
            _ => item["name"].as_str().and_then(|name| by_name.get(name).copied()),
        };
        let pair = earlier
            .zip(view)
            .map(|(index, view)| (&before[index], &view[index]));
        merge(Versions {
            before: pair.map(|(before, _)| before),
            after: Some(item),
            minimal: value.minimal.and_then(|it| it.get(index)),
            view: pair.map(|(_, view)| view),
        })
    });
    Value::from_iter(items)
}
