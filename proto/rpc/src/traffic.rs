//! The arithmetic of request metrics, which the proxy, the agent and the controller share. Pure.

use std::collections::BTreeMap;

use crate::v1::{RouteMetricsRequest, RouteSample, RouteSeries};

/// The upper bounds of the latency buckets: the defaults of Prometheus' clients, and two lower ones. One more bucket has no bound.
pub const LATENCY_BOUNDS_MICROS: [u64; 13] = [
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000,
];
/// The status classes, in the order of [`RouteSample::statuses`].
pub const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The interval of the history. Intervals begin at multiples of it, so that the samples of all nodes line up.
pub const INTERVAL_SECONDS: u32 = 30;
/// The number of samples in a response, which keeps it below 2 MiB. Further samples are left out.
const SAMPLES_MAX: usize = 10_000;

impl RouteSample {
    /// Counts one request. A status outside 100 to 599 counts as 5xx.
    pub fn record(&mut self, status: u16, latency_micros: u64) {
        self.allocate();
        let class = usize::from(status / 100).wrapping_sub(1);
        self.statuses[class.min(STATUS_CLASSES.len() - 1)] += 1;
        self.latencies[LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound < latency_micros)] += 1;
        self.latency_micros = self.latency_micros.saturating_add(latency_micros);
    }

    /// Adds the requests of another sample.
    pub fn add(&mut self, other: &Self) {
        self.allocate();
        let statuses = self.statuses.iter_mut().zip(&other.statuses);
        let latencies = self.latencies.iter_mut().zip(&other.latencies);
        let sums = [
            (&mut self.latency_micros, &other.latency_micros),
            (&mut self.request_bytes, &other.request_bytes),
            (&mut self.response_bytes, &other.response_bytes),
        ];
        for (own, other) in statuses.chain(latencies).chain(sums) {
            *own = own.saturating_add(*other);
        }
    }

    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.statuses.iter().copied().fold(0, u64::saturating_add)
    }

    fn allocate(&mut self) {
        self.statuses.resize(STATUS_CLASSES.len(), 0);
        self.latencies.resize(LATENCY_BOUNDS_MICROS.len() + 1, 0);
    }

    /// Estimates a latency quantile by linear interpolation in its bucket (Prometheus, `histogram_quantile`).
    fn quantile_micros(&self, quantile: f64) -> u64 {
        let mut rank = self.requests() as f64 * quantile;
        let mut lower = 0;
        for (count, upper) in self.latencies.iter().zip(LATENCY_BOUNDS_MICROS) {
            if *count > 0 && rank <= *count as f64 {
                return lower + ((upper - lower) as f64 * rank / *count as f64) as u64;
            }
            rank -= *count as f64;
            lower = upper;
        }
        lower
    }
}

impl RouteMetricsRequest {
    /// Returns whether the request selects an object.
    pub fn selects(&self, kind: &str, namespace: &str, name: &str) -> bool {
        self.kind == kind
            && (self.namespace.is_empty() || self.namespace == namespace)
            && (self.name.is_empty() || self.name == name)
    }
}

/// Adds up the samples that respond to one request: in an agent those of its series, and in a controller those of all nodes.
#[derive(Debug)]
pub struct SeriesSum<'a> {
    request: &'a RouteMetricsRequest,
    /// By namespace, name and Service, and then by time.
    series: BTreeMap<[String; 3], BTreeMap<u64, RouteSample>>,
    samples: usize,
}

impl<'a> SeriesSum<'a> {
    /// Creates an empty sum.
    pub fn new(request: &'a RouteMetricsRequest) -> Self {
        Self {
            request,
            series: BTreeMap::new(),
            samples: 0,
        }
    }

    /// Adds a series if the request selects it. Without a name in the request, all its samples are added to one.
    pub fn add(&mut self, series: &RouteSeries) {
        let is_selected = self
            .request
            .selects(&series.kind, &series.namespace, &series.name);
        if !is_selected || series.samples.is_empty() {
            return;
        }
        let key = [&series.namespace, &series.name, &series.service].map(String::clone);
        if self.samples == SAMPLES_MAX && !self.series.contains_key(&key) {
            return;
        }
        let sums = self.series.entry(key).or_default();
        for sample in &series.samples {
            let slot = if self.request.name.is_empty() {
                0
            } else {
                sample.time
            };
            if !sums.contains_key(&slot) {
                if self.samples == SAMPLES_MAX {
                    continue;
                }
                self.samples += 1;
            }
            let sum = sums.entry(slot).or_default();
            (sum.time, sum.seconds) = (sum.time.max(sample.time), sum.seconds.max(sample.seconds));
            sum.add(sample);
        }
    }

    /// Returns the sums with their percentiles.
    pub fn finish(self) -> Vec<RouteSeries> {
        let with_percentiles = |sample: RouteSample| RouteSample {
            p50_micros: sample.quantile_micros(0.5),
            p95_micros: sample.quantile_micros(0.95),
            p99_micros: sample.quantile_micros(0.99),
            ..sample
        };
        let all = self.series.into_iter();
        let all = all.map(|([namespace, name, service], samples)| RouteSeries {
            kind: self.request.kind.clone(),
            namespace,
            name,
            service,
            samples: samples.into_values().map(with_percentiles).collect(),
        });
        all.collect()
    }
}
