//! Crashes, power cuts, and drivers that hang, fail or report false results.

use std::fs;
use std::os::fd::AsRawFd;
use std::time::Duration;

use agent_plugin::Code;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use testkit::wait_until;

use super::driver::{Fault, mount_tmpfs};
use super::node::{Node, request};
use crate::driver::MESSAGE_CHARS_MAX;
use crate::*;

/// Stops the agent before and after the effect of each call. The next agent then finds the pod, or finds it deleted.
fn interrupt_every_call(stop: fn(&mut Node)) {
    for method in ["Stage", "Publish", "Unpublish", "Unstage"] {
        for fault in [Fault::HangBefore, Fault::HangAfter] {
            for pods in [&["a"][..], &[]] {
                eprintln!("{method} {fault:?} {pods:?}");
                let mut node = Node::start();
                node.state().faults.insert(method, fault);
                node.submit(request("a")).unwrap();
                if method.starts_with("Un") {
                    node.publish(request("a"));
                    node.manager().release("a");
                }
                node.wait("the call", |state| state.injected == 1);
                stop(&mut node);
                node.state().faults.clear();
                node.restart(pods);
                for pod in pods {
                    node.publish(request(pod));
                    assert!(node.backend.is_mounted(&node.target(pod)));
                    node.release(pod);
                }
                node.assert_clean();
            }
        }
    }
}

#[test]
fn crash_around_any_call_leaks_nothing() {
    interrupt_every_call(Node::crash);
}

#[test]
fn power_cut_around_any_call_leaks_nothing() {
    interrupt_every_call(Node::power_off);
}

#[test]
fn nothing_is_staged_before_the_cluster_allows_it() {
    let mut node = Node::start();
    node.state().obstacle = Some("not attached");
    node.submit(request("a")).unwrap();
    node.wait_for_failure("a", "not attached");
    assert_eq!(
        (node.store().load().unwrap().len(), node.state().in_use.len()),
        (1, 1)
    );
    node.restart(&[]);
    node.assert_clean();
    assert!(node.state().calls.is_empty());
}

#[test]
fn restarted_agent_needs_no_controller_but_a_rebooted_node_does() {
    let mut node = Node::start();
    node.publish(request("a"));
    node.state().obstacle = Some("no controller");
    node.restart(&["a"]);
    node.publish(request("a"));
    node.verify("a").unwrap();
    node.power_off();
    node.restart(&["a"]);
    node.submit(request("a")).unwrap();
    node.wait_for_failure("a", "no controller");
    assert!(node.verify("a").is_err());
    node.release("a");
    node.assert_clean();
    assert_eq!(node.state().calls, ["Stage", "Publish", "Unpublish", "Unstage"]);
}

#[test]
fn one_damaged_or_missing_copy_does_not_lose_a_record() {
    for (copy, is_missing) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut node = Node::start();
        node.publish(request("a"));
        node.crash();
        let directory = &node.store().directories[copy];
        let file = node
            .files()
            .into_iter()
            .find(|file| file.starts_with(directory))
            .unwrap();
        fs::write(file.with_extension("tmp"), "left by a crash").unwrap();
        match is_missing {
            true => fs::remove_file(&file).unwrap(),
            false => fs::write(
                &file,
                fs::read_to_string(&file).unwrap().replace("\"pv\"", "\"pw\""),
            )
            .unwrap(),
        }
        node.restart(&[]);
        node.assert_clean();
    }
}

#[test]
fn unwritable_record_prevents_publishing_but_not_the_teardown() {
    let node = Node::start();
    let [records, _] = node.store().directories;
    mount_tmpfs(&records);
    node.publish(request("a"));
    mount(
        None::<&str>,
        &records,
        None::<&str>,
        MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY,
        None::<&str>,
    )
    .unwrap();
    node.submit(request("b")).unwrap();
    node.wait_for_failure("b", "failed to write");
    node.release("a");
    node.release("b");
    node.wait("the teardown", |state| state.in_use.is_empty());
    assert_eq!(node.state().calls, ["Stage", "Publish", "Unpublish", "Unstage"]);
}

#[test]
fn failed_call_is_undone_unless_it_certainly_had_no_effect() {
    for (method, undo) in [("Stage", "Unstage"), ("Publish", "Unpublish")] {
        for (fault, is_undone) in [
            (Fault::FailBefore(Code::InvalidArgument), false),
            (Fault::FailBefore(Code::Aborted), true),
            (Fault::FailBefore(Code::Unavailable), true),
            (Fault::FailAfter(Code::Internal), true),
        ] {
            let node = Node::start();
            node.state().faults.insert(method, fault);
            node.submit(request("a")).unwrap();
            assert!(node.wait_for_failure("a", "injected").len() < MESSAGE_CHARS_MAX + 100);
            // A later final error proves nothing about the earlier call.
            node.state()
                .faults
                .insert(method, Fault::FailBefore(Code::PermissionDenied));
            node.wait_for_failure("a", "PermissionDenied");
            node.release("a");
            node.assert_clean();
            assert_eq!(
                node.state().calls.contains(&undo.to_owned()),
                is_undone,
                "{method} {fault:?}"
            );
        }
    }
}

#[test]
fn hanging_call_delays_only_its_own_volume() {
    let node = Node::start();
    node.state().faults.insert("Stage", Fault::HangAfter);
    node.submit(request("a")).unwrap();
    node.wait("the call", |state| state.injected == 1);
    node.submit(request("b")).unwrap();
    node.manager().release("a");
    let mut other = request("c");
    other.id.handle = "other".into();
    node.publish(other);
    assert_eq!(node.state().calls, ["Stage", "Stage", "Publish"]);
}

#[test]
fn mount_that_appears_after_a_timeout_and_the_teardown_is_undone_even_by_the_next_agent() {
    let mut node = Node::start();
    (node.timing.call_timeout, node.timing.probe_timeout) =
        (Duration::from_millis(500), Duration::from_millis(100));
    node.timing.late_mount_window = Duration::MAX;
    node.restart(&[]);
    node.state().faults.insert("Publish", Fault::HangBefore);
    node.submit(request("a")).unwrap();
    node.wait_for_failure("a", "NodePublishVolume failed with DeadlineExceeded");
    node.release("a");
    node.wait("the teardown", |state| state.in_use.is_empty());
    let staging = node
        .backend
        .kubelet
        .to_host(&node.state().stages[0].staging_target_path);
    for path in [node.target("a"), staging] {
        // The repeated teardown may remove the empty directory.
        let mount = || {
            mount(
                Some("tmpfs"),
                &path,
                Some("tmpfs"),
                MsFlags::empty(),
                None::<&str>,
            )
            .is_ok()
        };
        wait_until("the late mount", || fs::create_dir_all(&path).is_ok() && mount());
        wait_until("its removal", || !path.exists());
        node.wait("the teardown", |state| state.in_use.is_empty());
        node.restart(&[]);
    }
    node.timing.late_mount_window = Duration::ZERO;
    node.restart(&[]);
    node.assert_clean();
}

#[test]
fn remaining_mount_keeps_its_data_and_the_volume_in_use() {
    for method in ["Unpublish", "Unstage"] {
        for fault in [Fault::Skip, Fault::FailBefore(Code::NotFound)] {
            let node = Node::start();
            node.publish(request("a"));
            let staging = node
                .backend
                .kubelet
                .to_host(&node.state().stages[0].staging_target_path);
            let file = if method == "Unstage" {
                staging
            } else {
                node.target("a")
            }
            .join("data");
            fs::write(&file, "kept").unwrap();
            node.state().faults.insert(method, fault);
            node.manager().release("a");
            node.wait("a retry", |state| state.injected >= 2);
            assert!(file.exists() && node.state().in_use.contains("disk"));
            node.state()
                .faults
                .insert(method, Fault::FailAfter(Code::NotFound));
            node.assert_clean();
        }
    }
}

#[test]
fn mount_from_before_a_forced_detach_is_never_reused() {
    let node = Node::start();
    node.state().view.attachment_uid = "first".into();
    node.publish(request("a"));
    node.state().view.attachment_uid = "second".into();
    node.submit(request("b")).unwrap();
    node.wait_for_failure("b", "detached from this node while pod a");
    node.state()
        .faults
        .insert("Unstage", Fault::FailBefore(Code::Internal));
    node.release("a");
    node.wait_for_failure("b", "NodeUnstageVolume");
    node.state().faults.clear();
    node.publish(request("b"));
    node.state().calls.dedup();
    assert_eq!(
        node.state().calls,
        ["Stage", "Publish", "Unpublish", "Unstage", "Stage", "Publish"]
    );
}

#[test]
fn lost_mount_is_published_again_instead_of_used_empty() {
    let node = Node::start();
    node.publish(request("a"));
    umount2(&node.target("a"), MntFlags::MNT_DETACH).unwrap();
    assert!(node.verify("a").unwrap_err().to_string().contains("disappeared"));
    wait_until("the new mount", || node.verify("a").is_ok());
    assert_eq!(node.state().calls, ["Stage", "Publish", "Stage", "Publish"]);
}

#[test]
fn lost_staging_mount_is_staged_again_for_the_next_pod() {
    let node = Node::start();
    node.publish(request("a"));
    let staging = node
        .backend
        .kubelet
        .to_host(&node.state().stages[0].staging_target_path);
    umount2(&staging, MntFlags::MNT_DETACH).unwrap();
    node.publish(request("b"));
    assert_eq!(node.state().calls, ["Stage", "Publish", "Stage", "Publish"]);
}

#[test]
fn dead_file_system_blocks_neither_a_restart_nor_the_teardown() {
    let mut node = Node::start();
    let Ok(server) = fs::File::options().read(true).write(true).open("/dev/fuse") else {
        return testkit::skip(
            "dead_file_system_blocks_neither_a_restart_nor_the_teardown",
            "no /dev/fuse",
        );
    };
    node.publish(request("a"));
    // Nothing reads the requests of this file system, so every access hangs.
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
    mount(
        Some("dead"),
        &node.target("a"),
        Some("fuse"),
        MsFlags::empty(),
        Some(&*options),
    )
    .unwrap();
    node.timing.probe_timeout = Duration::from_millis(100);
    for _ in 0..2 {
        node.restart(&["a"]);
        assert!(matches!(node.verify("a"), Err(CsiError::Unresponsive { .. })));
    }
    let (thread, path) = (AccessThread::default(), node.target("a"));
    let access = thread.run(move || path.join("file").exists());
    let result = node.block_on(node.manager().while_responsive("a", access));
    assert!(matches!(result, Err(CsiError::Unresponsive { .. })));
    assert!(matches!(node.block_on(thread.run(|| ())), Err(CsiError::Blocked)));
    node.release("a");
    node.assert_clean();
    drop(server);
    wait_until("the access to return", || thread.check_idle().is_ok());
}
