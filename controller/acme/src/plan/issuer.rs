//! The plan for an AcmeIssuer: create its key, register its account, and register again after a change.

use model::kinds::acme::{READY, SECRET_ENTRY, SECRET_NAMESPACE, account_secret_name};
use proto::Message;
use proto::v1::{AcmeIssuer, AcmeIssuerSpec, AcmeIssuerStatus, Condition, Secret};
use state::State;
use state::fields::conditions;

use super::{schedule, seconds, set_ready, timestamp};
use crate::client::{AccountKey, Error, ExternalAccount};
use crate::{digest, store};

/// An issuer's settings and keys.
pub(crate) struct Credentials {
    pub(crate) issuer: String,
    pub(crate) spec: AcmeIssuerSpec,
    pub(crate) key: AccountKey,
    pub(crate) external: Option<ExternalAccount>,
    /// Changes with the settings and the keys.
    pub(crate) inputs: String,
}

/// The next step for an issuer.
pub(crate) enum Step {
    CreateKey,
    Register(Credentials),
    /// The account is registered.
    Use(Credentials),
    /// Plan again at this time, or else after a change.
    Wait(Option<i64>),
}

/// Returns the status that the issuer should have, and the next step.
pub(crate) fn plan(state: &State, issuer: &AcmeIssuer, now: i64) -> (AcmeIssuerStatus, Step) {
    let mut status = issuer.status.clone().unwrap_or_default();
    let credentials = match load_credentials(state, issuer) {
        Ok(Some(credentials)) => credentials,
        Ok(None) => return (status, Step::CreateKey),
        Err(message) => {
            reset(&mut status, String::new());
            report(&mut status, issuer, "InvalidSecret", message, now);
            return (status, Step::Wait(None));
        }
    };
    if status.inputs != credentials.inputs {
        reset(&mut status, credentials.inputs.clone());
        report(
            &mut status,
            issuer,
            "Registering",
            "the account is being registered".to_owned(),
            now,
        );
    }
    let retry_time = seconds(status.retry_time);
    let step = match status.account_url.is_empty() {
        false => Step::Use(credentials),
        true if retry_time > now => Step::Wait(Some(retry_time)),
        true => Step::Register(credentials),
    };
    (status, step)
}

/// Records the URL of the registered account, or the reason why there is none.
pub(crate) fn record(issuer: &AcmeIssuer, outcome: Result<&str, &Error>, now: i64) -> AcmeIssuerStatus {
    let mut status = issuer.status.clone().unwrap_or_default();
    match outcome {
        Ok(account_url) => {
            (status.account_url, status.failures, status.retry_time) = (account_url.to_owned(), 0, None);
            report(&mut status, issuer, "Registered", String::new(), now);
        }
        Err(error) => {
            status.account_url.clear();
            status.failures = status.failures.saturating_add(1);
            let retry = schedule::retry(error, status.failures, None, &status.inputs, now);
            status.retry_time = timestamp(retry.time);
            report(&mut status, issuer, "RegistrationFailed", error.to_string(), now);
        }
    }
    status
}

/// Explains to the owner of a certificate why an issuer with this status cannot be used.
pub(crate) fn explain(name: &str, status: &AcmeIssuerStatus) -> String {
    let ready = conditions::get(&status.conditions, READY).filter(|ready| ready.status != "True");
    let cause = ready.map_or("its account key is being created", |ready| &ready.message);
    format!("AcmeIssuer {name} is not ready: {cause}")
}

/// Returns `None` if the account key does not exist yet.
fn load_credentials(state: &State, issuer: &AcmeIssuer) -> Result<Option<Credentials>, String> {
    let name = issuer.metadata.as_ref().map_or("", |meta| &meta.name);
    let spec = issuer.spec.clone().unwrap_or_default();
    let entry = |secret: &str| {
        let secret = store::find::<Secret>(state, SECRET_NAMESPACE, secret)?;
        Some(secret.data.get(SECRET_ENTRY).map_or(&[][..], Vec::as_slice))
    };
    let invalid = |secret: &str, content: &str| {
        format!("secret {SECRET_NAMESPACE}/{secret} must have {content} in its entry `{SECRET_ENTRY}`")
    };
    let (mut inputs, mut external) = (spec.encode_to_vec(), None);
    if let Some(binding) = &spec.external_account_binding {
        let key = entry(&binding.secret_name).unwrap_or_default();
        let account = ExternalAccount::new(&binding.key_id, key);
        external = Some(account.ok_or_else(|| invalid(&binding.secret_name, "a base64url MAC key"))?);
        inputs.extend(key);
    }
    let key_secret = account_secret_name(name);
    let Some(pem) = entry(&key_secret) else {
        return Ok(None);
    };
    let key = AccountKey::from_pem(pem);
    let key = key.ok_or_else(|| invalid(&key_secret, "an ECDSA P-256 key in PKCS #8 PEM format"))?;
    inputs.extend(pem);
    Ok(Some(Credentials {
        issuer: name.to_owned(),
        spec,
        key,
        external,
        inputs: digest(&inputs),
    }))
}

/// Forgets the account and the failures, which belong to other inputs.
fn reset(status: &mut AcmeIssuerStatus, inputs: String) {
    *status = AcmeIssuerStatus {
        conditions: std::mem::take(&mut status.conditions),
        inputs,
        ..AcmeIssuerStatus::default()
    };
}

fn report(status: &mut AcmeIssuerStatus, issuer: &AcmeIssuer, reason: &str, message: String, now: i64) {
    let ready = Condition {
        reason: reason.to_owned(),
        message,
        observed_generation: issuer.metadata.as_ref().map_or(0, |meta| meta.generation),
        ..Condition::default()
    };
    set_ready(&mut status.conditions, !status.account_url.is_empty(), ready, now);
}
