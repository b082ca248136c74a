//! While the schema level is held, an upgraded cluster can return to the release without a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use rpc::v1::ListRequest;
use rpc::v1::api_client::ApiClient;
use tests::cluster::run;
use tests::{Access, Cluster, SetOnDrop, leaks, machine, patient, wait_for};

use super::interface::migrations::{exec, wait_for_newest_level};
use super::node_state::{APPLICATION, assert_serves, fetch_through_ingress};
use super::{
    Ctl, MINUTE, agent_level, assert_restarts_with_seccomp, pids_by_pod, released_binaries,
    wait_for_healthy_members,
};

/// The schema level of the first release to which a cluster can return.
pub(super) const FIRST_LEVEL: u32 = 20;
const CONTROLLERS: [&str; 3] = ["controller-1", "controller-2", "controller-3"];
const NODES: [&str; 2] = ["node-1", "node-2"];

/// Requests a page from the other node through DNS and a Service, and logs one line for each request.
const PROBER: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: prober}
spec:
  terminationGracePeriodSeconds: 0
  nodeSelector: {kubernetes.io/hostname: node-2}
  containers:
  - name: main
    image: hello:1
    command: [sh, -c, 'while sleep 0.1; do wget -q -O - http://store.default.svc.cluster.local/ || echo failed; done']
";

/// A workload that the current programs create, with a volume, a token and a copy of its configuration.
const LATE_WORKLOAD: &str = "\
apiVersion: v1
kind: ConfigMap
metadata: {name: late}
data: {word: first}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: late, annotations: {bulkhead.io/config-rollout: 'true'}}
spec:
  selector: {matchLabels: {app: late}}
  template:
    metadata: {labels: {app: late, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      automountServiceAccountToken: true
      securityContext: {runAsUser: 1000, fsGroup: 2000}
      containers:
      - name: main
        image: hello:1
        command: [sleep, '3600']
        env: [{name: WORD, valueFrom: {configMapKeyRef: {name: late, key: word}}}]
        volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}, {name: memory, mountPath: /memory}]
      volumes: [{name: config, configMap: {name: late}}, {name: memory, emptyDir: {medium: Memory}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
";

/// An object that needs a schema level above that of the last release.
const TOO_NEW_OBJECT: &str = "\
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: newest}
addressType: IPv6
endpoints: [{addresses: ['2001:db8::1']}]
";

/// Holds the schema level on one controller.
pub(super) fn hold(cluster: &Cluster, controller: &str) {
    fs::write(data_file(cluster, controller, "hold-schema-level"), "").expect("a data directory");
}

/// Removes the hold of one controller.
pub(super) fn release(cluster: &Cluster, controller: &str) {
    fs::remove_file(data_file(cluster, controller, "hold-schema-level")).expect("a hold");
}

/// Replaces an agent with one of another schema level, and waits until that agent has reported its status.
pub(super) fn replace_agent(cluster: &Cluster, node: &str, programs: &Path) {
    let before = agent_level(cluster, node);
    cluster.upgrade(node, programs);
    wait_for("the status of the replaced agent", MINUTE, || {
        (agent_level(cluster, node) != before).then_some(())
    });
}

fn data_file(cluster: &Cluster, controller: &str, name: &str) -> PathBuf {
    let [_, data, _] = leaks::directories(&cluster.name);
    format!("{data}/{controller}/data/{name}").into()
}

#[test]
fn held_upgrade_rolls_back_without_losing_a_write_or_a_container() {
    let test = "held_upgrade_rolls_back_without_losing_a_write_or_a_container";
    let Some(released) = released_binaries(test) else {
        return;
    };
    let (current, cluster) = (machine::binaries(), Cluster::up_from(&released, 3, 2, &[]));
    if agent_level(&cluster, "node-1") < u64::from(FIRST_LEVEL) {
        machine::skip(test, "a cluster cannot return to this release");
        return;
    }
    let [old, new] = [&released, &current].map(|programs| Ctl {
        cluster: &cluster,
        programs,
    });
    cluster.import_hello();
    old.apply(APPLICATION);
    cluster.wait_all_ready("kept=yes", 2, MINUTE);
    exec(old, "store", "echo stored > /data/index.html");
    assert_serves(&cluster);
    old.apply(PROBER);
    cluster.wait_ready("prober");
    let mut pids = pids_by_pod(&cluster);

    hold(&cluster, "controller-2");
    let stop = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let _end = SetOnDrop(&stop);
        let load = scope.spawn(|| write_and_request(old, &stop));
        replace_controllers(new);
        replace_agents(new);
        new.apply(LATE_WORKLOAD);
        exec(new, "late", "echo late > /data/word");
        cluster.wait_all_ready("kept=yes", 3, MINUTE);
        pids.extend(pids_by_pod(&cluster).remove_entry("late-0"));
        // The release will load a snapshot of the current program on this member, and replay the whole log on the other two.
        crash_and_write_snapshot(new, "controller-2");
        assert_level_is_held(new);
        replace_agents(old);
        replace_controllers(old);
        stop.store(true, Ordering::Relaxed);
        load.join().expect("no failed request")
    });
    assert_every_member_has(&cluster, &written);
    assert_undisturbed(&cluster, &pids);

    // The release restarts and replaces a pod that the current programs created.
    assert_restarts_with_seccomp(&cluster, "late-0", pids["late-0"][0]);
    old.ok(&["patch", "configmap/late", "-p", r#"{"data": {"word": "second"}}"#]);
    assert_eq!(
        exec(old, "late", "test $WORD = second && cat /data/word"),
        "late\n"
    );
    pids.extend(pids_by_pod(&cluster).remove_entry("late-0"));

    replace_controllers(new);
    replace_agents(new);
    assert_level_is_held(new);
    release(&cluster, "controller-2");
    wait_for_newest_level(&cluster);
    new.apply(TOO_NEW_OBJECT);
    assert_release_refuses_to_run(old, new);
    assert_every_member_has(&cluster, &written);
    assert_undisturbed(&cluster, &pids);
}

/// Creates ConfigMaps and sends requests to the Ingress until `stop`. Returns the acknowledged ConfigMaps.
fn write_and_request(ctl: Ctl, stop: &AtomicBool) -> BTreeSet<String> {
    let mut written = BTreeSet::new();
    for number in (0_u32..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let name = format!("written-{number}");
        if ctl.run(&["create", "configmap", &name]).code == 0 {
            written.insert(name);
        }
        for address in ["10.89.0.11", "10.89.0.12"] {
            let response = fetch_through_ingress(address);
            assert_eq!(response.stdout, "stored\n", "{address}: {response:?}");
        }
    }
    written
}

fn replace_controllers(ctl: Ctl) {
    for controller in CONTROLLERS {
        ctl.cluster.upgrade(controller, ctl.programs);
        wait_for_healthy_members(ctl);
    }
}

fn replace_agents(ctl: Ctl) {
    for node in NODES {
        replace_agent(ctl.cluster, node, ctl.programs);
    }
}

fn crash_and_write_snapshot(ctl: Ctl, controller: &str) {
    let snapshot = data_file(ctl.cluster, controller, "snapshots/snapshot");
    assert!(!snapshot.exists());
    ctl.cluster.kill(controller);
    let started = ctl.cluster.bring_up_with(&[("BULKHEAD_SNAPSHOT_ENTRIES", "50")]);
    assert_eq!(started.code, 0, "{started:?}");
    wait_for("a snapshot", MINUTE, || snapshot.exists().then_some(()));
    wait_for_healthy_members(ctl);
}

#[track_caller]
fn assert_level_is_held(new: Ctl) {
    wait_for("the note about the hold", MINUTE, || {
        let note = new.run(&["cluster", "members"]).stderr;
        note.contains("is held by controller-2; to finalize")
            .then_some(())
    });
    let refused = new.try_apply(TOO_NEW_OBJECT);
    assert!(refused.stderr.contains("hold the level"), "{refused:?}");
    let refused = new.run(&["cluster", "remove", "controller-2"]);
    assert!(refused.stderr.contains("would finalize"), "{refused:?}");
}

/// Asserts that all members have the written ConfigMaps, with the same revisions.
#[track_caller]
fn assert_every_member_has(cluster: &Cluster, written: &BTreeSet<String>) {
    assert!(!written.is_empty());
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("a runtime");
    let list = async |member| {
        let mut api = ApiClient::new(Access::for_admin(cluster).channel(member).expect("a channel"));
        let request = ListRequest {
            kind: "ConfigMap".to_owned(),
            ..ListRequest::default()
        };
        Some(api.list(request).await.ok()?.into_inner().items)
    };
    let [first, others @ ..] = [0, 1, 2].map(|member| {
        let items = wait_for("a member's ConfigMaps", MINUTE, || runtime.block_on(list(member)));
        BTreeMap::from_iter(
            items
                .into_iter()
                .map(|item| (model::object::meta(&item).name.clone(), item)),
        )
    });
    for name in written {
        assert!(first.contains_key(name), "{name} is lost");
        for other in &others {
            assert_eq!(other.get(name), first.get(name), "{name}");
        }
    }
}

#[track_caller]
fn assert_undisturbed(cluster: &Cluster, pids: &BTreeMap<String, Vec<i32>>) {
    assert_serves(cluster);
    cluster.wait_all_ready("kept=yes", pids.len(), MINUTE);
    // httpd forks for each request, so a container may have additional processes.
    let now = pids_by_pod(cluster);
    for (pod, before) in pids {
        assert!(before.iter().any(|pid| now[pod].contains(pid)), "{pod} restarted");
    }
    let log = cluster.ctl_ok(&["logs", "prober"]);
    assert_eq!(BTreeSet::from_iter(log.lines()), BTreeSet::from(["stored"]));
}

/// Asserts that the released controller names the cause and exits, and that the current one then starts on the same data.
fn assert_release_refuses_to_run(old: Ctl, new: Ctl) {
    let (cluster, controller) = (old.cluster, "controller-3");
    let process = cluster.process(controller);
    cluster.stop(controller);
    let arguments = process.command.iter().skip_while(|word| *word != "run");
    let refused = run(Command::new("timeout")
        .arg(patient(MINUTE).as_secs().to_string())
        .arg(old.programs.join("bulkhead-controller"))
        .args(arguments));
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.stderr.contains("install the newer one"), "{refused:?}");
    cluster.bring_up();
    wait_for_healthy_members(new);
}
