//! The CAs that a member signs with: one, or two during a CA rotation.
//!
//! `CONFIG/ca.pem` and `CONFIG/ca.key` contain them, the older first. Certificates and keys are paired by their hashes, and an unpaired
//! entry is ignored. A crash between the writes of the two files therefore leaves a working member:
//!
//! | step                    | `ca.key`   | `ca.pem` | CAs after a restart at this step           |
//! |-------------------------|------------|----------|--------------------------------------------|
//! | before                  | old        | old      | the old one                                |
//! | a new CA is added       | old, new   | old      | the old one, and fetches the new one again |
//! |                         | old, new   | old, new | both                                       |
//! | the new CA is replaced  | old, other | old, new | the old one, and fetches the other again   |
//! | the old CA is retired   | old, new   | new      | the new one                                |
//! |                         | new        | new      | the new one                                |

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use host::clock::unix_now;
use proto::state::v1::CaRotation;
use state::rotation::SPREADING;
use tokio::sync::{Mutex, MutexGuard};

use crate::account_token::{AccountTokenError, Claims};
use crate::ca::{Authority, CaError};
use crate::config_file::{self, ConfigError};
use crate::renewal;
use crate::trust::TrustStore;

const CERTIFICATES: &str = "ca.pem";
const KEYS: &str = "ca.key";

/// The CAs of a member. Clones share them.
#[derive(Clone)]
pub struct Authorities(Arc<Shared>);

struct Shared {
    held: ArcSwap<CaSet>,
    trust: TrustStore,
    /// The configuration directory; `None` for a simulated member.
    config: Option<PathBuf>,
    /// Serializes changes.
    changing: Mutex<()>,
    /// See [`Authorities::renewal_window`].
    renewal_seconds: AtomicU64,
}

/// The current CAs.
struct CaSet {
    /// The previous CA, during a rotation.
    old: Option<Arc<Authority>>,
    newest: Arc<Authority>,
}

impl CaSet {
    fn from_list(mut all: Vec<Authority>) -> Result<Self, CaError> {
        let count = all.len();
        let newest = all.pop().ok_or(CaError::TooMany { count })?;
        let old = all.pop();
        if !all.is_empty() {
            return Err(CaError::TooMany { count });
        }
        let newest = match &old {
            Some(old) => newest.cross_signed_by(old, unix_now())?,
            None => newest,
        };
        Ok(Self {
            old: old.map(Arc::new),
            newest: Arc::new(newest),
        })
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Authority>> {
        self.old.iter().chain([&self.newest])
    }

    fn pem(&self, part: impl Fn(&Authority) -> &str) -> String {
        self.all().map(|one| part(one)).collect()
    }
}

/// The id of a CA in the replicated state.
pub fn id(authority: &Authority) -> String {
    hex::encode(authority.sha256())
}

/// Splits a string into PEM blocks.
fn pem_blocks(text: &str) -> Vec<String> {
    let mut blocks = vec![String::new()];
    for line in text.lines() {
        let block = blocks.last_mut().expect("there always is one");
        block.push_str(line);
        block.push('\n');
        if line.starts_with("-----END ") {
            blocks.push(String::new());
        }
    }
    blocks.pop();
    blocks
}

/// Pairs certificates with their keys. Fails if there is no pair.
fn match_keys(certificates: &str, keys: &str) -> Result<Vec<Authority>, CaError> {
    let keys = pem_blocks(keys);
    let mut pairs = Vec::new();
    for certificate in pem_blocks(certificates) {
        for key in &keys {
            match Authority::load(&certificate, key) {
                Ok(pair) => pairs.push(pair),
                Err(CaError::Mismatch) => {}
                Err(cause) => return Err(cause),
            }
        }
    }
    match pairs.is_empty() {
        true => Err(CaError::Mismatch),
        false => Ok(pairs),
    }
}

impl Authorities {
    fn new(all: Vec<Authority>, config: Option<PathBuf>) -> Result<Self, CaError> {
        let cas = CaSet::from_list(all)?;
        Ok(Self(Arc::new(Shared {
            trust: TrustStore::new(&cas.pem(Authority::certificate)).map_err(CaError::Certificate)?,
            held: ArcSwap::from_pointee(cas),
            config,
            changing: Mutex::new(()),
            renewal_seconds: renewal::window(renewal::WINDOW_DAYS).as_secs().into(),
        })))
    }

    /// Reads the CAs from the configuration directory.
    pub fn open(config: &Path) -> Result<Self, ConfigError> {
        let certificates = config_file::read(&config.join(CERTIFICATES))?;
        let all = match_keys(&certificates, &config_file::read(&config.join(KEYS))?)?;
        Ok(Self::new(all, Some(config.to_owned()))?)
    }

    /// Loads the PEM certificates and keys that a joining member receives, the older first. Writes no file.
    pub fn from_pem(certificates: &str, keys: &str, config: &Path) -> Result<Self, CaError> {
        Self::new(match_keys(certificates, keys)?, Some(config.to_owned()))
    }

    /// A single CA without files, for tests and simulated members.
    pub fn single(authority: &Authority) -> Self {
        let all = match_keys(authority.certificate(), authority.key());
        let cas = all.and_then(|all| Self::new(all, None));
        cas.expect("a valid CA can be reloaded")
    }

    /// Writes the CAs to their files, if there is a configuration directory.
    pub fn write(&self) -> Result<(), ConfigError> {
        self.write_files_in_order(&self.0.held.load(), [KEYS, CERTIFICATES])
    }

    /// Writes the two files in the given order, which must follow the table in the module documentation.
    fn write_files_in_order(&self, cas: &CaSet, order: [&str; 2]) -> Result<(), ConfigError> {
        let Some(config) = &self.0.config else {
            return Ok(());
        };
        for file in order {
            let text = match file {
                KEYS => cas.pem(Authority::key),
                _ => cas.pem(Authority::certificate),
            };
            config_file::write(&config.join(file), text.as_bytes())?;
        }
        Ok(())
    }

    /// How long after its expiry a node's certificate can still be renewed.
    pub fn renewal_window(&self) -> Duration {
        Duration::from_secs(self.0.renewal_seconds.load(Ordering::Relaxed))
    }

    /// Changes [`Self::renewal_window`].
    pub fn set_renewal_window(&self, window: Duration) {
        self.0.renewal_seconds.store(window.as_secs(), Ordering::Relaxed);
    }

    /// The CAs that this member trusts.
    pub fn trust(&self) -> &TrustStore {
        &self.0.trust
    }

    /// Returns the CA that signs for clients in this phase of the rotation.
    pub fn issuing(&self, rotation: Option<&Arc<CaRotation>>) -> Arc<Authority> {
        let cas = self.0.held.load();
        let turned =
            |rotation: &Arc<CaRotation>| rotation.phase != SPREADING && rotation.ca == id(&cas.newest);
        match &cas.old {
            Some(old) if !rotation.is_some_and(turned) => old.clone(),
            _ => cas.newest.clone(),
        }
    }

    /// Returns the CA for this member's own certificate. A new CA is used immediately, because the old CA cross-signs it.
    pub fn newest(&self) -> Arc<Authority> {
        self.0.held.load().newest.clone()
    }

    /// The certificates of all CAs, PEM, the older first.
    pub fn certificates(&self) -> String {
        self.0.held.load().pem(Authority::certificate)
    }

    /// The secret keys of all CAs, in the same order.
    pub fn keys(&self) -> String {
        self.0.held.load().pem(Authority::key)
    }

    /// Returns the CA with this id, if this member has it.
    pub fn get(&self, ca: &str) -> Option<Arc<Authority>> {
        let cas = self.0.held.load();
        cas.all().find(|one| id(one) == ca).cloned()
    }

    /// Returns the public keys that verify ServiceAccount tokens, as JSON Web Keys.
    pub fn token_keys(&self) -> Vec<serde_json::Value> {
        let cas = self.0.held.load();
        cas.all().map(|one| one.signing_key().to_jwk()).collect()
    }

    /// Verifies a ServiceAccount token. Returns its claims and the id of the CA that signed it.
    pub fn verify_token(&self, token: &[u8]) -> Result<(Claims, String), AccountTokenError> {
        let cas = self.0.held.load();
        let mut opened = Err(AccountTokenError::Foreign);
        for one in cas.all() {
            opened = one.verify_token(token).map(|claims| (claims, id(one)));
            if !matches!(opened, Err(AccountTokenError::Foreign)) {
                break;
            }
        }
        opened
    }

    /// Locks the CAs for a change. Take the lock before reading the state that decides the change.
    pub async fn lock(&self) -> CaUpdateGuard<'_> {
        CaUpdateGuard {
            authorities: self,
            _alone: self.0.changing.lock().await,
        }
    }
}

/// The lock for changing the CAs.
pub struct CaUpdateGuard<'a> {
    authorities: &'a Authorities,
    _alone: MutexGuard<'a, ()>,
}

impl CaUpdateGuard<'_> {
    fn install(&self, cas: CaSet) -> Result<(), ConfigError> {
        let trusted = cas.pem(Authority::certificate);
        self.authorities.0.held.store(Arc::new(cas));
        Ok(self.authorities.0.trust.replace(&trusted)?)
    }

    /// Sets the CAs to `current` and `next`, and writes the files first.
    pub fn add(&self, current: &Authority, next: Authority) -> Result<(), ConfigError> {
        let current = Authority::load(current.certificate(), current.key())?;
        let cas = CaSet::from_list(vec![current, next])?;
        self.authorities
            .write_files_in_order(&cas, [KEYS, CERTIFICATES])?;
        self.install(cas)
    }

    /// Removes all other CAs, so that their certificates are refused and their connections are closed. Returns whether there was
    /// another CA.
    pub fn keep_only(&self, one: &Authority) -> Result<bool, ConfigError> {
        let cas = CaSet::from_list(vec![Authority::load(one.certificate(), one.key())?])?;
        // The files are always rewritten, because a crash may have left the old key.
        self.authorities
            .write_files_in_order(&cas, [CERTIFICATES, KEYS])?;
        let others = self.authorities.0.held.load().old.is_some();
        if others {
            self.install(cas)?;
        }
        Ok(others)
    }
}

#[cfg(test)]
mod tests;
