//! Takes over a pod's desired state and converts it to the input of `plan`.

use std::sync::Arc;
use std::time::Duration;

use proto::v1::{Pod, VolumeMount};

use super::refusal;
use crate::network::policy::Identity;
use crate::pod::actor::{Actor, find_container};
use crate::pod::image::ImageState;
use crate::pod::oci::{downward, sandbox_spec};
use crate::pod::plan::{DesiredState, StopRequest};
use crate::pod::token;
use crate::pod::volume::PodVolumes;
use crate::volumes;

/// The grace period of a pod that was removed without a graceful deletion. It is short because its replacement does not wait.
const REMOVED_GRACE_MS: i64 = 2_000;
/// The grace period under node pressure: long enough to exit cleanly, too short to use up the remaining resources.
const PRESSURE_GRACE_MS: i64 = 2_000;

impl Actor {
    /// Sets the pod and caches the data that each pass needs. The pod gets the size that this node has allocated to it.
    pub(crate) fn set_pod(&mut self, pod: Arc<Pod>) {
        self.refused = refusal::check(&pod);
        let pod = self.with_allocated_size(pod);
        let pod = self.with_effective_host_users(pod);
        let spec = pod.spec.as_ref().filter(|_| self.refused.is_none());
        let init = spec.into_iter().flat_map(|spec| &spec.init_containers);
        let main = spec.into_iter().flat_map(|spec| &spec.containers);
        let init = init.map(|one| (true, one.clone()));
        let ephemeral = spec.into_iter().flat_map(|spec| &spec.ephemeral_containers);
        let main = main.chain(ephemeral).map(|one| (false, one.clone()));
        self.containers = init.chain(main).collect();
        self.pod = Some(pod);
    }

    /// Takes over the desired state, and retries failed steps because they may succeed now.
    pub(crate) fn apply_desired(&mut self) {
        let desired = self.desired.borrow_and_update().clone();
        let configs_before = std::mem::replace(&mut self.configs, desired.configs);
        let before = self.pod.clone();
        // If the ledger's entry is damaged, keep the last known pod until a controller sends it again.
        let desired_pod = desired.pod.filter(|pod| pod.spec.is_some() || before.is_none());
        if let Some(pod) = desired_pod.map(with_absolute_mounts).map(token::with_volume) {
            self.set_pod(Arc::clone(&pod));
            let spec = pod.spec.clone().unwrap_or_default();
            for (_, container) in self.containers().iter() {
                let changed = before
                    .as_ref()
                    .and_then(|before| find_container(before, &container.name))
                    .is_some_and(|before| before.image != container.image);
                let live = self.live.entry(container.name.clone()).or_default();
                // The change may fix a container that could not be created.
                live.create_backoff.retry_at_ms = 0;
                if changed {
                    live.image = ImageState::Needed;
                    live.pull_backoff.reset();
                    live.create_backoff.reset();
                    self.record.container(&container.name).backoff.reset();
                }
            }
            let namespace = pod.metadata.as_ref().map(|meta| meta.namespace.clone());
            let namespace = namespace.unwrap_or_default();
            let shown = |configs| PodVolumes::config_contents(&spec, &namespace, configs);
            let fields_before = before.as_ref().map(|before| downward::exposed_fields(before));
            let fields_changed =
                fields_before.is_some_and(|fields_before| fields_before != downward::exposed_fields(&pod));
            // A claim may have been expanded.
            let sizes = |pod: &Pod| -> Vec<i64> {
                let volumes = pod.spec.iter().flat_map(volumes::bound_volumes);
                volumes.map(|volume| volume.size).collect()
            };
            let has_grown = before.as_ref().is_some_and(|before| sizes(before) != sizes(&pod));
            if fields_changed || has_grown || shown(&configs_before) != shown(&self.configs) {
                self.refresh.request();
                self.refresh.expands_claims |= has_grown;
            }
            self.start_token_renewal(&pod);
            self.update_csi_requests();
            // The pod's properties that the network depends on.
            let known = |pod: &Pod| (sandbox_spec::bandwidth(pod), Identity::from_pod(pod));
            if before.is_some_and(|before| known(&before) != known(&pod)) {
                self.attached = false;
            }
        }
        self.retry_soon();
    }

    pub(crate) fn retry_soon(&mut self) {
        self.backoff.retry_at_ms = 0;
    }

    /// Builds the input of `plan`. `stop` is set if the pod is being deleted or is no longer desired.
    pub(crate) fn desired_state(&mut self, now_ms: i64) -> DesiredState {
        let default = Default::default();
        let pod = self.pod.clone();
        let pod_spec = pod.as_ref().and_then(|pod| pod.spec.as_ref()).unwrap_or(&default);
        let meta = pod.as_ref().and_then(|pod| pod.metadata.as_ref());
        let is_evicted_by_pressure = self
            .record
            .evicted
            .as_ref()
            .is_some_and(|evicted| evicted.by_pressure);
        let most = if is_evicted_by_pressure {
            PRESSURE_GRACE_MS
        } else {
            i64::MAX
        };
        let own = sandbox_spec::grace_ms(pod_spec).min(most);
        let removed = self.desired.borrow().pod.is_none();
        let grace = match meta.filter(|meta| meta.deletion_timestamp.is_some()) {
            _ if removed => Some(own.min(REMOVED_GRACE_MS)),
            Some(_) if self.stop_delay().is_some() => None,
            Some(meta) => Some(
                meta.deletion_grace_period_seconds
                    .map_or(own, |seconds| i64::from(seconds).max(0) * 1_000),
            ),
            None => None,
        };
        let stop = grace.map(|grace| StopRequest {
            since: *self.record.stop_ms.get_or_insert(now_ms),
            grace,
        });
        if stop.is_none() {
            self.record.stop_ms = None;
        }
        let evicted = self.record.evicted.as_ref().map(|evicted| evicted.since_ms);
        let halted = self.desired.borrow().shutdown_since;
        let halted = halted.map(|since| wall_clock_start_ms(since.elapsed(), now_ms));
        let rest = evicted.into_iter().chain(halted).min();
        DesiredState {
            restart: sandbox_spec::restart_policy(pod_spec),
            network: !pod_spec.host_network,
            stop,
            suspend: rest.map(|since| StopRequest { since, grace: own }),
            grace: own,
        }
    }
}

/// Resolves relative mount paths against the container's root, as the kubelet does (pkg/kubelet/kubelet_pods.go, makeMounts).
fn with_absolute_mounts(mut pod: Arc<Pod>) -> Arc<Pod> {
    let is_relative = |mount: &VolumeMount| !mount.mount_path.starts_with('/');
    let lists = pod.spec.iter().flat_map(|spec| {
        [
            &spec.init_containers,
            &spec.containers,
            &spec.ephemeral_containers,
        ]
    });
    if lists
        .flatten()
        .flat_map(|container| &container.volume_mounts)
        .any(is_relative)
    {
        let spec = Arc::make_mut(&mut pod).spec.get_or_insert_default();
        let lists = [
            &mut spec.init_containers,
            &mut spec.containers,
            &mut spec.ephemeral_containers,
        ];
        let mounts = lists
            .into_iter()
            .flatten()
            .flat_map(|container| &mut container.volume_mounts);
        for mount in mounts.filter(|mount| is_relative(mount)) {
            mount.mount_path.insert(0, '/');
        }
    }
    pod
}

/// Converts a monotonic duration to its start time on the current wall clock.
fn wall_clock_start_ms(lasts: Duration, now_ms: i64) -> i64 {
    now_ms.saturating_sub(i64::try_from(lasts.as_millis()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tokio::sync::watch;

    use super::*;
    use crate::pod::DesiredPod;
    use crate::pod::actor::now;
    use crate::tests::stub_node::StubNode;

    #[tokio::test]
    async fn shutdown_grace_period_ignores_clock_changes() {
        let stub = StubNode::new();
        let halted = Instant::now() - Duration::from_secs(5);
        let desired = watch::Sender::new(DesiredPod {
            shutdown_since: Some(halted),
            ..DesiredPod::default()
        });
        let (node, report) = (stub.node.clone(), watch::Sender::default());
        let mut actor = Actor::new(node, "u1".to_owned(), desired.subscribe(), report, Arc::default());
        for step_ms in [0, 3_600_000, -60_000] {
            let now_ms = now() + step_ms;
            let used_ms = now_ms - actor.desired_state(now_ms).suspend.unwrap().since;
            let passed_ms = i64::try_from(halted.elapsed().as_millis()).unwrap();
            assert!(
                (5_000..=passed_ms).contains(&used_ms),
                "{used_ms} ms of the grace are used after {passed_ms}"
            );
        }
    }
}
