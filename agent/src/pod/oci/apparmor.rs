//! Chooses a container's AppArmor profile.

use std::path::Path;

use model::annotations::wellknown::APP_ARMOR_PREFIX;
use oci_spec::runtime::{Capability, LinuxSeccompAction, Spec};
use proto::v1::{Container, Pod, PodSpec, volume};
use rpc::v1::IsolationRow;
use runtime::apparmor::Label;

use super::sandbox_spec;
use super::security::{self, SeccompFilter, SecurityError};
use crate::apparmor::{self, DEFAULT_PROFILE, ProfileError, SHARED_PID_PROFILE};

/// The OCI annotations that store the reasons of [`Choice::Exempt`] and [`Choice::Missing`] for later agents.
const EXEMPT_ANNOTATION: &str = "io.bulkhead.apparmor-exempt";
const MISSING_ANNOTATION: &str = "io.bulkhead.apparmor-missing";

/// The facts that determine a container's profile.
pub(super) struct ProfileInputs<'a> {
    pub(super) pod: &'a Pod,
    pub(super) spec: &'a PodSpec,
    pub(super) container: &'a Container,
    pub(super) seccomp: &'a SeccompFilter,
    /// The label of the process whose PID namespace an ephemeral container joins.
    pub(super) target: Option<Label>,
    pub(super) default_profile: &'a Result<(), ProfileError>,
}

/// The AppArmor confinement of one run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Profile(String),
    /// The manifest requests no confinement, or the kernel has no AppArmor.
    Unconfined,
    /// The default profile does not apply, for this reason.
    Exempt(String),
    /// The default profile is expected, but does not apply for this reason. The pod gets `Isolated=False`.
    Missing(String),
}

#[derive(Clone, Copy)]
enum Request<'a> {
    Unset,
    RuntimeDefault,
    Localhost(&'a str),
    Unconfined,
}

impl ProfileInputs<'_> {
    /// Follows containerd's `generateApparmorSpecOpts`, except for [`Self::exemption`], and except that a container also starts if the
    /// default profile is unavailable.
    pub(super) fn choose(&self) -> Result<Choice, SecurityError> {
        let request = self.request();
        let is_disabled = *self.default_profile == Err(ProfileError::Disabled);
        let exemption = match request {
            Request::Localhost(_) if is_disabled => return Err(SecurityError::NoAppArmor),
            Request::Localhost(name) => return localhost(name),
            Request::Unconfined => return Ok(Choice::Unconfined),
            _ if is_disabled => return Ok(Choice::Unconfined),
            _ if security::is_privileged(self.container) => {
                return Ok(Choice::Exempt("privileged".to_owned()));
            }
            Request::RuntimeDefault | Request::Unset => self.exemption()?,
        };
        Ok(match (exemption, self.default_profile, request) {
            (Some(reason), _, Request::RuntimeDefault) => Choice::Missing(format!(
                "{reason}; to enforce the profile, select it with the type Localhost"
            )),
            (Some(reason), ..) => Choice::Exempt(reason.to_owned()),
            (None, Ok(()), _) if self.may_see_other_profiles() => {
                Choice::Profile(SHARED_PID_PROFILE.to_owned())
            }
            (None, Ok(()), _) => Choice::Profile(DEFAULT_PROFILE.to_owned()),
            // Such a host does not use AppArmor, although its kernel has it. The node reports that once for all pods.
            (None, Err(error @ (ProfileError::NoParser | ProfileError::NoAccess { .. })), Request::Unset) => {
                Choice::Exempt(error.to_string())
            }
            (None, Err(error), _) => Choice::Missing(error.to_string()),
        })
    }

    /// The container's field overrides the annotation, which overrides the pod's field (Kubernetes, pkg/security/apparmor, `GetProfile`).
    fn request(&self) -> Request<'_> {
        let own = self
            .container
            .security_context
            .as_ref()
            .and_then(|it| it.app_armor_profile.as_ref());
        let shared = self
            .spec
            .security_context
            .as_ref()
            .and_then(|it| it.app_armor_profile.as_ref());
        let key = format!("{APP_ARMOR_PREFIX}{}", self.container.name);
        let annotation = self
            .pod
            .metadata
            .as_ref()
            .and_then(|meta| meta.annotations.get(&key));
        match (
            annotation.filter(|_| own.is_none()).map(String::as_str),
            own.or(shared),
        ) {
            (Some("unconfined"), _) => Request::Unconfined,
            (Some("runtime/default"), _) => Request::RuntimeDefault,
            (_, None) => Request::Unset,
            (_, Some(profile)) => match profile.r#type.as_str() {
                "Localhost" => Request::Localhost(&profile.localhost_profile),
                "Unconfined" => Request::Unconfined,
                _ => Request::RuntimeDefault,
            },
        }
    }

    /// Returns the setting that grants an operation which the default profile denies. Such a container works on a node without
    /// AppArmor and under older agents, so it gets the profile only as a Localhost profile.
    ///
    /// A pod at the Pod Security level `baseline` must not be able to exempt itself. Each setting therefore violates that level, or
    /// depends on the node's administrator.
    fn exemption(&self) -> Result<Option<&'static str>, SecurityError> {
        let capabilities = security::capabilities(self.container)?;
        let settings = [
            (capabilities.contains(&Capability::SysAdmin), "SYS_ADMIN"),
            // A process can mount without capabilities in a user namespace that it creates.
            (allows_mount(self.seccomp), "seccomp allows mount"),
            (self.spec.host_pid, "hostPID"),
            (
                self.may_see_other_profiles() && capabilities.contains(&Capability::SysPtrace),
                "SYS_PTRACE in a shared PID namespace",
            ),
            (
                self.target.as_ref().is_some_and(Label::is_unconfined),
                "its target is unconfined",
            ),
            (self.mounts_kernel_files(), "hostPath at /proc or /sys"),
        ];
        Ok(settings
            .into_iter()
            .find_map(|(is_set, name)| is_set.then_some(name)))
    }

    /// The spec does not reveal the profile of another container, which is unconfined if an older agent has started it.
    fn may_see_other_profiles(&self) -> bool {
        sandbox_spec::shares_process_namespace(self.spec)
            || self
                .target
                .as_ref()
                .is_some_and(|label| !label.enforces(DEFAULT_PROFILE))
    }

    /// The source must be a kernel file system too, because a tenant can mount the directory of a claim at any path.
    fn mounts_kernel_files(&self) -> bool {
        let is_kernel_path = |path: &str| {
            let path = Path::new("/").join(path);
            path.starts_with("/proc") || path.starts_with("/sys")
        };
        self.spec.volumes.iter().any(|volume| {
            let mut mounts = self.container.volume_mounts.iter();
            matches!(&volume.source, Some(volume::Source::HostPath(host)) if is_kernel_path(&host.path))
                && mounts.any(|mount| mount.name == volume.name && is_kernel_path(&mount.mount_path))
        })
    }
}

impl Choice {
    /// Records the choice in the OCI configuration. Exec processes, probes and hooks inherit the profile from there.
    pub(super) fn apply(self, config: &mut Spec) {
        let (key, reason) = match self {
            Self::Profile(name) => {
                config
                    .process_mut()
                    .get_or_insert_default()
                    .set_apparmor_profile(Some(name));
                return;
            }
            Self::Unconfined => return,
            Self::Exempt(reason) => (EXEMPT_ANNOTATION, reason),
            Self::Missing(reason) => (MISSING_ANNOTATION, reason),
        };
        config
            .annotations_mut()
            .get_or_insert_default()
            .insert(key.to_owned(), reason);
    }
}

/// Adds the reason why a container has no profile to its row.
pub(crate) fn explain_row(rows: &mut [IsolationRow], config: &Spec) {
    let Some(row) = rows.iter_mut().find(|row| row.layer == "apparmor") else {
        return;
    };
    let annotation = |key| config.annotations().as_ref()?.get(key).cloned();
    let missing = annotation(MISSING_ANNOTATION);
    if missing.is_some() {
        DEFAULT_PROFILE.clone_into(&mut row.expected);
        row.isolated = false;
    }
    let disabled = (!runtime::apparmor::is_enabled()).then(|| ProfileError::Disabled.to_string());
    if let Some(reason) = missing.or(annotation(EXEMPT_ANNOTATION)).or(disabled) {
        row.observed = format!("{} ({reason})", row.observed);
    }
}

/// Makes a container wait for its profile instead of failing. The runtime rejects the names that cannot be checked here.
fn localhost(name: &str) -> Result<Choice, SecurityError> {
    // Pod Security allows every Localhost profile, so this name must not pass as confinement.
    if name.trim() == runtime::apparmor::UNCONFINED {
        return Ok(Choice::Missing("localhostProfile names no profile".to_owned()));
    }
    // The kernel's list has no stacks, and writes namespaces differently.
    let is_plain = !name.contains([':', '&']);
    let name = name.to_owned();
    if is_plain && matches!(apparmor::are_loaded(&[&name]), Ok(false)) {
        return Err(SecurityError::AppArmorProfileNotLoaded { name });
    }
    Ok(Choice::Profile(name))
}

/// Whether a filter may allow mount(2) to a container without `SYS_ADMIN`.
fn allows_mount(filter: &SeccompFilter) -> bool {
    let allows = |action| {
        matches!(
            action,
            LinuxSeccompAction::ScmpActAllow | LinuxSeccompAction::ScmpActLog
        )
    };
    match filter {
        SeccompFilter::None => true,
        SeccompFilter::Default => false,
        SeccompFilter::Localhost(profile) => {
            let rules = profile.syscalls().iter().flatten();
            let rules = rules.filter(|rule| rule.names().iter().any(|name| name == "mount"));
            rules
                .map(|rule| allows(rule.action()))
                .max()
                .unwrap_or(allows(profile.default_action()))
        }
    }
}

#[cfg(test)]
mod tests;
