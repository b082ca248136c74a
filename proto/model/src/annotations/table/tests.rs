use std::collections::BTreeSet;

use super::*;

fn annotated(kind: Kind, key: &str, value: &str) -> Object {
    let mut object = object::with_key(kind, "", "kube-system");
    object::meta_mut(&mut object)
        .annotations
        .insert(key.to_owned(), value.to_owned());
    object
}

#[test]
fn each_key_is_declared_once() {
    assert_eq!(keys(|_| true).count(), BTreeSet::from_iter(keys(|_| true)).len());
}

#[test]
fn only_the_isolation_annotations_restrict_the_agent() {
    let is_gated = |key: &&str| agent_features(object::meta(&annotated(Kind::Pod, key, "1"))).count() > 0;
    let gated = Vec::from_iter(keys(|_| true).filter(is_gated));
    assert_eq!(gated, [isolation::PIDS_LIMIT, isolation::SECCOMP_LISTENER]);
}

#[test]
fn annotation_needs_its_feature_only_where_it_has_an_effect() {
    let mode = compatibility::ANNOTATION;
    for (kind, key, value, feature) in [
        (
            Kind::Namespace,
            mode,
            "kubernetes",
            Some(Feature::CompatibilityMode),
        ),
        (Kind::Namespace, mode, "strict", None),
        (Kind::ConfigMap, mode, "kubernetes", None),
        (
            Kind::Pod,
            backup::PRE_HOOK,
            "sync",
            Some(Feature::VolumeOperations),
        ),
        (
            Kind::ReplicaSet,
            rollout::CANARY,
            "1",
            Some(Feature::ManagedRollouts),
        ),
    ] {
        let object = annotated(kind, key, value);
        assert_eq!(member_features(&object).next(), feature, "{kind} {key}");
    }
}

#[test]
fn invalid_value_or_place_causes_exactly_one_error() {
    for (kind, key, valid) in [
        (Kind::Namespace, pod_security::DEFAULT_LEVEL, "baseline"),
        (Kind::Namespace, SHARE_HOSTS, "shop"),
        (Kind::IngressClass, settings::TRUSTED_PROXIES, "10.0.0.0/8"),
        (Kind::IngressClass, settings::ACCESS_LOG, "true"),
        (Kind::IngressClass, settings::PROXY_PROTOCOL, "10.0.0.0/8"),
        (Kind::IngressClass, settings::UNDERSCORES_IN_HEADERS, "true"),
        (Kind::Pod, at_most_once::ANNOTATION, "true"),
        (Kind::Pod, oom_kill::ANNOTATION, "container"),
        (Kind::Pod, isolation::PIDS_LIMIT, "100"),
    ] {
        let count_errors = |kind, value| {
            let (object, mut errors) = (annotated(kind, key, value), Errors::default());
            let meta = object::meta(&object);
            validate(&mut errors, "metadata", Owner::Object(kind), meta);
            crate::validate::validate_well_known_keys(&mut errors, "metadata", kind, meta);
            errors.list.len()
        };
        assert_eq!(count_errors(kind, valid), 0, "{key}");
        assert_eq!(count_errors(kind, "?"), 1, "{key}");
        assert_eq!(count_errors(Kind::ConfigMap, valid), 1, "{key}");
    }
}
