//! Tests pods whose volumes or layers cannot be idmapped, with real file systems. Needs root and the real runtime.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use nix::mount::MsFlags;
use proto::Message;
use proto::v1::volume::Source;
use proto::v1::{
    BoundVolume, Container, EnvVar, HostPathVolumeSource, PersistentVolumeClaimVolumeSource, Pod, PodSpec,
    Spelling, Volume, VolumeMount,
};

use crate::pod::PodHandle;
use crate::pod::files::{Paths, unmount_below};
use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_status,
};
use crate::pod::volume::idmap::find_unmappable;
use crate::tests::stub_node::StubNode;

/// A directory with the ordinary subdirectory `plain`, and with the mount `ramfs`, which refuses idmapping.
struct Mounts(tempfile::TempDir);

impl Mounts {
    fn new() -> Self {
        let mounts = Self(tempfile::tempdir().unwrap());
        for name in ["plain", "ramfs"] {
            fs::create_dir(mounts.path(name)).unwrap();
        }
        let (kind, place) = (Some("ramfs"), mounts.path("ramfs"));
        nix::mount::mount(kind, &place, kind, MsFlags::empty(), None::<&str>).unwrap();
        mounts
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        if let Err(error) = unmount_below(self.0.path()) {
            eprintln!("{}: {error}", self.0.path().display());
        }
    }
}

fn host_path(path: impl AsRef<Path>) -> Source {
    Source::HostPath(HostPathVolumeSource {
        path: path.as_ref().display().to_string(),
        r#type: String::new(),
    })
}

fn static_claim(path: &Path) -> Source {
    Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
        claim_name: "db".into(),
        volume: Some(BoundVolume {
            uid: "6d2e1f60-0000-4000-9000-000000000001".into(),
            path: path.display().to_string(),
            ..BoundVolume::default()
        }),
        ..Default::default()
    })
}

fn spec(pod: &mut Pod) -> &mut PodSpec {
    pod.spec.as_mut().unwrap()
}

/// Adds a volume, and returns its mount at `/NAME`.
fn add_volume<'a>(pod: &'a mut Pod, name: &str, source: Source) -> &'a mut VolumeMount {
    spec(pod).volumes.push(Volume {
        name: name.into(),
        source: Some(source),
    });
    let mounts = &mut spec(pod).containers[0].volume_mounts;
    mounts.push(VolumeMount {
        name: name.into(),
        mount_path: format!("/{name}"),
        ..VolumeMount::default()
    });
    mounts.last_mut().unwrap()
}

/// Returns the host's id for the container's root user.
async fn host_uid(handle: &PodHandle) -> u32 {
    let map = exec_output(handle, &["cat", "/proc/self/uid_map"]).await;
    map.split_whitespace().nth(1).unwrap().parse().unwrap()
}

async fn wait_for_message(handle: &PodHandle, text: &str) {
    wait_for_status(handle, text, |status| format!("{status:?}").contains(text)).await;
}

#[test]
fn only_volumes_that_need_a_refused_mapping_need_host_users() {
    let (mounts, stub) = (Mounts::new(), StubNode::new());
    let paths = Paths::new(&stub.node.settings, "u1");
    let below = |name| host_path(mounts.path(name));
    for (source, sub_path, read_only, needs_host_users) in [
        (below("plain"), "", false, false),
        (below("ramfs"), "", false, true),
        (below("ramfs"), "", true, true),
        (below(""), "", false, true), // because of its submounts
        (below(""), "plain", false, false),
        (below(""), "missing", false, false),
        (below(""), "ramfs/missing", false, true),
        (host_path("/sys"), "", true, false),
        (host_path("/sys"), "", false, true),
        (host_path("/proc/cpuinfo"), "", true, false),
        (host_path("/proc/self/environ"), "", true, true), // only its owner may read it
        (host_path("/dev"), "", true, false),
        (host_path("/dev"), "", false, true),
        (host_path("/dev/null"), "", false, false),
        (static_claim(&mounts.path("plain")), "", false, false),
        (static_claim(&mounts.path("ramfs")), "", false, true),
        (Source::Nfs(Default::default()), "", true, true),
    ] {
        let mut pod = pod("");
        let mount = add_volume(&mut pod, "data", source.clone());
        (mount.sub_path, mount.read_only) = (sub_path.to_owned(), read_only);
        let found = find_unmappable(spec(&mut pod), &paths).unwrap();
        assert_eq!(
            found.is_some(),
            needs_host_users,
            "{source:?} {sub_path} {read_only}"
        );
        spec(&mut pod).containers[0].volume_mounts.clear();
        assert_eq!(find_unmappable(spec(&mut pod), &paths).unwrap(), None);
    }
}

#[test]
fn layer_probe_depends_on_the_file_system_and_leaves_no_files() {
    let mounts = Mounts::new();
    for (directory, is_mapped) in [(mounts.path(""), true), (mounts.path("ramfs"), false)] {
        let probe = crate::host::idmap::probe(&directory);
        assert_eq!(probe, is_mapped, "{}", directory.display());
        assert_eq!(fs::read_dir(directory.join("tmp")).unwrap().count(), 0);
    }
}

#[test]
fn sysfs_and_device_nodes_are_read_only_mounts_in_the_user_namespace() {
    run_in_netns("unmapped mounts", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("exec sleep 1000");
        spec(&mut wanted).allows_host_users = true;
        add_volume(&mut wanted, "mem", host_path("/sys/devices/virtual/mem")).read_only = true;
        add_volume(&mut wanted, "null", host_path("/dev/null"));
        // Only the expanded path shows that this mount needs no mapping.
        add_volume(&mut wanted, "zero", host_path("/dev")).sub_path_expr = "$(DEVICE)".into();
        spec(&mut wanted).containers[0].env.push(EnvVar {
            name: "DEVICE".into(),
            value: "zero".into(),
            ..EnvVar::default()
        });
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        assert_ne!(host_uid(&handle).await, 0);
        let script = "echo >/null && cat /mem/null/dev && grep -cE ' /(mem|null) (ro,|rw,.*idmapped)' /proc/self/mountinfo";
        assert_eq!(exec_output(&handle, &["sh", "-c", script]).await, "1:3\n2");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn fallback_needs_permission_and_outlives_agents_and_containers() {
    run_in_netns("fallback to host users", |program| async move {
        let (fixture, mounts) = (TestNode::new(program).await, Mounts::new());
        let mut wanted = pod("until rm /data/exit; do sleep 0.1; done");
        let directory = mounts.path("ramfs/claim");
        add_volume(&mut wanted, "data", static_claim(&directory));
        let uid = crate::desired::uid(&wanted).to_owned();
        let mut allowed = wanted.clone();
        spec(&mut allowed).allows_host_users = true;

        // A source that cannot be tried is no reason to fall back.
        let (sender, handle) = fixture.start(&allowed);
        wait_for_message(&handle, "is not a directory on this node").await;
        drop(sender);
        handle.join().await;
        fs::create_dir(&directory).unwrap();
        let (sender, handle) = fixture.start(&wanted);
        wait_for_message(&handle, "no controller has allowed that").await;
        assert_eq!(fixture.node.ledger.slot(&uid).unwrap(), None);

        sender.send_modify(|desired| desired.pod = Some(Arc::new(allowed)));
        wait_for_status(&handle, "ready", is_ready).await;
        exec_output(&handle, &["sh", "-c", "echo >/data/file"]).await;
        assert_eq!(fs::metadata(directory.join("file")).unwrap().uid(), 0);
        let before = handle.inspect().await.unwrap().containers.remove(0);
        let weak = before.rows.iter().filter(|row| !row.isolated);
        assert_eq!(
            Vec::from_iter(weak.map(|row| row.layer.as_str())),
            ["user namespace"]
        );

        // The permission is withdrawn. That affects only the new ephemeral container.
        drop(sender);
        handle.join().await;
        spec(&mut wanted).host_users_denial = "the test forbids that".into();
        let debug = Container {
            name: "debug".into(),
            ..spec(&mut wanted).containers[0].clone()
        };
        spec(&mut wanted).ephemeral_containers.push(debug);
        let (sender, handle) = fixture.start(&wanted);
        wait_for_message(&handle, "the test forbids that").await;
        let after = handle.inspect().await.unwrap().containers;
        assert_eq!(
            (after.len(), after[0].pid, &after[0].rows),
            (1, before.pid, &before.rows)
        );
        fs::write(directory.join("exit"), "").unwrap();
        wait_for_status(&handle, "a restart", |status| {
            is_ready(status) && status.container_statuses[0].restart_count == 1
        })
        .await;
        assert_eq!(host_uid(&handle).await, 0);
        let copy = fs::read(Paths::new(&fixture.node.settings, &uid).pod()).unwrap();
        assert_eq!(spec(&mut Pod::decode(&copy).unwrap()).host_users, Some(false));

        // An update adds `hostUsers: false`, so the container does not start again.
        drop(sender);
        handle.join().await;
        spec(&mut wanted).spellings.push(Spelling {
            path: "hostUsers".into(),
            json: "false".into(),
            replaces: false,
        });
        let (sender, handle) = fixture.start(&wanted);
        fs::write(directory.join("exit"), "").unwrap();
        wait_for_message(&handle, "the pod sets hostUsers: false").await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn pods_share_the_contents_of_their_image_without_idmapped_layers() {
    run_in_netns("metadata copies", |program| async move {
        let mut fixture = TestNode::new(program).await;
        Arc::get_mut(&mut fixture.node).unwrap().idmapped_mounts = false;
        let pods = [(); 2].map(|()| {
            let mut wanted = pod("exec sleep 1000");
            spec(&mut wanted).containers[0].working_dir = "/tmp/work".into();
            fixture.start(&wanted)
        });
        for (_, handle) in &pods {
            wait_for_status(handle, "ready", is_ready).await;
            let script =
                "echo own >>/etc/nsswitch.conf; cat /etc/nsswitch.conf; stat -c %u:%g /bin/busybox /tmp";
            let output = exec_output(handle, &["sh", "-c", script]).await;
            assert_eq!(output, "hosts: files dns\nown\n0:0\n0:0");
        }
        let roots = [host_uid(&pods[0].1).await, host_uid(&pods[1].1).await];
        assert!(roots[0] != roots[1] && !roots.contains(&0), "{roots:?}");
        let [image, copies] = ["layers", "shifted"].map(|name| -> u64 {
            let directory = fixture.node.settings.data_dir.join("images").join(name);
            let output = Command::new("du").arg("-sk").arg(directory).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            text.split_whitespace().next().unwrap().parse().unwrap()
        });
        eprintln!("the image uses {image} KiB, and two pods add {copies} KiB");
        assert!(copies < image / 10);
        for (sender, handle) in pods {
            delete(&sender, handle).await;
        }
        fixture.assert_clean();
    });
}
