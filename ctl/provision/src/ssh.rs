//! A root shell on a host, through the user's own `ssh`. `host/session.sh` is the other end, and describes the protocol.
//!
//! The remote command is a constant. All values travel on standard input, so no shell parses them and no process list shows them.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use client::error::CtlError;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::ProvisionError;

const SCRIPT: &str = concat!(
    include_str!("host/operations.sh"),
    include_str!("host/upgrade.sh"),
    include_str!("host/session.sh")
);
/// Prints [`READY`], and runs the script from standard input. It does not contain the marker, because sudo's errors quote the command.
const LOADER: &str = r#"printf %s-ready: bulkhead; IFS= read -r -d "" script && eval "$script""#;
const READY: &str = "bulkhead-ready:";
const PASSWORD_PROMPT: &str = "bulkhead-password:";

/// Covers the connection, the authentication and sudo.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Covers the slowest operations: an upload, an installation, a drain and a backup.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The time to find the address of a connected host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for ssh to exit after its connection has closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A host releases its lock after six missed heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// The largest output is the list of nodes or PersistentVolumes.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// The limit for the output of login scripts, and for the retained messages of ssh.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The parameters of the connections.
#[derive(Default)]
pub struct SshOptions {
    /// Replaces the user's ssh configuration.
    pub config: Option<PathBuf>,
    /// It is sent only to hosts where sudo prompts for it.
    pub sudo_password: Option<String>,
    /// ssh may prompt for passphrases and unknown host keys.
    pub has_terminal: bool,
}

/// A connection that holds the host's lock. It runs one operation at a time.
pub(crate) struct Session {
    host: String,
    /// The address that ssh connects to. `None` behind a jump host or a proxy, and for IPv6.
    pub(crate) address: Option<Ipv4Addr>,
    connection: Arc<Mutex<Connection>>,
    heartbeat: JoinSet<()>,
}

struct Connection {
    child: Child,
    /// `None` after a failure, when requests and responses may no longer correspond.
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    stderr: JoinSet<String>,
}

/// Whether a connection failed only because ssh could not prompt the user.
pub(crate) fn needs_prompt(error: &ProvisionError) -> bool {
    let message = error.to_string();
    (message.contains("Host key verification failed") || message.contains("Permission denied ("))
        && !message.contains("HAS CHANGED")
}

impl Session {
    pub(crate) async fn open(host: &str, options: &SshOptions) -> Result<Self, ProvisionError> {
        Self::start(host, options, &["-oBatchMode=yes"]).await
    }

    pub(crate) async fn open_with_prompts(host: &str, options: &SshOptions) -> Result<Self, ProvisionError> {
        Self::start(host, options, &[]).await
    }

    async fn start(host: &str, options: &SshOptions, flags: &[&str]) -> Result<Self, ProvisionError> {
        let mut connection =
            Connection::spawn(host, options, flags).map_err(CtlError::io("cannot run ssh"))?;
        let mut output = Vec::new();
        let login = connection.log_in(options.sudo_password.as_deref(), &mut output);
        if let Err(cause) = within(LOGIN_TIMEOUT, login).await {
            let output = String::from_utf8_lossy(&output).replace(PASSWORD_PROMPT, "");
            let details = connection.abort(&cause).await;
            let advice = if output.contains("password is required")
                || output.contains("authentication is required")
            {
                "pass --ask-sudo-password, or log in as root".to_owned()
            } else if output.contains("sudo") || cause.kind() == io::ErrorKind::PermissionDenied {
                "the user must be root, or be able to run sudo without a terminal".to_owned()
            } else {
                format!(
                    "cannot log in; check that `ssh {host}` works, or delete the entry of a machine that is permanently lost"
                )
            };
            return Err(ProvisionError::Connection {
                host: host.to_owned(),
                message: format!("{output}\n{details}\n{advice}"),
            });
        }
        let connection = Arc::new(Mutex::new(connection));
        let mut heartbeat = JoinSet::new();
        heartbeat.spawn(send_heartbeats(connection.clone()));
        let session = Self {
            host: host.to_owned(),
            address: timeout(LOOKUP_TIMEOUT, resolve(host, options))
                .await
                .unwrap_or_default(),
            connection,
            heartbeat,
        };
        session.exchange(&[SCRIPT], &[]).await?;
        Ok(session)
    }

    /// Runs an operation of `host/operations.sh`, given as its name and arguments, and returns its standard output.
    pub(crate) async fn call(&self, words: &[&str]) -> Result<String, ProvisionError> {
        self.exchange(&[&[words.len().to_string().as_str()], words].concat(), &[])
            .await
    }

    /// Writes a file to the host's directory for packages. A failure closes the session.
    pub(crate) async fn upload(&self, name: &str, content: &[u8]) -> Result<(), ProvisionError> {
        self.exchange(&["3", "upload", name, &content.len().to_string()], content)
            .await
            .map(drop)
    }

    pub(crate) fn error(&self, message: impl Into<String>) -> ProvisionError {
        ProvisionError::Operation {
            host: self.host.clone(),
            message: message.into(),
        }
    }

    pub(crate) async fn close(mut self) {
        self.heartbeat.shutdown().await;
        let mut connection = self.connection.lock().await;
        connection.stdin = None;
        // If ssh does not exit, dropping the connection kills it.
        drop(timeout(EXIT_TIMEOUT, connection.child.wait()).await);
    }

    async fn exchange(&self, fields: &[&str], body: &[u8]) -> Result<String, ProvisionError> {
        if fields.iter().any(|field| field.contains('\0')) {
            return Err(self.error("cannot send a value that contains a NUL byte"));
        }
        let mut connection = self.connection.lock().await;
        let request = fields.join("\0") + "\0";
        match within(OPERATION_TIMEOUT, connection.exchange(request.as_bytes(), body)).await {
            Ok([status, output, _]) if status == b"0" => {
                String::from_utf8(output).map_err(|_| self.error("a file in /etc/bulkhead is not UTF-8 text"))
            }
            Ok([_, _, errors]) => Err(self.error(String::from_utf8_lossy(&errors))),
            Err(cause) => Err(ProvisionError::Connection {
                host: self.host.clone(),
                message: format!("the connection was lost\n{}", connection.abort(&cause).await),
            }),
        }
    }
}

impl Connection {
    fn spawn(host: &str, options: &SshOptions, flags: &[&str]) -> io::Result<Self> {
        let sudo = match options.sudo_password {
            Some(_) => format!("-S -p {PASSWORD_PROMPT}"),
            None => "-n".to_owned(),
        };
        // Single quotes without backslashes have the same meaning in every login shell, including fish and csh.
        let remote = format!(
            r#"sh -c 'exec 2>&1; export LC_ALL=C; [ "$(id -u)" = 0 ] || exec sudo {sudo} bash --norc -c "$1"; exec bash --norc -c "$1"' sh '{LOADER}'"#
        );
        let mut command = ssh_command(options);
        command
            .args(flags)
            .args(["-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes"]);
        command.args([
            "-oServerAliveInterval=15",
            "-oServerAliveCountMax=8",
            "--",
            host,
            &remote,
        ]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut stderr = JoinSet::new();
        stderr.spawn(read_tail(child.stderr.take().expect("stderr is piped")));
        Ok(Self {
            stdin: child.stdin.take(),
            stdout: BufReader::new(child.stdout.take().expect("stdout is piped")),
            stderr,
            child,
        })
    }

    /// Waits for the root shell. `output` receives the messages of login scripts and sudo.
    async fn log_in(&mut self, mut password: Option<&str>, output: &mut Vec<u8>) -> io::Result<()> {
        while !output.ends_with(READY.as_bytes()) {
            if output.len() >= MESSAGE_BYTES_MAX {
                output.clear();
                return Err(io::Error::other(format!(
                    "the login printed more than {MESSAGE_BYTES_MAX} bytes"
                )));
            }
            output.push(self.stdout.read_u8().await?);
            if output.ends_with(PASSWORD_PROMPT.as_bytes()) {
                let rejected =
                    || io::Error::new(io::ErrorKind::PermissionDenied, "sudo rejected the password");
                self.write(format!("{}\n", password.take().ok_or_else(rejected)?).as_bytes())
                    .await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stdin
            .as_mut()
            .ok_or(io::ErrorKind::NotConnected)?
            .write_all(bytes)
            .await
    }

    async fn exchange(&mut self, request: &[u8], body: &[u8]) -> io::Result<[Vec<u8>; 3]> {
        self.write(request).await?;
        match self.write(body).await {
            // A host that cannot store an upload responds with the cause, and closes the connection.
            Err(cause) if cause.kind() == io::ErrorKind::BrokenPipe => {}
            result => result?,
        }
        let mut response = [const { Vec::new() }; 3];
        for field in &mut response {
            let length = (&mut self.stdout)
                .take(OUTPUT_BYTES_MAX)
                .read_until(0, field)
                .await?;
            if field.pop() != Some(0) {
                return Err(match length as u64 {
                    OUTPUT_BYTES_MAX => {
                        io::Error::other(format!("the output exceeds {OUTPUT_BYTES_MAX} bytes"))
                    }
                    _ => io::ErrorKind::UnexpectedEof.into(),
                });
            }
        }
        Ok(response)
    }

    /// Closes the connection, and returns the messages of ssh with the cause.
    async fn abort(&mut self, cause: &io::Error) -> String {
        self.stdin = None;
        let messages = match timeout(EXIT_TIMEOUT, self.stderr.join_next()).await {
            Ok(Some(Ok(messages))) => messages,
            _ => String::new(),
        };
        match cause.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::NotConnected => {
                messages
            }
            _ => format!("{messages}\n{cause}"),
        }
    }
}

fn ssh_command(options: &SshOptions) -> Command {
    let mut command = Command::new("ssh");
    if let Some(config) = &options.config {
        command.arg("-F").arg(config);
    }
    command.kill_on_drop(true);
    command
}

/// Resolves a destination with the user's configuration, which `ssh -G` prints. Only a warning needs the result, so failures are ignored.
async fn resolve(host: &str, options: &SshOptions) -> Option<Ipv4Addr> {
    let output = ssh_command(options)
        .args(["-G", "--", host])
        .stdin(Stdio::null())
        .output()
        .await
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let setting = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    if setting("proxyjump ").or(setting("proxycommand ")).is_some() {
        return None;
    }
    let mut addresses = tokio::net::lookup_host((setting("hostname ")?, 0)).await.ok()?;
    addresses.find_map(|address| match address.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    })
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let expired = |_| io::Error::other(format!("no response within {} s", limit.as_secs()));
    timeout(limit, work).await.map_err(expired)?
}

/// Returns when the connection has closed, which the next operation reports.
async fn send_heartbeats(connection: Arc<Mutex<Connection>>) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        if connection.lock().await.write(b"0\0").await.is_err() {
            return;
        }
    }
}

async fn read_tail(mut stderr: ChildStderr) -> String {
    let (mut tail, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(length @ 1..) = stderr.read(&mut buffer).await {
        tail.extend(&buffer[..length]);
        tail.drain(..tail.len().saturating_sub(MESSAGE_BYTES_MAX));
    }
    String::from_utf8_lossy(&tail).into_owned()
}
