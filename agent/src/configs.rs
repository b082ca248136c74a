//! The ConfigMaps and Secrets of the node's pods. ConfigMaps are also stored in the ledger. Secrets are kept only in memory, so after a
//! restart the agent has none until it receives a controller's first message.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use model::Kind;
use proto::v1::{ConfigMap, Secret};

use crate::ledger::{Change, key_of};

/// The node's ConfigMaps and Secrets, by NAMESPACE/NAME.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Configs {
    maps: BTreeMap<String, ConfigMap>,
    /// A persistent map, because it includes the certificates of all Ingresses and must be cheap to clone.
    secrets: OrdMap<String, Arc<Secret>>,
    /// The names of the image pull Secrets, by ServiceAccount.
    pull_secrets: BTreeMap<String, Vec<String>>,
    /// The agent has received a message from a controller since it started.
    has_synced: bool,
    /// The ledger was empty, and no controller has sent a complete revision since. A ConfigMap that is missing here may exist.
    lacks_maps: bool,
}

/// The data of one ConfigMap or Secret.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Content<'a> {
    text: Option<&'a BTreeMap<String, String>>,
    bytes: &'a BTreeMap<String, Vec<u8>>,
}

impl Configs {
    pub(crate) fn new(maps: BTreeMap<String, ConfigMap>) -> Self {
        Self {
            maps,
            secrets: OrdMap::new(),
            pull_secrets: BTreeMap::new(),
            has_synced: false,
            lacks_maps: false,
        }
    }

    /// Creates the set for a ledger without a complete revision, such as a rebuilt one. A ConfigMap that is missing from `maps` may still
    /// exist.
    pub(crate) fn incomplete(maps: BTreeMap<String, ConfigMap>) -> Self {
        Self {
            lacks_maps: true,
            ..Self::new(maps)
        }
    }

    /// Whether an object of this kind that is missing here is known not to exist.
    pub(crate) fn is_complete_for(&self, kind: Kind) -> bool {
        match kind {
            Kind::Secret => self.has_synced,
            _ => !self.lacks_maps,
        }
    }

    /// Returns the kind and key of every object.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (Kind, &str)> {
        let maps = self.maps.keys().map(|key| (Kind::ConfigMap, key.as_str()));
        maps.chain(self.secrets.keys().map(|key| (Kind::Secret, key.as_str())))
    }

    /// Returns an object's data, or `None` if the node does not have the object.
    pub(crate) fn content(&self, kind: Kind, key: &str) -> Option<Content<'_>> {
        match kind {
            Kind::Secret => self.secrets.get(key).map(|secret| Content {
                text: None,
                bytes: &secret.data,
            }),
            _ => self.maps.get(key).map(|map| Content {
                text: Some(&map.data),
                bytes: &map.binary_data,
            }),
        }
    }

    /// Returns a whole Secret, including its type.
    pub(crate) fn secret(&self, key: &str) -> Option<&Secret> {
        self.secrets.get(key).map(Arc::as_ref)
    }

    /// Returns the names of the image pull Secrets of the ServiceAccount NAMESPACE/NAME.
    pub(crate) fn pull_secrets_of(&self, account: &str) -> &[String] {
        self.pull_secrets.get(account).map_or(&[], Vec::as_slice)
    }

    /// Returns the objects after a change. Returns `None` if the change affects none of them and is not the first one from a controller.
    pub(crate) fn with_change(&self, change: &Change) -> Option<Configs> {
        let quiet = self.has_synced
            && !self.lacks_maps
            && change.config_maps.is_empty()
            && change.removed_config_maps.is_empty()
            && change.secrets.is_empty()
            && change.removed_secrets.is_empty()
            && change.pull_secrets.is_none();
        if quiet {
            return None;
        }
        let mut after = self.clone();
        after.has_synced = true;
        // Only the last part of a message carries its revision.
        after.lacks_maps &= change.revision.unwrap_or_default() == 0;
        if let Some(pullers) = &change.pull_secrets {
            after.pull_secrets.clone_from(pullers);
        }
        after
            .maps
            .retain(|key, _| !change.removed_config_maps.contains(key));
        for key in &change.removed_secrets {
            after.secrets.remove(key);
        }
        let maps = change.config_maps.iter().cloned();
        after
            .maps
            .extend(maps.map(|map| (key_of(map.metadata.as_ref()), map)));
        let secrets = change.secrets.iter().cloned();
        after
            .secrets
            .extend(secrets.map(|secret| (key_of(secret.metadata.as_ref()), Arc::new(secret))));
        Some(after)
    }
}

impl<'a> Content<'a> {
    /// Wraps data that does not come from a ConfigMap or Secret.
    pub(crate) fn from_bytes(bytes: &'a BTreeMap<String, Vec<u8>>) -> Self {
        Self { text: None, bytes }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'a [u8]> {
        let text = self.text.and_then(|text| text.get(key));
        let text = text.map(|text| text.as_bytes());
        text.or_else(|| self.bytes.get(key).map(Vec::as_slice))
    }

    /// Returns all entries, text before binary data.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let text = self.text.into_iter().flatten();
        let text = text.map(|(key, text)| (key.as_str(), text.as_bytes()));
        text.chain(
            self.bytes
                .iter()
                .map(|(key, bytes)| (key.as_str(), bytes.as_slice())),
        )
    }

    /// Returns a value for use as an environment variable: a ConfigMap's text data, or any Secret value that is UTF-8 (Kubernetes,
    /// kubelet_pods.go, makeEnvironmentVariables). A value with a NUL is rejected, because the kernel would truncate it there.
    pub(crate) fn env_value(&self, key: &str) -> Option<Result<&'a str, NotText>> {
        let bytes = match self.text {
            Some(text) => text.get(key).map(|text| text.as_bytes()),
            None => self.bytes.get(key).map(Vec::as_slice),
        };
        bytes.map(|bytes| match std::str::from_utf8(bytes) {
            Ok(text) if !text.contains('\0') => Ok(text),
            _ => Err(NotText),
        })
    }

    /// Returns the keys that can become environment variables.
    pub(crate) fn env_keys(&self) -> impl Iterator<Item = &'a str> {
        let text = self.text.into_iter().flat_map(|text| text.keys());
        let bytes = self.text.is_none().then_some(self.bytes);
        let bytes = bytes.into_iter().flat_map(|bytes| bytes.keys());
        text.chain(bytes).map(String::as_str)
    }
}

/// A value is not UTF-8, or contains a NUL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotText;
