//! The conversion of plugins' responses and CDI files to an OCI configuration.

use std::fs;

use agent_plugin::KubeletDir;
use oci_spec::runtime::Spec;
use serde_json::json;

use crate::protocol::{CdiDevice, ContainerResponse, DeviceSpec, Mount};
use crate::{Allocation, Edits, NVIDIA_VARIABLE, cdi, edits};

const NVIDIA: &str = r#"---
cdiVersion: 0.7.0
kind: nvidia.com/gpu
annotations: {a: b}
devices:
- name: "0"
  containerEdits:
    deviceNodes:
    - {path: /dev/nvidia0, type: c, major: 195, fileMode: 8624, gid: 44, permissions: rw}
- name: all
  containerEdits:
    deviceNodes:
    - {path: /dev/nvidia1, type: c, major: 195, minor: 1}
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  additionalGids: [0, 44, 44]
  deviceNodes:
  - {path: /dev/nvidiactl, hostPath: /dev/null, gid: 70000, permissions: none}
  hooks:
  - {hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}
  mounts:
  - {hostPath: /lib/libcuda.so.1, containerPath: /lib/libcuda.so.1, options: [ro, nosuid, nodev, bind]}
"#;

fn resolve(files: &[(&str, &str)], response: ContainerResponse, gpus: Option<&str>) -> Result<Edits, String> {
    let temp = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = temp.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let allocation = Allocation {
        responses: vec![response],
        ..Allocation::default()
    };
    let directories = ["etc", "run"].map(|name| temp.path().join(name));
    allocation
        .resolve(&KubeletDir::new("/".into()), &directories, gpus)
        .map_err(|error| base::error_chain(&error))
}

fn first_gpu() -> ContainerResponse {
    ContainerResponse {
        cdi_devices: vec![CdiDevice {
            name: "nvidia.com/gpu=0".into(),
        }],
        ..Default::default()
    }
}

#[test]
fn cdi_device_adds_only_its_own_and_the_common_edits() {
    let process =
        json!({"user": {"uid": 7, "gid": 8}, "cwd": "/", "env": ["NVIDIA_VISIBLE_DEVICES=all", "A=b"]});
    let mut config: Spec = serde_json::from_value(
        json!({"ociVersion": "1.2.0", "process": process, "linux": {"resources": {}}}),
    )
    .unwrap();
    let unchanged = config.clone();
    Edits::default().apply(&mut config);
    assert_eq!(config, unchanged);
    resolve(&[("etc/n.yaml", NVIDIA)], first_gpu(), None)
        .unwrap()
        .apply(&mut config);
    let config = json!(config);
    assert_eq!(
        config["process"]["env"],
        json!(["A=b", "NVIDIA_VISIBLE_DEVICES=void"])
    );
    assert_eq!(config["process"]["user"]["additionalGids"], json!([44]));
    let nodes = json!([
        {"path": "/dev/nvidiactl", "type": "c", "major": 1, "minor": 3, "fileMode": 0o666, "uid": 7, "gid": 8},
        {"path": "/dev/nvidia0", "type": "c", "major": 195, "minor": 0, "fileMode": 0o660, "uid": 7, "gid": 44},
    ]);
    assert_eq!(config["linux"]["devices"], nodes);
    let rule = json!({"allow": true, "type": "c", "major": 195, "minor": 0, "access": "rw"});
    assert_eq!(config["linux"]["resources"]["devices"], json!([rule]));
    assert_eq!(config["hooks"]["createContainer"][0]["args"][1], "update-ldcache");
}

#[test]
fn annotation_and_variable_of_a_plugin_select_cdi_devices() {
    let files = [("etc/n.yaml", NVIDIA)];
    let expected = Ok(resolve(&files, first_gpu(), None).unwrap());
    let (mut annotation, mut variable) = <(ContainerResponse, ContainerResponse)>::default();
    annotation
        .annotations
        .insert("cdi.k8s.io/x".into(), "nvidia.com/gpu=0,nvidia.com/gpu=0".into());
    variable.envs.insert(NVIDIA_VARIABLE.into(), "0".into());
    assert_eq!(resolve(&files, annotation, None), expected);
    assert_eq!(resolve(&files, variable, Some("all")), expected);
    assert_eq!(resolve(&files, Default::default(), Some("0")), expected);
    assert_eq!(
        resolve(&files, Default::default(), Some("void")),
        Ok(Edits::default())
    );
    assert_eq!(
        resolve(&files, Default::default(), Some("0,all"))
            .unwrap()
            .create_container
            .len(),
        1
    );
}

#[test]
fn later_directory_wins_and_a_conflict_in_one_directory_is_an_error() {
    let device = json!({"name": "0", "containerEdits": {"env": ["A=b"]}});
    let other = json!({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": [device]});
    let other = format!("{other:#}").replace("  ", "\t");
    let files = [
        ("etc/n.yaml", NVIDIA),
        ("run/a.json", &other),
        ("run/broken.yaml", "["),
    ];
    assert_eq!(resolve(&files, first_gpu(), None).unwrap().env, ["A=b"]);
    let error = resolve(&[files[0], ("etc/a.json", &other)], first_gpu(), None).unwrap_err();
    assert!(error.contains("a.json and"), "{error}");
}

#[test]
fn unsupported_or_invalid_edit_is_refused_by_name() {
    let padding = " ".repeat(cdi::FILE_BYTES_MAX as usize);
    for (old, new, named) in [
        ("additionalGids", "netDevices", "netDevices"),
        ("createContainer", "poststop", "poststop hooks"),
        ("0.7.0", "2.0.0", "cdiVersion 2.0.0"),
        ("type: c", "type: a", "type \"a\""),
        ("permissions: rw", "permissions: x", "permissions \"x\""),
        ("/dev/null", "/", "not a device node"),
        ("/usr/bin/", "", "absolute path"),
        ("=void", "", "NAME=VALUE"),
        ("\"0\"", "other", "nvidia-ctk cdi generate"),
        ("---", &padding, "more than"),
    ] {
        let error = resolve(&[("etc/n.yaml", &NVIDIA.replace(old, new))], first_gpu(), None).unwrap_err();
        assert!(error.contains(named), "{named}: {error}");
    }
}

#[test]
fn only_writable_directories_are_idmapped() {
    let mounts = [
        ("/var/lib/kubelet/dev", false),
        ("/dev", true),
        ("/dev/null", false),
    ];
    let mounts = mounts.map(|(path, read_only)| Mount {
        container_path: "/x".into(),
        host_path: path.into(),
        read_only,
    });
    let mut edits = resolve(
        &[],
        ContainerResponse {
            mounts: mounts.into(),
            ..Default::default()
        },
        None,
    )
    .unwrap();
    edits.idmap_writable_directories();
    let mapped = edits
        .mounts
        .iter()
        .map(|mount| mount.options().iter().flatten().any(|option| option == "ridmap"));
    assert_eq!(Vec::from_iter(mapped), [true, false, false]);
}

#[test]
fn number_of_device_nodes_is_limited() {
    let node = |number| DeviceSpec {
        container_path: format!("/dev/{number}"),
        host_path: "/dev/null".into(),
        permissions: "mrw".into(),
    };
    let devices = (0..=edits::NODES_MAX).map(node).collect();
    let error = resolve(
        &[],
        ContainerResponse {
            devices,
            ..Default::default()
        },
        None,
    )
    .unwrap_err();
    assert!(error.contains("at most"), "{error}");
}

fn bind(host: &str, in_container: &str) -> Mount {
    Mount {
        container_path: in_container.into(),
        host_path: host.into(),
        read_only: true,
    }
}

#[test]
fn mount_of_an_allocated_device_becomes_a_node_with_the_same_access() {
    let response = ContainerResponse {
        devices: vec![DeviceSpec {
            container_path: "/dev/dri/card1".into(),
            host_path: "/dev/null".into(),
            permissions: "r".into(),
        }],
        mounts: vec![
            bind("/dev/null", "/dev/dri/by-path/card"),
            bind("/dev/zero", "/dev/other"),
        ],
        ..Default::default()
    };
    let mut edits = resolve(&[], response, None).unwrap();
    edits.replace_device_mounts();
    let nodes = edits
        .nodes
        .iter()
        .map(|node| format!("{} {}", node.device.path().display(), node.access));
    assert_eq!(
        Vec::from_iter(nodes),
        ["/dev/dri/card1 r", "/dev/dri/by-path/card r"]
    );
    assert_eq!(edits.mounts.len(), 1);
}

#[test]
fn nvidia_plugin_can_list_gpus_as_mounts() {
    let directory = "/var/run/nvidia-container-devices";
    let response = ContainerResponse {
        envs: [(NVIDIA_VARIABLE.to_owned(), directory.to_owned())].into(),
        mounts: vec![bind("/dev/null", &format!("{directory}/0"))],
        ..Default::default()
    };
    let nodes = |response| resolve(&[("etc/n.yaml", NVIDIA)], response, None).unwrap().nodes;
    assert_eq!(nodes(response), nodes(first_gpu()));
}
