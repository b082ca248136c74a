//! Services, cluster DNS and port forwarding.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tests::cluster::{run, string_at};
use tests::{Cluster, ImageRoot, can_run, kernel, machine, patient, wait_for};

/// The response of the shop's front end when it has reached its backends.
const SHOP_PAGE: &str = "apples: 12\npears: 7";

#[test]
fn services_are_reachable_by_dns_name_and_cluster_ip() {
    if !can_run(
        "services_are_reachable_by_dns_name_and_cluster_ip",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(3, 3);
    cluster.apply_example("shop.yaml");
    for part in ["front", "catalog", "stock"] {
        cluster.wait_all_ready(&format!("app={part}"), 2, Duration::from_secs(60));
    }
    let fronts = cluster.list("pods", "app=front");
    let address = string_at(&cluster.get("service/front"), "/spec/clusterIP");
    // Use the short name, the fully qualified name and the cluster IP.
    for place in ["front", "front.default.svc.cluster.local", &address] {
        for pod in &fronts {
            let name = string_at(pod, "/metadata/name");
            let script = format!("timeout 10 wget -q -O - http://{place}/");
            let page = cluster.ctl_ok(&["exec", &name, "--", "sh", "-c", &script]);
            assert_eq!(page.trim(), SHOP_PAGE, "http://{place}/ as {name} sees it");
        }
    }
    // Service addresses are also available as environment variables.
    let name = string_at(&fronts[0], "/metadata/name");
    let script = "echo $FRONT_SERVICE_HOST $KUBERNETES_SERVICE_PORT";
    let places = cluster.ctl_ok(&["exec", &name, "--", "sh", "-c", script]);
    assert_eq!(places, format!("{address} 443\n"));
    let table = cluster.ctl_ok(&["get", "services"]);
    let row = table.lines().find(|line| line.starts_with("front"));
    let row: Vec<&str> = row.unwrap_or_default().split_whitespace().collect();
    assert_eq!(
        row.get(1..5),
        Some(&["NodePort", address.as_str(), "-", "80:30080/TCP"][..]),
        "{table}"
    );

    // `ctl why` reports a Service without endpoints.
    cluster.ctl_ok(&["scale", "deployment/stock", "--replicas", "0"]);
    wait_for("a reason", Duration::from_secs(30), || {
        let why = cluster.ctl_ok(&["why", "service/stock"]);
        why.contains("no endpoint").then_some(())
    });
}

/// One web server per node, and three Services without a selector.
const SELECTORLESS_SERVICES: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: old}
spec:
  selector: {matchLabels: {app: old}}
  template:
    metadata: {labels: {app: old}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: hello:1
          command: [sh, -c, "hostname > /www/index.html; exec httpd -f -p 8080 -h /www"]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: sliced}
spec: {ports: [{name: web, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: listed}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: bare}
spec: {clusterIP: None, ports: [{port: 8080}]}
"#;

#[test]
fn service_without_selector_routes_to_manual_endpoints() {
    if !can_run(
        "service_without_selector_routes_to_manual_endpoints",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(SELECTORLESS_SERVICES);
    cluster.wait_all_ready("app=old", 2, Duration::from_secs(60));
    let pods = cluster.list("pods", "app=old");
    let address = string_at(&pods[0], "/status/podIP");
    let slice = |name: &str, service: &str, port: &str| {
        format!(
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: {name}, labels: {{kubernetes.io/service-name: {service}}}}}\n\
             addressType: IPv4\nports: [{port}]\nendpoints: [{{addresses: [{address}], hostname: one}}]\n---\n"
        )
    };
    let endpoints = format!(
        "apiVersion: v1\nkind: Endpoints\nmetadata: {{name: listed}}\n\
         subsets: [{{addresses: [{{ip: {address}}}], ports: [{{port: 8080}}]}}]\n"
    );
    let slices = slice("a", "sliced", "{name: web, port: 8080}") + &slice("b", "bare", "{port: 8080}");
    cluster.apply(&(slices + &endpoints));
    let expected = string_at(&pods[0], "/metadata/name");
    for pod in &pods {
        let name = string_at(pod, "/metadata/name");
        for place in ["sliced", "listed", "bare:8080", "one.bare:8080"] {
            let script = format!("timeout 5 wget -q -O - http://{place}/");
            let page = wait_for(place, Duration::from_secs(20), || {
                let page = cluster.ctl(&["exec", &name, "--", "sh", "-c", &script]);
                (page.code == 0).then_some(page.stdout)
            });
            assert_eq!(page.trim(), expected, "http://{place}/ as {name} sees it");
        }
    }
    let table = cluster.ctl_ok(&["get", "endpointslices"]);
    let of_listed = table.lines().find(|line| line.starts_with("listed-"));
    assert!(of_listed.is_some_and(|line| line.contains(&address)), "{table}");
}

/// A pod that echoes its input, and sends `end` after the end of the input.
const ECHO: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command: [nc, -ll, -p, "7000", -e, sh, -c, cat; echo end]
      ports: [{name: talk, containerPort: 7000}]
      readinessProbe: {tcpSocket: {port: talk}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  selector: {app: echo}
  ports: [{name: speak, port: 70, targetPort: talk}]
"#;

/// Sends `bytes`, half-closes the connection, and returns the response.
fn round_trip(port: u16, bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(patient(Duration::from_secs(20))))?;
    let mut answer = Vec::new();
    std::thread::scope(|scope| {
        let mut sending = stream.try_clone()?;
        scope.spawn(move || {
            // Ignore write errors, because the caller detects a closed connection from the response.
            drop(sending.write_all(bytes));
            drop(sending.shutdown(Shutdown::Write));
        });
        stream.read_to_end(&mut answer)
    })?;
    Ok(answer)
}

#[test]
fn port_forward_reaches_a_pod_until_it_is_deleted() {
    if !can_run(
        "port_forward_reaches_a_pod_until_it_is_deleted",
        &["ip", "nft", "tc", "nsenter"],
    ) {
        return;
    }
    // The connections rotate over the controllers, and only one controller has the node's session.
    let cluster = Cluster::up(3, 1);
    cluster.apply(ECHO);
    cluster.wait_ready("echo");
    let forward = |words: &[&str]| {
        let mut command = cluster.command(&[&["port-forward", "--address", "127.0.0.1"], words].concat());
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("ctl");
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let ports = (1..words.len()).map(|_| {
            let line = lines.next().expect("a line for each port").expect("text");
            let port = line.strip_prefix("Forwarding from 127.0.0.1:");
            let port = port.and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
            port.unwrap_or_else(|| panic!("{line}"))
        });
        let ports: Vec<u16> = ports.collect();
        (child, ports, lines)
    };

    let (child, ports, _lines) = forward(&["service/echo", ":speak", ":70"]);
    let long = vec![b'.'; 4 << 20];
    for port in &ports {
        let answer = round_trip(*port, &long).expect("an answer");
        assert_eq!(answer.len(), long.len() + 4);
        assert!(answer.ends_with(b".end\n"));
    }
    // On a slow link, the agent finishes the call while its send buffer still holds the end of the response. With this length, the
    // controller then sends a WINDOW_UPDATE, which would reset a closed socket.
    let agent = cluster.process("node-1").pid;
    let limit =
        format!("--net --target {agent} tc qdisc add dev eth0 root tbf rate 20mbit burst 32k latency 400ms");
    let limited = run(Command::new("nsenter").args(limit.split(' ')));
    assert_eq!(limited.code, 0, "{}", limited.stderr);
    let request = &long[..1_150_000];
    for port in &ports {
        let answer = round_trip(*port, request).expect("an answer");
        assert_eq!(answer.len(), request.len() + 4, "on a slow link");
    }
    cluster.ctl_ok(&["delete", "pod", "echo"]);
    drop(round_trip(ports[0], b"hello"));
    let ended = child.wait_with_output().expect("ctl exits");
    let output = String::from_utf8_lossy(&ended.stderr);
    assert!(output.contains("lost connection to pod echo"), "{output}");

    cluster.apply(ECHO);
    cluster.wait_ready("echo");
    let (mut child, ports, mut lines) = forward(&["pod/echo", ":7001", ":talk"]);
    let nothing = round_trip(ports[0], b"hello").unwrap_or_default();
    assert!(nothing.is_empty(), "the closed port returned data");
    assert_eq!(
        round_trip(ports[1], b"hello ").expect("the other port is still forwarded"),
        b"hello end\n"
    );
    let line = lines.next().expect("a line").expect("text");
    assert_eq!(line, format!("Handling connection for {}", ports[0]));
    let mut output = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let line = output.next().expect("a line").expect("text");
    assert!(line.contains("-> 7001") && line.contains("refused"), "{line}");
    cluster.ctl_ok(&["delete", "pod", "echo"]);
    drop(round_trip(ports[1], b"hello"));
    assert_eq!(child.wait().expect("ctl exits").code(), Some(1));
}

const DNS_CLIENT: &str = "
apiVersion: v1
kind: Service
metadata: {name: near}
spec: {clusterIP: 10.96.0.21, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: far, namespace: kube-public}
spec: {clusterIP: 10.96.0.22, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: asker}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'asker:1', command: [sleep, '3600']}]
";

/// Both libraries query A and AAAA records at once. musl abandons the search list at the first response that is neither an address nor
/// NXDOMAIN.
#[test]
fn glibc_and_musl_resolve_short_and_qualified_service_names() {
    let name = "glibc_and_musl_resolve_short_and_qualified_service_names";
    if !can_run(name, &["ip", "nft", "ldd", "gcc", "musl-gcc"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let image = ImageRoot::new(&cluster, "asker-image");
    let compilers: [&[&str]; 2] = [&["gcc"], &["musl-gcc", "-static"]];
    for words in compilers {
        let (source, program) = (
            machine::root().join("tests/src/resolve.c"),
            cluster.directory().join("resolve"),
        );
        let compiled = run(Command::new(words[0])
            .args(&words[1..])
            .arg(source)
            .arg("-o")
            .arg(&program));
        assert_eq!(compiled.code, 0, "{}", compiled.stderr);
        image.add_program(&program, &Path::new("/by").join(words[0]));
    }
    image.import(&cluster, "asker:1");
    cluster.apply(DNS_CLIENT);
    cluster.wait_ready("asker");
    for program in ["/by/gcc", "/by/musl-gcc"] {
        for (name, found) in [
            ("near", "10.96.0.21"),
            ("NEAR.default", "10.96.0.21"),
            ("far.kube-public", "10.96.0.22"),
            ("far.kube-public.svc", "10.96.0.22"),
            ("far.kube-public.svc.cluster.local", "10.96.0.22"),
            ("far.kube-public.svc.cluster.local.", "10.96.0.22"),
            ("nobody.default.svc.cluster.local.", "no such name"),
        ] {
            let output = cluster.ctl_ok(&["exec", "asker", "--", program, name]);
            assert_eq!(output.trim(), found, "{program} {name}");
        }
    }
}

const LOCAL_BALANCER: &str = "
apiVersion: v1
kind: Service
metadata: {name: local}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: echo}, ports: [{port: 7070, targetPort: 7000}]}
";

#[test]
fn local_load_balancer_lists_only_nodes_with_a_ready_pod() {
    if !can_run(
        "local_load_balancer_lists_only_nodes_with_a_ready_pod",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let wait_until_listed = |expected: &[&str]| {
        wait_for(
            &format!("the addresses {expected:?}"),
            Duration::from_secs(20),
            || {
                let service = cluster.get("service/local");
                let listed = service["status"]["loadBalancer"]["ingress"].as_array();
                let listed: Vec<String> = listed
                    .into_iter()
                    .flatten()
                    .map(|one| string_at(one, "/ip"))
                    .collect();
                (listed == expected).then_some(())
            },
        );
    };
    cluster.apply(LOCAL_BALANCER);
    cluster.apply(ECHO);
    wait_until_listed(&[&string_at(&cluster.wait_ready("echo"), "/status/hostIP")]);
    cluster.ctl_ok(&["delete", "pod", "echo"]);
    wait_until_listed(&[]);
}

/// Returns the running DNS processes of a node.
fn dns_processes(cluster: &Cluster, node: &str) -> Vec<i32> {
    let directory = format!("/{}/{node}/", cluster.name);
    let is_dns = |pid: &i32| match kernel::command_line(*pid).as_slice() {
        [_, verb, path] => verb == "dns" && path.contains(&directory) && kernel::is_running(*pid),
        _ => false,
    };
    kernel::processes().into_iter().filter(is_dns).collect()
}

/// Answers every A query with 192.0.2.7, inside the network namespace of `pid`, at the address that /etc/resolv.conf names first.
fn start_upstream_dns(pid: i32) {
    let file = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut servers = file
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
    let address: Ipv4Addr = servers.next().unwrap_or(Ipv4Addr::LOCALHOST);
    let node = std::fs::File::open(format!("/proc/{pid}/ns/net")).expect("the node's network");
    let bind = move || {
        nix::sched::setns(node, nix::sched::CloneFlags::CLONE_NEWNET).expect("the node's network");
        let added = run(Command::new("ip").args(["addr", "replace", &format!("{address}/32"), "dev", "lo"]));
        assert_eq!(added.code, 0, "{}", added.stderr);
        UdpSocket::bind((address, 53)).expect("port 53")
    };
    let socket = std::thread::spawn(bind).join().expect("a socket");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            // RFC 1035, section 4.1: a header of 12 bytes, then the name, its type and its class.
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).expect("a name") + 5;
            let is_a = query[end - 3] == 1;
            let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, is_a.into(), 0, 0, 0, 0];
            let record: &[u8] = if is_a {
                &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 7]
            } else {
                &[]
            };
            socket
                .send_to(&[header.as_slice(), &query[12..end], record].concat(), client)
                .expect("a response");
        }
    });
}

#[test]
fn pods_keep_dns_while_the_agent_is_down_and_one_process_serves_it() {
    let name = "pods_keep_dns_while_the_agent_is_down_and_one_process_serves_it";
    if !can_run(name, &["ip", "nft", "nsenter"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    start_upstream_dns(cluster.process("node-1").pid);
    cluster.apply(&DNS_CLIENT.replace("asker:1", "hello:1"));
    let container = cluster.container_pids(&cluster.wait_ready("asker"))[0].to_string();
    let limit = Duration::from_secs(30);
    // Enter the container's namespaces directly, because `ctl exec` needs the agent.
    let resolves = |name: &str, address: &str| {
        wait_for(name, limit, || {
            let inside = [
                "-t",
                &container,
                "-n",
                "-m",
                "-r",
                "/bin/busybox",
                "nslookup",
                "-type=a",
                name,
            ];
            run(Command::new("nsenter").args(inside))
                .stdout
                .contains(address)
                .then_some(())
        });
    };
    let only_process_except = |previous: i32| {
        wait_for("one DNS process", limit, || {
            match dns_processes(&cluster, "node-1")[..] {
                [pid] if pid != previous => Some(pid),
                _ => None,
            }
        })
    };
    resolves("near.default.svc.cluster.local", "10.96.0.21");

    cluster.kill("node-1");
    resolves("far.kube-public.svc.cluster.local", "10.96.0.22");
    resolves("outside.example", "192.0.2.7");
    let first = only_process_except(0);
    assert!(!kernel::status(first)["Uid"].starts_with('0'), "it runs as root");

    cluster.bring_up();
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: later}, spec: {clusterIP: 10.96.0.23, ports: [{port: 80}]}}",
    );
    resolves("later.default.svc.cluster.local", "10.96.0.23");
    let second = only_process_except(first);

    nix::sys::signal::kill(nix::unistd::Pid::from_raw(second), nix::sys::signal::SIGKILL).expect("it runs");
    only_process_except(second);
    resolves("later.default.svc.cluster.local", "10.96.0.23");
}
