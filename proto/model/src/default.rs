//! Defaulting of unset fields: Kubernetes' defaults, plus Bulkhead's stricter defaults for isolation.

use proto::v1::object::Object as Any;
use proto::v1::{
    Container, DownwardApiVolumeFile, EmptyDirVolumeSource, HttpGetAction, Object, PodSpec, Probe,
    SeccompProfile, SecurityContext, VolumeProjection, downward_api_volume_file, env_var_source,
    lifecycle_handler, probe, volume, volume_projection,
};

use crate::kinds::{each, persistent_volume_claim, secret};
use crate::object;
use crate::pod_spec::{extended_resources, image, resize, restart};
use crate::rules::KindRules;

/// The default namespace.
pub const NAMESPACE: &str = "default";
/// The default path of a container's termination message.
pub const TERMINATION_MESSAGE_PATH: &str = "/dev/termination-log";
/// Seconds between SIGTERM and SIGKILL.
pub const GRACE_SECONDS: i32 = 30;
/// The default Secret type, which requires no particular keys.
pub const SECRET_TYPE: &str = "Opaque";
/// The default ServiceAccount.
pub const SERVICE_ACCOUNT: &str = "default";
/// The API group of roles, bindings, users and groups.
pub const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
/// The kind of RBAC subject that is a namespaced object.
pub const ACCOUNT_KIND: &str = "ServiceAccount";
/// The kinds of RBAC subject that are not objects in the cluster.
pub const USER_KINDS: [&str; 2] = ["User", "Group"];
/// The default mode of files in ConfigMap and Secret volumes.
pub const FILE_MODE: i32 = 0o644;
/// The number of user and group ids in a pod's user namespace.
pub(crate) const USER_NAMESPACE_IDS: u32 = 65_536;
/// The default lifetime of a projected token, in seconds.
pub const TOKEN_SECONDS: i32 = 3600;
/// The implied seccomp profile of a pod.
pub(crate) const POD_SECCOMP: &str = "RuntimeDefault";
/// The implied seccomp profile of a privileged container.
pub(crate) const PRIVILEGED_SECCOMP: &str = "Unconfined";
/// The implied `procMount` of a container.
pub(crate) const PROC_MOUNT: &str = "Default";
/// The standard resources that have requests and limits. An unset request defaults to the limit.
pub const STANDARD_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// Whether a resource has a request: it is a standard resource, an extended resource or huge pages.
pub(crate) fn is_requestable(resource: &str) -> bool {
    STANDARD_RESOURCES.contains(&resource) || extended_resources::forbids_overcommit(resource)
}

/// Applies defaults to an object. The operation is idempotent. Required fields, such as a spec or template, stay unset so that validation
/// reports them.
pub fn apply_defaults(object: &mut Object) {
    let Some(kind) = object::try_kind(object) else {
        return;
    };
    object::set_type_meta(object);
    let meta = object::meta_mut(object);
    if kind.namespaced() {
        set_if_empty(&mut meta.namespace, NAMESPACE);
    }
    if let Some(any) = &mut object.object {
        each!(any, inner => inner.apply_defaults());
    }
}

/// Merges a Secret's `stringData` into its `data`.
pub fn merge_string_data(object: &mut Object) {
    if let Some(Any::Secret(secret)) = &mut object.object {
        secret::merge_string_data(secret);
    }
}

/// Sets an empty string to its default.
pub(crate) fn set_if_empty(field: &mut String, default: &str) {
    if field.is_empty() {
        default.clone_into(field);
    }
}

fn set_if_zero(field: &mut i32, default: i32) {
    if *field == 0 {
        *field = default;
    }
}

/// Applies defaults to a pod spec.
pub fn default_pod_spec(spec: &mut PodSpec) {
    set_if_empty(&mut spec.restart_policy, "Always");
    restart::remove_redundant_policies(spec);
    let grace = spec.termination_grace_period_seconds.get_or_insert(GRACE_SECONDS);
    if *grace < 0 {
        *grace = 1; // Kubernetes, pkg/api/pod/warnings.go: a negative value is treated as 1
    }
    let host_users = implies_host_users(spec);
    spec.host_users.get_or_insert(host_users);
    let security = spec.security_context.get_or_insert_default();
    security
        .seccomp_profile
        .get_or_insert_with(|| seccomp_profile(POD_SECCOMP));
    for volume in &mut spec.volumes {
        let empty_dir = || volume::Source::EmptyDir(EmptyDirVolumeSource::default());
        let mode = match volume.source.get_or_insert_with(empty_dir) {
            volume::Source::ConfigMap(map) => &mut map.default_mode,
            volume::Source::Secret(secret) => &mut secret.default_mode,
            volume::Source::DownwardApi(it) => {
                it.items.iter_mut().for_each(default_downward_api_file);
                &mut it.default_mode
            }
            volume::Source::Projected(it) => {
                it.sources.iter_mut().for_each(default_projection);
                &mut it.default_mode
            }
            volume::Source::Ephemeral(source) => {
                let claim = source.volume_claim_template.as_mut();
                if let Some(claim) = claim
                    && let Some(spec) = &mut claim.spec
                {
                    persistent_volume_claim::default_spec(claim.metadata.as_ref(), spec);
                }
                continue;
            }
            volume::Source::Image(source) => {
                set_if_empty(
                    &mut source.pull_policy,
                    image::default_pull_policy(&source.reference),
                );
                continue;
            }
            volume::Source::EmptyDir(_)
            | volume::Source::HostPath(_)
            | volume::Source::Csi(_)
            | volume::Source::Nfs(_)
            | volume::Source::PersistentVolumeClaim(_) => continue,
        };
        mode.get_or_insert(FILE_MODE);
    }
    let all = spec.init_containers.iter_mut().chain(&mut spec.containers);
    for each in all.chain(&mut spec.ephemeral_containers) {
        default_container(each, spec.host_network);
    }
}

/// Returns the value of an unset `hostUsers`.
pub(crate) fn implies_host_users(spec: &PodSpec) -> bool {
    shares_host(spec) || user_namespace_obstacle(spec).is_some()
}

/// Returns the value of an unset `allowPrivilegeEscalation`.
pub(crate) fn implies_privilege_escalation(security: &SecurityContext) -> bool {
    let admin = |name: &String| matches!(name.trim_start_matches("CAP_"), "SYS_ADMIN" | "ALL");
    let added = security.capabilities.as_ref();
    security.privileged == Some(true) || added.is_some_and(|sets| sets.add.iter().any(admin))
}

/// Whether a pod requests access to the host, which a user namespace cannot own.
pub fn shares_host(spec: &PodSpec) -> bool {
    let mut containers = spec.init_containers.iter().chain(&spec.containers);
    spec.host_network || spec.host_pid || spec.host_ipc || containers.any(is_privileged)
}

/// Explains why a pod that is valid in Kubernetes cannot run in a user namespace. Such a pod defaults to `hostUsers: true`.
pub fn user_namespace_obstacle(spec: &PodSpec) -> Option<&'static str> {
    let mut sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    if sources.any(|source| matches!(source, volume::Source::Nfs(_))) {
        return Some("the kernel cannot map user ids on an nfs volume");
    }
    let of_pod = spec.security_context.iter().flat_map(|context| {
        let ids = [context.run_as_user, context.run_as_group, context.fs_group];
        ids.into_iter()
            .flatten()
            .chain(context.supplemental_groups.iter().copied())
    });
    let containers = spec.init_containers.iter().chain(&spec.containers);
    let contexts = containers.filter_map(|container| container.security_context.as_ref());
    let of_containers = contexts.flat_map(|context| [context.run_as_user, context.run_as_group]);
    let mut ids = of_pod.chain(of_containers.flatten());
    ids.any(|id| id >= USER_NAMESPACE_IDS)
        .then_some("it uses a user or group id above 65535, the highest id of a user namespace")
}

fn default_projection(one: &mut VolumeProjection) {
    match &mut one.source {
        Some(volume_projection::Source::DownwardApi(it)) => {
            it.items.iter_mut().for_each(default_downward_api_file)
        }
        Some(volume_projection::Source::ServiceAccountToken(token)) => {
            token.expiration_seconds.get_or_insert(TOKEN_SECONDS);
        }
        Some(volume_projection::Source::Secret(_) | volume_projection::Source::ConfigMap(_)) | None => {}
    }
}

fn default_downward_api_file(file: &mut DownwardApiVolumeFile) {
    if let Some(downward_api_volume_file::Source::FieldRef(field)) = &mut file.source {
        set_if_empty(&mut field.api_version, "v1");
    }
}

fn is_privileged(container: &Container) -> bool {
    container
        .security_context
        .as_ref()
        .is_some_and(|security| security.privileged == Some(true))
}

fn seccomp_profile(name: &str) -> SeccompProfile {
    SeccompProfile {
        r#type: name.to_owned(),
        localhost_profile: String::new(),
    }
}

fn default_container(container: &mut Container, host_network: bool) {
    set_if_empty(
        &mut container.image_pull_policy,
        image::default_pull_policy(&container.image),
    );
    set_if_empty(&mut container.termination_message_path, TERMINATION_MESSAGE_PATH);
    for port in &mut container.ports {
        set_if_empty(&mut port.protocol, "TCP");
        if host_network {
            set_if_zero(&mut port.host_port, port.container_port);
        }
    }
    let sources = container
        .env
        .iter_mut()
        .filter_map(|variable| variable.value_from.as_mut());
    for source in sources.filter_map(|from| from.source.as_mut()) {
        match source {
            env_var_source::Source::FieldRef(field) => set_if_empty(&mut field.api_version, "v1"),
            env_var_source::Source::FileKeyRef(file) => {
                file.optional.get_or_insert(false);
            }
            env_var_source::Source::ConfigMapKeyRef(_)
            | env_var_source::Source::SecretKeyRef(_)
            | env_var_source::Source::ResourceFieldRef(_) => {}
        }
    }
    if let Some(resources) = &mut container.resources {
        for (name, limit) in resources.limits.iter().filter(|(name, _)| is_requestable(name)) {
            let request = resources.requests.entry(name.clone());
            request.or_insert_with(|| limit.clone());
        }
    }
    resize::remove_default_policies(&mut container.resize_policy);
    let probes = [
        &mut container.liveness_probe,
        &mut container.readiness_probe,
        &mut container.startup_probe,
    ];
    probes.into_iter().flatten().for_each(default_probe);
    let hooks = container.lifecycle.iter_mut();
    let hooks = hooks.flat_map(|lifecycle| [&mut lifecycle.post_start, &mut lifecycle.pre_stop]);
    for hook in hooks.flatten() {
        if let Some(lifecycle_handler::Handler::HttpGet(get)) = &mut hook.handler {
            default_http_get(get);
        }
    }
    let privileged = is_privileged(container);
    let security = container.security_context.get_or_insert_default();
    if let Some(sets) = &mut security.capabilities {
        // Container runtimes ignore the case of capability names, and manifests often contain `drop: [all]`.
        let names = sets.add.iter_mut().chain(&mut sets.drop);
        names.for_each(|name| name.make_ascii_uppercase());
    }
    let escalates = implies_privilege_escalation(security);
    security.allow_privilege_escalation.get_or_insert(escalates);
    set_if_empty(&mut security.proc_mount, PROC_MOUNT);
    if privileged {
        security
            .seccomp_profile
            .get_or_insert_with(|| seccomp_profile(PRIVILEGED_SECCOMP));
    }
}

fn default_http_get(get: &mut HttpGetAction) {
    set_if_empty(&mut get.path, "/");
    set_if_empty(&mut get.scheme, "HTTP");
}

fn default_probe(probe: &mut Probe) {
    set_if_zero(&mut probe.timeout_seconds, 1);
    set_if_zero(&mut probe.period_seconds, 10);
    set_if_zero(&mut probe.success_threshold, 1);
    set_if_zero(&mut probe.failure_threshold, 3);
    match &mut probe.handler {
        Some(probe::Handler::HttpGet(get)) => default_http_get(get),
        Some(probe::Handler::Exec(_) | probe::Handler::TcpSocket(_) | probe::Handler::Grpc(_)) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Pod, Quantity, ResourceRequirements};

    fn pod(container: Container) -> Object {
        let spec = PodSpec {
            containers: vec![container],
            ..Default::default()
        };
        object::from(Pod {
            spec: Some(spec),
            ..Default::default()
        })
    }

    fn spec(object: &Object) -> &PodSpec {
        object::of::<Pod>(object)
            .and_then(|pod| pod.spec.as_ref())
            .unwrap()
    }

    #[test]
    fn pod_is_isolated_by_default_unless_privileged() {
        let mut plain = pod(Container {
            image: "nginx:1".to_owned(),
            ..Default::default()
        });
        apply_defaults(&mut plain);
        assert_eq!(spec(&plain).host_users, Some(false));
        let security = spec(&plain).containers[0].security_context.clone().unwrap();
        assert_eq!(security.allow_privilege_escalation, Some(false));
        assert_eq!(object::meta(&plain).namespace, "default");

        let privileged = SecurityContext {
            privileged: Some(true),
            ..Default::default()
        };
        let mut open = pod(Container {
            security_context: Some(privileged),
            ..Default::default()
        });
        apply_defaults(&mut open);
        assert_eq!(spec(&open).host_users, Some(true));
        let security = spec(&open).containers[0].security_context.clone().unwrap();
        assert_eq!(security.allow_privilege_escalation, Some(true));
    }

    #[test]
    fn defaulting_is_idempotent() {
        let limits = [("cpu", "1"), ("bulkhead.io/read-bps", "1M")];
        let limits = limits.map(|(name, text)| {
            (
                name.to_owned(),
                Quantity {
                    text: text.to_owned(),
                },
            )
        });
        let resources = ResourceRequirements {
            limits: limits.into(),
            ..Default::default()
        };
        let probe = Probe {
            handler: Some(probe::Handler::HttpGet(Default::default())),
            ..Default::default()
        };
        let mut once = pod(Container {
            resources: Some(resources),
            liveness_probe: Some(probe),
            ports: vec![Default::default()],
            ..Default::default()
        });
        apply_defaults(&mut once);
        let requests = &spec(&once).containers[0].resources.as_ref().unwrap().requests;
        assert_eq!(requests.keys().collect::<Vec<_>>(), ["cpu"]);
        let mut twice = once.clone();
        apply_defaults(&mut twice);
        assert_eq!(once, twice);
    }
}
