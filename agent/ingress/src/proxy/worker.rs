//! The threads that serve clients.
//!
//! Each thread has its own runtime, connection pool and buffers. A connection stays on one thread, together with all backend connections
//! that it uses, so a request takes no contended lock and wakes no other thread.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use model::kinds::ingress::PORTS;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::Server;
use super::connection::{self, Accepted};
use super::pool::Pool;
use super::reports::Recorder;
use super::stamps::Stamps;
use super::subrequest::Subrequests;

/// The delay after a failed `accept`, which could fail again immediately.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The connections that a thread accepts before it serves its other connections again.
const ACCEPT_BATCH: usize = 8;
/// The maximum number of idle HTTP/1 backend connections of one thread. With fewer than its requests in progress, it reconnects all the time.
const IDLE_BACKENDS_MAX: usize = 4_096;
/// The interval at which idle backend connections are checked.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// A thread passes a new connection on if it has more than this many connections above the thread with the fewest. Without that, the thread
/// that happens to run takes a whole burst.
const IMBALANCE_MAX: usize = 2;
/// The threads of one worker that access temporary files and hash passwords. They exit when they are idle.
const BLOCKING_THREADS_MAX: usize = 8;

/// The state that the connections of one thread share.
pub(crate) struct Worker {
    pub(crate) server: Arc<Server>,
    pub(crate) pool: Rc<Pool>,
    pub(crate) subrequests: Subrequests,
    pub(crate) recorder: Recorder,
    pub(crate) stamps: RefCell<Stamps>,
    /// Cancelled when the proxy begins to drain.
    pub(crate) draining: CancellationToken,
    load: Load,
}

/// The handle of a worker's thread. Dropping it stops the thread and closes its connections.
pub(crate) struct WorkerThread {
    _stop: oneshot::Sender<Infallible>,
}

/// The mailboxes of all workers.
#[derive(Default)]
pub(crate) struct Workers(Mutex<Vec<Mailbox>>);

struct Mailbox {
    /// The limit on client connections also bounds this queue.
    commands: mpsc::UnboundedSender<Command>,
    load: Load,
}

enum Command {
    Serve(std::net::TcpStream, Accepted),
    /// Close the pooled connections to these pods.
    ClosePools(Arc<BTreeSet<SocketAddr>>),
}

/// Each connection of a worker has a clone, so the reference count measures the worker's load.
#[derive(Clone, Default)]
pub(crate) struct Load(Arc<()>);

impl Load {
    fn count(&self) -> usize {
        Arc::strong_count(&self.0)
    }
}

impl Workers {
    /// Closes the pooled connections to pods that no longer receive requests.
    pub(crate) fn close_pools(&self, pods: BTreeSet<SocketAddr>) {
        if !pods.is_empty() {
            let pods = Arc::new(pods);
            // A send fails only if the thread has stopped.
            self.lock()
                .retain(|mailbox| mailbox.commands.send(Command::ClosePools(pods.clone())).is_ok());
        }
    }

    /// Returns the worker with the fewest connections, if it has clearly fewer than `own`.
    fn less_loaded(&self, own: &Load) -> Option<Mailbox> {
        let all = self.lock();
        let running = all.iter().filter(|mailbox| !mailbox.commands.is_closed());
        let least = running.min_by_key(|mailbox| mailbox.load.count())?;
        (own.count() > least.load.count() + IMBALANCE_MAX).then(|| Mailbox {
            commands: least.commands.clone(),
            load: least.load.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Mailbox>> {
        // No operation on the list can panic halfway.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts a thread that accepts connections on the sockets for HTTP and HTTPS.
pub(crate) fn spawn_worker(server: &Arc<Server>, ports: &[OwnedFd; 2]) -> io::Result<WorkerThread> {
    let port = |port: &OwnedFd| port.try_clone().map(std::net::TcpListener::from);
    let ports = [port(&ports[0])?, port(&ports[1])?];
    let (server, (stop, stopped)) = (server.clone(), oneshot::channel());
    let work = move || {
        let mut builder = Builder::new_current_thread();
        builder
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .build_local(LocalOptions::default())?
            .block_on(async {
                tokio::select! {
                    failed = spawn_local(run(server, ports)) => failed?,
                    _ = stopped => Ok(()),
                }
            })
    };
    std::thread::Builder::new()
        .name("visitors".to_owned())
        .spawn(move || {
            if let Err(error) = work() {
                tracing::error!(%error, "cannot accept connections on an ingress port");
            }
        })?;
    Ok(WorkerThread { _stop: stop })
}

/// Runs a worker on the current thread, whose runtime must be a local one. It returns only an error.
pub(crate) async fn run(server: Arc<Server>, [plain, secure]: [std::net::TcpListener; 2]) -> io::Result<()> {
    let (plain, secure) = (TcpListener::from_std(plain)?, TcpListener::from_std(secure)?);
    let (worker, commands) = Worker::register(server);
    let mut draining = worker.server.draining.subscribe();
    let accepting = async {
        tokio::select! {
            biased;
            _ = draining.wait_for(|is_draining| *is_draining) => {}
            () = worker.accept_connections(plain, PORTS[0]) => {}
            () = worker.accept_connections(secure, PORTS[1]) => {}
        }
        drop(draining); // signals that this thread accepts no more connections
        worker.draining.cancel();
    };
    tokio::join!(accepting, worker.execute(commands));
    Ok(())
}

impl Worker {
    fn register(server: Arc<Server>) -> (Rc<Self>, mpsc::UnboundedReceiver<Command>) {
        let ((commands, received), load) = (mpsc::unbounded_channel(), Load::default());
        server.workers.lock().push(Mailbox {
            commands,
            load: load.clone(),
        });
        // Each client connection has a file descriptor reserved for its backend, which is unused while the client is idle.
        let descriptors = server.clients.limits.connections / server.threads;
        let pool = Rc::new(Pool::new(descriptors.min(IDLE_BACKENDS_MAX)));
        let worker = Self {
            subrequests: Subrequests::new(pool.clone()),
            pool,
            recorder: server.reports.recorder(),
            stamps: RefCell::default(),
            draining: CancellationToken::new(),
            load,
            server,
        };
        (Rc::new(worker), received)
    }

    /// Executes commands and closes idle backend connections. It does not return.
    async fn execute(self: &Rc<Self>, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut ticks = interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.pool.expire(Instant::now()),
                Some(command) = commands.recv() => match command {
                    Command::ClosePools(pods) => self.pool.close(&pods),
                    Command::Serve(stream, accepted) => match TcpStream::from_std(stream) {
                        Ok(stream) => connection::spawn(self.clone(), stream, accepted),
                        Err(error) => tracing::warn!(%error, "cannot accept a connection"),
                    },
                },
            }
        }
    }

    /// Accepts connections on the socket for `port`. It does not return.
    async fn accept_connections(self: &Rc<Self>, listener: TcpListener, port: u16) {
        loop {
            for _ in 0..ACCEPT_BATCH {
                let accepted = listener.accept().await;
                if let Err(error) = accepted.and_then(|(stream, peer)| self.dispatch(stream, peer, port)) {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
            // Yield, so that evicted connections can close, and new connections can read their requests before a burst of further
            // connections evicts them.
            yield_now().await;
        }
    }

    /// Serves a new connection on this thread or on a less loaded one.
    fn dispatch(self: &Rc<Self>, stream: TcpStream, peer: SocketAddr, port: u16) -> io::Result<()> {
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let Some(connection) = self.server.admit(peer.ip()) else {
            tracing::debug!(address = %peer, "closed a connection above the limits");
            return Ok(());
        };
        let accepted = |load| Accepted {
            peer,
            port,
            connection,
            load,
        };
        match self.server.workers.less_loaded(&self.load) {
            None => connection::spawn(self.clone(), stream, accepted(self.load.clone())),
            Some(Mailbox { commands, load }) => {
                let sent = commands.send(Command::Serve(stream.into_std()?, accepted(load)));
                sent.map_err(|_| io::Error::other("a thread of the proxy has stopped"))?;
            }
        }
        Ok(())
    }
}
