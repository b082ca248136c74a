//! Requests ServiceAccount tokens from the controllers for this node's pods.

use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{AudienceToken, PodTokenRequest, PodTokenResponse};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::auth::controller_link::{ControllerLink, random};
use crate::auth::identity::Identity;

/// Length of the request queue. Further pods wait in their own tasks.
const QUEUED_MAX: usize = 16;
/// Concurrent requests. A starting node has many pods, and a controller serves many nodes.
const CONCURRENT_MAX: usize = 8;
/// Time limit for a controller's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The tokens and the CA for a pod.
pub(crate) struct IssuedTokens {
    pub(crate) token: String,
    /// Tokens for audiences other than the cluster.
    pub(crate) other_audiences: Vec<AudienceToken>,
    /// The token's lifetime, counted from the request.
    pub(crate) lifetime: Duration,
    /// The cluster's CA, PEM.
    pub(crate) ca: String,
}

/// The reason why a pod gets no token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TokenError {
    pub(crate) reason: String,
    /// The pod has terminated, so a retry cannot succeed.
    pub(crate) is_permanent: bool,
}

/// One pod's token request.
pub(crate) struct TokenRequest {
    pub(crate) pod_uid: String,
    /// The requested lifetime.
    pub(crate) life_seconds: u32,
    pub(crate) reply: oneshot::Sender<Result<IssuedTokens, TokenError>>,
}

impl From<String> for TokenError {
    fn from(reason: String) -> Self {
        Self {
            reason,
            is_permanent: false,
        }
    }
}

/// The handle through which pods request tokens. Clones share one queue.
#[derive(Clone, Debug)]
pub(crate) struct TokenClient {
    requests: mpsc::Sender<TokenRequest>,
    identity: watch::Receiver<Identity>,
}

impl TokenClient {
    /// Returns the handle and the receiver of its requests. `identity` follows the node's identity.
    pub(crate) fn new(identity: watch::Receiver<Identity>) -> (Self, mpsc::Receiver<TokenRequest>) {
        let (sender, request) = mpsc::channel(QUEUED_MAX);
        let accounts = Self {
            requests: sender,
            identity,
        };
        (accounts, request)
    }

    /// Resolves when the cluster's CA differs from `than`. Tokens from before a CA rotation stay valid only for a limited time.
    pub(crate) async fn wait_for_ca_change(&self, than: &str) {
        let mut identity = self.identity.clone();
        let other = identity.wait_for(|identity| identity.ca != than).await.is_ok();
        if !other {
            std::future::pending().await // the agent stops
        }
    }

    /// Returns the ID of the node's cluster.
    pub(crate) fn cluster_id(&self) -> String {
        self.identity.borrow().cluster_id.clone()
    }

    /// Requests a token for a pod.
    pub(crate) async fn request_token(
        &self,
        pod_uid: &str,
        life_seconds: u32,
    ) -> Result<IssuedTokens, TokenError> {
        let (answer, answered) = oneshot::channel();
        let pod_uid = pod_uid.to_owned();
        let stopping = || TokenError::from("the agent is stopping".to_owned());
        let request = TokenRequest {
            pod_uid,
            life_seconds,
            reply: answer,
        };
        let sent = self.requests.send(request).await;
        sent.map_err(|_| stopping())?;
        answered.await.unwrap_or_else(|_| Err(stopping()))
    }
}

/// Forwards requests to a controller until the task is dropped.
pub(crate) async fn forward_requests(link: Arc<ControllerLink>, mut request: mpsc::Receiver<TokenRequest>) {
    let mut identity = link.watch_identity();
    let mut channel = None;
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            // A renewed certificate needs a new channel.
            Ok(()) = identity.changed() => channel = None,
            Some(ended) = in_flight.join_next() => match ended {
                Ok(true) => {}
                // Switch to another controller, because this one may have no leader.
                Ok(false) => channel = None,
                Err(error) => tracing::error!(%error, "a token request task failed"),
            },
            Some(next) = request.recv(), if in_flight.len() < CONCURRENT_MAX => {
                let open = match channel.take() {
                    Some(open) => Ok(open),
                    None => link.channel(random() as usize),
                };
                let ca = identity.borrow().ca.clone();
                match open {
                    Ok(open) => {
                        channel = Some(open.clone());
                        in_flight.spawn(send_request(open, ca, next));
                    }
                    Err(error) => send_reply(next.reply, Err(error_chain(&error).into())),
                }
            }
            else => return,
        }
    }
}

/// Sends one request. Returns false if the controller was unavailable or does not support the call.
async fn send_request(channel: Channel, ca: String, request: TokenRequest) -> bool {
    let mut client = NodeClient::new(channel);
    let call = client.pod_token(PodTokenRequest {
        pod_uid: request.pod_uid,
        life_seconds: request.life_seconds,
    });
    let mut answered = true;
    let tokens = match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(Ok(answer)) => {
            let PodTokenResponse {
                token,
                life_seconds,
                others,
            } = answer.into_inner();
            Ok(IssuedTokens {
                token,
                other_audiences: others,
                lifetime: Duration::from_secs(u64::from(life_seconds)),
                ca,
            })
        }
        Ok(Err(status)) => {
            answered = ![Code::Unavailable, Code::Unimplemented].contains(&status.code());
            Err(TokenError {
                reason: status.message().to_owned(),
                is_permanent: status.code() == Code::FailedPrecondition,
            })
        }
        Err(_) => {
            answered = false;
            let seconds = RESPONSE_TIMEOUT.as_secs();
            Err(format!("no controller issued a token within {seconds} s").into())
        }
    };
    send_reply(request.reply, tokens);
    answered
}

fn send_reply(
    answer: oneshot::Sender<Result<IssuedTokens, TokenError>>,
    tokens: Result<IssuedTokens, TokenError>,
) {
    if answer.send(tokens).is_err() {
        tracing::debug!("the pod that requested a token no longer waits for it");
    }
}
