//! The entries of `metadata.managedFields` in parsed form (apimachinery, pkg/util/managedfields/internal).

use std::collections::BTreeMap;
use std::fmt;

use proto::Timestamp;
use proto::v1::{Json, ManagedFieldsContent, ManagedFieldsEntry};

use super::document::Subresource;
use super::field_set::FieldSet;

/// Maximum number of Update entries. Beyond it, the oldest are combined (capmanagers.go).
const UPDATE_MANAGERS_MAX: usize = 10;
/// The manager of the combined entry.
const ANCIENT_CHANGES: &str = "ancient-changes";
const FIELDS_TYPE: &str = "FieldsV1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    Update,
}

impl Operation {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// The identity of an entry, together with its API version.
#[derive(Clone, Debug)]
pub(super) struct Manager {
    pub(super) name: String,
    pub(super) operation: Operation,
    api_version: String,
    pub(super) subresource: String,
}

/// Name, operation, API version and subresource. The API version is empty for an apply, which has one entry for all versions.
type Identity = (String, Operation, String, String);

impl Manager {
    pub(super) fn new(name: &str, operation: Operation, api_version: &str, subresource: Subresource) -> Self {
        Self {
            name: name.to_owned(),
            operation,
            api_version: api_version.to_owned(),
            subresource: subresource.as_str().to_owned(),
        }
    }

    fn identity(&self) -> Identity {
        let version = match self.operation {
            Operation::Apply => String::new(),
            Operation::Update => self.api_version.clone(),
        };
        (
            self.name.clone(),
            self.operation,
            version,
            self.subresource.clone(),
        )
    }

    /// Whether this is the entry of a manager for the object itself.
    pub(super) fn is(&self, name: &str, operation: Operation) -> bool {
        self.name == name && self.operation == operation && self.subresource.is_empty()
    }

    pub(super) fn into_entry(self, time: Option<Timestamp>, fields: String) -> ManagedFieldsEntry {
        ManagedFieldsEntry::from(ManagedFieldsContent {
            manager: self.name,
            operation: self.operation.as_str().to_owned(),
            api_version: self.api_version,
            time,
            fields_type: FIELDS_TYPE.to_owned(),
            fields_v1: Some(Json { text: fields }),
            subresource: self.subresource,
        })
    }
}

/// Kubernetes' wording in conflicts (conflict.go, `printManager`).
impl fmt::Display for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.name)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        match self.operation {
            Operation::Apply => Ok(()),
            Operation::Update => write!(f, " using {}", self.api_version),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) manager: Manager,
    pub(super) time: Option<Timestamp>,
    pub(super) fields: FieldSet,
}

impl Entry {
    fn seconds(&self) -> i64 {
        self.time.map_or(0, |time| time.seconds)
    }
}

/// All entries of one object.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries(BTreeMap<Identity, Entry>);

pub(super) fn parse_fields(entry: &ManagedFieldsEntry) -> Option<FieldSet> {
    FieldSet::parse(entry.fields_v1.as_ref().map_or("{}", |json| &json.text))
}

impl Entries {
    /// Returns `None` if an entry is malformed.
    pub(super) fn parse(encoded: &[ManagedFieldsEntry]) -> Option<Self> {
        let mut entries = Self::default();
        for entry in encoded {
            let mut operations = [Operation::Apply, Operation::Update].into_iter();
            let operation = operations.find(|operation| operation.as_str() == entry.operation)?;
            if entry.api_version.is_empty() || entry.fields_type != FIELDS_TYPE {
                return None;
            }
            let manager = Manager {
                name: entry.manager.clone(),
                operation,
                api_version: entry.api_version.clone(),
                subresource: entry.subresource.clone(),
            };
            entries.insert(Entry {
                manager,
                time: entry.time,
                fields: parse_fields(entry)?,
            });
        }
        Some(entries)
    }

    /// Encodes the entries that own a field, in Kubernetes' order (managedfields.go, `sortEncodedManagedFields`).
    pub(super) fn encode(self) -> Vec<ManagedFieldsEntry> {
        let mut entries: Vec<Entry> = self
            .0
            .into_values()
            .filter(|entry| !entry.fields.is_empty())
            .collect();
        // The sort is stable, so equal entries stay in the order of their names.
        entries.sort_by_key(|entry| (entry.manager.operation, entry.seconds()));
        let encode = |entry: Entry| entry.manager.into_entry(entry.time, entry.fields.serialize());
        entries.into_iter().map(encode).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.0.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.0.values_mut()
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        self.0.insert(entry.manager.identity(), entry);
    }

    pub(super) fn take(&mut self, manager: &Manager) -> Option<Entry> {
        self.0.remove(&manager.identity())
    }

    /// Returns the manager's entry, and creates it if it is missing.
    pub(super) fn entry(&mut self, manager: Manager) -> &mut Entry {
        self.0.entry(manager.identity()).or_insert_with(|| Entry {
            manager,
            time: None,
            fields: FieldSet::default(),
        })
    }

    /// Returns the fields of the selected managers.
    pub(super) fn union(&self, is_selected: impl Fn(&Manager) -> bool) -> FieldSet {
        let mut fields = FieldSet::default();
        for entry in self.iter().filter(|entry| is_selected(&entry.manager)) {
            fields.add(&entry.fields);
        }
        fields
    }

    /// Removes the fields from all entries.
    pub(super) fn release(&mut self, fields: &FieldSet) {
        self.0.retain(|_, entry| {
            entry.fields.remove(fields);
            !entry.fields.is_empty()
        });
    }

    /// Records an update: the manager becomes the only owner of the changed fields (managedfieldsupdater.go).
    pub(super) fn record_update(
        &mut self,
        manager: Manager,
        changed: FieldSet,
        removed: &FieldSet,
        time: Option<Timestamp>,
    ) {
        self.release(removed);
        if !changed.is_empty() {
            self.release(&changed);
            let entry = self.entry(manager);
            entry.fields.add(&changed);
            entry.time = time;
        }
        self.combine_oldest_updates();
    }

    /// Combines the oldest Update entries of each API version until the limit is met.
    fn combine_oldest_updates(&mut self) {
        let updates = self
            .iter()
            .filter(|entry| entry.manager.operation == Operation::Update);
        let mut updates: Vec<(i64, Manager)> = updates
            .map(|entry| (entry.seconds(), entry.manager.clone()))
            .collect();
        let mut excess = updates.len().saturating_sub(UPDATE_MANAGERS_MAX);
        updates.sort_by_key(|(seconds, _)| *seconds);
        let mut oldest: BTreeMap<String, Manager> = BTreeMap::new();
        for (_, manager) in updates {
            if excess == 0 {
                return;
            }
            let Some(first) = oldest.get(&manager.api_version) else {
                oldest.insert(manager.api_version.clone(), manager);
                continue;
            };
            let combined = Manager::new(
                ANCIENT_CHANGES,
                Operation::Update,
                &manager.api_version,
                Subresource::None,
            );
            // The oldest entry is usually the combined one. Copying it for each manager would take quadratic time.
            let first = (first.identity() != combined.identity()).then(|| self.take(first));
            let parts = [first.flatten(), self.take(&manager)];
            let entry = self.entry(combined);
            for part in parts.into_iter().flatten() {
                entry.fields.add(&part.fields);
                entry.time = part.time;
            }
            excess -= 1;
        }
    }
}
