//! Basic authentication (RFC 7617).
//!
//! A password hash takes up to a quarter of a second, and any client can request one. Hashes therefore run on a few blocking threads, for
//! which clients take turns. A correct password is remembered, so a signed-in user neither waits nor causes more work. It is
//! remembered only for its client address, because guessing from other addresses must stay slow.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use model::kinds::ingress::nginx::BasicAuth;
use model::kinds::ingress::nginx::htpasswd::{PasswordHash, Passwords};
use proto::v1::Secret;
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;

use super::{Refusal, limits, password, refusal, unauthorized};
use crate::proxy::head::{Fields, RequestHead};
use crate::proxy::routing::Table;

/// The longest password that `htpasswd` accepts. The cost of SHA-crypt grows with the length.
const PASSWORD_BYTES_MAX: usize = 255;
/// The number of sign-ins that one Ingress remembers. At the limit, it forgets all of them.
const REMEMBERED_MAX: usize = 4_096;
/// The number of hashes that are computed at the same time.
static THREADS: Semaphore = Semaphore::const_new(2);
/// A client waits in one of these queues first, so a flood from one address occupies at most one thread.
static QUEUES: [Semaphore; 64] = [const { Semaphore::const_new(1) }; 64];
/// How long a request may wait for its hash. It then gets 503.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// The basic authentication of one Ingress.
#[derive(Debug)]
pub(super) struct BasicAuthenticator {
    settings: BasicAuth,
    /// NAMESPACE/NAME of the Secret.
    secret_key: String,
    accounts: ArcSwapOption<Accounts>,
}

/// The parsed form of one version of the Secret.
struct Accounts {
    secret: Arc<Secret>,
    by_user: BTreeMap<String, PasswordHash>,
    /// A digest of the hash, the client and the password of each successful sign-in.
    remembered: Mutex<BTreeSet<Vec<u8>>>,
}

impl BasicAuthenticator {
    pub(super) fn new(settings: BasicAuth, namespace: &str) -> Self {
        Self {
            secret_key: format!("{namespace}/{}", settings.secret),
            settings,
            accounts: ArcSwapOption::empty(),
        }
    }

    /// Checks the credentials of a request. Without a usable Secret, every request gets 503, as with ingress-nginx.
    pub(super) async fn check(
        &self,
        head: &RequestHead,
        client: IpAddr,
        table: &Table,
    ) -> Result<(), Refusal> {
        let unavailable = || {
            refusal(
                StatusCode::SERVICE_UNAVAILABLE,
                "authentication is unavailable; try again",
            )
        };
        let accounts = table.secret(&self.secret_key).map(|secret| self.accounts(secret));
        let accounts = accounts
            .filter(|it| !it.by_user.is_empty())
            .ok_or_else(unavailable)?;
        if let Some((user, password)) = parse_credentials(&head.fields)
            && let Some(hash) = accounts.by_user.get(&user)
            && accounts
                .verify(hash, password, client)
                .await
                .ok_or_else(unavailable)?
        {
            return Ok(());
        }
        let mut challenge = unauthorized();
        challenge
            .head
            .fields
            .append("WWW-Authenticate", &self.settings.challenge);
        Err(challenge)
    }

    /// Returns the accounts in `secret`. A changed Secret is parsed again, which also forgets the remembered passwords.
    fn accounts(&self, secret: &Arc<Secret>) -> Arc<Accounts> {
        if let Some(known) = self
            .accounts
            .load_full()
            .filter(|it| Arc::ptr_eq(&it.secret, secret))
        {
            return known;
        }
        let accounts = Arc::new(Accounts {
            secret: secret.clone(),
            by_user: Passwords::parse(secret, self.settings.format).users,
            remembered: Mutex::default(),
        });
        self.accounts.store(Some(accounts.clone()));
        accounts
    }
}

impl std::fmt::Debug for Accounts {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.by_user.keys()).finish()
    }
}

impl Accounts {
    /// Returns whether the password is correct, or `None` if no thread became free in time.
    async fn verify(
        self: &Arc<Self>,
        hash: &PasswordHash,
        password: Vec<u8>,
        client: IpAddr,
    ) -> Option<bool> {
        let sign_in = [format!("{}\n{client}\n", hash.text).as_bytes(), &password].concat();
        let sign_in = digest(&SHA256, &sign_in).as_ref().to_vec();
        if self.remembered().contains(&sign_in) {
            return Some(true);
        }
        let (accounts, hash) = (self.clone(), hash.clone());
        let computed = async {
            let turn = QUEUES[limits::slot_of(client, QUEUES.len())]
                .acquire()
                .await
                .ok()?;
            // A browser sends many requests at once, and the first one has computed the hash by now.
            if self.remembered().contains(&sign_in) {
                return Some(true);
            }
            let thread = THREADS.acquire().await.ok()?;
            let task = tokio::task::spawn_blocking(move || {
                // The thread owns the permits, so a client that disconnects does not free them early.
                let _permits = (turn, thread);
                let is_correct = password::verify(&password, &hash);
                if is_correct {
                    accounts.remember(sign_in);
                }
                is_correct
            });
            task.await
                .inspect_err(|error| tracing::error!(%error, "cannot verify a password"))
                .ok()
        };
        tokio::time::timeout(VERIFY_TIMEOUT, computed).await.ok()?
    }

    fn remember(&self, sign_in: Vec<u8>) {
        let mut remembered = self.remembered();
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.insert(sign_in);
    }

    fn remembered(&self) -> MutexGuard<'_, BTreeSet<Vec<u8>>> {
        self.remembered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the user and the password in `Authorization`.
fn parse_credentials(fields: &Fields) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = fields.get_str("Authorization")?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let (user, password) = (str::from_utf8(&decoded[..colon]).ok()?, &decoded[colon + 1..]);
    let is_valid = scheme.eq_ignore_ascii_case("Basic") && password.len() <= PASSWORD_BYTES_MAX;
    is_valid.then(|| (user.to_owned(), password.to_vec()))
}

#[cfg(test)]
mod tests {
    use model::kinds::ingress::nginx::htpasswd::Algorithm;

    use super::*;

    #[test]
    fn credentials_split_at_the_first_colon_and_are_bounded() {
        let parse = |scheme: &str, text: &str| {
            let value = format!("{scheme} {}", STANDARD.encode(text));
            parse_credentials(&Fields::from_iter([("Authorization", value)]))
        };
        assert_eq!(
            parse("basic", "ann:a:b"),
            Some(("ann".to_owned(), b"a:b".to_vec()))
        );
        assert_eq!(parse("Bearer", "ann:a"), None);
        assert_eq!(parse("Basic", "ann"), None);
        assert_eq!(
            parse("Basic", &format!("ann:{}", "a".repeat(PASSWORD_BYTES_MAX + 1))),
            None
        );
    }

    #[tokio::test]
    async fn full_queue_refuses_new_passwords_but_not_a_remembered_one() {
        let accounts = Arc::new(Accounts {
            secret: Arc::default(),
            by_user: BTreeMap::new(),
            remembered: Mutex::new(
                (0..REMEMBERED_MAX)
                    .map(|old| old.to_le_bytes().to_vec())
                    .collect(),
            ),
        });
        let hash = PasswordHash {
            algorithm: Algorithm::Sha1,
            text: "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=".to_owned(),
        };
        let client = IpAddr::from([192, 0, 2, 1]);
        let verify = |password: &str| accounts.verify(&hash, password.into(), client);
        assert_eq!(verify("password").await, Some(true));
        assert_eq!(verify("wrong").await, Some(false));
        assert_eq!(accounts.remembered().len(), 1, "a full set is cleared");
        let _flood = QUEUES[limits::slot_of(client, QUEUES.len())].acquire().await;
        tokio::time::pause();
        assert_eq!(verify("wrong").await, None);
        assert_eq!(verify("password").await, Some(true));
    }
}
