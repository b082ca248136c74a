//! Warnings for applied objects that have less effect than in Kubernetes.

use model::object;
use proto::v1::Object;
use state::rbac::{ADMINS, RbacUser};
use state::{SCHEMA_LEVEL, State, warnings};
use testkit_state::parse_all;

use crate::support::*;

const WEB: &str = "
kind: Deployment
apiVersion: apps/v1
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {serviceAccountName: default, containers: [{name: c, image: i}]}
";
const ACCOUNT: &str = "
kind: ServiceAccount
apiVersion: v1
metadata: {name: default}
";
const ROLE: &str = "
kind: Role
apiVersion: rbac.authorization.k8s.io/v1
metadata: {name: reader}
rules: [{apiGroups: [\"\"], resources: [pods], verbs: [get]}]
";
const BINDING: &str = "
kind: RoleBinding
apiVersion: rbac.authorization.k8s.io/v1
metadata: {name: robot-reads}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
";

fn admin() -> RbacUser {
    RbacUser::authenticated("ada", &[ADMINS.to_owned()])
}

/// Applies manifests and returns their warnings, each with the index of its object.
fn apply_and_warn(state: &mut State, who: &RbacUser, manifests: &[&str]) -> Vec<(usize, String)> {
    let objects = parse_all(&manifests.join("---")).into_iter().map(|mut object| {
        let uid = object::display(&object);
        object::meta_mut(&mut object).uid = uid;
        object
    });
    let objects: Vec<Object> = objects.collect();
    run(state, 1, objects.iter().cloned().map(put).collect());
    let applied: Vec<Option<&Object>> = objects.iter().map(Some).collect();
    let advice = warnings::for_applied(state, who, &applied).into_iter();
    advice
        .map(|advice| (advice.item, format!("{}: {}", advice.path, advice.message)))
        .collect()
}

#[track_caller]
fn assert_one_warning(warnings: &[(usize, String)], item: usize, parts: &[&str]) {
    let [(of, text)] = warnings else {
        panic!("{warnings:?}");
    };
    assert_eq!(*of, item, "{text}");
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn missing_token_warning_appears_in_any_apply_order() {
    let all = [WEB, ACCOUNT, ROLE, BINDING];
    let of_web = [
        "spec.template.spec.serviceAccountName: ",
        "account default",
        "RoleBinding default/robot-reads",
        "automountServiceAccountToken: true",
    ];
    assert_one_warning(&apply_and_warn(&mut cluster(), &admin(), &all), 0, &of_web);
    // Whichever object is applied last triggers the warning.
    for last in 0..all.len() {
        let mut state = cluster();
        for (_, before) in all.iter().enumerate().filter(|(place, _)| *place != last) {
            apply_and_warn(&mut state, &admin(), &[before]);
        }
        let warnings = apply_and_warn(&mut state, &admin(), &[all[last]]);
        match last {
            0 => assert_one_warning(&warnings, 0, &of_web),
            _ => assert_one_warning(
                &warnings,
                0,
                &["Deployment default/web", "automountServiceAccountToken: true"],
            ),
        }
    }
}

#[test]
fn jobs_get_the_missing_token_warning() {
    let job = "
kind: Job
apiVersion: batch/v1
metadata: {name: once}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
";
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[job, ACCOUNT, ROLE, BINDING]);
    assert_one_warning(
        &warnings,
        0,
        &["spec.template.spec.serviceAccountName: ", "account default"],
    );
}

#[test]
fn manifests_get_warnings_without_a_cluster() {
    // A binding that names the account itself would give its pods a token.
    let group = BINDING.replace(
        "{kind: ServiceAccount, name: default, namespace: default}",
        "{kind: Group, name: \"system:serviceaccounts:default\"}",
    );
    let text = [WEB, ACCOUNT, &group, ROLE].join("---");
    let objects = parse_all(&text);
    let advice = warnings::for_manifests(&objects);
    assert_eq!((advice.len(), advice[0].item), (1, 0), "{advice:?}");
    // Without a cluster, a missing role may still exist there.
    assert_eq!(warnings::for_manifests(&objects[..3]), []);
}

#[test]
fn explicit_automount_suppresses_the_warning() {
    for word in ["true", "false"] {
        let says = format!("metadata: {{name: default}}\nautomountServiceAccountToken: {word}\n");
        let account = ACCOUNT.replace("metadata: {name: default}\n", &says);
        assert_eq!(
            apply_and_warn(&mut cluster(), &admin(), &[WEB, &account, ROLE, BINDING]),
            []
        );
        let pod = format!("spec: {{automountServiceAccountToken: {word}, service");
        let web = WEB.replace("spec: {service", &pod);
        assert_eq!(
            apply_and_warn(&mut cluster(), &admin(), &[&web, ACCOUNT, ROLE, BINDING]),
            []
        );
    }
    assert_eq!(apply_and_warn(&mut cluster(), &admin(), &[WEB, ACCOUNT]), []);
}

#[test]
fn named_service_account_gets_a_token_and_no_warning() {
    let named = |text: &str| text.replace("name: default", "name: robot");
    let web = WEB.replace("AccountName: default", "AccountName: robot");
    let all = [web, named(ACCOUNT), ROLE.to_owned(), named(BINDING)];
    let all = all.each_ref().map(String::as_str);
    let mut state = cluster();
    assert_one_warning(&apply_and_warn(&mut state, &admin(), &all), 0, &["account robot"]); // below the schema level of tokens for named accounts
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_eq!(apply_and_warn(&mut state, &admin(), &all), []);
    let mut spec = pod_spec("web:1", &[]);
    for (account, gets_one) in [("robot", true), ("absent", true), ("default", false), ("", false)] {
        account.clone_into(&mut spec.service_account_name);
        assert_eq!(state.mounts_token("default", &spec), gets_one, "{account}");
    }
}

#[test]
fn binding_for_the_default_account_affects_only_new_pods() {
    let pod = |name: &str| {
        format!(
            "\nkind: Pod\napiVersion: v1\nmetadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: i}}]}}\n"
        )
    };
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_eq!(apply_and_warn(&mut state, &admin(), &[ROLE, &pod("early")]), []);
    let warnings = apply_and_warn(&mut state, &admin(), &[BINDING, WEB, &pod("late")]);
    assert_one_warning(
        &warnings,
        0,
        &["subjects: only new pods", "such as default/early"],
    );
    assert!(!warnings[0].1.contains("late"), "{warnings:?}");
}

#[test]
fn group_binding_triggers_the_missing_token_warning() {
    let group = BINDING.replace(
        "{kind: ServiceAccount, name: default, namespace: default}",
        "{kind: Group, name: \"system:serviceaccounts:default\"}",
    );
    let pod = "
kind: Pod
apiVersion: v1
metadata: {name: alone}
spec: {containers: [{name: c, image: i}]}
";
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[ROLE, &group, pod]);
    assert_one_warning(&warnings, 2, &["spec.serviceAccountName: ", "account default"]);
    let everybody = group.replace("system:serviceaccounts:default", "system:authenticated");
    assert_eq!(
        apply_and_warn(&mut cluster(), &admin(), &[ROLE, &everybody, pod]),
        []
    );
}

#[test]
fn warnings_omit_workloads_the_user_cannot_read() {
    let mut state = cluster();
    apply_and_warn(&mut state, &admin(), &[WEB, ACCOUNT, ROLE]);
    let stranger = RbacUser::authenticated("eve", &[]);
    assert_eq!(apply_and_warn(&mut state, &stranger, &[BINDING]), []);
}

#[test]
fn missing_roles_and_unknown_resources_get_warnings() {
    let missing = BINDING.replace(
        "kind: Role, name: reader",
        "kind: ClusterRole, name: \"system:auth-delegator\"",
    );
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[&missing]);
    assert_one_warning(
        &warnings,
        0,
        &["roleRef.name: there is no ClusterRole system:auth-delegator"],
    );
    let rules = "[{apiGroups: [\"\"], resources: [pods, pods/log, configmap], verbs: [get]}, \
        {apiGroups: [example.com], resources: [widgets], verbs: [get]}, \
        {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}, \
        {apiGroups: [apps], resources: [deployments/scale], verbs: [get]}, \
        {apiGroups: [\"*\"], resources: [\"*\"], verbs: [\"*\"]}]";
    let role = ROLE.replace("[{apiGroups: [\"\"], resources: [pods], verbs: [get]}]", rules);
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[&role]);
    assert_one_warning(&warnings, 0, &["rules: grants nothing for configmap: "]);
}

#[test]
fn missing_priority_class_gets_a_warning() {
    let class = |policy: &str| {
        format!(
            "kind: PriorityClass\napiVersion: scheduling.k8s.io/v1\nmetadata: {{name: high}}\nvalue: 1000\n\
             preemptionPolicy: {policy}\n"
        )
    };
    let web = WEB.replace("serviceAccountName: default", "priorityClassName: high");
    let path = "spec.template.spec.priorityClassName: ";
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[&class("PreemptLowerPriority"), &web]);
    assert_eq!(warnings, []);
    assert_eq!(
        apply_and_warn(&mut cluster(), &admin(), &[&class("Never"), &web]),
        []
    );
    let warnings = apply_and_warn(&mut cluster(), &admin(), &[&web]);
    assert_one_warning(&warnings, 0, &[path, "there is no priority class high"]);
}

#[test]
fn shared_claims_and_needless_fences_get_warnings() {
    let warnings = |mode: &str, class: &str, change: &dyn Fn(String) -> String| {
        let mut state = cluster();
        raise_level(&mut state, SCHEMA_LEVEL);
        reconcile_until_idle(&mut state);
        let claim = format!(
            "\n{{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {{name: files}}, spec: {{accessModes: [{mode}], \
             storageClassName: {class}, resources: {{requests: {{storage: 1Gi}}}}}}}}\n"
        );
        let volumes = "volumes: [{name: data, persistentVolumeClaim: {claimName: files}}]";
        let web = change(WEB.replace("serviceAccountName: default", volumes));
        apply_and_warn(&mut state, &admin(), &[&claim, &web])
    };
    let recreated = |web: String| web.replace("  template:", "  strategy: {type: Recreate}\n  template:");
    let shared = warnings("ReadWriteOnce", "local", &|web| web);
    assert_one_warning(&shared, 1, &["pvc/files", "strategy: {type: Recreate}"]);
    assert_eq!(warnings("ReadWriteOnce", "local", &recreated), []);
    assert_eq!(warnings("ReadWriteMany", "local", &|web| web), []);
    assert_one_warning(
        &warnings("ReadWriteOnce", "fast", &recreated),
        0,
        &["`ctl create storageclass fast`"],
    );
    let fenced = |web| {
        let asked = "metadata: {annotations: {bulkhead.io/at-most-once: 'true'}, labels:";
        recreated(web).replace("metadata: {labels:", asked)
    };
    assert_one_warning(
        &warnings("ReadWriteOnce", "local", &fenced),
        1,
        &["at-most-once", "remove it"],
    );
}
