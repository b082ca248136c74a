//! The configurations of `ctl` and kubectl on the workstation.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use client::config::Config;
use serde_json::{Value, json};

use crate::Contexts;
use crate::facts::{ClusterFacts, ContextState};

pub(super) fn contexts_in(directory: &Path) -> Contexts {
    Contexts {
        config: directory.join("config.yaml"),
        kubeconfigs: vec![directory.join("kubeconfig")],
        user: "me".to_owned(),
        to_kubeconfig: |context| {
            Ok(json!({
                "clusters": [{ "name": context.name, "cluster": { "server": "s", "certificate-authority-data": context.ca } }],
                "users": [{ "name": context.name, "user": { "client-key-data": context.key } }],
                "contexts": [{ "name": context.name }],
            }))
        },
    }
}

fn certificate(expiry_year: i32) -> String {
    let mut parameters = rcgen::CertificateParams::default();
    parameters.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
    parameters
        .self_signed(&rcgen::KeyPair::generate().unwrap())
        .unwrap()
        .pem()
}

fn cluster() -> ClusterFacts {
    ClusterFacts {
        ca: certificate(3000),
        ..ClusterFacts::default()
    }
}

fn issue(cluster: &ClusterFacts, expiry_year: i32, key: &str) -> String {
    json!({ "contexts": [{ "name": "me", "ca": cluster.ca, "cert": certificate(expiry_year), "key": key }] })
        .to_string()
}

#[test]
fn other_contexts_and_the_current_one_are_preserved() {
    let home = tempfile::tempdir().unwrap();
    let (contexts, cluster, target) = (contexts_in(home.path()), cluster(), home.path().join("linked"));
    fs::write(&contexts.config, "contexts: [{name: old}]").unwrap();
    let user = json!({ "name": "old", "user": { "exec": { "args": ["012", "no", "1e3"], "env": null } } });
    fs::write(
        &target,
        json!({ "current-context": "old", "clusters": null, "users": [user] }).to_string(),
    )
    .unwrap();
    symlink(&target, &contexts.kubeconfigs[0]).unwrap();
    contexts.write("prod", &issue(&cluster, 3000, "k")).unwrap();

    let config = Config::read(&contexts.config).unwrap();
    assert_eq!((config.current.as_str(), config.contexts.len()), ("old", 2));
    let kubeconfig: Value = serde_saphyr::from_slice(&fs::read(&target).unwrap()).unwrap();
    assert_eq!(kubeconfig["users"][0], user);
    assert_eq!(
        [&kubeconfig["current-context"], &kubeconfig["users"][1]["name"]],
        ["old", "prod"]
    );
    assert_eq!(target.metadata().unwrap().mode() & 0o777, 0o600);
}

#[test]
fn credentials_are_replaced_only_when_they_expire() {
    let home = tempfile::tempdir().unwrap();
    let (contexts, cluster) = (contexts_in(home.path()), cluster());
    for (state, year, key) in [
        (ContextState::Missing, 2000, "a"),
        (ContextState::Outdated, 3000, "b"),
        (ContextState::Current, 3000, "c"),
    ] {
        assert_eq!(
            contexts.observe("prod", Some(&cluster)).unwrap(),
            (state, Vec::new())
        );
        contexts.write("prod", &issue(&cluster, year, key)).unwrap();
    }
    assert_eq!(Config::read(&contexts.config).unwrap().contexts[0].key, "b");
}

#[test]
fn same_name_of_another_cluster_is_never_overwritten() {
    let home = tempfile::tempdir().unwrap();
    let (contexts, other) = (contexts_in(home.path()), cluster());
    contexts.write("prod", &issue(&cluster(), 3000, "a")).unwrap();
    let before = fs::read(&contexts.kubeconfigs[0]).unwrap();
    assert_eq!(
        contexts.observe("prod", Some(&other)).unwrap().0,
        ContextState::Foreign
    );
    assert!(contexts.write("prod", &issue(&other, 3000, "b")).is_err());

    fs::remove_file(&contexts.config).unwrap();
    assert!(contexts.observe("prod", Some(&other)).unwrap().1[0].contains("is not changed"));
    contexts.write("prod", &issue(&other, 3000, "b")).unwrap();
    assert_eq!(fs::read(&contexts.kubeconfigs[0]).unwrap(), before);

    fs::write(&contexts.kubeconfigs[0], "users: 1").unwrap();
    assert!(
        contexts
            .observe("prod", None)
            .unwrap_err()
            .to_string()
            .contains("not a kubeconfig")
    );
}

#[test]
fn own_server_and_login_in_the_kubeconfig_are_preserved() {
    let home = tempfile::tempdir().unwrap();
    let (contexts, cluster) = (contexts_in(home.path()), cluster());
    contexts.write("prod", &issue(&cluster, 2000, "a")).unwrap();
    let path = &contexts.kubeconfigs[0];
    let mut edited: Value = serde_saphyr::from_slice(&fs::read(path).unwrap()).unwrap();
    edited["clusters"][0]["cluster"]["server"] = "tunnel".into();
    edited["users"][0]["user"] = json!({ "token": "mine" });
    fs::write(path, edited.to_string()).unwrap();
    contexts.write("prod", &issue(&cluster, 3000, "b")).unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), edited.to_string());
}

#[test]
fn host_cannot_name_a_file_of_the_workstation() {
    let home = tempfile::tempdir().unwrap();
    let contexts = contexts_in(home.path());
    let issued = json!({ "contexts": [{ "name": "me", "ca": cluster().ca, "tokenFile": "/secret" }] });
    assert!(serde_json::from_value::<Config>(issued.clone()).is_ok());
    assert!(contexts.write("prod", &issued.to_string()).is_err());
    assert!(!contexts.config.exists());
}
