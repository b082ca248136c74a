//! Service accounts, default roles and authorization.

use model::{Kind, object};
use proto::state::v1::Apply;
use proto::state::v1::operation::Operation as Op;
use proto::v1::object::Object as Any;
use proto::v1::{
    AggregationRule, ClusterRole, ClusterRoleBinding, Deployment, LabelSelector, Namespace, Object,
    ObjectMeta, PolicyRule, ReplicaSet, Role, RoleBinding, RoleRef, ServiceAccount, Subject,
};
use reconcile::NodeLiveness;
use state::rbac::{self, Access, EscalationError, Grant, RbacUser};
use state::{SCHEMA_LEVEL, State, schema_level};

use crate::support::*;

fn split_list(words: &str) -> Vec<String> {
    words.split(',').map(|word| word.trim().to_owned()).collect()
}

/// Parses `GROUPS RESOURCES VERBS`, each a comma-separated list. `v1` stands for the core group.
fn rule(text: &str) -> PolicyRule {
    let mut words = text.split(' ');
    let mut next = || split_list(words.next().unwrap());
    let groups = next();
    PolicyRule {
        api_groups: groups
            .into_iter()
            .map(|group| if group == "v1" { String::new() } else { group })
            .collect(),
        resources: next(),
        verbs: next(),
        ..Default::default()
    }
}

fn named(name: &str, uid_of: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        uid: uid(uid_of),
        ..Default::default()
    })
}

fn cluster_role(name: &str, rules: &[&str]) -> Object {
    object::from(ClusterRole {
        metadata: named(name, &format!("cluster-role-{name}")),
        rules: rules.iter().map(|text| rule(text)).collect(),
        ..Default::default()
    })
}

fn role(name: &str, rules: &[&str]) -> Object {
    object::from(Role {
        metadata: Some(ObjectMeta {
            namespace: "default".to_owned(),
            ..named(name, &format!("role-{name}")).unwrap()
        }),
        rules: rules.iter().map(|text| rule(text)).collect(),
        ..Default::default()
    })
}

fn role_ref(kind: &str, name: &str) -> Option<RoleRef> {
    Some(RoleRef {
        kind: kind.to_owned(),
        name: name.to_owned(),
        ..Default::default()
    })
}

fn subject(kind: &str, name: &str) -> Subject {
    Subject {
        kind: kind.to_owned(),
        name: name.to_owned(),
        namespace: if kind == "ServiceAccount" { "default" } else { "" }.to_owned(),
        ..Default::default()
    }
}

fn role_binding(name: &str, role: (&str, &str), who: Subject) -> Object {
    object::from(RoleBinding {
        metadata: Some(ObjectMeta {
            namespace: "default".to_owned(),
            ..named(name, &format!("binding-{name}")).unwrap()
        }),
        role_ref: role_ref(role.0, role.1),
        subjects: vec![who],
        ..Default::default()
    })
}

fn cluster_role_binding(name: &str, role: &str, who: Subject) -> Object {
    object::from(ClusterRoleBinding {
        metadata: named(name, &format!("cluster-binding-{name}")),
        role_ref: role_ref("ClusterRole", role),
        subjects: vec![who],
        ..Default::default()
    })
}

fn user(name: &str, groups: &[&str]) -> RbacUser {
    let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
    RbacUser::authenticated(name, &groups)
}

/// Parses `VERB RESOURCE[/SUBRESOURCE] NAMESPACE [NAME]`; `-` stands for no namespace.
fn access(text: &str) -> Access {
    let words: Vec<&str> = text.split(' ').collect();
    let (resource, part) = match words[1].split_once('/') {
        Some((resource, part)) => (resource, Some(part)),
        None => (words[1], None),
    };
    let namespace = words[2].trim_start_matches('-');
    let name = words.get(3).copied().unwrap_or_default();
    let access = Access::for_object(words[0], Kind::parse(resource).unwrap(), namespace, name);
    match part {
        Some(part) => access.subresource(part),
        None => access,
    }
}

fn is_allowed(state: &State, who: &RbacUser, text: &str) -> bool {
    rbac::authorize(state, who, &access(text)).is_some()
}

/// Runs the reconcilers until they produce no step.
fn reconcile_until_idle(state: &mut State) {
    for _ in 0..20 {
        let commands = full_reconcile(state, 1_000, &NodeLiveness::default());
        if commands.is_empty() {
            state::invariant::check(state).unwrap();
            return;
        }
        for command in commands {
            state.apply(&command);
        }
    }
    panic!("the reconcilers never converge");
}

#[test]
fn rules_match_as_in_kubernetes() {
    let mut state = cluster();
    let mut only_one = rule("v1 secrets get,delete");
    only_one.resource_names = vec!["db".to_owned()];
    let mut one_secret = role("one-secret", &[]);
    if let Some(proto::v1::object::Object::Role(role)) = &mut one_secret.object {
        role.rules.push(only_one);
    }
    run(
        &mut state,
        1,
        vec![
            put(cluster_role("reader", &["v1 pods,pods/log get,list"])),
            put(cluster_role("scaler", &["* */scale update"])),
            put(one_secret),
            put(role("all", &["* * *"])),
            put(cluster_role_binding(
                "reader",
                "reader",
                subject("Group", "readers"),
            )),
            put(cluster_role_binding("scaler", "scaler", subject("User", "ann"))),
            put(role_binding(
                "one",
                ("Role", "one-secret"),
                subject("User", "ann"),
            )),
            put(role_binding(
                "bob",
                ("ClusterRole", "reader"),
                subject("User", "bob"),
            )),
            put(role_binding(
                "sa",
                ("Role", "all"),
                subject("ServiceAccount", "robot"),
            )),
            put(role_binding("gone", ("Role", "missing"), subject("User", "eve"))),
        ],
    );
    let (ann, bob, eve) = (user("ann", &[]), user("bob", &[]), user("eve", &[]));
    let reader = user("rita", &["readers"]);
    let robot = user("system:serviceaccount:default:robot", &[]);
    for (who, text, expected) in [
        // A ClusterRoleBinding applies in each namespace and across all of them.
        (&reader, "get pods shop web", true),
        (&reader, "list pods -", true),
        (&reader, "get pods/log shop web", true),
        (&reader, "create pods/exec shop web", false),
        (&reader, "watch pods shop", false),
        (&reader, "get secrets shop db", false),
        (&reader, "get deployments shop web", false),
        // A RoleBinding limits a ClusterRole to its namespace.
        (&bob, "list pods default", true),
        (&bob, "list pods shop", false),
        (&bob, "list pods -", false),
        // A subresource wildcard does not cover the resource itself.
        (&ann, "update deployments/scale default web", true),
        (&ann, "update deployments default web", false),
        // A rule with `resourceNames` covers only those objects.
        (&ann, "get secrets default db", true),
        (&ann, "get secrets default other", false),
        (&ann, "list secrets default", false),
        (&ann, "get secrets shop db", false),
        // A service account does not match a user of the same name.
        (&robot, "delete deployments default web", true),
        (&robot, "delete deployments shop web", false),
        (&user("robot", &[]), "delete deployments default web", false),
        // A RoleBinding covers its own Namespace object and no other.
        (&robot, "get namespaces - default", true),
        (&robot, "get namespaces - shop", false),
        (&robot, "create namespaces - default", false),
        (&robot, "list namespaces -", false),
        (&bob, "get namespaces - default", false),
        (
            &user("system:serviceaccount:shop:robot", &[]),
            "get pods default",
            false,
        ),
        // A binding to a missing role grants nothing.
        (&eve, "get pods default web", false),
        (&user("x", &["bulkhead:admins"]), "delete nodes - n1", true),
    ] {
        assert_eq!(is_allowed(&state, who, text), expected, "{} {text}", who.name);
    }
    let grant = rbac::authorize(&state, &bob, &access("list pods default")).unwrap();
    let expected = Grant::UserBinding {
        binding: "RoleBinding default/bob".to_owned(),
        role: "ClusterRole reader".to_owned(),
    };
    assert_eq!(grant, expected);
}

#[test]
fn user_cannot_grant_permissions_they_lack() {
    let mut state = cluster();
    run(
        &mut state,
        1,
        vec![
            put(cluster_role(
                "dev",
                &["v1 pods,pods/log get,list", "apps * *", "* */status get"],
            )),
            put(role_binding(
                "dev",
                ("ClusterRole", "dev"),
                subject("User", "dev"),
            )),
        ],
    );
    let dev = user("dev", &[]);
    let holds = |namespace: &str, rules: &[&str]| {
        let rules: Vec<PolicyRule> = rules.iter().map(|text| rule(text)).collect();
        rbac::check_escalation(&state, &dev, namespace, &rules)
    };
    assert_eq!(holds("default", &["v1 pods get", "apps deployments *"]), Ok(()));
    // Several rules can cover one together.
    assert_eq!(holds("default", &["v1,apps pods get"]), Ok(()));
    assert_eq!(holds("default", &["v1 nodes/status get"]), Ok(()));
    for (namespace, wanted, missing) in [
        ("default", "v1 pods *", "* pods"),
        ("default", "v1 secrets get", "get secrets"),
        ("default", "* deployments get", "get deployments.*"),
        ("default", "v1 pods/exec get", "get pods/exec"),
        ("shop", "v1 pods get", "get pods"),
        ("", "v1 pods get", "get pods"),
    ] {
        let expected = Err(EscalationError::MissingPermission(missing.to_owned()));
        assert_eq!(holds(namespace, &[wanted]), expected, "{wanted} in `{namespace}`");
    }
    let admin = user("root", &["bulkhead:admins"]);
    assert_eq!(
        rbac::check_escalation(&state, &admin, "", &[rule("* * *")]),
        Ok(())
    );

    // A rule for all names covers a rule for one name.
    let mut one = rule("v1 pods get");
    one.resource_names = vec!["web".to_owned()];
    assert_eq!(rbac::check_escalation(&state, &dev, "default", &[one]), Ok(()));
}

#[test]
fn role_with_too_many_permissions_is_rejected() {
    let state = cluster();
    let many = |count: usize| (0..count).map(|number| number.to_string()).collect::<Vec<_>>();
    let huge = PolicyRule {
        verbs: many(101),
        api_groups: many(10),
        resources: many(10),
        ..Default::default()
    };
    assert_eq!(
        rbac::check_escalation(&state, &user("x", &[]), "", &[huge]),
        Err(EscalationError::TooMany)
    );
}

#[test]
fn default_service_accounts_and_roles_are_created() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(namespace("shop"))]);
    reconcile_until_idle(&mut state);
    let account = |state: &State, namespace: &str| {
        state.get(&object::make_key(Kind::ServiceAccount, namespace, "default"))
    };
    let first = account(&state, "shop").unwrap();
    assert!(account(&state, "default").is_some());
    for name in ["cluster-admin", "admin", "edit", "view"] {
        assert!(
            state
                .get(&object::make_key(Kind::ClusterRole, "", name))
                .is_some(),
            "{name}"
        );
    }
    let binding = object::make_key(Kind::ClusterRoleBinding, "", "cluster-admin");
    assert!(state.get(&binding).is_some());

    // A deleted default account is recreated with a new uid.
    let key = object::key(&first);
    let gone = proto::state::v1::operation::Operation::Delete(proto::state::v1::DeleteOp {
        key: Some(key),
        ..Default::default()
    });
    run(&mut state, 2, vec![gone]);
    reconcile_until_idle(&mut state);
    let second = account(&state, "shop").unwrap();
    assert_ne!(object::meta(&first).uid, object::meta(&second).uid);

    // It is not recreated in a terminating namespace, which would then never become empty.
    run(&mut state, 3, vec![delete("Namespace", "shop")]);
    reconcile_until_idle(&mut state);
    assert!(state.get(&key_of_namespace("shop")).is_none());
}

fn key_of_namespace(name: &str) -> proto::state::v1::Key {
    object::make_key(Kind::Namespace, "", name)
}

#[test]
fn default_role_is_repaired_unless_autoupdate_is_off() {
    let mut state = cluster();
    reconcile_until_idle(&mut state);
    let key = object::make_key(Kind::ClusterRole, "", "view");
    let read = |state: &State| object::into::<ClusterRole>(state.get(&key).unwrap()).unwrap();
    let whole = read(&state);
    let mut less = whole.clone();
    less.rules.truncate(1);
    less.rules.push(rule("v1 nodes get"));
    run(&mut state, 1, vec![put(object::from(less.clone()))]);
    reconcile_until_idle(&mut state);
    let completed = read(&state);
    assert!(whole.rules.iter().all(|rule| completed.rules.contains(rule)));
    assert!(completed.rules.contains(&rule("v1 nodes get")));

    let annotations = &mut less.metadata.as_mut().unwrap().annotations;
    annotations.insert(rbac::defaults::AUTOUPDATE.to_owned(), "false".to_owned());
    run(&mut state, 2, vec![put(object::from(less))]);
    reconcile_until_idle(&mut state);
    assert_eq!(read(&state).rules.len(), 2);
}

#[test]
fn view_cannot_read_secrets_and_edit_cannot_bind_roles() {
    let mut state = cluster();
    reconcile_until_idle(&mut state);
    run(
        &mut state,
        1,
        vec![
            put(role_binding("v", ("ClusterRole", "view"), subject("User", "v"))),
            put(role_binding("e", ("ClusterRole", "edit"), subject("User", "e"))),
            put(role_binding("a", ("ClusterRole", "admin"), subject("User", "a"))),
        ],
    );
    let (view, edit, admin) = (user("v", &[]), user("e", &[]), user("a", &[]));
    assert!(is_allowed(&state, &view, "get pods/log default web"));
    assert!(!is_allowed(&state, &view, "get secrets default db"));
    assert!(!is_allowed(&state, &view, "create pods/exec default web"));
    assert!(is_allowed(&state, &edit, "create pods/exec default web"));
    assert!(is_allowed(&state, &edit, "update secrets default db"));
    assert!(!is_allowed(&state, &edit, "create rolebindings default"));
    assert!(is_allowed(&state, &admin, "create rolebindings default"));
    assert!(!is_allowed(&state, &admin, "create clusterrolebindings -"));
    assert!(!is_allowed(&state, &admin, "list nodes -"));
    // A namespace's admin can grant `admin`, but not `cluster-admin`.
    let rules = |name: &str| {
        let role = role_ref("ClusterRole", name).unwrap();
        rbac::resolve_role_rules(&state, "default", &role)
            .unwrap()
            .to_vec()
    };
    assert_eq!(
        rbac::check_escalation(&state, &admin, "default", &rules("admin")),
        Ok(())
    );
    assert!(rbac::check_escalation(&state, &admin, "default", &rules("cluster-admin")).is_err());
    assert!(rbac::check_escalation(&state, &edit, "default", &rules("admin")).is_err());
}

#[test]
fn pod_needs_its_service_account() {
    let mut state = cluster();
    let named = |account: &str| {
        let mut pod = pod("web");
        pod.spec.as_mut().unwrap().service_account_name = account.to_owned();
        put(object::from(pod))
    };
    let account = put(object::from(ServiceAccount {
        metadata: Some(meta("robot")),
        ..Default::default()
    }));
    let Op::Put(robot) = named("robot") else {
        unreachable!("it is put");
    };
    let object = robot.object;
    let apply = Op::Apply(Box::new(Apply {
        said: object.clone(),
        object,
        manager: "ctl".to_owned(),
    }));
    for operation in [named("robot"), apply] {
        let outcome = state.apply(&transaction(1, vec![operation]));
        let (reason, message) = expect_rejection(&outcome);
        assert_eq!(reason, "Forbidden");
        assert!(
            message.contains("service account robot does not exist"),
            "{message}"
        );
    }
    // Within a transaction the order does not matter. The default account is always accepted.
    run(&mut state, 2, vec![named("robot"), account]);
    assert_eq!(get_pod(&state, "web").spec.unwrap().service_account_name, "robot");
    run(&mut state, 3, vec![delete("ServiceAccount", "robot")]);
    // An existing pod is not checked again.
    run(&mut state, 4, vec![named("robot")]);
    run(&mut state, 5, vec![put(object::from(pod("other")))]);
    assert_eq!(
        get_pod(&state, "other").spec.unwrap().service_account_name,
        "default"
    );
}

#[test]
fn explicit_default_account_does_not_change_a_pod() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(object::from(pod("web")))]);
    let there = get_pod(&state, "web");
    let before = state.revision();
    run(&mut state, 2, vec![put(object::from(there))]);
    assert_eq!(state.revision(), before);
}

#[test]
fn deployment_reports_a_missing_account_and_recovers() {
    let mut state = cluster();
    let mut web = deployment("web", 2, "web:1");
    let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.spec.as_mut().unwrap().service_account_name = "robot".to_owned();
    run(&mut state, 1, vec![put(object::from(web))]);
    reconcile_until_idle(&mut state);
    let set = |state: &State| -> ReplicaSet {
        let set = state.list(Kind::ReplicaSet, None, None).next().unwrap();
        object::into(set).unwrap()
    };
    assert_eq!(state.count(Kind::Pod), 0);
    let conditions = set(&state).status.unwrap().conditions;
    assert_eq!(conditions[0].r#type, "ReplicaFailure");
    assert!(
        conditions[0].message.contains("robot"),
        "{}",
        conditions[0].message
    );
    let messages = |state: &State| -> Vec<String> {
        let web: Deployment = object::into(get(state, "Deployment", "web")).unwrap();
        let conditions = web.status.unwrap().conditions.into_iter();
        conditions.skip(2).map(|condition| condition.message).collect()
    };
    assert_eq!(messages(&state), [conditions[0].message.as_str()]);

    let account = ServiceAccount {
        metadata: Some(meta("robot")),
        ..Default::default()
    };
    run(&mut state, 2, vec![put(object::from(account))]);
    reconcile_until_idle(&mut state);
    assert_eq!(state.count(Kind::Pod), 2);
    assert_eq!(set(&state).status.unwrap().conditions, []);
    assert!(messages(&state).is_empty());
}

#[test]
fn namespace_deletion_removes_accounts_and_roles() {
    let mut state = cluster();
    let there = object::from(Namespace {
        metadata: named("shop", "shop"),
        ..Default::default()
    });
    run(&mut state, 1, vec![put(there)]);
    let mut shop_role = role("r", &["v1 pods get"]);
    object::meta_mut(&mut shop_role).namespace = "shop".to_owned();
    run(&mut state, 2, vec![put(shop_role)]);
    reconcile_until_idle(&mut state);
    run(&mut state, 3, vec![delete("Namespace", "shop")]);
    reconcile_until_idle(&mut state);
    assert_eq!(state.list(Kind::Role, Some("shop"), None).count(), 0);
    assert!(state.get(&key_of_namespace("shop")).is_none());
}

/// Builds a ClusterRole with this label.
fn labelled(name: &str, label: &str, rules: &[&str]) -> Object {
    let mut role = cluster_role(name, rules);
    let labels = &mut object::meta_mut(&mut role).labels;
    labels.insert(label.to_owned(), "true".to_owned());
    role
}

fn rules_in(state: &State, name: &str) -> Vec<PolicyRule> {
    let role = role_ref("ClusterRole", name).unwrap();
    rbac::resolve_role_rules(state, "", &role).unwrap().to_vec()
}

#[test]
fn aggregated_role_gets_only_the_selected_rules() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let selector = LabelSelector {
        match_labels: [("to-watch".to_owned(), "true".to_owned())].into(),
        ..Default::default()
    };
    let mut all = cluster_role("all", &["v1 secrets *"]);
    let Some(Any::ClusterRole(role)) = &mut all.object else {
        unreachable!("it is one");
    };
    role.aggregation_rule = Some(AggregationRule {
        cluster_role_selectors: vec![selector],
    });
    assert_eq!(
        schema_level::for_command(&transaction(0, vec![put(all.clone())])),
        6
    );
    let pods = labelled("pods", "to-watch", &["v1 pods get", "v1 nodes get"]);
    run(&mut state, 1, vec![put(pods), put(all)]);
    assert_eq!(
        rules_in(&state, "all"),
        [rule("v1 pods get"), rule("v1 nodes get")]
    );

    let jobs = labelled("jobs", "to-watch", &["batch jobs get", "v1 pods get"]);
    run(
        &mut state,
        2,
        vec![put(jobs), put(cluster_role("other", &["* * *"]))],
    );
    reconcile_until_idle(&mut state);
    let three = [rule("batch jobs get"), rule("v1 pods get"), rule("v1 nodes get")];
    assert_eq!(rules_in(&state, "all"), three);
    run(&mut state, 3, vec![delete("ClusterRole", "pods")]);
    reconcile_until_idle(&mut state);
    assert_eq!(rules_in(&state, "all").len(), 2);
}

#[test]
fn upgrade_to_aggregated_roles_keeps_user_rules() {
    let mut state = cluster();
    reconcile_until_idle(&mut state);
    let read = |state: &State, name: &str| -> ClusterRole {
        object::into(state.get(&object::make_key(Kind::ClusterRole, "", name)).unwrap()).unwrap()
    };
    let mut edit = read(&state, "edit");
    assert!(edit.aggregation_rule.is_none());
    edit.rules.push(rule("v1 nodes get"));
    run(&mut state, 1, vec![put(object::from(edit.clone()))]);
    raise_level(&mut state, SCHEMA_LEVEL);
    reconcile_until_idle(&mut state);
    let whole = read(&state, "edit");
    assert!(whole.aggregation_rule.is_some());
    assert!(edit.rules.iter().all(|rule| whole.rules.contains(rule)));
    assert!(rules_in(&state, "admin").contains(&rule("v1 nodes get")));
    assert!(!rules_in(&state, "view").contains(&rule("v1 nodes get")));

    // Rules aggregated into `view` also reach `edit` and `admin`.
    let label = "rbac.authorization.k8s.io/aggregate-to-view";
    run(
        &mut state,
        2,
        vec![put(labelled("jobs", label, &["batch jobs get"]))],
    );
    reconcile_until_idle(&mut state);
    for name in ["view", "edit", "admin"] {
        assert!(rules_in(&state, name).contains(&rule("batch jobs get")), "{name}");
    }

    // A new cluster gets the same roles.
    let mut new = cluster();
    raise_level(&mut new, SCHEMA_LEVEL);
    reconcile_until_idle(&mut new);
    let sorted = |state: &State, name: &str| {
        let mut rules: Vec<String> = rules_in(state, name)
            .iter()
            .map(|rule| format!("{rule:?}"))
            .collect();
        rules.sort();
        rules
    };
    run(&mut state, 3, vec![delete("ClusterRole", "jobs")]);
    reconcile_until_idle(&mut state);
    assert_eq!(sorted(&new, "view"), sorted(&state, "view"));
    assert_eq!(sorted(&new, "edit").len() + 1, sorted(&state, "edit").len());

    // The reconciler converges even if the source role has lost its label.
    let mut part = object::from(read(&state, "system:aggregate-to-edit"));
    object::meta_mut(&mut part).labels.clear();
    run(&mut state, 4, vec![put(part), put(object::from(edit))]);
    reconcile_until_idle(&mut state);
}
