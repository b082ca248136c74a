//! A pod's desired and allocated CPU and memory, and the node's capacity for a resize.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::quantity::{self, Amount};
use model::resize::RESOURCES;
use model::sidecar;
use proto::v1::{Container, PodSpec, Quantity};
use serde::{Deserialize, Serialize};

use crate::node_status::Room;

/// The sizes of the containers and sidecars that specify any, by name.
pub(super) type Sizes = BTreeMap<String, Size>;

/// A container's CPU and memory quantities, as written in the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Size {
    requests: BTreeMap<String, String>,
    limits: BTreeMap<String, String>,
}

impl Size {
    fn of(container: &Container) -> Size {
        let some = |amounts: &BTreeMap<String, Quantity>| {
            let found = RESOURCES.iter().filter_map(|name| amounts.get_key_value(*name));
            found
                .map(|(name, amount)| (name.clone(), amount.text.clone()))
                .collect()
        };
        let resources = container.resources.as_ref();
        resources.map_or_else(Size::default, |resources| Size {
            requests: some(&resources.requests),
            limits: some(&resources.limits),
        })
    }
}

/// The sizes in a spec.
pub(super) fn of(spec: &PodSpec) -> Sizes {
    let all = sidecar::lasting(spec).map(|container| (&container.name, Size::of(container)));
    let some = all.filter(|(_, size)| *size != Size::default());
    some.map(|(name, size)| (name.clone(), size)).collect()
}

/// Writes the sizes into a spec.
pub(super) fn put(spec: &mut PodSpec, sizes: &Sizes) {
    let sidecars = spec.init_containers.iter_mut().filter(|one| sidecar::is_one(one));
    for container in sidecars.chain(&mut spec.containers) {
        let size = sizes.get(&container.name).cloned().unwrap_or_default();
        let resources = container.resources.get_or_insert_default();
        for (amounts, texts) in [
            (&mut resources.requests, size.requests),
            (&mut resources.limits, size.limits),
        ] {
            amounts.retain(|name, _| !RESOURCES.contains(&name.as_str()));
            amounts.extend(texts.into_iter().map(|(name, text)| (name, Quantity { text })));
        }
    }
}

/// A pod's effective request for a resource, as the scheduler computes it.
pub(crate) fn requested(spec: &PodSpec, name: &str) -> Amount {
    let one = |container: &Container| {
        let resources = container.resources.as_ref()?;
        // Validation has already rejected invalid quantities.
        quantity::of(resources.requests.get(name).or(resources.limits.get(name))?).ok()
    };
    let sums = sidecar::together(spec).into_iter().map(|containers| {
        let amounts = containers.into_iter().filter_map(one);
        amounts.fold(Amount::default(), |sum, amount| sum + amount)
    });
    sums.max().unwrap_or_default()
}

/// The CPU and memory that a pod requests from its node.
pub(super) fn room(spec: &PodSpec) -> Room {
    Room {
        cpu_millis: requested(spec, "cpu").cpu_millis(),
        memory_bytes: requested(spec, "memory").bytes(),
        ..Room::default()
    }
}

/// The reason why a pod's desired size is not allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    /// `Deferred`, or `Infeasible` if the pod would not fit even on the empty node.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The allocation of each pod on the node, by uid.
#[derive(Debug, Default)]
pub(crate) struct Allotments(Mutex<BTreeMap<String, Room>>);

impl Allotments {
    pub(crate) fn of(&self, uid: &str) -> Room {
        self.lock().get(uid).copied().unwrap_or_default()
    }

    /// Sets an allocation without checking capacity, because the scheduler has already done that.
    pub(super) fn set(&self, uid: &str, room: Room) {
        self.lock().insert(uid.to_owned(), room);
    }

    pub(super) fn release(&self, uid: &str) {
        self.lock().remove(uid);
    }

    /// Changes a pod's allocation if each growing resource fits beside the other pods. `node` is the node's total capacity.
    pub(super) fn change(&self, uid: &str, wanted: Room, node: Room) -> Result<(), Pending> {
        type Part = (&'static str, fn(&Room) -> i64, fn(i64) -> String);
        const PARTS: [Part; 2] = [
            (
                "cpu",
                |room| room.cpu_millis,
                |millis| Amount::from_millis(millis).decimal(),
            ),
            (
                "memory",
                |room| room.memory_bytes,
                |bytes| Amount::from_units(bytes).binary(),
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
            return Err(Pending { reason, message });
        }
        all.insert(uid.to_owned(), wanted);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Room>> {
        // A panic leaves the map consistent, because each change is one insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::ResourceRequirements;

    use super::*;

    fn room(cpu_millis: i64, memory_bytes: i64) -> Room {
        Room {
            cpu_millis,
            memory_bytes,
            ..Room::default()
        }
    }

    #[test]
    fn a_pod_grows_once_others_have_left_room_and_shrinks_in_any_case() {
        let (all, node) = (Allotments::default(), room(2_000, 1 << 30));
        all.set("a", room(500, 1 << 20));
        all.set("b", room(1_000, 1 << 30));
        let pending = all.change("a", room(1_500, 1 << 20), node).unwrap_err();
        let message = "the pod requests 1500m of cpu, and the node has 2, of which other pods request 1";
        assert_eq!((pending.reason, pending.message.as_str()), ("Deferred", message));
        assert_eq!(
            all.change("a", room(500, 2 << 30), node).unwrap_err().reason,
            "Infeasible"
        );
        assert_eq!(all.of("a"), room(500, 1 << 20));
        assert_eq!(
            all.change("a", room(1_000, 1 << 10), node),
            Ok(()),
            "memory is overcommitted, but the request shrinks"
        );
        all.release("b");
        assert_eq!(all.change("a", node, node), Ok(()));
        assert_eq!(all.of("a"), node);
    }

    #[test]
    fn a_spec_gets_back_the_cpu_and_memory_that_it_had_and_keeps_the_rest() {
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
        put(&mut wished, &of(&before));
        assert_eq!(wished, before);
        assert!(of(&spec(&[("a.b/c", "1")])).is_empty());
    }
}
