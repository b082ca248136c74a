//! The request metrics of the node's ingress proxy: counters for Prometheus, and an hour of history for the console. Pure.

use std::collections::{BTreeMap, VecDeque};

use rpc::traffic::{INTERVAL_SECONDS, SeriesSum};
use rpc::v1::{RouteMetricsRequest, RouteMetricsResponse, RouteSample, RouteSeries};

/// The number of series. Each is about 20 lines of a scrape. The requests of further series are counted under [`OVERFLOW`].
const SERIES_MAX: usize = 2_000;
/// The name of the series that counts requests beyond [`SERIES_MAX`]. No object can have this name.
const OVERFLOW: &str = "(other)";
/// The number of samples in all series, about 15 MiB. With more than 400 series, each keeps less than an hour.
const SAMPLES_MAX: usize = 48_000;
/// How long samples are kept. A series without a request in this time is deleted, so that deleted objects do not stay forever.
const HISTORY_SECONDS: u64 = 3_600;
/// The time that the summary of all objects covers.
const SUMMARY_SECONDS: u64 = 300;

/// Kind, namespace and name of an object, and NAMESPACE/NAME of a backend Service.
pub(crate) type SeriesKey = [String; 4];

/// The metrics of one node. All times are seconds since 1970.
#[derive(Debug, Default)]
pub struct Traffic {
    series: BTreeMap<SeriesKey, Series>,
    /// The start of the interval in which old samples were last deleted.
    expired_at: u64,
    /// The number of access log lines that were lost.
    pub dropped_lines: u64,
}

#[derive(Debug, Default)]
struct Series {
    total: RouteSample,
    /// The intervals with requests, oldest first.
    history: VecDeque<RouteSample>,
}

impl Traffic {
    /// Adds the series of a proxy's report.
    pub fn record(&mut self, reported: Vec<RouteSeries>, now: u64) {
        self.expire(now);
        for one in reported {
            let mut key = [one.kind, one.namespace, one.name, one.service];
            if self.series.len() >= SERIES_MAX && !self.series.contains_key(&key) {
                key = ["", "", OVERFLOW, ""].map(str::to_owned);
            }
            let series = self.series.entry(key).or_default();
            for sample in &one.samples {
                series.add(sample, interval_start(now));
            }
        }
    }

    /// Deletes old samples, at most once per interval.
    pub fn expire(&mut self, now: u64) {
        if std::mem::replace(&mut self.expired_at, interval_start(now)) == self.expired_at {
            return;
        }
        let samples_max = SAMPLES_MAX / self.series.len().max(1);
        self.series.retain(|_, Series { history, .. }| {
            history.retain(|sample| sample.time + HISTORY_SECONDS > now);
            history.drain(..history.len().saturating_sub(samples_max));
            history.shrink_to(samples_max + 1);
            !history.is_empty()
        });
    }

    /// Returns this node's part of the response to a request.
    pub fn query(&self, request: &RouteMetricsRequest, now: u64) -> RouteMetricsResponse {
        let mut sum = SeriesSum::new(request);
        for ([kind, namespace, name, service], series) in &self.series {
            if !request.selects(kind, namespace, name) {
                continue;
            }
            let mut part = RouteSeries {
                kind: kind.clone(),
                namespace: namespace.clone(),
                name: name.clone(),
                service: String::new(),
                samples: match request.name.is_empty() {
                    true => series.summary(now),
                    false => series.samples(now),
                },
            };
            sum.add(&part);
            if !request.name.is_empty() && !service.is_empty() {
                part.service.clone_from(service);
                sum.add(&part);
            }
        }
        RouteMetricsResponse {
            interval_seconds: INTERVAL_SECONDS,
            series: sum.finish(),
            missing_nodes: Vec::new(),
        }
    }

    /// Returns the counters of all series.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (&SeriesKey, &RouteSample)> {
        self.series.iter().map(|(key, series)| (key, &series.total))
    }
}

impl Series {
    fn add(&mut self, sample: &RouteSample, time: u64) {
        self.total.add(sample);
        // After the clock is set back, requests count towards the newest interval.
        if self.history.back().is_none_or(|newest| newest.time < time) {
            self.history.push_back(RouteSample {
                time,
                ..RouteSample::default()
            });
        }
        if let Some(newest) = self.history.back_mut() {
            newest.add(sample);
        }
    }

    fn samples(&self, now: u64) -> Vec<RouteSample> {
        let samples = self.history.iter().map(|sample| RouteSample {
            seconds: seconds_between(sample.time, now).min(INTERVAL_SECONDS),
            ..sample.clone()
        });
        samples.collect()
    }

    /// Returns the recent samples, each labelled with the whole time that the summary covers.
    fn summary(&self, now: u64) -> Vec<RouteSample> {
        let time = interval_start(now.saturating_sub(SUMMARY_SECONDS));
        let recent = self.history.iter().filter(|sample| sample.time >= time);
        let recent = recent.map(|sample| RouteSample {
            time,
            seconds: seconds_between(time, now),
            ..sample.clone()
        });
        recent.collect()
    }
}

fn interval_start(time: u64) -> u64 {
    time - time % u64::from(INTERVAL_SECONDS)
}

/// Returns the length of an interval, at least one second, so that a rate can be computed from it.
fn seconds_between(start: u64, end: u64) -> u32 {
    u32::try_from(end.saturating_sub(start)).map_or(u32::MAX, |seconds| seconds.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;

    /// Returns a report of one request for each status, with a latency of 20 ms.
    fn report(name: &str, service: &str, statuses: &[u16]) -> Vec<RouteSeries> {
        let mut sample = RouteSample::default();
        statuses.iter().for_each(|status| sample.record(*status, 20_000));
        vec![RouteSeries {
            kind: "Ingress".to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            service: service.to_owned(),
            samples: vec![sample],
        }]
    }

    fn request(namespace: &str, name: &str) -> RouteMetricsRequest {
        RouteMetricsRequest {
            kind: "Ingress".to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    #[test]
    fn history_has_the_total_and_each_service() {
        let mut traffic = Traffic::default();
        traffic.record(report("web", "shop/a", &[200, 503]), START + 1);
        traffic.record(report("web", "", &[301]), START + 2);
        traffic.record(report("web", "shop/b", &[200]), START + 61);
        traffic.record(report("other", "shop/a", &[200]), START + 61);
        let series = traffic.query(&request("shop", "web"), START + 70).series;
        let rows = series.iter().flat_map(|series| {
            let samples = series.samples.iter();
            samples.map(|sample| {
                (
                    &*series.service,
                    sample.time - START,
                    sample.seconds,
                    sample.requests(),
                )
            })
        });
        let wanted = [
            ("", 0, 30, 3),
            ("", 60, 10, 1),
            ("shop/a", 0, 30, 2),
            ("shop/b", 60, 10, 1),
        ];
        assert_eq!(Vec::from_iter(rows), wanted);
        let first = &series[0].samples[0];
        assert_eq!(first.statuses, [0, 1, 1, 0, 1]);
        // Half way through the bucket from 10 to 25 ms.
        assert_eq!(first.p50_micros, 17_500);
    }

    #[test]
    fn summary_covers_five_minutes_of_the_selected_namespace() {
        let mut traffic = Traffic::default();
        traffic.record(report("old", "shop/a", &[200]), START);
        traffic.record(report("web", "shop/a", &[200]), START + 400);
        traffic.record(report("web", "shop/b", &[500]), START + 590);
        let series = traffic.query(&request("", ""), START + 600).series;
        let [RouteSeries { name, samples, .. }] = &series[..] else {
            panic!("{series:?}")
        };
        assert_eq!((&**name, samples.len()), ("web", 1));
        assert_eq!((samples[0].requests(), samples[0].seconds), (2, 300));
        assert_eq!(traffic.query(&request("other", ""), START + 600).series, []);
    }

    #[test]
    fn series_beyond_the_limit_share_one_until_others_expire() {
        let mut traffic = Traffic::default();
        for index in 0..SERIES_MAX + 5 {
            traffic.record(report(&index.to_string(), "shop/a", &[200]), START);
        }
        assert_eq!(traffic.totals().count(), SERIES_MAX + 1);
        let overflow = traffic.totals().find(|(key, _)| key[2] == OVERFLOW);
        assert_eq!(overflow.unwrap().1.requests(), 5);
        traffic.record(report("late", "shop/a", &[200]), START + HISTORY_SECONDS);
        assert_eq!(
            Vec::from_iter(traffic.totals().map(|(key, _)| &*key[2])),
            ["late"]
        );
    }

    #[test]
    fn many_series_keep_a_shorter_history() {
        let mut traffic = Traffic::default();
        for index in 1..SERIES_MAX {
            traffic.record(report(&index.to_string(), "shop/a", &[200]), START);
        }
        for interval in 0..40 {
            traffic.record(report("web", "shop/a", &[200]), START + interval * 30);
        }
        let series = traffic.query(&request("shop", "web"), START + 1_200).series;
        assert_eq!(series[0].samples.len(), SAMPLES_MAX / SERIES_MAX + 1);
    }

    #[test]
    fn response_has_a_bounded_number_of_samples() {
        let mut traffic = Traffic::default();
        for time in (START..START + HISTORY_SECONDS).step_by(30) {
            for service in 0..100 {
                traffic.record(report("web", &format!("shop/{service}"), &[200]), time);
            }
        }
        let series = traffic
            .query(&request("shop", "web"), START + HISTORY_SECONDS)
            .series;
        assert_eq!(
            series.iter().map(|series| series.samples.len()).sum::<usize>(),
            10_000
        );
        assert_eq!(series[0].samples[0].requests(), 100, "the total is complete");
    }

    #[test]
    fn exposition_has_cumulative_buckets() {
        let mut traffic = Traffic::default();
        assert_eq!(crate::render::ingress::render(&traffic), "");
        traffic.record(report("web", "shop/a", &[200, 200, 502]), START);
        let text = crate::render::ingress::render(&traffic);
        let labels = r#"kind="Ingress",namespace="shop",name="web",service="shop/a""#;
        for line in [
            format!(r#"bulkhead_ingress_requests_total{{{labels},status="2xx"}} 2"#),
            format!(r#"bulkhead_ingress_requests_total{{{labels},status="4xx"}} 0"#),
            "# TYPE bulkhead_ingress_request_duration_seconds histogram".to_owned(),
            format!(r#"bulkhead_ingress_request_duration_seconds_bucket{{{labels},le="0.01"}} 0"#),
            format!(r#"bulkhead_ingress_request_duration_seconds_bucket{{{labels},le="0.025"}} 3"#),
            format!(r#"bulkhead_ingress_request_duration_seconds_bucket{{{labels},le="+Inf"}} 3"#),
            format!("bulkhead_ingress_request_duration_seconds_sum{{{labels}}} 0.06"),
            format!("bulkhead_ingress_request_duration_seconds_count{{{labels}}} 3"),
        ] {
            assert!(text.lines().any(|one| one == line), "{line} is not in {text}");
        }
    }
}
