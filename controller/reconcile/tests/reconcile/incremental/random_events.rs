//! Random events in a cluster, for property tests.

use super::*;

/// One event.
#[derive(Clone, Debug)]
pub(super) enum Incident {
    Deploy {
        name: usize,
        replicas: i32,
        image: usize,
        shape: usize,
    },
    Scale {
        name: usize,
        replicas: i32,
    },
    Delete {
        name: usize,
        propagation: &'static str,
    },
    Job {
        name: usize,
        parallelism: i32,
        shape: usize,
    },
    DeleteJob(usize),
    /// A StatefulSet with a rolling update partition.
    StatefulSet {
        replicas: i32,
        image: usize,
        partition: i32,
        parallel: bool,
    },
    DeleteStatefulSet(&'static str),
    Controller(i32),
    /// An agent reports a pod's status.
    Report {
        pod: usize,
        phase: &'static str,
        ready: bool,
    },
    DeletePod(usize),
    Evict(usize),
    /// A PodDisruptionBudget for one app, or for all pods.
    Budget {
        app: usize,
        bound: BudgetLimit,
    },
    DeleteBudget,
    /// A ResourceQuota for pods and CPU.
    Quota {
        pods: usize,
        cpu: usize,
    },
    DeleteQuota,
    /// A LimitRange with this maximum CPU per container; `None` deletes it.
    LimitRange(Option<usize>),
    /// Relabels a pod out of its ReplicaSet, or back into it.
    Label {
        pod: usize,
        app: usize,
    },
    BarePod(usize),
    /// A DaemonSet in one of several variants.
    Daemon {
        image: usize,
        shape: usize,
    },
    DeleteDaemon(&'static str),
    LabelNode {
        node: usize,
        disk: &'static str,
    },
    Taint {
        node: usize,
        effect: &'static str,
    },
    Cordon {
        node: usize,
        cordoned: bool,
    },
    SetNodeCpu {
        node: usize,
        cpu: usize,
    },
    /// A node reports these images, with their sizes in MiB.
    Images {
        node: usize,
        images: Vec<(&'static str, i64)>,
    },
    StopHeartbeats(usize),
    ResumeHeartbeats(usize),
    DeleteNode(usize),
    Join(usize),
    Namespace {
        deleted: bool,
    },
    /// Creates or deletes the PriorityClass that some Deployments use.
    Class {
        deleted: bool,
    },
    Turns(usize),
    Wait(i64),
    Converge,
}

pub(super) const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const NAMES: [&str; 3] = ["a", "b", "c"];

pub(super) fn any_incident() -> impl Strategy<Value = Incident> {
    let propagation = prop::sample::select(vec!["Background", "Foreground", "Orphan"]);
    let orphaned = propagation.clone();
    let phase = prop::sample::select(vec![
        "Running",
        "Running",
        "Running",
        "Succeeded",
        "Failed",
        "gone",
    ]);
    let image = (
        prop::sample::select(vec!["web:0", "web:1", "big:1"]),
        prop::sample::select(vec![1, 23, 2000]),
    );
    prop_oneof![
        4 => (0..3_usize, 0..9_i32, 0..2_usize, 0..12_usize)
            .prop_map(|(name, replicas, image, shape)| Incident::Deploy { name, replicas, image, shape }),
        2 => (0..3_usize, 0..12_i32).prop_map(|(name, replicas)| Incident::Scale { name, replicas }),
        1 => (0..3_usize, propagation).prop_map(|(name, propagation)| Incident::Delete { name, propagation }),
        2 => (0..2_usize, 0..4_i32, 0..9_usize)
            .prop_map(|(name, parallelism, shape)| Incident::Job { name, parallelism, shape }),
        1 => (0..2_usize).prop_map(Incident::DeleteJob),
        4 => (0..5_i32, 0..2_usize, 0..3_i32, any::<bool>())
            .prop_map(|(replicas, image, partition, parallel)| Incident::StatefulSet { replicas, image, partition, parallel }),
        1 => orphaned.prop_map(Incident::DeleteStatefulSet),
        1 => (0..4_i32).prop_map(Incident::Controller),
        8 => (0..20_usize, phase, any::<bool>()).prop_map(|(pod, phase, ready)| Incident::Report { pod, phase, ready }),
        1 => (0..20_usize).prop_map(Incident::DeletePod),
        2 => (0..20_usize).prop_map(Incident::Evict),
        2 => (0..4_usize, prop::sample::select(vec![BudgetLimit::MinAvailable("1"), BudgetLimit::MinAvailable("50%"), BudgetLimit::MaxUnavailable("1")]))
            .prop_map(|(app, bound)| Incident::Budget { app, bound }),
        1 => Just(Incident::DeleteBudget),
        2 => (0..12_usize, 0..4_usize).prop_map(|(pods, cpu)| Incident::Quota { pods, cpu }),
        1 => Just(Incident::DeleteQuota),
        1 => prop::option::of(1..4_usize).prop_map(Incident::LimitRange),
        1 => (0..20_usize, 0..3_usize).prop_map(|(pod, app)| Incident::Label { pod, app }),
        1 => (0..3_usize).prop_map(Incident::BarePod),
        3 => (0..2_usize, 0..5_usize).prop_map(|(image, shape)| Incident::Daemon { image, shape }),
        1 => prop::sample::select(vec!["Background", "Foreground", "Orphan"]).prop_map(Incident::DeleteDaemon),
        1 => (0..4_usize, prop::sample::select(vec!["ssd", "hdd"]))
            .prop_map(|(node, disk)| Incident::LabelNode { node, disk }),
        1 => (0..4_usize, any::<bool>()).prop_map(|(node, cordoned)| Incident::Cordon { node, cordoned }),
        2 => (0..4_usize, prop::sample::select(vec!["", "NoSchedule", "PreferNoSchedule", "NoExecute"]))
            .prop_map(|(node, effect)| Incident::Taint { node, effect }),
        1 => (0..4_usize, 1..4_usize).prop_map(|(node, cpu)| Incident::SetNodeCpu { node, cpu }),
        4 => (0..4_usize, prop::collection::vec(image, 0..4))
            .prop_map(|(node, images)| Incident::Images { node, images }),
        1 => (0..4_usize).prop_map(Incident::StopHeartbeats),
        2 => (0..4_usize).prop_map(Incident::ResumeHeartbeats),
        1 => (0..4_usize).prop_map(Incident::DeleteNode),
        1 => (0..4_usize).prop_map(Incident::Join),
        1 => any::<bool>().prop_map(|deleted| Incident::Namespace { deleted }),
        1 => any::<bool>().prop_map(|deleted| Incident::Class { deleted }),
        6 => (1..5_usize).prop_map(Incident::Turns),
        2 => (1..20_000_i64).prop_map(Incident::Wait),
        3 => Just(Incident::Converge),
    ]
}

/// Builds one of twelve Deployment variants: plain, large requests, a host port, `minReadySeconds`, at-most-once, high priority, timed
/// tolerations, and five with inter-pod constraints.
pub(super) fn deployment_variant(name: &str, replicas: i32, image: usize, shape: usize) -> Deployment {
    let mut deployment = deployment(name, replicas, &format!("web:{image}"));
    let spec = deployment.spec.as_mut().unwrap();
    let template = spec.template.as_mut().unwrap();
    let pod = template.spec.as_mut().unwrap();
    match shape {
        1 => *pod = pod_spec("big:1", &[("cpu", "1500m")]),
        2 => pod.containers[0].ports.push(ContainerPort {
            container_port: 80,
            host_port: 80,
            ..Default::default()
        }),
        3 => spec.min_ready_seconds = 7,
        4 => {
            let asked = model::annotations::at_most_once::ANNOTATION.to_owned();
            let annotations = &mut template.metadata.as_mut().unwrap().annotations;
            annotations.insert(asked, model::annotations::at_most_once::ENABLED.to_owned());
            spec.strategy = Some(DeploymentStrategy {
                r#type: "Recreate".to_owned(),
                rolling_update: None,
            });
        }
        5 => "high".clone_into(&mut pod.priority_class_name),
        6 => {
            let keys = ["gpu", model::pod_spec::taint::UNREACHABLE].into_iter();
            let tolerations = keys.map(|key| toleration(key, model::pod_spec::taint::NO_EXECUTE, Some(9)));
            pod.tolerations = tolerations.collect();
        }
        _ => {}
    }
    let pods = |kind: &str, key: &str, app: &str| {
        format!(
            "affinity: {{{kind}: {{requiredDuringSchedulingIgnoredDuringExecution: [{{topologyKey: {key}, labelSelector: {{matchLabels: {{app: {app}}}}}}}]}}}}"
        )
    };
    let spread = "topologySpreadConstraints: [{maxSkew: 1, topologyKey: disk, whenUnsatisfiable: DoNotSchedule, labelSelector: {}}]";
    match shape {
        7 => with_spec(
            deployment,
            &pods("podAntiAffinity", "kubernetes.io/hostname", name),
        ),
        8 => with_spec(deployment, &pods("podAntiAffinity", "disk", "b")),
        9 => with_spec(deployment, &pods("podAffinity", "disk", "c")),
        10 => with_spec(deployment, &pods("podAffinity", "kubernetes.io/hostname", name)),
        11 => with_spec(deployment, spread),
        _ => deployment,
    }
}

/// Builds one of nine Job variants: plain, work queue, suspended, deadline, TTL, `OnFailure`, Indexed, per-index backoff, and
/// `podReplacementPolicy: Failed`.
pub(super) fn job_variant(name: &str, parallelism: i32, shape: usize) -> Job {
    let mut job = job(
        name,
        JobSpec {
            parallelism: Some(parallelism),
            completions: (shape != 1).then_some(3),
            backoff_limit: Some(2),
            suspend: shape == 2,
            active_deadline_seconds: (shape == 3).then_some(30),
            ttl_seconds_after_finished: (shape == 4).then_some(20),
            ..JobSpec::default()
        },
    );
    let spec = job.spec.as_mut().unwrap();
    if matches!(shape, 6 | 7) {
        "Indexed".clone_into(&mut spec.completion_mode);
        spec.backoff_limit_per_index = (shape == 7).then_some(1);
    }
    if shape == 8 {
        "Failed".clone_into(&mut spec.pod_replacement_policy);
    }
    if shape == 5 {
        let template = job.spec.as_mut().unwrap().template.as_mut().unwrap();
        "OnFailure".clone_into(&mut template.spec.as_mut().unwrap().restart_policy);
    }
    job
}

impl Leader {
    pub(super) fn pod(&self, number: usize) -> Option<Pod> {
        let pods: Vec<_> = self.state.list(model::Kind::Pod, None, None).collect();
        let pod = pods.get(number % pods.len().max(1))?;
        object::of::<Pod>(pod).cloned()
    }

    pub(super) fn apply_incident(&mut self, incident: &Incident) {
        match incident {
            Incident::Deploy {
                name,
                replicas,
                image,
                shape,
            } => {
                let object = from(deployment_variant(NAMES[*name], *replicas, *image, *shape));
                self.run(vec![put(object)]);
            }
            Incident::Scale { name, replicas } => {
                let scale = Scale {
                    key: Some(key("Deployment", NAMES[*name])),
                    replicas: *replicas,
                    ..Default::default()
                };
                self.run(vec![Op::Scale(scale)]);
            }
            Incident::Delete { name, propagation } => {
                let delete = DeleteOp {
                    key: Some(key("Deployment", NAMES[*name])),
                    propagation: (*propagation).to_owned(),
                    ..Default::default()
                };
                self.run(vec![Op::Delete(delete)]);
            }
            Incident::Job {
                name,
                parallelism,
                shape,
            } => {
                let name = ["job-a", "job-b"][*name];
                self.run(vec![put(from(job_variant(name, *parallelism, *shape)))]);
            }
            Incident::DeleteJob(name) => {
                self.run(vec![delete("Job", ["job-a", "job-b"][*name])]);
            }
            Incident::StatefulSet {
                replicas,
                image,
                partition,
                parallel,
            } => {
                let mut set = stateful_set("set", *replicas, &format!("web:{image}"));
                let spec = set.spec.as_mut().unwrap();
                let strategy = spec.update_strategy.get_or_insert_default();
                strategy.rolling_update.get_or_insert_default().partition = *partition;
                if *parallel {
                    "Parallel".clone_into(&mut spec.pod_management_policy);
                }
                self.run(vec![put(from(set))]);
            }
            Incident::DeleteStatefulSet(propagation) => {
                let delete = DeleteOp {
                    key: Some(key("StatefulSet", "set")),
                    propagation: (*propagation).to_owned(),
                    ..Default::default()
                };
                self.run(vec![Op::Delete(delete)]);
            }
            Incident::Controller(replicas) => {
                self.run(vec![put(from(controller("old", *replicas, "web:1")))]);
            }
            Incident::Report { pod, phase, ready } => {
                let Some(pod) = self.pod(*pod) else { return };
                let (meta, node) = (pod.metadata.unwrap(), pod.spec.unwrap().node_name);
                let status = PodStatus {
                    phase: (*phase).to_owned(),
                    container_statuses: vec![ContainerStatus {
                        restart_count: i32::from(*ready),
                        ..Default::default()
                    }],
                    ..running(*ready && *phase == "Running")
                };
                let gone = *phase == "gone";
                let report = report_by_uid(self.now, &meta.uid, &node, (!gone).then_some(status), gone);
                self.apply(&report);
            }
            Incident::DeletePod(pod) => {
                if let Some(pod) = self.pod(*pod) {
                    let key = object::key(&from(pod));
                    self.run(vec![Op::Delete(DeleteOp {
                        key: Some(key),
                        ..Default::default()
                    })]);
                }
            }
            Incident::Evict(pod) => {
                if let Some(pod) = self.pod(*pod) {
                    self.run(vec![evict(&pod.metadata.unwrap().name)]);
                }
            }
            Incident::Budget { app, bound } => {
                let app = NAMES.get(*app).copied().unwrap_or_default();
                self.run(vec![put(from(budget("budget", app, *bound)))]);
            }
            Incident::DeleteBudget => {
                self.run(vec![delete("PodDisruptionBudget", "budget")]);
            }
            Incident::Quota { pods, cpu } => {
                let hard = [("pods", pods.to_string()), ("requests.cpu", cpu.to_string())];
                // A CPU quota requires each pod to specify a request.
                let hard = &hard[..if *cpu == 0 { 1 } else { 2 }];
                self.run(vec![put(from(quota("quota", hard)))]);
            }
            Incident::DeleteQuota => {
                self.run(vec![delete("ResourceQuota", "quota")]);
            }
            Incident::LimitRange(None) => {
                self.run(vec![delete("LimitRange", "bounds")]);
            }
            Incident::LimitRange(Some(most)) => {
                self.run(vec![put(from(limit_range("bounds", "100m", &most.to_string())))]);
            }
            Incident::Label { pod, app } => {
                if let Some(mut pod) = self.pod(*pod) {
                    let labels = &mut pod.metadata.as_mut().unwrap().labels;
                    labels.insert("app".to_owned(), NAMES[*app].to_owned());
                    self.run(vec![put(from(pod))]);
                }
            }
            Incident::BarePod(name) => {
                self.run(vec![put(from(pod(&format!("bare-{name}"))))]);
                self.run(vec![put(from(pod(&format!("set-{name}"))))]);
            }
            Incident::Daemon { image, shape } => {
                let object = from(daemon_set_variant(&format!("log:{image}"), *shape));
                self.run(vec![put(object)]);
            }
            Incident::DeleteDaemon(propagation) => {
                self.run(vec![Op::Delete(DeleteOp {
                    key: Some(key("DaemonSet", "log")),
                    propagation: (*propagation).to_owned(),
                    ..Default::default()
                })]);
            }
            Incident::LabelNode { node, disk } => self.label_node(NODES[*node], disk),
            Incident::Taint { node, effect } => {
                let taint = (!effect.is_empty()).then(|| model::pod_spec::taint::system_taint("gpu", effect));
                self.taint(NODES[*node], taint);
            }
            Incident::Cordon { node, cordoned } => self.cordon(NODES[*node], *cordoned),
            Incident::SetNodeCpu { node, cpu } => {
                let amounts = [
                    ("cpu", ["1", "2", "4", "8"][*cpu]),
                    ("memory", "4Gi"),
                    ("pods", "6"),
                ];
                self.apply(&node_status(self.now, NODES[*node], &amounts));
            }
            Incident::Images { node, images } => self.report_images(NODES[*node], images),
            Incident::StopHeartbeats(node) => {
                self.lost_nodes.insert(NODES[*node].to_owned(), self.now);
            }
            Incident::ResumeHeartbeats(node) => {
                self.lost_nodes.remove(NODES[*node]);
            }
            Incident::DeleteNode(node) => {
                self.run(vec![delete("Node", NODES[*node])]);
                self.lost_nodes.entry(NODES[*node].to_owned()).or_insert(self.now);
            }
            Incident::Join(node) => {
                self.apply(&join(self.now, NODES[*node]));
            }
            Incident::Namespace { deleted: true } => {
                self.run(vec![delete("Namespace", "other")]);
            }
            Incident::Namespace { deleted: false } => {
                let mut within = from(deployment("web", 2, "web:1"));
                let meta = object::meta_mut(&mut within);
                "other".clone_into(&mut meta.namespace);
                meta.uid = uid("other-web");
                self.run(vec![put(namespace("other"))]);
                self.run(vec![put(within)]);
            }
            Incident::Class { deleted: true } => {
                self.run(vec![delete("PriorityClass", "high")]);
            }
            Incident::Class { deleted: false } => {
                let class = PriorityClass {
                    metadata: Some(ObjectMeta {
                        namespace: String::new(),
                        ..meta("high")
                    }),
                    value: 1000,
                    ..Default::default()
                };
                self.run(vec![put(from(class))]);
            }
            Incident::Turns(count) => {
                for _ in 0..*count {
                    self.run_turn();
                    assert_eq!(self.reconciler.clone().mismatch_with_rebuild(&self.state), None);
                }
            }
            Incident::Wait(time) => self.now += time,
            Incident::Converge => self.converge(),
        }
    }

    pub(crate) fn label_node(&mut self, node: &str, disk: &str) {
        if let Some(mut object) = self.state.get(&key("Node", node)) {
            let labels = &mut object::meta_mut(&mut object).labels;
            labels.insert("disk".to_owned(), disk.to_owned());
            self.run(vec![put(object)]);
        }
    }

    pub(crate) fn cordon(&mut self, node: &str, cordoned: bool) {
        let Some(mut object) = self.state.get(&key("Node", node)) else {
            return;
        };
        if let Some(Any::Node(node)) = &mut object.object {
            node.spec.as_mut().unwrap().unschedulable = cordoned;
        }
        self.run(vec![put(object)]);
    }
}
