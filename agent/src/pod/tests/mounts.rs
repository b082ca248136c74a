//! Tests the mounts and defaults of a container from inside it. Needs root and the real runtime.

use std::path::PathBuf;

use nix::mount::MsFlags;
use proto::v1::volume::Source;
use proto::v1::{
    ConfigMapVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource, SecurityContext, Volume, VolumeMount,
};

use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_exec_output, wait_for_status,
};

#[test]
fn a_container_has_nested_volumes_small_files_and_the_usual_defaults() {
    run_in_netns("nested volumes", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("exec sleep 1000");
        let absent = tempfile::tempdir().unwrap();
        if let Some(spec) = &mut wanted.spec {
            let config = |name: &str| Volume {
                name: name.into(),
                source: Some(Source::ConfigMap(ConfigMapVolumeSource {
                    name: "settings".into(),
                    ..ConfigMapVolumeSource::default()
                })),
            };
            let memory = |name: &str| Volume {
                name: name.into(),
                source: Some(Source::EmptyDir(EmptyDirVolumeSource {
                    medium: "Memory".into(),
                    ..EmptyDirVolumeSource::default()
                })),
            };
            let node = Volume {
                name: "node".into(),
                source: Some(Source::HostPath(HostPathVolumeSource {
                    path: absent.path().join("made/here").display().to_string(),
                    r#type: String::new(),
                })),
            };
            spec.volumes = vec![config("above"), config("single"), memory("scratch"), node];
            let mount = |name: &str, path: &str, sub_path: &str| VolumeMount {
                name: name.into(),
                mount_path: path.into(),
                sub_path: sub_path.into(),
                ..VolumeMount::default()
            };
            // List the deepest mount first, to show that the order does not matter.
            spec.containers[0].volume_mounts = vec![
                mount("above", "/etc/nginx/conf.d/again", ""),
                mount("scratch", "/etc/nginx/conf.d", ""),
                mount("single", "/etc/nginx/extra.conf", "colour"),
                mount("above", "/etc/nginx", ""),
                mount("node", "/node", ""),
                mount("single", "/missing", "no-such-key"),
            ];
            spec.containers[0]
                .security_context
                .get_or_insert_default()
                .read_only_root_filesystem = Some(true);
            model::default::default_pod_spec(spec);
        }
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        let sh = async |script: &str| exec_output(&handle, &["sh", "-c", script]).await;
        let nested = "cat /etc/nginx/colour /etc/nginx/extra.conf /etc/nginx/conf.d/again/colour";
        assert_eq!(sh(nested).await, "greengreengreen");
        assert_eq!(
            sh("echo x > /etc/nginx/conf.d/x && cat /etc/nginx/conf.d/x").await,
            "x"
        );
        assert_eq!(sh("echo x > /etc/nginx/x || echo refused").await, "refused");
        assert!(absent.path().join("made/here").is_dir());

        assert_eq!(sh("ls -A /missing/ && echo empty").await, "empty");
        let writable =
            "for name in hosts hostname resolv.conf; do echo >> /etc/$name && echo $name; done; true";
        assert_eq!(sh(writable).await, "hosts");
        assert_eq!(
            sh("busybox grep ' /etc/nginx/conf.d ' /proc/mounts")
                .await
                .contains("noswap"),
            has_noswap()
        );

        // Filling /etc/hosts stops at the size of its tmpfs.
        let fill = "busybox head -c 100000000 /dev/zero > /etc/hosts || echo full";
        assert_eq!(sh(fill).await, "full");
        let size = sh("busybox stat -c %s /etc/hosts").await.parse::<u64>().unwrap();
        assert!((1 << 20..8 << 20).contains(&size), "{size}");

        assert_eq!(
            sh("ulimit -Sn; test $(ulimit -Hn) -gt 1024 && echo more").await,
            "1024\nmore"
        );
        let sysctls = "cd /proc/sys/net/ipv4 && cat ip_unprivileged_port_start ping_group_range";
        assert_eq!(sh(sysctls).await, "0\n0\t65535");

        // An update keeps the modes of volumes and the mounts inside them.
        sender.send_modify(|desired| {
            let map = crate::pod::lifecycle::tests::settings_map("red");
            desired.configs = std::sync::Arc::new(crate::configs::Configs::new(
                [("default/settings".to_owned(), map)].into(),
            ));
        });
        wait_for_exec_output(&handle, &["cat", "/etc/nginx/colour"], "red").await;
        assert_eq!(
            sh("busybox stat -c %a /etc/nginx/conf.d; cat /etc/nginx/conf.d/x").await,
            "1777\nx"
        );
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

/// Whether the kernel has the tmpfs option `noswap`.
fn has_noswap() -> bool {
    let place = SharedMount(tempfile::tempdir().unwrap());
    nix::mount::mount(
        Some("tmpfs"),
        place.0.path(),
        Some("tmpfs"),
        MsFlags::empty(),
        Some("noswap"),
    )
    .is_ok()
}

/// A directory with shared mount propagation. Dropping it unmounts it.
struct SharedMount(tempfile::TempDir);

impl SharedMount {
    fn new() -> Self {
        let shared = Self(tempfile::tempdir().unwrap());
        let none: Option<&str> = None;
        for flags in [MsFlags::MS_BIND, MsFlags::MS_SHARED] {
            nix::mount::mount(Some(shared.0.path()), shared.0.path(), none, flags, none).unwrap();
        }
        shared
    }

    fn below(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

impl Drop for SharedMount {
    fn drop(&mut self) {
        if let Err(error) = crate::pod::files::unmount_below(self.0.path()) {
            eprintln!("{}: {error}", self.0.path().display());
        }
    }
}

#[test]
fn mounts_propagate_as_mount_propagation_specifies() {
    run_in_netns("mount propagation", |program| async move {
        let fixture = TestNode::new(program).await;
        let shared = SharedMount::new();
        for name in ["of-node", "of-container"] {
            std::fs::create_dir(shared.below(name)).unwrap();
        }
        let mut wanted = pod("exec sleep 1000");
        if let Some(spec) = &mut wanted.spec {
            spec.host_users = Some(true);
            spec.volumes = vec![Volume {
                name: "node".into(),
                source: Some(Source::HostPath(HostPathVolumeSource {
                    path: shared.0.path().display().to_string(),
                    r#type: String::new(),
                })),
            }];
            let mounts = [
                ("/none", ""),
                ("/in", "HostToContainer"),
                ("/both", "Bidirectional"),
            ];
            let mounts = mounts.map(|(path, propagation)| VolumeMount {
                name: "node".into(),
                mount_path: path.into(),
                mount_propagation: propagation.into(),
                ..VolumeMount::default()
            });
            spec.containers[0].volume_mounts = mounts.into();
            spec.containers[0].security_context = Some(SecurityContext {
                privileged: Some(true),
                ..SecurityContext::default()
            });
            model::default::default_pod_spec(spec);
        }
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        let sh = async |script: &str| exec_output(&handle, &["sh", "-c", script]).await;

        let place = shared.below("of-node");
        nix::mount::mount(
            Some("tmpfs"),
            &place,
            Some("tmpfs"),
            MsFlags::empty(),
            None::<&str>,
        )
        .unwrap();
        std::fs::write(place.join("file"), "").unwrap();
        assert_eq!(
            sh("ls /none/of-node /in/of-node /both/of-node")
                .await
                .matches("file")
                .count(),
            2
        );
        assert_eq!(sh("ls /none/of-node").await, "");

        sh("busybox mount -t tmpfs tmpfs /both/of-container && echo > /both/of-container/file").await;
        assert!(shared.below("of-container/file").exists());
        sh("busybox mount -t tmpfs tmpfs /in/of-container && echo > /in/of-container/own").await;
        assert!(
            !shared.below("of-container/own").exists(),
            "HostToContainer propagates in one direction"
        );
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
