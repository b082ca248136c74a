//! Chooses a container's seccomp filter, and the system calls that its monitor counts.

use std::collections::BTreeSet;
use std::path::Path;

use model::Kind;
use model::annotations::isolation::{self, SECCOMP_LISTENER};
use model::pod_spec::seccomp::{LearnedProfile, Mode, parse_syscalls};
use oci_spec::runtime::Capability;
use proto::v1::{Container, Pod, PodSpec};
use runtime::seccomp::{Reporting, Unlisted, restricted_profile};

use super::security::{self, SeccompFilter, SecurityError};
use crate::configs::Configs;

/// The reason why a learned profile cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LearnedProfileError {
    #[error("configmap \"{config_map}\" not found")]
    NotFound { config_map: String },
    #[error(
        "ConfigMap {config_map} has no system calls for this container: add the key `{container}`, or run `ctl seccomp learn` again"
    )]
    NoKey { config_map: String, container: String },
    #[error("ConfigMap {config_map}, key `{container}`: {reason}")]
    Invalid {
        config_map: String,
        container: String,
        reason: String,
    },
    #[error("audit mode needs the seccomp listener: remove the annotation {SECCOMP_LISTENER}")]
    NoListener,
}

/// Returns a container's filter and the calls that it reports. `directory` contains the node's Localhost profiles.
pub(crate) fn choose(
    pod: &Pod,
    spec: &PodSpec,
    container: &Container,
    configs: &Configs,
    directory: &Path,
) -> Result<(SeccompFilter, Option<Reporting>), SecurityError> {
    let meta = pod.metadata.as_ref();
    let capabilities = security::capabilities(container)?;
    let is_listener_reserved = meta.is_some_and(|meta| isolation::containers_own_listener(&meta.annotations));
    // Nested container runtimes need CAP_SYS_ADMIN, and may install listeners for their own containers.
    let may_need_listener = is_listener_reserved || capabilities.contains(&Capability::SysAdmin);
    let denied = (!may_need_listener).then_some(Reporting::Denied);
    let Some(learned) = LearnedProfile::for_container(spec, container) else {
        let filter = security::seccomp(spec, container, directory)?;
        let reporting = denied.filter(|_| filter != SeccompFilter::None);
        return Ok((filter, reporting));
    };
    let namespace = meta.map_or("", |meta| meta.namespace.as_str());
    let listed = read_list(configs, namespace, learned.config_map, &container.name)?;
    let is_ephemeral = spec
        .ephemeral_containers
        .iter()
        .any(|one| one.name == container.name);
    let (listed, unlisted, reporting) = match (learned.mode, listed) {
        // A debug container inherits the pod's profile, which was learned from other programs.
        (_, None) if is_ephemeral => return Ok((SeccompFilter::Default, denied)),
        (Mode::Audit, _) if is_listener_reserved => return Err(LearnedProfileError::NoListener.into()),
        (Mode::Audit, listed) => (
            listed.unwrap_or_default(),
            Unlisted::Log,
            Some(Reporting::DeniedAndLogged),
        ),
        (Mode::Enforce, Some(listed)) => (listed, Unlisted::Deny, denied),
        (Mode::Enforce, None) => {
            return Err(SecurityError::from(LearnedProfileError::NoKey {
                config_map: learned.config_map.to_owned(),
                container: container.name.clone(),
            }));
        }
    };
    let profile = restricted_profile(&capabilities, &listed, unlisted);
    Ok((SeccompFilter::Localhost(profile), reporting))
}

/// Returns a container's system calls, or `None` if the ConfigMap has no key for the container.
fn read_list(
    configs: &Configs,
    namespace: &str,
    config_map: &str,
    container: &str,
) -> Result<Option<BTreeSet<String>>, LearnedProfileError> {
    let content = configs.content(Kind::ConfigMap, &format!("{namespace}/{config_map}"));
    let content = content.ok_or_else(|| LearnedProfileError::NotFound {
        config_map: config_map.to_owned(),
    })?;
    let parsed = content
        .get(container)
        .map(|text| parse_syscalls(&String::from_utf8_lossy(text)));
    parsed.transpose().map_err(|reason| LearnedProfileError::Invalid {
        config_map: config_map.to_owned(),
        container: container.to_owned(),
        reason: reason.into(),
    })
}
