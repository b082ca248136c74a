//! The node's current identity, and the gRPC channels to controllers that use it.

use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use daemon::join_attempt;
use rpc::tls::{ConnectedAddress, ENDPOINTS_MAX, TlsError};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::auth::identity::{Identity, IdentityError};
use crate::host::clock_skew::ClockSkew;

/// Holds the node's identity and creates channels to controllers with it. The process has one instance, in an `Arc`.
#[derive(Debug)]
pub(crate) struct ControllerLink {
    config_dir: PathBuf,
    identity: watch::Sender<Identity>,
    /// The certificate whose renewal a controller has requested.
    to_renew: watch::Sender<String>,
    /// Serializes updates, so that none is lost.
    update_lock: Mutex<()>,
    pub(crate) clock_skew: ClockSkew,
}

impl ControllerLink {
    pub(crate) fn load(config_dir: PathBuf) -> Result<Self, IdentityError> {
        let identity = Identity::load(&config_dir)?;
        Ok(Self {
            config_dir,
            identity: watch::Sender::new(identity),
            to_renew: watch::Sender::new(String::new()),
            update_lock: Mutex::new(()),
            clock_skew: ClockSkew::default(),
        })
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity.borrow().clone()
    }

    /// Returns a receiver that is notified of certificate renewals and changed controller addresses.
    pub(crate) fn watch_identity(&self) -> watch::Receiver<Identity> {
        self.identity.subscribe()
    }

    /// Requests early renewal of this certificate, because its CA is being retired.
    pub(crate) fn request_renewal(&self, certificate: &str) {
        self.to_renew.send_if_modified(|unwanted| {
            let news = unwanted != certificate;
            if news {
                certificate.clone_into(unwanted);
            }
            news
        });
    }

    /// Whether early renewal of the current certificate was requested.
    pub(crate) fn is_renewal_requested(&self) -> bool {
        *self.to_renew.borrow() == self.identity.borrow().certificate
    }

    /// Returns a receiver that is notified of requests for early renewal.
    pub(crate) fn watch_renewal_requests(&self) -> watch::Receiver<String> {
        self.to_renew.subscribe()
    }

    /// Creates a channel that tries the controllers in turn, starting at the index `first` modulo the number of controllers.
    pub(crate) fn channel(&self, first: usize) -> Result<Channel, TlsError> {
        let identity = self.identity.borrow();
        let endpoints = rotated(&identity.endpoints, first);
        rpc::tls::channel(
            &endpoints,
            &identity.ca,
            Some((&identity.certificate, &identity.key)),
        )
    }

    /// Records that a controller has accepted the certificate, so the join needs no retry.
    pub(crate) fn confirm_join(&self) -> io::Result<()> {
        join_attempt::remove_secret(&self.config_dir)
    }

    /// Like `channel`, and also returns a handle that reports which controller is connected.
    pub(crate) fn channel_with_peer(&self, first: usize) -> Result<(Channel, ConnectedAddress), TlsError> {
        let identity = self.identity.borrow();
        let endpoints = rotated(&identity.endpoints, first);
        let own = (identity.certificate.as_str(), identity.key.as_str());
        rpc::tls::channel_with_address(&endpoints, &identity.ca, Some(own))
    }

    /// Creates a channel to one controller.
    pub(crate) fn channel_to(&self, address: String) -> Result<Channel, TlsError> {
        let identity = self.identity.borrow();
        let own = (identity.certificate.as_str(), identity.key.as_str());
        rpc::tls::channel(&[address], &identity.ca, Some(own))
    }

    /// Updates the identity, on disk first.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<(), IdentityError> {
        let _changing = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut identity = self.identity();
        change(&mut identity);
        if *self.identity.borrow() == identity {
            return Ok(());
        }
        identity.save(&self.config_dir)?;
        self.identity.send_replace(identity);
        Ok(())
    }
}

fn rotated(endpoints: &[String], first: usize) -> Vec<String> {
    let mut all = endpoints.to_vec();
    if !all.is_empty() {
        let count = all.len();
        all.rotate_left(first % count);
    }
    all.truncate(ENDPOINTS_MAX);
    all
}

/// Returns a random number for jitter.
pub(crate) fn random() -> u32 {
    let mut bytes = [0; 4];
    match getrandom::fill(&mut bytes) {
        Ok(()) => u32::from_le_bytes(bytes),
        // The process id is good enough for jitter, because it differs between nodes.
        Err(_) => std::process::id().wrapping_mul(2_654_435_761),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_attempt_starts_with_another_controller() {
        let all: Vec<String> = ["a", "b", "c"].map(str::to_owned).into();
        assert_eq!(rotated(&all, 1), ["b", "c", "a"]);
        assert_eq!(rotated(&all, 5), ["c", "a", "b"]);
        assert!(rotated(&[], 5).is_empty());
    }
}
