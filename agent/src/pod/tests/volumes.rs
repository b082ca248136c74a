//! Tests the setup and the refresh of volumes from inside a container. Needs root and the real runtime.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use proto::v1::{ConfigMap, Pod, PodStatus};
use tokio::sync::watch;

use crate::configs::Configs;
use crate::ledger::Slot;
use crate::pod::files::{self, Owner, Paths};
use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, settings_map, wait_for_exec_output,
    wait_for_status,
};
use crate::pod::token::{self, Tokens};
use crate::pod::volume::PodVolumes;
use crate::pod::{DesiredPod, PodHandle};

/// The fields of a container that exits on SIGTERM.
const CONTAINER: &str = "image: 'hello:1', imagePullPolicy: Never, command: [sh, -c, 'trap exit TERM; : >/tmp/up; sleep 1000 & wait']";

/// Builds a pod from YAML fragments of its spec and of its container `main`.
fn pod_with(spec: &str, container: &str) -> Pod {
    let text = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: web}}, spec: {{terminationGracePeriodSeconds: 0, \
         containers: [{{name: main, {CONTAINER}, {container}}}], {spec}}}}}"
    );
    let mut object = model::read::manifests("pod.yaml", text.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    model::default::apply_defaults(&mut object);
    Pod {
        spec: model::object::into::<Pod>(object).unwrap().spec,
        ..pod("")
    }
}

async fn sh(handle: &PodHandle, script: &str) -> String {
    exec_output(handle, &["sh", "-c", script]).await
}

async fn stop_container(handle: &PodHandle) {
    sh(handle, "until [ -e /tmp/up ]; do sleep 0.01; done; kill 1").await;
    wait_for_status(handle, "the container's exit", |status| {
        !is_ready(status) || has_restarted(status)
    })
    .await;
}

fn has_restarted(status: &PodStatus) -> bool {
    is_ready(status) && status.container_statuses[0].restart_count == 1
}

fn set_config_maps(sender: &watch::Sender<DesiredPod>, first: ConfigMap, second: ConfigMap) {
    let maps = [
        ("default/first".to_owned(), first),
        ("default/second".to_owned(), second),
    ];
    sender.send_modify(|desired| desired.configs = Arc::new(Configs::new(maps.into())));
}

#[test]
fn failed_refresh_blocks_nothing_and_repeats_no_setup() {
    run_in_netns("failed refresh", |program| async move {
        let fixture = TestNode::new(program).await;
        let host = tempfile::tempdir().unwrap();
        let host_file = host.path().join("file");
        let wanted = pod_with(
            &format!(
                "volumes: [{{name: host, hostPath: {{path: {}, type: FileOrCreate}}}}, \
                 {{name: a, configMap: {{name: first, items: [{{key: colour, path: colour}}]}}}}, \
                 {{name: b, configMap: {{name: second}}}}]",
                host_file.display()
            ),
            "volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}]",
        );
        let colours = ["cat", "/a/colour", "/b/colour"];
        let (sender, handle) = fixture.start(&wanted);
        set_config_maps(&sender, settings_map("green"), settings_map("green"));
        wait_for_status(&handle, "ready", is_ready).await;
        sh(&handle, "echo edited >/etc/resolv.conf").await;
        std::fs::remove_file(&host_file).unwrap();

        set_config_maps(&sender, ConfigMap::default(), settings_map("red"));
        wait_for_exec_output(&handle, &colours, "greenred").await;

        // The agent restarts while the container waits for its own restart.
        stop_container(&handle).await;
        drop(sender);
        handle.join().await;
        let (sender, handle) = fixture.start(&wanted);
        set_config_maps(&sender, ConfigMap::default(), settings_map("blue"));
        wait_for_status(&handle, "the restart", has_restarted).await;
        wait_for_exec_output(&handle, &colours, "greenblue").await;
        let events = format!("{:?}", fixture.node.events.take(usize::MAX));
        assert!(events.contains("non-existent key: colour"), "{events}");

        set_config_maps(&sender, settings_map("pink"), settings_map("blue"));
        wait_for_exec_output(&handle, &colours, "pinkblue").await;
        assert_eq!(sh(&handle, "cat /etc/resolv.conf").await, "edited");
        assert!(!host_file.exists());
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn shared_memory_belongs_to_the_pod() {
    run_in_netns("shared memory", |program| async move {
        let fixture = TestNode::new(program).await;
        let init =
            "initContainers: [{name: init, image: 'hello:1', command: [sh, -c, 'echo init >/dev/shm/file']}]";
        let (sender, handle) = fixture.start(&pod_with(init, ""));
        wait_for_status(&handle, "ready", is_ready).await;
        sh(&handle, "echo main >>/dev/shm/file").await;
        stop_container(&handle).await;
        wait_for_status(&handle, "the restart", has_restarted).await;
        assert_eq!(sh(&handle, "cat /dev/shm/file").await, "init\nmain");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn container_restarts_in_an_adopted_sandbox_without_shared_memory() {
    run_in_netns("adopted sandbox", |program| async move {
        let fixture = TestNode::new(program).await;
        let wanted = pod_with("", "");
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        drop(sender);
        handle.join().await;
        // Older agents create neither the mount nor the marker.
        let paths = Paths::new(&fixture.node.settings, &wanted.metadata.as_ref().unwrap().uid);
        files::remove_sandbox_files(&paths).unwrap();
        std::fs::remove_dir(paths.shm()).unwrap();
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "the adoption", is_ready).await;
        stop_container(&handle).await;
        wait_for_status(&handle, "the restart", has_restarted).await;
        assert_eq!(sh(&handle, "echo x >/dev/shm/file; cat /dev/shm/file").await, "x");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn memory_volume_is_sticky_and_follows_the_pods_limit() {
    run_in_netns("memory volume", |program| async move {
        let fixture = TestNode::new(program).await;
        let limited = |limit: &str| {
            pod_with(
                "volumes: [{name: a, emptyDir: {medium: Memory}}, {name: b, emptyDir: {medium: Memory, sizeLimit: 56Mi}}]",
                &format!(
                    "resources: {{limits: {{memory: {limit}}}}}, \
                     volumeMounts: [{{name: a, mountPath: /a}}, {{name: b, mountPath: /b, subPath: new}}]"
                ),
            )
        };
        let mebibytes = "for path in /a /b; do echo $(($(busybox stat -fc '%b * %S >> 20' $path))); done";
        let (sender, handle) = fixture.start(&limited("48Mi"));
        wait_for_status(&handle, "ready", is_ready).await;
        assert_eq!(sh(&handle, mebibytes).await, "48\n48");
        sender
            .send_modify(|desired| Arc::make_mut(desired.pod.as_mut().unwrap()).spec = limited("64Mi").spec);
        wait_for_exec_output(&handle, &["sh", "-c", mebibytes], "64\n56").await;
        assert_eq!(sh(&handle, "busybox stat -c %a:%u /a /b").await, "1777:0\n1777:0");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn token_is_private_to_the_pods_user_and_fs_group() {
    run_in_netns("token permissions", |_| async {
        // Writes a new token for each spec in turn, and returns the permissions of the last token.
        let permissions = |specs: &[&str]| {
            let temp = tempfile::tempdir().unwrap();
            let [monitor, data, claims] = ["run", "data", "claims"].map(|name| temp.path().join(name));
            let paths = Paths {
                kubelet: agent_plugin::KubeletDir::new(data.with_file_name("kubelet")),
                uid: "u1".to_owned(),
                monitor,
                data,
                claims,
            };
            let (owner, configs) = (
                Owner {
                    root: 100_000,
                    label: None,
                },
                Configs::default(),
            );
            for spec in specs {
                let volumes =
                    "volumes: [{name: own, projected: {sources: [{serviceAccountToken: {path: token}}]}}]";
                let pod = pod_with(
                    &format!("automountServiceAccountToken: true, {volumes}, {spec}"),
                    "",
                );
                let pod = token::with_volume(Arc::new(pod));
                let tokens = Tokens {
                    files: [(token::TOKEN.to_owned(), spec.as_bytes().to_vec())].into(),
                    ..Tokens::default()
                };
                PodVolumes::new(
                    &pod,
                    pod.spec.as_ref().unwrap(),
                    &configs,
                    &paths,
                    &owner,
                    &Slot::default(),
                )
                .prepare(&Ok(Arc::new(tokens)), true)
                .unwrap();
            }
            let [projected, automounted] = ["own", token::VOLUME].map(|name| {
                let file = std::fs::metadata(paths.volume(name).join("token")).unwrap();
                (
                    file.uid() - owner.root,
                    file.gid() - owner.root,
                    file.mode() & 0o777,
                )
            });
            files::remove_all(&paths).unwrap();
            assert_eq!(projected, automounted);
            projected
        };
        let user = "securityContext: {runAsUser: 7}";
        assert_eq!(permissions(&[""]), (0, 0, 0o644));
        assert_eq!(permissions(&[user, user]), (7, 0, 0o600));
        assert_eq!(permissions(&["securityContext: {fsGroup: 8}"]), (0, 8, 0o640));
        assert_eq!(
            permissions(&["securityContext: {runAsUser: 7, fsGroup: 8}"]),
            (7, 8, 0o640)
        );
        let mixed =
            format!("{user}, initContainers: [{{name: init, image: i, securityContext: {{runAsUser: 9}}}}]");
        assert_eq!(permissions(&[&mixed]), (0, 0, 0o644));
        assert_eq!(permissions(&["", user]), (0, 0, 0o644), "an older agent's token");
    });
}

#[test]
fn pod_waits_only_for_the_volumes_that_it_mounts() {
    run_in_netns("unused volumes", |program| async move {
        let fixture = TestNode::new(program).await;
        let (sender, handle) = fixture.start(&pod_with(
            "volumes: [{name: tls, secret: {secretName: absent}}, {name: host, hostPath: {path: /absent, type: Socket}}, \
             {name: a, configMap: {name: first, items: [{key: colour, path: colour}]}}]",
            "volumeMounts: [{name: a, mountPath: /a}]",
        ));
        set_config_maps(&sender, ConfigMap::default(), ConfigMap::default());
        let waits = |status: &PodStatus| format!("{status:?}").contains("non-existent key: colour");
        wait_for_status(&handle, "the missing key", waits).await;
        set_config_maps(&sender, settings_map("green"), ConfigMap::default());
        wait_for_status(&handle, "ready", is_ready).await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
