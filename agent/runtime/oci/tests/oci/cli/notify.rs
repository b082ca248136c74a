//! Tests the forwarding of readiness (sd_notify(3)) from a container to the service manager. Needs root and busybox (static).

use std::fs;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use testkit::{TIMEOUT, wait_until};

use crate::support::bundle::Bundle;

/// syslog(3) sends one datagram per message, so a line of the message can act as a notification.
const SEND_READY_SCRIPT: &str = "ln -sf $NOTIFY_SOCKET /dev/log; logger \"STOPPING=1\"; logger \"x
READY=1
MAINPID=7\";";

/// A service manager's socket.
struct MockServiceManager {
    socket: UnixDatagram,
    name: String,
}

impl MockServiceManager {
    fn new(bundle: &Bundle) -> MockServiceManager {
        let path = bundle.path().join("manager");
        let socket = UnixDatagram::bind(&path).unwrap();
        Self::from_socket(socket, path.to_str().unwrap().to_owned())
    }

    fn from_socket(socket: UnixDatagram, name: String) -> MockServiceManager {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        MockServiceManager { socket, name }
    }

    fn receive(&self) -> String {
        let mut bytes = [0; 256];
        let count = self.socket.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    }

    /// Asserts that no message is pending. Call it after all senders have exited.
    fn assert_no_messages(&self) {
        self.socket.set_nonblocking(true).unwrap();
        let error = self.socket.recv(&mut [0; 256]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    }

    fn command(&self, bundle: &Bundle, arguments: &[&str]) -> Command {
        let mut command = bundle.command(arguments);
        command
            .env("NOTIFY_SOCKET", &self.name)
            .stdin(Stdio::null())
            .stdout(fs::File::create(bundle.path().join("out")).unwrap());
        command
    }
}

/// Returns a bundle whose program waits for a file, reports readiness and keeps running.
fn gated_bundle(name: &str) -> Bundle {
    Bundle::new(
        name,
        &format!("echo up; until [ -e /tmp/go ]; do sleep 0.02; done; {SEND_READY_SCRIPT} exec sleep 1000"),
    )
}

fn open_gate(bundle: &Bundle) {
    fs::write(bundle.path().join("rootfs/tmp/go"), "").unwrap();
}

fn pid(bundle: &Bundle) -> i64 {
    let state: Value = serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap();
    state["pid"].as_i64().unwrap()
}

#[track_caller]
fn assert_succeeds(mut child: Child) {
    assert!(child.wait().unwrap().success());
}

#[test]
fn detached_start_waits_for_readiness_and_sends_mainpid() {
    let bundle = gated_bundle("notify");
    let manager = MockServiceManager::new(&bundle);
    for verbs in [&["run", "--detach", "c"][..], &["create", "c"]] {
        let mut command = manager.command(&bundle, verbs).spawn().unwrap();
        if verbs[0] == "create" {
            assert_succeeds(command);
            command = manager.command(&bundle, &["start", "c"]).spawn().unwrap();
        }
        wait_until("its program runs", || bundle.output().contains("up"));
        assert_eq!(command.try_wait().unwrap(), None, "{verbs:?} before it is ready");
        open_gate(&bundle);
        assert_succeeds(command);
        // The program's other messages are not forwarded.
        assert_eq!(manager.receive(), "READY=1");
        assert_eq!(manager.receive(), format!("MAINPID={}", pid(&bundle)));
        bundle.expect_success(&["delete", "--force", "c"]);
        assert_eq!(fs::read_dir(bundle.path().join("state")).unwrap().count(), 0);
        fs::remove_file(bundle.path().join("rootfs/tmp/go")).unwrap();
    }
    manager.assert_no_messages();
}

#[test]
fn foreground_run_forwards_readiness_from_a_user_namespace() {
    let script = format!(
        "{SEND_READY_SCRIPT} echo $NOTIFY_SOCKET; grep -o \" $(dirname $NOTIFY_SOCKET) r[a-z,]*\" /proc/self/mountinfo; exit 7"
    );
    let bundle = Bundle::new("notify-users", &script);
    fs::set_permissions(bundle.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let manager = MockServiceManager::new(&bundle);
    bundle.edit_config(|config| {
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.push(json!({ "type": "user" }));
        let map = json!([{ "containerID": 0, "hostID": 700_000, "size": 65_536 }]);
        config["linux"]["uidMappings"] = map.clone();
        config["linux"]["gidMappings"] = map;
    });
    for place in ["rootfs", "rootfs/dev", "rootfs/tmp"] {
        std::os::unix::fs::chown(bundle.path().join(place), Some(700_000), Some(700_000)).unwrap();
    }
    let mut run = manager.command(&bundle, &["run", "c"]);
    assert_eq!(run.status().unwrap().code(), Some(7), "{}", bundle.output());
    let place = &manager.name;
    assert_eq!(
        bundle.output(),
        format!("{place}/notify\n {place} ro,nosuid,nodev,noexec,relatime\n")
    );
    assert_eq!(manager.receive(), "READY=1");
    manager.assert_no_messages();
}

#[test]
fn start_returns_if_the_program_exits_without_readiness() {
    let bundle = Bundle::new("notify-never", "echo $NOTIFY_SOCKET");
    let name = format!("bulkhead-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let manager =
        MockServiceManager::from_socket(UnixDatagram::bind_addr(&address).unwrap(), format!("@{name}"));
    assert_succeeds(manager.command(&bundle, &["create", "c"]).spawn().unwrap());
    assert!(bundle.path().join("state/c/notify").is_dir());
    let out = bundle.output();
    assert_succeeds(
        bundle
            .command(&["start", "c"])
            .env("NOTIFY_SOCKET", &manager.name)
            .spawn()
            .unwrap(),
    );
    bundle.wait_status("stopped");
    assert_eq!(out + &bundle.output(), "/run/notify/notify\n");
    bundle.expect_success(&["delete", "c"]);
    manager.assert_no_messages();
}

#[test]
fn unreachable_service_manager_is_a_warning() {
    let bundle = Bundle::new("notify-nobody", &format!("{SEND_READY_SCRIPT} echo done"));
    let path: PathBuf = bundle.path().join("nobody");
    for (name, expected) in [
        (path.to_str().unwrap(), "failed to forward readiness"),
        ("vsock:2:1234", "readiness will not be forwarded"),
    ] {
        let output = bundle
            .command(&["run", "c"])
            .env("NOTIFY_SOCKET", name)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "done\n");
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(warning.contains(expected), "{warning}");
    }
    // Without a service manager, the container gets neither the socket nor the variable.
    let bundle = Bundle::new("notify-none", "echo ${NOTIFY_SOCKET-none}");
    let output = bundle
        .command(&["run", "c"])
        .env_remove("NOTIFY_SOCKET")
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "none\n");
}
