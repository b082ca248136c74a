//! Decides whether an attempt counts against its pod. Canary rollouts compare these counts. Pure.

use crate::proxy::message::{Length, Response};
use crate::proxy::pump::{Pumps, Stage};
use crate::proxy::reports::AttemptResult;

/// The state of one attempt to get a response from a pod. An attempt can end in any state, because the client may disconnect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Attempt {
    /// No attempt is in progress, or its failure is not the pod's fault.
    #[default]
    Uncounted,
    AwaitingHead,
    /// The pod is sending a body of declared length.
    Responding,
    /// The pod is sending a response that may be endless, so it is normal that the client closes it.
    Streaming,
    Failed,
}

impl Attempt {
    pub(super) fn from_response(response: &Response) -> Self {
        match response.length {
            _ if response.head.status.as_u16() >= 500 => Self::Failed,
            Length::Exact(_) => Self::Responding,
            Length::Absent | Length::Unknown => Self::Streaming,
        }
    }

    /// Returns the result of an attempt that ends now, or `None` if it does not count.
    pub(super) fn result(self, pumps: &Pumps) -> Option<AttemptResult> {
        match self {
            Self::Uncounted => None,
            // The pod was waiting for the client's body.
            Self::AwaitingHead if pumps.upload.stage == Stage::WaitingForSender => None,
            Self::AwaitingHead | Self::Failed => Some(AttemptResult::Failure),
            Self::Responding if pumps.download.stage == Stage::WaitingForSender => {
                Some(AttemptResult::Failure)
            }
            Self::Responding | Self::Streaming => Some(AttemptResult::Success),
        }
    }
}
