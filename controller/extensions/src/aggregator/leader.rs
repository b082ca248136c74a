//! The leader's loop of the aggregation layer. It runs apart from the reconcilers, because it needs the CA's key and calls servers.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::Feature;
use proto::state::v1::Transaction;
use proto::v1::ApiServiceSpec;
use raft::{CommitError, Term};
use state::State;
use tokio_util::task::AbortOnDropHandle;

use super::front_proxy::{self, FrontProxyError};
use super::objects::{self, ClientAuthorities};
use super::{Aggregator, name_of, remote_api_services};

/// The shortest time between two passes. A pass reads a few dozen objects, however many changes have happened.
const PASS_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time between two passes. A member's CAs can change without a change of the state.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a rejected write. A rejection is a log entry too, and would otherwise trigger the next pass at once.
const REJECTION_PAUSE: Duration = Duration::from_secs(2);

/// The task that checks one server, and the UID and spec for which it was started.
struct RunningMonitor {
    target: (String, Option<ApiServiceSpec>),
    _task: AbortOnDropHandle<()>,
}

impl Aggregator {
    /// Runs the loop for one term.
    pub async fn run(self, term: Term) {
        let mut applied = self.node.applied();
        let mut monitors = BTreeMap::new();
        let mut authorities = None;
        loop {
            applied.mark_unchanged();
            let state = self.node.local_state();
            if state.supports(Feature::AggregatedApis) && state.settings().is_some() {
                self.update_monitors(&term, &state, &mut monitors);
                match self.client_authorities(&mut authorities) {
                    Ok(authorities) => {
                        for transaction in objects::plan(&state, authorities) {
                            propose(&term, transaction).await;
                        }
                    }
                    Err(cause) => tracing::error!(%cause, "cannot derive the front-proxy CA"),
                }
            }
            drop(state);
            tokio::time::sleep(PASS_INTERVAL).await;
            if let Ok(Err(_)) = tokio::time::timeout(IDLE_INTERVAL, applied.changed()).await {
                return;
            }
        }
    }

    /// Returns the certificates of the CAs that this member holds: two of each type during a rotation.
    fn client_authorities<'a>(
        &self,
        cached: &'a mut Option<ClientAuthorities>,
    ) -> Result<&'a ClientAuthorities, FrontProxyError> {
        let cluster = self.authorities.certificates();
        if let Some(current) = cached.take().filter(|known| known.cluster == cluster) {
            return Ok(cached.insert(current));
        }
        let mut held = vec![self.authorities.issuing(None), self.authorities.newest()];
        held.dedup_by_key(|authority| authority.sha256());
        let front_proxy = held
            .iter()
            .map(|authority| front_proxy::ca_certificate(authority));
        let front_proxy = front_proxy.collect::<Result<String, _>>()?;
        Ok(cached.insert(ClientAuthorities { cluster, front_proxy }))
    }

    /// Starts a monitor for each new or changed server, and stops those of the others.
    fn update_monitors(&self, term: &Term, state: &State, monitors: &mut BTreeMap<String, RunningMonitor>) {
        let mut previous = std::mem::take(monitors);
        for api in remote_api_services(state) {
            let uid = api.metadata.as_ref().map(|meta| meta.uid.clone());
            let target = (uid.unwrap_or_default(), api.spec.clone());
            let running = previous
                .remove(name_of(api))
                .filter(|running| running.target == target);
            let running = running.unwrap_or_else(|| RunningMonitor {
                target,
                _task: AbortOnDropHandle::new(tokio::spawn(
                    self.clone().monitor_server(term.clone(), api.clone()),
                )),
            });
            monitors.insert(name_of(api).to_owned(), running);
        }
    }
}

/// A failed transaction is planned again in the next pass, from the newer state.
pub(super) async fn propose(term: &Term, transaction: Transaction) {
    match term.commit(transaction).await {
        Ok(()) => {}
        Err(CommitError::Rejected(cause)) => {
            tracing::info!(cause, "a write of the aggregation layer was rejected");
            tokio::time::sleep(REJECTION_PAUSE).await;
        }
        Err(cause) => tracing::info!(%cause, "a write of the aggregation layer was not confirmed"),
    }
}
