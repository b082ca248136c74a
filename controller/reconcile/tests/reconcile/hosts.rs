//! The owners of hosts: their order, wildcards, sharing, concurrent claims and the migration.

use std::collections::BTreeMap;

use model::kinds::ingress::SHARE_HOSTS;
use model::{Kind, crd, object};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Restore, SetStatus};
use proto::v1::Object;
use serde_json::{Value, json};
use state::{HostOwners, State, invariant};
use testkit_state::{TestState, command, parse, transaction};

const NAMESPACES: [&str; 3] = ["a", "b", "c"];
const PATTERNS: [&str; 7] = [
    "x.test", "y.test", "w.x.test", "*.test", "*.x.test", "x-y.test", "test",
];
/// Each pair of overlapping patterns matches one of these hosts.
const HOSTS: [&str; 7] = [
    "x.test",
    "y.test",
    "z.test",
    "w.x.test",
    "v.w.x.test",
    "x-y.test",
    "test",
];

struct Cluster(State);

impl Cluster {
    fn new(level: u32) -> Self {
        let mut cluster = Self(TestState::at_level(0, level).into_state());
        for name in NAMESPACES {
            cluster.put(object::with_key(Kind::Namespace, "", name));
        }
        for (kind, plural, scope) in [
            ("GatewayClass", "gatewayclasses", "Cluster"),
            ("Gateway", "gateways", "Namespaced"),
            ("HTTPRoute", "httproutes", "Namespaced"),
        ] {
            let group = gateway::GROUP;
            cluster.put(parse(&format!(
                "{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, \
                 metadata: {{name: {plural}.{group}, annotations: {{api-approved.kubernetes.io: unapproved}}}}, \
                 spec: {{group: {group}, scope: {scope}, names: {{kind: {kind}, plural: {plural}}}, \
                 versions: [{{name: v1, served: true, storage: true, schema: {{openAPIV3Schema: {{type: object}}}}}}]}}}}"
            )));
        }
        cluster.put(custom(
            "gatewayclasses",
            "",
            json!({ "controllerName": gateway::CONTROLLER_NAME }),
        ));
        cluster
    }

    /// Each command is later than the previous one.
    fn execute(&mut self, body: Body) -> bool {
        let now = i64::try_from(self.0.revision()).unwrap() * 1000;
        self.0.apply(&command(now, body)).is_applied()
    }

    fn run(&mut self, operations: impl IntoIterator<Item = Op>) {
        assert!(self.execute(transaction(operations)));
    }

    fn put(&mut self, object: Object) {
        self.run([put(object)]);
    }

    /// Writes the route of a namespace, with the status that the Gateway of namespace `a` gives it.
    fn put_route(&mut self, namespace: &str, hosts: &[&str], accepted: &str) {
        let parent = json!({ "namespace": "a", "name": "web" });
        let route = route(namespace, hosts);
        let key = object::key(&route);
        self.put(route);
        let mut route = self.0.get(&key).unwrap();
        let conditions = json!([{ "type": "Accepted", "status": accepted }]);
        crd::set_status(
            &mut route,
            Some(json!({ "parents": [{ "parentRef": parent, "conditions": conditions }] })),
        );
        self.run([Op::SetStatus(Box::new(SetStatus {
            object: Some(route),
            ..Default::default()
        }))]);
    }

    /// Whether a tenant may write an object.
    fn admits(&self, new: &Object) -> bool {
        let old = self.0.get(&object::key(new));
        HostOwners::new(&self.0).conflict(old.as_ref(), new).is_none()
    }

    /// Returns the names of the namespaces that may obtain a certificate.
    fn certified(&self, host: &str) -> String {
        let owners = HostOwners::new(&self.0);
        NAMESPACES
            .into_iter()
            .filter(|it| owners.foreign_owner(it, host).is_none())
            .collect()
    }

    fn restored(&self) -> Self {
        let mut new = Self(TestState::at_level(0, Feature::HostOwners.level()).into_state());
        assert!(new.execute(Body::Restore(Restore {
            id: "restore".to_owned(),
            records: self.0.for_backup().encode().flatten().collect(),
            last: true,
            ..Default::default()
        })));
        new
    }
}

fn put(mut object: Object) -> Op {
    let meta = object::meta_mut(&mut object);
    meta.uid = state::identity::uid(&[meta.namespace.as_str(), meta.name.as_str()]);
    testkit_state::put(object)
}

fn delete(object: &Object) -> Op {
    Op::Delete(DeleteOp {
        key: Some(object::key(object)),
        ..Default::default()
    })
}

fn custom(plural: &str, namespace: &str, spec: Value) -> Object {
    let kind = if namespace.is_empty() {
        Kind::ClusterCustomObject
    } else {
        Kind::CustomObject
    };
    let name = crd::name(&format!("{plural}.{}", gateway::GROUP), "web");
    let mut object = object::with_key(kind, namespace, &name);
    crd::set_body(&mut object, json!({ "spec": spec }));
    object
}

fn gateway(namespace: &str, host: &str) -> Object {
    custom(
        "gateways",
        namespace,
        json!({ "gatewayClassName": "web", "listeners": [{ "hostname": host }] }),
    )
}

fn route(namespace: &str, hosts: &[&str]) -> Object {
    custom(
        "httproutes",
        namespace,
        json!({ "hostnames": hosts, "parentRefs": [{ "namespace": "a", "name": "web" }] }),
    )
}

fn ingress(namespace: &str, name: &str, host: &str) -> Object {
    ingress_with_path(namespace, name, host, "/")
}

fn ingress_with_path(namespace: &str, name: &str, host: &str, path: &str) -> Object {
    parse(&format!(
        "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {name}, namespace: {namespace}}}, spec: {{rules: [{{host: '{host}', \
         http: {{paths: [{{path: '{path}', pathType: ImplementationSpecific, backend: {{service: {{name: web, port: {{number: 80}}}}}}}}]}}}}]}}}}"
    ))
}

fn annotated(mut object: Object, key: &str, value: &str) -> Object {
    object::meta_mut(&mut object)
        .annotations
        .insert(key.to_owned(), value.to_owned());
    object
}

#[test]
fn hostless_ingress_keeps_its_paths_and_excludes_confined_namespaces() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    let hostless = |namespace, path| ingress_with_path(namespace, "web", "", path);
    cluster.put(hostless("a", "/shop"));
    for path in ["/", "/shop2", "/blog(/|$)(.*)"] {
        assert!(cluster.admits(&hostless("b", path)), "{path}");
    }
    for path in [
        "/shop",
        "/SHOP/login",
        "//shop/(.*)",
        "/%73hop/login",
        "/.*/login",
        "/x|/shop/login",
    ] {
        assert!(!cluster.admits(&hostless("b", path)), "{path}");
    }
    cluster.put(hostless("b", "/"));
    assert!(cluster.admits(&hostless("a", "/shop/login")));
    assert!(!cluster.admits(&hostless("c", "/blog")));
    cluster.put(annotated(hostless("b", "/"), SHARE_HOSTS, "c"));
    assert!(cluster.admits(&hostless("c", "/blog")));
    cluster.put(parse(
        "{apiVersion: v1, kind: Namespace, metadata: {name: tenant, labels: {pod-security.kubernetes.io/enforce: baseline}}}",
    ));
    assert!(!cluster.admits(&ingress("tenant", "web", "")));
}

#[test]
fn gateway_with_its_own_address_owns_only_the_hosts_that_it_names() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    let pooled = |host| annotated(gateway("a", host), "bulkhead.io/address-pool", "lan");
    cluster.put(gateway("a", ""));
    assert!(!cluster.admits(&ingress("b", "web", "")));
    assert!(cluster.admits(&ingress("b", "web", "x.test")));
    cluster.put(pooled(""));
    assert!(cluster.admits(&ingress("b", "web", "")));
    cluster.put(pooled("x.test"));
    assert!(!cluster.admits(&ingress("b", "web", "x.test")));
}

#[test]
fn route_acquires_the_hosts_that_its_gateway_accepts_and_keeps_them() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(gateway("a", ""));
    for (accepted, certified) in [("False", "abc"), ("True", "ab"), ("False", "ab")] {
        cluster.put_route("b", &["x.test"], accepted);
        assert_eq!(cluster.certified("x.test"), certified);
    }
    assert!(!cluster.admits(&ingress("c", "web", "*.test")));
    cluster.put(gateway("a", "*.x.test"));
    cluster.put_route("b", &["w.x.test", "*.test"], "True");
    assert_eq!(cluster.certified("x.test"), "abc");
    assert!(!cluster.admits(&ingress("b", "web", "w.x.test")));
}

#[test]
fn later_route_does_not_lock_the_owner_of_a_wildcard_out() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(gateway("a", ""));
    cluster.put(ingress("c", "all", "*.x.test"));
    cluster.put_route("b", &["w.x.test", "*.test"], "True");
    assert!(cluster.admits(&ingress("c", "web", "w.x.test")));
    cluster.put(ingress("c", "web", "w.x.test"));
    assert!(cluster.admits(&ingress("c", "more", "w.x.test")));
    assert!(!cluster.admits(&ingress("b", "web", "w.x.test")));
}

#[test]
fn guest_neither_shares_a_host_nor_inherits_it_when_the_owner_replaces_its_object() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    let shared = annotated(ingress("a", "web", "x.test"), SHARE_HOSTS, "b");
    cluster.put(shared.clone());
    cluster.put(annotated(ingress("b", "web", "x.test"), SHARE_HOSTS, "*"));
    assert!(cluster.admits(&ingress("b", "more", "x.test")));
    assert!(!cluster.admits(&ingress("c", "more", "x.test")));
    cluster.run([delete(&shared), put(gateway("a", "x.test"))]);
    assert!(!cluster.admits(&ingress("b", "more", "x.test")));
    assert_eq!(cluster.restored().certified("x.test"), "a");
}

#[test]
fn upgrade_and_restore_keep_the_owners_of_the_previous_level() {
    let mut old = Cluster::new(Feature::HostOwners.level() - 1);
    old.put(gateway("a", "*.test"));
    old.put(ingress("c", "older", "x.test"));
    old.put(ingress("b", "newer", "x.test"));
    old.run(["b", "c"].map(|namespace| put(ingress(namespace, "peer", "y.test"))));
    old.put(ingress("b", "guest", "shared.test"));
    old.put(ingress("a", "unshared", "shared.test"));
    old.put(annotated(ingress("a", "owner", "shared.test"), SHARE_HOSTS, "b"));
    let mut upgraded = Cluster(old.0.clone());
    assert!(upgraded.execute(Body::RaiseLevel(proto::state::v1::RaiseLevel {
        level: Feature::HostOwners.level()
    })));
    for cluster in [old.restored(), upgraded.restored(), upgraded, old] {
        let certified = ["x.test", "y.test", "z.test", "shared.test"].map(|host| cluster.certified(host));
        assert_eq!(certified, ["c", "bc", "a", "ab"]);
        assert!(cluster.admits(&ingress("c", "more", "x.test")));
        assert!(cluster.admits(&ingress("b", "newer", "x.test")));
    }
}

#[test]
fn wildcard_of_a_top_level_domain_does_not_lock_other_namespaces_out() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(gateway("a", ""));
    cluster.put_route("b", &["*.com", "*.test", "*.b.com"], "True");
    cluster.put(ingress("b", "all", "*.com"));
    assert!(!cluster.admits(&ingress("c", "web", "w.b.com")));
    for host in ["c.com", "w.c.com", "c.test"] {
        assert!(cluster.admits(&ingress("c", "web", host)), "{host}");
        cluster.put(ingress("c", "web", host));
        assert_eq!(cluster.certified(host), "c");
        assert!(!cluster.admits(&ingress("b", "web", host)), "{host}");
    }
}

#[test]
fn routes_of_two_namespaces_share_only_the_hostname_of_their_listener() {
    for (listener, is_shared) in [("", false), ("*.x.test", false), ("w.x.test", true)] {
        let mut cluster = Cluster::new(Feature::HostOwners.level());
        cluster.put(gateway("a", listener));
        cluster.put(custom("httproutes", "c", json!({ "hostnames": ["w.x.test"] })));
        assert!(cluster.admits(&route("b", &["w.x.test"])));
        cluster.put_route("b", &["w.x.test"], "True");
        assert!(cluster.admits(&route("c", &["v.x.test"])));
        assert_eq!(cluster.admits(&route("c", &["*.x.test"])), !listener.is_empty());
        let second = route("c", &["w.x.test"]);
        assert_eq!(cluster.admits(&second), is_shared, "{listener}");
        cluster.put_route("c", &["w.x.test"], "True");
        assert!(cluster.admits(&second));
        let owners = HostOwners::new(&cluster.0);
        assert_eq!(owners.unshared_host(&second).is_none(), is_shared);
        assert_eq!(owners.unshared_host(&route("b", &[])), None);
        assert_eq!(
            owners.uninvited_guest(&route("b", &[])),
            (!is_shared).then(|| ("c".to_owned(), "w.x.test".to_owned()))
        );
    }
}

#[test]
fn restriction_is_reported_if_an_older_ingress_has_its_path() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    for (name, host, is_shadowed) in [
        ("old", "x.test", false),
        ("new", "x.test", true),
        ("other", "y.test", false),
    ] {
        let guarded = annotated(
            ingress("a", name, host),
            "nginx.ingress.kubernetes.io/allowlist-source-range",
            "10.0.0.0/8",
        );
        cluster.put(annotated(guarded.clone(), "kubernetes.io/ingress.class", "nginx"));
        let stored = cluster.0.get(&object::key(&guarded)).unwrap();
        assert_eq!(
            cluster
                .0
                .shadowed_restriction(&HostOwners::new(&cluster.0), object::of(&stored).unwrap())
                .is_some(),
            is_shadowed,
            "{name}"
        );
    }
}

#[test]
fn www_redirect_owns_its_host_unless_another_namespace_names_it() {
    let redirecting = |host| {
        annotated(
            ingress("a", host, host),
            "nginx.ingress.kubernetes.io/from-to-www-redirect",
            "true",
        )
    };
    let mut old = Cluster::new(Feature::HostOwners.level() - 1);
    old.run(["www.x.test", "www.y.test"].map(|host| put(redirecting(host))));
    old.put(ingress("b", "web", "y.test"));
    let mut cluster = old.restored();
    cluster.put(redirecting("z.test"));
    assert_eq!(
        ["x.test", "y.test", "www.z.test"].map(|host| cluster.certified(host)),
        ["a", "b", "a"]
    );
    assert!(!cluster.admits(&ingress("b", "more", "x.test")));
}

#[test]
fn route_does_not_carry_the_host_of_one_parent_to_another() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(gateway("a", "x.test"));
    let parents = ["a", "b"].map(|namespace| json!({ "namespace": namespace, "name": "web" }));
    let both = custom(
        "httproutes",
        "c",
        json!({ "hostnames": ["x.test"], "parentRefs": parents }),
    );
    for (listener, is_admitted) in [("y.test", true), ("", false)] {
        cluster.put(gateway("b", listener));
        assert_eq!(cluster.admits(&both), is_admitted);
    }
}

#[test]
fn only_the_first_of_two_simultaneous_routes_gets_a_new_host() {
    let selector = |operator: &str| json!({ "from": "Selector", "selector": { "matchExpressions": [{ "key": "team", "operator": operator }] } });
    for (allowed, is_reserved) in [
        (None, true),
        (Some(json!({ "from": "All" })), true),
        (Some(selector("DoesNotExist")), true),
        (Some(selector("Exists")), false),
        (Some(json!({ "from": "Same" })), false),
    ] {
        let mut cluster = Cluster::new(Feature::HostOwners.level());
        if let Some(allowed) = &allowed {
            let listener = json!({ "hostname": "*.x.test", "allowedRoutes": { "namespaces": allowed } });
            cluster.put(custom(
                "gateways",
                "a",
                json!({ "gatewayClassName": "web", "listeners": [listener] }),
            ));
        }
        let second = route("c", &["w.x.test"]);
        assert!(cluster.admits(&second));
        let Body::Transaction(mut write) = transaction([put(second.clone())]) else {
            unreachable!()
        };
        write.hosts_revision = cluster.0.hosts_revision([&second].into_iter());
        cluster.put(route("b", &["w.x.test"]));
        assert_eq!(cluster.admits(&second), !is_reserved, "{allowed:?}");
        assert_eq!(
            cluster.execute(Body::Transaction(write)),
            !is_reserved,
            "{allowed:?}"
        );
        assert!(cluster.admits(&gateway("a", "*.x.test")));
    }
}

#[test]
fn route_with_a_later_claim_needs_consent_for_another_parent() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(ingress("c", "web", "x.test"));
    cluster.run(["a", "b"].map(|namespace| put(gateway(namespace, ""))));
    cluster.put_route("a", &["x.test"], "True");
    let spec = json!({ "hostnames": ["x.test"], "parentRefs": [{ "namespace": "b", "name": "web" }] });
    assert!(!cluster.admits(&custom("httproutes", "a", spec)));
}

#[test]
fn operator_does_not_bring_a_foreign_host_into_a_namespace() {
    let admits = |cluster: &Cluster, new: &Object| {
        HostOwners::new(&cluster.0)
            .conflict_unless(None, new, &|_| true)
            .is_none()
    };
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(gateway("a", ""));
    cluster.put(ingress("c", "web", "x.test"));
    let path = "/.well-known/acme-challenge/token";
    let mut owned = ingress("b", "owned", "x.test");
    assert!(admits(&cluster, &owned));
    object::meta_mut(&mut owned)
        .owner_references
        .push(Default::default());
    let solver = json!({
        "hostnames": ["x.test"],
        "parentRefs": [{ "namespace": "a", "name": "web" }],
        "rules": [{ "matches": [{ "path": { "value": path } }] }],
    });
    let written = [
        owned,
        ingress_with_path("b", "solver", "x.test", path),
        custom("httproutes", "b", solver),
    ];
    assert!(!written.iter().any(|it| admits(&cluster, it)));
    cluster.put(ingress("b", "web", "x.test"));
    assert!(written.iter().all(|it| admits(&cluster, it)));
}

#[test]
fn namespaces_that_shared_a_host_before_the_upgrade_can_recreate_their_rules() {
    for first in ["x.test", "*.test", ""] {
        let host = first.replace('*', "x");
        let shared = [
            ingress("a", "web", first),
            ingress_with_path("b", "web", &host, "/b"),
        ];
        let mut old = Cluster::new(Feature::HostOwners.level() - 1);
        shared.iter().for_each(|it| old.put(it.clone()));
        let mut cluster = old.restored();
        for object in shared.iter().rev().chain(&shared) {
            cluster.run([delete(object)]);
            cluster.0 = State::decode(cluster.0.encode()).unwrap();
            assert!(cluster.admits(object), "{first}");
            cluster.put(object.clone());
        }
        let more = ingress_with_path("b", "more", &host, "/more");
        assert!(cluster.admits(&more));
        let refusal = HostOwners::new(&cluster.0)
            .conflict(None, &ingress("c", "web", &host))
            .unwrap();
        assert!(refusal.message.ends_with(&format!("{SHARE_HOSTS}=c")));
        // The permission neither reserves the host, nor applies to a later owner.
        cluster.run(shared.iter().map(delete));
        assert!(cluster.admits(&ingress("c", "web", &host)));
        cluster.put(ingress("c", "web", &host));
        assert!(!cluster.admits(&more));
        assert_eq!(invariant::check(&cluster.0), Ok(()));
    }
}

#[test]
fn older_ingress_of_a_guest_does_not_replace_the_path_of_the_owner() {
    let mut cluster = Cluster::new(Feature::HostOwners.level());
    cluster.put(ingress("b", "web", "y.test"));
    cluster.put(annotated(ingress("a", "web", "x.test"), SHARE_HOSTS, "b"));
    assert!(!cluster.admits(&ingress("b", "web", "x.test")));
    assert!(cluster.admits(&ingress_with_path("b", "web", "x.test", "/b")));
}

/// A namespace, a pattern, and whether that is a wildcard for any number of labels.
type Claim = (&'static str, &'static str, bool);

fn matches((_, pattern, is_deep): &Claim, host: &str) -> bool {
    let labels = pattern
        .strip_prefix('*')
        .and_then(|domain| host.strip_suffix(domain));
    *pattern == host || labels.is_some_and(|labels| *is_deep || !labels.contains('.'))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// The model is a queue of claims. Tenants are admitted against a state that is up to three steps old; administrators are not checked.
    #[test]
    fn earliest_claim_owns_a_host_and_tenants_never_overlap(
        are_tenants: bool,
        steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..PATTERNS.len(), 0..4_usize, 0..8), 40),
    ) {
        let mut cluster = Cluster::new(Feature::HostOwners.level());
        let (mut objects, mut queue, mut past) = (BTreeMap::new(), Vec::<Claim>::new(), Vec::new());
        let overlap = |one: &Claim, other: &Claim| one.0 != other.0 && HOSTS.iter().any(|it| matches(one, it) && matches(other, it));
        for (namespace, slot, pattern, lag, action) in steps {
            let (namespace, pattern) = (NAMESPACES[namespace], PATTERNS[pattern]);
            let claim = (namespace, pattern, slot == 0 && pattern.starts_with('*'));
            let object = if slot == 0 { gateway(namespace, pattern) } else { ingress(namespace, &format!("i{slot}"), pattern) };
            past.push(Cluster(cluster.0.clone()));
            let seen = &past[past.len().saturating_sub(1 + lag)];
            let Body::Transaction(mut write) = transaction([put(object.clone())]) else { unreachable!() };
            if are_tenants {
                write.hosts_revision = seen.0.hosts_revision([&object].into_iter());
                prop_assert_eq!(cluster.admits(&object), !queue.iter().any(|other| overlap(&claim, other)));
            }
            match action {
                0 | 1 => cluster.run(objects.remove(&(namespace, slot)).map(|_| delete(&object))),
                2 => {
                    write.dry_run = true;
                    cluster.execute(Body::Transaction(write));
                    cluster.0 = State::decode(cluster.0.encode()).unwrap();
                }
                _ if (!are_tenants || seen.admits(&object)) && cluster.execute(Body::Transaction(write.clone())) => {
                    objects.insert((namespace, slot), claim);
                    prop_assert!(!are_tenants || !queue.iter().any(|other| overlap(&claim, other)));
                    queue.push(claim);
                }
                _ => prop_assert!(are_tenants),
            }
            queue.retain(|claim| objects.values().any(|held| held == claim));
            for host in HOSTS {
                let owner = queue.iter().find(|claim| matches(claim, host));
                prop_assert_eq!(cluster.certified(host), owner.map_or("abc", |claim| claim.0), "{}", host);
            }
        }
        prop_assert_eq!(invariant::check(&cluster.0), Ok(()));
    }
}
