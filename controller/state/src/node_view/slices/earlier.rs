//! Finds the generated objects that may have existed before or between some changes, so that a resumed watch can report their deletion.

use std::collections::{BTreeMap, BTreeSet};

use model::{Kind, object};
use proto::v1::{Object, Service};

use super::{SliceGenerator, as_service, is_same_endpoint, selected_pod_keys};
use crate::change::Change;
use crate::key::ObjectKey;
use crate::record::Record;

impl SliceGenerator<'_> {
    /// Calls `visit` with at least every object that the changes may have removed or relabelled. The changes must end at this state.
    ///
    /// Only the names, uids and labels are exact. The name of a slice depends on its index, and the number of slices never falls when pods
    /// are added. So it is sufficient to generate each version of a Service with all pods that it has ever selected.
    pub fn visit_earlier(
        &self,
        kind: Kind,
        changes: &[Change],
        is_watched: impl Fn(&ObjectKey) -> bool,
        mut visit: impl FnMut(Object),
    ) {
        let (mut services, mut affected) = (Vec::new(), BTreeSet::new());
        let mut backends: BTreeMap<&str, Vec<(ObjectKey, Record)>> = BTreeMap::new();
        for change in changes {
            let Some((key, Some(before), after)) = change.records() else {
                continue;
            };
            if after.is_some_and(|after| generates_same_objects(&before, &after)) {
                continue;
            }
            match (key.kind, kind) {
                (Kind::Service, _) => services.push((key, before)),
                (Kind::Pod | Kind::Endpoints, Kind::EndpointSlice) => {
                    let keys = self.affected_services(change).into_iter();
                    affected.extend(keys.map(|key| ObjectKey::new(Kind::Service, &key.namespace, &key.name)));
                    backends
                        .entry(change.namespace())
                        .or_default()
                        .push((key, before));
                }
                _ => {}
            }
        }
        let current = affected
            .iter()
            .filter_map(|key| self.state.records.get_key_value(key));
        let versions = services.iter().map(|(key, record)| (key, record)).chain(current);
        for (key, record) in versions.filter(|(key, _)| is_watched(key)) {
            let backends = backends.get(key.namespace()).map_or(&[][..], Vec::as_slice);
            self.generate_version(kind, key, as_service(record), backends)
                .into_iter()
                .for_each(&mut visit);
        }
    }

    fn generate_version(
        &self,
        kind: Kind,
        key: &ObjectKey,
        service: Option<&Service>,
        backends: &[(ObjectKey, Record)],
    ) -> Vec<Object> {
        let Some(spec) = service.and_then(|service| service.spec.as_ref()) else {
            return Vec::new();
        };
        let own = backends.iter().filter(|(backend, record)| match record.pod() {
            Some(pod) => {
                let labels = pod.labels(backend);
                spec.selector
                    .iter()
                    .all(|(name, value)| labels.get(name) == Some(value))
            }
            None => backend.name() == key.name(),
        });
        let pods = match kind {
            Kind::EndpointSlice => selected_pod_keys(self.state, key.namespace(), spec),
            _ => BTreeSet::new(), // the pods do not affect the number of Endpoints
        };
        self.generate_from(kind, key, service, &pods, &Vec::from_iter(own))
    }
}

/// Whether an update of a pod or a Service leaves the generated objects as they are.
fn generates_same_objects(before: &Record, after: &Record) -> bool {
    let deletions = |record| {
        let status = as_service(record)?.status.as_ref();
        Some(status.map_or((0, 0), |it| (it.endpoints_deletions, it.endpoint_slice_deletions)))
    };
    match (before, after) {
        (Record::Pod(old), Record::Pod(new)) => is_same_endpoint(old, new),
        (Record::Whole(old), Record::Whole(new)) => {
            deletions(before).is_some_and(|count| Some(count) == deletions(after))
                && object::spec_equal(old, new)
                && object::meta(old).labels == object::meta(new).labels
        }
        _ => false,
    }
}
