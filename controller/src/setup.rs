//! A member's files besides its log, and the subcommands that create and repair them.
//!
//! | file                    | contents                                                      |
//! |-------------------------|---------------------------------------------------------------|
//! | `CONFIG/ca.pem`         | the CA's certificate, see `identity::authorities`             |
//! | `CONFIG/ca.key`         | its key, which grants full control of the cluster             |
//! | `CONFIG/storage.keys`   | the keys for encryption at rest, see `storage_keys.rs`        |
//! | `CONFIG/admin.yaml`     | client configuration of the first administrator (`init` only) |
//! | `DATA/member.json`      | the member's identity; written last to mark setup as complete |
//! | `DATA/log`, `snapshots` | the Raft log and snapshot                                     |
//! | `DATA/audit`            | the audit log, see `api::audit`                               |

pub(crate) mod init;
pub(crate) mod join;
mod offline_backup;
pub(crate) mod recover;

pub use init::{init, issue_admin};
pub use join::join;
pub use offline_backup::OfflineBackup;
pub use recover::{RecoveryMode, RecoveryReport, RecoveryState, recover};

use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::{fmt, fs, io};

use api::audit::Audit;
use host::clock::unix_now;
use identity::MemberId;
use identity::authorities::Authorities;
use identity::ca::{CaError, Subject};
use identity::config_file::{ConfigError, read, write};
use identity::member_certificate::ReloadableCertificate;
use identity::principal::member_server_name;
use raft::store::Disk;
use raft::store::os::OsDir;
use raft::{Member, OfflineError, ProposeError, StartError};
use rpc::tls::TlsError;
use rpc::token::TokenError;
use seal::Keys;
use serde::{Deserialize, Serialize};

use crate::storage_keys::StorageKeysError;

/// Prefix length of a node's share of the pod network.
const NODE_PREFIX: u32 = 24;

/// Why a member cannot be created, loaded or repaired.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// `init` or `join` was run before.
    #[error("{} exists: this controller is already set up; empty the data directory to start over", .path.display())]
    Exists {
        /// The existing `member.json`.
        path: PathBuf,
    },
    /// The output file exists.
    #[error("{} exists; name another file", .path.display())]
    OutputExists {
        /// The file.
        path: PathBuf,
    },
    /// An `init` was interrupted, or `member.json` was lost. Only the operator can determine which.
    #[error(
        "{} exists, but no member.json beside it: if an earlier `init` was cut off, empty the data directory and run \
         it again",
        .path.display()
    )]
    Leftover {
        /// The leftover log.
        path: PathBuf,
    },
    /// A file or the CA cannot be read or written.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The file is not valid JSON of the expected form.
    #[error("{} is damaged", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: serde_json::Error,
    },
    /// The CA cannot be used.
    #[error("the cluster's CA can't be used")]
    Ca(#[from] CaError),
    /// The keys for encryption at rest cannot be used.
    #[error("the storage keys can't be used")]
    StorageKeys(#[from] StorageKeysError),
    /// TLS cannot be configured.
    #[error("TLS can't be set up")]
    Tls(#[from] TlsError),
    /// Raft cannot start.
    #[error("the first member can't start")]
    Start(#[from] StartError),
    /// The first write failed.
    #[error("the first write to the new cluster failed")]
    Propose(#[from] ProposeError),
    /// The cluster's settings are invalid, for example its CIDRs.
    #[error("the settings are refused: {0}")]
    Settings(String),
    /// The join token is malformed.
    #[error("the join token can't be read")]
    Token(#[from] TokenError),
    /// The cluster refused the join, or was unreachable.
    #[error("{server} did not let this controller join: {message}")]
    Refused {
        /// The controller that received the request.
        server: String,
        /// Its error message.
        message: String,
    },
    /// The data of a stopped member cannot be used.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// A recovery needs all other members to be stopped.
    #[error(
        "other controllers are running ({names}): if they have a quorum, no recovery is needed; otherwise stop them and \
         recover the controller with the newest log"
    )]
    OthersRunning {
        /// Their names.
        names: String,
    },
    /// A recovery did not finish.
    #[error(
        "the recovery of {name} was interrupted: run `bulkhead-controller recover --force-new-cluster` again"
    )]
    RecoveryInterrupted {
        /// This member's name.
        name: String,
    },
    /// Another member was recovered.
    #[error(
        "the cluster was recovered without {name}, which must not run with its old data: empty its directories and join it \
         again"
    )]
    Superseded {
        /// This member's name.
        name: String,
    },
    /// The CA in the response does not match the token.
    #[error("{server} answered with another CA than the token's")]
    CaMismatch {
        /// The controller that received the request.
        server: String,
    },
}

/// Directories of a member.
#[derive(Clone, Debug)]
pub struct MemberPaths {
    /// `--data-dir`.
    pub data: PathBuf,
    /// `--config-dir`.
    pub config: PathBuf,
}

/// The contents of `member.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberIdentity {
    /// The cluster's id.
    pub cluster_id: String,
    /// The member's id.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// HOST:PORT of its API, as others reach it.
    pub address: String,
    /// HOST:PORT of its peer port.
    pub peer_address: String,
    /// Whether the member's log ever had entries. If it did, an empty log means that the log was lost, and the member could vote twice.
    pub began: bool,
    /// Whether the member may run, or a recovery prevents that.
    #[serde(default)]
    pub standing: RecoveryState,
    /// Its ids before recoveries, the latest first.
    #[serde(default)]
    pub former_ids: Vec<MemberId>,
}

impl MemberIdentity {
    /// Returns the member's entry in the Raft membership.
    pub fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            address: self.address.clone(),
            peer_address: self.peer_address.clone(),
        }
    }
}

/// The settings of a new cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// Name of the first member.
    pub name: String,
    /// HOST:PORT of its API.
    pub address: String,
    /// HOST:PORT of its peer port.
    pub peer_address: String,
    /// Addresses of pods.
    pub pod_cidr: String,
    /// Addresses of services.
    pub service_cidr: String,
    /// DNS domain of services and pods.
    pub cluster_domain: String,
    /// The duration of a node's lease after a heartbeat, in milliseconds.
    pub lease_ms: u32,
}

impl MemberPaths {
    fn member_file(&self) -> PathBuf {
        self.data.join("member.json")
    }

    /// The file with which an operator holds the cluster's schema level during an upgrade (docs/guides/upgrade.md).
    pub(crate) fn hold_file(&self) -> PathBuf {
        self.data.join("hold-schema-level")
    }

    /// Where `init` leaves the first administrator's configuration.
    pub fn admin_file(&self) -> PathBuf {
        self.config.join("admin.yaml")
    }

    /// Directories of log and snapshots, locked.
    pub fn open_store(&self) -> Result<(Disk, Disk), SetupError> {
        let open = |name: &str| {
            let path = self.data.join(name);
            let opened = OsDir::open(&path).map(Disk::from);
            opened.map_err(ConfigError::io("open", &path))
        };
        Ok((open("log")?, open("snapshots")?))
    }

    /// Opens the audit log of the named member.
    pub(crate) fn open_audit(&self, member: &str) -> Result<Audit, SetupError> {
        let path = self.data.join("audit");
        Ok(Audit::open(&path, member).map_err(ConfigError::io("open", &path))?)
    }

    /// Reads `member.json`.
    pub fn identity(&self) -> Result<MemberIdentity, SetupError> {
        let path = self.member_file();
        let text = read(&path)?;
        serde_json::from_str(&text).map_err(|source| SetupError::Damaged { path, source })
    }

    /// Writes `member.json`.
    pub fn write_identity(&self, identity: &MemberIdentity) -> Result<(), SetupError> {
        let path = self.member_file();
        let bytes = serde_json::to_vec_pretty(identity);
        let bytes = bytes.map_err(|source| SetupError::Damaged {
            path: path.clone(),
            source,
        })?;
        Ok(write(&path, &bytes)?)
    }

    /// Records a new host for this member and keeps its ports. The member reports the change to the cluster when it runs.
    pub fn set_advertised_host(&self, host: &str) -> Result<(), SetupError> {
        let mut identity = self.identity()?;
        for address in [&mut identity.address, &mut identity.peer_address] {
            let port = address.rsplit_once(':').map_or("", |(_, port)| port);
            *address = host_port(host, port);
        }
        if identity == self.identity()? {
            return Ok(());
        }
        // A host that is invalid in a certificate is refused before it is recorded.
        self.authorities()?
            .newest()
            .issue(&member_subject(&identity), unix_now())?;
        self.write_identity(&identity)
    }

    /// Reads the CA with its key, or both CAs during a rotation.
    pub fn authorities(&self) -> Result<Authorities, SetupError> {
        Ok(Authorities::open(&self.config)?)
    }

    /// Creates the directories. Fails if they contain a member.
    fn create_directories(&self) -> Result<(), SetupError> {
        for path in [&self.data, &self.config] {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(ConfigError::io("create", path))?;
        }
        let path = self.member_file();
        if path.exists() {
            return Err(SetupError::Exists { path });
        }
        match self.stores().into_iter().find(|path| path.exists()) {
            Some(path) => Err(SetupError::Leftover { path }),
            None => Ok(()),
        }
    }

    pub(crate) fn stores(&self) -> [PathBuf; 2] {
        [self.data.join("log"), self.data.join("snapshots")]
    }

    /// Removes the log and snapshots of a failed `init`.
    fn remove_stores(&self) {
        for path in self.stores() {
            if let Err(cause) = fs::remove_dir_all(&path)
                && cause.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(error = %cause, path = %path.display(), "failed to clean up after init");
            }
        }
    }
}

/// HOST:PORT, with brackets around an IPv6 address.
pub fn host_port(host: &str, port: impl fmt::Display) -> String {
    match host.parse() {
        Ok(IpAddr::V6(address)) => format!("[{address}]:{port}"),
        _ => format!("{host}:{port}"),
    }
}

/// Host of HOST:PORT, for the certificate.
pub fn host_of(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

/// The subject of a member's certificate. The member has the CA's key and issues the certificate itself.
pub fn member_subject(identity: &MemberIdentity) -> Subject {
    let mut hosts = vec![host_of(&identity.address), host_of(&identity.peer_address)];
    hosts.dedup();
    // Members from before a recovery connect by a former id. They must complete the handshake to learn that they are superseded.
    hosts.extend(identity.former_ids.iter().copied().map(member_server_name));
    Subject::Member {
        id: identity.id,
        hosts,
    }
}

/// A boxed future. With an `impl Future`, the calling crate would compile it again, including all of Raft.
type SetupFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, SetupError>> + Send + 'a>>;

/// The configuration that `run` needs.
pub struct MemberConfig {
    /// The contents of `member.json`.
    pub identity: MemberIdentity,
    /// The CA, or both CAs during a rotation.
    pub authorities: Authorities,
    /// A newly issued certificate for this member.
    pub live: ReloadableCertificate,
    /// The keys for encryption at rest.
    pub keys: Keys,
}

impl MemberPaths {
    /// Reads the configuration and issues a new certificate for this member.
    pub fn load(&self) -> Result<MemberConfig, SetupError> {
        let identity = self.identity()?;
        let authorities = self.authorities()?;
        let issued = authorities
            .newest()
            .issue(&member_subject(&identity), unix_now())?;
        let live = ReloadableCertificate::new(&issued)?;
        Ok(MemberConfig {
            identity,
            authorities,
            live,
            keys: self.storage_keys()?,
        })
    }
}

#[cfg(test)]
mod tests;
