//! Tests that the incremental search chooses the same nodes as an exhaustive search for each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Kind, object};
use proptest::prelude::*;
use proto::v1::{
    Affinity, Condition, Container, ContainerImage, LabelSelector, Node, NodeAffinity,
    NodeSelectorRequirement, NodeSelectorTerm, NodeSpec, NodeStatus, ObjectMeta, PodAffinity,
    PodAffinityTerm, PodAntiAffinity, PodSpec, PodStatus, PodTemplateSpec, PreferredSchedulingTerm, Quantity,
    ResourceRequirements, Taint, TemplateContent, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use state::State;
use state::key::ObjectKey;
use state::record::{CompactStatus, PodRecord, Record};

use super::*;
use crate::cache::pod_classes::{ClassKey, PodClasses};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "zone";
const APPS: [&str; 3] = ["a", "b", "c"];

fn quantity(text: String) -> Quantity {
    Quantity { text }
}

#[derive(Clone, Debug)]
struct NodeParams {
    cpu: u32,
    pods: u32,
    zone: Option<u32>,
    is_tainted: bool,
    /// The size in MiB of each app's image, if the node has it.
    images: [Option<i64>; 3],
}

fn node(number: usize, machine: &NodeParams) -> Node {
    let name = format!("n{number}");
    let mut labels: BTreeMap<String, String> = [(HOST.to_owned(), name.clone())].into();
    if let Some(zone) = machine.zone {
        labels.insert(ZONE.to_owned(), zone.to_string());
    }
    let taint = Taint {
        key: "slow".to_owned(),
        effect: model::pod_spec::taint::PREFER_NO_SCHEDULE.to_owned(),
        ..Taint::default()
    };
    let images = APPS.iter().zip(machine.images).filter_map(|(app, size)| {
        Some(ContainerImage {
            names: vec![model::pod_spec::image::normalize(app)?],
            size_bytes: size? << 20,
        })
    });
    Node {
        metadata: Some(ObjectMeta {
            uid: name.clone(),
            name,
            labels,
            ..ObjectMeta::default()
        }),
        spec: Some(NodeSpec {
            taints: machine.is_tainted.then_some(taint).into_iter().collect(),
            ..NodeSpec::default()
        }),
        status: Some(NodeStatus {
            allocatable: [
                ("cpu".to_owned(), quantity(machine.cpu.to_string())),
                ("memory".to_owned(), quantity("8Gi".to_owned())),
                ("pods".to_owned(), quantity(machine.pods.to_string())),
            ]
            .into(),
            conditions: vec![Condition {
                r#type: "Ready".to_owned(),
                status: "True".to_owned(),
                ..Condition::default()
            }],
            images: images.collect(),
            ..NodeStatus::default()
        }),
        ..Node::default()
    }
}

/// The kinds of constraints. Each is combined with a topology key and an app.
#[derive(Clone, Copy, Debug)]
enum Constraint {
    Affinity,
    AntiAffinity,
    PreferredAffinity,
    PreferredAntiAffinity,
    Zone,
    Spread(i32),
    SpreadAnyway,
}

type PodParams = (usize, Vec<(Constraint, &'static str, usize)>);

fn template((app, constraints): &PodParams) -> PodTemplateSpec {
    let labels =
        |app: usize| -> BTreeMap<String, String> { [("app".to_owned(), APPS[app].to_owned())].into() };
    let mut affinity = Affinity::default();
    let mut spread = Vec::new();
    for (constraint, key, other) in constraints {
        let selector = Some(LabelSelector {
            match_labels: labels(*other),
            ..LabelSelector::default()
        });
        let term = PodAffinityTerm {
            label_selector: selector.clone(),
            topology_key: (*key).to_owned(),
            ..PodAffinityTerm::default()
        };
        let weighted = |weight| WeightedPodAffinityTerm {
            weight,
            pod_affinity_term: Some(term.clone()),
        };
        let near: &mut PodAffinity = affinity.pod_affinity.get_or_insert_default();
        let apart: &mut PodAntiAffinity = affinity.pod_anti_affinity.get_or_insert_default();
        let even = |max_skew, when: &str| TopologySpreadConstraint {
            max_skew,
            topology_key: (*key).to_owned(),
            when_unsatisfiable: when.to_owned(),
            label_selector: selector.clone(),
            ..TopologySpreadConstraint::default()
        };
        match constraint {
            Constraint::Affinity => near
                .required_during_scheduling_ignored_during_execution
                .push(term),
            Constraint::AntiAffinity => apart
                .required_during_scheduling_ignored_during_execution
                .push(term),
            Constraint::PreferredAffinity => near
                .preferred_during_scheduling_ignored_during_execution
                .push(weighted(7)),
            Constraint::PreferredAntiAffinity => apart
                .preferred_during_scheduling_ignored_during_execution
                .push(weighted(5)),
            Constraint::Zone => {
                let nodes: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
                let there = NodeSelectorRequirement {
                    key: ZONE.to_owned(),
                    operator: "In".to_owned(),
                    values: vec![other.to_string()],
                };
                nodes
                    .preferred_during_scheduling_ignored_during_execution
                    .push(PreferredSchedulingTerm {
                        weight: 3,
                        preference: Some(NodeSelectorTerm {
                            match_expressions: vec![there],
                            ..NodeSelectorTerm::default()
                        }),
                    });
            }
            Constraint::Spread(skew) => spread.push(even(*skew, "DoNotSchedule")),
            Constraint::SpreadAnyway => spread.push(even(1, "ScheduleAnyway")),
        }
    }
    let requests = [("cpu".to_owned(), quantity("500m".to_owned()))].into();
    PodTemplateSpec::from(TemplateContent {
        metadata: Some(ObjectMeta {
            labels: labels(*app),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers: vec![Container {
                image: APPS[*app].to_owned(),
                resources: Some(ResourceRequirements {
                    requests,
                    ..ResourceRequirements::default()
                }),
                ..Container::default()
            }],
            affinity: Some(affinity),
            topology_spread_constraints: spread,
            ..PodSpec::default()
        }),
    })
}

fn any_node_params() -> impl Strategy<Value = NodeParams> {
    let zone = prop::option::weighted(0.9, 0..3_u32);
    let images = prop::array::uniform3(prop::option::weighted(0.4, 1..1500_i64));
    (1..4_u32, 1..7_u32, zone, prop::bool::weighted(0.2), images).prop_map(
        |(cpu, pods, zone, is_shy, images)| NodeParams {
            images,
            cpu,
            pods,
            zone,
            is_tainted: is_shy,
        },
    )
}

fn any_pod_params() -> impl Strategy<Value = PodParams> {
    let constraint = prop::sample::select(vec![
        Constraint::Affinity,
        Constraint::AntiAffinity,
        Constraint::PreferredAffinity,
        Constraint::PreferredAntiAffinity,
        Constraint::Zone,
        Constraint::Spread(1),
        Constraint::Spread(2),
        Constraint::SpreadAnyway,
    ]);
    let constraint = (constraint, prop::sample::select(vec![HOST, ZONE]), 0..APPS.len());
    (0..APPS.len(), prop::collection::vec(constraint, 0..3))
}

fn add_pod(state: &mut State, number: usize, wanted: &PodParams, node: &str) -> ObjectKey {
    let key = ObjectKey::new(Kind::Pod, "default", &format!("p{number}"));
    let pod = PodRecord {
        template: state.intern(template(wanted)),
        uid: format!("p{number}").into(),
        resource_version: 1,
        desired_revision: 1,
        routing_revision: 1,
        generation: 1,
        created: None,
        deleted: None,
        grace_seconds: None,
        node: node.into(),
        ordinal: None,
        index: None,
        pinned_node: None,
        status: CompactStatus::new(&PodStatus::default()),
    };
    state.insert(key.clone(), Record::Pod(Arc::new(pod)));
    key
}

fn placement_request<'a>(key: &'a ClassKey, classes: &'a PodClasses) -> PlacementRequest<'a> {
    PlacementRequest {
        template: &key.shape.template,
        pinned: None,
        allowed_nodes: None,
        siblings: classes.get(key).map(|class| &class.on_node).into_iter().collect(),
    }
}

/// Rebuilds a node index with its image index, as the reconciler has it.
fn rebuild(node_index: &NodeIndex) -> NodeIndex {
    let mut rebuilt = NodeIndex::default();
    node_index
        .iter()
        .for_each(|(name, slot)| rebuilt.insert(name.clone(), slot.clone()));
    rebuilt
}

/// Finds the best node for one pod by exhaustive search.
fn best_by_exhaustive_search(
    node_index: &mut NodeIndex,
    state: &State,
    classes: &PodClasses,
    key: &ClassKey,
    ask: &PlacementRequest,
) -> Option<SmolStr> {
    let bonds = InterPodConstraints::build(state, classes, node_index, &key.shape);
    let leads = node_index
        .images
        .bonuses_for(ask.template, node_index.by_name.len());
    let fitting = node_index
        .iter()
        .filter(|(_, slot)| slot.fits(ask.template, None) && bonds.first_violation(slot).is_none());
    let ranks = fitting.filter_map(|(name, slot)| {
        let cost = bonds.cost(slot).plus(bonds.domain_cost(&bonds.domains_of(slot))?);
        let dislike = cost.affinity - affinity::score(slot, ask.template);
        let shuns = taint::count_prefer_no_schedule(slot, ask.template);
        let beside = ask.siblings_on(name);
        Some((
            bonds.spread_count(slot),
            shuns,
            dislike,
            cost.spread,
            beside,
            leads.apply_bonus(name, slot.utilization()?),
            name.clone(),
        ))
    });
    ranks.min().map(|rank| rank.6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn incremental_search_matches_exhaustive_search(
        machines in prop::collection::vec(any_node_params(), 1..9),
        others in prop::collection::vec((any_pod_params(), 0..9_usize), 0..6),
        wanted in any_pod_params(),
        count in 1..12_usize,
    ) {
        let mut state = State::new();
        for (number, machine) in machines.iter().enumerate() {
            let node = node(number, machine);
            let key = ObjectKey::new(Kind::Node, "", &format!("n{number}"));
            state.insert(key, Record::Whole(Arc::new(object::from(node))));
        }
        for (number, (other, node)) in others.iter().enumerate() {
            add_pod(&mut state, 100 + number, other, &format!("n{}", node % machines.len()));
        }
        let waiting: Vec<_> = (0..count).map(|number| add_pod(&mut state, number, &wanted, "")).collect();
        let pod = state.records().get(&waiting[0]).and_then(|record| record.pod()).unwrap();
        let key = ClassKey::for_pod(&waiting[0], pod);
        let mut classes = PodClasses::from_state(&state);

        let mut node_index = rebuild(&NodeIndex::for_filtering(&state));
        let mut bonds = InterPodConstraints::build(&state, &classes, &mut node_index, &key.shape);
        let chosen = node_index.choose(&placement_request(&key, &classes), &mut bonds, count);
        prop_assert!(rebuild(&node_index) == node_index, "the node order differs from a rebuilt one");

        let mut node_index = rebuild(&NodeIndex::for_filtering(&state));
        for number in 0..count {
            let best = best_by_exhaustive_search(&mut node_index, &state, &classes, &key, &placement_request(&key, &classes));
            prop_assert_eq!(best.as_ref(), chosen.get(number), "pod {} of {:?}", number, &chosen);
            let Some(best) = best else { break };
            node_index.by_name.get_mut(&best).unwrap().reserve(&key.shape.template.requests);
            classes.adjust_tentative(&key, &[best], 1);
        }
    }
}
