//! A pod's desired and allocated CPU and memory, and the node's capacity for a resize.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::pod_spec::resize::RESOURCES;
use model::pod_spec::{pod_resources, sidecar};
use model::quantity::{self, Amount};
use proto::v1::{Container, PodSpec, Quantity, ResourceRequirements};
use serde::{Deserialize, Serialize};

use crate::node_status::ResourceAmounts;

/// The sizes of the containers that specify any, by name.
pub(crate) type Sizes = BTreeMap<String, Size>;

/// The CPU and memory quantities of a container or a whole pod, as written in the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Size {
    requests: BTreeMap<String, String>,
    limits: BTreeMap<String, String>,
}

impl Size {
    pub(crate) fn new(resources: Option<&ResourceRequirements>) -> Size {
        let some = |amounts: &BTreeMap<String, Quantity>| {
            let found = RESOURCES.iter().filter_map(|name| amounts.get_key_value(*name));
            found
                .map(|(name, amount)| (name.clone(), amount.text.clone()))
                .collect()
        };
        resources.map_or_else(Size::default, |resources| Size {
            requests: some(&resources.requests),
            limits: some(&resources.limits),
        })
    }

    /// Replaces the CPU and memory in `resources`.
    pub(crate) fn write_to(self, resources: &mut ResourceRequirements) {
        for (amounts, texts) in [
            (&mut resources.requests, self.requests),
            (&mut resources.limits, self.limits),
        ] {
            amounts.retain(|name, _| !RESOURCES.contains(&name.as_str()));
            amounts.extend(texts.into_iter().map(|(name, text)| (name, Quantity { text })));
        }
    }
}

/// The sizes of a spec's containers and sidecars.
pub(crate) fn sizes_of(spec: &PodSpec) -> Sizes {
    collect_sizes(sidecar::long_running(spec))
}

/// The sizes of a spec's init containers other than sidecars.
pub(crate) fn init_sizes_of(spec: &PodSpec) -> Sizes {
    collect_sizes(
        spec.init_containers
            .iter()
            .filter(|one| !sidecar::is_sidecar(one)),
    )
}

/// Writes a result of [`sizes_of`] into a spec.
pub(crate) fn apply_sizes(spec: &mut PodSpec, sizes: &Sizes) {
    let sidecars = spec
        .init_containers
        .iter_mut()
        .filter(|one| sidecar::is_sidecar(one));
    write_sizes(sidecars.chain(&mut spec.containers), sizes);
}

/// Writes a result of [`init_sizes_of`] into a spec.
pub(crate) fn apply_init_sizes(spec: &mut PodSpec, sizes: &Sizes) {
    let containers = spec.init_containers.iter_mut();
    write_sizes(containers.filter(|one| !sidecar::is_sidecar(one)), sizes);
}

fn collect_sizes<'a>(containers: impl Iterator<Item = &'a Container>) -> Sizes {
    let all = containers.map(|container| (&container.name, Size::new(container.resources.as_ref())));
    let some = all.filter(|(_, size)| *size != Size::default());
    some.map(|(name, size)| (name.clone(), size)).collect()
}

fn write_sizes<'a>(containers: impl Iterator<Item = &'a mut Container>, sizes: &Sizes) {
    for container in containers {
        let size = sizes.get(&container.name).cloned().unwrap_or_default();
        size.write_to(container.resources.get_or_insert_default());
    }
}

/// A pod's effective request for a resource, as the scheduler computes it.
pub(crate) fn requested(spec: &PodSpec, name: &str) -> Amount {
    let one = |container: &Container| {
        let resources = container.resources.as_ref()?;
        // Validation has already rejected invalid quantities.
        quantity::from_proto(resources.requests.get(name).or(resources.limits.get(name))?).ok()
    };
    let sums = sidecar::concurrent_sets(spec).into_iter().map(|containers| {
        let amounts = containers.into_iter().filter_map(one);
        amounts.fold(Amount::default(), |sum, amount| sum + amount)
    });
    let overhead = spec.overhead.get(name);
    let overhead = overhead.and_then(|written| quantity::from_proto(written).ok());
    let pod_level = pod_resources::request(spec, name).and_then(|request| quantity::from_proto(request).ok());
    pod_level.or_else(|| sums.max()).unwrap_or_default() + overhead.unwrap_or_default()
}

/// The CPU and memory that a pod requests from its node.
pub(crate) fn pod_requests(spec: &PodSpec) -> ResourceAmounts {
    ResourceAmounts {
        cpu_millis: requested(spec, "cpu").cpu_millis(),
        memory_bytes: requested(spec, "memory").bytes(),
        ..ResourceAmounts::default()
    }
}

/// The reason why a pod's desired size is not allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingResize {
    /// `Deferred`, or `Infeasible` if the pod would not fit even on the empty node.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The allocation of each pod on the node, by uid.
#[derive(Debug, Default)]
pub(crate) struct Allocations(Mutex<BTreeMap<String, ResourceAmounts>>);

impl Allocations {
    pub(crate) fn get(&self, uid: &str) -> ResourceAmounts {
        self.lock().get(uid).copied().unwrap_or_default()
    }

    /// Sets an allocation without checking capacity, because the scheduler has already done that.
    pub(crate) fn set(&self, uid: &str, room: ResourceAmounts) {
        self.lock().insert(uid.to_owned(), room);
    }

    pub(crate) fn release(&self, uid: &str) {
        self.lock().remove(uid);
    }

    /// Changes a pod's allocation if each growing resource fits beside the other pods. `node` is the node's total capacity.
    pub(crate) fn try_resize(
        &self,
        uid: &str,
        wanted: ResourceAmounts,
        node: ResourceAmounts,
    ) -> Result<(), PendingResize> {
        type Part = (&'static str, fn(&ResourceAmounts) -> i64, fn(i64) -> String);
        const PARTS: [Part; 2] = [
            (
                "cpu",
                |room| room.cpu_millis,
                |millis| Amount::from_millis(millis).format_decimal(),
            ),
            (
                "memory",
                |room| room.memory_bytes,
                |bytes| Amount::from_units(bytes).format_binary(),
            ),
        ];
        let mut all = self.lock();
        let had = all.get(uid).copied().unwrap_or_default();
        for (name, part, shown) in PARTS
            .into_iter()
            .filter(|(_, part, _)| part(&wanted) > part(&had))
        {
            let others = all.iter().filter(|(other, _)| *other != uid);
            let taken = others.fold(0, |sum: i64, (_, room)| sum.saturating_add(part(room)));
            let (need, has) = (part(&wanted), part(&node));
            let (reason, rest) = match has.saturating_sub(taken) {
                left if need <= left => continue,
                _ if need > has => ("Infeasible", String::new()),
                _ => (
                    "Deferred",
                    format!(", of which other pods request {}", shown(taken)),
                ),
            };
            let (need, has) = (shown(need), shown(has));
            let message = format!("the pod requests {need} of {name}, and the node has {has}{rest}");
            return Err(PendingResize { reason, message });
        }
        all.insert(uid.to_owned(), wanted);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, ResourceAmounts>> {
        // A panic leaves the map consistent, because each change is one insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::ResourceRequirements;

    use super::*;

    fn amounts(cpu_millis: i64, memory_bytes: i64) -> ResourceAmounts {
        ResourceAmounts {
            cpu_millis,
            memory_bytes,
            ..ResourceAmounts::default()
        }
    }

    #[test]
    fn growing_needs_free_capacity_and_shrinking_does_not() {
        let (all, node) = (Allocations::default(), amounts(2_000, 1 << 30));
        all.set("a", amounts(500, 1 << 20));
        all.set("b", amounts(1_000, 1 << 30));
        let pending = all.try_resize("a", amounts(1_500, 1 << 20), node).unwrap_err();
        let message = "the pod requests 1500m of cpu, and the node has 2, of which other pods request 1";
        assert_eq!((pending.reason, pending.message.as_str()), ("Deferred", message));
        assert_eq!(
            all.try_resize("a", amounts(500, 2 << 30), node)
                .unwrap_err()
                .reason,
            "Infeasible"
        );
        assert_eq!(all.get("a"), amounts(500, 1 << 20));
        assert_eq!(
            all.try_resize("a", amounts(1_000, 1 << 10), node),
            Ok(()),
            "memory is overcommitted, but the request shrinks"
        );
        all.release("b");
        assert_eq!(all.try_resize("a", node, node), Ok(()));
        assert_eq!(all.get("a"), node);
    }

    #[test]
    fn applying_sizes_changes_only_cpu_and_memory() {
        let spec = |limits: &[(&str, &str)]| {
            let amount = |(name, text): &(&str, &str)| {
                (
                    (*name).to_owned(),
                    Quantity {
                        text: (*text).to_owned(),
                    },
                )
            };
            let resources = ResourceRequirements {
                limits: limits.iter().map(amount).collect(),
                ..ResourceRequirements::default()
            };
            PodSpec {
                containers: vec![Container {
                    resources: Some(resources),
                    ..Container::default()
                }],
                ..PodSpec::default()
            }
        };
        let before = spec(&[("cpu", "1"), ("a.b/c", "1")]);
        let mut wished = spec(&[("cpu", "2"), ("memory", "1Gi"), ("a.b/c", "1")]);
        apply_sizes(&mut wished, &sizes_of(&before));
        assert_eq!(wished, before);
        assert!(sizes_of(&spec(&[("a.b/c", "1")])).is_empty());
    }
}
