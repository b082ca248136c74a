//! The controller's readiness check and metrics.

use api::audit::Audit;
use daemon::metrics::{NotReady, Source};
use model::Kind;
use nodes::process_metrics::ProcessMetrics;
use nodes::session::Sessions;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use raft::Node;
use state::State;

/// The components that the metrics are read from.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) node: Node,
    pub(crate) sessions: Sessions,
    pub(crate) process_metrics: ProcessMetrics,
    pub(crate) audit: Audit,
}

impl Sources {
    /// Returns the metrics together with those that every Kubernetes component has.
    pub(crate) fn for_kubernetes_endpoint(&self) -> std::io::Result<String> {
        let standard = daemon::process_metrics::render(model::client_view::KUBERNETES_VERSION)?;
        Ok(standard + &metrics(self).map_err(std::io::Error::other)?)
    }
}

impl Source for Sources {
    fn ready(&self) -> Result<String, NotReady> {
        match self.node.leadership().borrow().leader {
            Some(leader) => Ok(format!("member {leader} leads")),
            None => Err(NotReady("no controller leads".to_owned())),
        }
    }

    fn metrics(&self) -> Result<String, std::fmt::Error> {
        metrics(self)
    }
}

/// Encodes the metrics in the Prometheus text format.
fn metrics(sources: &Sources) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::with_prefix("bulkhead");
    let state = sources.node.local_state();
    for (name, help, value) in [member_gauges(&sources.node), cluster_gauges(sources, &state)].concat() {
        registry.register(name, help, ConstGauge::new(value));
    }
    let objects = Family::<[(&'static str, &'static str); 1], Gauge>::default();
    for kind in Kind::ALL {
        let count = number(state.count(kind) as u64);
        objects.get_or_create(&[("kind", kind.as_str())]).set(count);
    }
    registry.register("objects", "Objects of each kind", objects);
    register_activity(&mut registry, sources);
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry)?;
    Ok(text)
}

/// The name, the help text and the value of a gauge.
type GaugeSample = (&'static str, &'static str, i64);

fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn member_gauges(node: &Node) -> Vec<GaugeSample> {
    let progress = node.progress();
    vec![
        ("raft_term", "Current term", number(progress.term)),
        (
            "raft_last_log_index",
            "Last entry in the log",
            number(progress.last_log_index),
        ),
        (
            "raft_applied_index",
            "Last entry applied",
            number(progress.applied_index),
        ),
        (
            "raft_leads",
            "1 on the leader",
            i64::from(node.leadership().borrow().is_me),
        ),
        (
            "raft_members",
            "Controllers in the cluster",
            number(node.members().len() as u64),
        ),
        (
            "disk_free_bytes",
            "Free space on this controller's data disk",
            number(node.disk_free()),
        ),
        (
            "disk_nearly_full",
            "1 when this controller rejects writes because its disk is nearly full",
            i64::from(node.nearly_full().is_some()),
        ),
    ]
}

fn cluster_gauges(sources: &Sources, state: &State) -> Vec<GaugeSample> {
    vec![
        (
            "state_revision",
            "Revision of the cluster state",
            number(state.revision()),
        ),
        (
            "schema_level",
            "Schema level that all controllers support",
            i64::from(state.level()),
        ),
        (
            "agent_sessions",
            "Agents that hold their session with this controller",
            number(sources.sessions.count() as u64),
        ),
        (
            "leases_lost",
            "Nodes whose lease has expired, on the leader",
            sources.process_metrics.lost_nodes(),
        ),
        (
            "pods_unplaced",
            "Unschedulable pods, on the leader",
            sources.process_metrics.unschedulable_pods(),
        ),
        (
            "backup_repositories_failing",
            "BackupRepositories with a failed or overdue scheduled backup, or with damaged data",
            number(volume_operations::failing_repositories(state) as u64),
        ),
        (
            "backup_claims_unverified",
            "Claims with damaged backups, and scheduled claims whose newest snapshot is not verified",
            volume_operations::unverified_claims(state),
        ),
        (
            "backup_last_verification_timestamp_seconds",
            "The earliest of the BackupRepositories' last verifications",
            volume_operations::oldest_verification_seconds(state),
        ),
    ]
}

/// Registers the counters and histograms of this process.
fn register_activity(registry: &mut Registry, sources: &Sources) {
    let (node, process) = (&sources.node, &sources.process_metrics);
    // The library adds `_total` to counters.
    registry.register(
        "audit_lines_lost",
        "Lines of the audit log that could not be written",
        ConstCounter::new(sources.audit.lost()),
    );
    registry.register(
        "drive_passes",
        "Iterations of the leader's loop in this process",
        process.loop_iterations.clone(),
    );
    registry.register(
        "api_requests",
        "API requests, by call and status code",
        process.responses.clone(),
    );
    registry.register(
        "api_request_duration_seconds",
        "Time to the response of an API request, or to the start of a streaming response",
        process.request_durations.clone(),
    );
    registry.register(
        "raft_proposal_duration_seconds",
        "Time until a proposal of this controller is committed and applied",
        node.timings().proposals.clone(),
    );
    registry.register(
        "raft_log_write_duration_seconds",
        "Duration of a Raft log write, including its sync",
        node.timings().log_writes.clone(),
    );
    registry.register(
        "pod_start_duration_seconds",
        "Time from a pod's creation until it is scheduled, and until its first container runs, on the leader",
        process.pod_starts.clone(),
    );
}
