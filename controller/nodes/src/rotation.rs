//! Executes a CA rotation on one member.
//!
//! The replicated state has the rotation's phase (`state::rotation`). Each member fetches the new CA's key from a member that has it, and
//! presents a certificate of the new CA. It signs with the new CA once all members have the key, and removes the old CA when the rotation
//! finishes. Each pass starts from the current state, so an interrupted pass is harmless.

use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use host::clock::unix_now;
use identity::MemberId;
use identity::authorities::{Authorities, id};
use identity::ca::{Authority, CaError, Subject};
use identity::config_file::ConfigError;
use identity::member_certificate::ReloadableCertificate;
use proto::state::v1::ca_step::Step;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{CaHolder, CaRotation, CaStep};
use raft::{CommitError, Node, ReadError, Term};
use rpc::tls::TlsError;
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{FetchCaRequest, FetchCaResponse};
use state::rotation::{FINISHED, SPREADING};

/// The retry interval after a failure and while members fetch the key. Membership changes do not change the state, so they must be polled.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for fetching the key from one member.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why this member has not caught up with the rotation.
#[derive(Debug, thiserror::Error)]
enum RotationError {
    #[error("failed to read the state of the CA rotation")]
    Read(#[from] ReadError),
    #[error("failed to record the step")]
    Propose(#[from] CommitError),
    #[error("the CA of this controller cannot be changed")]
    Files(#[from] ConfigError),
    #[error("the new CA cannot be used")]
    Ca(#[from] CaError),
    #[error("failed to replace this controller's certificate")]
    Tls(#[from] TlsError),
    #[error("failed to fetch the new CA's key: {0}")]
    NotFetched(String),
    #[error(
        "the CA of the cluster was changed while this controller was not a part of it: remove it from the cluster \
         (`ctl cluster remove`), empty its directories and join it again"
    )]
    Late,
}

/// Proposes a step of the rotation.
pub async fn propose(node: &Node, step: Step) -> Result<(), CommitError> {
    node.execute(Body::CaStep(CaStep { step: Some(step) })).await
}

/// The leader's task: it lets a new CA sign once every member has its key.
pub async fn activate_new_cas(term: Term, authorities: Authorities) {
    let mut rotations = term.node.ca_rotation();
    loop {
        let rotation = rotations.borrow_and_update().clone();
        let spreading = rotation.filter(|rotation| rotation.phase == SPREADING);
        if let Some(rotation) = &spreading
            && authorities.get(&rotation.ca).is_some()
            && members_without_key(&term.node, rotation).is_empty()
        {
            let step = Some(Step::Issue(rotation.ca.clone()));
            match term.execute(Body::CaStep(CaStep { step })).await {
                Ok(()) => tracing::info!(ca = rotation.ca, "the new CA signs from now on"),
                Err(cause) => tracing::warn!(%cause, "the CA rotation failed on this controller; retrying"),
            }
        }
        tokio::select! {
            changed = rotations.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_INTERVAL), if spreading.is_some() => {}
        }
    }
}

/// Follows the rotation on one member.
pub struct CaRotator {
    node: Node,
    authorities: Authorities,
    live: ReloadableCertificate,
    /// The subject of this member's certificate.
    subject: Subject,
    /// The CA that signed this member's certificate.
    signing_ca: Arc<Authority>,
}

impl CaRotator {
    /// Creates the rotator. `live` is this member's certificate, which the newest CA must have signed.
    pub fn new(node: Node, authorities: Authorities, live: ReloadableCertificate, subject: Subject) -> Self {
        Self {
            signing_ca: authorities.newest(),
            node,
            authorities,
            live,
            subject,
        }
    }

    /// Follows each rotation until this member stops.
    pub async fn run(mut self) {
        let mut rotations = self.node.ca_rotation();
        let mut last_error = String::new();
        loop {
            let begun = rotations.borrow_and_update().is_some();
            let again = match begun {
                true => self.reconcile().await,
                false => Ok(false),
            };
            let again = match again {
                Ok(again) => again,
                Err(error) => {
                    let cause = error_chain(&error);
                    if last_error != cause {
                        tracing::warn!(cause, "the CA rotation failed on this controller; retrying");
                        last_error = cause;
                    }
                    true
                }
            };
            tokio::select! {
                changed = rotations.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if again => {}
            }
        }
    }

    /// Reconciles once. Returns whether another pass is needed even if the state does not change.
    async fn reconcile(&mut self) -> Result<bool, RotationError> {
        let authorities = self.authorities.clone();
        let change = authorities.lock().await;
        // A linearizable read, because a key that is removed too early is lost.
        let state = self.node.read().await?;
        let Some(rotation) = state.ca_rotation() else {
            return Ok(false);
        };
        let new = match authorities.get(&rotation.ca) {
            Some(new) => new,
            None if rotation.phase == FINISHED => return Err(RotationError::Late),
            None => {
                let current = authorities.get(&rotation.before).ok_or(RotationError::Late)?;
                change.add(&current, self.fetch(rotation).await?)?;
                tracing::info!(ca = rotation.ca, "this controller has the key of the new CA");
                authorities.newest()
            }
        };
        if rotation.phase == FINISHED && change.keep_only(&new)? {
            tracing::info!(ca = rotation.ca, "the previous CA is no longer trusted");
        }
        drop(change);
        self.reissue_own_certificate()?;
        if rotation.phase == FINISHED {
            return Ok(false);
        }
        let me = self.node.id();
        if !rotation.members.contains(&me) {
            let ca = rotation.ca.clone();
            propose(&self.node, Step::Hold(CaHolder { ca, member: me })).await?;
        }
        Ok(rotation.phase == SPREADING)
    }

    /// Switches this member's certificate to the newest CA.
    fn reissue_own_certificate(&mut self) -> Result<(), RotationError> {
        let newest = self.authorities.newest();
        if !Arc::ptr_eq(&newest, &self.signing_ca) {
            self.live.replace(&newest.issue(&self.subject, unix_now())?)?;
            self.node.renew_channels();
            self.signing_ca = newest;
        }
        Ok(())
    }

    async fn fetch(&self, rotation: &CaRotation) -> Result<Authority, RotationError> {
        let mut failures = Vec::new();
        for holder in &rotation.members {
            match self.fetch_from(*holder, &rotation.ca).await {
                Ok(answer) => {
                    let new = Authority::load(&answer.certificate, &answer.key)?;
                    if id(&new) == rotation.ca {
                        return Ok(new);
                    }
                    failures.push(format!("controller {holder} returned a different CA"));
                }
                Err(cause) => failures.push(format!("controller {holder}: {cause}")),
            }
        }
        Err(RotationError::NotFetched(failures.join("; ")))
    }

    async fn fetch_from(&self, holder: MemberId, ca: &str) -> Result<FetchCaResponse, String> {
        let channel = self.node.peer_channel(holder).ok_or("is no longer a member")?;
        let mut client = RelayClient::new(channel.map_err(|cause| cause.to_string())?);
        let call = client.fetch_ca(FetchCaRequest { ca: ca.to_owned() });
        match tokio::time::timeout(FETCH_TIMEOUT, call).await {
            Ok(answer) => answer
                .map(tonic::Response::into_inner)
                .map_err(|status| status.message().to_owned()),
            Err(_) => Err("no answer".to_owned()),
        }
    }
}

/// Names of the members that do not have the key of the new CA.
pub fn members_without_key(node: &Node, rotation: &CaRotation) -> Vec<String> {
    let members = node.members().into_iter();
    let without = members.filter(|member| !rotation.members.contains(&member.id));
    without.map(|member| member.member.name).collect()
}
