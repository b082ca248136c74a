//! config.md, Mounts and Linux mount options: needs root and busybox (static).

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::support::bundle::Bundle;

/// The mount options that the specification marks as MUST. Each is paired with the word that mountinfo shows for a new file system with
/// that option, in its mount options, optional fields or super options. A word with a leading '!' must be absent.
const REQUIRED_OPTIONS: [(&str, &str); 31] = [
    ("async", "!sync"),
    ("atime", "!noatime"),
    ("defaults", "rw"),
    ("dev", "!nodev"),
    ("diratime", "!nodiratime"),
    ("dirsync", "dirsync"),
    ("exec", "!noexec"),
    ("iversion", "rw"),
    ("lazytime", "lazytime"),
    ("loud", "rw"),
    ("noatime", "noatime"),
    ("nodev", "nodev"),
    ("nodiratime", "nodiratime"),
    ("noexec", "noexec"),
    ("noiversion", "rw"),
    ("nolazytime", "!lazytime"),
    ("norelatime", "!noatime"),
    ("nostrictatime", "relatime"),
    ("nosuid", "nosuid"),
    ("private", "!shared"),
    ("relatime", "relatime"),
    ("remount", "rw"),
    ("ro", "ro"),
    ("rprivate", "!shared"),
    ("rshared", "shared"),
    ("runbindable", "unbindable"),
    ("rw", "!ro"),
    ("shared", "shared"),
    ("silent", "rw"),
    ("strictatime", "!relatime"),
    ("suid", "!nosuid"),
];
const MORE_REQUIRED_OPTIONS: [(&str, &str); 4] = [
    ("sync", "sync"),
    ("unbindable", "unbindable"),
    ("slave", "!shared"),
    ("rslave", "!shared"),
];
/// The mount options that the specification marks as SHOULD or MAY, in the format of `REQUIRED_OPTIONS`.
const OPTIONAL_OPTIONS: [(&str, &str); 23] = [
    ("mand", "rw"),
    ("nomand", "rw"),
    ("nosymfollow", "nosymfollow"),
    ("symfollow", "!nosymfollow"),
    ("ratime", "!noatime"),
    ("rdev", "!nodev"),
    ("rdiratime", "!nodiratime"),
    ("rexec", "!noexec"),
    ("rnoatime", "noatime"),
    ("rnodev", "nodev"),
    ("rnodiratime", "nodiratime"),
    ("rnoexec", "noexec"),
    ("rnorelatime", "!noatime"),
    ("rnostrictatime", "relatime"),
    ("rnosuid", "nosuid"),
    ("rnosymfollow", "nosymfollow"),
    ("rrelatime", "relatime"),
    ("rro", "ro"),
    ("rrw", "!ro"),
    ("rstrictatime", "!relatime"),
    ("rsuid", "!nosuid"),
    ("rsymfollow", "!nosymfollow"),
    ("tmpcopyup", "rw"),
];

fn all_options() -> impl Iterator<Item = (&'static str, &'static str)> {
    REQUIRED_OPTIONS
        .into_iter()
        .chain(MORE_REQUIRED_OPTIONS)
        .chain(OPTIONAL_OPTIONS)
}

/// Parses the container's mountinfo into a map from mount point to all of its option words.
fn parse_mount_options(out: &str) -> BTreeMap<String, Vec<String>> {
    out.lines()
        .map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            let about = words[5..].iter().flat_map(|word| word.split(','));
            let about = about.map(|word| word.split(':').next().unwrap().to_owned());
            (words[4].to_owned(), about.collect())
        })
        .collect()
}

#[track_caller]
fn assert_option(mounts: &BTreeMap<String, Vec<String>>, place: &str, option: &str, sign: &str) {
    let words = mounts.get(place).unwrap_or_else(|| panic!("{place}"));
    let has = |word: &str| words.iter().any(|one| one == word);
    match sign.strip_prefix('!') {
        Some(word) => assert!(!has(word), "{option}: {words:?}"),
        None => assert!(has(sign), "{option}: {words:?}"),
    }
}

/// "Runtimes MUST/SHOULD/MAY implement the following option strings for Linux".
#[test]
fn every_spec_mount_option_takes_effect() {
    let bundle = Bundle::new("options", "cat /proc/self/mountinfo");
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        for (option, _) in all_options() {
            let place = format!("/t/{option}");
            mounts.push(
                json!({ "destination": place, "type": "tmpfs", "source": "tmpfs", "options": [option] }),
            );
        }
    });
    let mounts = parse_mount_options(&bundle.run(0));
    for (option, sign) in all_options() {
        assert_option(&mounts, &format!("/t/{option}"), option, sign);
    }
    let features: Value = serde_json::from_str(&bundle.expect_success(&["features"])).unwrap();
    let advertised = features["mountOptions"].as_array().unwrap();
    for (option, _) in all_options().chain([("bind", ""), ("rbind", ""), ("idmap", ""), ("ridmap", "")]) {
        assert!(
            advertised.contains(&json!(option)),
            "features does not list {option}"
        );
    }
}

/// The same options on bind mounts: mount attributes apply, and file system options have no effect.
#[test]
fn bind_mount_accepts_every_spec_mount_option() {
    let bundle = Bundle::new("bindoptions", "cat /proc/self/mountinfo");
    let volume = bundle.path().join("volume");
    fs::create_dir(&volume).unwrap();
    let of_the_file_system = ["dirsync", "lazytime", "sync", "mand", "tmpcopyup"];
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        for (option, _) in all_options() {
            let place = format!("/t/{option}");
            mounts.push(json!({ "destination": place, "source": volume, "options": ["rbind", option] }));
        }
    });
    let mounts = parse_mount_options(&bundle.run(0));
    for (option, sign) in all_options().filter(|(option, _)| !of_the_file_system.contains(option)) {
        // The super options follow the mount's own, and show `rw` even for a read-only bind mount.
        if sign != "rw" && sign != "!ro" {
            assert_option(&mounts, &format!("/t/{option}"), option, sign);
        }
    }
}

/// "SHOULD treat unknown options as filesystem-specific ones".
#[test]
fn unknown_option_is_passed_to_the_file_system() {
    let bundle = Bundle::new("fsoptions", "grep ' /t ' /proc/self/mountinfo");
    let with = |option: &str| {
        bundle.edit_config(|config| {
            let mounts = config["mounts"].as_array_mut().unwrap();
            mounts.retain(|mount| mount["destination"] != "/t");
            mounts.push(
                json!({ "destination": "/t", "type": "tmpfs", "source": "tmpfs", "options": [option] }),
            );
        });
    };
    with("size=64k");
    assert!(bundle.run(0).contains("size=64k"));
    with("nonsense=1");
    assert!(
        bundle
            .expect_failure(&["run", "c"])
            .contains("create the file system for /t")
    );
}

/// A relative destination "MUST be interpreted as relative to \"/\"". A relative bind source is relative to the bundle.
#[test]
fn relative_paths_resolve_against_root_and_bundle() {
    let bundle = Bundle::new("relative", "cat /a/b/file; pwd");
    fs::create_dir(bundle.path().join("volume")).unwrap();
    fs::write(bundle.path().join("volume/file"), "content\n").unwrap();
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts.push(json!({ "destination": "a/b", "source": "volume", "options": ["bind"] }));
        config["process"]["cwd"] = json!("/a/b");
        // Any relative root path works, not only the conventional name.
        config["root"]["path"] = json!("./rootfs/../rootfs");
    });
    let elsewhere = tempfile::tempdir().unwrap();
    let run = || {
        let mut command = bundle.command(&["run", "--bundle", bundle.path().to_str().unwrap(), "c"]);
        let output = command.current_dir(elsewhere.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(run(), "content\n/a/b\n");
    bundle.edit_config(|config| config["root"]["path"] = json!(bundle.path().join("rootfs")));
    assert_eq!(run(), "content\n/a/b\n");
}

/// Images link to files that exist only at run time, such as /etc/resolv.conf with systemd-resolved.
#[test]
fn mount_point_is_created_at_a_dangling_symlink_target() {
    let script =
        "cat /etc/resolv.conf /run/resolved/stub.conf /one/file /three/file /above/file /host/deep/file";
    let bundle = Bundle::new("dangling", script);
    let (volume, outside) = (bundle.path().join("volume"), bundle.path().join("outside"));
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("file"), "content\n").unwrap();
    let root = bundle.path().join("rootfs");
    for (link, to) in [
        ("etc/resolv.conf", "../run/resolved/stub.conf"),
        ("one", "etc/two"),
        ("etc/two", "/three"),
        ("up", "../../../../../../../above"),
        ("host", outside.to_str().unwrap()),
    ] {
        std::os::unix::fs::symlink(to, root.join(link)).unwrap();
    }
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        let file = volume.join("file");
        mounts.push(json!({ "destination": "/etc/resolv.conf", "source": file, "options": ["bind"] }));
        for place in ["/one", "/up", "/host/deep"] {
            mounts.push(json!({ "destination": place, "source": volume, "options": ["bind"] }));
        }
    });
    assert_eq!(bundle.run(0), "content\n".repeat(6));
    assert!(root.join("run/resolved/stub.conf").is_file() && root.join("above").is_dir());
    assert!(!outside.exists());
    // A symlink loop is an error.
    std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
    bundle.edit_config(|config| {
        let last = config["mounts"].as_array_mut().unwrap().last_mut().unwrap();
        last["destination"] = json!("/loop/x");
    });
    assert!(bundle.expect_failure(&["run", "c"]).contains("/loop/x"));
}

/// Overlay options are host paths, even below a directory that the runtime temporarily covers.
#[test]
fn overlay_layer_paths_resolve_on_the_host() {
    let bundle = Bundle::new("overlay", "ls /merged");
    for name in ["lib", "share"] {
        let place = bundle.path().join("rootfs").join(name);
        fs::create_dir(&place).unwrap();
        fs::write(place.join("of-the-image"), "").unwrap();
    }
    std::os::unix::fs::symlink("rootfs", bundle.path().join("link")).unwrap();
    bundle.edit_config(|config| {
        // The root is attached at the symlink's target.
        config["root"]["path"] = json!("link");
        let mounts = config["mounts"].as_array_mut().unwrap();
        let layers = ["lowerdir=/usr/share:/usr/lib"];
        mounts.push(json!({ "destination": "/merged", "type": "overlay", "source": "o", "options": layers }));
    });
    let seen = bundle.run(0);
    assert!(!seen.is_empty() && !seen.contains("of-the-image"), "{seen}");
}

/// Root: with `readonly`, "the root filesystem MUST be read-only inside the container". It "defaults to false".
#[test]
fn root_is_read_only_only_if_configured() {
    let bundle = Bundle::new("readonly", "touch /made 2>&1 || echo refused");
    for (readonly, says) in [(json!(true), true), (json!(false), false), (Value::Null, false)] {
        bundle.edit_config(|config| config["root"]["readonly"] = readonly.clone());
        assert_eq!(bundle.run(0).contains("refused"), says, "{readonly}");
    }
}

/// `idmap` and `ridmap`: without mappings and without a user namespace "an error MUST be returned"; `uidMappings` "MUST be
/// specified along with `gidMappings`".
#[test]
fn idmap_without_mappings_is_an_error() {
    let bundle = Bundle::new("idmaperrors", "stat -c %u:%g /v");
    fs::set_permissions(bundle.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let volume = bundle.path().join("volume");
    fs::create_dir(&volume).unwrap();
    let map = json!([{ "containerID": 0, "hostID": 1000, "size": 10 }]);
    let mounted = |more: Value| {
        bundle.edit_config(|config| {
            let mut mount = json!({ "destination": "/v", "source": volume, "options": ["bind"] });
            mount
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            let mounts = config["mounts"].as_array_mut().unwrap();
            mounts.retain(|mount| mount["destination"] != "/v");
            mounts.push(mount);
        });
    };
    for bad in [
        json!({ "options": ["bind", "idmap"] }),
        json!({ "options": ["rbind", "ridmap"] }),
        json!({ "options": ["bind", "idmap"], "uidMappings": map }),
        json!({ "options": ["bind", "idmap"], "gidMappings": map }),
        json!({ "uidMappings": map }),
        json!({ "type": "tmpfs", "source": "tmpfs", "options": ["idmap"] }),
    ] {
        mounted(bad.clone());
        let stderr = bundle.expect_failure(&["run", "c"]);
        assert!(stderr.contains("mounts["), "{bad}: {stderr}");
    }
    // A mount with its own mappings needs neither a user namespace nor the `idmap` option.
    for options in [json!(["bind", "idmap"]), json!(["bind"])] {
        mounted(json!({ "options": options, "uidMappings": map, "gidMappings": map }));
        assert_eq!(bundle.run(0), "1000:1000\n");
    }
}

/// fsconfig(2) limits a value to 255 bytes, and the layer lists of engines are longer.
#[test]
fn an_overlay_may_have_many_layers() {
    let bundle = Bundle::new("layers", "ls /merged; grep ' /merged ' /proc/self/mountinfo");
    let layer = |number: u32| {
        let layer = bundle.path().join(format!("layer-with-a-long-name-{number}"));
        fs::create_dir(&layer).unwrap();
        fs::write(layer.join(format!("file-{number}")), "").unwrap();
        layer.display().to_string()
    };
    let layers = (0..20).map(layer).collect::<Vec<_>>().join(":");
    bundle.edit_config(|config| {
        let options = [format!("lowerdir={layers}"), "nosuid".into(), "noatime".into()];
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts
            .push(json!({ "destination": "/merged", "type": "overlay", "source": "o", "options": options }));
    });
    let out = bundle.run(0);
    let files = out.lines().filter(|line| line.starts_with("file-"));
    assert_eq!(files.count(), 20, "{out}");
    assert!(out.contains("nosuid") && out.contains("noatime"), "{out}");
}

/// podman's `--tmpfs` uses `tmpcopyup` by default.
#[test]
fn tmpcopyup_applies_the_configured_owner_and_mode() {
    let bundle = Bundle::new("copyowner", "stat -c '%u:%g %a' /t /t/file");
    fs::set_permissions(bundle.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let place = bundle.path().join("rootfs/t");
    fs::create_dir(&place).unwrap();
    fs::write(place.join("file"), "").unwrap();
    fs::set_permissions(place.join("file"), fs::Permissions::from_mode(0o640)).unwrap();
    bundle.edit_config(|config| {
        let options = ["tmpcopyup", "uid=7", "gid=8", "mode=1700"];
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts.push(json!({ "destination": "/t", "type": "tmpfs", "source": "tmpfs", "options": options }));
    });
    assert_eq!(bundle.run(0), "7:8 1700\n0:0 640\n");
    // The IDs refer to the container's user namespace.
    bundle.edit_config(|config| {
        let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
        namespaces.push(json!({ "type": "user" }));
        let map = json!([{ "containerID": 0, "hostID": 700_000, "size": 65_536 }]);
        config["linux"]["uidMappings"] = map.clone();
        config["linux"]["gidMappings"] = map;
    });
    assert!(bundle.run(0).starts_with("7:8 1700\n"));
}

/// As in runc, the files in /proc must be the kernel's, even if a mount reaches /proc through symlinks in the image.
#[test]
fn mounts_over_proc_are_rejected_unless_allow_listed() {
    let bundle = Bundle::new("inproc", "cat /proc/uptime /figures; cat /again/version");
    let good = fs::read(bundle.path().join("config.json")).unwrap();
    let rootfs = bundle.path().join("rootfs");
    for (link, to) in [
        ("link", "proc"),
        ("etc/deep", "../link/self"),
        ("figures", "/proc/swaps"),
    ] {
        std::os::unix::fs::symlink(to, rootfs.join(link)).unwrap();
    }
    fs::write(bundle.path().join("file"), "mine\n").unwrap();
    let file =
        |place: &str| json!({ "destination": place, "type": "bind", "source": "file", "options": ["bind"] });
    let tmpfs = |place: &str| json!({ "destination": place, "type": "tmpfs", "source": "tmpfs" });
    let etc =
        |place: &str| json!({ "destination": place, "type": "bind", "source": "/etc", "options": ["rbind"] });
    let (inside, not_proc) = ("it is inside /proc", "it is not of type proc");
    for (mount, words) in [
        (tmpfs("/proc"), not_proc),
        (etc("/proc"), not_proc),
        (tmpfs("/link"), not_proc),
        (etc("/proc/self/attr"), inside),
        (etc("/proc/sys/kernel"), inside),
        (file("/proc/version"), inside),
        (tmpfs("/etc/../proc/fs"), inside),
        (tmpfs("/link/sys/kernel"), inside),
        (etc("/etc/deep/attr"), inside),
        (file("/etc/deep/attr/exec"), inside),
    ] {
        bundle.edit_config(|config| config["mounts"].as_array_mut().unwrap().push(mount.clone()));
        let stderr = bundle.expect_failure(&["run", "c"]);
        assert!(stderr.contains(words), "{mount}: {stderr}");
        fs::write(bundle.path().join("config.json"), &good).unwrap();
    }
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts.extend([file("/proc/uptime"), file("/figures")]);
        mounts.push(json!({ "destination": "/again", "type": "proc", "source": "proc" }));
    });
    let out = bundle.run(0);
    assert!(out.starts_with("mine\nmine\nLinux version"), "{out}");
}
