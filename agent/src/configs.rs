//! ConfigMaps and Secrets of the node's pods. ConfigMaps are in the ledger too; Secrets are in memory alone: after a start of
//! the agent they come with the controller's first word.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use model::Kind;
use proto::v1::{ConfigMap, Secret};

use crate::ledger::{Change, key_of};

/// All of them, by NAMESPACE/NAME.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Configs {
    maps: BTreeMap<String, ConfigMap>,
    /// Includes the certificates of all Ingresses, so a copy must share its memory.
    secrets: OrdMap<String, Arc<Secret>>,
    /// Names of the Secrets by which images are pulled, by service account.
    pullers: BTreeMap<String, Vec<String>>,
    /// A controller has spoken since the agent began.
    told: bool,
    /// The ledger was empty, and no controller has sent a complete revision since. A ConfigMap that is missing here may exist.
    lacks_maps: bool,
}

/// What one of them holds.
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
            pullers: BTreeMap::new(),
            told: false,
            lacks_maps: false,
        }
    }

    /// For a ledger without a complete revision, such as a rebuilt one.
    pub(crate) fn incomplete(maps: BTreeMap<String, ConfigMap>) -> Self {
        Self {
            lacks_maps: true,
            ..Self::new(maps)
        }
    }

    /// Whether an object of this kind that is missing here is known not to exist.
    pub(crate) fn knows(&self, kind: Kind) -> bool {
        match kind {
            Kind::Secret => self.told,
            _ => !self.lacks_maps,
        }
    }

    /// Kinds and keys of all.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (Kind, &str)> {
        let maps = self.maps.keys().map(|key| (Kind::ConfigMap, key.as_str()));
        maps.chain(self.secrets.keys().map(|key| (Kind::Secret, key.as_str())))
    }

    /// What one holds; none when it is not there.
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

    /// A Secret with its type.
    pub(crate) fn secret(&self, key: &str) -> Option<&Secret> {
        self.secrets.get(key).map(Arc::as_ref)
    }

    /// Names of the Secrets that a service account brings for images of its pods, by NAMESPACE/NAME.
    pub(crate) fn puller(&self, account: &str) -> &[String] {
        self.pullers.get(account).map_or(&[], Vec::as_slice)
    }

    /// As they are after a change; none when it changes none of them, and is not the first word of a controller.
    pub(crate) fn after(&self, change: &Change) -> Option<Configs> {
        let quiet = self.told
            && !self.lacks_maps
            && change.config_maps.is_empty()
            && change.removed_config_maps.is_empty()
            && change.secrets.is_empty()
            && change.removed_secrets.is_empty()
            && change.pullers.is_none();
        if quiet {
            return None;
        }
        let mut after = self.clone();
        after.told = true;
        // Only the last part of a message carries its revision.
        after.lacks_maps &= change.revision.unwrap_or_default() == 0;
        if let Some(pullers) = &change.pullers {
            after.pullers.clone_from(pullers);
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
    /// Of something that is neither.
    pub(crate) fn of(bytes: &'a BTreeMap<String, Vec<u8>>) -> Self {
        Self { text: None, bytes }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'a [u8]> {
        let text = self.text.and_then(|text| text.get(key));
        let text = text.map(|text| text.as_bytes());
        text.or_else(|| self.bytes.get(key).map(Vec::as_slice))
    }

    /// Everything, in order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let text = self.text.into_iter().flatten();
        let text = text.map(|(key, text)| (key.as_str(), text.as_bytes()));
        text.chain(
            self.bytes
                .iter()
                .map(|(key, bytes)| (key.as_str(), bytes.as_slice())),
        )
    }

    /// What can be a variable's value: of a ConfigMap its text alone, of a Secret everything that is text (Kubernetes,
    /// kubelet_pods.go, makeEnvironmentVariables). Without NUL: the kernel's strings end there.
    pub(crate) fn variable(&self, key: &str) -> Option<Result<&'a str, NotText>> {
        let bytes = match self.text {
            Some(text) => text.get(key).map(|text| text.as_bytes()),
            None => self.bytes.get(key).map(Vec::as_slice),
        };
        bytes.map(|bytes| match std::str::from_utf8(bytes) {
            Ok(text) if !text.contains('\0') => Ok(text),
            _ => Err(NotText),
        })
    }

    /// Keys of what could be variables.
    pub(crate) fn variables(&self) -> impl Iterator<Item = &'a str> {
        let text = self.text.into_iter().flat_map(|text| text.keys());
        let bytes = self.text.is_none().then_some(self.bytes);
        let bytes = bytes.into_iter().flat_map(|bytes| bytes.keys());
        text.chain(bytes).map(String::as_str)
    }
}

/// A value that is no UTF-8, or has a NUL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotText;
