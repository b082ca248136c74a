//! Tar archives for copying files to and from containers, and for imports.
//!
//! The container controls the content of an archive, so unpacking never leaves the target directory. Names with `..` are rejected,
//! no symlink is followed, and symlinks that point outside are skipped.

mod pack;
mod source;
mod unpack;

pub(crate) use pack::pack;
pub(crate) use source::ArchiveSource;
pub(crate) use unpack::{Destination, UnpackReport, unpack};

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::path::Path;

    use super::*;

    fn target_in(directory: &Path) -> Destination {
        Destination {
            directory: directory.to_owned(),
            name: Some("copy".into()),
        }
    }

    #[test]
    fn directory_tree_survives_pack_and_unpack() {
        let here = tempfile::tempdir().unwrap();
        let tree = here.path().join("tree");
        fs::create_dir_all(tree.join("a/b")).unwrap();
        fs::create_dir(tree.join("empty")).unwrap();
        let long = "n".repeat(200);
        fs::write(tree.join("a/b").join(&long), "text").unwrap();
        fs::write(tree.join("a/-rf ; *"), "odd").unwrap();
        fs::set_permissions(tree.join("a/-rf ; *"), fs::Permissions::from_mode(0o750)).unwrap();
        symlink("a/b", tree.join("inside")).unwrap();
        let mut sparse = fs::File::create(tree.join("sparse")).unwrap();
        sparse.set_len(64 << 20).unwrap();
        sparse.write_all(b"begin").unwrap();
        let mut bytes = Vec::new();
        pack(&tree, "tree", &mut bytes).unwrap();
        let unpacked = unpack(&bytes[..], Some("tree"), &target_in(here.path())).unwrap();
        assert_eq!(unpacked, UnpackReport::default());
        let copy = here.path().join("copy");
        assert_eq!(fs::read_to_string(copy.join("a/b").join(&long)).unwrap(), "text");
        let odd = fs::metadata(copy.join("a/-rf ; *")).unwrap();
        assert_eq!(odd.permissions().mode() & 0o777, 0o750);
        assert_eq!(fs::read_link(copy.join("inside")).unwrap(), Path::new("a/b"));
        assert!(copy.join("empty").is_dir());
        let sparse = fs::metadata(copy.join("sparse")).unwrap();
        assert_eq!(sparse.len(), 64 << 20);
        assert!(sparse.blocks() * 512 < 1 << 20, "the copy is not sparse");
        assert!(fs::read(copy.join("sparse")).unwrap().starts_with(b"begin\0"));
    }

    /// Builds an archive with entries that a regular tar would refuse to write.
    fn malicious_archive(entries: &[(&str, tar::EntryType, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind, link) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o644);
            let is_file = *kind == tar::EntryType::Regular;
            header.set_size(if is_file { 4 } else { 0 });
            if !link.is_empty() {
                header.as_gnu_mut().unwrap().linkname[..link.len()].copy_from_slice(link.as_bytes());
            }
            header.set_cksum();
            builder
                .append(&header, if is_file { &b"evil"[..] } else { &[] })
                .unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn paths_and_links_cannot_escape_the_destination() {
        use tar::EntryType::{Directory, Link, Regular, Symlink};
        let here = tempfile::tempdir().unwrap();
        let outside = here.path().join("outside");
        fs::create_dir(&outside).unwrap();
        let target = here.path().join("target");
        fs::create_dir(&target).unwrap();
        for entries in [
            &[("x/../../outside/a", Regular, "")][..],
            &[("/x/../outside/a", Regular, "")],
            &[("other/a", Regular, "")],
            &[("x", Directory, ""), ("x/h", Link, "../../outside/secret")],
        ] {
            let refused = unpack(&malicious_archive(entries)[..], Some("x"), &target_in(&target));
            assert!(refused.is_err(), "{entries:?}");
        }
        let outside_path = outside.display().to_string();
        let links = [
            ("x", Directory, ""),
            ("x/absolute", Symlink, outside_path.as_str()),
            ("x/relative", Symlink, "../../outside"),
            ("x/here", Symlink, "."),
            ("x/detour", Symlink, "here/../../outside"),
        ];
        let unpacked = unpack(&malicious_archive(&links)[..], Some("x"), &target_in(&target)).unwrap();
        assert_eq!(unpacked.skipped.len(), 3, "{unpacked:?}");
        let link = unpack(
            &malicious_archive(&[("x", Symlink, "/etc/passwd")])[..],
            Some("x"),
            &target_in(&target),
        )
        .unwrap();
        assert_eq!(
            link.root_symlink_target.as_deref(),
            Some(Path::new("/etc/passwd"))
        );
        // An existing symlink is replaced, not followed.
        fs::remove_dir_all(target.join("copy")).unwrap();
        fs::create_dir(target.join("copy")).unwrap();
        symlink(&outside, target.join("copy/d")).unwrap();
        symlink(outside.join("f"), target.join("copy/f")).unwrap();
        unpack(
            &malicious_archive(&[("x", Directory, ""), ("x/f", Regular, "")])[..],
            Some("x"),
            &target_in(&target),
        )
        .unwrap();
        assert!(
            unpack(
                &malicious_archive(&[("x/d/a", Regular, "")])[..],
                Some("x"),
                &target_in(&target)
            )
            .is_err()
        );
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        assert!(fs::symlink_metadata(target.join("copy/f")).unwrap().is_file());
    }
}
