//! Tests of volumes on block devices against the real kernel.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::size_limit::{IMAGES_NEED, enter_mount_namespace};
use crate::volumes::device::{BLANK_BYTES, IfBlank, mount};
use crate::volumes::image::attach_loop_device;

const SIZE: u64 = 16 << 20;

#[test]
fn only_a_blank_device_is_formatted_and_its_mounts_share_the_data() {
    if !enter_mount_namespace() {
        return testkit::skip("only_a_blank_device_is_formatted", IMAGES_NEED);
    }
    let temp = tempfile::tempdir().unwrap();
    let [backing, first, second] = ["disk", "first", "second"].map(|name| temp.path().join(name));
    File::create(&backing).unwrap().set_len(SIZE).unwrap();
    let (device, open) = attach_loop_device(&backing).unwrap();
    let failure =
        |fs_type, if_blank| base::error_chain(&mount(&device, fs_type, if_blank, &first).unwrap_err());
    assert!(failure("tmpfs", IfBlank::Format).contains("fsType must be"));
    assert!(failure("", IfBlank::Fail).contains("no valid ext4"));
    for offset in [BLANK_BYTES - 1, SIZE - BLANK_BYTES] {
        open.write_all_at(&[1], offset).unwrap();
        assert!(failure("", IfBlank::Format).contains("no valid ext4"));
        open.write_all_at(&[0], offset).unwrap();
    }

    mount(&device, "", IfBlank::Format, &first).unwrap();
    fs::write(first.join("rows"), "1").unwrap();
    for target in [&first, &second] {
        mount(&device, "ext4", IfBlank::Format, target).unwrap();
    }
    for target in [first, second] {
        assert_eq!(fs::read(target.join("rows")).unwrap(), b"1");
        nix::mount::umount2(&target, nix::mount::MntFlags::MNT_DETACH).unwrap();
        assert!(!target.join("rows").exists());
    }
}
