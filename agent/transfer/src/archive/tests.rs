//! The archives come from GNU tar.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::test_trees::{describe, fill, open, set_default_acl, set_xattr, temporary};

fn tar(root: &Path, options: &str) -> Vec<u8> {
    let mut command = Command::new("tar");
    let output = command
        .arg("-cC")
        .arg(root)
        .args(options.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn unpack_new(mut archive: &[u8]) -> Result<TempDir, ArchiveError> {
    let root = temporary();
    unpack(&mut archive, open(root.path()).as_fd(), &Progress::default()).map(|_| root)
}

fn small_archive(options: &str) -> Vec<u8> {
    let root = temporary();
    fs::write(root.path().join("one"), [1; 700]).unwrap();
    fs::write(root.path().join("two"), [2; 512]).unwrap();
    tar(root.path(), options)
}

#[test]
fn every_format_of_gnu_tar_unpacks_to_the_same_tree() {
    let source = temporary();
    fill(source.path());
    // The older formats have only whole seconds.
    let mut touch = Command::new("find");
    touch
        .arg(source.path())
        .args("-exec touch -h -d @1700000000 {} +".split(' '));
    assert!(touch.status().unwrap().success());
    for options in [
        "--format=gnu .",
        "--format=gnu --sparse --label=backup .",
        "--format=oldgnu --sparse --gzip .",
        "--format=pax --pax-option=comment=global .",
        "--format=pax --sparse-version=0.0 .",
        "--format=pax --sparse-version=0.1 .",
        "--format=pax --sparse-version=1.0 .",
    ] {
        let copy =
            unpack_new(&tar(source.path(), options)).unwrap_or_else(|error| panic!("{options}: {error}"));
        assert_eq!(describe(copy.path()), describe(source.path()), "{options}");
        let blocks = fs::metadata(copy.path().join("sparse")).unwrap().blocks();
        assert!(
            blocks <= fs::metadata(source.path().join("sparse")).unwrap().blocks(),
            "{options}"
        );
    }
}

#[test]
fn pax_preserves_exact_times_and_binary_attributes() {
    let source = temporary();
    fill(source.path());
    set_xattr(&source.path().join("program"), "user.a=b%", b"line\n9 x=\0\xff");
    set_default_acl(source.path());
    let before_1970 = std::time::UNIX_EPOCH - std::time::Duration::from_millis(1250);
    open(&source.path().join("empty"))
        .set_modified(before_1970)
        .unwrap();
    let copy = unpack_new(&tar(
        source.path(),
        "--format=pax --sparse --xattrs --xattrs-include=* .",
    ))
    .unwrap();
    assert_eq!(describe(copy.path()), describe(source.path()));
}

#[test]
fn archive_that_is_cut_anywhere_is_refused() {
    // Two headers, three blocks of data, and the block that marks the end.
    let (plain, compressed) = (small_archive("one two"), small_archive("--gzip one two"));
    for (archive, length) in [(&plain, 6 * 512), (&compressed, compressed.len())] {
        unpack_new(&archive[..length]).unwrap();
        for cut in (0..length).step_by(32).chain([length - 1]) {
            let error = unpack_new(&archive[..cut]).unwrap_err();
            assert!(matches!(error, ArchiveError::Truncated { .. }), "{cut}: {error}");
        }
    }
}

#[test]
fn invalid_archives_are_refused_with_the_reason() {
    let mut corrupt = small_archive("--gzip one");
    *corrupt.iter_mut().nth_back(5).unwrap() ^= 1;
    let mut huge = tar::Header::new_gnu();
    huge.set_entry_type(tar::EntryType::GNULongName);
    huge.set_size(1 << 40);
    huge.set_cksum();
    for (archive, reason) in [
        (vec![0; 1024], "no entries"),
        (vec![b'x'; 1024], "at byte 0: this is not a tar header"),
        (small_archive("one").repeat(2), "data follows the end"),
        (
            small_archive("-P --transform=s,one,../one, one"),
            "leads out of the volume",
        ),
        (small_archive("--incremental ."), "incremental"),
        (b"\x28\xb5\x2f\xfd".to_vec(), "zstd -dc"),
        (b"BZh91AY&SY".to_vec(), "bzip2 -dc"),
        (huge.as_bytes().to_vec(), "bytes of headers"),
        (corrupt, "checksum"),
    ] {
        let error = unpack_new(&archive).unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn absolute_paths_are_unpacked_below_the_root() {
    let copy = unpack_new(&small_archive("-P --transform=s,one,/a/b/one, one")).unwrap();
    assert_eq!(fs::read(copy.path().join("a/b/one")).unwrap(), [1; 700]);
}

proptest! {
    #[test]
    fn extended_headers_never_panic(keyword in "mtime|size|GNU.sparse.map|SCHILY.xattr.%.?.?", value in "[-+.,0-9é]{0,45}", error in 0..2usize) {
        let record = format!(" {keyword}={value}\n");
        let header = format!("{:03}{record}", record.len() + 3 + error);
        let parsed = pax::Overrides::default().parse(header.as_bytes());
        prop_assert!(error == 0 || parsed.is_err());
    }
}
