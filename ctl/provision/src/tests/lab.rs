//! A workstation with a signed release, and hosts that consist of a real sshd on loopback and private system directories.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::ssh::Session;
use crate::{CheckOptions, ClusterFile, ProvisionError, Provisioner, SshOptions};

/// The password of the user `ann`. The user `bob` needs none for sudo, and `eve` may not use sudo.
pub(super) const PASSWORD: &str = "it's $secret";

const CREATE_WORKSTATION: &str = r#"
    for key in id signer; do ssh-keygen -q -t ed25519 -N '' -f $key; done
    mkdir release
    echo package >release/bulkhead-1.2.3-$(uname -m).tar.xz
    "$1/../../deploy/sign" release signer
    printf '%s\n' "IdentityFile $PWD/id" 'IdentitiesOnly yes' 'IdentityAgent none' 'HostName 127.0.0.1' 'User root' \
        "UserKnownHostsFile $PWD/known_hosts" 'GlobalKnownHostsFile none' 'KexAlgorithms curve25519-sha256' >ssh_config
"#;

const CREATE_HOST: &str = r#"
    mkdir -p $1/etc/pam.d $1/etc/bulkhead $1/etc/alternatives $1/run/sshd $1/run/systemd/system $1/usr/local/bin $1/var/lib $1/var/cache $1/var/tmp
    ssh-keygen -q -t ed25519 -N '' -f $1/etc/key
    echo "[127.0.0.1]:$2 $(cat $1/etc/key.pub)" >>known_hosts
    printf 'Host %s\nPort %s\n' $1 $2 >>ssh_config
    printf '#!/bin/sh\ncat /etc/units\n' >$1/usr/local/bin/systemctl
    chmod +x $1/usr/local/bin/systemctl
    cp id.pub $1/etc
    cd $1/etc
    ln -s "$(realpath "$(command -v awk)")" alternatives/awk
    echo $1 >hostname
    echo "127.0.0.1 $1" >hosts
    printf '%s: files\n' passwd group shadow hosts >nsswitch.conf
    echo 2g >disk-size
    : >units
    : >network
    printf '%s:x:%s:0::/:/bin/sh\n' root 0 sshd 60000 ann 60001 bob 60002 eve 60003 >passwd
    echo root:x:0: >group
    printf "%s:$(openssl passwd -6 "$3"):20000::::::\n" root ann bob eve >shadow
    printf '%s\n' 'ann ALL=(ALL) ALL' 'bob ALL=(ALL) NOPASSWD: ALL' 'Defaults !syslog, !fqdn, !mail_no_user' >sudoers
    printf '%s\n' 'auth required pam_unix.so nodelay' 'account required pam_permit.so' 'session required pam_permit.so' >pam.d/other
    printf '%s\n' 'HostKey /etc/key' 'AuthorizedKeysFile /etc/id.pub' 'StrictModes no' 'AuthenticationMethods publickey' >sshd_config
"#;

pub(super) struct Lab {
    servers: JoinSet<()>,
    directory: TempDir,
}

impl Lab {
    /// Returns `None`, and records a skipped test, if this machine cannot run the hosts.
    pub(super) async fn start(hosts: &[&str]) -> Option<Self> {
        let can_unshare = Command::new("unshare")
            .args(["-mu", "true"])
            .status()
            .is_ok_and(|status| status.success());
        if !can_unshare
            || !["/usr/sbin/sshd", "/usr/bin/sudo"]
                .iter()
                .all(|path| Path::new(path).exists())
        {
            testkit::skip(
                std::thread::current().name().unwrap(),
                "needs root, openssh-server and sudo",
            );
            return None;
        }
        let mut lab = Self {
            servers: JoinSet::new(),
            directory: tempfile::tempdir().unwrap(),
        };
        lab.run_with(CREATE_WORKSTATION, &[env!("CARGO_MANIFEST_DIR")]);
        let mut file = "name: prod\nrelease: {from: release, keyFile: signer.pub}\nhosts:\n".to_owned();
        for host in hosts {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            lab.run_with(
                CREATE_HOST,
                &[host, &listener.local_addr().unwrap().port().to_string(), PASSWORD],
            );
            lab.servers.spawn(serve(listener, lab.path(host)));
            file += &format!("- {{ssh: {host}, roles: [controller, agent]}}\n");
        }
        fs::write(lab.path("cluster.yaml"), file).unwrap();
        Some(lab)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs a shell script in the lab's directory, where each host has a subdirectory.
    pub(super) fn run(&self, script: &str) {
        self.run_with(script, &[]);
    }

    fn run_with(&self, script: &str, arguments: &[&str]) {
        let status = Command::new("sh")
            .args(["-ec", &format!("umask 022\n{script}"), "sh"])
            .args(arguments)
            .current_dir(&self.directory)
            .status();
        assert!(status.unwrap().success(), "{script}");
    }

    pub(super) async fn stop_listening(&mut self) {
        self.servers.shutdown().await;
    }

    fn options(&self, password: Option<&str>) -> SshOptions {
        SshOptions {
            config: Some(self.path("ssh_config")),
            sudo_password: password.map(str::to_owned),
            has_terminal: false,
        }
    }

    pub(super) async fn open(&self, host: &str, password: Option<&str>) -> Result<Session, ProvisionError> {
        Session::open(host, &self.options(password)).await
    }

    /// Plans `cluster.yaml`, and executes the plan.
    pub(super) async fn apply(&self) -> Result<(), ProvisionError> {
        let (file, contexts) = (
            ClusterFile::read(&self.path("cluster.yaml"))?,
            super::contexts::contexts_in(self.directory.path()),
        );
        let provisioner = Provisioner::connect(file, contexts, &self.options(None)).await?;
        let result = async {
            provisioner
                .execute(&provisioner.plan().await?, &CheckOptions::default(), &drop)
                .await
        }
        .await;
        provisioner.close().await;
        result
    }
}

async fn serve(listener: TcpListener, root: PathBuf) {
    let mut children = Vec::new();
    loop {
        let socket = listener.accept().await.unwrap().0.into_std().unwrap();
        socket.set_nonblocking(false).unwrap();
        let socket = OwnedFd::from(socket);
        let mut command = tokio::process::Command::new("unshare");
        command
            .args(["-mu", "sh", "-c", include_str!("sshd.sh")])
            .current_dir(&root)
            .kill_on_drop(true);
        children.push(
            command
                .stdin(socket.try_clone().unwrap())
                .stdout(socket)
                .spawn()
                .unwrap(),
        );
    }
}
