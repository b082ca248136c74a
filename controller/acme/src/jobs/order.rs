//! Takes an order from its creation to the stored certificate (RFC 8555, section 7.4).
//!
//! The CA's state of the order decides each step, and the order's URL and key are stored before the CA validates anything. A new leader
//! therefore continues at any point. If a leader fails between the CA's response and that write, the CA lets the unused order expire.

use std::time::Duration;

use base::Backoff;
use leader::Write;
use model::kinds::acme::DNS_NAMES_MAX;
use model::object;
use proto::v1::{AcmeChallenge, AcmeOrder, Secret};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde_json::json;
use state::State;

use super::{CertificateJob, commit_with_retries, record_registration};
use crate::client::messages::{Authorization, Challenge, Order, Status, quote};
use crate::client::{Client, Error, encode};
use crate::plan::certificate::{clear_attempts, record_failure};
use crate::secret::{self, Content};
use crate::store;

/// The time limit of one attempt. The next attempt continues the order, and other orders get the slot meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for all nodes to receive the challenges. A failed node delays them until its lease expires.
const NODES_TIMEOUT: Duration = Duration::from_secs(60);
/// The pauses between the queries of an order.
const POLL_BACKOFF: Backoff = Backoff::from_millis(250, 8_000);
/// The longest token. Let's Encrypt's have 43 characters.
const TOKEN_BYTES_MAX: usize = 128;
/// How far a new certificate's validity may start in the future, because clocks differ.
const CLOCK_SKEW_SECONDS: i64 = 60;

/// One attempt at an order.
struct Attempt<'a> {
    job: &'a CertificateJob,
    client: Client<'a>,
    /// The order as it is stored in the status.
    stored: AcmeOrder,
    /// The key of the future certificate.
    key: KeyPair,
}

impl CertificateJob {
    /// Starts or continues the order, and records the certificate or the failure.
    pub(crate) async fn order(self) -> Result<(), String> {
        let attempt = async {
            let transport = self.transport()?;
            let client = self.client(&transport).await?;
            Attempt::start(&self, client).await?.run().await
        };
        let error = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await {
            Ok(Ok(())) => {
                tracing::info!(certificate = %self.key, "stored a new certificate");
                return Ok(());
            }
            Ok(Err(error)) => error,
            Err(_) => Error::Interrupted(format!(
                "the CA has not completed the order within {} seconds",
                ATTEMPT_TIMEOUT.as_secs()
            )),
        };
        tracing::warn!(certificate = %self.key, %error, "an order failed");
        if error.is_problem("accountDoesNotExist") {
            return record_registration(&*self.cluster, &self.account.credentials, Err(&error)).await;
        }
        let now = self.cluster.now();
        self.update_status(&|status| record_failure(status, &error, now))
            .await
    }

    /// Returns the writes that store a certificate and complete the order.
    fn completion(&self, state: &State, chain: &[u8], private_key: &str) -> Result<Vec<Write>, String> {
        let stored = store::find::<Secret>(state, self.key.namespace(), self.key.name());
        if let Content::Foreign(cause) = secret::inspect(stored) {
            return Err(cause);
        }
        let secret = object::from(self.secret(stored, chain, private_key));
        let status = self.status_write(state, &|status| {
            clear_attempts(status);
            // The next plan must schedule a new renewal even if the CA has returned the previous chain.
            status.chain_digest.clear();
        })?;
        Ok(vec![store::put(state, secret), status])
    }

    fn secret(&self, stored: Option<&Secret>, chain: &[u8], private_key: &str) -> Secret {
        let directory = &self.account.credentials.spec.directory;
        secret::with_certificate(
            stored,
            &self.key,
            (chain, private_key),
            directory,
            self.cluster.now(),
        )
    }
}

impl<'a> Attempt<'a> {
    /// Continues the stored order, or creates one.
    async fn start(job: &'a CertificateJob, mut client: Client<'a>) -> Result<Self, Error> {
        let credentials = &job.account.credentials;
        if let Some(stored) = job.status.order.clone() {
            let key = credentials.key.decrypt(&stored.url, &stored.encrypted_key);
            let key = key.and_then(|der| KeyPair::try_from(der).ok());
            let key =
                key.ok_or_else(|| Error::Rejected("the key of the stored order is damaged".to_owned()))?;
            return Ok(Self {
                job,
                client,
                stored,
                key,
            });
        }
        let key = KeyPair::generate()
            .map_err(|error| Error::Interrupted(format!("cannot generate a key: {error}")))?;
        let previous = job
            .issued
            .as_ref()
            .filter(|issued| issued.is_from(&credentials.spec.directory));
        let replaces = previous.and_then(|issued| issued.renewal_id.as_deref());
        let url = client.create_order(&job.hosts, replaces).await?;
        let stored = AcmeOrder {
            encrypted_key: credentials.key.encrypt(&url, key.serialize_der())?,
            url,
            challenges: Vec::new(),
        };
        let attempt = Self {
            job,
            client,
            stored,
            key,
        };
        attempt.store_order().await?;
        Ok(attempt)
    }

    async fn run(mut self) -> Result<(), Error> {
        let (mut handled, mut polls) = (None, 0);
        let mut unfinished = Vec::new();
        loop {
            let response = self.client.post(&self.stored.url, None).await?;
            let order: Order = response.json("order")?;
            if order.authorizations.len() > DNS_NAMES_MAX {
                return Err(Error::Rejected(
                    "the CA's order has more authorizations than hosts".to_owned(),
                ));
            }
            let is_new = handled.replace(order.status) != Some(order.status);
            match order.status {
                Status::Pending if is_new => {
                    self.authorize(&order).await?;
                    unfinished = order.authorizations;
                }
                Status::Ready if is_new => self.finalize(&order).await?,
                Status::Pending | Status::Ready | Status::Processing => {
                    if order.status == Status::Pending {
                        self.poll_authorizations(&mut unfinished).await?;
                    }
                    let asked = response
                        .retry_after()
                        .map(|after| after.seconds_from(self.job.cluster.now()));
                    let asked = Duration::from_secs(asked.unwrap_or(0).unsigned_abs());
                    tokio::time::sleep(asked.clamp(POLL_BACKOFF.delay(polls), ATTEMPT_TIMEOUT)).await;
                    polls += 1;
                }
                Status::Valid => return self.download(&order).await,
                Status::Invalid => return Err(self.explain_failure(order).await?),
            }
        }
    }

    /// Publishes the challenges, and asks the CA to validate them once every node answers them.
    async fn authorize(&mut self, order: &Order) -> Result<(), Error> {
        let thumbprint = self.job.account.credentials.key.thumbprint();
        let (mut challenges, mut unstarted) = (Vec::new(), Vec::new());
        for url in &order.authorizations {
            let authorization = self.authorization(url).await?;
            match authorization.status {
                Status::Valid => continue,
                _ if authorization.has_failed() => return Err(validation_failure(&authorization)),
                _ => {}
            }
            let challenge = self.select_challenge(&authorization)?;
            unstarted.extend((challenge.status == Status::Pending).then(|| challenge.url.clone()));
            challenges.push(AcmeChallenge {
                host: authorization.identifier.value.clone(),
                r#type: challenge.r#type.to_ascii_uppercase(),
                key_authorization: format!("{}.{thumbprint}", challenge.token),
            });
        }
        self.stored.challenges = challenges;
        self.store_order().await?;
        if !unstarted.is_empty() {
            self.wait_for_nodes().await?;
        }
        for url in unstarted {
            self.client.post(&url, Some(&json!({}))).await?;
        }
        Ok(())
    }

    /// Removes valid authorizations from `unfinished`, and returns a failed validation, which the order may never show (RFC 8555,
    /// section 7.5.1). It stops at the first pending one, so that an order with many hosts does not multiply the queries.
    async fn poll_authorizations(&mut self, unfinished: &mut Vec<String>) -> Result<(), Error> {
        while let Some(url) = unfinished.last() {
            let authorization = self.authorization(url).await?;
            if authorization.has_failed() {
                return Err(validation_failure(&authorization));
            }
            if authorization.status != Status::Valid {
                unfinished.rotate_right(1);
                break;
            }
            unfinished.pop();
        }
        Ok(())
    }

    /// Fetches an authorization. The nodes must never answer a challenge for a host that the namespace has not requested.
    async fn authorization(&mut self, url: &str) -> Result<Authorization, Error> {
        let authorization: Authorization = self.client.post(url, None).await?.json("authorization")?;
        let host = &authorization.identifier.value;
        match self.job.hosts.contains(host) {
            true => Ok(authorization),
            false => Err(Error::Rejected(format!(
                "the CA wants to validate {}, which was not ordered",
                quote(host)
            ))),
        }
    }

    /// Selects the challenge whose validation has started, or else the issuer's preference. Each failure moves on to the next type.
    fn select_challenge<'c>(&self, authorization: &'c Authorization) -> Result<&'c Challenge, Error> {
        let types = &self.job.account.credentials.spec.challenges;
        let first = usize::try_from(self.job.status.failures).unwrap_or(0) % types.len().max(1);
        let mut offered = types[first..].iter().chain(&types[..first]).filter_map(|wanted| {
            let mut challenges = authorization.challenges.iter();
            challenges.find(|challenge| challenge.r#type.eq_ignore_ascii_case(wanted))
        });
        let started = offered
            .clone()
            .find(|challenge| challenge.status != Status::Pending);
        let host = &authorization.identifier.value;
        let Some(challenge) = started.or_else(|| offered.next()) else {
            let types = types.join(" or ");
            return Err(Error::Rejected(format!(
                "the CA offers no challenge of type {types} for {host}"
            )));
        };
        // RFC 8555, section 8.3: the token becomes part of a path and of a response.
        let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        match (1..=TOKEN_BYTES_MAX).contains(&challenge.token.len())
            && challenge.token.bytes().all(is_base64url)
        {
            true => Ok(challenge),
            false => Err(Error::Rejected(format!("the CA's token for {host} is not valid"))),
        }
    }

    /// Waits until the proxy of every node has the stored challenges. A CA validates only once, at a node of its choice.
    async fn wait_for_nodes(&self) -> Result<(), Error> {
        let cluster = &self.job.cluster;
        let written = cluster
            .state()
            .records()
            .get(&self.job.key)
            .map(|record| record.resource_version());
        let mut settled = cluster.settled();
        let reached = settled.wait_for(|settled| written.is_some_and(|written| *settled >= written));
        match tokio::time::timeout(NODES_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::Interrupted(format!(
                "not all nodes have received the challenges within {} seconds; see `ctl get nodes`",
                NODES_TIMEOUT.as_secs()
            ))),
        }
    }

    async fn finalize(&mut self, order: &Order) -> Result<(), Error> {
        let request = CertificateParams::new(self.job.hosts.clone()).and_then(|mut parameters| {
            // A common name is optional, and too short for some hosts.
            parameters.distinguished_name = DistinguishedName::new();
            parameters.serialize_request(&self.key)
        });
        let request = request
            .map_err(|error| Error::Rejected(format!("cannot create the signing request: {error}")))?;
        let payload = json!({ "csr": encode(request.der()) });
        match self.client.post(&order.finalize, Some(&payload)).await {
            // The request of the previous leader has arrived meanwhile. It has the same key.
            Err(error) if error.is_problem("orderNotReady") => Ok(()),
            response => response.map(drop),
        }
    }

    /// Downloads the chain, and stores it if nodes can serve it. A bad certificate never replaces a good one.
    async fn download(&mut self, order: &Order) -> Result<(), Error> {
        let url = order.certificate.as_deref();
        let url = url.ok_or_else(|| Error::Malformed("the valid order has no certificate".to_owned()))?;
        let (job, chain) = (self.job, self.client.post(url, None).await?.body);
        let (private_key, now) = (self.key.serialize_pem(), job.cluster.now());
        let issued = secret::parse(&job.secret(None, &chain, &private_key));
        let Some(issued) = issued.filter(|issued| issued.covers(&job.hosts) && issued.not_after > now) else {
            let message =
                "the CA's certificate has expired, or does not match the key and the hosts of the order";
            return Err(Error::Rejected(message.to_owned()));
        };
        if issued.not_before > now + CLOCK_SKEW_SECONDS {
            let message = "the CA's certificate is not valid yet: check the controller's clock";
            return Err(Error::Interrupted(message.to_owned()));
        }
        let stored = commit_with_retries(&*job.cluster, &|state| {
            job.completion(state, &chain, &private_key)
        })
        .await;
        stored.map_err(|cause| Error::Interrupted(format!("cannot store the certificate: {cause}")))
    }

    /// Finds the cause of an invalid order. A failed validation is reported in its challenge.
    async fn explain_failure(&mut self, order: Order) -> Result<Error, Error> {
        for url in &order.authorizations {
            let authorization = match self.authorization(url).await {
                Ok(authorization) => authorization,
                Err(error) if error.is_transient() => return Err(error),
                // The authorizations of an expired order no longer exist.
                Err(_) => break,
            };
            if authorization.has_failed() {
                return Ok(validation_failure(&authorization));
            }
        }
        let problem = order.error.unwrap_or_default();
        Ok(Error::Rejected(format!(
            "the CA has rejected the order: {problem}"
        )))
    }

    async fn store_order(&self) -> Result<(), Error> {
        let stored = self
            .job
            .update_status(&|status| status.order = Some(self.stored.clone()))
            .await;
        stored.map_err(|cause| Error::Interrupted(format!("cannot store the order: {cause}")))
    }
}

/// Explains a failed authorization.
fn validation_failure(authorization: &Authorization) -> Error {
    let host = &authorization.identifier.value;
    let mut challenges = authorization.challenges.iter();
    Error::Rejected(
        match challenges.find_map(|it| Some((&it.r#type, it.error.as_ref()?))) {
            Some((name, problem)) => {
                let name = quote(&name.to_ascii_uppercase());
                format!("the CA cannot validate {host} with {name}: {problem}")
            }
            None if authorization.status != Status::Invalid => {
                format!("the CA cannot validate {host}, and reports no cause")
            }
            None => format!("the CA's authorization for {host} has expired or was withdrawn"),
        },
    )
}
