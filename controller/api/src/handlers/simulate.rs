//! The `Simulate` call. Any member serves it from a copy of its state, on a blocking thread. It takes no lock that the leader's loop or
//! Raft needs, and proposes nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::warnings::response_with_warnings;
use authorization::{access, certificate_request};
use extensions::webhooks::Origin;
use host::{clock, new_uuid};
use model::Kind;
use proto::state::v1::Transaction;
use rpc::load::Quota;
use rpc::v1::{ApplyRequest, SimulateRequest, SimulateResponse, SimulationScenario, Warning};
use simulate::{EachNode, Simulation, SimulationError};
use state::State;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use super::apply::DEFAULT_MANAGER;
use crate::audited_call::{AuthorizedCall, CallInfo, Requester};
use crate::{Service, blocking};

/// Concurrent simulations on a member. One leaves the other CPUs to Raft and the leader's loop.
const SIMULATIONS_MAX: usize = 1;
/// The longest simulation. Others wait for it about as long before they fail.
const DURATION_MAX: Duration = Duration::from_secs(30);
/// After this time a call leaves the remaining nodes to the next call, so that other users get their turn.
const PAGE_DURATION: Duration = Duration::from_secs(3);

/// Returns a member's quota of simulations. Users take turns.
pub(crate) fn quota() -> Quota {
    Quota::new(1, SIMULATIONS_MAX)
}

impl Service {
    pub(crate) async fn handle_simulate(
        &self,
        request: Request<SimulateRequest>,
    ) -> Result<SimulateResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let mut request = request.into_inner();
        let mut call = CallInfo::reads("Simulate");
        if let Some(apply) = &mut request.apply {
            self.reserve_for_stored(&apply.items).await?;
            certificate_request::record_requester(&mut apply.items, &requester.who, || {
                self.node.local_state()
            });
            call = CallInfo::writes("Simulate"); // audited like a dry run, because webhooks receive the manifests
        }
        let needs = |state: &State| {
            let apply = request.apply.as_ref();
            let mut needs = apply.map_or_else(Vec::new, |apply| access::for_apply(&apply.items, "", state));
            if apply.is_none() || involves_nodes(&request) {
                needs.extend(access::for_collection("list", Kind::Node.as_str(), "", "")?);
            }
            Ok(needs)
        };
        let authorized = self.authorize(call, requester, needs).await?;
        let response = Box::pin(self.do_simulate(request, &authorized)).await;
        authorized.finish(response).await
    }

    async fn do_simulate(
        &self,
        mut request: SimulateRequest,
        call: &AuthorizedCall,
    ) -> Result<SimulateResponse, Status> {
        let (state, now) = (self.state().await?, clock::now_ms());
        let (manifests, warnings) = match request.apply.take() {
            Some(apply) => self.admit_manifests(&state, apply, call.origin()).await?,
            None => (None, Vec::new()),
        };
        let share = self.simulations.acquire_with_timeout(&call.who.name, 1).await?;
        // The guard cancels the thread's work when this future is dropped: the caller has disconnected, or the time is over.
        let cancellation = CancellationToken::new();
        let _guard = cancellation.clone().drop_guard();
        let user = call.who.clone();
        let work = blocking(move || {
            let (_share, began) = (share, Instant::now());
            let each_node = EachNode {
                after: &request.r#continue,
                is_page_over: &|| began.elapsed() >= PAGE_DURATION,
            };
            let simulation = Simulation {
                state: &state,
                now,
                user: &user,
                manifests,
                scenario: &request.scenario.unwrap_or_default(),
                each_node: request.each_node.then_some(each_node),
                is_cancelled: &|| cancellation.is_cancelled(),
            };
            simulation.run()
        });
        let Ok(result) = tokio::time::timeout(DURATION_MAX, work).await else {
            return Err(Status::resource_exhausted(format!(
                "the simulation takes more than {} s; simulate fewer changes at once",
                DURATION_MAX.as_secs()
            )));
        };
        let response = result?.map_err(to_status)?;
        Ok(SimulateResponse { warnings, ..response })
    }

    /// Admits and authorizes the manifests as a dry run does. Returns their transaction, unless they change nothing.
    async fn admit_manifests(
        &self,
        state: &State,
        mut request: ApplyRequest,
        origin: Origin<'_>,
    ) -> Result<(Option<Transaction>, Vec<Warning>), Status> {
        request.dry_run = true;
        request.request_id.clear();
        if request.manager.is_empty() {
            DEFAULT_MANAGER.clone_into(&mut request.manager);
        }
        let decision = self
            .admit_against(state, &Arc::new(request), &new_uuid(), origin)
            .await?;
        let (after, user) = (
            decision.after.unwrap_or_else(|| state.clone()),
            origin.user.clone(),
        );
        let response = blocking(move || response_with_warnings(&after, &user, decision.results, 0));
        let mut warnings = response.await?.warnings;
        warnings.extend(decision.findings.warnings);
        warnings.extend(origin.notes.take_warnings());
        let transaction = Some(decision.transaction).filter(|it| !it.operations.is_empty());
        Ok((transaction, warnings))
    }
}

fn involves_nodes(request: &SimulateRequest) -> bool {
    let has_events = request.scenario.as_ref().is_some_and(|scenario| {
        let without_events = SimulationScenario {
            settle_seconds: scenario.settle_seconds,
            ..SimulationScenario::default()
        };
        *scenario != without_events
    });
    has_events || request.each_node
}

fn to_status(error: SimulationError) -> Status {
    let message = error.to_string();
    match error {
        SimulationError::Invalid(_) => Status::invalid_argument(message),
        SimulationError::NotFound(_) => Status::not_found(message),
        SimulationError::TooLarge => Status::resource_exhausted(message),
        SimulationError::Cancelled => Status::cancelled(message),
    }
}
