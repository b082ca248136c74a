//! Tokens of service accounts, asked of the controllers for the pods of this node.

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

/// Pods that wait to be asked for; more wait in their own tasks.
const WAITING_MAX: usize = 16;
/// Questions under way: a node that starts has many pods at once, and controllers many nodes.
const UNDER_WAY_MAX: usize = 8;
/// How long a controller may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a pod is given.
pub(crate) struct Given {
    pub(crate) token: String,
    /// Those for others than the cluster.
    pub(crate) others: Vec<AudienceToken>,
    /// How long it is good, from when it was asked for.
    pub(crate) life: Duration,
    /// The cluster's CA, PEM.
    pub(crate) ca: String,
}

/// Why a pod is given none.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NotGiven {
    pub(crate) reason: String,
    /// The pod has ended: there will be none.
    pub(crate) for_good: bool,
}

/// One pod's question.
pub(crate) struct Asked {
    pub(crate) pod_uid: String,
    /// How long the token is to be good.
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

/// Where pods ask; clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct Accounts {
    asked: mpsc::Sender<Asked>,
    identity: watch::Receiver<Identity>,
}

impl Accounts {
    /// And what is to be answered. `identity` follows the node's.
    pub(crate) fn new(identity: watch::Receiver<Identity>) -> (Self, mpsc::Receiver<Asked>) {
        let (sender, asked) = mpsc::channel(WAITING_MAX);
        let accounts = Self {
            asked: sender,
            identity,
        };
        (accounts, asked)
    }

    /// Until the cluster has another CA than this one: what was signed before is good for a while only.
    pub(crate) async fn other_ca(&self, than: &str) {
        let mut identity = self.identity.clone();
        let other = identity.wait_for(|identity| identity.ca != than).await.is_ok();
        if !other {
            std::future::pending().await // the agent stops
        }
    }

    /// A token for a pod.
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

/// Passes questions on to a controller until the task is dropped.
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
                // On with another controller: this one may have no leader.
                Ok(false) => channel = None,
                Err(error) => tracing::error!(%error, "a question for a token ended badly"),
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

/// Whether a controller answered that could.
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
            Err(format!("no controller gave a token within {seconds} s").into())
        }
    };
    give(asked.answer, given);
    answered
}

fn give(answer: oneshot::Sender<Result<Given, NotGiven>>, given: Result<Given, NotGiven>) {
    if answer.send(given).is_err() {
        tracing::debug!("the pod that asked for a token is gone");
    }
}
