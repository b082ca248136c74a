//! Indexed and paged selection returns the same objects as a full scan.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use model::{Kind, object};
use proptest::prelude::*;
use proto::state::v1::Key;
use proto::v1::{EndpointSlice, Object, ObjectMeta, Pod, Service, ServiceSpec};
use state::node_view::slices::{self, PodCache, SliceGenerator};
use state::{NameFilter, SCHEMA_LEVEL, Scope, State, invariant};

use crate::support::*;

/// The names share a prefix, so that their keys are neighbours.
const NAMESPACES: [&str; 3] = ["a", "a-b", "aa"];

fn with_namespaces() -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    run(&mut state, 1, NAMESPACES.map(|name| put(namespace(name))).into());
    state
}

fn metadata(namespace: &str, name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        namespace: namespace.to_owned(),
        uid: format!(
            "{:x}",
            BuildHasherDefault::<DefaultHasher>::new().hash_one((namespace, name))
        ),
        ..meta(name)
    })
}

fn namespaced_name(object: &Object) -> (String, String) {
    let key = object::key(object);
    (key.namespace, key.name)
}

/// Reads one object per page.
fn paged(next: impl Fn(Option<&Key>) -> Option<Object>) -> Vec<Object> {
    std::iter::successors(next(None), |last| next(Some(&object::key(last)))).collect()
}

#[test]
fn selection_by_name_and_node_equals_a_full_scan() {
    let mut state = with_namespaces();
    for node in ["n1", "n2"] {
        assert_applied(&state.apply(&join(1, node)));
        assert_applied(&state.apply(&node_status(1, node, &[("pods", "110")])));
        make_ready(&mut state, node);
    }
    for namespace in ["default", "a", "a-b", "aa"] {
        for (name, node) in [
            ("web", "n1"),
            ("web-1", ""),
            ("web-2", "n2"),
            ("x", "n1"),
            ("y", ""),
        ] {
            let mut pod = pod(name);
            if namespace != "default" {
                pod.metadata = metadata(namespace, name);
            }
            node.clone_into(&mut pod.spec.get_or_insert_default().node_name);
            run(&mut state, 2, vec![put(object::from(pod))]);
        }
    }
    run(
        &mut state,
        3,
        vec![bind("web", "n1"), bind("y", "n1"), delete("Pod", "web-2")],
    );
    invariant::check(&state).unwrap();
    for namespace in [None, Some("a"), Some("default"), Some("none")] {
        for names in [
            NameFilter::All,
            NameFilter::Exact("web"),
            NameFilter::Exact("w"),
            NameFilter::Prefix("web-"),
        ] {
            for node in [None, Some("n1"), Some("n2"), Some("n")] {
                let scope = Scope {
                    kind: Kind::Pod,
                    namespace,
                    names,
                    node,
                };
                let matches = |object: &Object| {
                    let name = &object::meta(object).name;
                    let spec = object::of::<Pod>(object).unwrap().spec.as_ref().unwrap();
                    let is_named = match names {
                        NameFilter::All => true,
                        NameFilter::Exact(exact) => name == exact,
                        NameFilter::Prefix(prefix) => name.starts_with(prefix),
                    };
                    is_named && node.is_none_or(|node| node == spec.node_name)
                };
                let expected = Vec::from_iter(state.list(Kind::Pod, namespace, None).filter(matches));
                let selected = paged(|after| Some(state.select(scope, after).next()?.object().into_owned()));
                assert_eq!(selected, expected, "{scope:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// Generated names sort differently from their Services' names, and long ones are truncated.
    #[test]
    fn paged_endpoint_slices_are_complete_and_sorted(
        services in prop::collection::btree_set((0..2_usize, "a(a{54})?(-?[0bz]){0,3}"), 0..12),
    ) {
        let mut state = with_namespaces();
        let stored = EndpointSlice {
            metadata: metadata("a", "a-m.n"),
            address_type: "IPv4".to_owned(),
            ..EndpointSlice::default()
        };
        run(&mut state, 2, vec![put(object::from(stored))]);
        let mut expected = vec![("a".to_owned(), "a-m.n".to_owned())];
        for (namespace, name) in services {
            let namespace = NAMESPACES[namespace];
            let spec = ServiceSpec {
                cluster_ip: "None".to_owned(),
                selector: [("app".to_owned(), "web".to_owned())].into(),
                ..ServiceSpec::default()
            };
            let service = Service { metadata: metadata(namespace, &name), spec: Some(spec), ..Service::default() };
            run(&mut state, 2, vec![put(object::from(service))]);
            expected.push((namespace.to_owned(), slices::slice_name(namespace, &name, 0)));
        }
        expected.sort();
        let (slices, pods) = (SliceGenerator { state: &state, controllers: &[] }, PodCache::default());
        let scope = Scope::all(Kind::EndpointSlice, None);
        let all = paged(|after| slices.select(scope, None, after, &pods).next());
        prop_assert_eq!(&all, &slices.list(Kind::EndpointSlice, None));
        let listed = all.iter().map(namespaced_name).filter(|(namespace, _)| namespace != "default");
        prop_assert_eq!(Vec::from_iter(listed), expected);
        for slice in all {
            prop_assert_eq!(slices.get(Kind::EndpointSlice, &object::key(&slice)), Some(slice));
        }
    }
}
