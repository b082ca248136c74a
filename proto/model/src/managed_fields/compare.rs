//! Computes field sets from values: the fields of a manifest, and the difference between two objects.

use serde_json::{Map, Value};

use super::field_set::FieldSet;
use super::shape::{Node, Shape, Structure};

/// The difference between two values.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// The added and the modified paths.
    pub(super) changed: FieldSet,
    pub(super) removed: FieldSet,
}

impl Difference {
    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }

    /// Returns all paths that differ.
    pub(super) fn into_paths(mut self) -> FieldSet {
        self.changed.add(&self.removed);
        self.changed
    }
}

/// Returns the paths that an apply of this manifest owns (structured-merge-diff, typed/tofieldset.go).
pub(super) fn manifest_fields(shape: Shape<'_>, manifest: &Value) -> FieldSet {
    fields_below(&Node::new(shape, manifest))
}

fn fields_below(node: &Node<'_>) -> FieldSet {
    let mut fields = FieldSet::default();
    for (element, child) in node.children() {
        let mut below = fields_below(&child);
        // A declared field that has children is owned only through them.
        below.is_member = !child.is_declared
            || child.structure() == Structure::Leaf
            || child.value.as_object().is_some_and(Map::is_empty);
        fields.insert(element, below);
    }
    fields
}

/// Compares two objects (structured-merge-diff, typed/compare.go).
pub(super) fn compare(shape: Shape<'_>, old: &Value, new: &Value) -> Difference {
    compare_nodes(Some(&Node::new(shape, old)), Some(&Node::new(shape, new)))
}

fn compare_nodes(old: Option<&Node<'_>>, new: Option<&Node<'_>>) -> Difference {
    let mut difference = Difference::default();
    match (old, new) {
        (Some(old), Some(new)) if old.value == new.value => return difference,
        (Some(old), Some(new)) => difference.changed.is_member = is_replaced(old, new),
        (Some(_), None) => difference.removed.is_member = true,
        (None, _) => difference.changed.is_member = true,
    }
    let mut before = old.map(Node::children).unwrap_or_default();
    let after = new.map(Node::children).unwrap_or_default();
    let null = Node::new(Shape::Atomic, &Value::Null);
    let mut add = |element: String, one: Option<&Node<'_>>, other: Option<&Node<'_>>| {
        let is_implicit = old.is_some() && new.is_some_and(|new| new.shape.always_has(&element));
        let is_zero = |node: Option<&Node<'_>>| node.is_none_or(|node| *node.value == 0 || *node.value == "");
        if is_implicit && is_zero(one) && is_zero(other) {
            return;
        }
        let implicit = is_implicit.then_some(&null);
        let below = compare_nodes(one.or(implicit), other.or(implicit));
        if !below.removed.is_empty() {
            difference.removed.insert(element.clone(), below.removed);
        }
        difference.changed.insert(element, below.changed);
    };
    for (element, child) in after {
        let earlier = before.remove(&element);
        add(element, earlier.as_ref(), Some(&child));
    }
    for (element, child) in before {
        add(element, Some(&child), None);
    }
    difference
}

/// Whether the value itself differs, and not only its children.
fn is_replaced(old: &Node<'_>, new: &Node<'_>) -> bool {
    match (old.structure(), new.structure()) {
        (Structure::Leaf, Structure::Leaf) => !new.equals(old),
        (Structure::Leaf, _) => !old.value.is_null(),
        (_, Structure::Leaf) => !new.value.is_null(),
        (one, other) => one != other,
    }
}

/// Returns the paths of the lists and maps in a value that are atomic.
pub(super) fn atomic_containers(shape: Shape<'_>, value: &Value) -> FieldSet {
    let mut fields = FieldSet::default();
    for (element, child) in Node::new(shape, value).children() {
        let mut below = atomic_containers(child.shape, &child.value);
        below.is_member =
            child.structure() == Structure::Leaf && (child.value.is_object() || child.value.is_array());
        fields.insert(element, below);
    }
    fields
}
