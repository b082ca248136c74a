//! The web console of `ctl ui`: an HTTP server on loopback, with its pages embedded.
//!
//! The console is a client of the gRPC API with the user's credentials. It has no permissions and no rules about objects of its own.
//! `http` serves the files in `assets/` and signs browsers in. Each tab then opens one WebSocket (`socket`), which carries its calls
//! (`methods`), watches (`live`) and terminals. `assets/api-types.js` defines the JSON of all of them.
//!
//! The entry point is [`Console::bind`]. Everything runs on one thread.

mod error;
mod gzip;
mod http;
mod live;
mod methods;
mod resource;
mod socket;
mod terminal;
mod utf8;

use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::rc::Rc;

use client::cluster::Cluster;
use tokio::net::TcpListener;
use tokio::task::LocalSet;

use crate::http::Server;
use crate::methods::Backend;

/// The preferred port. Bookmarks remain valid across runs while it is free.
pub const DEFAULT_PORT: u16 = 7380;

/// A console that is listening but not yet serving.
pub struct Console {
    listener: TcpListener,
    server: Rc<Server>,
}

/// A message for the user's terminal.
pub enum Notice {
    /// A browser has used the sign-in link. This link replaces it.
    Link(String),
    /// A failure that affects only one connection.
    Warning(String),
}

impl Console {
    /// Listens on 127.0.0.1. Without `port`, it uses [`DEFAULT_PORT`] or else any free port. The pages start in `namespace`, or in all
    /// namespaces if it is empty.
    pub async fn bind(
        cluster: Cluster,
        namespace: &str,
        port: Option<u16>,
        notify: Box<dyn Fn(Notice)>,
    ) -> io::Result<Self> {
        let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(DEFAULT_PORT))).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && port.is_none() => {
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?
            }
            bound => bound?,
        };
        let backend = Backend::new(cluster, namespace);
        let server = Rc::new(Server::new(listener.local_addr()?.port(), backend, notify)?);
        Ok(Self { listener, server })
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.server.port
    }

    /// Returns a link that signs one browser in. Only the user may see it.
    pub fn link(&self) -> String {
        self.server.link()
    }

    /// Returns a link for the command line of a browser, which other users can read. It works once, and only for this Unix user.
    pub fn launch_link(&self) -> io::Result<String> {
        self.server.launch_link()
    }

    /// Serves browsers until the future is dropped.
    pub async fn serve(self) -> Infallible {
        LocalSet::new().run_until(self.server.serve(self.listener)).await
    }
}
