//! The kubelet's metrics endpoints: their paths, permissions and formats (Kubernetes, pkg/kubelet/server/server.go).

mod cadvisor;
mod exposition;
pub mod ingress;
mod kubelet;
mod resource;
mod summary;

use crate::stats::NodeStats;

/// The response for any other path.
pub const NOT_FOUND: &str = "this node serves only /healthz, /metrics, /metrics/cadvisor, /metrics/probes, /metrics/resource and /stats/summary";

/// An endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `/healthz`
    Health,
    /// `/metrics`
    Kubelet,
    /// `/metrics/cadvisor`
    Cadvisor,
    /// `/metrics/probes`
    Probes,
    /// `/metrics/resource`
    Resource,
    /// `/stats/summary`
    Summary,
    /// `/stats/summary?only_cpu_and_memory=true`
    CpuAndMemorySummary,
}

impl Endpoint {
    /// Parses a path with its query.
    pub fn parse(target: &str) -> Option<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let is_short = query.split('&').any(|pair| pair == "only_cpu_and_memory=true");
        Some(match path.strip_suffix('/').unwrap_or(path) {
            "/healthz" => Self::Health,
            "/metrics" => Self::Kubelet,
            "/metrics/cadvisor" => Self::Cadvisor,
            "/metrics/probes" => Self::Probes,
            "/metrics/resource" => Self::Resource,
            "/stats/summary" if is_short => Self::CpuAndMemorySummary,
            "/stats/summary" => Self::Summary,
            _ => return None,
        })
    }

    /// The subresource of the node that a client must be allowed to get (Kubernetes, pkg/kubelet/server/auth.go).
    pub fn subresource(self) -> &'static str {
        match self {
            Self::Health => "healthz",
            Self::Kubelet | Self::Cadvisor | Self::Probes | Self::Resource => "metrics",
            Self::Summary | Self::CpuAndMemorySummary => "stats",
        }
    }

    /// Whether the response has values from cgroups.
    pub fn reports_cgroups(self) -> bool {
        !matches!(self, Self::Health | Self::Kubelet | Self::Probes)
    }

    /// Whether the response has the disk usage of pods.
    pub fn reports_disks(self) -> bool {
        matches!(self, Self::Kubelet | Self::Cadvisor | Self::Summary)
    }

    /// The media type of the response.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Health => "text/plain; charset=utf-8",
            Self::Kubelet | Self::Cadvisor | Self::Probes | Self::Resource => {
                "text/plain; version=0.0.4; charset=utf-8"
            }
            Self::Summary | Self::CpuAndMemorySummary => "application/json",
        }
    }

    /// Returns the body of the response.
    pub fn render(self, node: &NodeStats) -> String {
        match self {
            Self::Health => "ok".to_owned(), // the agent has just collected the state of its pods
            Self::Kubelet => kubelet::render(node),
            Self::Cadvisor => cadvisor::render(node),
            Self::Probes => kubelet::render_probes(node),
            Self::Resource => resource::render(node),
            Self::Summary => summary::render(node, summary::Detail::All),
            Self::CpuAndMemorySummary => summary::render(node, summary::Detail::CpuAndMemory),
        }
    }
}

#[cfg(test)]
mod tests;
