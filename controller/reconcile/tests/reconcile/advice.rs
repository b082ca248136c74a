//! Warnings for applied objects that have less effect than in Kubernetes.

use model::{default, object, read};
use proto::v1::Object;
use state::rbac::{ADMINS, Who};
use state::{SCHEMA_LEVEL, State, advice};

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

fn admin() -> Who {
    Who::authenticated("ada", &[ADMINS.to_owned()])
}

/// Applies manifests and returns their warnings, each with the index of its object.
fn told(state: &mut State, who: &Who, manifests: &[&str]) -> Vec<(usize, String)> {
    let read = read::manifests("a.yaml", manifests.join("---").as_bytes()).unwrap();
    let objects = read.into_iter().map(|manifest| {
        let mut object = manifest.object;
        default::object(&mut object);
        let uid = object::display(&object);
        object::meta_mut(&mut object).uid = uid;
        object
    });
    let objects: Vec<Object> = objects.collect();
    run(state, 1, objects.iter().cloned().map(put).collect());
    let applied: Vec<Option<&Object>> = objects.iter().map(Some).collect();
    let advice = advice::on(state, who, &applied).into_iter();
    advice
        .map(|advice| (advice.item, format!("{}: {}", advice.path, advice.message)))
        .collect()
}

#[track_caller]
fn one(told: &[(usize, String)], item: usize, parts: &[&str]) {
    let [(of, text)] = told else {
        panic!("{told:?}");
    };
    assert_eq!(*of, item, "{text}");
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn rights_that_no_token_opens_are_told_whatever_comes_first() {
    let all = [WEB, ACCOUNT, ROLE, BINDING];
    let of_web = [
        "spec.template.spec.serviceAccountName: ",
        "account default",
        "RoleBinding default/robot-reads",
        "automountServiceAccountToken: true",
    ];
    one(&told(&mut cluster(), &admin(), &all), 0, &of_web);
    // Whichever object is applied last triggers the warning.
    for last in 0..all.len() {
        let mut state = cluster();
        for (_, before) in all.iter().enumerate().filter(|(place, _)| *place != last) {
            told(&mut state, &admin(), &[before]);
        }
        let said = told(&mut state, &admin(), &[all[last]]);
        match last {
            0 => one(&said, 0, &of_web),
            _ => one(
                &said,
                0,
                &["Deployment default/web", "automountServiceAccountToken: true"],
            ),
        }
    }
}

#[test]
fn whatever_makes_pods_is_looked_at() {
    let job = "
kind: Job
apiVersion: batch/v1
metadata: {name: once}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
";
    let said = told(&mut cluster(), &admin(), &[job, ACCOUNT, ROLE, BINDING]);
    one(
        &said,
        0,
        &["spec.template.spec.serviceAccountName: ", "account default"],
    );
}

#[test]
fn manifests_are_looked_at_without_a_cluster_too() {
    let text = [WEB, ACCOUNT, BINDING, ROLE].join("---");
    let objects = read::manifests("a.yaml", text.as_bytes()).unwrap().into_iter();
    let mut objects: Vec<Object> = objects.map(|manifest| manifest.object).collect();
    objects.iter_mut().for_each(default::object);
    let advice = advice::among(&objects);
    assert_eq!((advice.len(), advice[0].item), (1, 0), "{advice:?}");
    // Without a cluster, a missing role may still exist there.
    assert_eq!(advice::among(&objects[..3]), []);
}

#[test]
fn whoever_says_if_there_is_a_token_hears_nothing() {
    for word in ["true", "false"] {
        let says = format!("metadata: {{name: default}}\nautomountServiceAccountToken: {word}\n");
        let account = ACCOUNT.replace("metadata: {name: default}\n", &says);
        assert_eq!(
            told(&mut cluster(), &admin(), &[WEB, &account, ROLE, BINDING]),
            []
        );
        let pod = format!("spec: {{automountServiceAccountToken: {word}, service");
        let web = WEB.replace("spec: {service", &pod);
        assert_eq!(
            told(&mut cluster(), &admin(), &[&web, ACCOUNT, ROLE, BINDING]),
            []
        );
    }
    assert_eq!(told(&mut cluster(), &admin(), &[WEB, ACCOUNT]), []);
}

#[test]
fn a_pod_that_names_an_account_of_its_own_has_its_token_and_hears_nothing() {
    let named = |text: &str| text.replace("name: default", "name: robot");
    let web = WEB.replace("AccountName: default", "AccountName: robot");
    let all = [web, named(ACCOUNT), ROLE.to_owned(), named(BINDING)];
    let all = all.each_ref().map(String::as_str);
    let mut state = cluster();
    one(&told(&mut state, &admin(), &all), 0, &["account robot"]); // below the schema level of tokens for named accounts
    let mut state = cluster();
    raise(&mut state, SCHEMA_LEVEL);
    assert_eq!(told(&mut state, &admin(), &all), []);
    let mut spec = pod_spec("web:1", &[]);
    for (account, gets_one) in [("robot", true), ("absent", true), ("default", false), ("", false)] {
        account.clone_into(&mut spec.service_account_name);
        assert_eq!(state.gives_token("default", &spec), gets_one, "{account}");
    }
}

#[test]
fn the_rights_of_all_accounts_of_a_namespace_are_those_of_the_silent_pod_too() {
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
    let said = told(&mut cluster(), &admin(), &[ROLE, &group, pod]);
    one(&said, 2, &["spec.serviceAccountName: ", "account default"]);
    let everybody = group.replace("system:serviceaccounts:default", "system:authenticated");
    assert_eq!(told(&mut cluster(), &admin(), &[ROLE, &everybody, pod]), []);
}

#[test]
fn nobody_is_told_of_workloads_that_they_may_not_see() {
    let mut state = cluster();
    told(&mut state, &admin(), &[WEB, ACCOUNT, ROLE]);
    let stranger = Who::authenticated("eve", &[]);
    assert_eq!(told(&mut state, &stranger, &[BINDING]), []);
}

#[test]
fn roles_that_are_not_there_and_rules_without_effect_are_told() {
    let missing = BINDING.replace(
        "kind: Role, name: reader",
        "kind: ClusterRole, name: \"system:auth-delegator\"",
    );
    let said = told(&mut cluster(), &admin(), &[&missing]);
    one(
        &said,
        0,
        &["roleRef.name: there is no ClusterRole system:auth-delegator"],
    );
    let rules = "[{apiGroups: [\"\"], resources: [pods, pods/log, podtemplates], verbs: [get]}, \
        {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}, \
        {apiGroups: [apps], resources: [deployments/scale], verbs: [get]}, \
        {apiGroups: [\"*\"], resources: [\"*\"], verbs: [\"*\"]}]";
    let role = ROLE.replace("[{apiGroups: [\"\"], resources: [pods], verbs: [get]}]", rules);
    let said = told(&mut cluster(), &admin(), &[&role]);
    one(&said, 0, &["rules: grants nothing for podtemplates: "]);
}

#[test]
fn whoever_names_a_priority_class_that_is_missing_is_told() {
    let class = |policy: &str| {
        format!(
            "kind: PriorityClass\napiVersion: scheduling.k8s.io/v1\nmetadata: {{name: high}}\nvalue: 1000\n\
             preemptionPolicy: {policy}\n"
        )
    };
    let web = WEB.replace("serviceAccountName: default", "priorityClassName: high");
    let path = "spec.template.spec.priorityClassName: ";
    let said = told(&mut cluster(), &admin(), &[&class("PreemptLowerPriority"), &web]);
    assert_eq!(said, []);
    assert_eq!(told(&mut cluster(), &admin(), &[&class("Never"), &web]), []);
    let said = told(&mut cluster(), &admin(), &[&web]);
    one(&said, 0, &[path, "there is no priority class high"]);
}

#[test]
fn who_shares_files_by_accident_or_fences_what_cannot_move_is_told() {
    let said = |mode: &str, class: &str, change: &dyn Fn(String) -> String| {
        let mut state = cluster();
        raise(&mut state, SCHEMA_LEVEL);
        settle(&mut state);
        let claim = format!(
            "\n{{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {{name: files}}, spec: {{accessModes: [{mode}], \
             storageClassName: {class}, resources: {{requests: {{storage: 1Gi}}}}}}}}\n"
        );
        let volumes = "volumes: [{name: data, persistentVolumeClaim: {claimName: files}}]";
        let web = change(WEB.replace("serviceAccountName: default", volumes));
        told(&mut state, &admin(), &[&claim, &web])
    };
    let recreated = |web: String| web.replace("  template:", "  strategy: {type: Recreate}\n  template:");
    let shared = said("ReadWriteOnce", "local", &|web| web);
    one(&shared, 1, &["pvc/files", "strategy: {type: Recreate}"]);
    assert_eq!(said("ReadWriteOnce", "local", &recreated), []);
    assert_eq!(said("ReadWriteMany", "local", &|web| web), []);
    one(
        &said("ReadWriteOnce", "fast", &recreated),
        0,
        &["`ctl create storageclass fast`"],
    );
    let fenced = |web| {
        let asked = "metadata: {annotations: {bulkhead.io/at-most-once: 'true'}, labels:";
        recreated(web).replace("metadata: {labels:", asked)
    };
    one(
        &said("ReadWriteOnce", "local", &fenced),
        1,
        &["at-most-once", "remove it"],
    );
}
