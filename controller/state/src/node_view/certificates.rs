//! The Secrets that served Ingresses reference.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// The resourceVersion of each Secret by NAMESPACE/NAME; 0 if the Secret does not exist.
///
/// Clones share their memory, so the cost of comparing two revisions is proportional to their difference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates(OrdMap<String, u64>);

impl Certificates {
    /// Returns NAMESPACE/NAME of the Secrets that were added or modified after `earlier`.
    pub fn changed_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a str> {
        earlier.0.diff(&self.0).filter_map(|change| match change {
            DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } => Some(key.as_str()),
            DiffItem::Remove(..) => None,
        })
    }

    /// Sets or removes the version of a Secret, and returns whether that changed anything.
    pub(super) fn set(&mut self, key: &str, version: Option<u64>) -> bool {
        let before = match version {
            Some(version) => self.0.insert(key.to_owned(), version),
            None => self.0.remove(key),
        };
        before != version
    }
}

impl FromIterator<(String, u64)> for Certificates {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(versions: I) -> Self {
        Self(versions.into_iter().collect())
    }
}
