//! Finds the workloads that copy a ConfigMap or Secret ([`model::config_rollout`]), so that its change costs in proportion to its users.

use imbl::OrdSet;
use model::Kind;
use model::config_rollout::{Source, Workload};
use proto::v1::ConfigSourceStatus;

use crate::key::ObjectKey;
use crate::record::Record;

/// Pairs of a source and a workload whose status lists it. The source may not exist.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ConfigUsers(OrdSet<(ObjectKey, Option<ObjectKey>)>);

impl ConfigUsers {
    /// Updates the index after an object was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if !matches!(key.kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet) {
            return;
        }
        let (old, new) = (status_entries(old), status_entries(new));
        if old == new {
            return;
        }
        let pair = |entry: &ConfigSourceStatus| {
            let source = Source::from_status(entry)?;
            let source = ObjectKey::new(source.kind, key.namespace(), &source.name);
            Some((source, Some(key.clone())))
        };
        for pair in old.iter().filter_map(pair) {
            self.0.remove(&pair);
        }
        self.0.extend(new.iter().filter_map(pair));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the workloads that copy a source.
    pub(crate) fn users_of<'a>(&'a self, source: &'a ObjectKey) -> impl Iterator<Item = &'a ObjectKey> {
        // `None` sorts before every workload.
        let pairs = self.0.range((source.clone(), None)..);
        let pairs = pairs.take_while(move |(other, _)| other == source);
        pairs.filter_map(|(_, workload)| workload.as_ref())
    }
}

fn status_entries(record: Option<&Record>) -> &[ConfigSourceStatus] {
    let Some(Record::Whole(object)) = record else {
        return &[];
    };
    let status = Workload::from_object(object).and_then(|workload| workload.status);
    status.map_or(&[], |status| &status.sources)
}
