//! Finds the objects that a pod references.

use std::collections::BTreeSet;

use proto::v1::{
    Pod, PodSpec, ProjectedVolumeSource, ServiceAccountTokenProjection, env_from_source, env_var_source,
    volume, volume_projection,
};

use crate::Kind;
use crate::default::TOKEN_SECONDS;
use crate::pod_spec::seccomp::LearnedProfile;

/// A reference to a ConfigMap, Secret or ServiceAccount: its kind and NAMESPACE/NAME.
pub type ObjectRef = (Kind, String);

/// Returns the ConfigMaps and Secrets that a pod references, whether or not they exist. Includes the ServiceAccount if it
/// determines the pod's image pull Secrets.
pub fn referenced_objects(pod: &Pod) -> BTreeSet<ObjectRef> {
    let Some(spec) = &pod.spec else {
        return BTreeSet::new();
    };
    let mut names: BTreeSet<(Kind, &str)> = BTreeSet::new();
    let all = spec.init_containers.iter().chain(&spec.containers);
    for container in all.chain(&spec.ephemeral_containers) {
        let learned = LearnedProfile::for_container(spec, container);
        names.extend(learned.map(|profile| (Kind::ConfigMap, profile.config_map)));
        let values = container.env.iter().filter_map(|env| env.value_from.as_ref());
        for source in values.filter_map(|from| from.source.as_ref()) {
            names.extend(match source {
                env_var_source::Source::ConfigMapKeyRef(key) => Some((Kind::ConfigMap, &*key.name)),
                env_var_source::Source::SecretKeyRef(key) => Some((Kind::Secret, &*key.name)),
                env_var_source::Source::FieldRef(_)
                | env_var_source::Source::FileKeyRef(_)
                | env_var_source::Source::ResourceFieldRef(_) => None,
            });
        }
        for source in container.env_from.iter().filter_map(|from| from.source.as_ref()) {
            names.insert(match source {
                env_from_source::Source::ConfigMapRef(map) => (Kind::ConfigMap, &*map.name),
                env_from_source::Source::SecretRef(secret) => (Kind::Secret, &*secret.name),
            });
        }
    }
    for source in spec.volumes.iter().filter_map(|volume| volume.source.as_ref()) {
        match source {
            volume::Source::ConfigMap(map) => names.extend([(Kind::ConfigMap, &*map.name)]),
            volume::Source::Secret(secret) => names.extend([(Kind::Secret, &*secret.secret_name)]),
            volume::Source::Projected(volume) => names.extend(projected_references(volume)),
            // The agent requests the Secret of a CSI volume separately, when it calls the driver.
            volume::Source::Csi(_) => {}
            volume::Source::EmptyDir(_)
            | volume::Source::HostPath(_)
            | volume::Source::Image(_)
            | volume::Source::Nfs(_)
            | volume::Source::DownwardApi(_)
            | volume::Source::PersistentVolumeClaim(_)
            | volume::Source::Ephemeral(_) => {}
        }
    }
    let pull_secrets = spec.image_pull_secrets.iter();
    names.extend(pull_secrets.map(|secret| (Kind::Secret, &*secret.name)));
    if spec.image_pull_secrets.is_empty() {
        names.insert((Kind::ServiceAccount, &*spec.service_account_name));
    }
    let namespace = pod.metadata.as_ref().map_or("", |meta| &*meta.namespace);
    names
        .into_iter()
        .map(|(kind, name)| (kind, format!("{namespace}/{name}")))
        .collect()
}

fn projected_references(volume: &ProjectedVolumeSource) -> impl Iterator<Item = (Kind, &str)> {
    let sources = volume.sources.iter().filter_map(|one| one.source.as_ref());
    sources.filter_map(|source| match source {
        volume_projection::Source::Secret(secret) => Some((Kind::Secret, &*secret.name)),
        volume_projection::Source::ConfigMap(map) => Some((Kind::ConfigMap, &*map.name)),
        volume_projection::Source::DownwardApi(_) | volume_projection::Source::ServiceAccountToken(_) => None,
    })
}

/// Returns the ServiceAccount tokens in a pod's projected volumes.
pub(crate) fn tokens(pod: &PodSpec) -> impl Iterator<Item = &ServiceAccountTokenProjection> {
    let volumes = pod.volumes.iter().filter_map(|volume| match &volume.source {
        Some(volume::Source::Projected(volume)) => Some(&volume.sources),
        _ => None,
    });
    volumes.flatten().filter_map(|one| match &one.source {
        Some(volume_projection::Source::ServiceAccountToken(token)) => Some(token),
        _ => None,
    })
}

/// Returns the shortest lifetime of the pod's projected tokens, or `None` if it has none.
pub fn shortest_token_lifetime(pod: &PodSpec) -> Option<u32> {
    let shortest = tokens(pod)
        .map(|token| token.expiration_seconds.unwrap_or(TOKEN_SECONDS))
        .min();
    shortest.and_then(|seconds| u32::try_from(seconds).ok())
}
