//! Builds the runtime's specification for one run of a container.

mod devices;
mod file_system;
mod node_facts;

use std::collections::HashMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, LinuxNamespaceType, Root, Spec, User};
use proto::v1::{Container, Pod, PodSpec};
use runtime::apparmor::Label;
use runtime::seccomp::Reporting;
use runtime::spec::{
    ContainerSpec, LogSpec, NESTING_ANNOTATION, OOM_GROUP_ANNOTATION, Rootfs, SECCOMP_REPORTING_ANNOTATION,
    WRITABLE_ANNOTATION,
};
use runtime::{capability, defaults, signal};

pub(crate) use self::devices::allocated_devices;
use self::file_system::{create_overlay_dirs, create_working_dir, merge_mounts, shared_files};
use self::node_facts::{memory_bytes, node_devices, own_oom_score_adj, own_open_files_limit};
use super::apparmor::ProfileInputs;
use super::env::{self, EnvError, EnvSources};
use super::env_files::EnvFiles;
use super::hostname_dns::PodHostname;
use super::resources::{self, ResourceError};
use super::rlimits;
use super::sandbox_spec;
use super::seccomp;
use super::security::{self, Ids, SeccompFilter, SecurityError};
use super::selinux::{self, Labels};
use super::service_links::ServiceLinks;
use super::sub_paths;
use crate::apparmor::ProfileError;
use crate::configs::Configs;
use crate::items::ClusterItems;
use crate::ledger::Slot;
use crate::node_status::ResourceAmounts;
use crate::pod::files::{self, FileError, Owner, Paths};
use crate::pod::lifecycle::fence;
use crate::pod::state::record;
use crate::pod::volume::{PodVolumes, VolumeError};
use crate::settings::Settings;
use agent_image::Image;

/// The size at which a container's log is rotated. It is Kubernetes' default.
const LOG_BYTES_MAX: u64 = 10 << 20;
/// The number of log files kept per run, including the current one.
const LOG_FILES_MAX: u32 = 5;
/// The stop signal, unless the image sets one.
const SIGTERM: i32 = libc::SIGTERM;

/// The reason why a container cannot be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BuildError {
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Resources(#[from] ResourceError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Device(#[from] agent_devices::DeviceError),
    #[error("failed to write the container's specification")]
    Json(#[from] serde_json::Error),
}

impl BuildError {
    /// Kubernetes' waiting reason for this error.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Env(_) | Self::Security(_) | Self::Volume(_) => "CreateContainerConfigError",
            Self::Resources(_) | Self::File(_) | Self::Device(_) | Self::Json(_) => "CreateContainerError",
        }
    }
}

/// The inputs of a run.
pub(crate) struct RunBuilder<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) node_name: &'a str,
    /// The cluster's DNS domain.
    pub(crate) domain: &'a str,
    pub(crate) uid: &'a str,
    pub(crate) pod: &'a Pod,
    pub(crate) container: &'a Container,
    pub(crate) configs: &'a Configs,
    pub(crate) services: &'a ClusterItems,
    pub(crate) image: &'a Image,
    /// The image's layers, or their copies that are owned by the pod's ids.
    pub(crate) lowers: Vec<PathBuf>,
    pub(crate) slot: Slot,
    pub(crate) number: u32,
    pub(crate) paths: &'a Paths,
    /// The first process of the container whose PID namespace this one joins.
    pub(crate) target: Option<i32>,
    /// Whether the node has the default AppArmor profile.
    pub(crate) default_profile: Result<(), ProfileError>,
    pub(crate) devices: agent_devices::Allocation,
}

/// A run ready to be started.
pub(crate) struct BuiltRun {
    pub(crate) spec: ContainerSpec,
    /// Descriptors that must stay open until the run has started.
    pub(crate) open_fds: Vec<OwnedFd>,
    pub(crate) stop_signal: i32,
    /// Keys of ConfigMaps and Secrets that are not valid variable names.
    pub(crate) skipped_env_keys: Vec<String>,
    /// The number of Services for which it has no variables.
    pub(crate) omitted_services: usize,
}

impl BuiltRun {
    /// Stores the specification for later agents. This must happen before the run starts.
    pub(crate) fn store_spec(&self, paths: &Paths) -> Result<ContainerSpec, BuildError> {
        let (kept, path) = (without_args_and_env(&self.spec), paths.spec(&self.spec.id));
        fs::write(&path, serde_json::to_vec(&kept)?).map_err(files::file_error("write", &path))?;
        Ok(kept)
    }
}

/// The owner of a pod's files.
pub(crate) fn owner(spec: &PodSpec, slot: &Slot) -> Result<Owner, SecurityError> {
    let users = slot.ids.filter(|_| sandbox_spec::has_user_namespace(spec));
    Ok(Owner {
        root: users.map_or(0, |range| range.start),
        label: selinux::shared_files_label(spec, slot.categories)?,
    })
}

/// The directory of a container's logs.
pub(crate) fn log_dir(settings: &Settings, pod: &Pod, uid: &str, container: &str) -> PathBuf {
    let meta = pod.metadata.clone().unwrap_or_default();
    settings
        .pod_log_dir(&meta.namespace, &meta.name, uid)
        .join(container)
}

impl RunBuilder<'_> {
    /// Creates the run's directories and files, and builds its specification.
    pub(crate) fn build(self) -> Result<BuiltRun, BuildError> {
        let default = PodSpec::default();
        let pod_spec = self.pod.spec.as_ref().unwrap_or(&default);
        let id = record::run_id(&self.container.name, self.number);
        let owner = owner(pod_spec, &self.slot)?;
        let labels = selinux::labels(pod_spec, self.container, self.slot.categories)?;
        // The owner of the files that belong only to this run.
        let own = Owner {
            label: labels.as_ref().map(|labels| labels.files.clone()),
            ..owner.clone()
        };
        let host_ip = self.settings.node_address.to_string();
        let pod_ip = match self.slot.address.filter(|_| !pod_spec.host_network) {
            Some(address) => address.to_string(),
            None => host_ip.clone(),
        };
        let mut links = ServiceLinks::new(self.pod, self.services);
        // A device plugin's variables behave like those of Services: `$(NAME)` references them, and `env` and `envFrom` override them
        // (Kubernetes, pkg/kubelet/kubelet_pods.go, GenerateRunContainerOptions).
        for (name, value) in self.devices.variables() {
            links.variables.insert(name.clone(), value.clone());
        }
        let sources = EnvSources {
            pod: self.pod,
            configs: self.configs,
            files: EnvFiles::read(&self.paths.volumes(), self.container),
            service_variables: &links.variables,
            host_ip,
            pod_ip,
            node_name: self.node_name,
            allocatable: &|| ResourceAmounts::node_allocatable().with_disk(&self.settings.data_dir),
        };
        let name = PodHostname::new(self.pod, self.domain, files::node_hostname);
        let (args, environment) =
            env::build_command_and_env(self.container, &self.image.config, name.hostname(), &sources)?;
        let image_user = self.image.config.user.clone().unwrap_or_default();
        let ids = security::resolve_ids(pod_spec, self.container, &image_user, |user| {
            self.image.resolve_user(user)
        })?;
        let volumes = PodVolumes::new(self.pod, pod_spec, self.configs, self.paths, &owner, &self.slot);
        let settled = sub_paths::expand_sub_paths(self.container, &sources)?;
        let (volume_mounts, held) = volumes.mounts(&settled)?;
        let mut devices = self.resolve_devices(&volumes, &environment)?;

        let (upper, work) = create_overlay_dirs(&self.paths.run(&id), &own)?;
        let message = self.paths.termination(&id);
        files::create_message_file(&message, &own, ids.uid, ids.gid)?;
        let logs = log_dir(self.settings, self.pod, self.uid, &self.container.name);
        fs::create_dir_all(&logs).map_err(files::file_error("create", &logs))?;

        let mut mounts = shared_files(self.paths, self.container, &message);
        mounts.extend(volume_mounts);
        // These replace the pod's default /dev/shm, as NVIDIA's Multi-Process Service requires.
        mounts.append(&mut devices.mounts);
        let cwd = self.working_dir();
        if let Some(cwd) = &cwd
            && !mounts.iter().any(|mount| cwd.starts_with(mount.destination()))
        {
            // `lowers` may be copies whose owners are already shifted.
            create_working_dir(&self.image.layers, &upper, cwd, &own)?;
        }
        let profiles = self.settings.data_dir.join("seccomp");
        let (filter, reporting) =
            seccomp::choose(self.pod, pod_spec, self.container, self.configs, &profiles)?;
        let apparmor = self.apparmor_inputs(pod_spec, &filter).choose()?;
        let default_seccomp = filter == SeccompFilter::Default;
        let mut config = defaults::spec_with_seccomp(filter.into_profile());
        let mut lines = environment.lines();
        if self.container.tty && !lines.iter().any(|line| line.starts_with("TERM=")) {
            lines.push("TERM=xterm".to_owned()); // as container engines do
        }
        self.configure_process(&mut config, pod_spec, args, lines, &ids, cwd)?;
        self.configure_isolation(&mut config, pod_spec, &id)?;
        set_selinux_labels(&mut config, labels);
        config.set_mounts(Some(merge_mounts(
            config.mounts().clone().unwrap_or_default(),
            mounts,
        )));
        config.set_annotations(Some(self.annotations(&config, &volumes, reporting)));
        apparmor.apply(&mut config);
        self.add_devices(devices, &mut config)?;
        let stop_signal = self.stop_signal();
        let spec = ContainerSpec {
            id: id.clone(),
            config,
            rootfs: Rootfs::Overlay {
                lowers: self.lowers,
                upper,
                work,
            },
            log: Some(LogSpec {
                path: logs.join(format!("{}.log", self.number)),
                bytes_max: LOG_BYTES_MAX,
                files_max: LOG_FILES_MAX,
            }),
            stdin: self.container.stdin,
            stop_signal: fence::is_at_most_once(self.pod).then_some(stop_signal),
            default_seccomp,
        };
        Ok(BuiltRun {
            spec,
            open_fds: held,
            stop_signal,
            skipped_env_keys: environment.skipped,
            omitted_services: links.omitted,
        })
    }

    fn apparmor_inputs<'a>(&'a self, spec: &'a PodSpec, seccomp: &'a SeccompFilter) -> ProfileInputs<'a> {
        ProfileInputs {
            pod: self.pod,
            spec,
            container: self.container,
            seccomp,
            // There is no label without AppArmor, or if the target has exited.
            target: self.target.and_then(|pid| Label::read(pid).ok()),
            default_profile: &self.default_profile,
        }
    }

    /// The container's stop signal, or else the image's.
    fn stop_signal(&self) -> i32 {
        let lifecycle = self.container.lifecycle.as_ref();
        let own = lifecycle.map(|lifecycle| lifecycle.stop_signal.as_str());
        let own = own.filter(|signal| !signal.is_empty());
        stop_signal(own.or(self.image.config.stop_signal.as_deref()))
    }

    /// The annotations that pass settings to the runtime for which OCI has no field.
    fn annotations(
        &self,
        config: &Spec,
        volumes: &PodVolumes<'_>,
        reporting: Option<Reporting>,
    ) -> HashMap<String, String> {
        let lists = [
            (WRITABLE_ANNOTATION, self.writable_image_volumes(config)),
            (NESTING_ANNOTATION, volumes.nestable_mounts(self.container)),
        ];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let mut all: HashMap<String, String> = lists
            .map(|(name, list)| (name.to_owned(), list.join("\n")))
            .collect();
        all.extend(
            reporting.map(|calls| (SECCOMP_REPORTING_ANNOTATION.to_owned(), calls.as_str().to_owned())),
        );
        let meta = self.pod.metadata.as_ref();
        if !meta.is_some_and(|meta| model::annotations::oom_kill::kills_only_process(&meta.annotations)) {
            all.insert(OOM_GROUP_ANNOTATION.to_owned(), "true".to_owned());
        }
        all
    }

    /// As in containerd, an image's volumes stay writable under a read-only root, unless a mount covers them.
    fn writable_image_volumes(&self, config: &Spec) -> Vec<&str> {
        if config.root().as_ref().and_then(Root::readonly) != Some(true) {
            return Vec::new();
        }
        let mounts = config.mounts().as_deref().unwrap_or_default();
        let is_free = |path: &&str| {
            let path = Path::new(path);
            path.is_absolute() && !mounts.iter().any(|mount| path.starts_with(mount.destination()))
        };
        let volumes = self.image.config.volumes.iter().flatten();
        volumes.map(|(path, _)| path.as_str()).filter(is_free).collect()
    }

    fn working_dir(&self) -> Option<PathBuf> {
        let own = Some(self.container.working_dir.as_str()).filter(|path| !path.is_empty());
        let image = self.image.config.working_dir.as_deref();
        own.or(image.filter(|path| path.starts_with('/')))
            .map(PathBuf::from)
    }

    fn configure_process(
        &self,
        config: &mut Spec,
        pod_spec: &PodSpec,
        args: Vec<String>,
        environment: Vec<String>,
        ids: &Ids,
        cwd: Option<PathBuf>,
    ) -> Result<(), BuildError> {
        let held = security::capabilities(self.container)?;
        let context = self.container.security_context.as_ref();
        let escalation = context.and_then(|context| context.allow_privilege_escalation);
        let mut limits = vec![defaults::open_files_rlimit(own_open_files_limit())];
        if sandbox_spec::has_user_namespace(pod_spec) {
            limits.extend(rlimits::for_capabilities(&held));
        }
        let mut user = User::default();
        user.set_uid(ids.uid)
            .set_gid(ids.gid)
            .set_additional_gids(Some(ids.groups.clone()));
        let mut process = config.process_mut().take().unwrap_or_default();
        process
            .set_args(Some(args))
            .set_env(Some(environment))
            .set_cwd(cwd.unwrap_or_else(|| PathBuf::from("/")))
            .set_user(user)
            .set_terminal(Some(self.container.tty))
            .set_capabilities(Some(capability::sets(held)))
            .set_no_new_privileges(Some(escalation != Some(true)))
            .set_rlimits(Some(limits))
            .set_oom_score_adj(Some(resources::oom_score_adj(
                pod_spec,
                self.container,
                memory_bytes()?,
                own_oom_score_adj()?,
            )));
        config.set_process(Some(process));
        if context.and_then(|context| context.read_only_root_filesystem) == Some(true) {
            let mut root = Root::default();
            root.set_readonly(Some(true));
            config.set_root(Some(root));
        }
        Ok(())
    }

    fn configure_isolation(&self, config: &mut Spec, pod_spec: &PodSpec, id: &str) -> Result<(), BuildError> {
        let privileged = security::is_privileged(self.container);
        let pids_limit = resources::container_pids_limit(self.pod, self.settings.pids_limit_max)?;
        let mut resources = resources::container_resources(self.container, pids_limit, || {
            resources::device_of(&self.settings.data_dir)
        })?;
        let mut linux = config.linux_mut().take().unwrap_or_default();
        if privileged {
            let mut all = LinuxDeviceCgroup::default();
            all.set_allow(true)
                .set_typ(Some(LinuxDeviceType::A))
                .set_access(Some("rwm".into()));
            resources.set_devices(Some(vec![all]));
            linux.set_devices(Some(node_devices()?));
        } else {
            resources.set_devices(Some(vec![defaults::deny_all_devices()]));
        }
        let unmasked = self
            .container
            .security_context
            .as_ref()
            .is_some_and(|context| context.proc_mount == "Unmasked");
        if privileged || unmasked {
            linux.set_masked_paths(None).set_readonly_paths(None);
        }
        if pod_spec.host_pid || sandbox_spec::shares_process_namespace(pod_spec) {
            let mut namespaces = linux.namespaces().clone().unwrap_or_default();
            namespaces.retain(|namespace| namespace.typ() != LinuxNamespaceType::Pid);
            linux.set_namespaces(Some(namespaces));
        } else if let Some(pid) = self.target {
            let mut namespaces = linux.namespaces().clone().unwrap_or_default();
            for namespace in &mut namespaces {
                if namespace.typ() == LinuxNamespaceType::Pid {
                    namespace.set_path(Some(PathBuf::from(format!("/proc/{pid}/ns/pid"))));
                }
            }
            linux.set_namespaces(Some(namespaces));
        }
        linux
            .set_cgroups_path(Some(self.settings.pod_cgroup(self.uid).join(id)))
            .set_resources(Some(resources));
        config.set_linux(Some(linux));
        if privileged {
            let mut mounts = config.mounts_mut().take().unwrap_or_default();
            for mount in &mut mounts {
                let sys = mount.destination().starts_with("/sys");
                let options = mount.options().clone().filter(|_| sys);
                if let Some(mut options) = options {
                    options.retain(|option| option != "ro");
                    mount.set_options(Some(options));
                }
            }
            config.set_mounts(Some(mounts));
        }
        Ok(())
    }
}

/// Returns the specification without the arguments and the environment. They can contain values of Secrets, which later readers do not
/// need and which would reach a disk if the run directory is not a tmpfs.
pub(crate) fn without_args_and_env(spec: &ContainerSpec) -> ContainerSpec {
    let mut spec = spec.clone();
    if let Some(process) = spec.config.process_mut() {
        process.set_args(None).set_env(None);
    }
    spec
}

/// Sets the SELinux labels, if any, in the OCI configuration.
fn set_selinux_labels(config: &mut Spec, labels: Option<Labels>) {
    let Some(labels) = labels else { return };
    let mut process = config.process_mut().take().unwrap_or_default();
    process.set_selinux_label(Some(labels.process));
    config.set_process(Some(process));
    let mut linux = config.linux_mut().take().unwrap_or_default();
    linux.set_mount_label(Some(labels.files));
    config.set_linux(Some(linux));
}

/// Parses an image's stop signal, such as SIGQUIT, QUIT, SIGRTMIN+3 or 3.
fn stop_signal(name: Option<&str>) -> i32 {
    name.and_then(signal::parse)
        .filter(|number| *number > 0)
        .unwrap_or(SIGTERM)
}

#[cfg(test)]
mod tests;
