//! Generates a cluster's workloads and a sequence of events from a seed.

use std::hash::{DefaultHasher, Hash, Hasher};

use rpc::v1::{SimulatedNodes, SimulationScenario};

/// The zones of the four nodes.
pub(crate) const ZONES: [&str; 4] = ["a", "a", "b", "c"];
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

const BASE: &str =
    "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 100}";
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: NAME}, spec: {selector: {app: NAME}, ports: [{port: 80}]}}";
const BUDGET: &str = "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: NAME}, spec: {selector: SELECTOR, LIMIT}}";
const CLAIMS: &str = "volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}],";
const ANTI_AFFINITY: &str = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: SELECTOR}]}},";
const SPREAD: &str = "topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule, labelSelector: SELECTOR}],";
const IN_ZONE_A: &str = "nodeSelector: {topology.kubernetes.io/zone: a},";
const TOLERATION: &str =
    "tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}],";

/// The last event of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finale {
    /// The manifests create a workload and scale another up.
    Growth,
    LoseNode,
    /// The manifests change a pod template.
    Rollout,
    Drain,
    LoseZone,
}

#[derive(Clone, Debug)]
pub(crate) struct Case {
    /// The manifests of the initial cluster.
    pub(crate) setup: String,
    /// The manifests to simulate; may be empty.
    pub(crate) change: String,
    pub(crate) scenario: SimulationScenario,
    pub(crate) finale: Finale,
}

impl Finale {
    /// Whether the leader receives the whole event at once. Otherwise the order of evictions, lease expiries or pod starts decides which
    /// node a pod gets, and two runs of the same cluster differ.
    pub(crate) fn is_atomic(self) -> bool {
        matches!(self, Self::Growth | Self::LoseNode)
    }
}

struct Random(DefaultHasher);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        limit.hash(&mut self.0);
        (self.0.finish() % limit as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

#[derive(Clone)]
struct App {
    name: String,
    kind: &'static str,
    replicas: usize,
    /// Additional fields of the pod spec.
    placement: &'static str,
    budget: &'static str,
    is_at_most_once: bool,
    has_volumes: bool,
    is_important: bool,
    version: u32,
}

impl Case {
    /// `millicores` is the allocatable CPU of each node.
    pub(crate) fn generate(seed: u64, nodes: &[String], millicores: i64) -> Self {
        use Finale::{Drain, Growth, LoseNode, LoseZone, Rollout};
        let mut random = Random(DefaultHasher::new());
        seed.hash(&mut random.0);
        let finale = [
            LoseNode, Drain, Growth, LoseZone, LoseNode, Rollout, LoseNode, Drain,
        ][seed as usize % 8];
        // Pods compete for capacity only if their order is certain.
        let pods_per_node = if finale.is_atomic() {
            3 + random.below(3)
        } else {
            30
        };
        let request = millicores / pods_per_node as i64;
        let mut apps =
            Vec::from_iter((0..4 + random.below(3)).map(|number| App::generate(number, &mut random)));
        let labels = nodes.iter().zip(ZONES);
        let labels = labels.map(|(name, zone)| {
            format!("{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{{ZONE}: {zone}}}}}}}")
        });
        let has_important_app = random.below(2) == 0;
        apps[0].is_important = has_important_app;
        let setup = labels
            .chain([BASE.to_owned()])
            .chain(apps.iter().map(|app| app.manifests(request)));
        let setup = Vec::from_iter(setup).join("\n---\n");

        let mut changed = Vec::new();
        if finale == Rollout {
            let can_roll = |app: &&App| !matches!(app.kind, "Pod" | "Job") && app.placement != SPREAD;
            changed.extend(apps.iter().filter(can_roll).map(|app| App {
                version: 2,
                ..app.clone()
            }));
        } else if finale == Growth || random.below(4) == 0 {
            let (mut scaled, mut new) = (apps[0].clone(), App::generate(apps.len(), &mut random));
            scaled.replicas += usize::from(scaled.placement != SPREAD) * (1 + random.below(3));
            new.is_important = !has_important_app;
            changed = vec![scaled, new];
        }
        let change = Vec::from_iter(changed.iter().map(|app| app.manifests(request))).join("\n---\n");
        let node = || vec![nodes[seed as usize / 8 % nodes.len()].clone()];
        let mut scenario = SimulationScenario::default();
        match finale {
            Growth | Rollout => {}
            LoseNode => scenario.lose_nodes = node(),
            Drain => scenario.drain_nodes = node(),
            LoseZone => scenario.lose_zones = vec![ZONES[0].to_owned()],
        }
        if random.below(5) == 0 {
            scenario.add_nodes.push(SimulatedNodes {
                like: nodes[0].clone(),
                count: 1,
                labels: [(ZONE.to_owned(), random.pick(&ZONES[2..]).to_owned())].into(),
                ..SimulatedNodes::default()
            });
        }
        Self {
            setup,
            change,
            scenario,
            finale,
        }
    }
}

impl App {
    /// The first app is always a Deployment.
    fn generate(number: usize, random: &mut Random) -> Self {
        let kinds = [
            "Deployment",
            "Deployment",
            "Deployment",
            "StatefulSet",
            "StatefulSet",
            "DaemonSet",
            "Job",
            "Pod",
        ];
        let kind = random.pick(if number == 0 { &kinds[..1] } else { &kinds });
        let is_replicated = matches!(kind, "Deployment" | "StatefulSet");
        let placement = match is_replicated {
            true => random.pick(&["", "", "", ANTI_AFFINITY, SPREAD, IN_ZONE_A, TOLERATION]),
            false => "",
        };
        let budgets = ["", "", "", "maxUnavailable: 1", "minAvailable: 1"];
        Self {
            name: format!("app{number}"),
            kind,
            // With at most one pod per zone, the spread does not depend on the order of the pods.
            replicas: 1 + random.below(if placement == SPREAD { 3 } else { 4 }),
            placement,
            budget: random.pick(if is_replicated { &budgets } else { &budgets[..1] }),
            is_at_most_once: is_replicated && random.below(4) == 0,
            has_volumes: kind == "StatefulSet" && random.below(2) == 0,
            is_important: false,
            version: 1,
        }
    }

    fn manifests(&self, millicores: i64) -> String {
        let Self {
            kind,
            replicas,
            placement,
            version,
            ..
        } = self;
        let optional = |is_set: bool, text: &'static str| if is_set { text } else { "" };
        let annotations = optional(
            self.is_at_most_once,
            "annotations: {bulkhead.io/at-most-once: 'true'},",
        );
        let priority = optional(self.is_important, "priorityClassName: high,");
        let restart = optional(*kind == "Job", "restartPolicy: OnFailure,");
        let spec = format!(
            "spec: {{{placement}{priority}{restart} terminationGracePeriodSeconds: 1, containers: [{{name: main, image: 'hello:1', \
             command: [sleep, '360{version}'], resources: {{requests: {{cpu: {millicores}m}}}}}}]}}"
        );
        let template = format!("template: {{metadata: {{{annotations} labels: {{app: NAME}}}}, {spec}}}");
        let strategy = optional(self.is_at_most_once, "strategy: {type: Recreate},");
        let claims = optional(self.has_volumes, CLAIMS);
        let (api, body) = match *kind {
            "Pod" => ("v1", spec),
            "Job" => ("batch/v1", format!("spec: {{{template}}}")),
            "DaemonSet" => ("apps/v1", format!("spec: {{selector: SELECTOR, {template}}}")),
            "Deployment" => (
                "apps/v1",
                format!("spec: {{replicas: {replicas}, {strategy} selector: SELECTOR, {template}}}"),
            ),
            _ => (
                "apps/v1",
                format!(
                    "spec: {{replicas: {replicas}, podManagementPolicy: Parallel, {claims} selector: SELECTOR, {template}}}"
                ),
            ),
        };
        let workload = format!(
            "{{apiVersion: {api}, kind: {kind}, metadata: {{name: NAME, labels: {{app: NAME}}}}, {body}}}"
        );
        let mut documents = vec![workload, SERVICE.to_owned()];
        documents.extend((!self.budget.is_empty()).then(|| BUDGET.replace("LIMIT", self.budget)));
        let text = documents
            .join("\n---\n")
            .replace("SELECTOR", "{matchLabels: {app: NAME}}");
        text.replace("NAME", &self.name)
    }
}
