//! Writes Prometheus' text format (Prometheus, "Exposition formats").

/// A response under construction.
#[derive(Default)]
pub(super) struct Exposition {
    text: String,
    /// The name of the current metric family.
    name: &'static str,
    /// The family's header, until its first sample is written. A family without samples is omitted.
    header: String,
    /// A space and the timestamp of every sample, or nothing.
    timestamp: String,
}

/// Formatted labels, without braces.
#[derive(Clone, Default)]
pub(super) struct Labels(String);

impl Labels {
    pub(super) fn new(pairs: &[(&str, &str)]) -> Self {
        let add = |labels: Self, (name, value): &(&str, &str)| labels.with(name, value);
        pairs.iter().fold(Self::default(), add)
    }

    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let value = value
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n");
        let comma = if self.0.is_empty() { "" } else { "," };
        Self(format!("{}{comma}{name}=\"{value}\"", self.0))
    }
}

impl Exposition {
    pub(super) fn with_timestamp(time_ms: i64) -> Self {
        Self {
            timestamp: format!(" {time_ms}"),
            ..Self::default()
        }
    }

    /// Begins a metric family. By Prometheus' naming convention, it is a counter if its name ends in `_total`.
    pub(super) fn family(&mut self, name: &'static str, help: &str) -> &mut Self {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.begin(name, kind, help)
    }

    /// Begins a family of histograms.
    pub(super) fn histogram_family(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.begin(name, "histogram", help)
    }

    fn begin(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Self {
        self.name = name;
        self.header = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        self
    }

    /// Adds a sample to the current family.
    pub(super) fn sample(&mut self, labels: &Labels, value: f64) {
        self.line("", labels, value);
    }

    /// Adds a histogram to the current family. `counts` is not cumulative, and its last value is for the bucket without a bound.
    pub(super) fn histogram(&mut self, labels: &Labels, bounds: &[f64], counts: &[u64], sum: f64) {
        let bounds = bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut total = 0.0;
        for (bound, count) in bounds.zip(counts) {
            total += *count as f64;
            self.line("_bucket", &labels.with("le", &bound), total);
        }
        self.line("_sum", labels, sum);
        self.line("_count", labels, total);
    }

    fn line(&mut self, suffix: &str, labels: &Labels, value: f64) {
        let header = std::mem::take(&mut self.header);
        self.text.extend([&header, self.name, suffix]);
        if !labels.0.is_empty() {
            self.text.extend(["{", &labels.0, "}"]);
        }
        self.text.extend([" ", &value.to_string(), &self.timestamp, "\n"]);
    }

    pub(super) fn finish(self) -> String {
        self.text
    }
}

pub(super) fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}
