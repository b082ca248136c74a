//! Tests `--systemd-cgroup` against a mock systemd on a real bus. Needs root, dbus-daemon and busybox (static).
//! `tests/vm/steps/systemd-cgroup` tests the real systemd in a virtual machine.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::{Arc, Mutex};

use oci::systemd::wire::{Message, MessageKind, PREFIX_BYTES, Properties, Value, Writer};
use runtime::cgroup::{Cgroup, Layout};
use serde_json::{Value as Json, json};
use testkit::wait_until;

use crate::support::bundle::Bundle;
use crate::support::engine::{self, Daemon};

const BUS_CONFIG: &str = "<busconfig><type>system</type><listen>unix:path=/run/dbus/system_bus_socket</listen>\
    <auth>EXTERNAL</auth><policy context=\"default\"><allow user=\"*\"/><allow own=\"*\"/>\
    <allow send_destination=\"*\"/><allow receive_sender=\"*\"/></policy></busconfig>";

const START_BUS_SCRIPT: &str =
    "mkdir -p /run/systemd/system /run/dbus && dbus-daemon --config-file=bus.conf --nofork --nopidfile";

/// A minimal D-Bus client.
struct Client {
    stream: UnixStream,
    serial: u32,
}

impl Client {
    fn new(socket: &Path) -> Client {
        let stream = UnixStream::connect(socket).unwrap();
        let mut client = Client { stream, serial: 0 };
        client
            .stream
            .write_all(b"\0AUTH EXTERNAL 30\r\nBEGIN\r\n")
            .unwrap();
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let mut byte = [0];
            client.stream.read_exact(&mut byte).unwrap();
            line.push(byte[0]);
        }
        client.call_bus("Hello", Writer::default());
        client
    }

    fn send(&mut self, mut message: Message) {
        self.serial += 1;
        message.serial = self.serial;
        self.stream.write_all(&message.encode()).unwrap();
    }

    /// Receives a message, or `None` when the bus closes.
    fn receive(&mut self) -> Option<Message> {
        let mut prefix = [0; PREFIX_BYTES];
        self.stream.read_exact(&mut prefix).ok()?;
        let mut bytes = vec![0; Message::length(&prefix).unwrap()];
        bytes[..PREFIX_BYTES].copy_from_slice(&prefix);
        self.stream.read_exact(&mut bytes[PREFIX_BYTES..]).ok()?;
        Some(Message::decode(&bytes).unwrap())
    }

    fn call_bus(&mut self, member: &str, body: Writer) {
        let mut message = Message::new(MessageKind::Call).with_body(body);
        message.path = "/org/freedesktop/DBus".into();
        message.interface = "org.freedesktop.DBus".into();
        message.member = member.into();
        message.destination = "org.freedesktop.DBus".into();
        self.send(message);
        while self.receive().unwrap().kind != MessageKind::Reply {}
    }

    fn send_job_removed(&mut self, to: &str, job: &str, unit: &str, result: &str) {
        let body = Writer::default().u32(7).path(job).string(unit).string(result);
        let mut signal = Message::new(MessageKind::Signal).with_body(body);
        signal.path = "/org/freedesktop/systemd1".into();
        signal.interface = "org.freedesktop.systemd1.Manager".into();
        signal.member = "JobRemoved".into();
        signal.destination = to.into();
        self.send(signal);
    }
}

/// The requests that the mock has received, and the settings for its responses.
#[derive(Default)]
struct MockState {
    units: BTreeMap<String, Properties>,
    property_updates: Vec<Properties>,
    calls: Vec<String>,
    /// A failed unit with this name has not been reset.
    has_failed_unit: bool,
    /// The result of the next job; `done` if empty.
    result: String,
}

fn handle_call(call: &Message, mock_state: &mut MockState) -> Result<Writer, &'static str> {
    let mut body = call.reader();
    mock_state.calls.push(call.member.clone());
    let unknown = "org.freedesktop.systemd1.NoSuchUnit";
    let job = || Writer::default().path("/org/freedesktop/systemd1/job/7");
    match call.member.as_str() {
        "Subscribe" => Ok(Writer::default()),
        "StartTransientUnit" => {
            assert_eq!(call.signature, "ssa(sv)a(sa(sv))");
            let name = body.string().unwrap().to_owned();
            assert_eq!(body.string().unwrap(), "replace");
            if mock_state.has_failed_unit || mock_state.units.contains_key(&name) {
                return Err("org.freedesktop.systemd1.UnitExists");
            }
            mock_state.units.insert(name, body.properties().unwrap());
            Ok(job())
        }
        "StopUnit" => mock_state
            .units
            .remove(body.string().unwrap())
            .map(|_| job())
            .ok_or(unknown),
        "ResetFailedUnit" => std::mem::take(&mut mock_state.has_failed_unit)
            .then(Writer::default)
            .ok_or(unknown),
        "SetUnitProperties" => {
            assert_eq!(call.signature, "sba(sv)");
            assert!(mock_state.units.contains_key(body.string().unwrap()));
            assert_eq!(body.u32().unwrap(), 1, "until the next boot");
            mock_state.property_updates.push(body.properties().unwrap());
            Ok(Writer::default())
        }
        other => panic!("{other} is not systemd's"),
    }
}

/// Serves requests until the bus closes. Before each result, an impostor on the bus signals that the job failed.
fn serve(mut service: Client, mut impostor: Client, mock_state: &Mutex<MockState>) {
    while let Some(call) = service.receive() {
        if call.kind != MessageKind::Call {
            continue;
        }
        let mut mock_state = mock_state.lock().unwrap();
        let answered = handle_call(&call, &mut mock_state);
        let result = std::mem::take(&mut mock_state.result);
        let has_job = answered.as_ref().is_ok_and(|body| *body != Writer::default());
        let mut reply = match answered {
            Ok(body) => Message::new(MessageKind::Reply).with_body(body),
            Err(name) => {
                let mut error = Message::new(MessageKind::Error)
                    .with_body(Writer::default().string("as the test wants it"));
                error.error = name.into();
                error
            }
        };
        reply.reply_serial = call.serial;
        reply.destination.clone_from(&call.sender);
        let job = "/org/freedesktop/systemd1/job/7";
        impostor.send_job_removed(&call.sender, job, "x.scope", "failed");
        service.send(reply);
        if has_job {
            service.send_job_removed("", "/org/freedesktop/systemd1/job/6", "other.scope", "failed");
            service.send_job_removed(
                "",
                job,
                "x.scope",
                if result.is_empty() { "done" } else { &result },
            );
        } else {
            mock_state.result = result;
        }
    }
}

struct SystemdFixture {
    bundle: Bundle,
    mock_state: Arc<Mutex<MockState>>,
    service: Option<std::thread::JoinHandle<()>>,
    daemon: Option<Daemon>,
    slice: String,
}

impl SystemdFixture {
    fn new(test: &str, script: &str) -> Option<SystemdFixture> {
        if !engine::are_installed(test, &["dbus-daemon", "nsenter", "setpriv"]) {
            return None;
        }
        let temp = engine::temp_directory();
        fs::write(temp.path().join("bus.conf"), BUS_CONFIG).unwrap();
        let daemon = Daemon::new(test, temp, script);
        let slice = format!("bulkheadtest{}{}.slice", std::process::id(), test.len());
        let mut bundle = Bundle::new(test, "echo started; exec sleep 1000");
        bundle.cgroup = Path::new("/").join(&slice);
        bundle.edit_config(|config| {
            config["linux"]["cgroupsPath"] = json!(format!("{slice}:test:c"));
            config["linux"]["resources"] = json!({
                "devices": [{ "allow": false, "access": "rwm" }],
                "memory": { "limit": 64 << 20 },
                "pids": { "limit": 30 },
            });
        });
        Some(SystemdFixture {
            bundle,
            mock_state: Arc::default(),
            service: None,
            daemon: Some(daemon),
            slice,
        })
    }

    /// Starts the mock under systemd's bus name.
    fn serve(&mut self) {
        let socket = self
            .daemon
            .as_ref()
            .unwrap()
            .path_in_namespace("/run/dbus/system_bus_socket");
        // Skip the host's own socket, which is visible until the script has mounted over it.
        let theirs = fs::metadata("/run/dbus/system_bus_socket").map(|socket| (socket.dev(), socket.ino()));
        wait_until("the bus", || {
            let ours = fs::metadata(&socket).map(|socket| (socket.dev(), socket.ino()));
            ours.is_ok_and(|ours| theirs.as_ref().ok() != Some(&ours)) && UnixStream::connect(&socket).is_ok()
        });
        let mut service = Client::new(&socket);
        service.call_bus(
            "RequestName",
            Writer::default().string("org.freedesktop.systemd1").u32(4),
        );
        let impostor = Client::new(&socket);
        let mock_state = Arc::clone(&self.mock_state);
        self.service = Some(std::thread::spawn(move || serve(service, impostor, &mock_state)));
    }

    fn mock_state(&self) -> std::sync::MutexGuard<'_, MockState> {
        self.mock_state.lock().unwrap()
    }

    fn call(&self, words: &[&str]) -> Output {
        let out = fs::File::create(self.bundle.path().join("out")).unwrap();
        let mut command = self.daemon.as_ref().unwrap().client(engine::runtime_binary());
        command
            .arg("--systemd-cgroup")
            .arg("--root")
            .arg(self.bundle.path().join("state"))
            .args(words)
            .args((words[0] == "create").then(|| format!("--bundle={}", self.bundle.path().display())))
            // Use a file, because a container would keep a pipe open.
            .stdout(out.try_clone().unwrap())
            .stderr(Stdio::from(out));
        let status = command.status().unwrap();
        let stdout = fs::read(self.bundle.path().join("out")).unwrap();
        Output {
            status,
            stdout,
            stderr: Vec::new(),
        }
    }

    #[track_caller]
    fn succeed(&self, words: &[&str]) -> String {
        let (code, text) = engine::exit_code_and_output(self.call(words));
        assert_eq!(code, 0, "{words:?}: {text}");
        text
    }

    fn cgroup(&self) -> Cgroup {
        let path = Path::new("/").join(&self.slice).join("test-c.scope");
        Cgroup::open(&Layout::detect().unwrap(), &path).unwrap()
    }
}

impl Drop for SystemdFixture {
    fn drop(&mut self) {
        // The mock's thread exits when the bus closes.
        drop(self.daemon.take());
        let served = self.service.take().map(std::thread::JoinHandle::join);
        if !std::thread::panicking() {
            served.map_or(Ok(()), |served| served).unwrap();
        }
    }
}

#[test]
fn scope_is_started_updated_and_stopped_through_systemd() {
    let test = "scope_is_started_updated_and_stopped_through_systemd";
    let Some(mut fixture) = SystemdFixture::new(test, START_BUS_SCRIPT) else {
        return;
    };
    fixture.serve();
    fixture.mock_state().has_failed_unit = true;
    fixture.bundle.edit_config(|config| {
        config["annotations"] = json!({ "org.systemd.property.TimeoutStopUSec": "uint64 5000000" });
    });
    fixture.succeed(&["create", "c"]);
    let properties = fixture.mock_state().units["test-c.scope"].clone();
    let property = |name: &str| {
        let found = properties.iter().find(|(one, _)| one == name);
        found
            .unwrap_or_else(|| panic!("{name} not in {properties:?}"))
            .1
            .clone()
    };
    assert_eq!(property("Slice"), Value::String(fixture.slice.clone()));
    assert_eq!(property("Delegate"), Value::Bool(true));
    assert_eq!(property("DefaultDependencies"), Value::Bool(false));
    assert_eq!(
        property("CollectMode"),
        Value::String("inactive-or-failed".into())
    );
    assert_eq!(property("TasksMax"), Value::U64(30));
    assert_eq!(property("TimeoutStopUSec"), Value::U64(5_000_000));
    assert_eq!(property("DevicePolicy"), Value::String("strict".into()));
    let memory = match Layout::detect().unwrap().is_v2() {
        true => "MemoryMax",
        false => "MemoryLimit",
    };
    assert_eq!(property(memory), Value::U64(64 << 20));
    let Value::U32Array(pids) = property("PIDs") else {
        panic!("{properties:?}");
    };
    // The placeholder process has left the scope.
    let state: Json = serde_json::from_str(&fixture.succeed(&["state", "c"])).unwrap();
    let inside: Vec<u32> = serde_json::from_str(&fixture.succeed(&["ps", "-f", "json", "c"])).unwrap();
    assert_eq!(json!(inside), json!([state["pid"]]));
    assert!(
        pids.len() == 1 && !inside.contains(&pids[0]),
        "{pids:?} {inside:?}"
    );
    // The cgroup files have the same exact limits as without systemd.
    let file = |controller: &str, name: &str| {
        let text = fs::read_to_string(fixture.cgroup().controller(controller).unwrap().join(name));
        text.unwrap().trim().to_owned()
    };
    assert_eq!(file("pids", "pids.max"), "30");
    fixture.succeed(&["start", "c"]);
    fixture.succeed(&["update", "--pids-limit", "40", "c"]);
    assert_eq!(file("pids", "pids.max"), "40");
    let told = vec![vec![("TasksMax".to_owned(), Value::U64(40))]];
    assert_eq!(fixture.mock_state().property_updates, told);
    fixture.succeed(&["exec", "c", "/bin/true"]);
    fixture.succeed(&["delete", "--force", "c"]);
    assert!(fixture.mock_state().units.is_empty() && !fixture.cgroup().exists());
    let calls = fixture.mock_state().calls.join(" ");
    assert!(
        calls.starts_with("Subscribe StartTransientUnit ResetFailedUnit StartTransientUnit "),
        "{calls}"
    );
    assert!(calls.ends_with("Subscribe StopUnit ResetFailedUnit"), "{calls}");
}

#[test]
fn failed_scope_creation_leaks_nothing() {
    let test = "failed_scope_creation_leaks_nothing";
    let Some(mut fixture) = SystemdFixture::new(test, START_BUS_SCRIPT) else {
        return;
    };
    fixture.serve();
    fixture.mock_state().result = "timeout".into();
    let (code, text) = engine::exit_code_and_output(fixture.call(&["create", "c"]));
    assert!(code == 1 && text.contains("\"timeout\""), "{code} {text}");
    // The runtime must not stop a scope that it did not create.
    fixture
        .mock_state()
        .units
        .insert("test-c.scope".into(), Vec::new());
    fixture.mock_state().calls.clear();
    let (code, text) = engine::exit_code_and_output(fixture.call(&["create", "c"]));
    assert!(code == 1 && text.contains("UnitExists"), "{code} {text}");
    let calls = fixture.mock_state().calls.join(" ");
    assert!(!calls.contains("StopUnit"), "{calls}");
    fixture.mock_state().units.clear();
    fixture
        .bundle
        .edit_config(|config| config["linux"]["cgroupsPath"] = json!("/no/scope"));
    let (code, text) = engine::exit_code_and_output(fixture.call(&["create", "c"]));
    assert!(code == 1 && text.contains("slice:prefix:name"), "{code} {text}");
    assert_eq!(
        fs::read_dir(fixture.bundle.path().join("state")).map_or(0, Iterator::count),
        0
    );
    assert!(!fixture.cgroup().exists());
}

#[test]
fn systemd_cgroup_flag_fails_without_systemd() {
    let test = "systemd_cgroup_flag_fails_without_systemd";
    for (script, words) in [
        ("sleep 1000000", "systemd not running on this host"),
        (
            "mkdir -p /run/systemd/system && sleep 1000000",
            "connect to systemd",
        ),
    ] {
        let Some(fixture) = SystemdFixture::new(test, script) else {
            return;
        };
        let told = engine::wait_for_output(words, || fixture.call(&["create", "c"]));
        assert_eq!(told.status.code(), Some(1));
        let state = fs::read_dir(fixture.bundle.path().join("state"));
        assert_eq!(state.map_or(0, Iterator::count), 0);
    }
}
