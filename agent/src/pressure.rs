//! Reports memory, disk and inode pressure, and frees resources before the kernel has to (Kubernetes, "Node-pressure Eviction").
//!
//! Unused data is removed first: files of finished pods, unused images, and logs of deleted or finished pods. Then pods are evicted
//! one at a time, each only if the previous eviction did not free enough. The writers of a PersistentVolumeClaim that exceeds its
//! request are evicted first. The data of a claim is never deleted.

mod claims;
mod victim;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::error_chain;
use proto::v1::Pod;
use runtime::cgroup::Cgroup;
use tokio::sync::{Notify, watch};

use crate::host::disk_usage;
pub use crate::host::thresholds::Thresholds;
use crate::host::thresholds::{Availability, Pressure, Signal, Threshold};
use crate::node_status::meminfo;
use crate::pod::{self, NodeContext, PodHandle};
use crate::pod_manager::PodManager;
use crate::settings::Settings;
use crate::volumes::StorageRequest;
use crate::{desired, events, gc};
use victim::{Candidate, Victim};

/// The interval between two checks, which cost two small reads. It also gives the kernel time to account for an evicted pod's
/// resources.
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause before all pods are measured again if nothing could be freed. It equals the kubelet's interval.
const PAUSE: Duration = Duration::from_secs(10);
/// The longest wait for pods to release their files before the next eviction. It equals the kubelet's timeout.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// A pod that arrived during the pressure is not evicted for this long. It tolerates the pressure and may be a DaemonSet's immediate
/// replacement, which would otherwise be evicted repeatedly in place of all other pods.
const NEWCOMER_SECONDS: i64 = 60;

/// The state of one period of pressure. The period ends only after no threshold has been crossed for a long time.
#[derive(Debug, Default)]
struct Episode {
    /// Its start, in Unix seconds.
    since: i64,
    /// The requests of the volumes on the node's disk, by uid.
    requests: BTreeMap<String, StorageRequest>,
    /// The first measurement of each pod, by resource and uid.
    baselines: BTreeMap<&'static str, BTreeMap<String, u64>>,
    /// The warning that no pod can be evicted has been logged.
    is_stalemate_logged: bool,
}

/// The pressure before the first periodic check, so that a restarting agent does not briefly report a healthy node.
pub(crate) fn initial_pressure(settings: &Settings) -> Pressure {
    Pressure::from_crossed(
        settings
            .thresholds
            .all
            .iter()
            .filter(|one| is_crossed(settings, one)),
    )
}

/// Monitors and relieves pressure until the task is dropped.
pub(crate) async fn run(node: Arc<NodeContext>, pods: Arc<PodManager>, reported: &watch::Sender<Pressure>) {
    let under_pressure = Notify::new();
    let relief = async {
        // The current episode, and the last time at which a threshold was crossed.
        let mut current: Option<(Arc<Mutex<Episode>>, Instant)> = None;
        // Wait for all statuses. Otherwise the first pod to report would be evicted.
        if tokio::time::timeout(PAUSE, wait_for_statuses(&pods))
            .await
            .is_err()
        {
            tracing::warn!("some pods have no status yet; eviction considers only the other pods");
        }
        loop {
            under_pressure.notified().await;
            let lasts = node
                .settings
                .thresholds
                .transition_period
                .max(PAUSE + CLEANUP_TIMEOUT);
            let episode = match current.filter(|(_, last)| last.elapsed() < lasts) {
                Some((episode, _)) => episode,
                None => Arc::new(Mutex::new(Episode {
                    since: events::now().seconds,
                    ..Episode::default()
                })),
            };
            let pause = relieve(&node, &pods, &episode).await;
            current = Some((episode, Instant::now()));
            tokio::time::sleep(pause).await;
        }
    };
    tokio::join!(
        monitor_thresholds(&node.settings, reported, &under_pressure),
        relief
    );
}

/// Updates the node's pressure conditions, also while an eviction is in progress.
async fn monitor_thresholds(
    settings: &Settings,
    reported: &watch::Sender<Pressure>,
    under_pressure: &Notify,
) {
    let Thresholds {
        all,
        transition_period: lasts,
    } = &settings.thresholds;
    let mut passed: Vec<Option<Instant>> = vec![None; all.len()];
    loop {
        let now = Instant::now();
        for (threshold, at) in all.iter().zip(&mut passed) {
            if is_crossed(settings, threshold) {
                *at = Some(now);
                under_pressure.notify_one();
            }
        }
        let lately = all.iter().zip(&passed);
        let lately = lately.filter(|(_, at)| at.is_some_and(|at| now.duration_since(at) <= *lasts));
        let pressure = Pressure::from_crossed(lately.map(|(threshold, _)| threshold));
        if *reported.borrow() != pressure {
            tracing::warn!(
                memory = pressure.memory,
                disk = pressure.disk,
                "the node's pressure has changed"
            );
            reported.send_replace(pressure);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Whether the threshold is crossed now. Returns false if its signal cannot be measured.
fn is_crossed(settings: &Settings, threshold: &Threshold) -> bool {
    measure_signal(settings, threshold.signal).is_some_and(|supply| threshold.is_crossed(supply))
}

fn measure_signal(settings: &Settings, signal: Signal) -> Option<Availability> {
    let disk = || {
        let disk = rustix::fs::statvfs(&settings.data_dir);
        disk.inspect_err(|error| tracing::debug!(%error, "failed to read the usage of the agent's disk"))
            .ok()
    };
    let (free, all) = match signal {
        Signal::Memory => (meminfo("MemAvailable")?, meminfo("MemTotal")?),
        Signal::Disk => {
            let disk = disk()?;
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            (bytes(disk.f_bavail), bytes(disk.f_blocks))
        }
        Signal::Inodes => disk().map(|disk| (disk.f_favail, disk.f_files))?,
    };
    // A file system without a fixed number of blocks or inodes reports 0.
    (all > 0).then_some(Availability { free, total: all })
}

/// Frees some of the first resource that is under pressure and can be freed. Returns the time to wait before the next attempt.
async fn relieve(node: &Arc<NodeContext>, pods: &Arc<PodManager>, episode: &Arc<Mutex<Episode>>) -> Duration {
    let all = &node.settings.thresholds.all;
    let mut pause = INTERVAL;
    for threshold in all
        .iter()
        .filter(|one| is_crossed(&node.settings, one) && !pods.is_shutting_down())
    {
        let ended: Vec<PodHandle> = handles(pods)
            .into_iter()
            .map(|(_, pod)| pod)
            .filter(is_terminated)
            .collect();
        ended.iter().for_each(PodHandle::request_cleanup);
        wait_for_cleanup(&ended).await;
        let (of_node, of_pods, one) = (node.clone(), pods.clone(), threshold.clone());
        let shared = Arc::clone(episode);
        let found = tokio::task::spawn_blocking(move || {
            if one.signal != Signal::Memory {
                remove_unused(&of_node, &of_pods, &one);
            }
            let is_short = is_crossed(&of_node.settings, &one);
            let mut episode = shared.lock().unwrap_or_else(PoisonError::into_inner);
            is_short.then(|| choose_victim(&of_node, &of_pods, &one, &mut episode))
        });
        match found.await {
            Ok(None) => {}
            // Measuring may have taken a while, so check that the pressure still exists before evicting.
            Ok(Some(Some(_))) if !is_crossed(&node.settings, threshold) => {}
            Ok(Some(Some(Victim { uid, message }))) => {
                let Some(pod) = pods.handle(&uid) else {
                    continue;
                };
                tracing::warn!(uid, message, "evicting a pod");
                pod.evict(message);
                wait_for_cleanup(&[pod]).await;
                return INTERVAL;
            }
            Ok(Some(None)) => {
                let mut episode = episode.lock().unwrap_or_else(PoisonError::into_inner);
                if !std::mem::replace(&mut episode.is_stalemate_logged, true) {
                    tracing::warn!(
                        "{threshold}, but no pod is evicted: no evictable pod causes the pressure"
                    );
                }
                pause = PAUSE;
            }
            Err(error) => {
                tracing::error!(%error, "failed to choose a pod to evict");
                pause = PAUSE;
            }
        }
    }
    pause
}

fn handles(pods: &PodManager) -> Vec<(Arc<Pod>, PodHandle)> {
    let all = pods.desired().into_iter();
    all.filter_map(|pod| pods.handle(desired::uid(&pod)).map(|handle| (pod, handle)))
        .collect()
}

/// Returns when each pod has a status, or its actor has ended.
async fn wait_for_statuses(pods: &PodManager) {
    for (pod, handle) in handles(pods) {
        if handle.report().wait_for(|it| it.status.is_some()).await.is_err() {
            tracing::debug!(
                uid = desired::uid(&pod),
                "a pod was removed before it had a status"
            );
        }
    }
}

fn is_terminated(pod: &PodHandle) -> bool {
    let report = pod.report();
    let status = &report.borrow().status;
    status
        .as_ref()
        .is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

async fn wait_for_cleanup(pods: &[PodHandle]) {
    let all = async {
        for pod in pods {
            pod.wait_for_cleanup().await;
        }
    };
    if tokio::time::timeout(CLEANUP_TIMEOUT, all).await.is_err() {
        tracing::warn!(
            "a terminated or evicted pod has not released its resources after {CLEANUP_TIMEOUT:?}"
        );
    }
}

/// Whether the logs are on the monitored disk.
fn are_logs_on_data_disk(settings: &Settings) -> bool {
    let [data, logs] = [&settings.data_dir, &settings.logs_dir()].map(fs::metadata);
    matches!((data, logs), (Ok(data), Ok(logs)) if data.dev() == logs.dev())
}

fn remove_unused(node: &NodeContext, pods: &PodManager, threshold: &Threshold) {
    let is_enough = || !is_crossed(&node.settings, threshold);
    if let Err(error) = gc::remove_images(&node.images, pods, || Ok(is_enough())) {
        tracing::warn!(cause = error_chain(&error), "failed to remove unused images");
    }
    let is_needed = |uid: &str| pods.handle(uid).is_some_and(|pod| !is_terminated(&pod));
    if are_logs_on_data_disk(&node.settings)
        && let Err(error) = gc::remove_logs(&node.settings.logs_dir(), is_needed, is_enough)
    {
        tracing::warn!(%error, "failed to remove logs of pods that have ended");
    }
}

/// Measures the pods and the volumes, and chooses the next pod to evict.
fn choose_victim(
    node: &NodeContext,
    pods: &PodManager,
    threshold: &Threshold,
    episode: &mut Episode,
) -> Option<Victim> {
    let signal = threshold.signal;
    let candidates = measure_candidates(node, pods, signal, episode.since);
    let overuse = match signal {
        Signal::Memory => Vec::new(),
        Signal::Disk | Signal::Inodes => {
            let data_dir = &node.settings.data_dir;
            claims::find_oversized_claims(
                &node.volumes,
                data_dir,
                &pods.desired(),
                &mut episode.requests,
                signal,
            )
        }
    };
    let baselines = episode.baselines.entry(signal.resource()).or_default();
    victim::choose(
        threshold,
        measure_signal(&node.settings, signal)?,
        candidates,
        overuse,
        baselines,
    )
}

/// Measures the pods that may be evicted. This includes terminating pods, whose grace period may be an hour.
fn measure_candidates(node: &NodeContext, pods: &PodManager, signal: Signal, since: i64) -> Vec<Candidate> {
    let now = events::now().seconds;
    let running = handles(pods).into_iter().filter(|(_, handle)| {
        let came = handle
            .report()
            .borrow()
            .status
            .as_ref()
            .and_then(|status| status.start_time);
        let is_new = came.is_none_or(|came| came.seconds > since && now - came.seconds < NEWCOMER_SECONDS);
        !is_new && !is_terminated(handle) && !handle.is_evicted()
    });
    let measured = running.filter_map(|(pod, _)| {
        let candidate = measure_candidate(node, &pod, signal);
        let uid = desired::uid(&pod);
        candidate
            .inspect_err(|cause| tracing::warn!(uid, cause, "failed to measure a pod"))
            .ok()
    });
    measured.collect()
}

fn measure_candidate(node: &NodeContext, pod: &Pod, signal: Signal) -> Result<Candidate, String> {
    let uid = desired::uid(pod);
    let spec = pod.spec.as_ref();
    let on_disk = || pod_disk_usage(&node.settings, pod).map_err(|error| error.to_string());
    let (uses, requests) = match signal {
        Signal::Memory => {
            let group = Cgroup::open(&node.layout, &node.settings.pod_cgroup(uid));
            let working_set = group
                .and_then(|group| group.working_set())
                .map_err(|error| error_chain(&error))?;
            (working_set, node.allocations.get(uid).memory_bytes)
        }
        Signal::Disk => {
            let requests = spec.map(|spec| pod::requested(spec, signal.resource()).bytes());
            (on_disk()?.bytes, requests.unwrap_or(0))
        }
        Signal::Inodes => (on_disk()?.files, 0),
    };
    Ok(Candidate {
        uid: uid.to_owned(),
        priority: spec.map_or(0, |spec| spec.priority),
        uses,
        requests: u64::try_from(requests).unwrap_or(0),
    })
}

/// Measures a pod's writable layers, `emptyDir` volumes and logs.
fn pod_disk_usage(settings: &Settings, pod: &Pod) -> io::Result<disk_usage::DiskUsage> {
    let uid = desired::uid(pod);
    let meta = pod.metadata.as_ref().filter(|_| are_logs_on_data_disk(settings));
    let logs = meta.map(|meta| settings.pod_log_dir(&meta.namespace, &meta.name, uid));
    let directories: Vec<_> = logs.into_iter().chain([settings.pod_dir(uid)]).collect();
    disk_usage::total_usage(&directories)
}
