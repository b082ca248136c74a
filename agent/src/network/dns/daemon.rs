//! The DNS process, `bulkhead-agent dns`. It runs without privileges and keeps serving while no agent runs.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_process::syscalls::{CONNECT, OPEN_FILES, Rule};
use agent_process::{Access, Confinement, Mount};
use rpc::v1::{Desired, item};
use tokio::net::{TcpListener, UdpSocket, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DnsConfig;
use super::control::{Request, receive, respond};
use super::forward::Forwarder;
use super::listen::Transport;
use super::process::{CURRENT_SOCKET, NEXT_SOCKET, RESOLV_CONF_COPY};
use super::resolvers::{QUERY_TIMEOUT, Resolvers};
use super::server::Server;
use super::zone::Zone;
use crate::items::ClusterItems;

/// The only directory that the process sees. It has the control sockets and a copy of resolv.conf.
const DIRECTORY: &str = "/dns";
/// How often a process without an agent checks that it is still the current one.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Serves DNS until another process replaces this one, or its control socket is removed while no agent is connected. Standard
/// input is the control socket, and `directory` contains it.
pub async fn serve(directory: &Path) -> io::Result<()> {
    let inode = fs::metadata(directory.join(NEXT_SOCKET))?.ino();
    let agents = agent_process::control_listener()?;
    let confinement = Confinement {
        user: 65_521,
        capabilities: 0,
        mounts: &[Mount::new(directory, DIRECTORY, Access::ReadOnly)],
        syscalls: &[CONNECT, OPEN_FILES, &[Rule::Allow("accept4")]],
        oom_score_adj: None,
    };
    confinement.enter().map_err(io::Error::other)?;
    let mut daemon = Daemon::new(Path::new(DIRECTORY).join(RESOLV_CONF_COPY));
    let warn = |error: io::Error| tracing::warn!(%error, "the DNS process failed to release memory");
    tokio::select! {
        done = daemon.accept(&agents, inode) => done?,
        never = daemon::systemd::release_memory_periodically(sys::memory::release_unused, warn) => match never {},
    }
    // Stop reading queries, and give the forwarded ones time to complete.
    drop((daemon, agents));
    tokio::time::sleep(QUERY_TIMEOUT).await;
    Ok(())
}

/// The state of the DNS process.
pub(super) struct Daemon {
    resolv_conf: PathBuf,
    /// `None` before the first request.
    server: Option<Arc<Server>>,
    services: ClusterItems,
    /// Copies of the listening sockets, which are handed over to the next DNS process.
    sockets: Vec<OwnedFd>,
    readers: JoinSet<()>,
}

impl Daemon {
    pub(super) fn new(resolv_conf: PathBuf) -> Self {
        Self {
            resolv_conf,
            server: None,
            services: ClusterItems::default(),
            sockets: Vec::new(),
            readers: JoinSet::new(),
        }
    }

    /// Executes an agent's requests until it disconnects.
    pub(super) async fn serve_agent(&mut self, mut agent: UnixStream) -> io::Result<()> {
        while let Some(request) = receive(&mut agent).await? {
            let is_handover = matches!(request, Request::HandOver);
            match request {
                Request::Configure(config) => self.configure(&config),
                Request::Update(update) => self.update(*update)?,
                Request::Listen(sockets) => sockets.into_iter().try_for_each(|socket| self.listen(socket))?,
                Request::HandOver => {}
            }
            respond(&agent, if is_handover { &self.sockets } else { &[] }).await?;
        }
        Ok(())
    }

    /// Accepts one agent after the other while the current control socket has this inode.
    async fn accept(&mut self, agents: &UnixListener, inode: u64) -> io::Result<()> {
        loop {
            if let Ok(accepted) = timeout(OWNER_CHECK_INTERVAL, agents.accept()).await {
                let (agent, _) = accepted?;
                if agent.peer_cred()?.uid() == 0
                    && let Err(error) = self.serve_agent(agent).await
                {
                    tracing::info!(%error, "the DNS process lost its connection to the agent");
                }
            }
            if !fs::metadata(Path::new(DIRECTORY).join(CURRENT_SOCKET))
                .is_ok_and(|current| current.ino() == inode)
            {
                return Ok(());
            }
        }
    }

    fn configure(&mut self, config: &DnsConfig) {
        let resolvers = Resolvers::new(self.resolv_conf.clone(), config.listen_addresses());
        let zone = Zone::new(config.zone_config(), Arc::default());
        let server = Server::new(
            zone,
            Forwarder::new(resolvers),
            config.pods,
            config.listen_addresses(),
        );
        self.server = Some(Arc::new(server));
    }

    fn update(&mut self, update: Desired) -> io::Result<()> {
        for key in &update.removed_items {
            self.services.services.remove(key);
        }
        for item in update.items {
            if let Some(item::Item::Service(view)) = item.item {
                self.services.services.insert(item.key, view.into());
            }
        }
        let zone = &self.server()?.zone;
        let facts = zone.load().config.clone();
        zone.store(Arc::new(Zone::new(facts, Arc::new(self.services.clone()))));
        Ok(())
    }

    fn listen(&mut self, socket: OwnedFd) -> io::Result<()> {
        let server = Arc::clone(self.server()?);
        self.sockets.push(socket.try_clone()?);
        match Transport::from_socket(&socket)? {
            Transport::Udp => {
                let socket = Arc::new(UdpSocket::from_std(socket.into())?);
                self.readers.spawn(server.serve_udp(socket));
            }
            Transport::Tcp => {
                let listener = TcpListener::from_std(socket.into())?;
                self.readers.spawn(server.serve_tcp(listener));
            }
        }
        Ok(())
    }

    fn server(&self) -> io::Result<&Arc<Server>> {
        let server = self.server.as_ref();
        server.ok_or_else(|| io::Error::other("the agent has not sent the configuration"))
    }
}
