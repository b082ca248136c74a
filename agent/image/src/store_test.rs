//! Tests of the image store with generated archives.

use std::io::Write;

use super::*;

fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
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
        let digest = Digest::of(&bytes);
        let descriptor = serde_json::json!({"mediaType": "x", "digest": digest, "size": bytes.len()});
        files.push((format!("blobs/sha256/{}", digest.hex()), bytes));
        descriptor
    };
    let descriptors: Vec<_> = layers.iter().map(|(layer, pack)| blob(pack(layer))).collect();
    let diff_ids: Vec<Digest> = match wrong_diff_id {
        true => layers.iter().map(|_| Digest::of(b"something else")).collect(),
        false => layers.iter().map(|(layer, _)| Digest::of(layer)).collect(),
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
    tar_of(&files)
}

fn plain(bytes: &[u8]) -> Vec<u8> {
    bytes.to_vec()
}

fn zstd_of(bytes: &[u8]) -> Vec<u8> {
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
        self.store.import(&spool.file, name, &RootDefaults::default())
    }

    fn count(&self, part: &str) -> usize {
        fs::read_dir(self.dir.path().join(part)).unwrap().count()
    }
}

fn two_layers(wrong: bool) -> Vec<u8> {
    let lower = tar_of(&[
        (
            "etc/passwd",
            b"root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n",
        ),
        ("old", b"1"),
    ]);
    let upper = tar_of(&[
        ("etc/group", b"web:x:34:\nlogs:x:40:root,web\n"),
        ("bin/app", b"program"),
    ]);
    oci_layout(&[(lower, gzip), (upper, zstd_of)], wrong)
}

#[test]
fn an_oci_layout_becomes_an_image() {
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
fn an_image_is_listed_once_with_its_digest_and_its_tags_and_nobody_waits_for_that() {
    let fixture = Fixture::new();
    let import = |name| fixture.import(&two_layers(false), Some(name)).unwrap().remove(0);
    let (image, _) = (import("example.com/app:1"), import("example.com/app:2"));
    let by_digest = format!("example.com/app@{}", image.digest);
    let listed = ContainerImage {
        names: vec![by_digest, "example.com/app:1".into(), "example.com/app:2".into()],
        size_bytes: image.size_bytes.try_into().unwrap(),
    };
    assert_eq!(fixture.store.listed(), Some(vec![listed]));
    let _changing = lock(&fixture.store.index);
    assert_eq!(fixture.store.listed(), None);
}

#[test]
fn a_layer_without_its_last_padding_is_taken_and_a_cut_one_refused() {
    let whole = tar_of(&[("bin/app", b"program")]);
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
fn users_are_those_of_the_image() {
    let fixture = Fixture::new();
    let image = fixture.import(&two_layers(false), Some("app")).unwrap().remove(0);
    let user = |spec: &str| image.user(spec).unwrap();
    assert_eq!(
        (user("web").uid, user("web").gid, user("web").additional_gids),
        (33, 34, vec![40])
    );
    assert_eq!(
        (user("33").gid, user("web:logs").gid, user("7:8").gid),
        (34, 40, 8)
    );
    assert_eq!((user("").uid, user("1000").uid, user("1000").gid), (0, 1000, 0));
    assert!(image.user("nobody-here").is_err() && image.user("web:nothing").is_err());
}

#[test]
fn a_user_whom_a_layer_has_taken_away_is_not_found() {
    let lower = tar_of(&[("etc/passwd", b"web:x:33:34::/srv:/bin/sh\n")]);
    let upper = tar_of(&[("etc/.wh.passwd", b"")]);
    let layout = oci_layout(&[(lower, plain), (upper, plain)], false);
    let fixture = Fixture::new();
    let image = fixture.import(&layout, Some("app")).unwrap().remove(0);
    assert!(image.user("web").is_err());
}

#[test]
fn a_user_of_a_directory_that_was_made_anew_is_not_found() {
    let lower = tar_of(&[("etc/passwd", b"web:x:33:34::/srv:/bin/sh\n")]);
    for upper in [
        &[(".wh.etc", &b""[..])][..],
        &[(".wh.etc", b""), ("etc/new", b"1")],
        &[("etc/.wh..wh..opq", b"")],
    ] {
        let layout = oci_layout(&[(lower.clone(), plain), (tar_of(upper), plain)], false);
        let image = Fixture::new().import(&layout, Some("app")).unwrap().remove(0);
        assert!(image.user("web").is_err(), "{upper:?}");
    }
}

#[test]
fn a_layout_for_several_platforms_gives_the_image_of_this_machine() {
    let entry = |name: &str, platform: serde_json::Value| {
        let layout = oci_layout(&[(tar_of(&[(name, b"1")]), plain)], false);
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
    let platform =
        |variant: &str| serde_json::json!({"os": "linux", "architecture": "amd64", "variant": variant});
    let (newer, mut files) = entry("newer", platform("v3"));
    let (own, more) = entry("own", platform("v1"));
    files.extend(more);
    let inner = serde_json::json!({"manifests": [newer, own]})
        .to_string()
        .into_bytes();
    let digest = Digest::of(&inner);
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
        let image = Fixture::new().import(&tar_of(&all), Some("x")).unwrap().remove(0);
        assert_eq!(image.digest, expected);
    }
}

#[test]
fn a_user_is_found_where_passwd_is_a_link_into_another_layer() {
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
    assert_eq!(image.user("web").unwrap().uid, 33);
}

/// Builds an archive with one entry owned by `uid`. A trailing slash makes the entry a directory.
fn owned(path: &str, uid: u64) -> Vec<u8> {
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
fn a_layer_without_its_directories_is_another_one_on_each_base() {
    use std::os::unix::fs::MetadataExt;
    let fixture = Fixture::new();
    let upper = tar_of(&[("home/file", b"1")]);
    let [one, two] = [1000, 70_000].map(|uid| {
        let layout = oci_layout(&[(owned("home/", uid), plain), (upper.clone(), plain)], false);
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
    let whole = owned("x", 7);
    let layers = ["a", "b"].map(|base| {
        let layout = oci_layout(&[(tar_of(&[(base, b"1")]), plain), (whole.clone(), plain)], false);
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
fn a_layer_that_hides_all_below_is_the_lowest() {
    let upper = tar_of(&[(".wh..wh..opq", b""), ("new", b"1")]);
    let layout = oci_layout(&[(tar_of(&[("old", b"1")]), plain), (upper, plain)], false);
    let image = Fixture::new().import(&layout, Some("x")).unwrap().remove(0);
    assert_eq!(image.layers.len(), 1);
}

#[test]
fn a_layer_shared_by_two_images_stays_until_both_have_gone() {
    let fixture = Fixture::new();
    let base = tar_of(&[("base", b"1")]);
    let one = oci_layout(&[(base.clone(), plain)], false);
    let two = oci_layout(&[(base, gzip), (tar_of(&[("more", b"2")]), plain)], false);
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
    let tmp = fixture.store.temporary().parent().unwrap().to_owned();
    fs::remove_dir_all(&tmp).unwrap(); // simulates an unwritable disk
    assert!(fixture.store.remove("one").is_err());
    assert!(fixture.store.resolve("one").unwrap().is_some());
    fs::create_dir(&tmp).unwrap();
    fixture.store.remove("one").unwrap();
    assert_eq!(fixture.count("layers"), 0);
}

#[test]
fn an_image_whose_tag_has_moved_stays_until_nobody_uses_it() {
    let fixture = Fixture::new();
    let image = |content: &[u8]| {
        let layout = oci_layout(&[(tar_of(&[("file", content)]), plain)], false);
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
fn a_wrong_diff_id_leaves_nothing() {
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
fn a_blob_that_is_not_its_digest_is_refused() {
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
fn a_root_file_system_becomes_one_layer() {
    let fixture = Fixture::new();
    let root = gzip(&tar_of(&[("./bin/sh", b"shell")]));
    assert!(matches!(fixture.import(&root, None), Err(ImportError::Nameless)));
    let image = fixture.import(&root, Some("root:1")).unwrap().remove(0);
    assert_eq!(image.reference, "docker.io/library/root:1");
    assert_eq!(fs::read(image.layers[0].join("bin/sh")).unwrap(), b"shell");
}

#[test]
fn what_docker_saves_is_read() {
    let layer = tar_of(&[("file", b"1")]);
    let config = serde_json::json!({"config": {"Entrypoint": ["/file"]}, "rootfs": {"diff_ids": [Digest::of(&layer)]}});
    let manifest = r#"[{"Config":"c.json","RepoTags":["a/b:2","a/b:3"],"Layers":["l/layer.tar"]}]"#;
    let bytes = tar_of(&[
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
fn nonsense_is_refused() {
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
fn an_archive_that_grows_beyond_its_limit_is_refused_and_not_cut() {
    let fixture = Fixture::new();
    let archive = fixture.store.spool().unwrap();
    (&archive.file).write_all(&gzip(&[0; 4096])).unwrap();
    assert!(fixture.store.decompressed(&archive.file, 4096).is_ok());
    assert!(fixture.store.decompressed(&archive.file, 4095).is_err());
    assert_eq!(fixture.count("tmp"), 1, "the archive itself");
}

#[test]
fn what_a_crash_left_is_removed() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.dir.path().join("tmp/7/half")).unwrap();
    fs::create_dir_all(fixture.dir.path().join("layers").join("0".repeat(64))).unwrap();
    drop(Store::open(fixture.dir.path()).unwrap());
    assert_eq!((fixture.count("tmp"), fixture.count("layers")), (0, 0));
}

#[test]
fn shifted_copies_have_the_owners_of_their_range() {
    use std::os::unix::fs::MetadataExt;
    let fixture = Fixture::new();
    let image = fixture
        .import(&tar_of(&[("a/file", b"1")]), Some("x"))
        .unwrap()
        .remove(0);
    let copy = fixture.store.shifted(&image.layers[0], 200_000, 65_536).unwrap();
    assert_eq!(fs::metadata(copy.join("a/file")).unwrap().uid(), 200_000);
    assert_eq!(fs::metadata(image.layers[0].join("a/file")).unwrap().uid(), 0);
    assert_eq!(
        fixture.store.shifted(&image.layers[0], 200_000, 65_536).unwrap(),
        copy
    );
    fixture.store.remove_shifted(200_000, 65_536).unwrap();
    assert_eq!(fixture.count("shifted"), 0);
}

#[test]
fn shifted_copies_keep_their_capabilities_for_the_root_of_their_range() {
    const NAME: &str = "security.capability";
    let fixture = Fixture::new();
    let layer = fixture
        .import(&tar_of(&[("ping", b"1")]), Some("x"))
        .unwrap()
        .remove(0)
        .layers
        .remove(0);
    // CAP_NET_RAW, effective.
    let mut value = [0u8; 24];
    value[..6].copy_from_slice(&[1, 0, 0, 2, 0, 0x20]);
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::lsetxattr(layer.join("ping"), NAME, &value[..20], flags).unwrap();
    let copy = fixture.store.shifted(&layer, 200_000, 65_536).unwrap();
    let mut shifted = [0u8; 24];
    assert_eq!(
        rustix::fs::lgetxattr(copy.join("ping"), NAME, &mut shifted),
        Ok(24)
    );
    value[3] = 3;
    value[20..].copy_from_slice(&200_000u32.to_le_bytes());
    assert_eq!(shifted, value);
}
