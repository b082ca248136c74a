//! Debian's nginx, PostgreSQL and Redis run under the profiles that `ctl seccomp learn` records.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, ImageRoot, can_run, machine, timeout_flag, wait_for};

use crate::databases::postgres;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The system calls of x86-64. Profiles also name those of other architectures.
const NATIVE_SYSCALLS: &str = "/usr/include/x86_64-linux-gnu/asm/unistd_64.h";

/// A server, a client command that uses it, and the last line of a clean shutdown.
struct Server {
    name: &'static str,
    container: &'static str,
    client: &'static str,
    response: &'static str,
    shutdown: &'static str,
}

const SERVERS: [Server; 3] = [
    Server {
        name: "nginx",
        container: r#"
          image: servers:1
          command:
            - sh
            - -ec
            - |
              mkdir -p /var/lib/nginx /srv
              echo served >/srv/index.html
              echo 'user root; daemon off; error_log stderr notice; pid /tmp/pid; events {}
                http { access_log off; sendfile on; server { listen 80; root /srv; } }' >/tmp/nginx.conf
              exec /usr/sbin/nginx -e stderr -c /tmp/nginx.conf
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 10}"#,
        client: "wget -qO- http://127.0.0.1/",
        response: "served",
        shutdown: "exited with code 0",
    },
    Server {
        name: "redis",
        container: r#"
          image: servers:1
          command: [/usr/bin/redis-server, --dir, /tmp, --appendonly, 'yes', --save, 3600 1]
          readinessProbe: {exec: {command: [/usr/bin/redis-cli, ping]}, periodSeconds: 1, timeoutSeconds: 10}"#,
        client: "/usr/bin/redis-cli set a stored && /usr/bin/redis-cli save && /usr/bin/redis-cli get a",
        response: "stored",
        shutdown: "ready to exit, bye bye",
    },
    Server {
        name: "postgres",
        container: r#"
          image: postgres:1
          securityContext: {runAsUser: 999, runAsGroup: 999}
          env: [{name: TZ, value: UTC}, {name: PATH, value: 'PROGRAMS:/bin'}]
          command:
            - sh
            - -ec
            - |
              [ -d /data/pg ] || initdb -D /data/pg -U postgres --auth=trust --no-sync --locale=C
              exec postgres -D /data/pg -c unix_socket_directories=/tmp -c jit=off
          lifecycle: {preStop: {exec: {command: [pg_ctl, stop, -D, /data/pg, -m, fast, -W]}}}
          readinessProbe: {exec: {command: [pg_isready, -h, /tmp]}, periodSeconds: 1, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}"#,
        client: "pg_dump -h /tmp -U postgres postgres",
        response: "database dump complete",
        shutdown: "database system is shut down",
    },
];

fn stateful_set(name: &str, container: &str) -> String {
    postgres::with_programs(&format!(
        "apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: {name}}}
spec:
  serviceName: {name}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      containers:
        - name: main{container}
"
    ))
}

fn import_servers(cluster: &Cluster) {
    let image = ImageRoot::new(cluster, "servers");
    // The package redis-server only adds a service and a link to this program.
    for (program, place) in [
        ("/usr/sbin/nginx", "/usr/sbin/nginx"),
        ("/usr/bin/redis-check-rdb", "/usr/bin/redis-server"),
        ("/usr/bin/redis-cli", "/usr/bin/redis-cli"),
    ] {
        image.add_program(Path::new(program), Path::new(place));
    }
    image.import(cluster, "servers:1");
}

fn wait_for_rollout(cluster: &Cluster, target: &str) {
    let rollout = cluster.ctl(&["rollout", "status", target, &timeout_flag(120)]);
    assert_eq!(rollout.code, 0, "{}", cluster.ctl(&["why", target]).stdout);
}

/// Returns the native system calls that the kernel's filter for a container allows, from the specification that the runtime received.
fn allowed_syscalls(cluster: &Cluster, pod: &str, native: &BTreeSet<&str>) -> usize {
    let pod = cluster.get(&format!("pod/{pod}"));
    let (node, uid) = (
        string_at(&pod, "/spec/nodeName"),
        string_at(&pod, "/metadata/uid"),
    );
    let path = format!("/run/bulkhead/{}/{node}/pods/{uid}/main-0.json", cluster.name);
    let spec: Value = serde_json::from_slice(&fs::read(&path).expect(&path)).expect("JSON");
    let rules = spec
        .pointer("/config/linux/seccomp/syscalls")
        .and_then(Value::as_array)
        .expect("a profile");
    let rules = rules.iter().filter(|rule| rule["action"] != "SCMP_ACT_ERRNO");
    let names = rules
        .flat_map(|rule| rule["names"].as_array().expect("names"))
        .filter_map(Value::as_str);
    BTreeSet::from_iter(names.filter(|name| native.contains(name))).len()
}

fn learn_and_enforce(cluster: &Cluster, server: &Server, native: &BTreeSet<&str>) {
    let (name, target, pod) = (
        server.name,
        format!("sts/{}", server.name),
        format!("{}-0", server.name),
    );
    let use_server = || {
        let output = cluster.ctl_ok(&["exec", &pod, "--", "sh", "-c", server.client]);
        assert!(output.contains(server.response), "{name}: {output}");
    };
    wait_for_rollout(cluster, &target);
    cluster.ctl_ok(&["seccomp", "learn", &target, "--for", "0s", &timeout_flag(120)]);
    // In audit mode, the filter allows or records exactly the calls of the default profile.
    let default = allowed_syscalls(cluster, &pod, native);
    use_server();
    cluster.ctl_ok(&["seccomp", "audit", &target, "--merge"]);
    // A background task may make a new call at any time, which a test cannot exclude.
    cluster.ctl_ok(&["seccomp", "enforce", &target, "--force"]);
    wait_for_rollout(cluster, &target);
    use_server();
    let learned = allowed_syscalls(cluster, &pod, native);
    println!("{name}: {learned} of {default} system calls");
    assert!(learned * 2 <= default, "{name}: {learned} of {default}");

    let log = cluster.directory().join(format!("{name}.log"));
    let file = fs::File::create(&log).expect("a file");
    let mut logs = cluster
        .command(&["logs", "-f", &pod])
        .stdout(file)
        .spawn()
        .expect("ctl");
    wait_for("the log", TIMEOUT, || {
        (fs::metadata(&log).ok()?.len() > 0).then_some(())
    });
    cluster.ctl_ok(&["delete", &target]);
    logs.wait().expect("the end of the log");
    let log = fs::read_to_string(&log).expect("the log");
    assert!(
        log.contains(server.shutdown) && !log.contains("not implemented"),
        "{name}: {log}"
    );
}

/// Follows a call that only appears later through audit mode and enforcement, with a profile that also lists a forbidden call.
fn check_unlisted_calls(cluster: &Cluster) {
    let container = "\n          image: hello:1\n          command: [sh, -c, 'trap \"rmdir /tmp/a; exit\" TERM; sleep 600 & wait']";
    cluster.apply(&stateful_set("shell", container));
    wait_for_rollout(cluster, "sts/shell");
    assert!(
        cluster
            .ctl(&["seccomp", "enforce", "sts/shell"])
            .stderr
            .contains("has no learned profile")
    );
    cluster.ctl_ok(&["seccomp", "learn", "sts/shell", "--for", "0s"]);
    let listed = string_at(&cluster.get("configmap/shell-seccomp"), "/data/main");
    assert!(
        listed.contains("rmdir\n") && !listed.contains("mkdir"),
        "the shutdown is recorded: {listed}"
    );

    let exec = |script: &str| cluster.ctl(&["exec", "shell-0", "--", "sh", "-c", script]);
    assert_eq!(exec("mkdir /tmp/a").code, 0);
    assert!(
        cluster
            .ctl_ok(&["seccomp", "audit", "sts/shell"])
            .contains("mkdir")
    );
    assert!(
        cluster
            .ctl(&["seccomp", "enforce", "sts/shell"])
            .stderr
            .contains("mkdir")
    );
    cluster.ctl_ok(&["seccomp", "audit", "sts/shell", "--merge"]);
    let listed = string_at(&cluster.get("configmap/shell-seccomp"), "/data/main");
    let patch = serde_json::json!({"data": {"main": format!("{listed}sethostname\n")}}).to_string();
    cluster.ctl_ok(&["patch", "configmap/shell-seccomp", "-p", &patch]);
    cluster.ctl_ok(&["seccomp", "enforce", "sts/shell"]);
    wait_for_rollout(cluster, "sts/shell");

    assert_eq!(exec("mkdir /tmp/a").code, 0);
    assert!(exec("ln -s a /tmp/b").stderr.contains("Function not implemented"));
    assert!(exec("hostname a").stderr.contains("Operation not permitted"));
    let parts = [
        "SyscallNotLearned",
        "symlink",
        "SyscallDenied",
        "1 call of sethostname",
    ];
    cluster.wait_for_diagnosis("sts/shell", &parts);
}

#[test]
fn servers_run_under_learned_profiles_with_half_the_system_calls() {
    let test = "servers_run_under_learned_profiles_with_half_the_system_calls";
    if !can_run(test, &["ip", "nft", "nginx", "redis-check-rdb"]) || !postgres::is_installed(test) {
        return;
    }
    let Ok(header) = fs::read_to_string(NATIVE_SYSCALLS) else {
        machine::skip(test, "needs Debian's package linux-libc-dev for x86-64");
        return;
    };
    let native = BTreeSet::from_iter(
        header
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("__NR_")),
    );
    let cluster = Cluster::up(1, 2);
    import_servers(&cluster);
    postgres::import_image(&cluster);
    for server in &SERVERS {
        cluster.apply(&stateful_set(server.name, server.container));
    }
    std::thread::scope(|scope| {
        for server in &SERVERS {
            scope.spawn(|| learn_and_enforce(&cluster, server, &native));
        }
        check_unlisted_calls(&cluster);
    });
}
