//! Properties of the merge, for seeded random sequences of writes by several managers.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const MANAGERS: [&str; 3] = ["ann", "bob", "cyd"];

type Pairs = BTreeMap<String, String>;

fn pairs() -> impl Strategy<Value = Pairs> {
    prop::collection::btree_map("[a-d]", "[12]", 0..4)
}

/// Omits an empty map. It is never stored, so each apply of it is a change, and two managers would conflict as they do in Kubernetes.
fn metadata(labels: &Pairs) -> Value {
    match labels.is_empty() {
        true => json!({}),
        false => json!({ "labels": labels }),
    }
}

/// A Deployment with a map, a list with keys, a set, an atomic list and a struct with defaults.
fn manifest() -> impl Strategy<Value = Value> {
    let env = pairs().prop_map(Vec::from_iter).prop_shuffle();
    (pairs(), env, pairs(), any::<Option<bool>>(), any::<bool>()).prop_map(
        |(labels, env, set, args, has_probe)| {
            let env = env
                .iter()
                .map(|(name, value)| json!({ "name": name, "value": value }));
            let mut container = json!({ "env": Vec::from_iter(env) });
            if let Some(argument) = args {
                container["args"] = json!([argument.to_string()]);
            }
            if has_probe {
                container["readinessProbe"] = json!({ "tcpSocket": { "port": 80 } });
            }
            let mut manifest = deployment(container);
            manifest["metadata"] = metadata(&labels);
            manifest["metadata"]["finalizers"] =
                json!(Vec::from_iter(set.keys().map(|key| format!("x/{key}"))));
            manifest
        },
    )
}

fn steps() -> impl Strategy<Value = Vec<(&'static str, Value)>> {
    prop::collection::vec((prop::sample::select(&MANAGERS[..]), manifest()), 1..5)
}

fn force_all(steps: &[(&str, Value)]) -> Store {
    let mut store = Store::new(Kind::Deployment);
    for (manager, manifest) in steps {
        store.try_apply(manager, manifest, OnConflict::Force);
    }
    store
}

fn content(store: &Store) -> Value {
    let mut json = store.json();
    json["metadata"].as_object_mut().unwrap().remove("managedFields");
    json
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn repeating_an_apply_changes_nothing(steps in steps()) {
        let mut store = force_all(&steps);
        let before = store.json();
        let (manager, manifest) = steps.last().unwrap();
        store.apply(manager, manifest);
        prop_assert_eq!(store.json(), before);
    }

    #[test]
    fn single_manager_gets_exactly_its_last_manifest(earlier in prop::collection::vec(manifest(), 1..4), last in manifest()) {
        let expected = content(&force_all(&[("ann", last.clone())]));
        let (mut server_side, mut ctl) = (Store::new(Kind::Deployment), Store::new(Kind::Deployment));
        for manifest in earlier.iter().chain([&last]) {
            server_side.apply("ann", manifest);
            ctl.ctl_apply(manifest);
        }
        prop_assert_eq!(&content(&server_side), &expected);
        prop_assert_eq!(&content(&ctl), &expected);
    }

    #[test]
    fn nothing_is_left_after_all_managers_withdraw(steps in steps()) {
        let minimal = MANAGERS.map(|manager| (manager, deployment(json!({}))));
        let all = [steps, minimal.to_vec()].concat();
        prop_assert_eq!(content(&force_all(&all)), content(&force_all(&minimal)));
    }

    /// The reference model keeps the labels that each manager owns.
    #[test]
    fn labels_and_conflicts_match_a_reference_model(
        steps in prop::collection::vec((prop::sample::select(&MANAGERS[..]), pairs(), any::<bool>()), 1..10),
    ) {
        let mut store = Store::new(Kind::ConfigMap);
        let mut owned: BTreeMap<&str, Pairs> = BTreeMap::new();
        for (manager, labels, force) in steps {
            let differs = |(key, value): (&String, &String)| labels.get(key).is_some_and(|own| own != value);
            let others = owned.iter().filter(|(name, _)| **name != manager);
            let expected = others.flat_map(|(_, pairs)| pairs).filter(|pair| !force && differs(*pair)).count();
            // The key in `data` keeps the object tracked while no manager owns a label.
            let manifest = json!({ "metadata": metadata(&labels), "data": { "a": "b" } });
            let on_conflict = if force { OnConflict::Force } else { OnConflict::Fail };
            prop_assert_eq!(store.try_apply(manager, &manifest, on_conflict).len(), expected);
            if expected == 0 {
                owned.values_mut().for_each(|pairs| pairs.retain(|key, value| !differs((key, &*value))));
                owned.insert(manager, labels);
            }
            let all: Pairs = owned.values().flat_map(Pairs::clone).collect();
            prop_assert_eq!(&object::meta(store.live.as_ref().unwrap()).labels, &all);
        }
    }

    /// A ConfigMap with a finalizer does not qualify for the shortcut, and neither does a JSON manifest.
    #[test]
    fn config_map_shortcut_equals_the_general_code(writes in prop::collection::vec((pairs(), prop::option::of(pairs())), 1..6)) {
        let [mut typed, mut general, mut updated, mut finalized] = [(); 4].map(|()| Store::new(Kind::ConfigMap));
        let mut keys = Pairs::new();
        for (values, labels) in writes {
            // Most writes keep the keys, which the shortcut requires.
            if let Some(labels) = labels {
                keys = labels;
            }
            let data = json!({ "a": values.get("a").map_or("", String::as_str), "b": "x" });
            let mut manifest = json!({ "data": data, "metadata": metadata(&keys) });
            typed.ctl_apply(&manifest);
            general.apply("ctl", &manifest);
            prop_assert_eq!(typed.json(), general.json());
            updated.update("ann", &manifest);
            manifest["metadata"]["finalizers"] = json!(["x/y"]);
            finalized.update("ann", &manifest);
            for pointer in ["/f:data", "/f:metadata/f:labels"] {
                let [short, long] = [&updated, &finalized].map(|store| store.fields("ann").pointer(pointer).cloned());
                prop_assert_eq!(short, long);
            }
            prop_assert_eq!(updated.entries()[0].time, finalized.entries()[0].time);
        }
    }
}
