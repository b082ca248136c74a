//! Tests that the incremental search chooses the same nodes as an exhaustive search for each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Kind, object};
use proptest::prelude::*;
use proto::v1::{
    Affinity, Condition, Container, ContainerImage, LabelSelector, Node, NodeAffinity,
    NodeSelectorRequirement, NodeSelectorTerm, NodeSpec, NodeStatus, ObjectMeta, PodAffinity,
    PodAffinityTerm, PodAntiAffinity, PodSpec, PodStatus, PodTemplate, PodTemplateSpec,
    PreferredSchedulingTerm, Quantity, ResourceRequirements, Taint, TopologySpreadConstraint,
    WeightedPodAffinityTerm,
};
use state::State;
use state::key::ObjectKey;
use state::record::{PodRecord, Record, Status};

use super::*;
use crate::cache::classes::{ClassKey, Classes};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "zone";
const APPS: [&str; 3] = ["a", "b", "c"];

fn quantity(text: String) -> Quantity {
    Quantity { text }
}

#[derive(Clone, Debug)]
struct Machine {
    cpu: u32,
    pods: u32,
    zone: Option<u32>,
    is_shy: bool,
    /// The size in MiB of each app's image, if the node has it.
    images: [Option<i64>; 3],
}

fn node(number: usize, machine: &Machine) -> Node {
    let name = format!("n{number}");
    let mut labels: BTreeMap<String, String> = [(HOST.to_owned(), name.clone())].into();
    if let Some(zone) = machine.zone {
        labels.insert(ZONE.to_owned(), zone.to_string());
    }
    let taint = Taint {
        key: "slow".to_owned(),
        effect: model::taint::PREFER_NO_SCHEDULE.to_owned(),
        ..Taint::default()
    };
    let images = APPS.iter().zip(machine.images).filter_map(|(app, size)| {
        Some(ContainerImage {
            names: vec![model::image::in_full(app)?],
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
            taints: machine.is_shy.then_some(taint).into_iter().collect(),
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
enum Wish {
    Near,
    Apart,
    LikedNear,
    LikedApart,
    Zone,
    Spread(i32),
    SpreadAnyway,
}

type Wanted = (usize, Vec<(Wish, &'static str, usize)>);

fn template((app, wishes): &Wanted) -> PodTemplateSpec {
    let labels =
        |app: usize| -> BTreeMap<String, String> { [("app".to_owned(), APPS[app].to_owned())].into() };
    let mut affinity = Affinity::default();
    let mut spread = Vec::new();
    for (wish, key, other) in wishes {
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
        match wish {
            Wish::Near => near
                .required_during_scheduling_ignored_during_execution
                .push(term),
            Wish::Apart => apart
                .required_during_scheduling_ignored_during_execution
                .push(term),
            Wish::LikedNear => near
                .preferred_during_scheduling_ignored_during_execution
                .push(weighted(7)),
            Wish::LikedApart => apart
                .preferred_during_scheduling_ignored_during_execution
                .push(weighted(5)),
            Wish::Zone => {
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
            Wish::Spread(skew) => spread.push(even(*skew, "DoNotSchedule")),
            Wish::SpreadAnyway => spread.push(even(1, "ScheduleAnyway")),
        }
    }
    let requests = [("cpu".to_owned(), quantity("500m".to_owned()))].into();
    PodTemplateSpec::from(PodTemplate {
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

fn any_machine() -> impl Strategy<Value = Machine> {
    let zone = prop::option::weighted(0.9, 0..3_u32);
    let images = prop::array::uniform3(prop::option::weighted(0.4, 1..1500_i64));
    (1..4_u32, 1..7_u32, zone, prop::bool::weighted(0.2), images).prop_map(
        |(cpu, pods, zone, is_shy, images)| Machine {
            images,
            cpu,
            pods,
            zone,
            is_shy,
        },
    )
}

fn any_wanted() -> impl Strategy<Value = Wanted> {
    let wish = prop::sample::select(vec![
        Wish::Near,
        Wish::Apart,
        Wish::LikedNear,
        Wish::LikedApart,
        Wish::Zone,
        Wish::Spread(1),
        Wish::Spread(2),
        Wish::SpreadAnyway,
    ]);
    let wish = (wish, prop::sample::select(vec![HOST, ZONE]), 0..APPS.len());
    (0..APPS.len(), prop::collection::vec(wish, 0..3))
}

fn add(state: &mut State, number: usize, wanted: &Wanted, node: &str) -> ObjectKey {
    let key = ObjectKey::new(Kind::Pod, "default", &format!("p{number}"));
    let pod = PodRecord {
        template: state.intern(template(wanted)),
        uid: format!("p{number}").into(),
        resource_version: 1,
        desired_revision: 1,
        turned_revision: 1,
        generation: 1,
        created: None,
        deleted: None,
        grace: None,
        node: node.into(),
        ordinal: None,
        index: None,
        pinned: None,
        status: Status::new(&PodStatus::default()),
    };
    state.insert(key.clone(), Record::Pod(Arc::new(pod)));
    key
}

fn ask<'a>(key: &'a ClassKey, classes: &'a Classes) -> Ask<'a> {
    Ask {
        template: &key.shape.template,
        pinned: None,
        only: None,
        beside: classes.get(key).map(|class| &class.on_node).into_iter().collect(),
    }
}

/// Rebuilds a node index with its image index, as the reconciler has it.
fn anew(fleet: &Fleet) -> Fleet {
    let mut anew = Fleet::default();
    fleet
        .iter()
        .for_each(|(name, slot)| anew.insert(name.clone(), slot.clone()));
    anew
}

/// Finds the best node for one pod by exhaustive search.
fn best(fleet: &mut Fleet, state: &State, classes: &Classes, key: &ClassKey, ask: &Ask) -> Option<SmolStr> {
    let bonds = Bonds::of(state, classes, fleet, &key.shape);
    let leads = fleet.holders.leads(ask.template, fleet.slots.len());
    let fitting = fleet
        .iter()
        .filter(|(_, slot)| slot.takes(ask.template, None) && bonds.misfit(slot).is_none());
    let ranks = fitting.filter_map(|(name, slot)| {
        let cost = bonds.cost(slot).and(bonds.judge_group(&bonds.group(slot))?);
        let dislike = cost.dislike - affinity::liking(slot, ask.template);
        let shuns = taint::shuns(slot, ask.template);
        let beside = ask.beside(name);
        Some((
            bonds.crowd(slot),
            shuns,
            dislike,
            cost.uneven,
            beside,
            leads.place(name, slot.place()?),
            name.clone(),
        ))
    });
    ranks.min().map(|rank| rank.6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn counting_on_decides_as_counting_anew(
        machines in prop::collection::vec(any_machine(), 1..9),
        others in prop::collection::vec((any_wanted(), 0..9_usize), 0..6),
        wanted in any_wanted(),
        count in 1..12_usize,
    ) {
        let mut state = State::new();
        for (number, machine) in machines.iter().enumerate() {
            let node = node(number, machine);
            let key = ObjectKey::new(Kind::Node, "", &format!("n{number}"));
            state.insert(key, Record::Whole(Arc::new(object::from(node))));
        }
        for (number, (other, node)) in others.iter().enumerate() {
            add(&mut state, 100 + number, other, &format!("n{}", node % machines.len()));
        }
        let waiting: Vec<_> = (0..count).map(|number| add(&mut state, number, &wanted, "")).collect();
        let pod = state.records().get(&waiting[0]).and_then(|record| record.pod()).unwrap();
        let key = ClassKey::of(&waiting[0], pod);
        let mut classes = Classes::count(&state);

        let mut fleet = anew(&Fleet::of(&state));
        let mut bonds = Bonds::of(&state, &classes, &mut fleet, &key.shape);
        let chosen = fleet.choose(&ask(&key, &classes), &mut bonds, count);
        prop_assert!(anew(&fleet) == fleet, "the node order differs from a rebuilt one");

        let mut fleet = anew(&Fleet::of(&state));
        for number in 0..count {
            let best = best(&mut fleet, &state, &classes, &key, &ask(&key, &classes));
            prop_assert_eq!(best.as_ref(), chosen.get(number), "pod {} of {:?}", number, &chosen);
            let Some(best) = best else { break };
            fleet.slots.get_mut(&best).unwrap().take(&key.shape.template.requests);
            classes.count_placed(&key, &[best], 1);
        }
    }
}
