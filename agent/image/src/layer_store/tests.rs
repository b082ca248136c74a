//! Compares the kernel's overlay of unpacked layers with an in-memory model of the OCI image specification (1.1, layer.md,
//! "Applying Changesets" and "Whiteouts").

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use proptest::prelude::*;
use tar::{Builder, EntryType, Header};

use super::*;

#[derive(Clone, Debug)]
enum Change {
    Directory(u32),
    File(u8),
    Link(String),
    Whiteout,
    Opaque,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Directory(u32),
    File(u8),
}

type Tree = BTreeMap<String, Node>;
type Changes = Vec<(String, Change)>;

fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at])
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Applies and returns the subset of `changes` that one archive can contain.
fn apply(tree: &mut Tree, changes: Changes) -> Changes {
    let lower = tree.clone();
    // "applied first ... regardless of the ordering in which the whiteout file was encountered"
    let mut taken: Changes = Vec::new();
    let mut files: BTreeSet<String> = BTreeSet::new();
    let mut directories: BTreeSet<String> = BTreeSet::new();
    for (path, change) in &changes {
        let removes = matches!(change, Change::Whiteout);
        let is_directory = matches!(change, Change::Directory(_) | Change::Opaque);
        let twice = taken.iter().any(|(other, before)| {
            path == other && std::mem::discriminant(change) == std::mem::discriminant(before)
        });
        let in_a_file = ancestors(path).any(|directory| files.contains(directory));
        let clashes = match is_directory {
            true => files.contains(path),
            false => !removes && (files.contains(path) || directories.contains(path)),
        };
        let links = |target: &String| {
            let replaced =
                directories.contains(target) || ancestors(path).any(|directory| directory == target);
            files.contains(target) || !replaced && matches!(lower.get(target), Some(Node::File(_)))
        };
        if twice || in_a_file || clashes || matches!(change, Change::Link(target) if !links(target)) {
            continue;
        }
        directories.extend(ancestors(path).map(str::to_owned));
        if is_directory {
            directories.insert(path.clone());
        } else if !removes {
            files.insert(path.clone());
        }
        taken.push((path.clone(), change.clone()));
    }
    for (path, change) in &taken {
        match change {
            Change::Whiteout => tree.retain(|other, _| other != path && !is_below(other, path)),
            Change::Opaque => tree.retain(|other, _| !is_below(other, path)),
            _ => {}
        }
    }
    let mut here = Tree::new();
    for (path, change) in &taken {
        let mut parents: Vec<&str> = ancestors(path).collect();
        if matches!(change, Change::Opaque) {
            parents.push(path);
        }
        for directory in parents {
            if !matches!(tree.get(directory), Some(Node::Directory(_))) {
                tree.insert(directory.to_owned(), Node::Directory(0o755));
            }
        }
        let node = match change {
            Change::Directory(mode) => Node::Directory(*mode),
            Change::File(content) => Node::File(*content),
            Change::Link(target) => here.get(target).or(lower.get(target)).unwrap().clone(),
            Change::Whiteout | Change::Opaque => continue,
        };
        if matches!(node, Node::File(_)) {
            tree.retain(|other, _| !is_below(other, path));
        }
        here.insert(path.clone(), node.clone());
        tree.insert(path.clone(), node);
    }
    taken
}

fn build_archive(changes: &Changes) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (path, change) in changes {
        let (directory, name) = path
            .rsplit_once('/')
            .map_or(("", &**path), |(one, other)| (one, other));
        let mut header = Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(0);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        let mut content = Vec::new();
        let path = match change {
            Change::Directory(mode) => {
                header.set_entry_type(EntryType::Directory);
                header.set_mode(*mode);
                path.clone()
            }
            Change::File(byte) => {
                content.push(*byte);
                header.set_size(1);
                path.clone()
            }
            Change::Link(target) => {
                header.set_entry_type(EntryType::Link);
                header.set_link_name(target).unwrap();
                path.clone()
            }
            Change::Whiteout => format!("./{directory}/.wh.{name}"),
            Change::Opaque => format!("{path}/.wh..wh..opq"),
        };
        builder.append_data(&mut header, path, &content[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Mounts the layers (topmost first) with overlayfs and returns the merged tree.
fn mount_overlay(layers: &[PathBuf], empty: &Path) -> Tree {
    let mut all: Vec<String> = layers.iter().map(|layer| layer.display().to_string()).collect();
    all.push(empty.display().to_string()); // overlayfs needs two lower directories
    let overlay = sys::mount::FsContext::open(c"overlay").unwrap();
    overlay
        .string(c"lowerdir", &CString::new(all.join(":")).unwrap())
        .unwrap();
    let root = overlay.mount(0).unwrap();
    let root = PathBuf::from(format!("/proc/self/fd/{}", root.as_raw_fd()));
    let mut tree = Tree::new();
    let mut left = vec![String::new()];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(root.join(&directory)).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{directory}{}", entry.file_name().to_str().unwrap());
            let meta = fs::symlink_metadata(entry.path()).unwrap();
            let node = match meta.is_dir() {
                true => Node::Directory(meta.permissions().mode() & 0o7777),
                false => Node::File(fs::read(entry.path()).unwrap()[0]),
            };
            if meta.is_dir() {
                left.push(format!("{path}/"));
            }
            tree.insert(path, node);
        }
    }
    tree
}

fn assert_overlay_matches_model(layers: Vec<Changes>) {
    let temp = tempfile::tempdir().unwrap();
    let empty = temp.path().join("0");
    fs::create_dir(&empty).unwrap();
    let (mut tree, mut unpacked, mut applied) = (Tree::new(), Vec::new(), Vec::new());
    for (number, changes) in layers.into_iter().enumerate() {
        let changes = apply(&mut tree, changes);
        let bytes = build_archive(&changes);
        applied.push(changes);
        let path = temp.path().join((number + 1).to_string());
        fs::create_dir(&path).unwrap();
        let root = File::open(&path).unwrap();
        let below = LowerLayers::new(unpacked.clone());
        let read = layer::read(root.as_fd(), &below, &bytes[..], bytes.len() as u64, true);
        read.unwrap_or_else(|error| panic!("{error:?}: {applied:#?}"));
        unpacked.insert(0, path);
        assert_eq!(mount_overlay(&unpacked, &empty), tree, "{applied:#?}");
    }
}

fn arbitrary_change() -> impl Strategy<Value = (String, Change)> {
    let path = || proptest::collection::vec("[abc]", 1..=3).prop_map(|names| names.join("/"));
    let change = prop_oneof![
        3 => proptest::sample::select(vec![0o700, 0o755, 0o1777]).prop_map(Change::Directory),
        4 => any::<u8>().prop_map(Change::File),
        2 => path().prop_map(Change::Link),
        4 => Just(Change::Whiteout),
        1 => Just(Change::Opaque),
    ];
    (path(), change)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn overlay_matches_the_oci_changeset_model(
        layers in proptest::collection::vec(proptest::collection::vec(arbitrary_change(), 1..8), 1..4)
    ) {
        assert_overlay_matches_model(layers);
    }
}

#[test]
fn recreated_directory_hides_its_old_content() {
    let at = |path: &str, change: &Change| (path.to_owned(), change.clone());
    let (directory, file) = (Change::Directory(0o700), Change::File(1));
    let lower = vec![at("d", &Change::Directory(0o1777)), at("d/old", &file)];
    let removed = at("d", &Change::Whiteout);
    for upper in [
        vec![removed.clone(), at("d", &directory), at("d/new", &file)],
        vec![at("d", &directory), at("d/new", &file), removed.clone()],
        vec![removed.clone(), at("d/new", &file)],
        vec![at("d/new", &file), removed.clone()],
        vec![at("d", &Change::Opaque), at("d/new", &file)],
        vec![at("e", &Change::Link("d/old".to_owned())), removed.clone()],
        vec![removed, at("e", &Change::Link("d/old".to_owned()))],
    ] {
        assert_overlay_matches_model(vec![lower.clone(), upper]);
    }
}

#[test]
fn implicit_directory_inherits_lower_metadata() {
    use std::os::unix::fs::MetadataExt;
    let temp = tempfile::tempdir().unwrap();
    let [lower, upper] = ["lower", "upper"].map(|name| temp.path().join(name));
    fs::create_dir_all(lower.join("home/app")).unwrap();
    fs::create_dir(&upper).unwrap();
    std::os::unix::fs::chown(lower.join("home/app"), Some(1000), Some(70_000)).unwrap();
    fs::set_permissions(lower.join("home/app"), fs::Permissions::from_mode(0o2770)).unwrap();
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::lsetxattr(lower.join("home/app"), "user.note", b"a\n", flags).unwrap();
    let time = fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH + std::time::Duration::new(9, 8));
    File::open(lower.join("home/app"))
        .unwrap()
        .set_times(time)
        .unwrap();

    let bytes = build_archive(&vec![("home/app/x/y".to_owned(), Change::File(1))]);
    let root = File::open(&upper).unwrap();
    let read = layer::read(
        root.as_fd(),
        &LowerLayers::new(vec![lower]),
        &bytes[..],
        bytes.len() as u64,
        true,
    )
    .unwrap();
    assert!(
        read.unpacked.depends_on_lower_layers,
        "the result depends on the lower layer"
    );
    let of = |path: &str| {
        let meta = fs::metadata(upper.join(path)).unwrap();
        (meta.mode() & 0o7777, meta.uid(), meta.gid())
    };
    assert_eq!(of("home/app"), (0o2770, 1000, 70_000));
    assert_eq!(
        of("home/app/x"),
        (0o755, 0, 0),
        "no lower directory to inherit from"
    );
    let meta = fs::metadata(upper.join("home/app")).unwrap();
    assert_eq!((meta.mtime(), meta.mtime_nsec()), (9, 8));
    let mut value = [0; 4];
    assert_eq!(
        rustix::fs::lgetxattr(upper.join("home/app"), "user.note", &mut value),
        Ok(2)
    );
}

#[test]
fn entry_follows_a_symlink_to_a_lower_directory() {
    let temp = tempfile::tempdir().unwrap();
    let [lower, upper] = ["lower", "upper"].map(|name| temp.path().join(name));
    fs::create_dir_all(lower.join("usr/lib")).unwrap();
    fs::create_dir(&upper).unwrap();
    let mut builder = Builder::new(Vec::new());
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Symlink);
    header.set_mode(0o777);
    header.set_size(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    builder.append_link(&mut header, "lib", "usr/lib").unwrap();
    header.set_entry_type(EntryType::Regular);
    builder.append_data(&mut header, "lib/x", &[][..]).unwrap();
    let bytes = builder.into_inner().unwrap();
    let root = File::open(&upper).unwrap();
    layer::read(
        root.as_fd(),
        &LowerLayers::new(vec![lower]),
        &bytes[..],
        bytes.len() as u64,
        true,
    )
    .unwrap();
    assert!(upper.join("usr/lib/x").is_file());
    assert!(fs::symlink_metadata(upper.join("lib")).unwrap().is_symlink());
}

#[test]
fn skipped_device_still_hides_the_lower_file() {
    let temp = tempfile::tempdir().unwrap();
    let [empty, lower, upper] = ["0", "1", "2"].map(|name| temp.path().join(name));
    for directory in [&empty, &lower, &upper] {
        fs::create_dir(directory).unwrap();
    }
    fs::write(lower.join("x"), "old").unwrap();
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Block);
    header.set_mode(0o600);
    header.set_size(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    let mut builder = Builder::new(Vec::new());
    builder.append_data(&mut header, "x", &[][..]).unwrap();
    let bytes = builder.into_inner().unwrap();
    let root = File::open(&upper).unwrap();
    let below = LowerLayers::new(vec![lower.clone()]);
    let read = layer::read(root.as_fd(), &below, &bytes[..], bytes.len() as u64, true).unwrap();
    assert!(read.unpacked.depends_on_lower_layers);
    assert_eq!(mount_overlay(&[upper, lower], &empty), Tree::new());
}

#[test]
fn only_the_dependent_layer_name_varies_with_lower_layers() {
    let [a, b, c] = [b"a", b"b", b"c"].map(|text| Digest::sha256(text));
    assert_eq!(directory_names(std::slice::from_ref(&a)), [a.clone(), a.clone()]);
    let (on_a, on_c) = (
        directory_names(&[a.clone(), b.clone()]),
        directory_names(&[c, b.clone()]),
    );
    assert_eq!(on_a[0], on_c[0]);
    assert_ne!(on_a[1], on_c[1]);
    assert!(!on_a.contains(&b) && on_a[0] != on_a[1]);
}
