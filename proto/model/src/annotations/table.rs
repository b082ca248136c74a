//! The table of Bulkhead's annotations: the place, the parser and the feature of each key. Validation and schema levels derive from it.
//!
//! Every key under `bulkhead.io/` needs a row. A key of a subdomain needs one only if it is validated or depends on a feature.

use proto::Feature;
use proto::v1::{Object, ObjectMeta};

use super::wellknown::{accept_any, validate_bool, validate_security_level};
use super::{at_most_once, backup, compatibility, encryption, isolation, load_balancer, oom_kill, rollout};
use crate::kinds::ingress::{self, SHARE_HOSTS};
use crate::kinds::ingress_class::settings;
use crate::validate::Errors;
use crate::{Kind, config_rollout, csi, object, pod_security, schema};

/// Unknown keys with this prefix are rejected, because a misspelled one would be ignored silently.
const PREFIX: &str = "bulkhead.io/";

const TABLE: &[Group] = &[
    Group {
        place: Place::Pod,
        gate: Gate::None,
        keys: &[
            (at_most_once::ANNOTATION, validate_bool),
            (oom_kill::ANNOTATION, oom_kill::validate),
            (config_rollout::VERSIONS_ANNOTATION, accept_any),
        ],
    },
    Group {
        place: Place::Pod,
        gate: Gate::MembersAndAgent(Feature::IsolationDiagnosis),
        keys: &[
            (isolation::PIDS_LIMIT, isolation::validate_pids_limit),
            (isolation::SECCOMP_LISTENER, isolation::validate_seccomp_listener),
        ],
    },
    Group {
        place: Place::PodBackup,
        gate: Gate::Members(Feature::VolumeOperations),
        keys: &[
            (backup::PRE_HOOK, |it| backup::parse_command(it).map(drop)),
            (backup::POST_HOOK, |it| backup::parse_command(it).map(drop)),
            (backup::CONTAINER, accept_any),
            (backup::HOOK_TIMEOUT, |it| backup::HOOK.parse(it).map(drop)),
            (backup::FREEZE_LIMIT, |it| backup::FREEZE.parse(it).map(drop)),
        ],
    },
    Group {
        place: Place::Workload,
        gate: Gate::Members(Feature::ManagedRollouts),
        keys: &[
            (rollout::CONFIG_ROLLOUT, validate_bool),
            (rollout::AUTO_ROLLBACK, validate_bool),
            (rollout::CANARY, |it| rollout::CanarySize::parse(it).map(drop)),
            (rollout::CANARY_DURATION, rollout::validate_duration),
            (rollout::PROGRESS_DEADLINE, rollout::validate_duration),
        ],
    },
    Group {
        place: Place::Generated,
        gate: Gate::None,
        keys: &[
            (config_rollout::SOURCE_ANNOTATION, accept_any),
            (config_rollout::SUPERSEDED_ANNOTATION, accept_any),
            (config_rollout::CURRENT_VERSIONS_ANNOTATION, accept_any),
        ],
    },
    Group {
        place: Place::Service,
        gate: Gate::Members(Feature::AddressPools),
        keys: &[(load_balancer::POOL, accept_any)],
    },
    Group {
        place: Place::CsiDriver,
        gate: Gate::None,
        keys: &[
            (csi::DETACH_REVOKES_ACCESS_ANNOTATION, validate_bool),
            (csi::TOPOLOGY_KEYS_ANNOTATION, |it| {
                it.split(',')
                    .try_for_each(|key| Ok(crate::name::validate_label_key(key)?))
            }),
        ],
    },
    Group {
        place: Place::Kinds(&[Kind::Namespace, Kind::VolumeAttachment]),
        gate: Gate::None,
        keys: &[(csi::RESTORE_HOLD_ANNOTATION, accept_any)],
    },
    Group {
        place: Place::Cluster,
        gate: Gate::None,
        keys: &[
            (encryption::ANNOTATION, encryption::validate_mode),
            (encryption::KEYS_ANNOTATION, encryption::validate_keys),
            (encryption::PORT_ANNOTATION, |it| {
                encryption::parse_ports(it).map(drop)
            }),
        ],
    },
    Group {
        place: Place::Kinds(&[Kind::Namespace]),
        gate: Gate::MembersIf(compatibility::KUBERNETES, Feature::CompatibilityMode),
        keys: &[(compatibility::ANNOTATION, compatibility::validate)],
    },
    Group {
        place: Place::Kinds(&[Kind::Namespace]),
        gate: Gate::None,
        keys: &[
            (pod_security::DEFAULT_LEVEL, validate_security_level),
            (pod_security::host_users::FALLBACK, validate_bool),
        ],
    },
    Group {
        place: Place::Kinds(&[Kind::IngressClass]),
        gate: Gate::Members(Feature::IngressFilters),
        keys: &[
            (settings::TRUSTED_PROXIES, settings::validate_ranges),
            (settings::PROXY_PROTOCOL, settings::validate_ranges),
            (settings::ACCESS_LOG, validate_bool),
            (settings::UNDERSCORES_IN_HEADERS, validate_bool),
        ],
    },
    Group {
        // The custom objects are Gateways and routes.
        place: Place::Kinds(&[Kind::Ingress, Kind::Namespace, Kind::CustomObject]),
        gate: Gate::None,
        keys: &[(SHARE_HOSTS, ingress::validate_shared_namespaces)],
    },
];

/// Parses a value and returns its defect.
type Parser = fn(&str) -> Result<(), String>;

/// Annotations with the same place and feature.
struct Group {
    place: Place,
    gate: Gate,
    keys: &'static [(&'static str, Parser)],
}

/// The metadata in which an annotation has an effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// A pod or a pod template. The templates of Jobs and claims accept any value.
    Pod,
    /// Like [`Place::Pod`], but all templates need a valid value.
    PodBackup,
    /// A workload with rollouts, or a Deployment's ReplicaSet.
    Workload,
    /// A Service. Custom resources accept the key too, because a Gateway passes it on to its Service.
    Service,
    /// A CSIDriver.
    CsiDriver,
    /// The namespace that configures all nodes.
    Cluster,
    /// Any object. Only controllers write the key.
    Generated,
    /// These kinds, which may restrict the key to one object. On other kinds, [`super::wellknown`] handles the key.
    Kinds(&'static [Kind]),
}

/// The programs that need a feature to honour an annotation.
#[derive(Clone, Copy)]
enum Gate {
    None,
    Members(Feature),
    /// Only this value needs the feature.
    MembersIf(&'static str, Feature),
    /// The state machine reads this gate when it applies a command, so a released key must never gain or lose it.
    MembersAndAgent(Feature),
}

/// The owner of the metadata that is validated.
#[derive(Clone, Copy)]
pub(crate) enum Owner {
    Object(Kind),
    Template(Kind),
}

/// Returns the features that all members need for the annotations of an object and of its pod template.
pub fn member_features(object: &Object) -> impl Iterator<Item = Feature> {
    let own = object::try_kind(object).filter(|kind| *kind != Kind::Pod);
    let own = own.map(|kind| (kind, object::meta(object)));
    let pod = super::pod_metadata(object).map(|meta| (Kind::Pod, meta));
    let gates = own
        .into_iter()
        .chain(pod)
        .flat_map(|(kind, meta)| gates(kind, meta));
    gates.filter_map(|(gate, value)| match gate {
        Gate::None => None,
        Gate::Members(feature) | Gate::MembersAndAgent(feature) => Some(feature),
        Gate::MembersIf(gated, feature) => (value == gated).then_some(feature),
    })
}

/// Returns the features that an agent needs for the annotations of a pod.
pub fn agent_features(pod: &ObjectMeta) -> impl Iterator<Item = Feature> {
    gates(Kind::Pod, pod).filter_map(|(gate, _)| match gate {
        Gate::MembersAndAgent(feature) => Some(feature),
        Gate::None | Gate::Members(_) | Gate::MembersIf(..) => None,
    })
}

/// Returns the parser of a key that users can set on this kind.
pub(crate) fn parser(kind: Kind, key: &str) -> Option<Parser> {
    find(key).and_then(|(group, parse)| group.place.includes(kind).then_some(parse))
}

/// Validates the places and the values of Bulkhead's annotations in the metadata at `path`.
pub(crate) fn validate(errors: &mut Errors, path: &str, owner: Owner, meta: &ObjectMeta) {
    for (key, value) in &meta.annotations {
        if let Err(defect) = validate_entry(owner, meta, key, value) {
            errors.add(format!("{path}.annotations[{key}]"), defect);
        }
    }
}

/// Returns the keys of the selected places.
pub(super) fn keys(is_selected: fn(Place) -> bool) -> impl Iterator<Item = &'static str> {
    let groups = TABLE.iter().filter(move |group| is_selected(group.place));
    groups.flat_map(|group| group.keys).map(|(key, _)| *key)
}

impl Place {
    fn includes(self, kind: Kind) -> bool {
        match self {
            Place::Pod | Place::PodBackup => kind == Kind::Pod,
            Place::Workload => kind == Kind::ReplicaSet || kind.rolls_out(),
            Place::Service => kind == Kind::Service,
            Place::CsiDriver => kind == Kind::CsiDriver,
            Place::Cluster => kind == Kind::Namespace,
            Place::Generated => false,
            Place::Kinds(kinds) => kinds.contains(&kind),
        }
    }
}

fn find(key: &str) -> Option<(&'static Group, Parser)> {
    TABLE.iter().find_map(|group| {
        let (_, parse) = group.keys.iter().find(|(known, _)| *known == key)?;
        Some((group, *parse))
    })
}

fn gates(kind: Kind, meta: &ObjectMeta) -> impl Iterator<Item = (Gate, &str)> {
    meta.annotations.iter().filter_map(move |(key, value)| {
        let (group, _) = find(key)?;
        group.place.includes(kind).then_some((group.gate, value.as_str()))
    })
}

fn validate_entry(owner: Owner, meta: &ObjectMeta, key: &str, value: &str) -> Result<(), String> {
    use Owner::{Object, Template};

    let Some((group, parse)) = find(key) else {
        return reject_unknown(key);
    };
    match (group.place, owner) {
        (Place::Pod | Place::PodBackup, Object(kind)) if kind != Kind::Pod => {
            let advice = match kind.creates_pods() {
                true => format!("write it into {}.metadata.annotations", kind.template_path()),
                false => "remove it".to_owned(),
            };
            Err(format!("is a pod annotation and has no effect here: {advice}"))
        }
        (Place::Pod, Template(kind)) if kind != Kind::Pod => Ok(()),
        (Place::Pod | Place::PodBackup, _) | (Place::Generated, Object(_)) => parse(value),
        (Place::Workload, Object(kind)) if rollout::is_workload(kind, meta) => {
            rollout::validate_dependencies(kind, meta, key).and_then(|()| parse(value))
        }
        (Place::Workload, _) => Err(
            "has no effect here: write it into metadata.annotations of a Deployment, StatefulSet or DaemonSet"
                .to_owned(),
        ),
        (Place::Service | Place::Cluster | Place::Generated, Template(_)) => reject_unknown(key),
        (Place::Service, Object(kind)) if kind == Kind::Service || kind.is_custom() => parse(value),
        (Place::Service, _) => {
            Err("has no effect here: write it into a Service, a Gateway or a GatewayClass".to_owned())
        }
        (Place::CsiDriver, Object(Kind::CsiDriver)) => parse(value),
        (Place::CsiDriver, _) => Err("has no effect here: write it into a CSIDriver".to_owned()),
        (Place::Cluster, Object(Kind::Namespace)) if meta.name == encryption::NAMESPACE => parse(value),
        (Place::Cluster, _) => Err(format!(
            "is for the whole cluster: write it into the namespace {}",
            encryption::NAMESPACE
        )),
        // The annotations of an Ingress depend on its class: see `ingress::support`.
        (Place::Kinds(kinds), Object(kind)) if kind != Kind::Ingress && kinds.contains(&kind) => parse(value),
        (Place::Kinds(_), _) => Ok(()),
    }
}

fn reject_unknown(key: &str) -> Result<(), String> {
    if !key.starts_with(PREFIX) {
        return Ok(());
    }
    let known = keys(|place| place != Place::Generated).filter(|key| key.starts_with(PREFIX));
    let near = schema::did_you_mean(schema::closest_name(key, known).as_deref());
    Err(format!("unknown annotation{near}"))
}

#[cfg(test)]
mod tests;
