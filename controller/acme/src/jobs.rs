//! The exchanges with a CA. Each job writes its own result. The reconciler cancels a job whose inputs have changed.

mod order;

use std::sync::Arc;

use leader::Write;
use model::kinds::acme::{SECRET_ENTRY, SECRET_NAMESPACE, account_secret_name};
use model::object;
use proto::v1::{AcmeCertificate, AcmeCertificateStatus, AcmeIssuer, ObjectMeta, Secret};
use state::State;
use state::key::ObjectKey;

use crate::client::{Client, Error, Transport};
use crate::plan::issuer::Credentials;
use crate::plan::{self, schedule, timestamp};
use crate::secret::Issued;
use crate::store::{self, Cluster};

/// The most attempts at a write that conflicts with other writes. The result of an exchange is too expensive to lose at the first one.
const WRITE_ATTEMPTS_MAX: usize = 3;

/// A registered account.
pub(crate) struct Account {
    pub(crate) credentials: Credentials,
    pub(crate) url: String,
    /// Changes with the URL and the credentials.
    pub(crate) id: String,
}

/// The work on one certificate.
pub(crate) struct CertificateJob {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) account: Arc<Account>,
    pub(crate) key: ObjectKey,
    pub(crate) hosts: Vec<String>,
    /// The status at the start of the job.
    pub(crate) status: AcmeCertificateStatus,
    /// The certificate in the Secret.
    pub(crate) issued: Option<Issued>,
}

/// Returns the write that creates an issuer's account key. The key outlives the issuer, so that a recreated issuer keeps its account.
pub(crate) fn create_account_key(state: &State, issuer: &str) -> Result<Write, String> {
    let key = rcgen::KeyPair::generate().map_err(|error| format!("cannot generate a key: {error}"))?;
    let secret = Secret {
        metadata: Some(ObjectMeta {
            name: account_secret_name(issuer),
            namespace: SECRET_NAMESPACE.to_owned(),
            ..ObjectMeta::default()
        }),
        r#type: "Opaque".to_owned(),
        data: [(SECRET_ENTRY.to_owned(), key.serialize_pem().into_bytes())].into(),
        ..Secret::default()
    };
    Ok(store::put(state, object::from(secret)))
}

/// Registers an issuer's account and records the outcome.
pub(crate) async fn register(cluster: Arc<dyn Cluster>, credentials: Credentials) -> Result<(), String> {
    let Credentials { issuer, spec, .. } = &credentials;
    let outcome = async {
        let transport = open_transport(&*cluster, &spec.ca_bundle).map_err(Error::Rejected)?;
        let mut client = Client::open(&transport, &credentials.key, &spec.directory, None).await?;
        client.register(&spec.email, credentials.external.as_ref()).await
    };
    let outcome = outcome.await;
    match &outcome {
        Ok(account) => tracing::info!(issuer, account, "registered an ACME account"),
        Err(cause) => tracing::warn!(issuer, %cause, "cannot register an ACME account"),
    }
    record_registration(&*cluster, &credentials, outcome.as_deref()).await
}

fn open_transport(cluster: &dyn Cluster, bundle: &[u8]) -> Result<Transport, String> {
    let simulated = cluster.simulated_ca().map(Transport::Simulated);
    simulated.map_or_else(|| Transport::new(bundle), Ok)
}

async fn record_registration(
    cluster: &dyn Cluster,
    credentials: &Credentials,
    outcome: Result<&str, &Error>,
) -> Result<(), String> {
    let writes = |state: &State| {
        let issuer = store::find::<AcmeIssuer>(state, "", &credentials.issuer);
        let is_same = |issuer: &&AcmeIssuer| {
            issuer
                .status
                .as_ref()
                .is_some_and(|it| it.inputs == credentials.inputs)
        };
        let mut issuer = issuer.filter(is_same).ok_or("the issuer has changed")?.clone();
        issuer.status = Some(plan::issuer::record(&issuer, outcome, cluster.now()));
        Ok(vec![Write::status(object::from(issuer))])
    };
    commit_with_retries(cluster, &writes).await
}

/// Computes writes from the current state and commits them.
async fn commit_with_retries(
    cluster: &dyn Cluster,
    writes: &(dyn Fn(&State) -> Result<Vec<Write>, String> + Sync),
) -> Result<(), String> {
    let mut attempts = 1;
    loop {
        let writes = writes(&cluster.state())?;
        match cluster.commit(writes.into_iter().collect()).await {
            Err(_) if attempts < WRITE_ATTEMPTS_MAX => attempts += 1,
            result => return result.map_err(|cause| cause.0),
        }
    }
}

impl CertificateJob {
    /// Queries the CA's renewal window, and records the renewal time. After an error, the renewal time stays as it is.
    pub(crate) async fn query_renewal_info(self) -> Result<(), String> {
        let response = async {
            let Some(id) = self.issued.as_ref().and_then(|issued| issued.renewal_id.as_ref()) else {
                return Ok(None);
            };
            let transport = self.transport()?;
            self.client(&transport)
                .await?
                .renewal_info(id, self.cluster.now())
                .await
        };
        let response: Result<_, Error> = response.await;
        let now = self.cluster.now();
        let (window, retry_after) = match response {
            Ok(Some((info, retry_after))) => (info.window(), retry_after),
            Ok(None) => (None, None),
            Err(cause) => {
                tracing::info!(certificate = %self.key, %cause, "cannot query renewal information");
                (None, cause.retry_after(now))
            }
        };
        let suggested = self.issued.as_ref().zip(window);
        let renewal_time =
            suggested.and_then(|(issued, window)| timestamp(schedule::renewal_time(issued, Some(window))));
        self.update_status(&|status| {
            status.renewal_time = renewal_time.or(status.renewal_time);
            status.renewal_info_time = timestamp(schedule::next_renewal_info(retry_after, now));
        })
        .await
    }

    fn transport(&self) -> Result<Transport, Error> {
        open_transport(&*self.cluster, &self.account.credentials.spec.ca_bundle).map_err(Error::Interrupted)
    }

    async fn client<'a>(&'a self, transport: &'a Transport) -> Result<Client<'a>, Error> {
        let Account { credentials, url, .. } = &*self.account;
        Client::open(
            transport,
            &credentials.key,
            &credentials.spec.directory,
            Some(url.clone()),
        )
        .await
    }

    async fn update_status(
        &self,
        change: &(dyn Fn(&mut AcmeCertificateStatus) + Sync),
    ) -> Result<(), String> {
        commit_with_retries(&*self.cluster, &|state| {
            Ok(vec![self.status_write(state, change)?])
        })
        .await
    }

    /// Returns the write that changes the status, unless the job's inputs are outdated.
    fn status_write(
        &self,
        state: &State,
        change: &dyn Fn(&mut AcmeCertificateStatus),
    ) -> Result<Write, String> {
        let stored = store::find::<AcmeCertificate>(state, self.key.namespace(), self.key.name());
        let mut certificate = stored.ok_or("the certificate was deleted")?.clone();
        let status = certificate.status.get_or_insert_default();
        if (&status.inputs, &status.chain_digest) != (&self.status.inputs, &self.status.chain_digest) {
            return Err("the certificate has changed".to_owned());
        }
        change(status);
        Ok(Write::status(object::from(certificate)))
    }
}
