//! A set of field paths, and its serialization `FieldsV1` (structured-merge-diff, fieldpath/serialize.go).

use std::collections::BTreeMap;

use serde_json::Value;

use crate::crd::canonical_json;

/// The prefix of a path element that names a field or a map key.
pub(super) const FIELD: &str = "f:";
/// The prefix of a path element that selects a list item by its keys, which follow as a JSON object.
pub(super) const KEYS: &str = "k:";
/// The prefix of a path element that selects an item of a set by its value, which follows as JSON.
pub(super) const VALUE: &str = "v:";
/// The prefix of a path element that selects a list item by its index. Only old Kubernetes versions wrote it.
const INDEX: &str = "i:";

/// The empty set.
pub(super) static EMPTY: FieldSet = FieldSet {
    is_member: false,
    children: BTreeMap::new(),
};

/// A tree of paths. No child is an empty set.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FieldSet {
    /// The set contains this path itself, and not only paths below it.
    pub(super) is_member: bool,
    /// By serialized path element.
    children: BTreeMap<String, FieldSet>,
}

impl FieldSet {
    /// Returns the set with one path of dot-separated field names.
    pub(super) fn from_path(path: &str) -> Self {
        Self::from_names(path.split('.'))
    }

    /// Returns the set with one path of field names.
    pub(super) fn from_names<'a>(names: impl DoubleEndedIterator<Item = &'a str>) -> Self {
        let member = Self {
            is_member: true,
            ..Self::default()
        };
        names.rfold(member, Self::below)
    }

    fn below(self, name: &str) -> Self {
        let mut parent = Self::default();
        parent.insert(format!("{FIELD}{name}"), self);
        parent
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    pub(super) fn child(&self, element: &str) -> Option<&Self> {
        self.children.get(element)
    }

    pub(super) fn insert(&mut self, element: String, child: Self) {
        if !child.is_empty() {
            self.children.insert(element, child);
        }
    }

    /// Returns the subtree at a path of dot-separated field names.
    pub(super) fn at(&self, path: &str) -> Option<&Self> {
        path.split('.')
            .try_fold(self, |set, name| set.child(&format!("{FIELD}{name}")))
    }

    /// Returns the members at and below a path of dot-separated field names.
    pub(super) fn within(&self, path: &str) -> Self {
        let subtree = self.at(path).cloned().unwrap_or_default();
        path.split('.').rfold(subtree, Self::below)
    }

    /// Returns the strings that the children select in a list of type `set`.
    pub(super) fn strings(&self) -> Vec<String> {
        let values = self.children.keys().filter_map(|key| key.strip_prefix(VALUE));
        values
            .filter_map(|text| serde_json::from_str(text).ok())
            .collect()
    }

    /// Adds the members of `other`.
    pub(super) fn add(&mut self, other: &Self) {
        self.is_member |= other.is_member;
        for (element, child) in &other.children {
            match self.children.get_mut(element) {
                Some(own) => own.add(child),
                None => self.insert(element.clone(), child.clone()),
            }
        }
    }

    /// Removes the members of `other`.
    pub(super) fn remove(&mut self, other: &Self) {
        self.is_member &= !other.is_member;
        self.edit_common_children(other, Self::remove);
    }

    /// Removes the members of `other` and their ancestors.
    pub(super) fn remove_with_ancestors(&mut self, other: &Self) {
        self.is_member &= other.is_empty();
        self.edit_common_children(other, Self::remove_with_ancestors);
    }

    fn edit_common_children(&mut self, other: &Self, edit: fn(&mut Self, &Self)) {
        self.children.retain(|element, child| {
            if let Some(other) = other.child(element) {
                edit(child, other);
            }
            !child.is_empty()
        });
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let mut common = Self {
            is_member: self.is_member && other.is_member,
            ..Self::default()
        };
        for (element, child) in &self.children {
            if let Some(other) = other.child(element) {
                common.insert(element.clone(), child.intersection(other));
            }
        }
        common
    }

    /// Returns at most `limit` members in Kubernetes' notation, such as `.spec.containers[name="web"].image`.
    pub(super) fn paths(&self, limit: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths("", limit, &mut paths);
        paths
    }

    /// Like `Set.Iterate` in structured-merge-diff, it visits the direct members first.
    fn collect_paths(&self, prefix: &str, limit: usize, paths: &mut Vec<String>) {
        let members = self.children.iter().filter(|(_, child)| child.is_member);
        let members = members.take(limit.saturating_sub(paths.len()));
        paths.extend(members.map(|(element, _)| format!("{prefix}{}", display(element))));
        for (element, child) in &self.children {
            if !child.children.is_empty() && paths.len() < limit {
                child.collect_paths(&format!("{prefix}{}", display(element)), limit, paths);
            }
        }
    }

    /// Parses `FieldsV1`. Returns `None` if it is malformed.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut set = Self::from_json(serde_json::from_str(text).ok()?)?;
        set.is_member = false;
        Some(set)
    }

    fn from_json(value: Value) -> Option<Self> {
        let Value::Object(elements) = value else {
            return None;
        };
        let mut set = Self {
            is_member: elements.is_empty(),
            ..Self::default()
        };
        for (element, child) in elements {
            let element = match element.split_at_checked(2) {
                _ if element == "." => {
                    set.is_member = true;
                    continue;
                }
                Some((FIELD | INDEX, _)) => element,
                // A client may spell the JSON differently.
                Some((prefix @ (KEYS | VALUE), json)) => {
                    format!(
                        "{prefix}{}",
                        canonical_json(serde_json::from_str(json).ok()?).text
                    )
                }
                _ => return None,
            };
            set.insert(element, Self::from_json(child)?);
        }
        Some(set)
    }

    /// Serializes the set as `FieldsV1`, with sorted keys.
    pub(super) fn serialize(&self) -> String {
        let mut text = String::new();
        self.append_to(&mut text);
        text.shrink_to_fit();
        text
    }

    fn append_to(&self, text: &mut String) {
        text.push('{');
        if self.is_member && !self.children.is_empty() {
            text.push_str(r#"".":{},"#);
        }
        for (index, (element, child)) in self.children.iter().enumerate() {
            if index > 0 {
                text.push(',');
            }
            append_key("", element, text);
            child.append_to(text);
        }
        text.push('}');
    }
}

/// Appends the key of a JSON object, including its colon.
pub(super) fn append_key(prefix: &str, key: &str, text: &mut String) {
    if key
        .bytes()
        .any(|byte| byte < b' ' || matches!(byte, b'"' | b'\\'))
    {
        text.push_str(&Value::from(format!("{prefix}{key}")).to_string());
    } else {
        text.extend(["\"", prefix, key, "\""]);
    }
    text.push(':');
}

/// Formats a path element like `PathElement.String` in structured-merge-diff.
fn display(element: &str) -> String {
    match element.split_at_checked(2).unwrap_or_default() {
        (FIELD, name) => format!(".{name}"),
        (VALUE, json) => format!("[={json}]"),
        (KEYS, json) => {
            let keys: BTreeMap<String, Value> = serde_json::from_str(json).unwrap_or_default();
            let pairs: Vec<String> = keys
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            format!("[{}]", pairs.join(","))
        }
        (_, index) => format!("[{index}]"),
    }
}
