//! Collects request metrics and access log lines until the agent fetches them.
//!
//! The proxy has no access to files and serves no metrics port. Each worker thread fills its own buffer, whose lock it shares only with the
//! control thread, which swaps the buffer for an empty one. A request never waits for the agent: when a buffer is full, log lines are dropped
//! and counted.

mod access_log;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rpc::v1::{EndpointRequests, ProxyReport, RouteSample, RouteSeries};

use super::routing::Outcome;
pub(crate) use access_log::LogEntry;

/// The number of labels in one buffer. It is reached only if routes keep changing while no agent runs; further requests count as unmatched.
const LABELS_MAX: usize = 10_000;
/// The number of pod addresses in one buffer. Requests to further addresses do not count for canaries.
const ENDPOINTS_MAX: usize = 10_000;
/// The size of one thread's log buffer. It lasts 0.3 s at 30,000 requests per second, and the agent fetches it ten times per second.
const LOG_BYTES_MAX: usize = 4 << 20;
/// A successful request of this duration shows that its pod answers long polls.
const SLOW_AFTER: Duration = Duration::from_secs(2);

/// The object and the backend to which a request is attributed. No part of it comes from the client, so clients cannot create series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// NAMESPACE/NAME, or empty.
    pub(crate) service: String,
}

/// Whether a pod served a request that the proxy tried to send to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptResult {
    Success,
    Failure,
}

/// The buffers of all worker threads.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<Vec<Arc<Mutex<Buffer>>>>);

/// The buffer of one worker thread.
#[derive(Debug)]
pub(crate) struct Recorder(Arc<Mutex<Buffer>>);

/// An attempt whose pod is silent. Every report includes it until it is dropped.
pub(crate) struct Stall<'r> {
    recorder: &'r Recorder,
    address: u32,
}

#[derive(Debug, Default)]
struct Buffer {
    /// By the address of the label, which the entry keeps valid.
    counts: BTreeMap<usize, (Arc<Label>, RouteSample)>,
    endpoints: BTreeMap<u32, EndpointRequests>,
    /// The number of [`Stall`]s by address. The limit on requests bounds it.
    stalled: BTreeMap<u32, u64>,
    log: Vec<u8>,
    dropped_lines: u64,
}

impl Label {
    pub(crate) fn new(kind: &str, namespace: &str, name: &str) -> Arc<Self> {
        Arc::new(Self {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            service: String::new(),
        })
    }

    pub(crate) fn with_service(&self, service: String) -> Arc<Self> {
        Arc::new(Self {
            service,
            ..self.clone()
        })
    }

    /// Returns the label of requests that matched no rule.
    pub(crate) fn unmatched() -> &'static Arc<Self> {
        static UNMATCHED: LazyLock<Arc<Label>> = LazyLock::new(Arc::default);
        &UNMATCHED
    }
}

impl Reports {
    /// Adds the buffer of a worker thread.
    pub(crate) fn recorder(&self) -> Recorder {
        let buffer = Arc::<Mutex<Buffer>>::default();
        lock(&self.0).push(buffer.clone());
        Recorder(buffer)
    }

    /// Returns everything that was recorded since the previous call.
    pub(crate) fn take(&self) -> ProxyReport {
        let mut report = ProxyReport::default();
        for buffer in lock(&self.0).iter() {
            let Buffer {
                counts,
                endpoints,
                stalled,
                log,
                dropped_lines,
            } = lock(buffer).take();
            report
                .endpoints
                .extend(stalled.into_iter().map(|(address, stalled)| EndpointRequests {
                    address,
                    stalled,
                    ..EndpointRequests::default()
                }));
            report.endpoints.extend(endpoints.into_values());
            report.access_log.extend(log);
            report.dropped_lines += dropped_lines;
            report.series.extend(counts.into_values().map(|(label, sample)| {
                let Label {
                    kind,
                    namespace,
                    name,
                    service,
                } = Arc::unwrap_or_clone(label);
                RouteSeries {
                    kind,
                    namespace,
                    name,
                    service,
                    samples: vec![sample],
                }
            }));
        }
        report
    }
}

impl Recorder {
    /// Counts an attempt that another one may follow. [`Self::count`] counts the last attempt under the same lock as its request.
    pub(crate) fn count_attempt(&self, pod: SocketAddr, result: AttemptResult) {
        lock(&self.0).count_attempt(pod, result, Duration::ZERO);
    }

    pub(crate) fn count(&self, label: &Arc<Label>, outcome: &Outcome, latency: Duration) {
        let mut buffer = lock(&self.0);
        if let (Some(pod), Some(result)) = (outcome.pod, outcome.attempt) {
            buffer.count_attempt(pod, result, latency);
        }
        let counts = &mut buffer.counts;
        let address = |label: &Arc<Label>| Arc::as_ptr(label).addr();
        let label = match counts.len() < LABELS_MAX || counts.contains_key(&address(label)) {
            true => label,
            false => Label::unmatched(),
        };
        let entry = counts.entry(address(label));
        let (_, sample) = entry.or_insert_with(|| (label.clone(), RouteSample::default()));
        sample.record(
            outcome.status,
            u64::try_from(latency.as_micros()).unwrap_or(u64::MAX),
        );
        sample.request_bytes += outcome.request_bytes;
        sample.response_bytes += outcome.response_bytes;
    }

    pub(crate) fn begin_stall(&self, address: u32) -> Stall<'_> {
        *lock(&self.0).stalled.entry(address).or_default() += 1;
        Stall {
            recorder: self,
            address,
        }
    }

    pub(crate) fn log(&self, entry: &LogEntry<'_>) {
        let mut buffer = lock(&self.0);
        let start = buffer.log.len();
        if start >= LOG_BYTES_MAX || entry.write(&mut buffer.log).is_err() {
            buffer.log.truncate(start);
            buffer.dropped_lines += 1;
        }
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        let stalled = &mut lock(&self.recorder.0).stalled;
        if let Some(count @ 2..) = stalled.remove(&self.address) {
            stalled.insert(self.address, count - 1);
        }
    }
}

impl Buffer {
    /// Returns the content, and keeps only the stalls.
    fn take(&mut self) -> Self {
        let content = std::mem::take(self);
        self.stalled.clone_from(&content.stalled);
        content
    }

    fn count_attempt(&mut self, pod: SocketAddr, result: AttemptResult, latency: Duration) {
        let SocketAddr::V4(pod) = pod else {
            return;
        };
        let address = pod.ip().to_bits();
        if self.endpoints.len() < ENDPOINTS_MAX || self.endpoints.contains_key(&address) {
            let endpoint = self.endpoints.entry(address).or_default();
            endpoint.address = address;
            endpoint.requests += 1;
            endpoint.errors += u64::from(result == AttemptResult::Failure);
            endpoint.slow += u64::from(result == AttemptResult::Success && latency >= SLOW_AFTER);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
