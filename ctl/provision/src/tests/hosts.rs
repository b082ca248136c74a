//! The transport, and the faults of hosts and releases.

use std::fs;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::lab::{Lab, PASSWORD};
use crate::ProvisionError;
use crate::ssh::needs_prompt;

#[track_caller]
fn assert_fails<T>(result: Result<T, ProvisionError>, parts: &[&str]) -> ProvisionError {
    let error = result.err().expect("an error");
    let message = error.to_string();
    assert!(
        parts.iter().all(|part| message.contains(part)) && !message.contains("secret"),
        "{message}"
    );
    error
}

#[tokio::test]
async fn values_arrive_literally_through_a_jump_host_and_a_noisy_login() {
    let Some(lab) = Lab::start(&["jump", "a"]).await else {
        return;
    };
    lab.run("echo ProxyJump jump >>ssh_config; mkdir a/etc/ssh; echo 'echo Welcome' >a/etc/ssh/sshrc");
    let session = lab.open("a", None).await.unwrap();
    assert_eq!(session.address, None);
    let value = " -n $(echo a) `echo b`; '\"\\ * %s é\r\n\n";
    session.call(&["record", value]).await.unwrap();
    assert_eq!(
        fs::read_to_string(lab.path("a/etc/bulkhead/cluster.json")).unwrap(),
        value
    );
    assert_fails(session.call(&["record", "a\0b"]).await, &["NUL"]);
    assert_fails(
        session.call(&["ca"]).await,
        &["a: cat: /etc/bulkhead/controller/ca.pem: No such file"],
    );
    session.close().await;
    lab.run("grep -q Accepted jump/var/sshd.log; test ! -e a/run/bulkhead-apply/work");
}

#[tokio::test]
async fn sudo_works_with_and_without_a_password() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    assert_fails(lab.open("ann@a", None).await, &["--ask-sudo-password"]);
    assert_fails(
        lab.open("ann@a", Some("wrong secret")).await,
        &["sudo rejected the password"],
    );
    assert_fails(
        lab.open("eve@a", Some(PASSWORD)).await,
        &["sudoers", "must be root"],
    );
    for (host, password) in [
        ("ann@a", Some(PASSWORD)),
        ("bob@a", Some(PASSWORD)),
        ("bob@a", None),
    ] {
        let session = lab.open(host, password).await.unwrap();
        assert_eq!(session.address, Some([127, 0, 0, 1].into()));
        session
            .upload("bytes", &Vec::from_iter(0..=255).repeat(1000))
            .await
            .unwrap();
        session
            .call(&["record", "only root can write this"])
            .await
            .unwrap();
        session.close().await;
    }
}

#[tokio::test]
async fn changed_unknown_and_unreachable_hosts_stop_the_run() {
    let Some(mut lab) = Lab::start(&["a", "b"]).await else {
        return;
    };
    lab.run("cp a/etc/key a/etc/key.pub b/etc");
    assert!(!needs_prompt(&assert_fails(
        lab.apply().await,
        &["HAS CHANGED", "`ssh b`"]
    )));
    lab.run("rm known_hosts");
    assert!(needs_prompt(&assert_fails(
        lab.apply().await,
        &["a: Host key verification failed"]
    )));
    lab.stop_listening().await;
    assert_fails(lab.apply().await, &["Connection refused", "`ssh a`", "`ssh b`"]);
    lab.run("rmdir a/etc/bulkhead");
}

#[tokio::test]
async fn lock_excludes_a_second_run_until_ssh_is_killed() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    let first = lab.open("a", None).await.unwrap();
    assert_fails(
        lab.apply().await,
        &["a: another `ctl cluster apply` has locked this host (PID "],
    );
    drop(first);
    testkit::eventually("the lock", async || lab.open("a", None).await.ok())
        .await
        .close()
        .await;
}

#[tokio::test]
async fn faults_of_all_hosts_are_reported_before_any_change() {
    let Some(lab) = Lab::start(&["a", "b"]).await else {
        return;
    };
    lab.run("echo k3s.service loaded active running >a/etc/units; echo 1m >b/etc/disk-size; echo A >b/etc/hostname");
    lab.run("mkdir -p a/var/lib/bulkhead/controller/log");
    assert_fails(
        lab.apply().await,
        &[
            "a: runs k3s.service",
            "a: has a controller's files",
            "b: has only 1 MiB",
            "b: has the same name as a",
        ],
    );
    lab.run(r#"for h in a b; do echo '{"name": "n", "clusterId": "id-'$h'", "key": "secret"}' >$h/etc/bulkhead/node.json; done"#);
    assert_fails(lab.apply().await, &["different clusters (a in id-a; b in id-b)"]);
    lab.run("echo secret >a/etc/bulkhead/node.json");
    assert_fails(lab.apply().await, &["a: /etc/bulkhead/node.json is damaged"]);
    lab.run("rmdir a/run/systemd/system");
    assert_fails(lab.apply().await, &["a: the host does not run systemd"]);
}

#[tokio::test]
async fn upload_to_a_full_disk_reports_the_cause_and_closes_the_session() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    lab.run("echo 64k >a/etc/disk-size");
    let session = lab.open("a", None).await.unwrap();
    assert_fails(
        session.upload("big", &vec![0; 8 << 20]).await,
        &["No space left", "/var/cache/bulkhead-apply/big"],
    );
    assert_fails(session.call(&["programs"]).await, &["the connection was lost"]);
}

#[tokio::test]
async fn files_of_an_interrupted_init_are_moved_aside() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    let session = lab.open("a", None).await.unwrap();
    session.call(&["prepare_controller"]).await.unwrap();
    lab.run("mkdir -p a/var/lib/bulkhead/controller/log");
    assert!(
        session
            .call(&["facts"])
            .await
            .unwrap()
            .contains("leftovers=interrupted")
    );
    session.call(&["prepare_controller"]).await.unwrap();
    lab.run("cd a/var/lib/bulkhead/controller; test ! -e log; test -d removed-*/log; touch member.json");
    assert_fails(session.call(&["prepare_controller"]).await, &["after the plan"]);
    session.close().await;
}

#[tokio::test]
async fn damaged_release_is_refused_from_a_directory_and_from_a_url() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    lab.run("echo damage | tee -a release/*.tar.xz >/dev/null");
    assert_fails(lab.apply().await, &[".tar.xz has the checksum"]);

    let (listener, root) = (
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
        lab.path("release"),
    );
    lab.run(&format!(
        "sed -i 's|from: release|from: http://{}/|' cluster.yaml",
        listener.local_addr().unwrap()
    ));
    tokio::spawn(async move {
        loop {
            let (mut socket, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while socket.read_line(&mut head).await.unwrap() > 2 {}
            let response = match fs::read_to_string(root.join(head.split([' ', '/']).nth(2).unwrap())) {
                Ok(body) => format!("HTTP/1.0 200 OK\r\n\r\n{body}"),
                Err(_) => "HTTP/1.0 404 Not Found\r\n\r\n".to_owned(),
            };
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    });
    for (change, expected) in [
        (":", ".tar.xz has the checksum"),
        (
            "sed -i 's|install.sh|../x|' release/SHA256SUMS",
            "is not signed by the key",
        ),
        (
            "rm release/*.sig",
            "SHA256SUMS.sig: the server responded with 404",
        ),
        (
            "sed -i 's/keyFile: signer.pub/unsigned: true/' cluster.yaml",
            "SHA256SUMS:2: expected",
        ),
        (": >release/SHA256SUMS", "exactly one version"),
        ("truncate -s 65K release/SHA256SUMS", "cannot download"),
    ] {
        lab.run(change);
        assert_fails(lab.apply().await, &[expected]);
    }
    lab.run("rmdir a/etc/bulkhead");
}

#[tokio::test]
async fn settings_that_the_program_does_not_list_are_refused() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    lab.run("cd a/usr/local/bin; echo 'echo \"[env: BULKHEAD_BRIDGE=]\"' >bulkhead-agent; chmod +x bulkhead-agent");
    let session = lab.open("a", None).await.unwrap();
    let words = [
        "check_settings",
        "agent",
        "BULKHEAD_BRIDGE",
        "BULKHEAD_LOG",
        "HTTPS_PROXY",
        "BULKHEAD_BRIDG",
    ];
    assert_fails(session.call(&words).await, &["has no setting BULKHEAD_BRIDG;"]);
    session.close().await;
}

#[tokio::test]
async fn each_host_needs_the_files_of_its_own_architecture() {
    let Some(lab) = Lab::start(&["a", "b"]).await else {
        return;
    };
    lab.run("echo 'echo Linux x86_64' >a/usr/local/bin/uname; echo 'echo Linux aarch64' >b/usr/local/bin/uname; chmod +x ?/usr/local/bin/uname");
    lab.run("sed -i 's/keyFile: signer.pub/unsigned: true/' cluster.yaml; rm release/*");
    let add = |name| {
        lab.run(&format!(
            "cd release; echo {name} >bulkhead-{name}; sha256sum bulkhead-* >SHA256SUMS"
        ))
    };
    add("1.2.3-x86_64.tar.xz");
    add("ctl-1.2.3-macos-aarch64.tar.gz");
    assert_fails(
        lab.apply().await,
        &["b: install.sh: ", "no files for this aarch64 machine"],
    );
    add("1.2.3-aarch64.tar.xz");
    // The files are not archives, so each installation fails with the name of the file that it has received and verified.
    lab.run("for h in a b; do for p in systemd-sysusers nft ip tc; do ln -s /bin/true $h/usr/local/bin/$p; done; done");
    assert_fails(
        lab.apply().await,
        &[
            "a: install.sh: cannot unpack bulkhead-1.2.3-x86_64",
            "b: install.sh: cannot unpack bulkhead-1.2.3-aarch64",
        ],
    );
}

#[tokio::test]
async fn host_with_a_wrong_network_is_refused_before_any_change() {
    let Some(lab) = Lab::start(&["a"]).await else {
        return;
    };
    // The listener exits with sshd, which has the process ID of this script's parent.
    let network = "ip link set lo up; ip link add eth0 up type bridge; ip address add 10.244.0.5/24 dev eth0
        ip route add default via 10.244.0.1; ip route add unreachable 203.0.113.0/24
        (busybox httpd -f -p 7444 & tail --pid $PPID -f /dev/null; kill $!) &
        timeout 60 sh -c 'until ss -ltn | grep 7444; do sleep 0.05; done'";
    fs::write(lab.path("a/etc/network"), network).unwrap();
    lab.run("echo localhost >a/etc/hostname; sed -i 's/ssh: a,/& address: 10.244.0.5,/' cluster.yaml");
    assert_fails(
        lab.apply().await,
        &[
            "10.244.0.5 is in `init.podCIDR`",
            "busybox uses port 7444",
            "host name is localhost",
        ],
    );
    for (address, expected) in [
        ("203.0.113.1", "cannot reach its own `address`"),
        ("127.0.0.1", "hosts[0].address: expected"),
    ] {
        lab.run(&format!(
            "sed -i 's/address: [0-9.]*/address: {address}/' cluster.yaml"
        ));
        assert_fails(lab.apply().await, &[expected]);
    }
    lab.run("sed -i 's/address: [0-9.]*,//' cluster.yaml; echo 'init: {podCIDR: 10.1.0.0/16, serviceCIDR: 10.244.0.0/30}' >>cluster.yaml");
    assert_fails(
        lab.apply().await,
        &["gateway 10.244.0.1 is in `init.serviceCIDR`"],
    );
    lab.run("openssl rand -hex 32 >key; echo 'backups: {schedule: banana, to: /srv, keyFile: key}' >>cluster.yaml");
    assert_fails(lab.apply().await, &["not a calendar event"]);
    lab.run("rmdir a/etc/bulkhead");
}
