//! The CAs that a member signs with: one, or two while the cluster changes to a new one.
//!
//! `CONFIG/ca.pem` and `CONFIG/ca.key` hold them, the older first. Certificates and keys find each other by their hashes, and one
//! without the other is none yet, or no more; so a crash between the two files leaves a member that works:
//!
//! | step                    | `ca.key`   | `ca.pem` | a member that starts there has             |
//! |-------------------------|------------|----------|--------------------------------------------|
//! | before                  | old        | old      | the old one                                |
//! | the new one comes       | old, new   | old      | the old one, and fetches the new one again |
//! |                         | old, new   | old, new | both                                       |
//! | another takes its place | old, other | old, new | the old one, and fetches the other again   |
//! | the old one is retired  | old, new   | new      | the new one                                |
//! |                         | new        | new      | the new one                                |

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use proto::state::v1::CaRotation;
use state::rotation::SPREADING;
use tokio::sync::{Mutex, MutexGuard};

use super::account_token::{Claims, TokenRefused};
use super::ca::{Authority, CaError};
use super::renewal;
use super::trust::Trust;
use super::unix_now;
use crate::setup::{self, SetupError};

const CERTIFICATES: &str = "ca.pem";
const KEYS: &str = "ca.key";

/// Clones are the same.
#[derive(Clone)]
pub struct Authorities(Arc<Shared>);

struct Shared {
    held: ArcSwap<Held>,
    trust: Trust,
    /// Where they are kept; None: of a simulated member, which has no such files.
    config: Option<PathBuf>,
    /// Whoever changes them, one after the other.
    changing: Mutex<()>,
    /// See [`Authorities::renewal_window`].
    renewal_seconds: AtomicU64,
}

/// As they are at one moment.
struct Held {
    /// That of a change which is not finished.
    old: Option<Arc<Authority>>,
    newest: Arc<Authority>,
}

impl Held {
    fn of(mut all: Vec<Authority>) -> Result<Self, CaError> {
        let count = all.len();
        let newest = all.pop().ok_or(CaError::TooMany { count })?;
        let old = all.pop();
        if !all.is_empty() {
            return Err(CaError::TooMany { count });
        }
        let newest = match &old {
            Some(old) => newest.vouched_for_by(old, unix_now())?,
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

/// What names a CA in the replicated state.
pub(crate) fn id(authority: &Authority) -> String {
    hex::encode(authority.sha256())
}

/// PEM blocks of a text, each by itself.
fn blocks(text: &str) -> Vec<String> {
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

/// Each certificate with its key, as far as both are there; one of them is.
fn pairs(certificates: &str, keys: &str) -> Result<Vec<Authority>, CaError> {
    let keys = blocks(keys);
    let mut pairs = Vec::new();
    for certificate in blocks(certificates) {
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
        let held = Held::of(all)?;
        Ok(Self(Arc::new(Shared {
            trust: Trust::new(&held.pem(Authority::certificate)).map_err(CaError::Certificate)?,
            held: ArcSwap::from_pointee(held),
            config,
            changing: Mutex::new(()),
            renewal_seconds: renewal::window(renewal::WINDOW_DAYS).as_secs().into(),
        })))
    }

    /// What the configuration directory has.
    pub fn open(config: &Path) -> Result<Self, SetupError> {
        let certificates = setup::read(&config.join(CERTIFICATES))?;
        let all = pairs(&certificates, &setup::read(&config.join(KEYS))?)?;
        Ok(Self::new(all, Some(config.to_owned()))?)
    }

    /// From certificates and keys in PEM, the older first, as a member that joins is given them. Nothing is written yet.
    pub fn given(certificates: &str, keys: &str, config: &Path) -> Result<Self, CaError> {
        Self::new(pairs(certificates, keys)?, Some(config.to_owned()))
    }

    /// One that is in no file: for tests and simulated members.
    #[cfg(test)]
    pub(crate) fn only(authority: &Authority) -> Self {
        let all = pairs(authority.certificate(), authority.key());
        let held = all.and_then(|all| Self::new(all, None));
        held.expect("a CA that works does so again")
    }

    /// Puts them into their files, where there are any.
    pub(crate) fn write(&self) -> Result<(), SetupError> {
        self.write_as(&self.0.held.load(), [KEYS, CERTIFICATES])
    }

    /// The order is that of the table above.
    fn write_as(&self, held: &Held, order: [&str; 2]) -> Result<(), SetupError> {
        let Some(config) = &self.0.config else {
            return Ok(());
        };
        for file in order {
            let text = match file {
                KEYS => held.pem(Authority::key),
                _ => held.pem(Authority::certificate),
            };
            setup::write(&config.join(file), text.as_bytes())?;
        }
        Ok(())
    }

    /// How long after its expiry a node's certificate can still be renewed.
    pub(crate) fn renewal_window(&self) -> Duration {
        Duration::from_secs(self.0.renewal_seconds.load(Ordering::Relaxed))
    }

    pub(crate) fn set_renewal_window(&self, window: Duration) {
        self.0.renewal_seconds.store(window.as_secs(), Ordering::Relaxed);
    }

    /// Whose certificates this member takes.
    pub fn trust(&self) -> &Trust {
        &self.0.trust
    }

    /// Signs whatever is given to others while the change to a new CA is so far, as the state says in which that is decided.
    pub fn issuing(&self, rotation: Option<&Arc<CaRotation>>) -> Arc<Authority> {
        let held = self.0.held.load();
        let turned =
            |rotation: &Arc<CaRotation>| rotation.phase != SPREADING && rotation.ca == id(&held.newest);
        match &held.old {
            Some(old) if !rotation.is_some_and(turned) => old.clone(),
            _ => held.newest.clone(),
        }
    }

    /// Signs this member's own certificate: the new one from the moment that it is here, as the old one vouches for it.
    pub fn newest(&self) -> Arc<Authority> {
        self.0.held.load().newest.clone()
    }

    /// Certificates of all of them, PEM, the older first.
    pub fn certificates(&self) -> String {
        self.0.held.load().pem(Authority::certificate)
    }

    /// Their keys, likewise: secret.
    pub(crate) fn keys(&self) -> String {
        self.0.held.load().pem(Authority::key)
    }

    /// The one that the replicated state names so, if it is here.
    pub(crate) fn get(&self, ca: &str) -> Option<Arc<Authority>> {
        let held = self.0.held.load();
        held.all().find(|one| id(one) == ca).cloned()
    }

    /// What a service account's token says that one of them signed, and which.
    pub(crate) fn open_token(&self, token: &[u8]) -> Result<(Claims, String), TokenRefused> {
        let held = self.0.held.load();
        let mut opened = Err(TokenRefused::Foreign);
        for one in held.all() {
            opened = one.account_key().open(token).map(|claims| (claims, id(one)));
            if !matches!(opened, Err(TokenRefused::Foreign)) {
                break;
            }
        }
        opened
    }

    /// Held by who changes them, from when they look what is to be changed until it is done.
    pub(crate) async fn change(&self) -> Change<'_> {
        Change {
            authorities: self,
            _alone: self.0.changing.lock().await,
        }
    }
}

/// The right to change what is held.
pub(crate) struct Change<'a> {
    authorities: &'a Authorities,
    _alone: MutexGuard<'a, ()>,
}

impl Change<'_> {
    fn take(&self, held: Held) -> Result<(), SetupError> {
        let trusted = held.pem(Authority::certificate);
        self.authorities.0.held.store(Arc::new(held));
        Ok(self.authorities.0.trust.replace(&trusted)?)
    }

    /// Has the next CA beside the one that the cluster has, in its files first, and no other.
    pub(crate) fn add(&self, current: &Authority, next: Authority) -> Result<(), SetupError> {
        let current = Authority::load(current.certificate(), current.key())?;
        let held = Held::of(vec![current, next])?;
        self.authorities.write_as(&held, [KEYS, CERTIFICATES])?;
        self.take(held)
    }

    /// Forgets all others than this one: what they signed is refused, and connections that were opened with it are cut. Whether
    /// there was another.
    pub(crate) fn keep_only(&self, one: &Authority) -> Result<bool, SetupError> {
        let held = Held::of(vec![Authority::load(one.certificate(), one.key())?])?;
        // Also where a crash left the old key in its file.
        self.authorities.write_as(&held, [CERTIFICATES, KEYS])?;
        let others = self.authorities.0.held.load().old.is_some();
        if others {
            self.take(held)?;
        }
        Ok(others)
    }
}
