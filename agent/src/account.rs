//! Requests ServiceAccount tokens from the controllers for this node's pods.

use std::sync::Arc;
use std::time::Duration;

use rpc::v1::node_client::NodeClient;
use rpc::v1::{AudienceToken, PodTokenRequest, PodTokenResponse};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::identity::Identity;
use crate::link::{Link, random};

/// Length of the request queue. Further pods wait in their own tasks.
const WAITING_MAX: usize = 16;
/// Concurrent requests. A starting node has many pods, and a controller serves many nodes.
const UNDER_WAY_MAX: usize = 8;
/// Time limit for a controller's response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The tokens and the CA for a pod.
pub(crate) struct Given {
    pub(crate) token: String,
    /// Tokens for audiences other than the cluster.
    pub(crate) others: Vec<AudienceToken>,
    /// The token's lifetime, counted from the request.
    pub(crate) life: Duration,
    /// The cluster's CA, PEM.
    pub(crate) ca: String,
}

/// The reason why a pod gets no token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NotGiven {
    pub(crate) reason: String,
    /// The pod has terminated, so a retry cannot succeed.
    pub(crate) for_good: bool,
}

/// One pod's token request.
pub(crate) struct Asked {
    pub(crate) pod_uid: String,
    /// The requested lifetime.
    pub(crate) life_seconds: u32,
    pub(crate) answer: oneshot::Sender<Result<Given, NotGiven>>,
}

impl From<String> for NotGiven {
    fn from(reason: String) -> Self {
        Self {
            reason,
            for_good: false,
        }
    }
}

/// The handle through which pods request tokens. Clones share one queue.
#[derive(Clone, Debug)]
pub(crate) struct Accounts {
    asked: mpsc::Sender<Asked>,
    identity: watch::Receiver<Identity>,
}

impl Accounts {
    /// Returns the handle and the receiver of its requests. `identity` follows the node's identity.
    pub(crate) fn new(identity: watch::Receiver<Identity>) -> (Self, mpsc::Receiver<Asked>) {
        let (sender, asked) = mpsc::channel(WAITING_MAX);
        let accounts = Self {
            asked: sender,
            identity,
        };
        (accounts, asked)
    }

    /// Resolves when the cluster's CA differs from `than`. Tokens from before a CA rotation stay valid only for a limited time.
    pub(crate) async fn other_ca(&self, than: &str) {
        let mut identity = self.identity.clone();
        let other = identity.wait_for(|identity| identity.ca != than).await.is_ok();
        if !other {
            std::future::pending().await // the agent stops
        }
    }

    /// Requests a token for a pod.
    pub(crate) async fn ask(&self, pod_uid: &str, life_seconds: u32) -> Result<Given, NotGiven> {
        let (answer, answered) = oneshot::channel();
        let pod_uid = pod_uid.to_owned();
        let stopping = || NotGiven::from("the agent is stopping".to_owned());
        let asked = Asked {
            pod_uid,
            life_seconds,
            answer,
        };
        let sent = self.asked.send(asked).await;
        sent.map_err(|_| stopping())?;
        answered.await.unwrap_or_else(|_| Err(stopping()))
    }
}

/// Forwards requests to a controller until the task is dropped.
pub(crate) async fn answer(link: Arc<Link>, mut asked: mpsc::Receiver<Asked>) {
    let mut identity = link.changes();
    let mut channel = None;
    let mut under_way = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            // A renewed certificate needs a new channel.
            Ok(()) = identity.changed() => channel = None,
            Some(ended) = under_way.join_next() => match ended {
                Ok(true) => {}
                // Switch to another controller, because this one may have no leader.
                Ok(false) => channel = None,
                Err(error) => tracing::error!(%error, "a token request task failed"),
            },
            Some(next) = asked.recv(), if under_way.len() < UNDER_WAY_MAX => {
                let open = match channel.take() {
                    Some(open) => Ok(open),
                    None => link.channel(random() as usize),
                };
                let ca = identity.borrow().ca.clone();
                match open {
                    Ok(open) => {
                        channel = Some(open.clone());
                        under_way.spawn(ask_for(open, ca, next));
                    }
                    Err(error) => give(next.answer, Err(runtime::monitor::chain(&error).into())),
                }
            }
            else => return,
        }
    }
}

/// Sends one request. Returns false if the controller was unavailable or does not support the call.
async fn ask_for(channel: Channel, ca: String, asked: Asked) -> bool {
    let mut client = NodeClient::new(channel);
    let call = client.pod_token(PodTokenRequest {
        pod_uid: asked.pod_uid,
        life_seconds: asked.life_seconds,
    });
    let mut answered = true;
    let given = match tokio::time::timeout(ANSWER_TIMEOUT, call).await {
        Ok(Ok(answer)) => {
            let PodTokenResponse {
                token,
                life_seconds,
                others,
            } = answer.into_inner();
            Ok(Given {
                token,
                others,
                life: Duration::from_secs(u64::from(life_seconds)),
                ca,
            })
        }
        Ok(Err(status)) => {
            answered = ![Code::Unavailable, Code::Unimplemented].contains(&status.code());
            Err(NotGiven {
                reason: status.message().to_owned(),
                for_good: status.code() == Code::FailedPrecondition,
            })
        }
        Err(_) => {
            answered = false;
            let seconds = ANSWER_TIMEOUT.as_secs();
            Err(format!("no controller issued a token within {seconds} s").into())
        }
    };
    give(asked.answer, given);
    answered
}

fn give(answer: oneshot::Sender<Result<Given, NotGiven>>, given: Result<Given, NotGiven>) {
    if answer.send(given).is_err() {
        tracing::debug!("the pod that requested a token no longer waits for it");
    }
}
