//! Determines which of Bulkhead's stricter defaults apply to a pod, and finds evidence in its manifest that they would break it.
//!
//! A manifest does not show what an image does, so the absence of evidence proves nothing.

use std::collections::BTreeSet;
use std::path::Path;

use model::annotations::isolation::PIDS_LIMIT;
use model::default::SERVICE_ACCOUNT;
use model::pod_spec::token_volume;
use model::{Kind, object};
use proto::v1::{
    Container, Object, ObjectMeta, Pod, PodSpec, ServiceAccount, lifecycle_handler, probe, volume,
};
use state::State;

use crate::cluster::FieldMessage;
use crate::report::StricterDefault;

/// Programs that need a capability which containerd grants by default and Bulkhead does not.
const CAPABILITY_USERS: [(&str, &str); 5] = [
    ("arping", "NET_RAW"),
    ("dhclient", "NET_RAW"),
    ("tcpdump", "NET_RAW"),
    ("traceroute", "NET_RAW"),
    ("mknod", "MKNOD"),
];
/// Programs that create namespaces, which the default seccomp profile denies without `SYS_ADMIN`.
const NAMESPACE_USERS: [&str; 6] = [
    "buildah",
    "buildkitd",
    "bwrap",
    "podman",
    "rootlesskit",
    "unshare",
];
/// Words that show the use of the pod's ServiceAccount token.
const TOKEN_USERS: [&str; 3] = ["kubectl", "KUBERNETES_SERVICE_HOST", "serviceaccount"];
/// Host paths on file systems that the kernel cannot idmap, and the root, which contains them.
const UNMAPPABLE_PATHS: [&str; 3] = ["/proc", "/sys", "/dev"];
/// Host paths that are usually on a tmpfs, which Linux can idmap since 6.3.
const TMPFS_PATHS: [&str; 2] = ["/run", "/var/run"];

/// The effects of the stricter defaults on one object.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) defaults: Vec<StricterDefault>,
    pub(crate) conflicts: Vec<FieldMessage>,
}

/// Compares an object as it was written with the same object after admission.
pub(crate) fn analyze(state: &State, written: &Object, stored: &Object) -> Effects {
    let (Some((path, meta, spec)), Some((_, _, effective))) = (pod_parts(written), pod_parts(stored)) else {
        return Effects::default();
    };
    let mut defaults = BTreeSet::new();
    let mut conflicts = Vec::new();
    if spec.host_users.is_none() && effective.host_users == Some(false) {
        defaults.insert(StricterDefault::UserNamespace);
        conflicts.extend(host_path_conflicts(&path, &spec));
    }
    if !meta.annotations.contains_key(PIDS_LIMIT) {
        defaults.insert(StricterDefault::PidsLimit);
    }
    let lacks_token = lacks_token(state, &object::meta(stored).namespace, &effective);
    for (list, containers) in [
        ("initContainers", &spec.init_containers),
        ("containers", &spec.containers),
    ] {
        for (index, container) in containers.iter().enumerate() {
            let mut own = container_defaults(&spec, container);
            own.extend(lacks_token.then_some(StricterDefault::NoToken));
            let path = format!("{path}.{list}[{index}]");
            let messages = command_conflicts(&own, container).into_iter();
            conflicts.extend(messages.map(|message| (path.clone(), message)));
            defaults.extend(own);
        }
    }
    Effects {
        defaults: defaults.into_iter().collect(),
        conflicts,
    }
}

/// Returns the path of the pod spec, the pod's metadata and the spec.
fn pod_parts(object: &Object) -> Option<(String, ObjectMeta, PodSpec)> {
    if let Some(pod) = object::of::<Pod>(object) {
        return Some(("spec".to_owned(), object::meta(object).clone(), pod.spec.clone()?));
    }
    let template = admission::pod_template(object)?;
    let path = format!("{}.spec", object::kind(object).template_path());
    Some((
        path,
        template.metadata.clone().unwrap_or_default(),
        template.spec.clone()?,
    ))
}

/// Whether Kubernetes would mount a token and Bulkhead would not.
fn lacks_token(state: &State, namespace: &str, spec: &PodSpec) -> bool {
    let account = state.get(&object::make_key(
        Kind::ServiceAccount,
        namespace,
        SERVICE_ACCOUNT,
    ));
    let account = account.and_then(object::into::<ServiceAccount>);
    let of_account = account.and_then(|account| account.automount_service_account_token);
    let mut created = spec.clone();
    state.add_token_volume(namespace, &mut created);
    ["", SERVICE_ACCOUNT].contains(&spec.service_account_name.as_str())
        && spec.automount_service_account_token.or(of_account).is_none()
        && !token_volume::is_mounted(&created)
}

fn container_defaults(pod: &PodSpec, container: &Container) -> Vec<StricterDefault> {
    let security = container.security_context.clone().unwrap_or_default();
    if security.privileged == Some(true) {
        return Vec::new();
    }
    let of_pod = pod.security_context.as_ref();
    let has_profile =
        security.seccomp_profile.is_some() || of_pod.is_some_and(|it| it.seccomp_profile.is_some());
    let sets = security.capabilities.unwrap_or_default();
    let may_escalate = security.allow_privilege_escalation.is_some() || lists(&sets.add, "SYS_ADMIN");
    let has_chosen_capabilities = lists(&sets.drop, "ALL") || lists(&sets.add, "ALL");
    let applicable = [
        (!has_profile, StricterDefault::Seccomp),
        (!may_escalate, StricterDefault::NoNewPrivileges),
        (!has_chosen_capabilities, StricterDefault::FewerCapabilities),
    ];
    let applicable = applicable.into_iter();
    applicable
        .filter_map(|(applies, it)| applies.then_some(it))
        .collect()
}

/// Whether a list of capabilities includes `name`.
fn lists(capabilities: &[String], name: &str) -> bool {
    let mut names = capabilities.iter().map(|it| it.to_ascii_uppercase());
    names.any(|it| it == "ALL" || it.trim_start_matches("CAP_") == name)
}

fn host_path_conflicts(path: &str, spec: &PodSpec) -> Vec<FieldMessage> {
    let conflicts = spec.volumes.iter().enumerate().filter_map(|(index, it)| {
        let Some(volume::Source::HostPath(source)) = &it.source else {
            return None;
        };
        let host = Path::new(&source.path);
        let is_below = |parents: &[&str]| parents.iter().any(|parent| host.starts_with(parent));
        let condition = match host == Path::new("/") || is_below(&UNMAPPABLE_PATHS) {
            true => "",
            false if is_below(&TMPFS_PATHS) => " before Linux 6.3",
            false => return None,
        };
        let message = format!(
            "{} cannot be idmapped{condition}, so the pod either loses its user namespace or reads the path as nobody: set hostUsers: true if it needs root's access",
            source.path
        );
        Some((format!("{path}.volumes[{index}].hostPath.path"), message))
    });
    conflicts.collect()
}

/// Returns a message for each program in the container's commands that one of `defaults` breaks.
fn command_conflicts(defaults: &[StricterDefault], container: &Container) -> Vec<String> {
    let words = command_words(container);
    let find = |names: &[&'static str]| names.iter().copied().find(|name| words.contains(name));
    let sets = container
        .security_context
        .as_ref()
        .and_then(|it| it.capabilities.as_ref());
    let has = |capability| sets.is_some_and(|sets| lists(&sets.add, capability));
    let conflicts = defaults.iter().filter_map(|default| {
        let (_, setting) = default.describe();
        match default {
            StricterDefault::Seccomp => find(&NAMESPACE_USERS).filter(|_| !has("SYS_ADMIN")).map(|name| {
                format!("runs `{name}`, and the default seccomp profile denies new namespaces: set {setting}")
            }),
            StricterDefault::NoNewPrivileges => find(&["sudo"]).map(|name| {
                format!("runs `{name}`, which cannot become root with no_new_privs: set {setting}")
            }),
            StricterDefault::FewerCapabilities => {
                let mut users = CAPABILITY_USERS.iter();
                let (name, needed) = users.find(|(name, needed)| words.contains(name) && !has(needed))?;
                Some(format!(
                    "runs `{name}`, which needs {needed}: add it to securityContext.capabilities"
                ))
            }
            StricterDefault::NoToken => find(&TOKEN_USERS).map(|word| {
                format!("uses `{word}`, but the default ServiceAccount gets no token: set {setting}")
            }),
            StricterDefault::UserNamespace | StricterDefault::PidsLimit => None,
        }
    });
    conflicts.collect()
}

/// Splits the container's command, arguments, probes and hooks into words. The parts of a path are separate words.
fn command_words(container: &Container) -> BTreeSet<&str> {
    let probes = [
        &container.liveness_probe,
        &container.readiness_probe,
        &container.startup_probe,
    ];
    let probes = probes.into_iter().flatten().filter_map(|it| match &it.handler {
        Some(probe::Handler::Exec(exec)) => Some(&exec.command),
        _ => None,
    });
    let hooks = container
        .lifecycle
        .iter()
        .flat_map(|it| [&it.post_start, &it.pre_stop]);
    let hooks = hooks.flatten().filter_map(|it| match &it.handler {
        Some(lifecycle_handler::Handler::Exec(exec)) => Some(&exec.command),
        _ => None,
    });
    let commands = [&container.command, &container.args]
        .into_iter()
        .chain(probes)
        .chain(hooks);
    let is_separator = |c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '.');
    commands
        .flatten()
        .flat_map(|text| text.split(is_separator))
        .collect()
}
