//! The resource usage of a node's pods in the last hour.
//!
//! Samples are stored as differences from their predecessors, in varints. An idle pod with one container takes seven bytes per sample.

use std::collections::{BTreeMap, VecDeque};

use prost::encoding::{decode_varint, encode_varint};
use rpc::v1::{ContainerHistory, ContainerSample, NetworkSample, UsageHistoryResponse};

/// The time between two samples, as in the kubelet.
pub const INTERVAL_SECONDS: u32 = 15;
/// How long a sample is kept.
const RETENTION_SECONDS: u64 = 3_600;
/// The samples of one track. It applies if the clock is set back.
const SAMPLES_MAX: usize = (RETENTION_SECONDS / INTERVAL_SECONDS as u64) as usize;
/// The pods with a history, several times the pods that a node runs at once. At the limit, the pod that stopped first is dropped.
const PODS_MAX: usize = 512;
/// Memory is stored in KiB, which is exact, because the kernel counts pages.
const KIB_SHIFT: u32 = 10;

/// The usage of all pods.
#[derive(Debug, Default)]
pub struct History {
    /// By uid.
    pods: BTreeMap<String, PodHistory>,
}

#[derive(Debug, Default)]
struct PodHistory {
    /// Sorted by name. The columns are time, CPU, throttling and memory.
    containers: Vec<(String, Track<4>)>,
    /// The columns are time, received and transmitted.
    network: Track<3>,
    /// The time of the last sample.
    updated: u64,
}

impl History {
    /// Adds a sample of a container.
    pub fn record_container(&mut self, uid: &str, name: &str, sample: &ContainerSample) {
        let containers = &mut self.pod(uid, sample.time).containers;
        let found = containers.binary_search_by(|(other, _)| other.as_str().cmp(name));
        let index = found.unwrap_or_else(|index| {
            containers.reserve_exact(1);
            containers.insert(index, (name.to_owned(), Track::default()));
            index
        });
        let (throttled, memory) = (sample.throttled_percent.into(), sample.memory >> KIB_SHIFT);
        containers[index]
            .1
            .push([sample.time, sample.cpu, throttled, memory]);
    }

    /// Adds a sample of a pod's traffic.
    pub fn record_network(&mut self, uid: &str, sample: &NetworkSample) {
        let network = &mut self.pod(uid, sample.time).network;
        network.push([sample.time, sample.received, sample.transmitted]);
    }

    /// Drops the samples that are older than an hour, and the pods above the limit.
    pub fn expire(&mut self, now: u64) {
        let oldest = now.saturating_sub(RETENTION_SECONDS);
        self.pods.retain(|_, pod| {
            pod.network.drop_before(oldest);
            pod.containers.retain_mut(|(_, track)| {
                track.drop_before(oldest);
                track.rows > 0
            });
            pod.updated >= oldest
        });
        while self.pods.len() > PODS_MAX {
            let stalest = self.pods.iter().min_by_key(|(_, pod)| pod.updated);
            let Some(uid) = stalest.map(|(uid, _)| uid.clone()) else {
                return;
            };
            self.pods.remove(&uid);
        }
    }

    /// Returns the samples of a pod, without its volumes.
    pub fn get(&self, uid: &str) -> UsageHistoryResponse {
        let none = PodHistory::default();
        let pod = self.pods.get(uid).unwrap_or(&none);
        let container = |[time, cpu, throttled, memory]: [u64; 4]| ContainerSample {
            time,
            cpu,
            throttled_percent: u32::try_from(throttled).unwrap_or(u32::MAX),
            memory: memory << KIB_SHIFT,
        };
        let network = |[time, received, transmitted]: [u64; 3]| NetworkSample {
            time,
            received,
            transmitted,
        };
        let containers = pod.containers.iter().map(|(name, track)| ContainerHistory {
            name: name.clone(),
            samples: track.decode().map(container).collect(),
        });
        UsageHistoryResponse {
            interval_seconds: INTERVAL_SECONDS,
            containers: containers.collect(),
            network: pod.network.decode().map(network).collect(),
            volumes: Vec::new(),
        }
    }

    fn pod(&mut self, uid: &str, now: u64) -> &mut PodHistory {
        let pod = self.pods.entry(uid.to_owned()).or_default();
        pod.updated = now;
        pod
    }
}

/// A queue of rows with `N` columns. The first column is the time.
#[derive(Clone, Debug)]
struct Track<const N: usize> {
    rows: usize,
    /// The oldest and the newest row, if there are any.
    first: [u64; N],
    last: [u64; N],
    /// The differences of each later row from its predecessor, as zigzag varints.
    differences: VecDeque<u8>,
}

impl<const N: usize> Default for Track<N> {
    fn default() -> Self {
        Self {
            rows: 0,
            first: [0; N],
            last: [0; N],
            differences: VecDeque::new(),
        }
    }
}

impl<const N: usize> Track<N> {
    fn push(&mut self, row: [u64; N]) {
        if self.rows == SAMPLES_MAX {
            self.pop();
        }
        if self.rows == 0 {
            self.first = row;
        } else {
            let mut bytes = Vec::new();
            for (new, old) in row.iter().zip(self.last) {
                let difference = new.wrapping_sub(old).cast_signed();
                encode_varint(
                    ((difference << 1) ^ (difference >> 63)).cast_unsigned(),
                    &mut bytes,
                );
            }
            self.differences.extend(bytes);
        }
        self.last = row;
        self.rows += 1;
    }

    fn pop(&mut self) -> Option<[u64; N]> {
        self.rows = self.rows.checked_sub(1)?;
        let row = self.first;
        for value in &mut self.first {
            // The last row has no successor.
            let zigzag = decode_varint(&mut self.differences).unwrap_or(0);
            *value = value.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        }
        Some(row)
    }

    fn drop_before(&mut self, time: u64) {
        while self.rows > 0 && self.first[0] < time {
            self.pop();
        }
    }

    fn decode(&self) -> impl Iterator<Item = [u64; N]> + use<N> {
        let mut rest = self.clone();
        std::iter::from_fn(move || rest.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_700_000_000;

    fn sample(index: u64, cpu: u64) -> ContainerSample {
        ContainerSample {
            time: START + index * u64::from(INTERVAL_SECONDS),
            cpu,
            throttled_percent: 3,
            memory: 64 << 20,
        }
    }

    #[test]
    fn last_hour_is_returned_exactly() {
        let values = [0, u64::MAX, 1, 1 << 63, 300, 299, 1 << 40];
        let samples =
            Vec::from_iter((0..1_000).map(|index| sample(index, values[index as usize % values.len()])));
        let mut history = History::default();
        for sample in &samples {
            history.record_container("uid", "app", sample);
            history.expire(sample.time);
        }
        assert_eq!(
            history.get("uid").containers[0].samples,
            samples[1_000 - SAMPLES_MAX..]
        );
    }

    #[test]
    fn hour_of_an_idle_container_takes_one_kibibyte() {
        let mut history = History::default();
        (0..1_000).for_each(|index| history.record_container("uid", "app", &sample(index, index % 20)));
        assert!(history.pods["uid"].containers[0].1.differences.capacity() <= 1 << 10);
    }

    #[test]
    fn stopped_pods_expire_by_age_and_by_number() {
        let mut history = History::default();
        for index in 0..=PODS_MAX {
            let sample = sample(u64::from(index != 7), 1);
            history.record_container(&index.to_string(), "app", &sample);
        }
        history.expire(START);
        assert_eq!(
            (history.pods.len(), history.get("7").containers.len()),
            (PODS_MAX, 0)
        );
        history.expire(START + 2 * RETENTION_SECONDS);
        assert!(history.pods.is_empty());
    }
}
