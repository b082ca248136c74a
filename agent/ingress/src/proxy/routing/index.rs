//! Persistent maps in which several objects may set the same key. Pure.
//!
//! A clone shares its memory with the original, and an edit copies only the path to one entry. Each object is inserted and removed by the
//! same code, which an [`Edit`] parameterizes.

use std::cmp::Reverse;
use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdMap;

/// The length of the longest DNS name (RFC 1035, 2.3.4). It limits the lookups for one host.
const NAME_BYTES_MAX: usize = 253;

/// The creation time in seconds and nanoseconds, and NAMESPACE and NAME of an object.
pub(super) type Age = ((i64, i32), String, String);

/// Orders values that compete for one key. A higher precedence wins, compared from left to right.
pub(super) type Precedence = [usize; 3];

/// The position of a value: by precedence, then the older object, then the order within the object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(Reverse<Precedence>, Arc<Age>, usize);

/// Whether an object enters or leaves the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Insert,
    Remove,
}

/// The insertion or removal of one object. A removal must repeat the calls of the insertion in the same order.
#[derive(Debug)]
pub(super) struct Edit {
    operation: Operation,
    age: Arc<Age>,
    position: usize,
}

/// A value of an [`Index`].
pub(super) trait Collection: Clone + Default {
    fn is_empty(&self) -> bool;
}

/// The values that objects set for one key, best first.
#[derive(Clone)]
pub(super) struct Ranked<T>(OrdMap<Rank, T>);

/// A map whose entries exist while they are not empty.
#[derive(Clone)]
pub(super) struct Index<K, T>(OrdMap<K, T>);

/// An [`Index`] by hostname, wildcard, or the empty name for all hosts.
#[derive(Clone, Default)]
pub(super) struct HostIndex<T> {
    names: Index<Arc<str>, T>,
    /// Without the leading `*.`.
    wildcards: Index<Arc<str>, T>,
}

impl Edit {
    pub(super) fn new(operation: Operation, age: Age) -> Self {
        Self {
            operation,
            age: Arc::new(age),
            position: 0,
        }
    }
}

impl<T: Clone> Ranked<T> {
    /// Inserts or removes a value. The value of the oldest object wins.
    pub(super) fn edit(&mut self, edit: &mut Edit, value: T) {
        self.edit_with_precedence(edit, Precedence::default(), value);
    }

    pub(super) fn edit_with_precedence(&mut self, edit: &mut Edit, precedence: Precedence, value: T) {
        edit.position += 1;
        let rank = Rank(Reverse(precedence), edit.age.clone(), edit.position);
        match edit.operation {
            Operation::Insert => self.0.insert(rank, value),
            Operation::Remove => self.0.remove(&rank),
        };
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.0.get_min().map(|(_, value)| value)
    }

    /// Returns the best value that `accepts`.
    pub(super) fn find(&self, mut accepts: impl FnMut(&T) -> bool) -> Option<(&Rank, &T)> {
        // An iterator allocates, and the first value is almost always the result.
        let (rank, first) = self.0.get_min()?;
        match accepts(first) {
            true => Some((rank, first)),
            false => self.0.iter().skip(1).find(|(_, value)| accepts(value)),
        }
    }
}

impl<K: Ord + Clone, T: Collection> Index<K, T> {
    /// Changes the entry of a key, which is created or deleted as needed.
    pub(super) fn edit(&mut self, key: K, change: impl FnOnce(&mut T)) {
        let entry = self.0.entry(key.clone()).or_default();
        change(entry);
        if entry.is_empty() {
            self.0.remove(&key);
        }
    }
}

impl<T: Collection> HostIndex<T> {
    pub(super) fn edit(&mut self, pattern: &str, change: impl FnOnce(&mut T)) {
        match pattern.strip_prefix("*.") {
            Some(domain) => self.wildcards.edit(domain.into(), change),
            None => self.names.edit(pattern.into(), change),
        }
    }

    /// Returns the entry for all hosts.
    pub(super) fn any(&self) -> Option<&T> {
        self.names.get("")
    }

    /// Returns the entries that name a host, most specific first. A wildcard stands for one label, as in an Ingress.
    pub(super) fn one_label<'t>(&'t self, host: &str) -> impl Iterator<Item = &'t T> {
        self.matching(host, 1)
    }

    /// Returns the entries that name a host, most specific first. A wildcard stands for one or more labels, as in Gateway API.
    pub(super) fn any_labels<'t>(&'t self, host: &str) -> impl Iterator<Item = &'t T> {
        self.matching(host, NAME_BYTES_MAX)
    }

    fn matching<'t>(&'t self, host: &str, labels_max: usize) -> impl Iterator<Item = &'t T> {
        let exact = self.names.get(host).filter(|_| !host.is_empty());
        let domains = host.match_indices('.').map(|(dot, _)| &host[dot + 1..]);
        let domains = domains.take(if self.wildcards.is_empty() { 0 } else { labels_max });
        exact
            .into_iter()
            .chain(domains.filter_map(|domain| self.wildcards.get(domain)))
    }
}

impl<T: Clone> Collection for Ranked<T> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T: Collection> Collection for HostIndex<T> {
    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.wildcards.is_empty()
    }
}

impl<T> Default for Ranked<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K, T> Default for Index<K, T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K, T> Deref for Index<K, T> {
    type Target = OrdMap<K, T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
