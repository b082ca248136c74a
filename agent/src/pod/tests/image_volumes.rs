//! Tests image volumes from inside a container. Needs root and the real runtime.

use std::sync::Arc;

use agent_image::{RootfsDefaults, Store};
use proto::v1::PodStatus;

use super::pod_with_spec;
use crate::pod::image_volume_digests;
use crate::pod::lifecycle::tests::{TestNode, delete, exec_output, is_ready, run_in_netns, wait_for_status};

/// Imports `data:1`, whose only file belongs to user 7. Returns its digest.
fn import(store: &Store, text: &str) -> String {
    let spool = store.spool().unwrap();
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_uid(7);
    header.set_gid(8);
    header.set_mtime(0);
    let mut archive = tar::Builder::new(&spool.file);
    archive
        .append_data(&mut header, "dir/file", text.as_bytes())
        .unwrap();
    archive.finish().unwrap();
    store
        .import(&spool.file, Some("data:1"), &RootfsDefaults { cmd: Vec::new() })
        .unwrap();
    store.resolve("data:1").unwrap().unwrap().digest
}

fn waits_for_image(status: &PodStatus) -> bool {
    let states = status
        .container_statuses
        .iter()
        .flat_map(|container| &container.state);
    let mut waiting = states.flat_map(|state| &state.waiting);
    waiting.any(|it| it.reason == "ErrImageNeverPull" && it.message.contains("data:1"))
}

#[test]
fn image_volume_is_read_only_and_keeps_its_content_across_restarts() {
    for (host_users, idmapped_mounts) in [(false, true), (false, false), (true, true)] {
        run_in_netns("image volume", move |program| async move {
            let mut fixture = TestNode::new(program).await;
            Arc::get_mut(&mut fixture.node).unwrap().idmapped_mounts = idmapped_mounts;
            let wanted = pod_with_spec(&format!(
                "hostUsers: {host_users}, volumes: [{{name: v, image: {{reference: 'data:1', pullPolicy: Never}}}}],
                 containers: [{{name: main, image: 'hello:1', command: [sh, -c, 'until [ -e /exit ]; do sleep 0.1; done'],
                   volumeMounts: [{{name: v, mountPath: /all}}, {{name: v, mountPath: /part, subPath: dir}}]}}]"
            ));
            let (sender, handle) = fixture.start(&wanted);
            wait_for_status(&handle, "a missing image", waits_for_image).await;
            let digest = import(&fixture.node.images, "first");
            wait_for_status(&handle, "ready", is_ready).await;
            let script = "cat /all/dir/file /part/file; busybox stat -c ' %u:%g' /part/file; echo >/all/new || echo refused";
            let expected = "firstfirst 7:8\nrefused";
            assert_eq!(exec_output(&handle, &["sh", "-c", script]).await, expected);

            drop(sender);
            handle.join().await;
            import(&fixture.node.images, "second");
            assert_eq!(
                image_volume_digests(&fixture.node.settings.pods_dir()).unwrap(),
                [digest]
            );
            let (sender, handle) = fixture.start(&wanted);
            wait_for_status(&handle, "adopted", is_ready).await;
            exec_output(&handle, &["sh", "-c", "echo >/exit"]).await;
            wait_for_status(&handle, "restarted", |it| {
                is_ready(it) && it.container_statuses[0].restart_count == 1
            })
            .await;
            assert_eq!(exec_output(&handle, &["sh", "-c", script]).await, expected);
            delete(&sender, handle).await;
            fixture.assert_clean();
        });
    }
}
