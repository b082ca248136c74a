use super::*;

/// Returns the changed objects among manifests in flow style, without their outer braces.
fn changed(level: u32, manifests: &[String]) -> Vec<String> {
    let text = format!("---\n{{{}}}", manifests.join("}\n---\n{"));
    let parsed = model::read::manifests("test.yaml", text.as_bytes()).unwrap();
    let objects: Vec<Object> = parsed.into_iter().map(|manifest| manifest.object).collect();
    find_changes(level, &objects)
        .into_iter()
        .map(|change| change.object)
        .collect()
}

#[test]
fn role_is_reported_only_if_it_gains_access_to_a_secret() {
    let role = |name: &str, rules: &[&str]| {
        let rules = Vec::from_iter(rules.iter().map(|rule| format!("{{apiGroups: [''], {rule}}}")));
        format!(
            "apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {{name: {name}}}, rules: [{}]",
            rules.join(", ")
        )
    };
    let get_one = "resources: [secrets], verbs: [get], resourceNames: [a]";
    let roles = [
        role("all", &["resources: ['*'], verbs: [list]"]),
        role("more", &[get_one, "resources: [secrets], verbs: [patch]"]),
        role(
            "same",
            &[
                get_one,
                "resources: [secrets], verbs: [patch], resourceNames: [a]",
            ],
        ),
        role("reader", &["resources: [secrets], verbs: ['*']"]),
        role("pods", &["resources: [pods], verbs: [list]"]),
    ];
    assert_eq!(changed(15, &roles), ["role/all", "role/more"]);
    assert!(changed(17, &roles).is_empty());
}

#[test]
fn ingress_is_reported_only_if_its_responses_change() {
    let ingress = |name: &str, host: &str, annotation: &str, secret: &str| {
        let tls = match secret {
            "" => String::new(),
            _ => format!("{{hosts: [{host}], secretName: {secret}}}"),
        };
        format!(
            "apiVersion: networking.k8s.io/v1, kind: Ingress, \
             metadata: {{name: {name}, annotations: {{nginx.ingress.kubernetes.io/{annotation}}}}}, \
             spec: {{ingressClassName: nginx, tls: [{tls}], rules: [{{host: {host}, http: {{paths: [\
             {{path: /a, pathType: ImplementationSpecific, backend: {{service: {{name: a, port: {{number: 80}}}}}}}}]}}}}]}}"
        )
    };
    let (harmless, ranges) = ("proxy-body-size: 1m", "allowlist-source-range: 10.0.0.0/8");
    let mut objects = vec![
        "apiVersion: v1, kind: Secret, metadata: {name: present}".to_owned(),
        ingress("certified", "a.test", harmless, "present"),
        ingress("neighbour", "a.test", harmless, ""),
        ingress("missing", "b.test", harmless, "missing"),
        ingress("opted-out", "c.test", "ssl-redirect: 'false'", "missing"),
        ingress("restricted", "d.test", ranges, ""),
        ingress("prefix", "e.test", ranges, "").replace("ImplementationSpecific", "Prefix"),
        ingress("snippet", "f.test", "server-snippet: deny all", ""),
    ];
    let expected = ["missing", "neighbour", "restricted", "snippet"].map(|name| format!("ingress/{name}"));
    assert_eq!(changed(20, &objects), expected);
    assert!(changed(21, &objects).is_empty());
    let class = "apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: nginx}, spec: {controller: example.com/a}";
    objects.push(class.to_owned());
    assert!(changed(20, &objects).is_empty());
}

#[test]
fn policy_is_reported_only_if_it_matches_a_newly_reviewed_write() {
    let policy = |name: &str, operation: &str, resource: &str| {
        format!(
            "apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {{name: {name}}}, \
             spec: {{validations: [{{expression: 'true'}}], matchConstraints: {{resourceRules: [\
             {{operations: [{operation}], apiGroups: ['*'], apiVersions: [v1], resources: [{resource}]}}]}}}}"
        )
    };
    let policies = [
        policy("a", "CREATE", "jobs"),
        policy("b", "DELETE", "jobs"),
        policy("c", "CREATE", "pods/exec"),
        policy("d", "UPDATE", "replicasets"),
        policy("e", "UPDATE", "deployments/scale"),
    ];
    assert_eq!(
        changed(20, &policies),
        ["a", "b", "d", "e"].map(|name| format!("validatingadmissionpolicy/{name}"))
    );
}

#[test]
fn only_kinds_that_the_cluster_knows_are_listed() {
    assert!(required_kinds(6).contains(&Kind::Role) && !required_kinds(6).contains(&Kind::Ingress));
    assert!(required_kinds(20).contains(&Kind::BackupRepository));
    assert!(required_kinds(state::SCHEMA_LEVEL).is_empty());
}

#[test]
fn ingress_is_reported_if_another_namespace_owns_its_host_and_does_not_share_it() {
    let objects = [("owner", 1), ("guest", 2), ("stranger", 3)].map(|(name, seconds)| {
        let text = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {{rules: [{{host: a.test}}]}}, \
             metadata: {{name: {name}, namespace: {name}, annotations: {{ingress.bulkhead.io/share-hosts-with: guest}}}}}}"
        );
        let mut ingress = model::read::manifests("test.yaml", text.as_bytes()).unwrap().remove(0).object;
        object::meta_mut(&mut ingress).creation_timestamp = Some(proto::Timestamp { seconds, nanos: 0 });
        ingress
    });
    let changes = find_changes(20, &objects).into_iter();
    assert_eq!(
        Vec::from_iter(changes.map(|change| change.object)),
        ["ingress/stranger"]
    );
}

#[test]
fn crd_is_reported_if_a_new_kind_takes_its_group_or_plural() {
    for (name, count) in [
        ("deviceclasses.resource.k8s.io", 0),
        ("things.certificates.k8s.io", 1),
        ("ipaddresses.example.com", 1),
        ("services.example.com", 0),
    ] {
        let crd = object::with_key(Kind::CustomResourceDefinition, "", name);
        assert_eq!(find_changes(20, &[crd]).len(), count, "{name}");
    }
}
