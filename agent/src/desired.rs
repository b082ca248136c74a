//! Converts a controller's desired-state message to a change of the ledger. Pure.

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::pod_spec::references::{self, ObjectRef};
use proto::v1::Pod;
use rpc::v1::Desired;

use crate::ledger::{Change, ItemChanges, key_of};

/// The objects that the node has when a message arrives.
#[derive(Debug, Default)]
pub(crate) struct CurrentObjects<'a> {
    /// Pods by uid.
    pub(crate) pods: BTreeMap<&'a str, &'a Pod>,
    /// ConfigMaps and Secrets, by NAMESPACE/NAME.
    pub(crate) configs: BTreeSet<(Kind, &'a str)>,
    /// ConfigMaps and Secrets that are kept although no pod uses them.
    pub(crate) pinned: BTreeSet<ObjectRef>,
}

/// Computes the change for a message. A complete message lists every pod of the node and carries every ConfigMap and Secret that they use,
/// so unlisted objects are removed. Listed pods that the node does not have yet arrive in later parts.
pub(crate) fn compute_change(held: &CurrentObjects<'_>, message: Desired) -> Change {
    let mut removed = message.removed;
    let mut removed_config_maps = message.removed_config_maps;
    let mut removed_secrets = message.removed_secrets;
    if message.complete {
        let listed: BTreeSet<&str> = message.uids.iter().map(String::as_str).collect();
        let (stay, go): (Vec<_>, Vec<_>) = held.pods.iter().partition(|(uid, _)| listed.contains(**uid));
        removed.extend(go.iter().map(|(uid, _)| (**uid).to_owned()));
        let used = stay
            .iter()
            .flat_map(|(_, pod)| references::referenced_objects(pod));
        let mut used: BTreeSet<ObjectRef> = used.chain(held.pinned.iter().cloned()).collect();
        for puller in &message.pullers {
            let namespace = puller.account.split('/').next().unwrap_or_default();
            let secrets = puller.secrets.iter();
            used.extend(secrets.map(|name| (Kind::Secret, format!("{namespace}/{name}"))));
        }
        for (kind, key) in &held.configs {
            let one = (*kind, (*key).to_owned());
            if !used.contains(&one) {
                match kind {
                    Kind::Secret => removed_secrets.push(one.1),
                    _ => removed_config_maps.push(one.1),
                }
            }
        }
    }
    let maps = message.config_maps.iter().map(|map| map.metadata.as_ref());
    let brought: BTreeSet<String> = maps.map(key_of).collect();
    removed_config_maps.retain(|key| !brought.contains(key));
    let secrets = message.secrets.iter().map(|secret| secret.metadata.as_ref());
    let brought: BTreeSet<String> = secrets.map(key_of).collect();
    removed_secrets.retain(|key| !brought.contains(key));
    let pods: Vec<Pod> = message
        .pods
        .into_iter()
        .filter(|pod| !uid(pod).is_empty())
        .collect();
    let leaving = message
        .leaving
        .into_iter()
        .map(|leaving| (leaving.uid, leaving.revision));
    removed.retain(|gone| !pods.iter().any(|pod| uid(pod) == gone));
    let pullers = message.pullers.into_iter();
    let pullers = pullers.map(|puller| (puller.account, puller.secrets)).collect();
    Change {
        revision: Some(message.revision),
        pods,
        removed,
        released: BTreeSet::new(),
        config_maps: message.config_maps,
        removed_config_maps,
        secrets: message.secrets,
        removed_secrets,
        pull_secrets: message.pullers_changed.then_some(pullers),
        peers: message.peers_changed.then_some(message.peers),
        unrouted_revisions: leaving.collect(),
        objects: ItemChanges::default(),
    }
}

/// Returns a pod's uid, or an empty string if it has none. Controllers always set it.
pub(crate) fn uid(pod: &Pod) -> &str {
    pod.metadata.as_ref().map(|meta| &*meta.uid).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::volume::Source;
    use proto::v1::{ConfigMap, ConfigMapVolumeSource, ObjectMeta, PodSpec, Secret, Volume};

    use crate::configs::Configs;

    fn pod(uid: &str, map: &str) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                uid: uid.to_owned(),
                namespace: "default".to_owned(),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                volumes: vec![Volume {
                    source: Some(Source::ConfigMap(ConfigMapVolumeSource {
                        name: map.to_owned(),
                        ..ConfigMapVolumeSource::default()
                    })),
                    ..Volume::default()
                }],
                ..PodSpec::default()
            }),
            ..Pod::default()
        }
    }

    fn map(name: &str) -> ConfigMap {
        ConfigMap {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "default".to_owned(),
                ..ObjectMeta::default()
            }),
            ..ConfigMap::default()
        }
    }

    fn held<'a>(pods: &'a [Pod], maps: &[&'a str]) -> CurrentObjects<'a> {
        CurrentObjects {
            pods: pods.iter().map(|pod| (uid(pod), pod)).collect(),
            configs: maps.iter().map(|map| (Kind::ConfigMap, *map)).collect(),
            ..CurrentObjects::default()
        }
    }

    #[test]
    fn complete_message_removes_unlisted_objects() {
        let pods = [pod("a", "x"), pod("b", "y")];
        let message = Desired {
            revision: 9,
            complete: true,
            uids: vec!["b".to_owned(), "c".to_owned()],
            ..Desired::default()
        };
        let change = compute_change(&held(&pods, &["default/x", "default/y"]), message);
        assert_eq!(change.removed, ["a"]);
        assert_eq!(change.removed_config_maps, ["default/x"]);
        assert_eq!(change.revision, Some(9));
        assert_eq!(change.peers, None);
    }

    #[test]
    fn incremental_message_removes_only_named_objects() {
        let pods = [pod("a", "x"), pod("b", "y")];
        let message = Desired {
            removed: vec!["a".to_owned()],
            pods: vec![pod("c", "z")],
            config_maps: vec![map("z")],
            peers_changed: true,
            ..Desired::default()
        };
        let change = compute_change(&held(&pods, &["default/x", "default/y"]), message);
        assert_eq!(change.removed, ["a"]);
        assert!(change.removed_config_maps.is_empty());
        assert_eq!(change.peers, Some(Vec::new()));
        assert_eq!((change.pods.len(), change.config_maps.len()), (1, 1));
    }

    #[test]
    fn objects_in_the_message_are_not_removed() {
        let pods = [pod("a", "x")];
        let message = Desired {
            complete: true,
            uids: vec!["b".to_owned()],
            pods: vec![pod("b", "x")],
            config_maps: vec![map("x")],
            ..Desired::default()
        };
        let change = compute_change(&held(&pods, &["default/x"]), message);
        assert_eq!(change.removed, ["a"]);
        assert!(change.removed_config_maps.is_empty());
        let before = Configs::new([("default/x".to_owned(), ConfigMap::default())].into());
        let expected = Configs::new([("default/x".to_owned(), map("x"))].into());
        assert_eq!(
            before.with_change(&change),
            expected.with_change(&Change::default())
        );
    }

    #[test]
    fn pod_without_a_uid_is_ignored() {
        let message = Desired {
            pods: vec![Pod::default()],
            ..Desired::default()
        };
        assert!(
            compute_change(&CurrentObjects::default(), message)
                .pods
                .is_empty()
        );
    }

    #[test]
    fn secrets_are_added_and_removed_like_config_maps() {
        let secret = |value: &str| Secret {
            metadata: map("x").metadata,
            data: [("key".to_owned(), value.as_bytes().to_vec())].into(),
            ..Secret::default()
        };
        let message = Desired {
            secrets: vec![secret("1")],
            ..Desired::default()
        };
        let brought = compute_change(&CurrentObjects::default(), message);
        let configs = Configs::default().with_change(&brought).unwrap();
        let content = configs.content(Kind::Secret, "default/x").unwrap();
        assert_eq!(content.get("key"), Some(&b"1"[..]));
        assert!(configs.content(Kind::ConfigMap, "default/x").is_none());
        let held = CurrentObjects {
            configs: configs.keys().collect(),
            ..CurrentObjects::default()
        };
        let message = Desired {
            complete: true,
            ..Desired::default()
        };
        let gone = compute_change(&held, message);
        assert_eq!(gone.removed_secrets, ["default/x"]);
        assert!(gone.removed_config_maps.is_empty());
        let none = Configs::default().with_change(&Change::default());
        assert_eq!(configs.with_change(&gone), none);
    }
}
