//! Commands that stream data to and from pods.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use tests::tools::BackgroundProcess;
use tests::{Tools, patient, timeout_flag, wait_for};

use super::{Check, MINUTE};

pub(crate) const CHECKS: &[Check] = &[
    ("logs", check_logs),
    ("logs of a job", check_job_logs),
    ("exec", check_exec),
    ("exec with unread output", check_exec_backpressure),
    ("exec with a slow consumer", check_exec_slow_consumer),
    ("cp", check_cp),
    ("attach", check_attach),
    ("debug", check_debug),
    ("port-forward", check_port_forward),
];

/// Returns more data than any buffer on the path holds.
fn large_payload() -> String {
    ".".repeat(1 << 20)
}

fn check_logs(tools: &Tools) {
    assert_eq!(tools.kubectl("logs echo -c main --tail=2"), "two\nthree\n");
    assert_eq!(tools.kubectl("logs echo --since=1h --limit-bytes=5"), "one\nt");
    assert_eq!(tools.kubectl("logs deployment/web"), "begun\n");
    tools.assert_fails(
        "logs echo --previous",
        "(BadRequest): container main has no previous run",
    );
    let following = tools.spawn("logs echo --follow --timestamps");
    assert!(following.wait_for_line("three").ends_with("Z three"));
    tools.kubectl("exec echo -- sh -c 'echo four > /proc/1/fd/1'");
    following.wait_for_line("Z four");
}

/// kubectl prefers running pods, so it must not mistake other pods for the Job's.
fn check_job_logs(tools: &Tools) {
    tools.kubectl("create job report --image=hello:1 -- echo reported");
    tools.kubectl(&format!(
        "wait --for=condition=Complete job/report {}",
        timeout_flag(50)
    ));
    assert_eq!(tools.kubectl("logs job/report"), "reported\n");
    tools.kubectl("label job report read=yes");
    tools.kubectl_with_input("replace -f -", &tools.kubectl("get job report -o yaml"));
    tools.kubectl("delete job report");
}

fn check_exec(tools: &Tools) {
    assert!(tools.kubectl_with_input("exec -i echo -- cat", &large_payload()) == large_payload());
    let failed = tools.run("exec deployment/web -- sh -c 'echo $COLOUR; echo no >&2; exit 3'");
    assert_eq!(
        (failed.code, failed.stdout.as_str(), failed.stderr.lines().next()),
        (3, "green\n", Some("no"))
    );
    tools.assert_fails("exec echo -- missing", "missing");
}

/// An unread stream blocks the program. No component buffers its output without limit.
fn check_exec_backpressure(tools: &Tools) {
    let mut command = tools.command("kubectl", "exec echo -- yes");
    let mut kubectl = command.stdout(Stdio::piped()).spawn().expect("kubectl");
    let mut output = kubectl.stdout.take().expect("a pipe");
    output.read_exact(&mut [0; 2]).expect("the first output");
    let mut before = 0;
    wait_for("the program to block", MINUTE, || {
        let printed = tools.kubectl("exec echo -- sh -c 'grep wchar /proc/$(pidof yes)/io'");
        let bytes: u64 = printed
            .trim()
            .trim_start_matches("wchar: ")
            .parse()
            .expect("a number");
        assert!(bytes < 64 << 20, "{bytes} bytes are buffered");
        (std::mem::replace(&mut before, bytes) == bytes).then_some(())
    });
    drop(output);
    kubectl.wait().expect("kubectl exits when its output closes");
}

/// The command exits while most of its output is in socket buffers, and kubectl sends its first ping after 5 s.
fn check_exec_slow_consumer(tools: &Tools) {
    let mut command = tools.command("kubectl", "exec echo -- head -c 3000000 /dev/zero");
    let mut kubectl = command.stdout(Stdio::piped()).spawn().expect("kubectl");
    let mut output = kubectl.stdout.take().expect("a pipe");
    output.read_exact(&mut [0]).expect("the first output");
    std::thread::sleep(Duration::from_secs(6));
    let rest = std::io::copy(&mut output, &mut std::io::sink()).expect("the output");
    assert_eq!(
        (1 + rest, kubectl.wait().expect("kubectl").code()),
        (3_000_000, Some(0))
    );
}

fn check_cp(tools: &Tools) {
    tools.write("sent", &large_payload());
    tools.kubectl("cp sent echo:/tmp/there");
    tools.kubectl("cp echo:/tmp/there back");
    assert!(std::fs::read_to_string(tools.directory().join("back")).expect("a file") == large_payload());
}

/// `run` attaches to the pod that it creates.
fn check_attach(tools: &Tools) {
    let printed = tools.kubectl_with_input(
        "run once -i --rm --restart=Never --image=hello:1 --command -- cat",
        "heard\n",
    );
    assert!(printed.contains("heard"), "{printed}");

    // Without `stdinOnce`, a client detaches after its input, and the container receives the input of all clients.
    let bytes = 2 * large_payload().len();
    tools.kubectl(&format!(
        "run open --stdin --leave-stdin-open --attach=false --restart=Never --image=hello:1 --command -- \
         sh -c 'head -c {bytes} | wc -c'"
    ));
    tools.kubectl(&format!(
        "wait --for=condition=Ready pod/open {}",
        timeout_flag(50)
    ));
    for _ in 0..2 {
        tools.kubectl_with_input("attach -i open", &large_payload());
    }
    wait_for("all input to arrive", MINUTE, || {
        (tools.kubectl("logs open").trim() == bytes.to_string()).then_some(())
    });
    tools.kubectl("delete pod open --grace-period=1");
}

fn check_debug(tools: &Tools) {
    tools.kubectl("run looked --image=hello:1 --command -- sleep 4321");
    tools.kubectl(&format!(
        "wait --for=condition=Ready pod/looked {}",
        timeout_flag(50)
    ));
    let printed = tools.kubectl_with_input(
        "debug looked -i --image=hello:1 --target=looked -- sh",
        "ps\nexit\n",
    );
    assert!(printed.contains("sleep 4321"), "{printed}");
    tools.kubectl("delete pod looked --grace-period=1");
}

fn connector(forwarding: &BackgroundProcess) -> impl Fn() -> TcpStream + use<> {
    let line = forwarding.wait_for_line("Forwarding from");
    let address = line.split(' ').nth(2).expect("an address").to_owned();
    move || {
        let stream = TcpStream::connect(&address).expect("a connection");
        stream.set_read_timeout(Some(patient(MINUTE))).expect("a limit");
        stream
    }
}

/// Sends `text`, half-closes the connection, and returns the response.
fn round_trip(mut stream: TcpStream, text: &str) -> String {
    let mut answer = String::new();
    std::thread::scope(|scope| {
        let mut sending = stream.try_clone().expect("a descriptor");
        scope.spawn(move || {
            sending
                .write_all(text.as_bytes())
                .expect("the connection is open");
            sending.shutdown(Shutdown::Write).expect("it is open");
        });
        stream.read_to_string(&mut answer).expect("an answer");
    });
    answer
}

fn check_port_forward(tools: &Tools) {
    let to_pod = tools.spawn("port-forward pod/echo :7000 --address=127.0.0.1");
    let echo = connector(&to_pod);
    // Two connections are open at once, and one of them stays silent.
    let _silent = echo();
    let answer = round_trip(echo(), &large_payload());
    assert!(
        answer == large_payload() + "end\n",
        "{} bytes came back",
        answer.len()
    );
    for target in ["deployment/web :8080", "service/web :80"] {
        let forwarding = tools.spawn(&format!("port-forward {target} --address=127.0.0.1"));
        let page = round_trip(connector(&forwarding)(), "GET / HTTP/1.0\r\n\r\n");
        assert!(page.contains("Hello from Bulkhead"), "{target}: {page}");
    }
    let to_closed_port = tools.spawn("port-forward pod/echo :7001 --address=127.0.0.1");
    let _waiting = connector(&to_closed_port)();
    to_closed_port.wait_for_line("error forwarding port 7001 to pod echo");
}
