//! Compares a prediction with the outcome in a cluster. It uses only the API, and none of this crate's code. The controller's simulation
//! and the scenarios with real processes both include this file.
//!
//! A prediction equals the outcome if, once the pods have stopped changing, all of these are equal:
//!
//! - For each workload, the number of running, pending and unreachable pods, and how many of each are the pods from before.
//! - The Services that have lost all endpoints, the PodDisruptionBudgets that block the drain, and the unreachable volumes.
//! - The Services that had no endpoint for a moment, except after the loss of a zone, whose leases do not expire together.
//! - If the events are atomic ([`Finale::is_atomic`]): also the node of every pod, the name of every surviving pod, and so of every
//!   preemption victim, and the scheduler's message for every pending pod.

mod random_case;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use model::object;
use proto::state::v1::Evict;
use proto::v1::{Node, Object, PersistentVolume, Pod};
use rpc::v1::api_client::ApiClient;
use rpc::v1::{
    ApplyItem, ApplyRequest, EvictRequest, EvictResponse, ListRequest, ListResponse, SimulateRequest,
    SimulationReport, WatchRequest,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::client::GrpcService;
use tonic::codegen::{Body, Bytes, StdError};

pub(crate) use self::random_case::Case;
use self::random_case::{Finale, ZONE};

const POLL: Duration = Duration::from_secs(1);
/// The pods have settled after this long without a change. It exceeds the lease and the interval between updates of a pending pod's reason.
const QUIET: Duration = Duration::from_secs(12);
/// The same if a Job may be backing off after two lost pods.
const QUIET_WITH_JOB: Duration = Duration::from_secs(25);
const SETTLE_MAX: Duration = Duration::from_secs(300);

/// The operations on a cluster's machines.
pub(crate) trait Machines {
    /// Joins a node like the others, and starts its agent.
    async fn join(&mut self, name: &str, labels: &BTreeMap<String, String>);
    /// Drains a node as far as the PodDisruptionBudgets allow.
    async fn drain(&mut self, node: &str);
    async fn power_off(&mut self, node: &str);
}

/// The facts about a pod that the comparison uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodFacts {
    app: String,
    name: String,
    uid: String,
    pub(crate) node: String,
    is_ready: bool,
    is_active: bool,
    /// Its node is not lost, and has yet to start or to remove it.
    is_in_transit: bool,
    pub(crate) is_evictable: bool,
    scheduler_message: String,
}

/// A pod in the final state: its app, its outcome, its node, and its name if it existed before.
type Row = [String; 4];

pub(crate) struct Oracle<T>(pub(crate) ApiClient<T>);

impl<T> Oracle<T>
where
    T: GrpcService<tonic::body::Body>,
    T::Error: Into<StdError>,
    T::ResponseBody: Body<Data = Bytes> + Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError> + Send,
{
    /// Sets up the case of a seed in an empty cluster of four nodes, requests the prediction, and then executes the events. Returns the
    /// prediction, or its differences from the outcome.
    pub(crate) async fn check(
        &mut self,
        seed: u64,
        machines: &mut impl Machines,
    ) -> Result<SimulationReport, String> {
        let (names, millicores) = self.wait_for_nodes().await;
        let case = Case::generate(seed, &names, millicores);
        let quiet = match case.setup.contains("kind: Job") || case.change.contains("kind: Job") {
            true => QUIET_WITH_JOB,
            false => QUIET,
        };
        self.0
            .apply(apply_request(&case.setup))
            .await
            .expect("the setup is valid");
        let before = self.settle(quiet).await;
        let request = SimulateRequest {
            apply: (!case.change.is_empty()).then(|| apply_request(&case.change)),
            scenario: Some(case.scenario.clone()),
            ..SimulateRequest::default()
        };
        let response = self.0.simulate(request).await.expect("a prediction").into_inner();
        let report = response.report.expect("a report");
        assert_eq!(self.pods().await, before, "the simulation writes nothing");

        let (budgets, lost) = self.execute(&case, machines, quiet).await;
        let after = self.settle(quiet).await;
        let mut differences = Vec::from_iter(compare_pods(&case, &report, &before, &after, &lost));
        let predicted = |is_wanted: fn(u32) -> bool| {
            let services = report.services.iter().filter(|it| is_wanted(it.endpoints_after));
            BTreeSet::from_iter(services.map(|it| it.name.clone()))
        };
        let lasting = &serving_apps(&before) - &serving_apps(&after);
        differences.extend(compare(
            "Services without endpoints",
            predicted(|count| count == 0),
            lasting,
        ));
        if case.finale != Finale::LoseZone {
            let outages = self.outages_since(response.revision, &before).await;
            differences.extend(compare("Services with an outage", predicted(|_| true), outages));
        }
        let blocking = report.budgets.iter().map(|it| it.name.clone()).collect();
        differences.extend(compare("blocking budgets", blocking, budgets));
        let volumes = report
            .volumes
            .iter()
            .map(|it| (it.claim.clone(), it.node.clone()))
            .collect();
        differences.extend(compare(
            "unreachable volumes",
            volumes,
            self.claims_on(&lost).await,
        ));
        if differences.is_empty() {
            return Ok(report);
        }
        let Case {
            setup,
            change,
            scenario,
            ..
        } = case;
        let differences = differences.join("\n");
        Err(format!(
            "seed {seed}: {scenario:?}\n{differences}\nsetup:\n{setup}\nchange:\n{change}\n{report:?}"
        ))
    }

    pub(crate) async fn pods(&mut self) -> Vec<PodFacts> {
        self.list("Pod").await.items.iter().map(pod_facts).collect()
    }

    pub(crate) async fn evict(&mut self, pod: &PodFacts, dry_run: bool) -> EvictResponse {
        let pod = Some(Evict {
            pod: Some(object::make_key(model::Kind::Pod, "default", &pod.name)),
            ..Evict::default()
        });
        let response = self.0.evict(EvictRequest { pod, dry_run }).await;
        response.expect("the pod exists").into_inner()
    }

    /// Executes the events. Returns the budgets that block the drain, and the lost nodes.
    async fn execute(
        &mut self,
        case: &Case,
        machines: &mut impl Machines,
        quiet: Duration,
    ) -> (BTreeSet<String>, Vec<String>) {
        for nodes in &case.scenario.add_nodes {
            machines.join("simulated-1", &nodes.labels).await;
            self.settle(quiet).await;
        }
        if !case.change.is_empty() {
            self.0
                .apply(apply_request(&case.change))
                .await
                .expect("the change is valid");
            self.settle(quiet).await;
        }
        let mut blockers = Vec::new();
        for node in &case.scenario.drain_nodes {
            machines.drain(node).await;
            for pod in self
                .pods()
                .await
                .iter()
                .filter(|pod| pod.node == *node && pod.is_evictable)
            {
                blockers.push((self.evict(pod, true).await, pod.app.clone()));
            }
        }
        // A drain reports only the permanent blockers, if there are any. Each budget has the name of its app.
        let is_refused = blockers.iter().any(|(response, _)| response.never);
        blockers.retain(|(response, _)| !response.kept.is_empty() && response.never == is_refused);
        let mut lost = case.scenario.lose_nodes.clone();
        for node in self.list("Node").await.items.iter().map(object::meta) {
            if node
                .labels
                .get(ZONE)
                .is_some_and(|zone| case.scenario.lose_zones.contains(zone))
            {
                lost.push(node.name.clone());
            }
        }
        for node in &lost {
            machines.power_off(node).await;
        }
        (blockers.into_iter().map(|(_, app)| app).collect(), lost)
    }

    async fn list(&mut self, kind: &str) -> ListResponse {
        let request = ListRequest {
            kind: kind.to_owned(),
            ..ListRequest::default()
        };
        self.0.list(request).await.expect("a list").into_inner()
    }

    /// Returns the nodes' names and the allocatable CPU of each, once all are ready.
    async fn wait_for_nodes(&mut self) -> (Vec<String>, i64) {
        let began = Instant::now();
        loop {
            let nodes = self.list("Node").await.items;
            let cpu = |node: &Object| {
                let status = object::of::<Node>(node)?
                    .status
                    .as_ref()
                    .filter(|_| is_ready(node))?;
                Some(
                    model::quantity::from_proto(status.allocatable.get("cpu")?)
                        .ok()?
                        .cpu_millis(),
                )
            };
            if let Some(Some(millicores)) = nodes.iter().map(cpu).min() {
                return (
                    nodes.iter().map(|node| object::meta(node).name.clone()).collect(),
                    millicores,
                );
            }
            assert!(began.elapsed() < SETTLE_MAX, "the nodes do not become ready");
            sleep(POLL).await;
        }
    }

    async fn settle(&mut self, quiet: Duration) -> Vec<PodFacts> {
        let began = Instant::now();
        let (mut pods, mut changed) = (Vec::new(), began);
        while changed.elapsed() < quiet {
            assert!(began.elapsed() < SETTLE_MAX, "the pods keep changing: {pods:?}");
            sleep(POLL).await;
            let current = self.pods().await;
            if current != pods || current.iter().any(|pod| pod.is_in_transit) {
                (pods, changed) = (current, Instant::now());
            }
        }
        pods
    }

    /// Replays the changes of pods, and returns the apps that had a ready pod before and at some moment none.
    async fn outages_since(&mut self, revision: u64, before: &[PodFacts]) -> BTreeSet<String> {
        let request = WatchRequest {
            kind: "Pod".to_owned(),
            revision,
            ..WatchRequest::default()
        };
        let mut events = self.0.watch(request).await.expect("a watch").into_inner();
        let (mut pods, served, mut outages) = (before.to_vec(), serving_apps(before), BTreeSet::new());
        while let Ok(event) = timeout(2 * POLL, events.message()).await {
            let event = event
                .expect("the history is complete")
                .expect("the watch is open");
            let Some(pod) = event.object.as_ref().map(pod_facts) else {
                continue;
            };
            pods.retain(|other| other.uid != pod.uid);
            pods.extend((event.r#type != "DELETED").then_some(pod));
            outages.extend(&served - &serving_apps(&pods));
        }
        outages
    }

    /// Returns the claims whose volumes are on these nodes, each with its node.
    async fn claims_on(&mut self, nodes: &[String]) -> BTreeSet<(String, String)> {
        let volumes = self.list("PersistentVolume").await.items;
        let claims = volumes
            .iter()
            .filter_map(object::of::<PersistentVolume>)
            .filter_map(|volume| {
                let node = model::kinds::persistent_volume::node_name(volume)?.to_owned();
                Some((volume.spec.as_ref()?.claim_ref.as_ref()?.name.clone(), node))
            });
        claims.filter(|(_, node)| nodes.contains(node)).collect()
    }
}

fn apply_request(text: &str) -> ApplyRequest {
    let manifests = model::read::manifests("case.yaml", text.as_bytes()).expect("valid manifests");
    let items = manifests.into_iter().map(|manifest| ApplyItem {
        object: Some(manifest.object),
        empty: manifest.empty,
        ..ApplyItem::default()
    });
    ApplyRequest {
        items: items.collect(),
        ..ApplyRequest::default()
    }
}

fn is_ready(object: &Object) -> bool {
    model::rules::has_condition(object::conditions(object), "Ready", "True")
}

fn pod_facts(object: &Object) -> PodFacts {
    let (meta, pod) = (object::meta(object), object::of::<Pod>(object).expect("a pod"));
    let status = pod.status.clone().unwrap_or_default();
    let is_active = meta.deletion_timestamp.is_none() && !matches!(&*status.phase, "Succeeded" | "Failed");
    let scheduled = status
        .conditions
        .iter()
        .find(|condition| condition.r#type == "PodScheduled");
    let node = pod
        .spec
        .as_ref()
        .map(|spec| spec.node_name.clone())
        .unwrap_or_default();
    let is_on_live_node = !node.is_empty() && status.conditions.iter().all(|it| it.reason != "NodeLost");
    PodFacts {
        is_in_transit: is_on_live_node
            && (meta.deletion_timestamp.is_some() || (is_active && !is_ready(object))),
        app: meta.labels["app"].clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        node,
        is_ready: is_ready(object),
        is_active,
        is_evictable: is_active
            && meta
                .owner_references
                .iter()
                .all(|owner| owner.kind != "DaemonSet"),
        scheduler_message: scheduled.map(|it| it.message.clone()).unwrap_or_default(),
    }
}

fn serving_apps(pods: &[PodFacts]) -> BTreeSet<String> {
    let serving = pods.iter().filter(|pod| pod.is_ready && pod.is_active);
    serving.map(|pod| pod.app.clone()).collect()
}

fn compare<V: PartialEq + Debug>(subject: &str, predicted: V, actual: V) -> Option<String> {
    (predicted != actual).then(|| format!("{subject}:\n  predicted {predicted:?}\n  actual    {actual:?}"))
}

/// Applies the predicted changes to the pods from before, and compares the result with the actual pods.
fn compare_pods(
    case: &Case,
    report: &SimulationReport,
    before: &[PodFacts],
    after: &[PodFacts],
    lost: &[String],
) -> Option<String> {
    let is_exact = case.finale.is_atomic();
    let row = |app: &str, outcome: &str, node: &str, old_name: Option<&str>| -> Row {
        let identity = old_name.map_or("new", |name| if is_exact { name } else { "old" });
        [app, outcome, if is_exact { node } else { "" }, identity].map(str::to_owned)
    };
    let observe = |pod: &PodFacts, lost: &[String]| {
        let outcome = match () {
            () if pod.node.is_empty() => "Pending",
            () if lost.contains(&pod.node) => "Unreachable",
            () if pod.is_ready => "Running",
            () => "not ready",
        };
        let is_old = before.iter().any(|old| old.uid == pod.uid);
        row(&pod.app, outcome, &pod.node, is_old.then_some(&pod.name))
    };
    let is_reported = |pod: &PodFacts| report.pods.iter().any(|it| it.name == pod.name);
    let unaffected = before.iter().filter(|pod| pod.is_active && !is_reported(pod));
    let mut predicted = Vec::from_iter(unaffected.map(|pod| observe(pod, &[])));
    for pod in report.pods.iter().filter(|pod| pod.outcome != "Gone") {
        let app = pod.workload.as_ref().map_or(&pod.name, |workload| &workload.name);
        let survives = matches!(
            (&*pod.cause, &*pod.outcome),
            ("Waiting", _) | ("NodeLost", "Unreachable") | ("Drained", "Blocked")
        ) && before.iter().any(|old| old.name == pod.name);
        let outcome = pod.outcome.replace("Blocked", "Running");
        predicted.push(row(app, &outcome, &pod.to_node, survives.then_some(&pod.name)));
        let has_reason = |actual: &PodFacts| {
            actual.app == *app && actual.node.is_empty() && pod.reason.ends_with(&actual.scheduler_message)
        };
        if is_exact && outcome == "Pending" && !after.iter().any(has_reason) {
            predicted.push(row(app, &pod.reason, "", None));
        }
    }
    let mut actual = Vec::from_iter(
        after
            .iter()
            .filter(|pod| pod.is_active)
            .map(|pod| observe(pod, lost)),
    );
    // Leaves the rows that only one side has.
    predicted.retain(|row| {
        let same = actual.iter().position(|other| other == row);
        same.map(|index| actual.swap_remove(index)).is_none()
    });
    let difference = compare("pods", predicted, actual)?;
    Some(format!("{difference}\n  before {before:?}\n  after {after:?}"))
}
