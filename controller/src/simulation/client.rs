//! Simulated clients. They write, read and watch at random members, retry at other members, and record the outcomes in the history.

use std::future::Future;

use host::new_uuid;
use identity::principal::{ADMINS, Identity};
use model::object;
use proto::state::v1::{DeleteOp, Key};
use proto::v1::{ConfigMap, Object, ObjectMeta};
use rpc::apply_mode::ApplyMode;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{ApplyItem, ApplyRequest, DeleteRequest, GetRequest, ListRequest, WatchRequest};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::history::{CallOutcome, VALUE, WatchRecord, named_value, version};
use super::member::{World, caller};
use super::network::{Host, Link, Port};
use crate::simulated_host::Random;

/// The number of distinct ConfigMaps; few, so that clients conflict.
const NAMES: u64 = 5;
/// Attempts per write, each at a random member, before its outcome is left unknown.
const TRIES: u64 = 5;

/// One client.
pub(super) struct Client {
    pub(super) world: World,
    host: Host,
    life: u64,
    pub(super) random: Random,
    written: u64,
    /// The minimum and maximum call timeout, in milliseconds.
    pub(super) timeout_ms: (u64, u64),
    /// The member to call, instead of a random one.
    pub(super) pinned_member: Option<Host>,
}

impl Client {
    pub(super) fn new(world: &World, host: Host, random: &mut Random) -> Self {
        Self {
            world: world.clone(),
            host,
            life: world.network.start_host(host),
            random: Random::new(random.next()),
            written: 0,
            timeout_ms: (300, 4000),
            pinned_member: None,
        }
    }

    pub(super) fn any_member(&mut self) -> Host {
        self.pinned_member
            .unwrap_or_else(|| self.world.endpoints.any(&mut self.random))
    }

    pub(super) fn link(&self, member: Host) -> Link {
        let me = caller(Identity::User {
            name: "admin".to_owned(),
            groups: vec![ADMINS.to_owned()],
        });
        self.world
            .network
            .link((self.host, self.life), member, Port::Api, me)
    }

    pub(super) fn api(&self, member: Host) -> ApiClient<Link> {
        ApiClient::new(self.link(member))
    }

    pub(super) async fn sleep_random(&mut self, from: u64, to: u64) {
        let pause = self.random.millis(from, to);
        tokio::time::sleep(pause).await;
    }

    pub(super) async fn with_timeout<T>(
        &mut self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let patience = self.random.millis(self.timeout_ms.0, self.timeout_ms.1);
        match tokio::time::timeout(patience, call).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("the client waits no longer")),
        }
    }

    /// Writes and reads until the deadline.
    pub(super) async fn run(mut self, until: Instant) {
        while Instant::now() < until {
            self.sleep_random(5, 150).await;
            match self.random.below(100) {
                0..40 => self.write(1).await,
                40..50 => self.write(2).await,
                50..60 => self.delete().await,
                60..80 => self.get().await,
                80..90 => {
                    self.list(false).await;
                }
                _ => {
                    self.list(true).await;
                }
            }
        }
    }

    fn name(&mut self) -> String {
        format!("m{}", self.random.below(NAMES))
    }

    async fn write(&mut self, count: u64) {
        let first = self.random.below(NAMES);
        self.written += 1;
        let (host, written) = (self.host, self.written);
        let values: Vec<(String, String)> = (0..count)
            .map(|more| {
                (
                    format!("m{}", (first + more) % NAMES),
                    format!("{host}.{written}.{more}"),
                )
            })
            .collect();
        let mode = if self.random.below(4) == 0 {
            ApplyMode::Create
        } else {
            ApplyMode::Apply
        };
        let items = values.iter().map(|(name, value)| ApplyItem {
            object: Some(config_map(name, value)),
            mode: mode.as_str().to_owned(),
            ..Default::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            request_id: new_uuid(),
            ..Default::default()
        };
        self.world.history.record_attempt(&values);
        let began = self.world.history.tick();
        for tried in 0..TRIES {
            let member = self.any_member();
            let mut api = self.api(member);
            match self.with_timeout(api.apply(request.clone())).await {
                Ok(answer) => {
                    let revision = answer.revision;
                    return self.record_outcome(began, CallOutcome::Wrote { values, revision });
                }
                // Only a rejected first attempt is final. An earlier attempt that is still in flight could succeed later.
                Err(status) if is_definite_rejection(&status) && tried == 0 => {
                    return self.record_outcome(began, CallOutcome::Refused { values });
                }
                Err(status) if is_definite_rejection(&status) => return,
                Err(_) => self.sleep_random(5, 100).await,
            }
        }
    }

    async fn delete(&mut self) {
        let name = self.name();
        let target = DeleteOp {
            key: Some(key("ConfigMap", "default", &name)),
            ..DeleteOp::default()
        };
        let request = DeleteRequest {
            targets: vec![target],
            dry_run: false,
            request_id: new_uuid(),
            ..DeleteRequest::default()
        };
        let began = self.world.history.tick();
        for _ in 0..TRIES {
            let member = self.any_member();
            let mut api = self.api(member);
            match self.with_timeout(api.delete(request.clone())).await {
                Ok(answer) => {
                    let revision = answer.revision;
                    return self.record_outcome(began, CallOutcome::Deleted { name, revision });
                }
                Err(status) if is_definite_rejection(&status) => return,
                Err(_) => self.sleep_random(5, 100).await,
            }
        }
    }

    async fn get(&mut self) {
        let name = self.name();
        let request = GetRequest {
            key: Some(key("ConfigMap", "default", &name)),
            stale: false,
        };
        let member = self.any_member();
        let mut api = self.api(member);
        let began = self.world.history.tick();
        let found = match self.with_timeout(api.get(request)).await {
            Ok(found) => named_value(&found).map(|(_, value)| (version(&found), value)),
            Err(status) if status.code() == Code::NotFound => None,
            Err(_) => return,
        };
        self.record_outcome(began, CallOutcome::Read { name, found });
    }

    /// Lists all ConfigMaps and returns the list's revision.
    async fn list(&mut self, stale: bool) -> Option<u64> {
        let member = self.any_member();
        let life = self.world.network.incarnation(member);
        let request = ListRequest {
            kind: "ConfigMap".to_owned(),
            stale,
            ..ListRequest::default()
        };
        let mut api = self.api(member);
        let began = self.world.history.tick();
        let list = self.with_timeout(api.list(request)).await.ok()?;
        let revision = list.revision;
        let outcome = CallOutcome::Listed {
            revision,
            found: list.items.iter().filter_map(named_value).collect(),
            stale: stale.then_some((member, life)),
        };
        self.record_outcome(began, outcome);
        Some(revision)
    }

    pub(super) fn record_outcome(&self, began: u64, outcome: CallOutcome) {
        self.world
            .network
            .log(format_args!("{} got {outcome:?}", self.host));
        self.world.history.record_call(self.host, began, outcome);
    }

    /// Watches all ConfigMaps until the revision in `goal`, and resumes at another member when a watch breaks.
    pub(super) async fn watch(mut self, goal: watch::Receiver<Option<u64>>) {
        loop {
            let from = loop {
                match self.list(false).await {
                    Some(revision) => break revision,
                    None => self.sleep_random(50, 200).await,
                }
            };
            let mut watched = WatchRecord {
                from,
                events: Vec::new(),
                upto: from,
            };
            let lists_again = self.follow_watch(&mut watched, &goal).await;
            self.world.history.record_watch(watched);
            if !lists_again {
                return;
            }
        }
    }

    /// Returns true if the watch has expired, so that the client must list again.
    async fn follow_watch(&mut self, watched: &mut WatchRecord, goal: &watch::Receiver<Option<u64>>) -> bool {
        loop {
            let request = WatchRequest {
                kind: "ConfigMap".to_owned(),
                revision: watched.upto,
                ..WatchRequest::default()
            };
            let member = self.any_member();
            let mut api = self.api(member);
            let Ok(mut events) = self.with_timeout(api.watch(request)).await else {
                self.sleep_random(50, 200).await;
                continue;
            };
            // Switch members at random times, too.
            let leaves = Instant::now() + self.random.millis(500, 12_000);
            loop {
                if goal.borrow().is_some_and(|goal| watched.upto >= goal) {
                    return false;
                }
                match tokio::time::timeout_at(leaves, events.message()).await {
                    Ok(Ok(Some(event))) => {
                        let object = event.object.filter(|_| event.r#type != "BOOKMARK");
                        watched.upto = watched.upto.max(event.revision);
                        watched
                            .events
                            .extend(object.map(|object| (event.revision, event.r#type, object)));
                    }
                    Ok(Err(status)) if status.code() == Code::OutOfRange => return true,
                    Ok(Ok(None) | Err(_)) | Err(_) => break,
                }
            }
        }
    }
}

/// Whether the call was definitely rejected.
fn is_definite_rejection(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Aborted
    )
}

pub(super) fn key(kind: &str, namespace: &str, name: &str) -> Key {
    Key {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

pub(super) fn meta(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        ..ObjectMeta::default()
    })
}

fn config_map(name: &str, value: &str) -> Object {
    object::from(ConfigMap {
        metadata: meta(name),
        data: [(VALUE.to_owned(), value.to_owned())].into(),
        ..ConfigMap::default()
    })
}
