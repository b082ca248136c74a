//! Validates volumes and volume mounts.

use std::collections::BTreeSet;

use proto::v1::volume::Source;
use proto::v1::{
    Container, DownwardApiVolumeFile, EmptyDirVolumeSource, EphemeralVolumeSource, FileKeySelector,
    HostPathVolumeSource, KeyToPath, NfsVolumeSource, PodSpec, ProjectedVolumeSource, VolumeMount,
    volume_projection,
};

use super::{Errors, csi, downward, limits, validate_template_metadata};
use crate::Kind;
use crate::kinds::persistent_volume_claim;
use crate::pod_spec::huge_pages::PageSize;
use crate::pod_spec::image;
use crate::{name, quantity};

/// Maximum length of a host name (RFC 1035, section 2.3.4).
const SERVER_BYTES_MAX: usize = 253;
/// Minimum lifetime of a projected token, as in Kubernetes.
const TOKEN_SECONDS_MIN: i32 = 600;

pub(super) fn validate_volumes(errors: &mut Errors, path: &str, pod: &PodSpec) {
    let volumes = &pod.volumes;
    if limits::report_excess(errors, path, volumes.len(), limits::VOLUMES_MAX, "volumes") {
        return;
    }
    let mut names = BTreeSet::new();
    for (index, volume) in volumes.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if errors.required(format!("{path}.name"), &volume.name) {
            errors.check(format!("{path}.name"), name::validate_dns1123_label(&volume.name));
            if !names.insert(&volume.name) {
                errors.add_duplicate(
                    format!("{path}.name"),
                    format!("`{}` is the name of another volume too", volume.name),
                );
            }
        }
        match &volume.source {
            Some(Source::EmptyDir(empty)) => {
                validate_empty_dir(errors, &format!("{path}.emptyDir"), empty, pod)
            }
            Some(Source::HostPath(host)) => {
                validate_host_path(errors, &format!("{path}.hostPath.path"), host)
            }
            Some(Source::Nfs(share)) => {
                let path = format!("{path}.nfs");
                validate_nfs(errors, &path, share);
                if pod.host_users == Some(false) {
                    errors.add(
                        path,
                        "cannot be used with hostUsers: false, because the kernel cannot map user ids on NFS; remove hostUsers",
                    );
                }
            }
            Some(Source::ConfigMap(map)) => {
                let path = format!("{path}.configMap");
                validate_reference(errors, format!("{path}.name"), &map.name);
                validate_default_mode(errors, &path, map.default_mode);
                validate_key_items(errors, &path, &map.items, &mut None);
            }
            Some(Source::Secret(secret)) => {
                let path = format!("{path}.secret");
                validate_reference(errors, format!("{path}.secretName"), &secret.secret_name);
                validate_default_mode(errors, &path, secret.default_mode);
                validate_key_items(errors, &path, &secret.items, &mut None);
            }
            Some(Source::DownwardApi(it)) => {
                let path = format!("{path}.downwardAPI");
                validate_default_mode(errors, &path, it.default_mode);
                validate_downward_api_items(errors, &path, &it.items, pod, &mut None);
            }
            Some(Source::Projected(it)) => validate_projected(errors, &format!("{path}.projected"), it, pod),
            Some(Source::PersistentVolumeClaim(claim)) => {
                let path = format!("{path}.persistentVolumeClaim");
                validate_reference(errors, format!("{path}.claimName"), &claim.claim_name);
                if claim.csi.is_some() {
                    errors.add(format!("{path}.csi"), "is set only by the cluster: remove it");
                }
                if claim.volume.is_some() {
                    errors.add(format!("{path}.volume"), "is set only by the cluster: remove it");
                }
            }
            Some(Source::Ephemeral(source)) => {
                let path = format!("{path}.ephemeral.volumeClaimTemplate");
                validate_ephemeral(errors, &path, source);
            }
            Some(Source::Csi(source)) => csi::validate_inline_source(errors, &format!("{path}.csi"), source),
            Some(Source::Image(source)) => {
                let path = format!("{path}.image.reference");
                if errors.required(path.clone(), &source.reference) {
                    errors.check(path, image::parse(&source.reference).map(|_| ()));
                }
            }
            // Defaulting turns a volume without a source into an `emptyDir`.
            None => {}
        }
    }
}

/// Validates a `fileKeyRef` (Kubernetes, pkg/apis/core/validation, validateFileKeySelector and validateFileKeyRefVolumes).
pub(super) fn validate_file_key(errors: &mut Errors, path: &str, file: &FileKeySelector, pod: &PodSpec) {
    let field = format!("{path}.key");
    if errors.required(field.clone(), &file.key) {
        errors.check(field, name::validate_env_name(&file.key));
    }
    let field = format!("{path}.path");
    if has_parent_component(&file.path) {
        errors.add(field, "must not have `..`");
    } else if errors.required(field.clone(), &file.path) {
        errors.check(field, limits::validate_path(&file.path, limits::PATH_BYTES_MAX));
    }
    let (field, name) = (format!("{path}.volumeName"), &file.volume_name);
    if !errors.required(field.clone(), name) || pod.volumes.len() > limits::VOLUMES_MAX {
        return;
    }
    let volume = pod.volumes.iter().find(|volume| volume.name == *name);
    match volume.map(|volume| &volume.source) {
        Some(Some(Source::EmptyDir(_)) | None) => {}
        Some(Some(_)) => errors.add(field, "must be an emptyDir volume"),
        None => errors.add_as(
            super::Cause::NotFound,
            field,
            format!("the pod has no volume `{name}`"),
        ),
    }
}

/// Validates a generic ephemeral volume.
fn validate_ephemeral(errors: &mut Errors, path: &str, source: &EphemeralVolumeSource) {
    let Some(claim) = &source.volume_claim_template else {
        return; // schema validation reports the missing field
    };
    if let Some(meta) = &claim.metadata {
        validate_template_metadata(
            errors,
            &format!("{path}.metadata"),
            Kind::PersistentVolumeClaim,
            meta,
        );
        if !meta.name.is_empty() {
            errors.add(
                format!("{path}.metadata.name"),
                "is chosen by the cluster, from the names of the pod and volume: remove it",
            );
        }
    }
    if let Some(spec) = &claim.spec {
        persistent_volume_claim::validate_spec(errors, &format!("{path}.spec"), spec);
    }
}

fn validate_empty_dir(errors: &mut Errors, path: &str, empty: &EmptyDirVolumeSource, pod: &PodSpec) {
    if let Err(message) = PageSize::from_medium(&empty.medium, pod) {
        errors.add(format!("{path}.medium"), message);
    }
    match empty.size_limit.as_ref().map(quantity::from_proto) {
        Some(Err(error)) => errors.add(format!("{path}.sizeLimit"), error.to_string()),
        Some(Ok(amount)) if amount.is_negative() => {
            errors.add(format!("{path}.sizeLimit"), "must not be negative");
        }
        _ => {}
    }
}

/// Validates a `hostPath` source.
pub(crate) fn validate_host_path(errors: &mut Errors, field: &str, host: &HostPathVolumeSource) {
    validate_absolute_path(errors, field, &host.path, "node");
}

fn validate_absolute_path(errors: &mut Errors, field: &str, path: &str, whose: &str) {
    if !errors.required(field.to_owned(), path) {
        return;
    }
    if !path.starts_with('/') {
        errors.add(field, format!("must be an absolute path of the {whose}"));
    }
    if has_parent_component(path) {
        errors.add(field, "must not have `..`");
    }
    errors.check(field, limits::validate_path(path, limits::PATH_BYTES_MAX));
}

/// Validates an NFS export.
pub(crate) fn validate_nfs(errors: &mut Errors, path: &str, share: &NfsVolumeSource) {
    let field = format!("{path}.server");
    // The server becomes the prefix of the mount source, `server:/path`.
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b':' | b'_');
    if errors.required(field.clone(), &share.server)
        && !(share.server.len() <= SERVER_BYTES_MAX && share.server.bytes().all(is_name))
    {
        errors.add(field, "must be the name or the address of a server");
    }
    validate_absolute_path(errors, &format!("{path}.path"), &share.path, "server");
    if !share.options.is_empty() {
        errors.add(
            format!("{path}.options"),
            "is set only by the cluster: write mountOptions in a PersistentVolume",
        );
    }
}

/// Validates the name of a referenced object, such as a ConfigMap.
pub(crate) fn validate_reference(errors: &mut Errors, path: String, name: &str) {
    if errors.required(path.clone(), name) {
        errors.check(path, name::validate_dns1123_subdomain(name));
    }
}

/// Validates a projected volume.
fn validate_projected(errors: &mut Errors, path: &str, volume: &ProjectedVolumeSource, pod: &PodSpec) {
    use volume_projection::Source;

    validate_default_mode(errors, path, volume.default_mode);
    let list = format!("{path}.sources");
    if limits::report_excess(
        errors,
        &list,
        volume.sources.len(),
        limits::VOLUMES_MAX,
        "sources",
    ) {
        return;
    }
    let mut paths = Some(BTreeSet::new());
    for (index, one) in volume.sources.iter().enumerate() {
        let path = format!("{list}[{index}]");
        match &one.source {
            Some(Source::Secret(secret)) => {
                let path = format!("{path}.secret");
                validate_reference(errors, format!("{path}.name"), &secret.name);
                validate_key_items(errors, &path, &secret.items, &mut paths);
            }
            Some(Source::ConfigMap(map)) => {
                let path = format!("{path}.configMap");
                validate_reference(errors, format!("{path}.name"), &map.name);
                validate_key_items(errors, &path, &map.items, &mut paths);
            }
            Some(Source::DownwardApi(it)) => {
                validate_downward_api_items(
                    errors,
                    &format!("{path}.downwardAPI"),
                    &it.items,
                    pod,
                    &mut paths,
                );
            }
            Some(Source::ServiceAccountToken(token)) => {
                let path = format!("{path}.serviceAccountToken");
                validate_file_path(errors, &path, &token.path, &mut paths);
                if let Some(message) = crate::pod_spec::audience::validation_error(&token.audience) {
                    errors.add(format!("{path}.audience"), message);
                }
                if let Some(seconds) = token.expiration_seconds {
                    let path = format!("{path}.expirationSeconds");
                    errors.range(path, seconds, TOKEN_SECONDS_MIN, i32::MAX);
                }
            }
            // Kubernetes accepts an empty source, which adds no files (pkg/apis/core/validation, validateProjectionSources).
            None => {}
        }
    }
}

/// Validates the files of a downward API source.
fn validate_downward_api_items<'a>(
    errors: &mut Errors,
    path: &str,
    items: &'a [DownwardApiVolumeFile],
    pod: &PodSpec,
    paths: &mut UsedPaths<'a>,
) {
    downward::validate_file_sources(errors, path, items, pod);
    for (index, item) in items.iter().enumerate() {
        let path = format!("{path}.items[{index}]");
        validate_file_path(errors, &path, &item.path, paths);
        if let Some(bits) = item.mode {
            validate_mode(errors, format!("{path}.mode"), bits);
        }
    }
}

/// The file paths that a volume already uses. Kubernetes rejects duplicates only in projected volumes. Other volumes pass `None`,
/// and their last item wins.
type UsedPaths<'a> = Option<BTreeSet<&'a str>>;

/// Validates the path of a file in its volume.
fn validate_file_path<'a>(errors: &mut Errors, path: &str, text: &'a str, paths: &mut UsedPaths<'a>) {
    let path = format!("{path}.path");
    if !errors.required(path.clone(), text) {
        return;
    }
    if text.starts_with('/') || text.starts_with("..") || has_parent_component(text) {
        errors.add(path.clone(), "must be a relative path without `..`");
    }
    errors.check(
        path.clone(),
        limits::validate_path(text, limits::INNER_PATH_BYTES_MAX),
    );
    if paths.as_mut().is_some_and(|paths| !paths.insert(text)) {
        errors.add_duplicate(path, format!("`{text}` is written twice"));
    }
}

fn validate_default_mode(errors: &mut Errors, path: &str, default_mode: Option<i32>) {
    if let Some(bits) = default_mode {
        validate_mode(errors, format!("{path}.defaultMode"), bits);
    }
}

/// Validates the `items` of a ConfigMap or Secret source.
fn validate_key_items<'a>(
    errors: &mut Errors,
    path: &str,
    items: &'a [KeyToPath],
    paths: &mut UsedPaths<'a>,
) {
    for (index, item) in items.iter().enumerate() {
        let path = format!("{path}.items[{index}]");
        if errors.required(format!("{path}.key"), &item.key) {
            errors.check(format!("{path}.key"), name::validate_config_key(&item.key));
        }
        validate_file_path(errors, &path, &item.path, paths);
        if let Some(bits) = item.mode {
            validate_mode(errors, format!("{path}.mode"), bits);
        }
    }
}

fn validate_mode(errors: &mut Errors, path: String, bits: i32) {
    if !(0..=0o777).contains(&bits) {
        let message = format!("must be from 0 to 0777 (511 in decimal), is {bits}; octal needs a leading 0");
        errors.add(path, message);
    }
}

fn has_parent_component(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

pub(super) fn validate_mounts(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    let count = container.volume_mounts.len();
    let list = format!("{path}.volumeMounts");
    if limits::report_excess(errors, &list, count, limits::MOUNTS_MAX, "mounts")
        || pod.volumes.len() > limits::VOLUMES_MAX
    {
        return;
    }
    validate_devices(errors, path, container, pod);
    let mut paths = BTreeSet::new();
    for (index, mount) in container.volume_mounts.iter().enumerate() {
        let path = format!("{path}.volumeMounts[{index}]");
        if errors.required(format!("{path}.name"), &mount.name)
            && !pod.volumes.iter().any(|volume| volume.name == mount.name)
        {
            // A hint costs an edit distance for each volume, so errors that are only counted get none.
            let is_shown = errors.list.len() < crate::read::ERRORS_MAX;
            let volumes = if is_shown { &pod.volumes[..] } else { &[] };
            let names = volumes.iter().map(|volume| volume.name.as_str());
            let hint =
                crate::schema::did_you_mean(crate::schema::closest_name(&mount.name, names).as_deref());
            errors.add_as(
                super::Cause::NotFound,
                format!("{path}.name"),
                format!("the pod has no volume `{}`{hint}", mount.name),
            );
        }
        if errors.required(format!("{path}.mountPath"), &mount.mount_path) {
            // Kubernetes accepts relative paths and colons, and compares the paths as written (pkg/apis/core/validation,
            // ValidateVolumeMounts).
            if has_parent_component(&mount.mount_path) {
                errors.add(format!("{path}.mountPath"), "must not have `..`");
            } else if mount.mount_path.trim_end_matches('/').is_empty() {
                errors.add(format!("{path}.mountPath"), "must not be the root");
            } else {
                errors.check(
                    format!("{path}.mountPath"),
                    limits::validate_mount_path(&mount.mount_path),
                );
            }
            if !paths.insert(&mount.mount_path) {
                errors.add(
                    format!("{path}.mountPath"),
                    format!("`{}` is mounted twice", mount.mount_path),
                );
            }
        }
        for (field, inner) in [
            ("subPath", &mount.sub_path),
            ("subPathExpr", &mount.sub_path_expr),
        ] {
            let path = format!("{path}.{field}");
            if inner.starts_with('/') || has_parent_component(inner) {
                errors.add(path.clone(), "must be a relative path without `..`");
            }
            errors.check(path, limits::validate_path(inner, limits::PATH_BYTES_MAX));
        }
        if !mount.sub_path.is_empty() && !mount.sub_path_expr.is_empty() {
            errors.add(format!("{path}.subPathExpr"), "cannot be combined with subPath");
        }
        validate_propagation(errors, &path, mount, container);
    }
}

/// Validates raw block volumes (Kubernetes, ValidateVolumeDevices). The node checks the `volumeMode`, because a claim may not exist yet.
fn validate_devices(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    let (devices, mounts) = (&container.volume_devices, &container.volume_mounts);
    if devices.is_empty() {
        return;
    }
    let list = format!("{path}.volumeDevices");
    if limits::report_excess(errors, &list, devices.len(), limits::MOUNTS_MAX, "devices") {
        return;
    }
    let mut names = BTreeSet::from_iter(mounts.iter().map(|mount| &mount.name));
    let mut paths = BTreeSet::from_iter(mounts.iter().map(|mount| &mount.mount_path));
    let taken = "is used by another entry of volumeDevices or volumeMounts";
    for (index, device) in devices.iter().enumerate() {
        let field = format!("{list}[{index}].name");
        let volume = pod.volumes.iter().find(|volume| volume.name == device.name);
        match volume.map(|volume| &volume.source) {
            None if device.name.is_empty() => errors.missing(field),
            None => errors.add_as(
                super::Cause::NotFound,
                field,
                format!("the pod has no volume `{}`", device.name),
            ),
            Some(_) if !names.insert(&device.name) => errors.add(field, taken),
            Some(Some(Source::PersistentVolumeClaim(_) | Source::Ephemeral(_))) => {}
            Some(_) => errors.add(field, "must be a persistentVolumeClaim or an ephemeral volume"),
        }
        let field = format!("{list}[{index}].devicePath");
        validate_absolute_path(errors, &field, &device.device_path, "container");
        if device.device_path.ends_with('/') {
            errors.add(field, "must not end with a slash");
        } else if !paths.insert(&device.device_path) {
            errors.add(field, taken);
        }
    }
}

/// Validates `mountPropagation` and `recursiveReadOnly`.
fn validate_propagation(errors: &mut Errors, path: &str, mount: &VolumeMount, container: &Container) {
    let context = container.security_context.as_ref();
    let privileged = context.is_some_and(|context| context.privileged == Some(true));
    if mount.mount_propagation == "Bidirectional" && !privileged {
        errors.add(
            format!("{path}.mountPropagation"),
            "Bidirectional is for privileged containers: write HostToContainer, or securityContext: {privileged: true}",
        );
    }
    if mount.recursive_read_only.is_empty() {
        return;
    }
    let path = format!("{path}.recursiveReadOnly");
    if !mount.read_only {
        errors.add(path, "needs readOnly: true");
    } else if !mount.mount_propagation.is_empty() {
        errors.add(path, "cannot be combined with mountPropagation");
    }
}
