//! Tests the reports for single scenarios. `tests/shared/oracle.rs` compares random ones with real outcomes.

use std::cell::Cell;

use admission::AdmissionRequest;
use reconcile::{Lease, NodeLiveness, Reconciler};
use rpc::v1::{ApplyItem, ApplyRequest, SimulatedNodes, SimulationReport};
use state::rbac::ADMINS;
use state::record::timestamp;
use testkit_state::{TestState, csi};

use super::*;

const NOW: i64 = 1_800_000_000_000;
const AT_MOST_ONCE: &str = "annotations: {bulkhead.io/at-most-once: 'true'}, labels";
const CLAIMS: &str = "volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}], selector";
const HIGH: &str =
    "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 100}";

/// A cluster with the nodes n1, n2 and n3 in the zones a, b and c. Each node has two CPUs.
struct Cluster {
    state: State,
    user: RbacUser,
}

impl Cluster {
    fn with(documents: &[&str]) -> Self {
        let level = proto::SCHEMA_LEVEL;
        let mut state = TestState::at_level(NOW, level);
        for (name, zone) in [("n1", "a"), ("n2", "b"), ("n3", "c")] {
            let mut node = testkit_state::node(name, name);
            let labels = &mut node.metadata.get_or_insert_default().labels;
            labels.insert("topology.kubernetes.io/zone".to_owned(), zone.to_owned());
            let status = node.status.get_or_insert_default();
            status.node_info.get_or_insert_default().schema_level = level;
            let cpus = proto::v1::Quantity { text: "2".to_owned() };
            status.allocatable.insert("cpu".to_owned(), cpus);
            state.execute(testkit_state::join(node));
            let report = csi::report(&state, name, &[]);
            state.write(proto::state::v1::operation::Operation::ReportCsi(report));
        }
        let mut state = state.into_state();
        // A full reconcile creates the default objects and marks the nodes ready.
        for _ in 0..4 {
            let mut reconciler = Reconciler::from_state(&state);
            let leases = NodeLiveness::tracked_nodes(&state).map(|name| (name.to_owned(), Lease::Live));
            let leases = leases.collect();
            reconciler.update_liveness(NodeLiveness { leases, settled: 0 });
            for batch in reconciler.next_batches(&state, NOW) {
                state.apply(&batch.command);
            }
        }
        let user = RbacUser::authenticated("admin", &[ADMINS.to_owned()]);
        let mut cluster = Self { state, user };
        for document in documents {
            let events = Events::resolve(&cluster.state, &SimulationScenario::default()).unwrap();
            let mut sandbox = Sandbox::new(&cluster.state, NOW, events.settle_ms, &|| false);
            events.run(&mut sandbox, cluster.admit(document)).unwrap();
            cluster.state = sandbox.state;
        }
        cluster
    }

    fn admit(&self, text: &str) -> Option<Transaction> {
        let manifests = model::read::manifests("test.yaml", text.as_bytes())
            .ok()
            .filter(|_| !text.is_empty());
        assert!(manifests.is_some() || text.is_empty(), "invalid: {text}");
        let items = manifests?.into_iter().map(|manifest| ApplyItem {
            object: Some(manifest.object),
            empty: manifest.empty,
            ..ApplyItem::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            manager: "ctl".to_owned(),
            ..ApplyRequest::default()
        };
        let id = self.state.revision().to_string();
        let request = AdmissionRequest::for_apply(&request, &id);
        Some(
            admission::admit(&self.state, &request, timestamp(NOW))
                .unwrap()
                .transaction,
        )
    }

    fn simulation<'a>(&'a self, manifests: &str, scenario: &'a SimulationScenario) -> Simulation<'a> {
        Simulation {
            state: &self.state,
            now: NOW + 3_600_000,
            user: &self.user,
            manifests: self.admit(manifests),
            scenario,
            each_node: None,
            is_cancelled: &|| false,
        }
    }

    fn predict(&self, manifests: &str, scenario: SimulationScenario) -> SimulationReport {
        self.simulation(manifests, &scenario)
            .run()
            .unwrap()
            .report
            .unwrap()
    }

    fn apply(&self, manifests: &str) -> SimulationReport {
        self.predict(manifests, SimulationScenario::default())
    }
}

/// Returns a workload whose pods request one CPU. `pod` has further fields of their spec.
fn workload(kind: &str, name: &str, replicas: u32, pod: &str) -> String {
    let head = match kind {
        "Job" => "batch/v1, kind: Job, spec: {".to_owned(),
        "DaemonSet" => {
            format!("apps/v1, kind: DaemonSet, spec: {{selector: {{matchLabels: {{app: {name}}}}},")
        }
        _ => format!(
            "apps/v1, kind: {kind}, spec: {{replicas: {replicas}, selector: {{matchLabels: {{app: {name}}}}},"
        ),
    };
    format!(
        "{{apiVersion: {head} template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{{pod} \
         containers: [{{name: main, image: 'app:1', resources: {{requests: {{cpu: 1}}}}}}]}}}}}}, metadata: {{name: {name}}}}}"
    )
}

fn deployment(name: &str, replicas: u32, pod: &str) -> String {
    workload("Deployment", name, replicas, pod)
}

fn service(name: &str, app: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{selector: {{app: {app}}}, ports: [{{port: 80}}]}}}}"
    )
}

fn budget(limit: &str) -> String {
    format!(
        "{{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {{name: web}}, spec: {{{limit}, selector: {{matchLabels: {{app: web}}}}}}}}"
    )
}

fn lose(nodes: &[&str]) -> SimulationScenario {
    SimulationScenario {
        lose_nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        ..SimulationScenario::default()
    }
}

fn drain_n1() -> SimulationScenario {
    SimulationScenario {
        drain_zones: vec!["a".to_owned()],
        ..SimulationScenario::default()
    }
}

/// Formats each pod as `WORKLOAD CAUSE OUTCOME FROM>TO`, with `!` for a problem.
fn pods(report: &SimulationReport) -> Vec<String> {
    let rows = report.pods.iter().map(|pod| {
        let name = pod.workload.as_ref().map_or(&pod.name, |workload| &workload.name);
        let mark = if pod.problem { "!" } else { "" };
        format!(
            "{name} {} {}{mark} {}>{}",
            pod.cause, pod.outcome, pod.from_node, pod.to_node
        )
    });
    rows.collect()
}

fn outages(report: &SimulationReport) -> Vec<(&str, u32)> {
    report
        .services
        .iter()
        .map(|it| (it.name.as_str(), it.endpoints_after))
        .collect()
}

#[test]
fn lost_replica_moves_and_only_a_single_replica_has_an_outage() {
    let (web, one) = (deployment("web", 3, ""), deployment("one", 1, ""));
    let cluster = Cluster::with(&[&web, &one, &service("web", "web"), &service("one", "one")]);
    let report = cluster.predict("", lose(&["n1"]));
    assert_eq!(
        pods(&report),
        ["one NodeLost Running n1>n2", "web NodeLost Running n1>n3"]
    );
    assert_eq!((outages(&report), report.problems), (vec![("one", 1)], 1));
    let web = &report.workloads[1];
    assert_eq!((web.ready_before, web.ready_lowest, web.ready_after), (3, 2, 3));
}

#[test]
fn each_kind_of_pod_has_its_own_fate_on_a_lost_node() {
    let set = workload("StatefulSet", "app", 1, "");
    let tolerant = "tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: SECONDS}],";
    let bare = "{apiVersion: v1, kind: Pod, metadata: {name: app}, spec: {containers: [{name: main, image: 'app:1'}]}}";
    for (manifest, outcome, reason) in [
        (set.clone(), "Unreachable! n1>n1", "at-most-once"),
        (
            set.replace("{labels", &format!("{{{AT_MOST_ONCE}")),
            "Running n1>n2",
            "",
        ),
        (
            set.replace("selector", CLAIMS),
            "Unreachable! n1>n1",
            "its volume",
        ),
        (
            workload("DaemonSet", "app", 0, ""),
            "Unreachable n1>n1",
            "DaemonSet",
        ),
        (
            workload("Job", "app", 0, "restartPolicy: Never,"),
            "Running n1>n2",
            "",
        ),
        (bare.to_owned(), "Unreachable! n1>n1", "no controller"),
        (
            deployment("app", 1, &tolerant.replace("SECONDS", "300")),
            "Running n1>n2",
            "",
        ),
        (
            deployment("app", 1, &tolerant.replace("SECONDS", "900")),
            "Unreachable! n1>n1",
            "toleration",
        ),
    ] {
        let report = Cluster::with(&[&manifest]).predict("", lose(&["n1"]));
        assert_eq!(pods(&report), [format!("app NodeLost {outcome}")], "{manifest}");
        assert!(report.pods[0].reason.contains(reason), "{report:?}");
        assert_eq!(report.volumes.len(), usize::from(reason == "its volume"));
    }
}

#[test]
fn csi_volume_follows_a_drain_and_needs_proof_after_a_node_loss() {
    let set = workload("StatefulSet", "db", 1, csi::POD_VOLUMES);
    let cluster = Cluster::with(&[csi::VOLUME, csi::CLAIM, &set]);
    assert_eq!(
        pods(&cluster.predict("", drain_n1())),
        ["db Drained Running n1>n2"]
    );
    let report = cluster.predict("", lose(&["n1"]));
    assert_eq!(pods(&report), ["db NodeLost Unreachable! n1>n1"]);
    assert!(report.pods[0].reason.contains("out-of-service"), "{report:?}");
    assert_eq!(
        pods(&cluster.predict(csi::REVOKING_DRIVER, lose(&["n1"]))),
        ["db NodeLost Running n1>n2"]
    );
    let report = cluster.apply(&csi::pod("second", "nodeName: n2,"));
    assert_eq!(pods(&report), ["second Created Pending! >n2"]);
}

#[test]
fn csi_claims_are_provisioned_within_the_topology_and_the_capacity() {
    let driver = csi::REVOKING_DRIVER.replace("attachRequired", "storageCapacity");
    let capacity = "{apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: a}, storageClassName: csi, \
                    nodeTopology: {matchLabels: {disk: n2}}, capacity: 1536Mi, maximumVolumeSize: 1Gi}";
    let claims = CLAIMS.replace("accessModes", "storageClassName: csi, accessModes");
    let set = workload("StatefulSet", "db", 2, "")
        .replace("selector", &format!("podManagementPolicy: Parallel, {claims}"));
    for mode in ["WaitForFirstConsumer", "Immediate"] {
        let class = format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: csi}}, provisioner: {}, volumeBindingMode: {mode}}}",
            csi::DRIVER
        );
        let mut outcomes = pods(&Cluster::with(&[&driver, &class, capacity]).apply(&set));
        outcomes.sort();
        assert_eq!(
            outcomes,
            ["db Created Pending! >", "db Created Running >n2"],
            "{mode}"
        );
    }
}

#[test]
fn added_node_has_the_csi_drivers_but_not_the_local_volumes_of_its_template() {
    let class = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: csi}, provisioner: disk.example.com}";
    let set = workload(
        "StatefulSet",
        "db",
        1,
        &format!(
            "nodeSelector: {{topology.kubernetes.io/zone: a}}, {}",
            csi::POD_VOLUMES
        ),
    );
    for (source, outcome) in [
        (csi::VOLUME, "db Drained Running n1>simulated-1"),
        (class, "db Drained Pending! n1>"),
    ] {
        let mut scenario = drain_n1();
        scenario.add_nodes.push(SimulatedNodes {
            like: "n1".to_owned(),
            count: 1,
            ..SimulatedNodes::default()
        });
        assert_eq!(
            pods(&Cluster::with(&[source, csi::CLAIM, &set]).predict("", scenario)),
            [outcome]
        );
    }
}

#[test]
fn loss_of_most_nodes_replaces_no_pod() {
    let report = Cluster::with(&[&deployment("web", 1, "")]).predict("", lose(&["n1", "n2"]));
    assert_eq!(pods(&report), ["web NodeLost Unreachable! n1>n1"]);
    assert!(report.notes[0].contains("2 of 3 nodes"), "{report:?}");
}

#[test]
fn added_node_takes_the_pods_that_the_spread_keeps_pending() {
    let spread = "topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, \
                  whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}],";
    let cluster = Cluster::with(&[&deployment("web", 3, spread)]);
    let report = cluster.predict("", lose(&["n1"]));
    assert_eq!(pods(&report), ["web NodeLost Pending! n1>"]);
    assert!(report.pods[0].reason.contains("maxSkew"), "{report:?}");
    let mut scenario = lose(&["n1"]);
    scenario.add_nodes.push(SimulatedNodes {
        like: "n1".to_owned(),
        count: 1,
        ..SimulatedNodes::default()
    });
    assert_eq!(
        pods(&cluster.predict("", scenario)),
        ["web NodeLost Running n1>simulated-1"]
    );
}

#[test]
fn pod_that_is_pending_today_is_reported_only_if_it_starts() {
    let cluster = Cluster::with(&[&deployment("web", 7, "")]);
    let mut scenario = SimulationScenario::default();
    assert_eq!(cluster.apply(""), SimulationReport::default());
    scenario.add_nodes.push(SimulatedNodes {
        like: "n1".to_owned(),
        count: 1,
        ..SimulatedNodes::default()
    });
    assert_eq!(
        pods(&cluster.predict("", scenario)),
        ["web Waiting Running >simulated-1"]
    );
}

#[test]
fn drain_that_a_hidden_budget_blocks_is_a_problem() {
    let mut cluster = Cluster::with(&[&deployment("web", 1, ""), &budget("minAvailable: 1")]);
    cluster.user = RbacUser::authenticated("ann", &[]);
    let report = cluster.predict("", drain_n1());
    assert_eq!(report.problems, 1);
    assert!(!format!("{report:?}").contains("web"), "{report:?}");
}

#[test]
fn drain_follows_the_disruption_budgets() {
    let pinned = "nodeSelector: {topology.kubernetes.io/zone: a},";
    let report =
        Cluster::with(&[&deployment("web", 3, ""), &budget("maxUnavailable: 1")]).predict("", drain_n1());
    assert_eq!(
        (pods(&report), report.problems),
        (vec!["web Drained Running n1>n2".to_owned()], 0)
    );

    let report =
        Cluster::with(&[&deployment("web", 2, pinned), &budget("maxUnavailable: 1")]).predict("", drain_n1());
    let mut rows = pods(&report);
    rows.sort();
    assert_eq!(rows, ["web Drained Blocked! n1>n1", "web Drained Pending! n1>"]);
    assert_eq!(report.budgets[0].name, "web");

    let (web, other) = (deployment("web", 1, ""), deployment("other", 1, pinned));
    let report = Cluster::with(&[&web, &other, &budget("minAvailable: 1")]).predict("", drain_n1());
    assert_eq!(pods(&report), ["web Drained Blocked! n1>n1"]);
    assert!(report.notes[0].contains("without evicting"), "{report:?}");
}

#[test]
fn manifests_can_roll_out_exhaust_a_quota_or_empty_a_service() {
    let web = deployment("web", 2, "");
    let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: small}, spec: {hard: {pods: 3}}}";
    let cluster = Cluster::with(&[&web, &service("web", "web"), quota]);
    let report = cluster.apply(&web.replace("app:1", "app:2"));
    assert_eq!((report.pods.len(), report.problems), (2, 0), "{report:?}");
    assert!(
        pods(&report)
            .iter()
            .all(|row| row.starts_with("web Deleted Running"))
    );
    for kind in ["Deployment", "StatefulSet"] {
        let report = cluster.apply(&workload(kind, "big", 2, ""));
        assert!(
            report.workloads[0].problem && report.workloads[0].reason.contains("small"),
            "{report:?}"
        );
    }
    assert_eq!(outages(&cluster.apply(&service("web", "typo"))), [("web", 0)]);
}

#[test]
fn cron_jobs_start_no_jobs() {
    let cron = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: tick}, spec: {schedule: '* * * * *', jobTemplate: \
                {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: 'app:1'}]}}}}}}";
    assert_eq!(Cluster::with(&[]).apply(cron), SimulationReport::default());
}

#[test]
fn tenant_sees_no_object_of_another_namespace_and_no_node() {
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: ann}, subjects: [{kind: User, name: ann}], \
                   roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}}";
    let hidden = |name: &str, replicas, pod| {
        let text = deployment(name, replicas, pod);
        text.replace("metadata: {name:", "metadata: {namespace: hidden, name:")
    };
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: hidden}}";
    let mut cluster = Cluster::with(&[binding, namespace, HIGH, &hidden("victim", 6, "")]);
    let urgent = deployment("urgent", 7, "priorityClassName: high,");
    let complete = cluster.apply(&urgent);
    assert_eq!(complete.problems, 7);
    let victim = complete.pods.iter().find(|pod| pod.cause == "Preempted").unwrap();
    assert!(
        victim
            .reason
            .starts_with("preempted by deployment/urgent in default; 0 of 3"),
        "{victim:?}"
    );

    cluster.user = RbacUser::authenticated("ann", &[]);
    let report = cluster.apply(&urgent);
    assert_eq!((report.problems, report.pods.len()), (1, 7));
    assert_eq!(report.pods[0].reason, "no node fits because of CPU");
    let text = format!("{report:?}");
    assert!(
        ["hidden", "victim", "n1", "n2", "n3"]
            .iter()
            .all(|word| !text.contains(word)),
        "{text}"
    );

    let mut cluster = Cluster::with(&[binding, namespace, HIGH, &deployment("web", 6, "")]);
    cluster.user = RbacUser::authenticated("ann", &[]);
    let annotated = "metadata: {annotations: {bulkhead.io/auto-rollback: 'true'}, name:";
    let too_big = deployment("web", 6, "")
        .replace("cpu: 1", "cpu: 9")
        .replace("metadata: {name:", annotated);
    let scenario = SimulationScenario {
        settle_seconds: 900,
        ..SimulationScenario::default()
    };
    let failed = cluster.predict(&too_big, scenario).workloads.remove(0);
    assert!(
        failed.problem && !failed.reason.contains("nodes fit"),
        "{failed:?}"
    );
    let report = cluster.apply(&hidden("victor", 1, "priorityClassName: high,"));
    assert!(
        report.pods[0]
            .reason
            .starts_with("preempted by a pod of higher priority")
    );
    assert!(!format!("{report:?}").contains("victor"), "{report:?}");
}

#[test]
fn pages_of_each_node_equal_the_single_losses() {
    let database = workload("StatefulSet", "db", 1, "").replace("selector", CLAIMS);
    let cluster = Cluster::with(&[&database, &service("db", "db"), &deployment("web", 2, "")]);
    let (scenario, mut after, mut problems) = (SimulationScenario::default(), String::new(), Vec::new());
    for remaining in [2, 1, 0] {
        let mut simulation = cluster.simulation("", &scenario);
        simulation.each_node = Some(EachNode {
            after: &after,
            is_page_over: &|| true,
        });
        let response = simulation.run().unwrap();
        assert_eq!((response.nodes.len(), response.remaining_nodes), (1, remaining));
        let report = response.nodes[0].report.clone().unwrap();
        assert_eq!(
            report.problems,
            cluster.predict("", lose(&[&response.nodes[0].node])).problems
        );
        problems.push(report.problems);
        after = response.r#continue;
    }
    assert_eq!((problems, after), (vec![3, 0, 0], String::new()));
}

#[test]
fn simulation_stops_at_its_limits() {
    let (cluster, scenario) = (Cluster::with(&[]), SimulationScenario::default());
    let huge = deployment("web", 1_000_000, "");
    assert_eq!(
        cluster.simulation(&huge, &scenario).run(),
        Err(SimulationError::TooLarge)
    );

    let polls = Cell::new(0);
    let is_cancelled = || polls.replace(polls.get() + 1) >= 5;
    let mut simulation = cluster.simulation(&huge, &scenario);
    simulation.is_cancelled = &is_cancelled;
    assert_eq!(
        (simulation.run(), polls.get()),
        (Err(SimulationError::Cancelled), 6)
    );

    let report = cluster.apply(&deployment("web", 2_010, ""));
    assert_eq!(
        (report.pods.len(), report.omitted, report.problems),
        (2_000, 10, 2_004)
    );
}

#[test]
fn invalid_scenarios_are_rejected_with_their_cause() {
    let add = |count, labels: &[(&str, &str)], resources: &[(&str, &str)]| {
        let map = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|&(key, value)| (key.into(), value.into()))
                .collect()
        };
        SimulationScenario {
            add_nodes: vec![SimulatedNodes {
                like: "n1".to_owned(),
                count,
                labels: map(labels),
                allocatable: map(resources),
            }],
            ..SimulationScenario::default()
        }
    };
    let (mut unknown_zone, mut endless) = (lose(&[]), lose(&[]));
    (unknown_zone.lose_zones, endless.settle_seconds) = (vec!["z".to_owned()], u32::MAX);
    let cluster = Cluster::with(&[]);
    for (scenario, cause) in [
        (lose(&["n9"]), "node \"n9\" does not exist"),
        (unknown_zone, "zone=z"),
        (endless, "exceeds 86400 s"),
        (add(0, &[], &[]), "from 1 to 5000"),
        (add(5_001, &[], &[]), "from 1 to 5000"),
        (add(300, &[], &[]), "every range of podCIDR"),
        (add(1, &[("a b", "")], &[]), "label \"a b\""),
        (add(1, &[], &[("cpus", "1")]), "neither a resource"),
        (add(1, &[], &[("cpu", "-1")]), "not an amount"),
    ] {
        let error = cluster.simulation("", &scenario).run().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
