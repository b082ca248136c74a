//! JSON patch (RFC 6902) as kube-apiserver applies it, with limits on its work and memory.
//!
//! kube-apiserver uses evanphx/json-patch v4 (`patch.go`), which differs from the RFC in ways that clients rely on:
//!
//! | case | result |
//! |---|---|
//! | `test`, `copy` from an absent member of an existing object | the member counts as null; kube-rs adds finalizers this way |
//! | `replace` of an absent member of an existing object | adds the member |
//! | a negative list index | counts from the end |
//! | `add`, `replace` without `value` | the value is null |

use serde_json::Value;

use super::{PatchError, patch_error};
use crate::encoding::json_size::{DEPTH_MAX, JsonSize, NODES_MAX};
use crate::text::excerpt;

/// Maximum number of operations in one patch (Kubernetes, apiserver/pkg/endpoints/handlers/patch.go, `maxJSONPatchOperations`).
pub const OPERATIONS_MAX: usize = 10_000;
/// Maximum total size of the values that `copy` operations create (Kubernetes, apiserver/pkg/server/config.go, `JSONPatchMaxCopyBytes`).
/// Each `copy` can double the document.
const COPY_BYTES_MAX: usize = 3 << 20;
/// Maximum number of list items that one patch shifts, plus the values that it moves. Both cost time without growing the document.
const MOVES_MAX: usize = 10_000_000;

/// Applies all operations. After an error, the document is partly changed.
pub(super) fn apply(document: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Value::Array(operations) = patch else {
        return patch_error("", "must be a list of operations (RFC 6902)");
    };
    if operations.len() > OPERATIONS_MAX {
        let count = operations.len();
        return patch_error(
            "",
            format!("has {count} operations, the limit is {OPERATIONS_MAX}"),
        );
    }
    let mut editor = Editor {
        document,
        copied_bytes: 0,
        copied_nodes: 0,
        moves: 0,
    };
    for (index, operation) in operations.iter().enumerate() {
        editor.execute(operation).or_else(|cause| {
            let path = excerpt(operation["path"].as_str().unwrap_or_default());
            patch_error(
                "",
                format!("operation '/{index}' failed at path '{path}': {cause}"),
            )
        })?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum OperationError {
    #[error("`op` must be add, remove, replace, move, copy or test")]
    Unknown,
    #[error("`{member}` must be a JSON pointer (RFC 6901)")]
    Pointer { member: &'static str },
    #[error("the path does not exist")]
    Missing,
    #[error("the value did not match")]
    Mismatch,
    #[error("the patch copies more than {} MiB or {NODES_MAX} keys and values", COPY_BYTES_MAX >> 20)]
    Copies,
    #[error("the patch moves more than {MOVES_MAX} values; replace the whole list instead")]
    Moves,
    #[error("the result is nested more than {DEPTH_MAX} levels deep")]
    Depth,
}

/// A document and the cost of the operations so far.
struct Editor<'a> {
    document: &'a mut Value,
    copied_bytes: usize,
    copied_nodes: usize,
    moves: usize,
}

impl Editor<'_> {
    fn execute(&mut self, operation: &Value) -> Result<(), OperationError> {
        let path = pointer(operation, "path")?;
        let value = &operation["value"];
        match operation["op"].as_str().unwrap_or_default() {
            "add" => self.add(path, value.clone()),
            "remove" => self.remove(path).map(drop),
            "replace" => self.replace(path, value.clone()),
            "test" if self.get(path)? == value => Ok(()),
            "test" => Err(OperationError::Mismatch),
            "move" => {
                let moved = self.remove(pointer(operation, "from")?)?;
                self.count_moves(JsonSize::from_value(&moved).nodes)?;
                self.add(path, moved)
            }
            "copy" => {
                let from = pointer(operation, "from")?;
                let size = JsonSize::from_value(self.get(from)?);
                self.copied_bytes += size.string_bytes + size.nodes;
                self.copied_nodes += size.nodes;
                if self.copied_bytes > COPY_BYTES_MAX || self.copied_nodes > NODES_MAX {
                    return Err(OperationError::Copies);
                }
                let copy = self.get(from)?.clone();
                self.add(path, copy)
            }
            _ => Err(OperationError::Unknown),
        }
    }

    fn get(&mut self, path: &str) -> Result<&Value, OperationError> {
        if path.is_empty() {
            return Ok(self.document);
        }
        match self.parent(path)? {
            (Value::Object(members), key) => Ok(members.get(&key).unwrap_or(&Value::Null)),
            (Value::Array(items), key) => Ok(&items[index(&key, items.len())?]),
            _ => Err(OperationError::Missing),
        }
    }

    fn add(&mut self, path: &str, value: Value) -> Result<(), OperationError> {
        if path.is_empty() {
            return self.replace(path, value);
        }
        check_depth(path, &value)?;
        let (Value::Array(items), key) = self.parent(path)? else {
            return self.replace(path, value);
        };
        let place = match key.as_str() {
            "-" => items.len(),
            key => index(key, items.len() + 1)?,
        };
        let shifted = items.len() - place;
        items.insert(place, value);
        self.count_moves(shifted)
    }

    fn replace(&mut self, path: &str, value: Value) -> Result<(), OperationError> {
        check_depth(path, &value)?;
        if path.is_empty() {
            *self.document = value;
            return Ok(());
        }
        match self.parent(path)? {
            (Value::Object(members), key) => drop(members.insert(key, value)),
            (Value::Array(items), key) => {
                let place = index(&key, items.len())?;
                items[place] = value;
            }
            _ => return Err(OperationError::Missing),
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<Value, OperationError> {
        match self.parent(path)? {
            (Value::Object(members), key) => members.remove(&key).ok_or(OperationError::Missing),
            (Value::Array(items), key) => {
                let place = index(&key, items.len())?;
                let (removed, shifted) = (items.remove(place), items.len() - place);
                self.count_moves(shifted)?;
                Ok(removed)
            }
            _ => Err(OperationError::Missing),
        }
    }

    /// Returns the value that contains the target of a path, and the last token of the path.
    fn parent(&mut self, path: &str) -> Result<(&mut Value, String), OperationError> {
        let (parents, last) = path.rsplit_once('/').ok_or(OperationError::Missing)?;
        let mut current = &mut *self.document;
        for token in parents.split('/').skip(1) {
            current = match current {
                Value::Object(members) => members.get_mut(&unescape(token)).ok_or(OperationError::Missing)?,
                Value::Array(items) => {
                    let place = index(token, items.len())?;
                    &mut items[place]
                }
                _ => return Err(OperationError::Missing),
            };
        }
        Ok((current, unescape(last)))
    }

    fn count_moves(&mut self, count: usize) -> Result<(), OperationError> {
        self.moves += count;
        match self.moves > MOVES_MAX {
            true => Err(OperationError::Moves),
            false => Ok(()),
        }
    }
}

fn pointer<'a>(operation: &'a Value, member: &'static str) -> Result<&'a str, OperationError> {
    let path = operation[member].as_str();
    let path = path.filter(|path| path.is_empty() || path.starts_with('/'));
    path.ok_or(OperationError::Pointer { member })
}

/// RFC 6901, section 4.
fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}

/// Converts a token to a position below `length`.
fn index(token: &str, length: usize) -> Result<usize, OperationError> {
    let place = token.parse::<isize>().ok().and_then(|index| match index {
        0.. => Some(index.unsigned_abs()),
        _ => length.checked_add_signed(index),
    });
    let place = place.filter(|place| *place < length);
    place.ok_or(OperationError::Missing)
}

/// Checks the nesting depth that results from placing `value` at `path`. The parser's limit is not enough, because successive operations
/// can nest shallow values inside each other.
fn check_depth(path: &str, value: &Value) -> Result<(), OperationError> {
    match path.matches('/').count() + JsonSize::from_value(value).depth > DEPTH_MAX {
        true => Err(OperationError::Depth),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(mut document: Value, patch: Value) -> Result<Value, String> {
        apply(&mut document, &patch).map_err(|error| error.to_string())?;
        Ok(document)
    }

    #[test]
    fn absent_member_is_null_for_test_and_can_be_replaced() {
        let patch = json!([
            { "op": "test", "path": "/metadata/finalizers", "value": null },
            { "op": "add", "path": "/metadata/finalizers", "value": ["a"] },
            { "op": "replace", "path": "/metadata/a~1b~0", "value": 1 },
        ]);
        let once = patched(json!({ "metadata": {} }), patch.clone()).unwrap();
        assert_eq!(once, json!({ "metadata": { "finalizers": ["a"], "a/b~": 1 } }));
        assert!(patched(once, patch).unwrap_err().contains("did not match"));
    }

    #[test]
    fn absent_parent_or_list_item_is_an_error() {
        for (op, path) in [
            ("test", "/none/a"),
            ("replace", "/none/a"),
            ("add", "/none/a"),
            ("remove", "/none"),
            ("test", "/list/1"),
            ("replace", "/list/1"),
            ("add", "/list/2"),
            ("remove", "/list/-2"),
            ("add", "/list/0/a"),
        ] {
            let patch = json!([{ "op": op, "path": path, "value": null }]);
            let error = patched(json!({ "list": [1] }), patch).unwrap_err();
            assert!(error.contains("does not exist"), "{op} {path}: {error}");
        }
    }

    #[test]
    fn negative_index_counts_from_the_end() {
        let patch = json!([
            { "op": "remove", "path": "/-1" },
            { "op": "add", "path": "/-1", "value": 4 },
            { "op": "replace", "path": "/-3", "value": 0 },
            { "op": "move", "from": "/0", "path": "/-" },
            { "op": "copy", "from": "/-1", "path": "/0" },
        ]);
        assert_eq!(patched(json!([1, 2, 3]), patch), Ok(json!([0, 2, 4, 0])));
    }

    #[test]
    fn work_and_memory_of_a_patch_are_bounded() {
        let error = |data: Value, count: usize, operation: &dyn Fn(usize) -> Value| {
            patched(json!({ "data": data }), (0..count).map(operation).collect()).unwrap_err()
        };
        let doubling = |index| json!({ "op": "copy", "from": "/data", "path": format!("/data/c{index}") });
        assert!(error(json!({ "a": "x".repeat(1000) }), 14, &doubling).contains("copies more than"));
        assert!(error(json!({}), 18, &doubling).contains("copies more than"));
        let nesting = |index: usize| json!({ "op": "copy", "from": "/data", "path": format!("/data{}", "/a".repeat(1 << index)) });
        assert!(error(json!({}), 10, &nesting).contains("levels deep"));
        let shifting = |_| json!({ "op": "add", "path": "/data/0", "value": 0 });
        assert!(error(json!([]), 5000, &shifting).contains("moves more than"));
        assert!(error(json!([]), OPERATIONS_MAX + 1, &shifting).contains("the limit is 10000"));
    }
}
