//! One document: which kind it is, lists taken apart, the object made, defaulted and validated.

use std::rc::Rc;

use proto::v1::object::Object as Any;

use super::tree::{Entry, Node, Value};
use super::walk::{self, Walk};
use super::{
    DEPTH_MAX, Manifest, NODES_MAX, Position, REFUSALS_MAX, Reader, Rules, nearest_position, parent, refusal,
};
use crate::kinds::{horizontal_pod_autoscaler, job, service};
use crate::{Kind, KindError, default, object, schema, text, validate};

/// What a list may have besides its items.
const LIST_FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "items"];
/// Keys of an object among which a misspelled one is looked for.
const KEYS_MAX: usize = 64;

impl Reader<'_> {
    pub(super) fn document(&mut self, root: &Rc<Node>) {
        self.item(root, DEPTH_MAX, None);
    }

    fn refuse(&mut self, at: Position, path: &str, message: impl Into<String>) {
        self.refusals.push(refusal(self.file, at, path, message.into()));
    }

    /// An object of a kind that is not here.
    fn leave_out(&mut self, at: Position, why: &str) {
        match &mut self.left_out {
            Some(left_out) => left_out.push(refusal(self.file, at, "kind", why.to_owned())),
            None => {
                let message = format!(
                    "{why}; take this object out to apply the rest, as `ctl apply --skip-unsupported` does"
                );
                self.refuse(at, "kind", message);
            }
        }
    }

    /// `levels`: how many lists may still stand in each other. `of`: apiVersion and kind of what stands in a `PodList` and
    /// need not say so itself.
    fn item(&mut self, root: &Rc<Node>, levels: usize, of: Option<(&str, &str)>) {
        self.nodes += 1;
        if self.nodes > NODES_MAX {
            // Told once, by whoever comes to the limit: here or the walk.
            if self.nodes == NODES_MAX + 1 {
                self.refuse(
                    root.at,
                    "",
                    format!("aliases expand to more than {NODES_MAX} values"),
                );
            }
            return;
        }
        if !matches!(root.value, Value::Map(_)) {
            let message = format!(
                "an object is a mapping with apiVersion, kind and metadata; this is {}",
                root.what()
            );
            return self.refuse(root.at, "", message);
        }
        let silent = |name| walk::entry(root, name).is_none();
        let (kind, api_version) = match of.filter(|_| silent("kind") && silent("apiVersion")) {
            Some((api_version, kind)) => (
                Some((kind.to_owned(), root.at)),
                Some((api_version.to_owned(), root.at)),
            ),
            None => (self.type_field(root, "kind"), self.type_field(root, "apiVersion")),
        };
        let (Some((kind, kind_at)), Some((api_version, version_at))) = (kind, api_version) else {
            return;
        };
        // `List`, and what a list call answers: `PodList`.
        let listed = kind.strip_suffix("List").filter(|listed| {
            let mut kinds = Kind::ALL.iter();
            kinds.any(|ours| ours.as_str() == *listed && ours.api_version() == api_version)
        });
        if (kind == "List" || listed.is_some()) && levels > 0 {
            return self.list(root, levels - 1, listed.map(|kind| (api_version.as_str(), kind)));
        }
        let found = Kind::from_manifest(&api_version, &kind);
        if let (Err(_), Some(definition)) = (&found, self.definition(&api_version, &kind)) {
            let version = api_version.split_once('/').map_or("", |(_, version)| version);
            if let Some(version) = definition.version(version) {
                self.custom(root, &version);
            }
            return;
        }
        match found {
            Ok(kind) => self.object(root, kind),
            Err(error @ KindError::Version { .. }) => {
                self.refuse(version_at, "apiVersion", error.to_string())
            }
            Err(KindError::Unsupported { kind }) => {
                self.leave_out(kind_at, &format!("{kind} is not supported yet"));
            }
            // A custom resource, as many charts have them; what was misspelled has a hint instead.
            Err(error @ KindError::Unknown { suggestion: None, .. }) => {
                self.leave_out(kind_at, &error.to_string());
            }
            Err(error) => self.refuse(kind_at, "kind", error.to_string()),
        }
    }

    /// `kind` or `apiVersion`, with its place; absent or empty is refused.
    fn type_field(&mut self, root: &Rc<Node>, name: &str) -> Option<(String, Position)> {
        match walk::entry(root, name).map(|entry| &entry.value) {
            Some(node) if !node.is_null() => match &node.value {
                Value::Scalar { text, .. } if !text.is_empty() => return Some((text.clone(), node.at)),
                _ => self.refuse(node.at, name, "must be a text"),
            },
            _ => {
                // Past the limit it is only counted, and nobody reads a hint.
                let told = self.refusals.refusals.len() < REFUSALS_MAX;
                match told.then(|| misspelled(root, name)).flatten() {
                    Some(entry) => {
                        let message = format!("is missing; is `{}` meant?", text::shown(&entry.key));
                        self.refuse(entry.at, name, message);
                    }
                    None => {
                        let kind = walk::entry(root, "kind").and_then(|entry| match &entry.value.value {
                            Value::Scalar { text, .. } => Kind::ALL.iter().find(|kind| kind.as_str() == text),
                            _ => None,
                        });
                        let message = match kind {
                            Some(kind) => {
                                format!("is missing; a {} has {}", kind.as_str(), kind.api_version())
                            }
                            None => "is missing".to_owned(),
                        };
                        self.refuse(root.at, name, message);
                    }
                }
            }
        }
        None
    }

    fn list(&mut self, root: &Rc<Node>, levels: usize, of: Option<(&str, &str)>) {
        let Value::Map(entries) = &root.value else { return };
        for entry in entries {
            if !LIST_FIELDS.contains(&entry.key.as_str()) {
                let hint = schema::hint(schema::nearest(&entry.key, LIST_FIELDS).as_deref());
                self.refuse(entry.at, &entry.key, format!("unknown field{hint}"));
            }
        }
        match walk::entry(root, "items").map(|entry| &entry.value) {
            None => self.refuse(root.at, "items", "is missing"),
            Some(node) if node.is_null() => {}
            Some(node) => match &node.value {
                Value::List(items) => items.iter().for_each(|item| self.item(item, levels, of)),
                _ => self.refuse(node.at, "items", format!("must be a list, is {}", node.what())),
            },
        }
    }

    fn object(&mut self, root: &Rc<Node>, kind: Kind) {
        let inner = schema::Outline::of(&kind.message());
        let mut walk = Walk::new(inner, &mut self.nodes);
        let message = walk.message(root, inner);
        let (positions, refused, empty) = (walk.positions, walk.refusals, walk.empty);
        for (at, path, message) in &refused {
            self.refusals.push(refusal(self.file, *at, path, message.clone()));
        }
        let Some(message) = message else { return };
        if let Err(cause) = crate::plain::check_object(&kind.message(), &message) {
            return self.refuse(root.at, "", cause.to_string());
        }
        let mut object = schema::decoded(&message, kind);
        horizontal_pod_autoscaler::read_older(&mut object);
        job::forget_made_selector(&mut object);
        if !kind.namespaced() {
            // Kubernetes clears it too: tools write the namespace into everything, the Namespace itself included.
            object::meta_mut(&mut object).namespace.clear();
        }
        let mut defaulted = object.clone();
        default::object(&mut defaulted);
        let errors = match self.rules {
            Rules::OfChange(before) => {
                // As the cluster will, or a new type would be refused for the node ports that came with the old one.
                if let (Some(Any::Service(new)), Some(old)) = (&mut defaulted.object, object::of(before)) {
                    service::follow(new, old);
                }
                validate::changed(before, &defaulted)
            }
            Rules::OfWhole => validate::object(&defaulted),
            Rules::None => Vec::new(),
        };
        for error in errors {
            // What was refused above looks missing now, and so do its neighbours when a name was misspelled: no need to say
            // that too.
            let around = parent(&error.path);
            let missing = error.message.contains("required");
            let said = refused.iter().take(REFUSALS_MAX).any(|(_, path, _)| {
                below(&error.path, path) || missing && !around.is_empty() && below(path, around)
            });
            if !said {
                let at = nearest_position(&positions, &error.path).unwrap_or(root.at);
                self.refuse(at, &error.path, error.message);
            }
        }
        self.manifests.push(Manifest {
            object,
            file: self.file.to_owned(),
            line: root.at.line,
            empty,
            positions,
        });
    }
}

/// The key that is nearly `name`, of the first ones: an object has few, and none that is meant is much longer.
fn misspelled<'n>(root: &'n Node, name: &str) -> Option<&'n Entry> {
    let Value::Map(entries) = &root.value else {
        return None;
    };
    let first = entries.iter().take(KEYS_MAX);
    let others: Vec<&Entry> = first
        .filter(|entry| entry.key != name && entry.key.len() < 2 * name.len())
        .collect();
    let nearest = schema::nearest(name, others.iter().map(|entry| entry.key.as_str()))?;
    others.into_iter().find(|entry| entry.key == nearest)
}

/// Whether `path` is `ancestor` or stands in it.
fn below(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || ancestor.is_empty() || rest.starts_with(['.', '[']))
}
