//! A pod's ServiceAccount token: three files in each container, which are renewed while the pod is on the node.
//!
//! The files are a volume like that of a Secret: a read-only tmpfs that is updated atomically. The agent requests the contents from a
//! controller. Like Secrets, they are never written to the ledger.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::Backoff;
use model::pod_spec::references;
use proto::v1::volume::Source;
use proto::v1::{Pod, SecretVolumeSource, Volume, VolumeMount};
use sys::time::boottime_ms;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::actor::Actor;
use crate::auth::controller_link::random;
use crate::auth::token_client::{IssuedTokens, TokenClient, TokenError};

/// The volume's name. It is not a DNS label, so it cannot collide with a volume of a manifest.
pub(super) const VOLUME: &str = "serviceaccount.token";
/// The mount path that programs expect (Kubernetes, "Accessing the Kubernetes API from a Pod").
const PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The interval for reading the boot-time clock. A sleep alone would miss the time that the machine was suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The backoff between rejected requests.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 30_000);
/// A starting pod waits this long for its first token before it reports the wait.
const FIRST_WAIT: Duration = Duration::from_secs(2);

/// A pod's tokens, or the reason why it has none.
pub(super) type TokenResult = Result<Arc<Tokens>, String>;

/// A pod's tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tokens {
    /// The volume's files, by name.
    pub(super) files: BTreeMap<String, Vec<u8>>,
    /// Tokens for audiences other than the cluster, by audience.
    pub(super) others: BTreeMap<String, Vec<u8>>,
}

impl Tokens {
    pub(super) fn for_audience(&self, audience: &str) -> Option<&Vec<u8>> {
        match model::pod_spec::audience::is_cluster_audience(audience) {
            true => self.files.get(TOKEN),
            false => self.others.get(audience),
        }
    }
}

/// Files of the volume.
pub(super) const TOKEN: &str = "token";
pub(super) const CA: &str = "ca.crt";

/// The lifetime of a pod's tokens in seconds, or `None` if it has no token. All tokens are renewed together, with the shortest
/// requested lifetime.
fn token_lifetime_seconds(pod: &Pod) -> Option<u32> {
    let usual = u32::try_from(model::default::TOKEN_SECONDS).unwrap_or_default();
    let projected = pod.spec.as_ref().and_then(references::shortest_token_lifetime);
    let mounted = is_automounted(pod).then_some(usual);
    projected.into_iter().chain(mounted).min()
}

/// Whether the token is mounted at the default path. The controller has filled in the field if the pod omits it.
pub(super) fn is_automounted(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    spec.is_some_and(|spec| spec.automount_service_account_token == Some(true))
}

/// Adds the token's volume and mounts if the pod requests them. A container that has its own mount at that path keeps it, as in
/// Kubernetes.
pub(super) fn with_volume(pod: Arc<Pod>) -> Arc<Pod> {
    if !is_automounted(&pod) {
        return pod;
    }
    let mut pod = Arc::unwrap_or_clone(pod);
    let Some(spec) = &mut pod.spec else {
        return Arc::new(pod);
    };
    spec.volumes.retain(|volume| volume.name != VOLUME);
    spec.volumes.push(Volume {
        name: VOLUME.to_owned(),
        source: Some(Source::Secret(SecretVolumeSource {
            secret_name: VOLUME.to_owned(),
            ..Default::default()
        })),
    });
    for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
        if container
            .volume_mounts
            .iter()
            .any(|mount| mount.mount_path == PATH)
        {
            continue;
        }
        container.volume_mounts.push(VolumeMount {
            name: VOLUME.to_owned(),
            mount_path: PATH.to_owned(),
            read_only: true,
            ..Default::default()
        });
    }
    Arc::new(pod)
}

impl Actor {
    /// Starts requesting tokens if the pod needs them.
    pub(super) fn start_token_renewal(&mut self, pod: &Pod) {
        let Some(life_seconds) = token_lifetime_seconds(pod).filter(|_| self.token_renewer.is_none()) else {
            return;
        };
        let namespace = pod.metadata.as_ref().map(|meta| meta.namespace.clone());
        self.token_renewer = Some(TokenRenewer::start(
            self.node.token_client.clone(),
            self.uid.clone(),
            life_seconds,
            namespace.unwrap_or_default(),
            Arc::clone(&self.view.wake),
        ));
    }
}

/// Obtains one pod's token and renews it before it expires, until this is dropped.
#[derive(Debug)]
pub(super) struct TokenRenewer {
    content: watch::Receiver<Option<TokenResult>>,
    _task: AbortOnDropHandle<()>,
}

impl TokenRenewer {
    /// Sends the first request at once. `wake` is notified of each new token.
    pub(super) fn start(
        accounts: TokenClient,
        uid: String,
        life_seconds: u32,
        namespace: String,
        wake: Arc<Notify>,
    ) -> Self {
        let (sender, content) = watch::channel(None);
        let task = tokio::spawn(run_renewal(accounts, uid, life_seconds, namespace, sender, wake));
        Self {
            content,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Whether a new token has arrived since the last call.
    pub(super) fn take_renewed(&mut self) -> bool {
        match self.content.has_changed() {
            Ok(true) => matches!(&*self.content.borrow_and_update(), Some(Ok(_))),
            Ok(false) | Err(_) => false,
        }
    }

    /// Returns the tokens without waiting for a controller, or `None` before its first response.
    pub(super) fn cached_tokens(&self) -> Option<TokenResult> {
        self.content.borrow().clone()
    }

    /// Returns the current tokens, after a short wait for the first one.
    pub(super) async fn current_tokens(&mut self) -> TokenResult {
        let first = self.content.wait_for(Option::is_some);
        let late = || Err("no controller has issued a token yet".to_owned());
        match tokio::time::timeout(FIRST_WAIT, first).await {
            Ok(Ok(content)) => content.clone().unwrap_or_else(late),
            Ok(Err(_)) | Err(_) => late(),
        }
    }
}

async fn run_renewal(
    accounts: TokenClient,
    uid: String,
    life_seconds: u32,
    namespace: String,
    content: watch::Sender<Option<TokenResult>>,
    wake: Arc<Notify>,
) {
    let mut retries = 0;
    let mut last_reason = String::new();
    loop {
        let asked_ms = boottime_ms();
        match accounts.request_token(&uid, life_seconds).await {
            Ok(given) => {
                let due = renewal_delay(given.lifetime, random());
                let ca = given.ca.clone();
                content.send_replace(Some(Ok(Arc::new(build_tokens(given, &namespace)))));
                wake.notify_one();
                retries = 0;
                last_reason.clear();
                let ageing = async {
                    while !is_due(asked_ms, boottime_ms(), due) {
                        tokio::time::sleep(CLOCK_CHECK_INTERVAL.min(due)).await;
                    }
                };
                tokio::select! {
                    () = ageing => {}
                    () = accounts.wait_for_ca_change(&ca) => {}
                }
            }
            Err(TokenError {
                reason,
                is_permanent: for_good,
            }) => {
                if last_reason != reason {
                    tracing::warn!(uid, reason, "failed to get a token for a pod; trying again");
                    last_reason.clone_from(&reason);
                }
                content.send_if_modified(|known| {
                    // Keep the current token, which may still be valid.
                    let waits = !matches!(known, Some(Ok(_)));
                    if waits {
                        *known = Some(Err(reason));
                    }
                    waits
                });
                if for_good {
                    return;
                }
                tokio::time::sleep(BACKOFF.delay(retries)).await;
                retries += 1;
            }
        }
    }
}

/// Renews at 60 to 75 % of the lifetime. With the next clock check, that is before Kubernetes' 80 %, and the jitter spreads the node's
/// pods.
fn renewal_delay(life: Duration, random: u32) -> Duration {
    life * (600 + random % 150) / 1000
}

/// Whether the renewal is due. The times are from the boot-time clock, so that a change of the wall clock cannot delay the renewal.
fn is_due(asked_ms: u64, now_ms: u64, due: Duration) -> bool {
    Duration::from_millis(now_ms.saturating_sub(asked_ms)) >= due
}

fn build_tokens(given: IssuedTokens, namespace: &str) -> Tokens {
    let files = [
        (TOKEN, given.token),
        (CA, given.ca),
        ("namespace", namespace.to_owned()),
    ];
    let others = given.other_audiences.into_iter();
    Tokens {
        files: files
            .map(|(name, text)| (name.to_owned(), text.into_bytes()))
            .into(),
        others: others
            .map(|other| (other.audience, other.token.into_bytes()))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, PodSpec};

    use super::*;
    use crate::auth::identity::Identity;

    fn pod(automount: Option<bool>, mounted: &str) -> Arc<Pod> {
        let mut mounts = Vec::new();
        if !mounted.is_empty() {
            mounts.push(VolumeMount {
                name: "own".to_owned(),
                mount_path: mounted.to_owned(),
                ..Default::default()
            });
        }
        let container = |name: &str, volume_mounts| Container {
            name: name.to_owned(),
            volume_mounts,
            ..Default::default()
        };
        Arc::new(Pod {
            spec: Some(PodSpec {
                automount_service_account_token: automount,
                init_containers: vec![container("init", Vec::new())],
                containers: vec![container("main", mounts)],
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    fn mounts(pod: &Pod) -> Vec<Vec<&str>> {
        let spec = pod.spec.as_ref().unwrap();
        let containers = spec.init_containers.iter().chain(&spec.containers);
        containers
            .map(|container| container.volume_mounts.iter().map(|mount| &*mount.name).collect())
            .collect()
    }

    #[test]
    fn token_is_mounted_unless_the_path_has_another_mount() {
        for automount in [None, Some(false)] {
            let before = pod(automount, "");
            assert_eq!(with_volume(before.clone()), before);
        }
        let with = with_volume(pod(Some(true), "/data"));
        assert_eq!(mounts(&with), [vec![VOLUME], vec!["own", VOLUME]]);
        assert_eq!(with.spec.as_ref().unwrap().volumes.len(), 1);
        assert_eq!(with_volume(with.clone()), with, "a second time changes nothing");
        let own = with_volume(pod(Some(true), PATH));
        assert_eq!(mounts(&own), [vec![VOLUME], vec!["own"]]);
        assert!(model::name::validate_dns1123_label(VOLUME).is_err());
    }

    #[test]
    fn token_is_renewed_before_80_percent_of_its_lifetime() {
        let life = Duration::from_secs(3600);
        assert_eq!(renewal_delay(life, 0), Duration::from_secs(2160));
        assert!(renewal_delay(life, 149) + CLOCK_CHECK_INTERVAL < life / 10 * 8);
        let due = Duration::from_secs(2160);
        assert!(!is_due(1_000, 1_000, due) && !is_due(1_000, 2_160_999, due));
        assert!(is_due(1_000, 2_161_000, due));
    }

    fn identity_with_ca(ca: &str) -> Identity {
        Identity {
            ca: ca.to_owned(),
            ..Identity::default()
        }
    }

    #[tokio::test]
    async fn refusal_is_reported_until_a_token_arrives() {
        let node = watch::Sender::new(identity_with_ca("CA"));
        let (accounts, mut requests) = TokenClient::new(node.subscribe());
        let wake = Arc::new(Notify::new());
        let mut renewer =
            TokenRenewer::start(accounts, "u".to_owned(), 3600, "shop".to_owned(), wake.clone());
        let next = requests.recv().await.unwrap();
        assert_eq!(next.pod_uid, "u");
        let refusal = "serviceaccount \"x\" not found".to_owned();
        assert!(next.reply.send(Err(refusal.clone().into())).is_ok());
        assert_eq!(renewer.current_tokens().await, Err(refusal));
        assert!(!renewer.take_renewed());
        let next = requests.recv().await.unwrap();
        let given = IssuedTokens {
            token: "t".to_owned(),
            other_audiences: Vec::new(),
            lifetime: Duration::from_secs(3600),
            ca: "CA".to_owned(),
        };
        assert!(next.reply.send(Ok(given)).is_ok());
        wake.notified().await;
        assert!(renewer.take_renewed() && !renewer.take_renewed());
        let files = renewer.current_tokens().await.unwrap().files.clone();
        let file = |name: &str| std::str::from_utf8(&files[name]).unwrap();
        assert_eq!(
            (file("token"), file("ca.crt"), file("namespace")),
            ("t", "CA", "shop")
        );
        assert_eq!(files.len(), 3);
        // A CA rotation triggers a renewal at once. The current token stays valid until the rotation completes.
        assert!(requests.try_recv().is_err());
        node.send_replace(identity_with_ca("another CA"));
        assert_eq!(requests.recv().await.unwrap().pod_uid, "u");
    }

    #[tokio::test]
    async fn renewal_stops_for_a_terminated_pod() {
        let (accounts, mut requests) = TokenClient::new(watch::channel(identity_with_ca("CA")).1);
        let wake = Arc::new(Notify::new());
        let mut renewer = TokenRenewer::start(accounts, "u".to_owned(), 3600, "shop".to_owned(), wake);
        let next = requests.recv().await.unwrap();
        let refusal = TokenError {
            reason: "pod web has ended".to_owned(),
            is_permanent: true,
        };
        assert!(next.reply.send(Err(refusal)).is_ok());
        assert!(requests.recv().await.is_none(), "the renewal task has exited");
        assert_eq!(
            renewer.current_tokens().await,
            Err("pod web has ended".to_owned())
        );
        assert!(!renewer.take_renewed());
    }
}
