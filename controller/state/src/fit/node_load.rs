//! The total requests of a node's pods, so that checking whether another pod fits does not visit each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::fields::quantity::{HostPort, Requests};

/// The sum over unfinished pods. A terminating pod still counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// Millicores. `i128` never overflows here, so subtraction exactly undoes addition.
    cpu: i128,
    memory: i128,
    storage: i128,
    pods: i64,
    /// Host ports with their number of pods. Two pods can share one if they were bound without a check.
    ports: BTreeMap<HostPort, u32>,
    /// Extended resources by name; no entry is 0.
    extended: BTreeMap<Arc<str>, i128>,
}

/// The load of a node without pods.
pub(crate) static NONE: NodeLoad = NodeLoad {
    cpu: 0,
    memory: 0,
    storage: 0,
    pods: 0,
    ports: BTreeMap::new(),
    extended: BTreeMap::new(),
};

impl NodeLoad {
    /// Adds one pod's requests.
    pub fn add(&mut self, requests: &Requests) {
        self.cpu += i128::from(requests.cpu);
        self.memory += i128::from(requests.memory);
        self.storage += i128::from(requests.storage);
        self.pods += 1;
        for (name, amount) in &requests.extended {
            self.add_extended(name, i128::from(*amount));
        }
        for port in &requests.ports {
            *self.ports.entry(port.clone()).or_default() += 1;
        }
    }

    /// Adds the requests of `pods` identical pods.
    pub fn add_all(&mut self, requests: &Requests, pods: u32) {
        let times = i128::from(pods);
        self.cpu += i128::from(requests.cpu) * times;
        self.memory += i128::from(requests.memory) * times;
        self.storage += i128::from(requests.storage) * times;
        self.pods += i64::from(pods);
        for (name, amount) in &requests.extended {
            self.add_extended(name, i128::from(*amount) * times);
        }
        for port in requests.ports.iter().filter(|_| pods > 0) {
            *self.ports.entry(port.clone()).or_default() += pods;
        }
    }

    /// Subtracts the total requests of several pods.
    pub(crate) fn subtract_all(&mut self, other: &NodeLoad) {
        self.cpu -= other.cpu;
        self.memory -= other.memory;
        self.storage -= other.storage;
        self.pods -= other.pods;
        for (name, amount) in &other.extended {
            self.add_extended(name, -amount);
        }
        for (port, count) in &other.ports {
            if let Some(users) = self.ports.get_mut(port) {
                *users = users.saturating_sub(*count);
                if *users == 0 {
                    self.ports.remove(port);
                }
            }
        }
    }

    /// Subtracts requests that were added before.
    pub fn subtract(&mut self, requests: &Requests) {
        self.cpu -= i128::from(requests.cpu);
        self.memory -= i128::from(requests.memory);
        self.storage -= i128::from(requests.storage);
        self.pods -= 1;
        for (name, amount) in &requests.extended {
            self.add_extended(name, -i128::from(*amount));
        }
        for port in &requests.ports {
            if let Some(users) = self.ports.get_mut(port) {
                *users -= 1;
                if *users == 0 {
                    self.ports.remove(port);
                }
            }
        }
    }

    fn add_extended(&mut self, name: &Arc<str>, more: i128) {
        let sum = self.extended.entry(name.clone()).or_default();
        *sum += more;
        if *sum == 0 {
            self.extended.remove(name);
        }
    }

    /// Returns the requested amount of an extended resource.
    #[inline]
    pub(crate) fn extended(&self, name: &str) -> i64 {
        let sum = self.extended.get(name);
        sum.map_or(0, |sum| i64::try_from(*sum).unwrap_or(i64::MAX))
    }

    /// Whether less of any extended resource is requested than in `before`.
    #[inline]
    pub(crate) fn has_less_extended_than(&self, before: &NodeLoad) -> bool {
        let mut sums = before.extended.iter();
        sums.any(|(name, sum)| self.extended.get(name).is_none_or(|now| now < sum))
    }

    /// Returns the requested CPU, in millicores.
    #[inline]
    pub(crate) fn cpu(&self) -> i64 {
        i64::try_from(self.cpu).unwrap_or(i64::MAX)
    }

    /// Returns the requested memory, in bytes.
    #[inline]
    pub(crate) fn memory(&self) -> i64 {
        i64::try_from(self.memory).unwrap_or(i64::MAX)
    }

    /// Returns the requested ephemeral storage, in bytes.
    #[inline]
    pub(crate) fn storage(&self) -> i64 {
        i64::try_from(self.storage).unwrap_or(i64::MAX)
    }

    /// Returns the number of pods.
    #[inline]
    pub fn pods(&self) -> i64 {
        self.pods
    }

    /// Whether a host port of `before` has become free.
    #[inline]
    pub(crate) fn has_freed_ports_since(&self, before: &NodeLoad) -> bool {
        before.ports.keys().any(|port| !self.ports.contains_key(port))
    }

    /// Whether a pod uses this host port or a conflicting one.
    pub(crate) fn has_port_conflict(&self, port: &HostPort) -> bool {
        // Entries of one port number are adjacent, starting with the wildcard address.
        let same = self.ports.range(port.on_all_addresses()..);
        same.map(|(other, _)| other)
            .take_while(|other| (&other.protocol, other.port) == (&port.protocol, port.port))
            .any(|other| other.conflicts_with(port))
    }
}
