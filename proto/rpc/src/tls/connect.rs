//! Connects to the first address that responds, trying one address at a time.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::CONNECT_TIMEOUT;
use super::linger::LingeringStream;

/// No address responded. Contains the error of each address.
#[derive(Debug)]
pub struct ConnectError {
    failures: Vec<(String, io::Error)>,
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("cannot reach ")?;
        for (i, (address, cause)) in self.failures.iter().enumerate() {
            let comma = if i == 0 { "" } else { "; " };
            write!(f, "{comma}{address}: {cause}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConnectError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.failures.last().map(|(_, cause)| cause as _)
    }
}

/// The address that a channel has connected to. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ConnectedAddress(Arc<Mutex<Option<String>>>);

impl ConnectedAddress {
    /// HOST:PORT of the latest connection; `None` before the first.
    pub fn address(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, address: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(address.to_owned());
    }
}

/// The connector that tonic calls for each new connection.
#[derive(Clone)]
pub(super) struct Connector {
    shared: Arc<Shared>,
}

struct Shared {
    addresses: Vec<String>,
    /// The index of the first address to try. It is the address after the last connected one, because a new connection usually means that
    /// the last one failed.
    first: AtomicUsize,
    /// The last connected address.
    reached: ConnectedAddress,
    tls: TlsConnector,
    name: ServerName<'static>,
}

impl Connector {
    pub(super) fn new(
        addresses: Vec<String>,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        reached: ConnectedAddress,
    ) -> Self {
        let shared = Shared {
            reached,
            addresses,
            first: AtomicUsize::new(0),
            tls: TlsConnector::from(config),
            name,
        };
        Self {
            shared: Arc::new(shared),
        }
    }
}

impl tower_service::Service<http::Uri> for Connector {
    type Response = TokioIo<super::Corked<TlsStream<LingeringStream>>>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let shared = self.shared.clone();
        Box::pin(async move { shared.connect().await.map(super::Corked::new).map(TokioIo::new) })
    }
}

impl Shared {
    async fn connect(&self) -> Result<TlsStream<LingeringStream>, ConnectError> {
        let count = self.addresses.len();
        let first = self.first.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for index in (0..count).map(|i| (first + i) % count) {
            let address = &self.addresses[index];
            match tokio::time::timeout(CONNECT_TIMEOUT, self.connect_to(address)).await {
                Ok(Ok(stream)) => {
                    self.first.store((index + 1) % count, Ordering::Relaxed);
                    self.reached.set(address);
                    return Ok(stream);
                }
                Ok(Err(cause)) => failures.push((address.clone(), cause)),
                Err(_) => failures.push((address.clone(), io::ErrorKind::TimedOut.into())),
            }
        }
        Err(ConnectError { failures })
    }

    async fn connect_to(&self, address: &str) -> io::Result<TlsStream<LingeringStream>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        self.tls
            .connect(self.name.clone(), LingeringStream::new(stream))
            .await
    }
}
