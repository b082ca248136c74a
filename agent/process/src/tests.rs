use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::Instant;

use super::*;
use crate::syscalls::{CONNECT, OPEN_FILES};

const FILES_ONLY: Confinement = Confinement {
    user: 0,
    capabilities: 0,
    mounts: &[],
    syscalls: &[OPEN_FILES],
    oom_score_adj: None,
};

fn shell(script: &str) -> Helper {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    Helper(command)
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

#[tokio::test]
async fn frames_and_tags_have_the_released_format() {
    let (mut near, mut far) = UnixStream::pair().unwrap();
    frame::send_tag(&near, b'h', &[] as &[File]).await.unwrap();
    frame::send(&mut near, b"ab", 2).await.unwrap();
    drop(near);
    let mut bytes = Vec::new();
    far.read_to_end(&mut bytes).await.unwrap();
    assert_eq!(bytes, b"h\0\0\0\x02ab");
    assert!(
        frame::unless_closed(frame::receive_tag(&far).await)
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn blocking_peer_receives_descriptors_after_a_frame() {
    let (mut near, far) = UnixStream::pair().unwrap();
    let far = far.into_std().unwrap();
    frame::send(&mut near, &7_u32.encode_to_vec(), 9).await.unwrap();
    frame::send_tag(&near, 1, &[&far, &far]).await.unwrap();
    assert_eq!(frame::blocking::receive::<u32>(&far, 9).unwrap(), 7);
    frame::descriptor_pair(frame::blocking::receive_tag(&far).unwrap().1).unwrap();
    frame::blocking::send(&far, &8_u32.encode_to_vec(), 9).unwrap();
    assert_eq!(frame::receive::<u32>(&mut near, 9).await.unwrap(), 8);
}

#[tokio::test]
async fn oversized_message_is_rejected_before_it_is_sent_or_read() {
    let (mut near, mut far) = UnixStream::pair().unwrap();
    frame::send(&mut near, b"abc", 2).await.unwrap_err();
    near.write_u32(4).await.unwrap();
    let error = frame::receive::<u32>(&mut far, 2).await.unwrap_err();
    assert_eq!(error.to_string(), "a message has 4 bytes, the limit is 2");
}

#[tokio::test]
async fn stopped_helper_can_finish_its_work() {
    let directory = tempfile::tempdir().unwrap();
    let marker = directory.path().join("marker");
    let helper = shell("cat && echo report >&0 && : >$MARKER").env("MARKER", &marker);
    let (child, control) = helper.spawn().unwrap();
    stop(child, control, testkit::TIMEOUT).await.unwrap();
    assert!(marker.exists());
}

#[tokio::test]
async fn helper_that_ignores_its_input_is_killed() {
    let (child, control) = shell("exec sleep 600").spawn().unwrap();
    let process = format!("/proc/{}", child.id().unwrap());
    stop(child, control, Duration::ZERO).await.unwrap();
    assert!(!fs::exists(process).unwrap());
}

#[tokio::test]
async fn exit_of_a_daemon_is_detected_and_its_socket_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    for _ in 0..2 {
        let (_child, control) = shell("exit").spawn_daemon(&socket).await.unwrap();
        tokio::time::timeout(testkit::TIMEOUT, disconnected(&control))
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn only_restarts_are_delayed() {
    let (mut timer, started) = (RestartTimer::default(), Instant::now());
    timer.wait_for_start().await;
    assert!(started.elapsed().is_zero() && !timer.try_start());
    timer.wait_for_start().await;
    assert_eq!(started.elapsed().as_secs(), 1);
}

#[test]
fn calls_outside_the_allow_list_fail() {
    let filtered = std::thread::spawn(|| {
        syscalls::load_filter(&[CONNECT]).unwrap();
        UdpSocket::bind("127.0.0.1:0").unwrap();
        let forbidden = || {
            [
                errno(File::open("/")),
                errno(UnixDatagram::unbound()),
                errno(sys::process::kill(sys::process::getpid(), 0)),
                errno(sys::process::unshare(0)),
                errno(std::process::Command::new("true").status()),
            ]
        };
        std::thread::spawn(forbidden).join().unwrap() // a later thread has the filter too
    });
    assert_eq!(filtered.join().unwrap(), [Some(libc::ENOSYS); 5]);
}

#[test]
fn process_with_another_thread_cannot_be_confined() {
    let error = std::thread::spawn(|| FILES_ONLY.enter())
        .join()
        .unwrap()
        .unwrap_err();
    assert!(error.to_string().ends_with("cannot restrict all threads"));
}

#[test]
fn canonical_mount_is_refused_after_a_parent_became_a_link() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir_all(directory.path().join("private/db")).unwrap();
    std::os::unix::fs::symlink("private", directory.path().join("team")).unwrap();
    let source = directory.path().join("team/db");
    let confined = std::thread::spawn(move || {
        let mounts = &[Mount::new(&source, "/db", Access::ReadWrite).canonical()];
        Confinement { mounts, ..FILES_ONLY }.restrict_thread()
    });
    let error = confined.join().unwrap().unwrap_err();
    let cause: &io::Error = std::error::Error::source(&error).unwrap().downcast_ref().unwrap();
    assert_eq!(cause.raw_os_error(), Some(libc::ELOOP));
}

#[test]
fn uid_0_sees_only_its_mounts_with_their_access() {
    if sys::cred::capget().unwrap().effective == 0 {
        return testkit::skip("uid_0_sees_only_its_mounts_with_their_access", "needs root");
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let confined = std::thread::spawn(move || {
        let mounts = &[
            Mount::new(&path, "/in", Access::ReadOnly),
            Mount::new(&path, "/out", Access::ReadWrite),
        ];
        Confinement { mounts, ..FILES_ONLY }.restrict_thread().unwrap();
        fs::write("/out/file", "data").unwrap();
        assert_eq!(fs::read("/in/file").unwrap(), b"data");
        for file in ["/in/file", "/file"] {
            assert_eq!(errno(fs::write(file, "")), Some(libc::EROFS));
        }
        assert_eq!(
            File::open("/out/../../etc").unwrap_err().kind(),
            ErrorKind::NotFound
        );
    });
    confined.join().unwrap();
}
