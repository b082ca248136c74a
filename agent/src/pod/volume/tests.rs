//! Tests ConfigMap, Secret and hostPath volumes, subPaths and mount options.

use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use super::*;
use proto::v1::{
    ConfigMap, ConfigMapVolumeSource, HostPathVolumeSource, KeyToPath, ObjectMeta, Secret, SecretVolumeSource,
};

use crate::ledger::Change;

fn current_user() -> Owner {
    Owner {
        root: rustix::process::getuid().as_raw(),
        label: None,
    }
}

fn map(entries: &[(&str, &str)]) -> ConfigMap {
    ConfigMap {
        data: entries
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
        ..ConfigMap::default()
    }
}

fn source(items: &[(&str, &str)]) -> ConfigMapVolumeSource {
    ConfigMapVolumeSource {
        name: "settings".into(),
        items: items
            .iter()
            .map(|(key, path)| KeyToPath {
                key: (*key).to_owned(),
                path: (*path).to_owned(),
                mode: Some(0o600),
            })
            .collect(),
        default_mode: Some(0o644),
        optional: None,
    }
}

/// Updates a volume from this ConfigMap, or with the ConfigMap missing.
fn prepare(path: &Path, source: &ConfigMapVolumeSource, map: Option<ConfigMap>) -> Result<(), VolumeError> {
    let volume = Volume {
        source: Some(Source::ConfigMap(source.clone())),
        ..Volume::default()
    };
    let maps = map.map(|map| ("default/settings".to_owned(), map));
    let configs = Configs::new(maps.into_iter().collect());
    let source = config::source(&volume).unwrap();
    let places = ["nested".into(), "deep/x.conf".into()];
    config::prepare(
        path,
        &source,
        source.content("default", &configs),
        &places,
        &current_user(),
        None,
    )
}

fn visible(path: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.starts_with(".."))
        .collect();
    names.sort();
    names
}

#[test]
fn config_map_volume_is_updated_atomically() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("v");
    let update = |entries: &[(&str, &str)]| {
        prepare(&path, &source(&[]), Some(map(entries))).unwrap();
    };
    update(&[("colour", "green"), ("old", "x")]);
    assert_eq!(fs::read_to_string(path.join("colour")).unwrap(), "green");
    let before = fs::read_link(path.join("..data")).unwrap();
    update(&[("colour", "green"), ("old", "x")]);
    assert_eq!(
        fs::read_link(path.join("..data")).unwrap(),
        before,
        "nothing new: nothing written"
    );
    update(&[("colour", "red"), ("new", "y")]);
    assert_eq!(fs::read_to_string(path.join("colour")).unwrap(), "red");
    assert_eq!(visible(&path), ["colour", "new"]);
    assert!(!path.join(before).exists(), "old content is removed");
    // The files stay after the ConfigMap is deleted.
    prepare(&path, &source(&[]), None).unwrap();
    assert_eq!(visible(&path), ["colour", "new"]);
}

#[test]
fn items_choose_paths_and_modes() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("v");
    let items = source(&[("colour", "deep/er/c")]);
    prepare(&path, &items, Some(map(&[("colour", "green")]))).unwrap();
    assert_eq!(visible(&path), ["deep"]);
    let mode = fs::metadata(path.join("deep/er/c")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let missing = source(&[("absent", "c")]);
    let error = prepare(&path, &missing, Some(map(&[]))).unwrap_err();
    assert!(error.to_string().contains("absent"));
}

#[test]
fn nested_mount_points_survive_updates() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("v");
    let update = |entries: &[(&str, &str)]| {
        prepare(&path, &source(&[("colour", "deep/colour")]), Some(map(entries))).unwrap();
    };
    update(&[("colour", "green")]);
    // Create mount points as the runtime does.
    fs::create_dir(path.join("nested")).unwrap();
    fs::write(path.join("file"), "").unwrap();
    fs::write(path.join("deep/x.conf"), "").unwrap();
    update(&[("colour", "green")]);
    assert!(path.join("deep/x.conf").exists(), "nothing new: nothing written");
    update(&[("colour", "red")]);
    assert_eq!(visible(&path), ["deep", "file", "nested"]);
    assert_eq!(fs::read_to_string(path.join("deep/colour")).unwrap(), "red");
}

#[test]
fn a_missing_config_map_is_refused_unless_it_is_optional() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("v");
    let error = prepare(&path, &source(&[]), None).unwrap_err();
    assert_eq!(error.to_string(), "configmap \"settings\" not found");
    let optional = ConfigMapVolumeSource {
        optional: Some(true),
        ..source(&[])
    };
    prepare(&path, &optional, None).unwrap();
    assert_eq!(visible(&path), Vec::<String>::new());
}

#[test]
fn optional_secret_volume_is_unchanged_until_the_first_sync() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("v");
    let volume = Volume {
        source: Some(Source::Secret(SecretVolumeSource {
            secret_name: "login".into(),
            optional: Some(true),
            ..SecretVolumeSource::default()
        })),
        ..Volume::default()
    };
    let update = |configs: &Configs| {
        let source = config::source(&volume).unwrap().required_until_synced(configs);
        config::prepare(
            &path,
            &source,
            source.content("default", configs),
            &[],
            &current_user(),
            None,
        )
    };
    let untold = Configs::default();
    let refused = update(&untold).unwrap_err().to_string();
    assert_eq!(refused, "secret \"login\" not found");
    let secret = Secret {
        metadata: Some(ObjectMeta {
            name: "login".into(),
            namespace: "default".into(),
            ..ObjectMeta::default()
        }),
        data: [("user".to_owned(), b"admin".to_vec())].into(),
        ..Secret::default()
    };
    let brought = Change {
        secrets: vec![secret],
        ..Change::default()
    };
    update(&untold.with_change(&brought).unwrap()).unwrap();
    update(&untold).unwrap();
    assert_eq!(visible(&path), ["user"], "the next agent leaves it as it is");
    update(&untold.with_change(&Change::default()).unwrap()).unwrap();
    assert_eq!(visible(&path), Vec::<String>::new());
}

#[test]
fn host_path_is_checked_against_its_type() {
    let temp = tempfile::tempdir().unwrap();
    let check = |name: &str, kind: &str| {
        let kubelet = agent_plugin::KubeletDir::new("/nonexistent".into());
        host_path::prepare(
            &kubelet,
            &HostPathVolumeSource {
                path: temp.path().join(name).display().to_string(),
                r#type: kind.into(),
            },
        )
    };
    check("made/deep", "DirectoryOrCreate").unwrap();
    check("file", "FileOrCreate").unwrap();
    check("file", "FileOrCreate").unwrap();
    check("file", "File").unwrap();
    check("engines/make", "").unwrap();
    let mode = fs::metadata(temp.path().join("engines/make"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o7777, 0o755);
    check("file", "").unwrap();
    let error = check("file", "Directory").unwrap_err().to_string();
    assert!(error.contains("is not a directory"), "{error}");
    for (kind, name) in [
        ("Directory", "directory"),
        ("File", "file"),
        ("Socket", "socket file"),
    ] {
        let error = check("absent", kind).unwrap_err().to_string();
        assert!(error.ends_with(&format!("is not a {name}")), "{error}");
    }
    assert!(!temp.path().join("absent").exists());
    assert!(
        check("absent/file", "FileOrCreate").is_err(),
        "its directory has to be there"
    );
}

#[test]
fn a_sub_path_never_leaves_its_volume() {
    let temp = tempfile::tempdir().unwrap();
    let volume = temp.path().join("v");
    fs::create_dir(&volume).unwrap();
    fs::write(temp.path().join("secret"), "x").unwrap();
    std::os::unix::fs::symlink("../../../../../../etc", volume.join("out")).unwrap();
    std::os::unix::fs::symlink(temp.path(), volume.join("absolute")).unwrap();
    assert!(sub_path::open(&volume, "out/passwd", false, None).is_err());
    assert!(sub_path::open(&volume, "absolute/secret", false, None).is_err());
    assert!(sub_path::open(&volume, "new/deep", false, None).is_err());
    let fd = sub_path::open(&volume, "new/deep", true, Some(&current_user())).unwrap();
    assert!(volume.join("new/deep").is_dir());
    let name = sub_path::proc_fd_path(&fd);
    assert!(name.ends_with(fd.as_raw_fd().to_string()));
    assert_eq!(fs::read_link(name).unwrap(), volume.join("new/deep"));
}

#[test]
fn new_sub_path_inherits_the_volumes_group_and_mode() {
    let temp = tempfile::tempdir().unwrap();
    let volume = temp.path().join("v");
    fs::create_dir(&volume).unwrap();
    std::os::unix::fs::chown(&volume, None, Some(2000)).unwrap();
    fs::set_permissions(&volume, fs::Permissions::from_mode(0o2775)).unwrap();
    sub_path::open(&volume, "new/deep", true, Some(&current_user())).unwrap();
    sub_path::open(&volume, "of-the-node", true, None).unwrap();
    for made in ["new", "new/deep", "of-the-node"] {
        let meta = fs::metadata(volume.join(made)).unwrap();
        assert_eq!((meta.gid(), meta.mode() & 0o7777), (2000, 0o2775), "{made}");
    }
}

#[test]
fn config_mounts_are_read_only_and_host_paths_are_idmapped() {
    let spec = PodSpec {
        volumes: vec![
            Volume {
                name: "host".into(),
                source: Some(Source::HostPath(HostPathVolumeSource {
                    path: "/srv".into(),
                    r#type: String::new(),
                })),
            },
            Volume {
                name: "map".into(),
                source: Some(Source::ConfigMap(source(&[]))),
            },
            Volume {
                name: "scratch".into(),
                ..Volume::default()
            },
        ],
        ..PodSpec::default()
    };
    let temp = tempfile::tempdir().unwrap();
    let settings = crate::settings::Settings {
        data_dir: temp.path().into(),
        config_dir: temp.path().into(),
        run_dir: temp.path().into(),
        log_dir: temp.path().into(),
        kubelet_log_dir: None,
        cdi_dirs: Vec::new(),
        kubelet_dir: agent_plugin::KubeletDir::new("/nonexistent".into()),
        cgroup_parent: "/x".into(),
        runtime: "/x".into(),
        node_address: std::net::Ipv4Addr::LOCALHOST,
        underlay: Default::default(),
        bridge: "b".into(),
        backend: crate::network::Backend::Vxlan,
        metrics_address: ([127, 0, 0, 1], 0).into(),
        resources: Default::default(),
        thresholds: Default::default(),
        pids_limit_max: 4_096,
    };
    let paths = Paths::new(&settings, "u1");
    let owner = current_user();
    let configs = Configs::default();
    let pod = Pod::default();
    let volumes = PodVolumes {
        pod: &pod,
        spec: &spec,
        namespace: "default",
        configs: &configs,
        paths: &paths,
        owner: &owner,
        has_user_namespace: true,
    };
    let container = Container {
        volume_mounts: ["host", "map", "scratch"]
            .map(|name| VolumeMount {
                name: name.into(),
                mount_path: format!("/{name}"),
                ..VolumeMount::default()
            })
            .into(),
        ..Container::default()
    };
    let (mounts, _) = volumes.mounts(&container).unwrap();
    let options: Vec<String> = mounts
        .iter()
        .map(|mount| mount.options().clone().unwrap_or_default().join(","))
        .collect();
    assert_eq!(
        options,
        [
            "rbind,rprivate,ridmap",
            "rbind,rprivate,nodev,ro,rro",
            "rbind,rprivate,nodev"
        ]
    );
    assert_eq!(mounts[0].source().as_deref(), Some(Path::new("/srv")));
    let on_host = PodVolumes {
        has_user_namespace: false,
        ..volumes
    };
    for (privileged, option) in [(false, "nodev"), (true, "dev")] {
        let mut container = container.clone();
        container.security_context.get_or_insert_default().privileged = Some(privileged);
        let (mounts, _) = on_host.mounts(&container).unwrap();
        assert_eq!(mounts[2].options().as_ref().unwrap()[2], option);
    }
    let unknown = Container {
        volume_mounts: vec![VolumeMount {
            name: "none".into(),
            ..VolumeMount::default()
        }],
        ..Container::default()
    };
    assert!(volumes.mounts(&unknown).is_err());
}

#[test]
fn every_update_gives_the_data_link_a_new_target() {
    let temp = tempfile::tempdir().unwrap();
    let targets = ["1", "2", "3"].map(|value| {
        prepare(temp.path(), &source(&[]), Some(map(&[("key", value)]))).unwrap();
        fs::read_link(temp.path().join("..data")).unwrap()
    });
    assert_eq!(std::collections::BTreeSet::from(targets).len(), 3);
}

#[test]
fn only_links_that_leave_the_volume_are_escapes() {
    let temp = tempfile::tempdir().unwrap();
    for (name, target, escapes) in [
        ("up", "..", true),
        ("absolute", "/bin", true),
        ("inside", ".", false),
    ] {
        std::os::unix::fs::symlink(target, temp.path().join(name)).unwrap();
        assert_eq!(
            sub_path::reject_escape(temp.path(), &format!("{name}/new")).is_err(),
            escapes
        );
    }
}
