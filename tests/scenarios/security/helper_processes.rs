//! Reads the confinement of the agent's four helper processes from the kernel.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use tests::cluster::{run, string_at};
use tests::{Cluster, can_run, kernel, wait_for};

use crate::storage::backup_pauses::Lease;

const TIMEOUT: Duration = Duration::from_secs(60);
const OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";
/// Files whose restore needs each capability of the worker.
const FILL: &str = "mkdir private; echo data >private/file; ln private/file link; mkfifo pipe; ln -s /etc symlink; \
                    chown -hR 7:8 *; chmod 6750 link; chmod 0 private";
const DIGEST: &str = "stat -c '%N %F %a %u:%g %h %Y' * private/*; cat link";
/// The file capability is CAP_NET_RAW, as a `struct vfs_cap_data`.
const XATTRS: [(&str, &[u8]); 2] = [
    ("user.note", b"text"),
    (
        "security.capability",
        b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
    ),
];

#[test]
fn each_helper_has_only_its_declared_files_and_privileges() {
    if !can_run(
        "each_helper_has_only_its_declared_files_and_privileges",
        &["ip", "nft", "curl", "nsenter", "perl"],
    ) {
        return;
    }
    let location = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    cluster.apply(OBJECTS);
    cluster.wait_ready("db");
    let agent = cluster.process("node-1").pid;
    for url in ["http://127.0.0.1", "https://127.0.0.1:10250"] {
        let curl = [
            "-n",
            "-t",
            &agent.to_string(),
            "curl",
            "-k",
            "--noproxy",
            "*",
            url,
        ];
        wait_for(url, TIMEOUT, || {
            (run(Command::new("nsenter").args(curl)).code == 0).then_some(())
        });
    }
    assert_confined(find_helper(agent, "dns", ""), 65_521, 0, &["/dns ro"]);
    assert_confined(find_helper(agent, "ingress", ""), 65_520, 0, &["/spool rw"]);
    assert_confined(find_helper(agent, "metrics", ""), 65_522, 0, &[]);

    let original = volume_path(&cluster);
    let digest = shell(&original, &format!("{FILL}; {DIGEST}"));
    for (name, value) in XATTRS {
        setxattr(original.join("link"), name, value, XattrFlags::empty()).expect(name);
    }
    cluster.write_file("password", "password");
    let directory = location.path().display().to_string();
    cluster.ctl_ok(&[
        "volume",
        "repository",
        "local",
        &directory,
        "--password-file",
        "password",
    ]);
    cluster.ctl_ok(&["volume", "backup", "data"]);
    let index = shell(location.path(), "find $PWD -path '*/index/*' -print -quit");
    let repository = format!("{directory} rw");
    let mut common = vec![
        "/proc/self/fd ro",
        "/proc/self/status ro",
        "/proc/sys/kernel/hostname ro",
        &repository,
    ];
    let zones = ["/etc/localtime ro", "/usr/share/zoneinfo ro"].into_iter();
    common.extend(zones.filter(|mount| Path::new(mount.trim_end_matches(" ro")).exists()));
    let check_worker = |command: &[&str], capabilities, mounts: &[&str]| {
        std::thread::scope(|scope| {
            let _lease = Lease::take(index.trim().as_ref()); // blocks a backup or a restore, but no listing
            scope.spawn(|| cluster.ctl_ok(command));
            let worker = find_helper(agent, "backup", ".bulkhead/volume");
            assert_confined(worker, 0, capabilities, &[mounts, &common].concat());
        });
    };
    // CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH and CAP_SYS_ADMIN
    check_worker(
        &["volume", "backup", "data"],
        0x20_0006,
        &["/.bulkhead/volume ro", "/.bulkhead/scratch rw"],
    );
    cluster.ctl_ok(&["delete", "pod", "db"]);
    shell(&original, "rm link");
    // CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_FSETID and CAP_SETFCAP
    check_worker(
        &["volume", "restore", "data", "--overwrite"],
        0x8000_001b,
        &["/.bulkhead/volume rw"],
    );
    let restored = volume_path(&cluster);
    assert_eq!(shell(&restored, DIGEST), digest);
    for (name, expected) in XATTRS {
        let mut value = [0; 64];
        let length = getxattr(restored.join("link"), name, &mut value[..]).expect(name);
        assert_eq!(&value[..length], expected);
    }
}

#[test]
fn confined_worker_keeps_trusted_attributes_and_follows_links_only_to_repositories() {
    if !can_run(
        "confined_worker_keeps_trusted_attributes_and_follows_links_only_to_repositories",
        &["ip", "nft", "restic"],
    ) {
        return;
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let sh = |script: &str| shell(scratch.path(), script);
    let cluster = Cluster::up(1, 1);
    cluster.apply(OBJECTS);
    cluster.wait_ready("db");
    let file = volume_path(&cluster).join("file");
    fs::write(&file, "first").expect("a file");
    setxattr(&file, "trusted.note", b"text", XattrFlags::empty()).expect("an attribute");
    cluster.write_file("password", "password");
    let location = sh("mkdir location; printf %s $PWD/location");
    let create_repository = || {
        cluster.ctl_ok(&[
            "volume",
            "repository",
            "local",
            &location,
            "--password-file",
            "password",
        ])
    };
    create_repository();
    cluster.ctl_ok(&["volume", "backup", "data"]);

    sh("mv location/default moved; ln -s ../moved location/default");
    fs::write(&file, "second").expect("a file");
    cluster.ctl_ok(&["volume", "backup", "data"]);
    let restored = sh(
        "RESTIC_PASSWORD=password restic --no-cache -r moved/data restore latest --target out >&2; find $PWD/out -name file",
    );
    assert_eq!(fs::read_to_string(restored.trim()).expect("the file"), "second");
    assert_eq!(
        getxattr(restored.trim(), "trusted.note", &mut [0_u8; 4][..]),
        Ok(4)
    );

    assert!(cluster.ctl_ok(&["volume", "list"]).contains("data"));

    for change in [
        "mv moved/data/data packs; ln -s $PWD/packs moved/data/data",
        "mv moved/data/index index; ln -s ../../index moved/data/index",
        "rm -rf moved/data/locks; mkdir locks; ln -s $PWD/locks moved/data/locks",
        "touch moved/README",
    ] {
        sh(change);
        fs::write(&file, change).expect("a file");
        cluster.ctl_ok(&["volume", "backup", "data"]);
    }
    sh(
        "RESTIC_PASSWORD=password restic --no-cache -r moved/data dump latest / | grep -ac 'touch moved/README'",
    );
    assert!(cluster.ctl_ok(&["volume", "list"]).contains("data"));

    for change in [
        "touch packs/unrelated",
        "rm -r moved/data; mkdir moved/data; touch moved/data/config",
    ] {
        sh(change);
        let output = cluster.ctl(&["volume", "backup", "data"]);
        assert!(
            output.code != 0 && output.stderr.contains("replace it with a bind mount"),
            "{output:?}"
        );
    }
    assert_eq!(sh("ls moved/data"), "config\n");

    sh("rm -r moved/data");
    cluster.ctl_ok(&["delete", "backuprepository/local", "secret/backup-local"]);
    create_repository();
    cluster.ctl_ok(&["volume", "backup", "data"]);
    sh("RESTIC_PASSWORD=password restic --no-cache -r moved/data check");
}

/// Waits for a child of the agent that has loaded its filter, and whose root directory contains `path`.
fn find_helper(agent: i32, subcommand: &str, path: &str) -> i32 {
    let inherited_filters = kernel::status(agent).remove("Seccomp_filters");
    let is_helper = |pid: &i32| {
        let status = kernel::status(*pid);
        kernel::command_line(*pid)
            .get(1)
            .is_some_and(|word| word == subcommand)
            && status.get("PPid") == Some(&agent.to_string())
            && status.get("Seccomp_filters") != inherited_filters.as_ref()
            && Path::new(&format!("/proc/{pid}/root/{path}")).exists()
    };
    wait_for(subcommand, TIMEOUT, || {
        kernel::processes().into_iter().find(is_helper)
    })
}

fn assert_confined(pid: i32, user: u32, capabilities: u64, mounts: &[&str]) {
    let list = |name| {
        fs::read_dir(format!("/proc/{pid}/{name}"))
            .expect("the helper runs")
            .flatten()
    };
    for thread in list("task") {
        let status = kernel::status(thread.file_name().to_string_lossy().parse().expect("a thread ID"));
        for name in ["Uid", "Gid"] {
            assert!(
                status[name].split_whitespace().all(|id| id == user.to_string()),
                "{status:?}"
            );
        }
        let set = |name: &str| u64::from_str_radix(&status[name], 16).expect(name);
        assert_eq!(["CapEff", "CapPrm", "CapBnd"].map(set), [capabilities; 3]);
        assert_eq!(["CapInh", "CapAmb"].map(set), [0; 2]);
        assert_eq!(
            ["Groups", "NoNewPrivs", "Seccomp"].map(|name| status[name].trim()),
            ["", "1", "2"]
        );
    }

    let table = fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("the helper runs");
    let rows: Vec<Vec<_>> = table.lines().map(|line| line.split(' ').collect()).collect();
    assert!(
        rows.iter().all(|row| row[5].contains("nosuid,nodev,noexec")),
        "{table}"
    );
    let mut found: Vec<_> = rows
        .iter()
        .map(|row| format!("{} {}", row[4], &row[5][..2]))
        .collect();
    let mut expected = [mounts, &["/ ro"]].concat();
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected);
    for entry in list("root").chain(list("cwd")) {
        let name = format!("/{}", entry.file_name().display());
        assert!(mounts.iter().any(|mount| mount.starts_with(&name)), "{name}");
    }

    // Every open file is on one of these mounts. Only a helper without uid 0 may inherit files as its standard streams.
    for entry in list("fd") {
        let number: u32 = entry.file_name().to_string_lossy().parse().expect("a descriptor");
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{number}"));
        let (Ok(info), Ok(target)) = (info, fs::read_link(entry.path())) else {
            continue; // it was closed meanwhile
        };
        let is_inside = rows
            .iter()
            .any(|row| info.contains(&format!("mnt_id:\t{}\n", row[0])));
        assert!(
            !target.is_absolute() || is_inside || (user != 0 && number <= 2),
            "{target:?}"
        );
    }
}

fn volume_path(cluster: &Cluster) -> PathBuf {
    let name = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
    let path = string_at(&cluster.get(&format!("pv/{name}")), "/spec/local/path");
    format!("/var/lib/bulkhead/{}/node-1/data/{path}", cluster.name).into()
}

fn shell(directory: &Path, script: &str) -> String {
    let output = run(Command::new("sh").args(["-ec", script]).current_dir(directory));
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}
