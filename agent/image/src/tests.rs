//! Tests of the image store with generated archives.

use std::io::Write;

use super::*;

fn build_tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, path, *content).unwrap();
    }
    builder.into_inner().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

type Compressor = fn(&[u8]) -> Vec<u8>;

/// Builds an OCI layout from layers, each with its own compressor.
fn oci_layout(layers: &[(Vec<u8>, Compressor)], wrong_diff_id: bool) -> Vec<u8> {
    let mut files: Vec<(String, Vec<u8>)> =
        vec![("oci-layout".into(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec())];
    let mut blob = |bytes: Vec<u8>| {
        let digest = Digest::sha256(&bytes);
        let descriptor = serde_json::json!({"mediaType": "x", "digest": digest, "size": bytes.len()});
        files.push((format!("blobs/sha256/{}", digest.hex()), bytes));
        descriptor
    };
    let descriptors: Vec<_> = layers.iter().map(|(layer, pack)| blob(pack(layer))).collect();
    let diff_ids: Vec<Digest> = match wrong_diff_id {
        true => layers.iter().map(|_| Digest::sha256(b"something else")).collect(),
        false => layers.iter().map(|(layer, _)| Digest::sha256(layer)).collect(),
    };
    let config = serde_json::json!({
        "config": {"Cmd": ["/bin/app"], "User": "web", "Env": ["A=1"]}, "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    let config = blob(config.to_string().into_bytes());
    let manifest = blob(
        serde_json::json!({"schemaVersion": 2, "config": config, "layers": descriptors})
            .to_string()
            .into_bytes(),
    );
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [manifest]});
    files.push(("index.json".into(), index.to_string().into_bytes()));
    let files: Vec<(&str, &[u8])> = files
        .iter()
        .map(|(path, bytes)| (path.as_str(), bytes.as_slice()))
        .collect();
    build_tar(&files)
}

fn uncompressed(bytes: &[u8]) -> Vec<u8> {
    bytes.to_vec()
}

fn zstd_compress(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

struct Fixture {
    dir: tempfile::TempDir,
    store: Store,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        Self { dir, store }
    }

    fn import(&self, bytes: &[u8], name: Option<&str>) -> Result<Vec<Image>, ImportError> {
        let spool = self.store.spool().unwrap();
        (&spool.file).write_all(bytes).unwrap();
        self.store.import(&spool.file, name, &RootfsDefaults::default())
    }

    fn count(&self, part: &str) -> usize {
        fs::read_dir(self.dir.path().join(part)).unwrap().count()
    }
}

fn two_layers(wrong: bool) -> Vec<u8> {
    let lower = build_tar(&[
        (
            "etc/passwd",
            b"root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n",
        ),
        ("old", b"1"),
    ]);
    let upper = build_tar(&[
        ("etc/group", b"web:x:34:\nlogs:x:40:root,web\n"),
        ("bin/app", b"program"),
    ]);
    oci_layout(&[(lower, gzip), (upper, zstd_compress)], wrong)
}

#[test]
fn oci_layout_is_imported() {
    let fixture = Fixture::new();
    let images = fixture
        .import(&two_layers(false), Some("example.com/app:1"))
        .unwrap();
    let image = fixture.store.resolve("example.com/app:1").unwrap().unwrap();
    assert_eq!(images, std::slice::from_ref(&image));
    assert_eq!(image.config.cmd, Some(vec!["/bin/app".to_owned()]));
    assert_eq!(
        fs::read(image.layers[0].join("bin/app")).unwrap(),
        b"program",
        "topmost first"
    );
    assert_eq!(fs::read(image.layers[1].join("old")).unwrap(), b"1");
    assert_eq!(fixture.count("tmp"), 0);
    // Everything survives a restart.
    let again = Store::open(fixture.dir.path()).unwrap();
    assert_eq!(again.list().unwrap(), [image]);
}

#[test]
fn node_status_lists_each_image_once_without_blocking() {
    let fixture = Fixture::new();
    let import = |name| fixture.import(&two_layers(false), Some(name)).unwrap().remove(0);
    let (image, _) = (import("example.com/app:1"), import("example.com/app:2"));
    let by_digest = format!("example.com/app@{}", image.digest);
    let listed = ContainerImage {
        names: vec![by_digest, "example.com/app:1".into(), "example.com/app:2".into()],
        size_bytes: image.size_bytes.try_into().unwrap(),
    };
    assert_eq!(fixture.store.list_for_node_status(), Some(vec![listed]));
    let _changing = lock(&fixture.store.index);
    assert_eq!(fixture.store.list_for_node_status(), None);
}

#[test]
fn missing_padding_is_accepted_and_truncation_rejected() {
    let whole = build_tar(&[("bin/app", b"program")]);
    // The header and content, without the block padding and the end-of-archive marker.
    let unpadded = whole[..512 + 7].to_vec();
    let image = Fixture::new()
        .import(&oci_layout(&[(unpadded.clone(), gzip)], false), Some("app"))
        .unwrap()
        .remove(0);
    assert_eq!(image.layers.len(), 1);
    let cut: Compressor = |bytes| gzip(&bytes[..bytes.len() - 3]);
    let refused = Fixture::new().import(&oci_layout(&[(unpadded, cut)], false), Some("app"));
    assert!(refused.is_err(), "a part of the content is missing");
}

#[test]
fn users_resolve_from_the_images_passwd_and_group() {
    let fixture = Fixture::new();
    let image = fixture.import(&two_layers(false), Some("app")).unwrap().remove(0);
    let user = |spec: &str| image.resolve_user(spec).unwrap();
    assert_eq!(
        (user("web").uid, user("web").gid, user("web").additional_gids),
        (33, 34, vec![40])
    );
    assert_eq!(
        (user("33").gid, user("web:logs").gid, user("7:8").gid),
        (34, 40, 8)
    );
    assert_eq!((user("").uid, user("1000").uid, user("1000").gid), (0, 1000, 0));
    assert!(image.resolve_user("nobody-here").is_err() && image.resolve_user("web:nothing").is_err());
}

#[test]
fn user_in_a_deleted_passwd_is_not_found() {
    let lower = build_tar(&[("etc/passwd", b"web:x:33:34::/srv:/bin/sh\n")]);
    let upper = build_tar(&[("etc/.wh.passwd", b"")]);
    let layout = oci_layout(&[(lower, uncompressed), (upper, uncompressed)], false);
    let fixture = Fixture::new();
    let image = fixture.import(&layout, Some("app")).unwrap().remove(0);
    assert!(image.resolve_user("web").is_err());
}

#[test]
fn user_is_not_found_after_etc_is_recreated() {
    let lower = build_tar(&[("etc/passwd", b"web:x:33:34::/srv:/bin/sh\n")]);
    for upper in [
        &[(".wh.etc", &b""[..])][..],
        &[(".wh.etc", b""), ("etc/new", b"1")],
        &[("etc/.wh..wh..opq", b"")],
    ] {
        let layout = oci_layout(
            &[(lower.clone(), uncompressed), (build_tar(upper), uncompressed)],
            false,
        );
        let image = Fixture::new().import(&layout, Some("app")).unwrap().remove(0);
        assert!(image.resolve_user("web").is_err(), "{upper:?}");
    }
}

#[test]
fn multi_platform_layout_imports_this_platforms_image() {
    let entry = |name: &str, platform: serde_json::Value| {
        let layout = oci_layout(&[(build_tar(&[(name, b"1")]), uncompressed)], false);
        let mut files = BTreeMap::new();
        for file in tar::Archive::new(&layout[..]).entries().unwrap() {
            let mut file = file.unwrap();
            let mut content = Vec::new();
            io::Read::read_to_end(&mut file, &mut content).unwrap();
            files.insert(file.path().unwrap().display().to_string(), content);
        }
        let index: serde_json::Value = serde_json::from_slice(&files.remove("index.json").unwrap()).unwrap();
        let mut entry = index["manifests"][0].clone();
        entry["platform"] = platform;
        entry["mediaType"] = "application/vnd.oci.image.manifest.v1+json".into();
        (entry, files)
    };
    let platform = |variant: &str| serde_json::json!({"os": "linux", "architecture": base::ARCHITECTURE, "variant": variant});
    let (newer, mut files) = entry("newer", platform("v3"));
    let (own, more) = entry("own", platform(""));
    files.extend(more);
    let inner = serde_json::json!({"manifests": [newer, own]})
        .to_string()
        .into_bytes();
    let digest = Digest::sha256(&inner);
    files.insert(format!("blobs/sha256/{}", digest.hex()), inner);
    // Platform variants listed side by side, as some tools write them, and in a nested index.
    for (entries, expected) in [
        (
            serde_json::json!([newer, own]),
            own["digest"].as_str().unwrap().to_owned(),
        ),
        (serde_json::json!([{"digest": digest}]), digest.to_string()),
    ] {
        let index = serde_json::json!({"manifests": entries}).to_string();
        files.insert("index.json".to_owned(), index.into_bytes());
        let all: Vec<(&str, &[u8])> = files.iter().map(|(path, bytes)| (&**path, &**bytes)).collect();
        let image = Fixture::new()
            .import(&build_tar(&all), Some("x"))
            .unwrap()
            .remove(0);
        assert_eq!(image.digest, expected);
    }
    let manifest = own["digest"].as_str().unwrap().replace(':', "/");
    files.remove(&format!("blobs/{manifest}")).unwrap();
    let all: Vec<(&str, &[u8])> = files.iter().map(|(path, bytes)| (&**path, &**bytes)).collect();
    let error = Fixture::new().import(&build_tar(&all), Some("x")).unwrap_err();
    assert!(error.to_string().contains("export all platforms"), "{error}");
}

#[test]
fn passwd_may_be_a_symlink_into_another_layer() {
    use std::os::unix::fs::symlink;
    let dir = tempfile::tempdir().unwrap();
    let layers = ["upper", "lower"].map(|name| dir.path().join(name));
    fs::create_dir_all(layers[0].join("etc")).unwrap();
    symlink("../nix/base/etc/passwd", layers[0].join("etc/passwd")).unwrap();
    fs::create_dir_all(layers[1].join("nix/users")).unwrap();
    symlink("/nix/users", layers[1].join("nix/base")).unwrap();
    fs::create_dir_all(layers[1].join("nix/users/etc")).unwrap();
    fs::write(
        layers[1].join("nix/users/etc/passwd"),
        "web:x:33:34::/srv:/bin/sh\n",
    )
    .unwrap();
    let image = Image {
        reference: "app".into(),
        digest: "sha256:00".into(),
        config: ImageConfig::default(),
        layers: layers.into(),
        size_bytes: 0,
        id_max: 0,
        created_ms: 0,
    };
    assert_eq!(image.resolve_user("web").unwrap().uid, 33);
}

/// Builds an archive with one entry owned by `uid`. A trailing slash makes the entry a directory.
fn archive_owned_by(path: &str, uid: u64) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    if path.ends_with('/') {
        header.set_entry_type(tar::EntryType::Directory);
    }
    header.set_mode(0o700);
    header.set_uid(uid);
    header.set_gid(0);
    header.set_mtime(1);
    header.set_size(0);
    builder.append_data(&mut header, path, &[][..]).unwrap();
    builder.into_inner().unwrap()
}

#[test]
fn layer_with_implicit_directories_is_unpacked_per_base() {
    use std::os::unix::fs::MetadataExt;
    let fixture = Fixture::new();
    let upper = build_tar(&[("home/file", b"1")]);
    let [one, two] = [1000, 70_000].map(|uid| {
        let layout = oci_layout(
            &[
                (archive_owned_by("home/", uid), uncompressed),
                (upper.clone(), uncompressed),
            ],
            false,
        );
        let image = fixture
            .import(&layout, Some(&format!("on:{uid}")))
            .unwrap()
            .remove(0);
        let home = fs::metadata(image.layers[0].join("home")).unwrap();
        assert_eq!((home.uid(), home.mode() & 0o7777), (uid as u32, 0o700));
        image
    });
    assert_eq!((one.id_max, two.id_max), (1000, 70_000));
    let again = Store::open(fixture.dir.path()).unwrap();
    assert_eq!(again.resolve("on:70000").unwrap(), Some(two));
    // A layer without implicit directories is shared between images.
    let whole = archive_owned_by("x", 7);
    let layers = ["a", "b"].map(|base| {
        let layout = oci_layout(
            &[
                (build_tar(&[(base, b"1")]), uncompressed),
                (whole.clone(), uncompressed),
            ],
            false,
        );
        fixture
            .import(&layout, Some(base))
            .unwrap()
            .remove(0)
            .layers
            .remove(0)
    });
    assert_eq!(layers[0], layers[1]);
}

#[test]
fn opaque_root_drops_the_lower_layers() {
    let upper = build_tar(&[(".wh..wh..opq", b""), ("new", b"1")]);
    let layout = oci_layout(
        &[(build_tar(&[("old", b"1")]), uncompressed), (upper, uncompressed)],
        false,
    );
    let image = Fixture::new().import(&layout, Some("x")).unwrap().remove(0);
    assert_eq!(image.layers.len(), 1);
}

#[test]
fn shared_layer_is_kept_until_both_images_are_removed() {
    let fixture = Fixture::new();
    let base = build_tar(&[("base", b"1")]);
    let one = oci_layout(&[(base.clone(), uncompressed)], false);
    let two = oci_layout(
        &[(base, gzip), (build_tar(&[("more", b"2")]), uncompressed)],
        false,
    );
    fixture.import(&one, Some("one")).unwrap();
    fixture.import(&two, Some("two")).unwrap();
    assert_eq!(fixture.count("layers"), 2);
    fixture.store.remove("two").unwrap();
    assert_eq!(fixture.count("layers"), 1);
    fixture.store.remove("one").unwrap();
    assert_eq!((fixture.count("layers"), fixture.count("blobs/sha256")), (0, 0));
}

#[test]
fn an_image_whose_removal_failed_can_be_removed_later() {
    let fixture = Fixture::new();
    fixture.import(&two_layers(false), Some("one")).unwrap();
    let tmp = fixture.store.temporary_path().parent().unwrap().to_owned();
    fs::remove_dir_all(&tmp).unwrap(); // simulates an unwritable disk
    assert!(fixture.store.remove("one").is_err());
    assert!(fixture.store.resolve("one").unwrap().is_some());
    fs::create_dir(&tmp).unwrap();
    fixture.store.remove("one").unwrap();
    assert_eq!(fixture.count("layers"), 0);
}

#[test]
fn image_is_kept_by_digest_after_its_tag_moves() {
    let fixture = Fixture::new();
    let image = |content: &[u8]| {
        let layout = oci_layout(&[(build_tar(&[("file", content)]), uncompressed)], false);
        fixture.import(&layout, Some("app:1")).unwrap().remove(0)
    };
    let (old, new) = (image(b"1"), image(b"2"));
    let store = Store::open(fixture.dir.path()).unwrap();
    assert!(old.layers[0].is_dir(), "a container may run from it");
    assert_eq!(store.resolve("app:1").unwrap(), Some(new.clone()));
    let both = [old.digest.clone(), new.digest.clone()].into();
    assert_eq!(store.unused(&both), Vec::<String>::new());
    let unused = store.unused(&[new.digest].into());
    assert_eq!(unused, [format!("docker.io/library/app:1@{}", old.digest)]);
    store.remove(&unused[0]).unwrap();
    assert!(!old.layers[0].exists() && new.layers[0].is_dir());
}

#[test]
fn wrong_diff_id_fails_and_leaves_no_files() {
    let fixture = Fixture::new();
    let refused = fixture.import(&two_layers(true), Some("app"));
    assert!(
        matches!(refused, Err(ImportError::Image(ImageError::Mismatch { .. }))),
        "{refused:?}"
    );
    assert_eq!((fixture.count("layers"), fixture.count("tmp")), (0, 0));
    assert_eq!(fixture.store.resolve("app").unwrap(), None);
}

#[test]
fn blob_with_a_wrong_digest_is_rejected() {
    let mut bytes = two_layers(false);
    let at = bytes.windows(4).position(|window| window == b"\"A=1").unwrap();
    bytes[at + 1] = b'B';
    let refused = Fixture::new().import(&bytes, Some("app"));
    assert!(
        matches!(refused, Err(ImportError::Image(ImageError::Mismatch { .. }))),
        "{refused:?}"
    );
}

#[test]
fn rootfs_tarball_is_imported_as_one_layer() {
    let fixture = Fixture::new();
    let root = gzip(&build_tar(&[("./bin/sh", b"shell")]));
    assert!(matches!(fixture.import(&root, None), Err(ImportError::NoName)));
    let image = fixture.import(&root, Some("root:1")).unwrap().remove(0);
    assert_eq!(image.reference, "docker.io/library/root:1");
    assert_eq!(fs::read(image.layers[0].join("bin/sh")).unwrap(), b"shell");
}

#[test]
fn docker_save_archive_is_imported() {
    let layer = build_tar(&[("file", b"1")]);
    let config = serde_json::json!({"config": {"Entrypoint": ["/file"]}, "rootfs": {"diff_ids": [Digest::sha256(&layer)]}});
    let manifest = r#"[{"Config":"c.json","RepoTags":["a/b:2","a/b:3"],"Layers":["l/layer.tar"]}]"#;
    let bytes = build_tar(&[
        ("c.json", config.to_string().as_bytes()),
        ("l/layer.tar", &layer),
        ("manifest.json", manifest.as_bytes()),
    ]);
    let fixture = Fixture::new();
    let names: Vec<String> = fixture
        .import(&bytes, None)
        .unwrap()
        .into_iter()
        .map(|image| image.reference)
        .collect();
    assert_eq!(names, ["docker.io/a/b:2", "docker.io/a/b:3"]);
}

#[test]
fn invalid_archive_is_rejected() {
    for bytes in [
        &b""[..],
        b"hello",
        &[0; 2048],
        &[0xff; 4096],
        b"\x1f\x8b\x08broken",
        b"\x28\xb5\x2f\xfdbroken",
    ] {
        assert!(Fixture::new().import(bytes, Some("x")).is_err());
    }
}

#[test]
fn archive_above_the_decompression_limit_is_rejected() {
    let fixture = Fixture::new();
    let archive = fixture.store.spool().unwrap();
    (&archive.file).write_all(&gzip(&[0; 4096])).unwrap();
    assert!(fixture.store.decompress_to_spool(&archive.file, 4096).is_ok());
    assert!(fixture.store.decompress_to_spool(&archive.file, 4095).is_err());
    assert_eq!(fixture.count("tmp"), 1, "the archive itself");
}

#[test]
fn open_removes_leftovers_of_a_crash() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.dir.path().join("tmp/7/half")).unwrap();
    fs::create_dir_all(fixture.dir.path().join("layers").join("0".repeat(64))).unwrap();
    drop(Store::open(fixture.dir.path()).unwrap());
    assert_eq!((fixture.count("tmp"), fixture.count("layers")), (0, 0));
}

#[test]
fn shifted_copy_has_owners_in_its_id_range() {
    use std::os::unix::fs::MetadataExt;
    let fixture = Fixture::new();
    let image = fixture
        .import(&build_tar(&[("a/file", b"1")]), Some("x"))
        .unwrap()
        .remove(0);
    let copy = fixture
        .store
        .shifted_copy(&image.layers[0], 200_000, 65_536)
        .unwrap();
    assert_eq!(fs::metadata(copy.join("a/file")).unwrap().uid(), 200_000);
    assert_eq!(fs::metadata(image.layers[0].join("a/file")).unwrap().uid(), 0);
    assert_eq!(
        fixture
            .store
            .shifted_copy(&image.layers[0], 200_000, 65_536)
            .unwrap(),
        copy
    );
    fixture.store.remove_shifted(200_000, 65_536).unwrap();
    assert_eq!(fixture.count("shifted"), 0);
}

#[test]
fn shifted_copy_has_namespaced_file_capabilities() {
    const NAME: &str = "security.capability";
    let fixture = Fixture::new();
    let layer = fixture
        .import(&build_tar(&[("ping", b"1")]), Some("x"))
        .unwrap()
        .remove(0)
        .layers
        .remove(0);
    // CAP_NET_RAW, effective.
    let mut value = [0u8; 24];
    value[..6].copy_from_slice(&[1, 0, 0, 2, 0, 0x20]);
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::lsetxattr(layer.join("ping"), NAME, &value[..20], flags).unwrap();
    let copy = fixture.store.shifted_copy(&layer, 200_000, 65_536).unwrap();
    let mut shifted = [0u8; 24];
    assert_eq!(
        rustix::fs::lgetxattr(copy.join("ping"), NAME, &mut shifted),
        Ok(24)
    );
    value[3] = 3;
    value[20..].copy_from_slice(&200_000u32.to_le_bytes());
    assert_eq!(shifted, value);
}

#[test]
fn metadata_copies_mount_like_full_copies() {
    let fixture = Fixture::new();
    let run = |script: &str| {
        let mut command = std::process::Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script]);
        let output = command.current_dir(fixture.dir.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run("mkdir -p top/opaque bottom/opaque bottom/kept root
         for name in opaque/hidden kept/file replaced deleted; do echo old $name >bottom/$name; done
         for name in opaque/shown replaced setuid; do echo new $name >top/$name; done
         chown 7:8 top/setuid; chmod 4750 top/setuid; touch -d 2001-01-01 top/setuid top/empty
         ln top/setuid top/hard; ln -s replaced top/soft; mknod top/deleted c 0 0");
    let layers = ["top", "bottom"].map(|name| fixture.dir.path().join(name));
    let (name, value) = lower_layers::OPAQUE_XATTR;
    rustix::fs::lsetxattr(
        layers[0].join("opaque"),
        name,
        value,
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let describe = |lowers: &[PathBuf]| {
        let lowers = std::env::join_paths(lowers).unwrap();
        run(&format!(
            "rm -rf upper work; mkdir upper work
             mount -t overlay -o lowerdir={},upperdir=upper,workdir=work,metacopy=on,volatile test root; cd root
             find . -mindepth 1 -printf '%p %M %U:%G %T@ ' ! -type d -printf '%s %n' , -printf '\\n' | sort; grep -r . | sort
             echo more >>replaced; mv kept/file moved; chmod 600 hard; cat replaced moved hard",
            lowers.display()
        ))
    };
    let store = &fixture.store;
    let shared = describe(&store.with_shifted_metadata(&layers, 200_000, 65_536).unwrap());
    let full = layers.map(|layer| store.shifted_copy(&layer, 200_000, 65_536).unwrap());
    assert_eq!(shared, describe(&full));
    assert!(shared.contains("./setuid -rwsr-x--- 200007:200008"), "{shared}");
    assert!(
        !shared.contains("hidden") && !shared.contains("deleted"),
        "{shared}"
    );
}
