//! A simulated network that replaces TCP, TLS and HTTP/2. The seed decides which calls are delayed, reordered, blocked, broken or
//! duplicated.
//!
//! As on a real connection, the frames of one call stay in order and are never lost individually. A cut link holds them back until the call
//! times out, and its outcome is then unknown. When a caller drops a call, the handler is cancelled a little later, at an arbitrary point.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use identity::listen::Caller;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use crate::simulated_host::{self, Random};

/// The id of a machine. Members use their member id; agents and clients use higher numbers.
pub(super) type Host = u64;
/// The offset of agent ids. Member ids follow the log index and stay below it.
pub(super) const AGENTS: Host = 1_000_000;
/// The offset of client ids.
pub(super) const CLIENTS: Host = 2_000_000;

/// The timeout for a silent host, which models the HTTP/2 keepalive.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(12);
/// Frames in flight per call and direction before the sender blocks.
const WINDOW: usize = 64;
/// Idempotent calls, which the network may duplicate. A real connection never repeats the others.
const REPEATABLE: [&str; 4] = ["/Vote", "/PreVote", "/ReadIndex", "/RenewLeases"];

/// Which of a member's two ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    Members,
    Api,
}

/// The delays and fault probabilities for each message.
#[derive(Clone, Copy, Debug)]
pub(super) struct NetworkConditions {
    /// The minimum and maximum normal delay, in milliseconds.
    pub(super) delay_ms: (u64, u64),
    /// The probability of a much longer delay, per mille.
    pub(super) late: u64,
    /// The probability that the call breaks, per mille.
    pub(super) broken: u64,
    /// The probability that an idempotent call is duplicated, per mille.
    pub(super) repeated: u64,
}

/// The simulated network. Clones share state.
#[derive(Clone)]
pub(super) struct Network {
    shared: Arc<Mutex<Shared>>,
    /// Notified when a link or a host changes.
    changed: watch::Sender<()>,
}

struct Shared {
    random: Random,
    conditions: NetworkConditions,
    hosts: BTreeMap<Host, Incarnation>,
    /// Directed links that deliver nothing.
    cut: BTreeSet<(Host, Host)>,
    began: Instant,
    trace: String,
    traces_checksums: bool,
}

/// One run of a host, from its start to its crash.
struct Incarnation {
    number: u64,
    is_alive: bool,
    /// The services on its open ports.
    serves: BTreeMap<Port, Routes>,
    /// It crashed without closing its connections, so peers must time out.
    silent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Open,
    Cut,
    Ended { silent: bool },
}

impl Network {
    pub(super) fn new(seed: u64, weather: NetworkConditions) -> Self {
        let shared = Shared {
            random: Random::new(seed),
            conditions: weather,
            hosts: BTreeMap::new(),
            cut: BTreeSet::new(),
            began: Instant::now(),
            trace: String::new(),
            traces_checksums: true,
        };
        Self {
            shared: Arc::new(Mutex::new(shared)),
            changed: watch::Sender::new(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("no holder panics")
    }

    pub(super) fn set_conditions(&self, weather: NetworkConditions) {
        self.lock().conditions = weather;
    }

    /// Starts a new incarnation of a host, without services, and returns its number.
    pub(super) fn start_host(&self, host: Host) -> u64 {
        let mut shared = self.lock();
        let number = shared.hosts.get(&host).map_or(1, |life| life.number + 1);
        let life = Incarnation {
            number,
            is_alive: true,
            serves: BTreeMap::new(),
            silent: false,
        };
        let before = shared.hosts.insert(host, life);
        drop(shared);
        drop(before); // outside the lock, because dropping services can call into the network
        number
    }

    /// Opens a port of a host.
    pub(super) fn serve(&self, host: Host, port: Port, routes: Routes) {
        if let Some(life) = self.lock().hosts.get_mut(&host) {
            life.serves.insert(port, routes);
        }
    }

    /// Stops a host. Its later messages are not delivered.
    pub(super) fn stop_host(&self, host: Host, silent: bool) {
        let mut shared = self.lock();
        let served = shared.hosts.get_mut(&host).map(|life| {
            (life.is_alive, life.silent) = (false, silent);
            std::mem::take(&mut life.serves)
        });
        drop(shared);
        drop(served);
        self.changed.send_replace(());
    }

    /// Cuts these directed links.
    pub(super) fn cut(&self, ways: impl IntoIterator<Item = (Host, Host)>) {
        self.lock().cut.extend(ways);
        self.changed.send_replace(());
    }

    /// Restores these links.
    pub(super) fn open(&self, ways: &[(Host, Host)]) {
        self.lock().cut.retain(|way| !ways.contains(way));
        self.changed.send_replace(());
    }

    /// Restores all links.
    pub(super) fn heal(&self) {
        self.lock().cut.clear();
        self.changed.send_replace(());
    }

    /// Appends a line to the trace.
    pub(super) fn log(&self, what: std::fmt::Arguments<'_>) {
        let mut shared = self.lock();
        let at = shared.began.elapsed().as_micros();
        writeln!(shared.trace, "{at} {what}").expect("a String takes everything");
    }

    /// Returns the trace of the whole run.
    pub(super) fn trace(&self) -> String {
        self.lock().trace.clone()
    }

    /// Traces only the sizes of frames, for a scenario whose messages contain random keys.
    pub(super) fn omit_checksums(&self) {
        self.lock().traces_checksums = false;
    }

    /// Returns a channel from one incarnation of a host to another host.
    pub(super) fn link(&self, from: (Host, u64), to: Host, port: Port, caller: Caller) -> Link {
        Link {
            network: self.clone(),
            from,
            to,
            port,
            caller,
        }
    }

    /// Returns the number of a host's latest incarnation, even if it has stopped.
    pub(super) fn incarnation(&self, host: Host) -> u64 {
        self.lock().hosts.get(&host).map_or(0, |life| life.number)
    }

    fn link_state(&self, from: (Host, u64), to: (Host, u64)) -> LinkState {
        let shared = self.lock();
        for (host, number) in [from, to] {
            match shared.hosts.get(&host) {
                Some(life) if life.number == number && life.is_alive => {}
                Some(life) => {
                    return LinkState::Ended {
                        silent: life.silent && life.number == number,
                    };
                }
                None => return LinkState::Ended { silent: false },
            }
        }
        match shared.cut.contains(&(from.0, to.0)) {
            true => LinkState::Cut,
            false => LinkState::Open,
        }
    }

    fn delay(&self) -> Duration {
        let mut shared = self.lock();
        let weather = shared.conditions;
        let (least, longest) = weather.delay_ms;
        match shared.random.per_mille(weather.late) {
            true => shared.random.millis(longest, 40 * longest + 40),
            false => shared.random.millis(least, longest),
        }
    }

    fn should_break(&self) -> bool {
        let mut shared = self.lock();
        let chance = shared.conditions.broken;
        shared.random.per_mille(chance)
    }

    fn should_duplicate(&self, path: &str) -> bool {
        let mut shared = self.lock();
        let chance = shared.conditions.repeated;
        REPEATABLE.iter().any(|call| path.ends_with(call)) && shared.random.per_mille(chance)
    }

    /// Spawns a task that belongs to this host.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        host: Host,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        simulated_host::as_host(host, || tokio::spawn(work))
    }
}

/// A gRPC channel between two hosts.
#[derive(Clone)]
pub(super) struct Link {
    network: Network,
    from: (Host, u64),
    to: Host,
    port: Port,
    caller: Caller,
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().deliver(request))
    }
}

fn broken() -> Status {
    Status::unavailable("the simulated connection is broken")
}

impl Link {
    async fn deliver(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let network = self.network.clone();
        let to = (self.to, network.incarnation(self.to));
        let call = Call {
            network: network.clone(),
            caller: self.from,
            callee: to,
            path: request.uri().path().to_owned().into(),
            ended: watch::Sender::new(false),
        };
        // Dropping this future, or later the response body, cancels the call.
        let leaving = CallerGuard(call.clone());
        call.spawn(self.from.0, call.clone().supervise());
        let answer = async {
            call.transmit(self.from, to).await?;
            // Without a service on the port, the connection is refused.
            let routes = network
                .lock()
                .hosts
                .get(&self.to)?
                .serves
                .get(&self.port)?
                .clone();
            let (mut parts, body) = request.into_parts();
            parts.extensions.insert(self.caller.clone());
            let body = match network.should_duplicate(&call.path) {
                true => call.duplicate(&parts, body, routes.clone()).await?,
                false => Body::new(StreamBody::new(call.stream(body, self.from, to))),
            };
            let (answer, answered) = oneshot::channel();
            let handling = call
                .clone()
                .handle(routes, Request::from_parts(parts, body), answer);
            call.spawn(self.to, handling);
            answered.await.ok()
        };
        let answer = call.unless_ended(answer).await.flatten();
        let (parts, body) = answer.ok_or_else(broken)?;
        let frames = body.map(move |frame| {
            let _with_it = &leaving;
            frame
        });
        Ok(Response::from_parts(parts, Body::new(StreamBody::new(frames))))
    }
}

type Frames = ReceiverStream<Result<Frame<Bytes>, Status>>;
type HostIncarnation = (Host, u64);

/// One call, from its request to the end of its response.
#[derive(Clone)]
struct Call {
    network: Network,
    caller: HostIncarnation,
    callee: HostIncarnation,
    path: Arc<str>,
    /// Set when the call breaks or its caller cancels it.
    ended: watch::Sender<bool>,
}

/// Cancels the call, after a network delay, when it is dropped.
struct CallerGuard(Call);

impl Drop for CallerGuard {
    fn drop(&mut self) {
        let call = self.0.clone();
        if tokio::runtime::Handle::try_current().is_err() {
            return; // the simulation ends
        }
        let delay = call.network.delay();
        call.clone().spawn(call.caller.0, async move {
            tokio::time::sleep(delay).await;
            call.ended.send_replace(true);
        });
    }
}

impl Call {
    fn spawn(&self, host: Host, work: impl Future<Output = ()> + Send + 'static) {
        self.network.spawn(host, work);
    }

    /// Runs `work`, or returns `None` if the call ends first.
    async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut ended = self.ended.subscribe();
        tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => None,
            done = work => Some(done),
        }
    }

    /// Ends the call when either host stops, or a link stays cut for too long.
    async fn supervise(self) {
        let mut changed = self.network.changed.subscribe();
        let mut since = None;
        loop {
            changed.borrow_and_update();
            let ways = [
                self.network.link_state(self.caller, self.callee),
                self.network.link_state(self.callee, self.caller),
            ];
            let patience = match ways.iter().find(|way| **way != LinkState::Open) {
                None => None,
                Some(LinkState::Ended { silent: false }) => Some(Instant::now() + self.network.delay()),
                Some(_) => Some(*since.get_or_insert_with(Instant::now) + KEEPALIVE_TIMEOUT),
            };
            if patience.is_none() {
                since = None;
            }
            let over = async {
                match patience {
                    Some(end) => tokio::time::sleep_until(end).await,
                    None => std::future::pending().await,
                }
            };
            let step = async {
                tokio::select! {
                    biased;
                    () = over => true,
                    changed = changed.changed() => changed.is_err(),
                }
            };
            match self.unless_ended(step).await {
                None => return,
                Some(true) => {
                    self.ended.send_replace(true);
                    return;
                }
                Some(false) => {}
            }
        }
    }

    /// Transmits one message. Returns `None` if the call breaks.
    async fn transmit(&self, from: HostIncarnation, to: HostIncarnation) -> Option<()> {
        tokio::time::sleep(self.network.delay()).await;
        self.arrive(from, to).await
    }

    async fn arrive(&self, from: HostIncarnation, to: HostIncarnation) -> Option<()> {
        let mut changed = self.network.changed.subscribe();
        while self.network.link_state(from, to) != LinkState::Open {
            changed.changed().await.ok()?;
        }
        if self.network.should_break() {
            self.ended.send_replace(true);
            return None;
        }
        Some(())
    }

    /// Runs the handler on the callee and transmits its response.
    async fn handle(
        self,
        mut routes: Routes,
        request: Request<Body>,
        answer: oneshot::Sender<(http::response::Parts, Frames)>,
    ) {
        let Some(Ok(response)) = self.unless_ended(routes.call(request)).await else {
            return;
        };
        let (parts, body) = response.into_parts();
        let Some(Some(())) = self.unless_ended(self.transmit(self.callee, self.caller)).await else {
            return;
        };
        let frames = self.stream(Body::new(body), self.callee, self.caller);
        if answer.send((parts, frames)).is_err() {
            self.ended.send_replace(true); // the caller left
        }
    }

    /// Transmits a body frame by frame.
    fn stream(&self, mut body: Body, from: HostIncarnation, to: HostIncarnation) -> Frames {
        let (queue, mut queued) = mpsc::channel(WINDOW);
        let (frames, received) = mpsc::channel(WINDOW);
        let call = self.clone();
        self.spawn(from.0, async move {
            let mut due = Instant::now();
            while let Some(Some(frame)) = call.unless_ended(body.frame()).await {
                due = due.max(Instant::now() + call.network.delay());
                if call
                    .unless_ended(queue.send((due, frame)))
                    .await
                    .is_none_or(|sent| sent.is_err())
                {
                    return;
                }
            }
        });
        let call = self.clone();
        self.spawn(to.0, async move {
            let whole = call.unless_ended(async {
                while let Some((due, frame)) = queued.recv().await {
                    tokio::time::sleep_until(due).await;
                    call.arrive(from, to).await?;
                    call.trace(from, to, &frame);
                    if frames.send(frame).await.is_err() {
                        return None;
                    }
                }
                Some(())
            });
            if whole.await.flatten().is_none() && frames.send(Err(broken())).await.is_err() {
                call.ended.send_replace(true);
            }
        });
        ReceiverStream::new(received)
    }

    fn trace(&self, from: HostIncarnation, to: HostIncarnation, frame: &Result<Frame<Bytes>, Status>) {
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        let (len, crc) = data.map_or((0, 0), |data| (data.len(), crc32c::crc32c(data)));
        let crc = if self.network.lock().traces_checksums {
            crc
        } else {
            0
        };
        self.network.log(format_args!(
            "{} to {} {} {len} {crc:08x}",
            from.0, to.0, self.path
        ));
    }

    /// Delivers the request a second time after a delay, and discards that response.
    async fn duplicate(&self, parts: &http::request::Parts, body: Body, mut routes: Routes) -> Option<Body> {
        let bytes = body.collect().await.ok()?.to_bytes();
        let whole = || Body::new(Full::new(bytes.clone()));
        let again = Request::from_parts(parts.clone(), whole());
        let call = self.clone();
        self.spawn(self.callee.0, async move {
            tokio::time::sleep(call.network.delay() + call.network.delay()).await;
            if call.network.link_state(call.caller, call.callee) == LinkState::Open
                && let Ok(answer) = routes.call(again).await
            {
                call.network
                    .log(format_args!("{} twice: {}", call.path, answer.status()));
            }
        });
        Some(whole())
    }
}
