//! SELinux labels of a pod's processes and files.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;

use agent_devices::PLUGIN_DIR;
use agent_plugin::KubeletDir;
use proto::v1::volume::Source;
use proto::v1::{Container, PodSpec, SeLinuxOptions, Volume};

use super::security::{SecurityError, is_privileged};

/// This file exists while SELinux is enabled.
const ENFORCE: &str = "/sys/fs/selinux/enforce";
/// Writing a context to this file fails if the policy does not know it (security_check_context(3)).
const CONTEXT: &str = "/sys/fs/selinux/context";
/// Takes two contexts and a class, and returns the permissions that the policy allows (security_compute_av(3)).
const ACCESS: &str = "/sys/fs/selinux/access";
/// The maximum size of that response, which has six numbers.
const ACCESS_BYTES_MAX: u64 = 128;

/// Labels of a container's process and of its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Labels {
    pub(crate) process: String,
    pub(crate) files: String,
}

/// Whether the kernel has SELinux on.
pub(crate) fn is_enabled() -> bool {
    Path::new(ENFORCE).exists()
}

/// Returns a container's labels after validating them against this node's policy. Returns `None` if SELinux is off.
pub(crate) fn labels(
    spec: &PodSpec,
    container: &Container,
    categories: Option<(u16, u16)>,
) -> Result<Option<Labels>, SecurityError> {
    if !is_enabled() {
        return Ok(None);
    }
    // Another policy than deploy/selinux may lack the type.
    let plugin_labels = plugin_type(spec, container)
        .map(|kind| build_labels_with_type(spec, Some(container), categories, kind))
        .filter(|labels| validate_label(&labels.process).is_ok());
    let labels = plugin_labels.unwrap_or_else(|| build_labels(spec, Some(container), categories));
    for label in [&labels.process, &labels.files] {
        validate_label(label)?;
    }
    if requested_options(spec, Some(container)).is_some()
        && matches!(may_transition_to(&labels.process), Ok(false))
    {
        return Err(SecurityError::Domain {
            label: labels.process,
        });
    }
    Ok(Some(labels))
}

/// Returns the label that a container requests on a node without SELinux. The container runs without it, as in Kubernetes, and
/// its pod reports `Isolated=False`.
pub(crate) fn unenforced_label(spec: &PodSpec, container: &Container) -> Option<String> {
    // Many charts write `seLinuxOptions: {}`, which requests nothing.
    let is_requested =
        requested_options(spec, Some(container)).is_some_and(|options| *options != SeLinuxOptions::default());
    (is_requested && !is_enabled()).then(|| build_labels(spec, Some(container), None).process)
}

/// The label of the files that the pod's containers share: volumes, /etc/hosts. None where SELinux is off.
pub(crate) fn shared_files_label(
    spec: &PodSpec,
    categories: Option<(u16, u16)>,
) -> Result<Option<String>, SecurityError> {
    if !is_enabled() {
        return Ok(None);
    }
    let label = choose_shared_label(spec, categories);
    validate_label(&label)?;
    Ok(Some(label))
}

/// Whether the container mounts the directory in which device plugins register.
pub(super) fn is_device_plugin(spec: &PodSpec, container: &Container) -> bool {
    let is_plugin_dir = |path: &str| Path::new(path) == Path::new(KubeletDir::STANDARD).join(PLUGIN_DIR);
    spec.volumes.iter().any(|volume| {
        matches!(&volume.source, Some(Source::HostPath(host)) if is_plugin_dir(&host.path))
            && mounts(container, volume)
    })
}

/// Returns the default type of a container that needs a socket that `container_t` cannot reach. This grants the pod's author nothing:
/// the only Pod Security level that admits a hostPath or a privileged container also admits `spc_t`.
fn plugin_type(spec: &PodSpec, container: &Container) -> Option<&'static str> {
    let is_shared_with_driver = |volume: &Volume| {
        matches!(volume.source, Some(Source::HostPath(_) | Source::EmptyDir(_)))
            && mounts(container, volume)
            && spec
                .containers
                .iter()
                .any(|other| is_privileged(other) && mounts(other, volume))
    };
    if is_device_plugin(spec, container) {
        Some("container_device_plugin_t")
    } else {
        (spec.volumes.iter().any(is_shared_with_driver) && is_csi_driver(spec))
            .then_some("container_sidecar_t")
    }
}

/// Whether a pod registers a node plugin, or has the flag that all sidecars of kubernetes-csi share. Other pods keep `container_t`, to
/// which local policy modules refer.
fn is_csi_driver(spec: &PodSpec) -> bool {
    let registry = Path::new(KubeletDir::STANDARD).join("plugins_registry");
    let is_registry = |volume: &Volume| matches!(&volume.source, Some(Source::HostPath(host)) if Path::new(&host.path) == registry);
    let mut arguments = spec
        .containers
        .iter()
        .flat_map(|it| it.command.iter().chain(&it.args));
    spec.volumes.iter().any(is_registry) || arguments.any(|argument| argument.contains("-csi-address"))
}

fn mounts(container: &Container, volume: &Volume) -> bool {
    container
        .volume_mounts
        .iter()
        .any(|mount| mount.name == volume.name)
}

/// Returns the containers' label if they all have the same one, and the pod's label otherwise. Privileged containers are ignored,
/// because no label restricts them.
fn choose_shared_label(spec: &PodSpec, categories: Option<(u16, u16)>) -> String {
    let mut own = spec
        .containers
        .iter()
        .chain(&spec.init_containers)
        .filter(|container| !is_privileged(container))
        .map(|container| build_labels(spec, Some(container), categories).files);
    let first = own.next();
    match first {
        Some(first) if own.all(|label| label == first) => first,
        _ => build_labels(spec, None, categories).files,
    }
}

fn validate_label(label: &str) -> Result<(), SecurityError> {
    let written = OpenOptions::new()
        .write(true) // no O_CREAT, which needs a separate permission
        .open(CONTEXT)
        .and_then(|mut file| file.write_all(label.as_bytes()));
    match written {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Err(SecurityError::Label {
            label: label.to_owned(),
        }),
        // If the check is not permitted, the kernel rejects an invalid label when it is used.
        _ => Ok(()),
    }
}

/// Whether the policy allows starting a process with this label. A failed exec would not reveal the cause.
fn may_transition_to(label: &str) -> io::Result<bool> {
    let number = |path: &str| -> io::Result<u32> {
        let text = fs::read_to_string(path)?;
        text.trim().parse().map_err(|_| io::ErrorKind::InvalidData.into())
    };
    if number(ENFORCE)? == 0 {
        return Ok(true);
    }
    let own = fs::read_to_string("/proc/self/attr/current")?;
    let class = number("/sys/fs/selinux/class/process/index")?;
    let transition = number("/sys/fs/selinux/class/process/perms/transition")?;
    let mut file = OpenOptions::new().read(true).write(true).open(ACCESS)?;
    file.write_all(format!("{} {label} {class}", own.trim_end_matches('\0')).as_bytes())?;
    let mut answer = String::new();
    file.take(ACCESS_BYTES_MAX).read_to_string(&mut answer)?;
    parse_access_decision(&answer, transition).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Parses the kernel's response `ALLOWED DECIDED AUDITALLOW AUDITDENY SEQNO FLAGS` and returns whether it grants `permission`, which counts
/// from 1 (Linux, security/selinux/selinuxfs.c, sel_write_access). Flag 1 means that the source domain is permissive, which also counts as
/// granted.
fn parse_access_decision(answer: &str, permission: u32) -> Option<bool> {
    let words: Vec<&str> = answer.trim_end_matches('\0').split_whitespace().collect();
    let allowed = u32::from_str_radix(words.first()?, 16).ok()?;
    let flags = u32::from_str_radix(words.get(5)?, 16).ok()?;
    let bit = 1u32.checked_shl(permission.checked_sub(1)?)?;
    Some(allowed & bit != 0 || flags & 1 != 0)
}

/// The manifest's options. A container's options replace the pod's as a whole.
fn requested_options<'a>(spec: &'a PodSpec, container: Option<&'a Container>) -> Option<&'a SeLinuxOptions> {
    let of_pod = spec
        .security_context
        .as_ref()
        .and_then(|context| context.se_linux_options.as_ref());
    let of_container = container
        .and_then(|container| container.security_context.as_ref())
        .and_then(|context| context.se_linux_options.as_ref());
    of_container.or(of_pod)
}

/// Builds the labels. The default is `container_t` with the pod's own pair of categories.
fn build_labels(spec: &PodSpec, container: Option<&Container>, categories: Option<(u16, u16)>) -> Labels {
    build_labels_with_type(spec, container, categories, "container_t")
}

/// `default_type` applies unless the container is privileged or requests a type.
fn build_labels_with_type(
    spec: &PodSpec,
    container: Option<&Container>,
    categories: Option<(u16, u16)>,
    default_type: &str,
) -> Labels {
    let given = requested_options(spec, container);
    let or = |field: fn(&SeLinuxOptions) -> &String, default: &str| {
        let text = given.map(field).filter(|text| !text.is_empty());
        text.cloned().unwrap_or_else(|| default.to_owned())
    };
    let privileged = container.is_some_and(is_privileged);
    let level = match categories {
        Some((low, high)) if !privileged => format!("s0:c{low},c{high}"),
        _ => "s0".to_owned(),
    };
    let level = or(|options| &options.level, &level);
    let user = or(|options| &options.user, "system_u");
    let role = or(|options| &options.role, "system_r");
    let kind = or(
        |options| &options.r#type,
        if privileged { "spc_t" } else { default_type },
    );
    Labels {
        process: format!("{user}:{role}:{kind}:{level}"),
        files: format!("system_u:object_r:container_file_t:{level}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{HostPathVolumeSource, PodSecurityContext, SecurityContext, VolumeMount};

    fn container_with_context(context: SecurityContext) -> Container {
        Container {
            security_context: Some(context),
            ..Container::default()
        }
    }

    fn options_with_level(level: &str) -> Option<SeLinuxOptions> {
        Some(SeLinuxOptions {
            level: level.to_owned(),
            ..SeLinuxOptions::default()
        })
    }

    fn container_with_level(level: &str) -> Container {
        container_with_context(SecurityContext {
            se_linux_options: options_with_level(level),
            ..SecurityContext::default()
        })
    }

    fn privileged() -> Container {
        container_with_context(SecurityContext {
            privileged: Some(true),
            ..SecurityContext::default()
        })
    }

    #[test]
    fn labels_carry_the_pods_own_categories() {
        let labels = build_labels(&PodSpec::default(), None, Some((5, 900)));
        assert_eq!(labels.process, "system_u:system_r:container_t:s0:c5,c900");
        assert_eq!(labels.files, "system_u:object_r:container_file_t:s0:c5,c900");
        let labels = build_labels(&PodSpec::default(), Some(&privileged()), Some((5, 900)));
        assert_eq!(labels.process, "system_u:system_r:spc_t:s0");
    }

    #[test]
    fn shared_files_have_the_level_that_all_containers_have() {
        let pod = |level: Option<&str>, containers: Vec<Container>| {
            let spec = PodSpec {
                security_context: Some(PodSecurityContext {
                    se_linux_options: level.and_then(options_with_level),
                    ..PodSecurityContext::default()
                }),
                containers,
                ..PodSpec::default()
            };
            let label = choose_shared_label(&spec, Some((5, 900)));
            let level = label.strip_prefix("system_u:object_r:container_file_t:");
            level.unwrap().to_owned()
        };
        assert_eq!(pod(None, vec![Container::default()]), "s0:c5,c900");
        assert_eq!(pod(Some("s0:c1,c2"), vec![Container::default()]), "s0:c1,c2");
        assert_eq!(
            pod(
                None,
                vec![container_with_level("s0:c1,c2"), container_with_level("s0:c1,c2")]
            ),
            "s0:c1,c2"
        );
        assert_eq!(
            pod(None, vec![container_with_level("s0:c1,c2"), Container::default()]),
            "s0:c5,c900"
        );
        assert_eq!(pod(None, vec![Container::default(), privileged()]), "s0:c5,c900");
        assert_eq!(pod(None, vec![privileged()]), "s0:c5,c900");
    }

    #[test]
    fn only_sidecars_and_device_plugins_get_a_plugin_type() {
        let mounting = |container| Container {
            volume_mounts: vec![VolumeMount::default()],
            ..container
        };
        let type_beside = |other, source| {
            let spec = PodSpec {
                containers: vec![mounting(Container::default()), Container::default(), other],
                volumes: vec![Volume {
                    name: String::new(),
                    source: Some(source),
                }],
                ..PodSpec::default()
            };
            assert_eq!(plugin_type(&spec, &spec.containers[1]), None);
            plugin_type(&spec, &spec.containers[0])
        };
        let kubelet = |path: &str| {
            Source::HostPath(HostPathVolumeSource {
                path: format!("/var/lib/kubelet/{path}"),
                ..Default::default()
            })
        };
        let driver = || Container {
            args: vec!["--csi-address=/csi/csi.sock".to_owned()],
            ..mounting(privileged())
        };
        let sidecar = Some("container_sidecar_t");
        assert_eq!(
            type_beside(mounting(privileged()), kubelet("plugins_registry/")),
            sidecar
        );
        assert_eq!(
            type_beside(mounting(privileged()), Source::EmptyDir(Default::default())),
            None
        );
        assert_eq!(type_beside(driver(), kubelet("plugins/disk")), sidecar);
        assert_eq!(
            type_beside(driver(), Source::EmptyDir(Default::default())),
            sidecar
        );
        assert_eq!(type_beside(driver(), Source::Projected(Default::default())), None);
        assert_eq!(type_beside(privileged(), kubelet("plugins_registry")), None);
        assert_eq!(
            type_beside(mounting(Container::default()), kubelet("plugins_registry")),
            None
        );
        assert_eq!(
            type_beside(Container::default(), kubelet("device-plugins/")),
            Some("container_device_plugin_t")
        );
    }

    #[test]
    fn access_decision_is_parsed() {
        assert_eq!(parse_access_decision("2 ffffffff 0 ffffffff 1 0", 2), Some(true));
        assert_eq!(
            parse_access_decision("2 ffffffff 0 ffffffff 1 0\0", 1),
            Some(false)
        );
        assert_eq!(parse_access_decision("0 ffffffff 0 ffffffff 1 1", 32), Some(true));
        assert_eq!(parse_access_decision("nothing", 1), None);
        assert_eq!(parse_access_decision("2 ffffffff 0 ffffffff 1 0", 0), None);
    }

    #[test]
    fn unknown_label_is_rejected_with_selinux_and_unenforced_without() {
        let (spec, container) = (PodSpec::default(), container_with_level("no level"));
        let label = "system_u:system_r:container_t:no level";
        let given = labels(&spec, &container, None);
        if is_enabled() {
            assert!(
                given
                    .unwrap_err()
                    .to_string()
                    .contains(&format!("does not know `{label}`"))
            );
        } else {
            assert_eq!(given.unwrap(), None);
            assert_eq!(unenforced_label(&spec, &container).as_deref(), Some(label));
        }
    }
}
