//! The incremental evaluation. [`World::replace`] compares it with a full one after every change.

use proptest::prelude::*;

use super::*;

/// Objects and their manifests. Each `$` and each `@` stands for one of two namespaces, and `#` for a hostname.
const MANIFESTS: [(&str, &str); 15] = [
    (
        "GatewayClass//edge",
        "spec: {controllerName: bulkhead.io/gateway}",
    ),
    ("GatewayClass//edge", "spec: {controllerName: example.com/other}"),
    (
        "Namespace//$",
        "metadata: {labels: {team: @}, annotations: {ingress.bulkhead.io/share-hosts-with: @}}",
    ),
    ("Service/$/web", "spec: {ports: [{port: 80}]}"),
    ("Secret/$/site", KEY_PAIR),
    (
        "Ingress/$/site",
        "spec: {ingressClassName: bulkhead, rules: [{host: '#'}]}",
    ),
    (
        "BackendTLSPolicy/$/verify",
        "spec: {targetRefs: [{kind: Service, name: web}]}",
    ),
    (
        "ReferenceGrant/$/all",
        "spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: @},
                       {group: gateway.networking.k8s.io, kind: Gateway, namespace: @}],
                to: [{group: '', kind: Service}, {group: '', kind: Secret}]}",
    ),
    (
        "Gateway/$/@",
        "spec: {gatewayClassName: edge, listeners: [{name: a, port: 80, protocol: HTTP}]}",
    ),
    (
        "Gateway/$/@",
        "spec: {gatewayClassName: edge, listeners: [{name: a, port: 80, protocol: HTTP, hostname: '#',
            allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: @}}}}}]}",
    ),
    (
        "Gateway/$/main",
        "spec: {gatewayClassName: edge, listeners: [{name: a, port: 80, protocol: HTTP, hostname: '#'},
            {name: b, port: 443, protocol: HTTPS, tls: {certificateRefs: [{namespace: @, name: site}]}}]}",
    ),
    (
        "Gateway/$/main",
        "spec: {gatewayClassName: edge, addresses: [{}], listeners: [{name: a, port: 80, protocol: HTTP}]}",
    ),
    (
        "HTTPRoute/$/web",
        "spec: {parentRefs: [{name: main}], rules: [{backendRefs: [{namespace: @, name: web, port: 80}]}]}",
    ),
    (
        "HTTPRoute/$/@",
        "spec: {parentRefs: [{name: main}, {namespace: @, name: $}], hostnames: ['#']}",
    ),
    (
        "GRPCRoute/$/web",
        "spec: {parentRefs: [{name: @}, {name: @, sectionName: a}], hostnames: ['#']}",
    ),
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn incremental_evaluation_equals_a_full_one(
        steps in prop::collection::vec((0..MANIFESTS.len(), 0..2_usize, 0..2_usize, 0..3_usize, 0..10_u8), 1..40),
    ) {
        let mut world = World::new();
        for (manifest, own, other, host, mode) in steps {
            let (target, fields) = MANIFESTS[manifest];
            let [target, fields] = [target, fields].map(|text| {
                let text = text.replace('$', ["infra", "shop"][own]).replace('@', ["infra", "shop"][other]);
                text.replace('#', ["x.a.test", "*.a.test", "*.b.test"][host])
            });
            let new = (mode > 1).then(|| build(&target, &fields));
            // Some changes are evaluated together with the next one.
            match mode % 3 {
                0 => world.store_only(&target, new),
                _ => world.replace(&target, new),
            }
        }
    }
}

#[test]
fn change_affects_no_unrelated_route() {
    let mut world = World::new();
    let listener = "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}";
    world.gateway("infra/main", listener);
    let spec = |n| {
        format!(
            "spec: {{parentRefs: [{{name: main}}], hostnames: [h{n}.test], rules: [{{backendRefs: [{{name: s{n}, port: 80}}]}}]}}"
        )
    };
    for n in 0..100 {
        let target = format!("HTTPRoute/infra/r{n}");
        world.store_only(&target, Some(build(&target, &spec(n))));
    }
    world.settle();
    for (target, fields, affected) in [
        ("HTTPRoute/infra/r7", spec(8), &["HTTPRoute/infra/r7"][..]),
        (
            "HTTPRoute/infra/new",
            spec(100),
            &["Gateway/infra/main", "HTTPRoute/infra/new"],
        ),
        (
            "Service/infra/s9",
            "spec: {ports: [{port: 80}]}".to_owned(),
            &["HTTPRoute/infra/r9"],
        ),
        ("Secret/infra/site", KEY_PAIR.to_owned(), &["Gateway/infra/main"]),
        ("Secret/infra/other", KEY_PAIR.to_owned(), &[]),
    ] {
        world.store_only(target, Some(build(target, &fields)));
        world.settle();
        assert_eq!(
            world.affected,
            affected.iter().copied().map(id).collect(),
            "{target}"
        );
    }
}
