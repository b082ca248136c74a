//! The agent's calls to the controllers for CSI: it reports its drivers and the volumes that it uses, and fetches the objects of a volume.
//!
//! These calls bypass the session, whose status reports are unconfirmed and can overtake each other. Nothing is cached, so a node that
//! was fenced or rebooted cannot stage a volume from an outdated view.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::{Backoff, error_chain};
use proto::state::v1::{CsiReport, RegisteredDriver};
use rpc::v1::node_client::NodeClient;
use rpc::v1::{CsiReportResponse, CsiVolumeView, ExpansionReport, PodVolume};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::auth::controller_link::{ControllerLink, random};

/// Time limit for a controller's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a report or an attachment. The pod then shows the reason and tries again.
const WAIT_MAX: Duration = Duration::from_secs(15);
const POLL_BACKOFF: Backoff = Backoff::from_millis(50, 1_000);
const REPORT_BACKOFF: Backoff = Backoff::from_millis(50, 5_000);
/// A refused driver is reported again at this interval, because an administrator may have corrected the node's labels.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a call has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CsiLinkError {
    #[error("no controller is available: {0}")]
    Unavailable(String),
    /// An object is missing or not ready.
    #[error("{0}")]
    Waiting(String),
    #[error("{0}")]
    Refused(String),
}

impl From<Status> for CsiLinkError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition => Self::Waiting(message),
            Code::NotFound | Code::InvalidArgument => Self::Refused(message),
            Code::Unimplemented => {
                Self::Unavailable("the controller's version does not support CSI".to_owned())
            }
            _ => Self::Unavailable(message),
        }
    }
}

/// The handle for the calls. Clones share their state. The default has no controller.
#[derive(Clone, Debug, Default)]
pub(crate) struct CsiLink {
    controllers: Option<Arc<ControllerLink>>,
    /// The channel, and the certificate that it uses.
    channel: Arc<Mutex<Option<(Channel, String)>>>,
    local: watch::Sender<LocalState>,
    committed: watch::Sender<CommittedState>,
}

/// The content of the next report. A part is `None` until the agent has recovered it.
#[derive(Clone, Debug, Default, PartialEq)]
struct LocalState {
    /// Rises with each change.
    generation: u64,
    drivers: Option<Vec<RegisteredDriver>>,
    volumes: Option<BTreeSet<String>>,
    watchdog_volumes: Vec<String>,
    watchdog_reset_ms: u32,
    /// The cluster has an earlier report, so even an empty report must be sent.
    has_reported: bool,
}

#[derive(Debug, Default)]
struct CommittedState {
    generation: u64,
    refused_drivers: BTreeMap<String, String>,
    update_period_seconds: BTreeMap<String, i64>,
    /// The last failure since that generation.
    failure: Option<CsiLinkError>,
}

impl CsiLink {
    pub(crate) fn new(controllers: Arc<ControllerLink>) -> Self {
        Self {
            controllers: Some(controllers),
            ..Self::default()
        }
    }

    /// Sets the complete list of registered drivers.
    pub(crate) fn set_drivers(&self, drivers: Vec<RegisteredDriver>) {
        self.update(|local| local.drivers = Some(drivers));
    }

    /// Sets the unique names of all volumes that are staged or may be staged. No report is sent before the first call.
    pub(crate) fn set_volumes_in_use(&self, names: BTreeSet<String>) {
        self.update(|local| local.volumes = Some(names));
    }

    /// Sets the volumes that the armed watchdog covers, and the longest time from the expiry of the lease to the reset.
    pub(crate) fn set_watchdog_promise(&self, volumes: Vec<String>, reset_ms: u32) {
        self.update(|local| (local.watchdog_volumes, local.watchdog_reset_ms) = (volumes, reset_ms));
    }

    /// Repeats the report for a new session, because the cluster may have been restored from a backup.
    pub(crate) fn report_again(&self, stored_reports: u64) {
        self.local.send_modify(|local| {
            local.has_reported |= stored_reports > 0;
            local.generation += 1;
        });
    }

    /// Waits until the drivers are committed, and fails if the controller has refused this one.
    pub(crate) async fn confirm_driver(&self, name: &str) -> Result<(), CsiLinkError> {
        self.wait_until_committed().await?;
        let refusal = self.committed.borrow().refused_drivers.get(name).cloned();
        refusal.map_or(Ok(()), |reason| Err(CsiLinkError::Refused(reason)))
    }

    /// Waits for the driver's `nodeAllocatableUpdatePeriodSeconds`. Each committed report can set, change or remove that period.
    pub(crate) async fn wait_for_update_period(&self, driver: &str) {
        let (start, mut committed) = (Instant::now(), self.committed.subscribe());
        loop {
            let seconds = committed
                .borrow_and_update()
                .update_period_seconds
                .get(driver)
                .copied();
            let period = seconds.map_or(Duration::MAX, |seconds| {
                Duration::from_secs(seconds.unsigned_abs())
            });
            if timeout(period.saturating_sub(start.elapsed()), committed.changed())
                .await
                .is_err()
            {
                return;
            }
        }
    }

    /// Returns the view of a volume once the node may stage and publish it. The volume then stays attached until it leaves the set of
    /// [`CsiLink::set_volumes_in_use`], or until the controller has proof that the node cannot write.
    pub(crate) async fn acquire(&self, pod_uid: &str, volume: &str) -> Result<CsiVolumeView, CsiLinkError> {
        // Without this wait, the view could show an old entry that a report in flight is about to remove.
        self.wait_until_committed().await?;
        let view = self.poll(pod_volume(pod_uid, volume)).await?;
        if view.is_unlisted {
            // The controller omits a volume that no pod of the node used at the time of the report.
            self.local.send_modify(|local| local.generation += 1);
        }
        match view.obstacle.is_empty() {
            true => Ok(view),
            false => Err(CsiLinkError::Waiting(view.obstacle)),
        }
    }

    /// Records the result of NodeExpandVolume in the volume's claim.
    pub(crate) async fn report_expansion(
        &self,
        pod_uid: &str,
        volume: &str,
        bytes: i64,
        failure: Option<String>,
    ) -> Result<(), CsiLinkError> {
        let volume = Some(pod_volume(pod_uid, volume));
        let report = ExpansionReport {
            volume,
            bytes,
            failure,
        };
        self.finish(self.client()?.report_expansion(report)).await?;
        Ok(())
    }

    /// Sends the reports until the future is dropped.
    pub(crate) async fn run(&self) {
        self.send_reports(|report| async move { self.finish(self.client()?.report_csi(report)).await })
            .await;
    }

    /// Sends one report at a time. A committed report uses up its sequence number, which invalidates all earlier attempts.
    async fn send_reports<F>(&self, send: impl Fn(CsiReport) -> F)
    where
        F: Future<Output = Result<CsiReportResponse, CsiLinkError>>,
    {
        let mut changes = self.local.subscribe();
        let (mut sequence, mut retries, mut uses_csi) = (0, 0_u32, false);
        loop {
            let local = changes.borrow_and_update().clone();
            if let Some(volumes) = local.volumes {
                let report = CsiReport {
                    node: String::new(), // the certificate names the node
                    sequence,
                    volumes_in_use: volumes.into_iter().collect(),
                    drivers_known: local.drivers.is_some(),
                    drivers: local.drivers.unwrap_or_default(),
                    watchdog_volumes: local.watchdog_volumes,
                    watchdog_reset_ms: local.watchdog_reset_ms,
                };
                uses_csi |=
                    local.has_reported || !report.volumes_in_use.is_empty() || !report.drivers.is_empty();
                let result = match uses_csi {
                    true => send(report).await,
                    false => Ok(CsiReportResponse {
                        committed: true,
                        ..CsiReportResponse::default()
                    }),
                };
                sequence = result.as_ref().map_or(sequence, |response| response.sequence);
                if !self.record_result(local.generation, result) {
                    sleep(REPORT_BACKOFF.jittered_delay(retries, random())).await;
                    retries = retries.saturating_add(1);
                    continue;
                }
                retries = 0;
            }
            let has_refusals = !self.committed.borrow().refused_drivers.is_empty();
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(REFUSAL_INTERVAL), if has_refusals => {}
            }
        }
    }

    /// Publishes the result of a report, and returns whether the report was committed.
    fn record_result(&self, generation: u64, result: Result<CsiReportResponse, CsiLinkError>) -> bool {
        self.committed.send_if_modified(|committed| match result {
            Ok(response) if response.committed => {
                *committed = CommittedState {
                    generation,
                    refused_drivers: response.refused_drivers,
                    update_period_seconds: response.update_period_seconds,
                    failure: None,
                };
                true
            }
            Ok(_) => false,
            Err(cause) => {
                if committed.failure.as_ref() != Some(&cause) {
                    tracing::warn!(%cause, "failed to report the CSI drivers and volumes; trying again");
                }
                committed.failure = Some(cause);
                false
            }
        })
    }

    fn update(&self, change: impl FnOnce(&mut LocalState)) {
        self.local.send_if_modified(|local| {
            let before = local.clone();
            change(local);
            let has_changed = *local != before;
            local.generation += u64::from(has_changed);
            has_changed
        });
    }

    pub(crate) async fn wait_until_committed(&self) -> Result<(), CsiLinkError> {
        let generation = self.local.borrow().generation;
        let mut committed = self.committed.subscribe();
        let waiting = committed.wait_for(|committed| committed.generation >= generation);
        if timeout(WAIT_MAX, waiting).await.is_ok() {
            return Ok(());
        }
        let failure = self.committed.borrow().failure.clone();
        Err(failure
            .unwrap_or_else(|| CsiLinkError::Unavailable("the node's report is not committed".to_owned())))
    }

    /// Fetches a view until it has no obstacle or `WAIT_MAX` has passed.
    async fn poll(&self, request: PodVolume) -> Result<CsiVolumeView, CsiLinkError> {
        let (deadline, mut retries) = (Instant::now() + WAIT_MAX, 0);
        loop {
            let view = self
                .finish(self.client()?.get_csi_volume(request.clone()))
                .await?;
            if view.obstacle.is_empty() || Instant::now() >= deadline {
                return Ok(view);
            }
            sleep(POLL_BACKOFF.delay(retries)).await;
            retries += 1;
        }
    }

    fn cached_channel(&self) -> MutexGuard<'_, Option<(Channel, String)>> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> Result<NodeClient<Channel>, CsiLinkError> {
        let Some(controllers) = &self.controllers else {
            return Err(CsiLinkError::Unavailable(
                "the node has not joined a cluster".to_owned(),
            ));
        };
        let certificate = controllers.identity().certificate;
        let mut cached = self.cached_channel();
        let channel = match cached.take() {
            Some((channel, used)) if used == certificate => channel,
            _ => controllers
                .channel(random() as usize)
                .map_err(|cause| CsiLinkError::Unavailable(error_chain(&cause)))?,
        };
        *cached = Some((channel.clone(), certificate));
        Ok(NodeClient::new(channel))
    }

    /// Waits for a response. If the controller is unavailable, the next call selects a controller again.
    async fn finish<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CsiLinkError> {
        let result = match timeout(RESPONSE_TIMEOUT, call).await {
            Ok(result) => result.map(Response::into_inner).map_err(CsiLinkError::from),
            Err(_) => Err(CsiLinkError::Unavailable("the request timed out".to_owned())),
        };
        if matches!(result, Err(CsiLinkError::Unavailable(_))) {
            *self.cached_channel() = None;
        }
        result
    }
}

fn pod_volume(pod_uid: &str, name: &str) -> PodVolume {
    PodVolume {
        pod_uid: pod_uid.to_owned(),
        name: name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    /// A controller that keeps the committed reports.
    #[derive(Default)]
    struct Controller {
        reports: RefCell<Vec<CsiReport>>,
        loses_responses: Cell<bool>,
    }

    impl Controller {
        async fn receive(&self, report: CsiReport) -> Result<CsiReportResponse, CsiLinkError> {
            let mut reports = self.reports.borrow_mut();
            let committed = report.sequence == reports.len() as u64;
            reports.extend(committed.then_some(report));
            match self.loses_responses.get() {
                true => Err(CsiLinkError::Unavailable("lost".to_owned())),
                false => Ok(CsiReportResponse {
                    committed,
                    sequence: reports.len() as u64,
                    ..Default::default()
                }),
            }
        }

        async fn serve(&self, link: &CsiLink, test: impl Future<Output = ()>) {
            tokio::select! {
                () = link.send_reports(|report| self.receive(report)) => unreachable!(),
                () = test => {}
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn empty_report_is_sent_only_to_replace_an_earlier_one() {
        let (link, controller) = (CsiLink::default(), Controller::default());
        let test = async {
            link.set_drivers(Vec::new());
            link.set_volumes_in_use(BTreeSet::new());
            for stored in [0, 1] {
                link.report_again(stored);
                link.wait_until_committed().await.unwrap();
                assert_eq!(controller.reports.borrow().len() as u64, stored);
            }
        };
        controller.serve(&link, test).await;
    }

    #[tokio::test(start_paused = true)]
    async fn reports_set_the_update_period_without_restarting_it() {
        let (link, start) = (CsiLink::default(), Instant::now());
        let mut waiting = std::pin::pin!(link.wait_for_update_period("disks"));
        for seconds in [i64::MAX, 100, 60] {
            timeout(Duration::from_secs(15), &mut waiting).await.unwrap_err();
            let response = CsiReportResponse {
                committed: true,
                update_period_seconds: [("disks".to_owned(), seconds)].into(),
                ..Default::default()
            };
            link.record_result(1, Ok(response));
        }
        waiting.await;
        assert_eq!(start.elapsed().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_reported_before_the_volumes_are_recovered() {
        let (link, controller) = (CsiLink::default(), Controller::default());
        link.report_again(1);
        link.set_drivers(vec![RegisteredDriver::default()]);
        controller.serve(&link, sleep(WAIT_MAX)).await;
        assert!(controller.reports.borrow().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_report_permits_no_staging_and_is_replaced() {
        let (link, controller) = (CsiLink::default(), Controller::default());
        let test = async {
            controller.loses_responses.set(true);
            link.set_volumes_in_use(["data".to_owned()].into());
            let lost = CsiLinkError::Unavailable("lost".to_owned());
            assert_eq!(link.acquire("pod", "data").await, Err(lost));
            link.set_volumes_in_use(BTreeSet::new());
            controller.loses_responses.set(false);
            link.wait_until_committed().await.unwrap();
        };
        controller.serve(&link, test).await;
        let reports = controller.reports.take();
        let counts: Vec<usize> = reports.iter().map(|it| it.volumes_in_use.len()).collect();
        assert_eq!(counts, [1, 0]);
    }
}
