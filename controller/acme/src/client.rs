//! The ACME protocol (RFC 8555) and its renewal information (RFC 9773). Each method is one exchange; `jobs` decides their order.

mod error;
mod key;
pub(crate) mod messages;
mod transport;

use http::{Method, StatusCode};
use serde_json::{Value, json};

pub(crate) use error::Error;
pub(crate) use key::{AccountKey, ExternalAccount, encode};
use messages::{AccountState, Directory, RenewalInfo};
pub use transport::SimulatedCa;
pub(crate) use transport::{Response, Transport};

/// The most attempts at one request whose nonce the CA rejects. A CA may reject any nonce (RFC 8555, section 6.5).
const NONCE_ATTEMPTS_MAX: usize = 10;

/// A sequence of exchanges with one CA, signed with one account key.
pub(crate) struct Client<'a> {
    transport: &'a Transport,
    key: &'a AccountKey,
    directory: Directory,
    /// `None` before the registration.
    account_url: Option<String>,
    /// The nonce of the last response.
    nonce: Option<String>,
}

impl<'a> Client<'a> {
    /// Reads the CA's directory.
    pub(crate) async fn open(
        transport: &'a Transport,
        key: &'a AccountKey,
        directory_url: &str,
        account_url: Option<String>,
    ) -> Result<Self, Error> {
        let directory = transport.get(directory_url).await?.json("directory")?;
        Ok(Self {
            transport,
            key,
            directory,
            account_url,
            nonce: None,
        })
    }

    /// Creates the account of the key or finds the existing one, and returns its URL (section 7.3).
    pub(crate) async fn register(
        &mut self,
        email: &str,
        external: Option<&ExternalAccount>,
    ) -> Result<String, Error> {
        let contact = Vec::from_iter((!email.is_empty()).then(|| format!("mailto:{email}")));
        let url = self.directory.new_account.clone();
        let mut request = json!({ "termsOfServiceAgreed": true, "contact": contact });
        match external {
            Some(external) => request["externalAccountBinding"] = external.bind(self.key, &url),
            None if self.directory.meta.external_account_required => {
                let message = "the CA requires an external account binding: set spec.externalAccountBinding";
                return Err(Error::Rejected(message.to_owned()));
            }
            None => {}
        }
        let response = self.post(&url, Some(&request)).await?;
        let (account_url, account) = (response.location()?, response.json::<AccountState>("account")?);
        self.account_url = Some(account_url.clone());
        // Section 7.3.1: the CA ignores the fields of the request if the account exists.
        if response.status == StatusCode::OK && account.contact != contact {
            self.post(&account_url, Some(&json!({ "contact": contact })))
                .await?;
        }
        Ok(account_url)
    }

    /// Creates an order and returns its URL (section 7.4). `replaces` identifies the certificate that the order renews.
    pub(crate) async fn create_order(
        &mut self,
        hosts: &[String],
        replaces: Option<&str>,
    ) -> Result<String, Error> {
        let identifiers = hosts.iter().map(|host| json!({ "type": "dns", "value": host }));
        let request = json!({ "identifiers": identifiers.collect::<Vec<_>>() });
        let url = self.directory.new_order.clone();
        if let Some(replaces) = replaces.filter(|_| self.directory.renewal_info.is_some()) {
            let mut renewal = request.clone();
            renewal["replaces"] = replaces.into();
            match self.post(&url, Some(&renewal)).await {
                // RFC 9773, section 5: the CA rejects the field if another order has used it, or if the account has changed.
                Err(error) if !error.is_transient() => tracing::debug!(%error, "ordering without `replaces`"),
                response => return response?.location(),
            }
        }
        self.post(&url, Some(&request)).await?.location()
    }

    /// Returns the CA's renewal window for a certificate with its `Retry-After` time, or `None` if the CA offers no such information.
    pub(crate) async fn renewal_info(
        &self,
        id: &str,
        now: i64,
    ) -> Result<Option<(RenewalInfo, Option<i64>)>, Error> {
        let Some(base) = &self.directory.renewal_info else {
            return Ok(None);
        };
        let url = format!("{}/{id}", base.trim_end_matches('/'));
        let response = self.transport.get(&url).await?;
        let wait = response.retry_after().map(|after| after.seconds_from(now));
        Ok(Some((response.json("renewal information")?, wait)))
    }

    /// Sends a signed request. Without a payload it is a POST-as-GET (section 6.3).
    pub(crate) async fn post(&mut self, url: &str, payload: Option<&Value>) -> Result<Response, Error> {
        let mut attempts = 1;
        loop {
            let nonce = self.take_nonce().await?;
            let body = self.key.sign(url, &nonce, self.account_url.as_deref(), payload)?;
            let response = self.transport.send(Method::POST, url, body).await?;
            self.nonce = response.nonce();
            match response.into_success() {
                Err(error) if error.is_problem("badNonce") && attempts < NONCE_ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    async fn take_nonce(&mut self) -> Result<String, Error> {
        if let Some(nonce) = self.nonce.take() {
            return Ok(nonce);
        }
        let url = &self.directory.new_nonce;
        let response = self.transport.send(Method::HEAD, url, String::new()).await?;
        let nonce = response.into_success()?.nonce();
        nonce.ok_or_else(|| Error::Malformed("the header Replay-Nonce is missing".to_owned()))
    }
}
