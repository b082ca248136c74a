//! PersistentVolume: the storage that backs a PersistentVolumeClaim (Kubernetes, pkg/apis/core/validation,
//! ValidatePersistentVolume).

use proto::v1::persistent_volume_spec::Source;
use proto::v1::{Condition, NodeSelector, PersistentVolume, PersistentVolumeSpec, PersistentVolumeStatus};

use super::persistent_volume_claim::{
    ATTRIBUTES_CLASS_REMOVED, FILESYSTEM, READ_WRITE_ONCE_POD, format_access_modes, format_capacity,
    validate_access_modes, validate_size,
};
use crate::csi::BLOCK;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, Status, cell,
};
use crate::validate::{Errors, csi, limits, scheduling, volume};
use crate::{default, name};

/// The reclaim policy that keeps the data.
pub const RETAIN: &str = "Retain";
/// The directory of dynamically provisioned volumes, relative to the agent's data directory.
const PROVISIONED_DIR: &str = "volumes/";

/// Maximum number of mount options. Together they must fit in the one page that the kernel accepts.
const MOUNT_OPTIONS_MAX: usize = 32;
const MOUNT_OPTION_BYTES_MAX: usize = 100;

impl KindRules for PersistentVolume {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "persistentvolumes",
        short_names: &["pv"],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false, // pruning would orphan its data
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default::set_if_empty(&mut spec.volume_mode, FILESYSTEM);
            default::set_if_empty(&mut spec.persistent_volume_reclaim_policy, RETAIN);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validate_size(errors, "spec.capacity", &spec.capacity);
        validate_access_modes(errors, "spec", &spec.access_modes);
        if !spec.storage_class_name.is_empty() {
            errors.check(
                "spec.storageClassName",
                name::validate_dns1123_subdomain(&spec.storage_class_name),
            );
        }
        match &spec.source {
            None => errors.add_required("spec", "needs csi, hostPath, local or nfs as its source"),
            Some(Source::Csi(source)) => csi::validate_persistent_source(errors, "spec.csi", source),
            Some(Source::HostPath(host)) => volume::validate_host_path(errors, "spec.hostPath.path", host),
            Some(Source::Nfs(share)) => volume::validate_nfs(errors, "spec.nfs", share),
            Some(Source::Local(local)) => {
                let uid = self.metadata.as_ref().map_or("", |meta| &meta.uid);
                if uid.is_empty() || local.path != provisioned_path(uid) {
                    let host = proto::v1::HostPathVolumeSource {
                        path: local.path.clone(),
                        ..Default::default()
                    };
                    volume::validate_host_path(errors, "spec.local.path", &host);
                }
                if spec.node_affinity.is_none() {
                    errors.add_required(
                        "spec.nodeAffinity",
                        "is required with local: which node has the directory",
                    );
                }
            }
        }
        if matches!(spec.source, Some(Source::Csi(_))) {
            validate_csi_fields(errors, spec);
        } else {
            reject_csi_fields(errors, spec);
            validate_mount_options(errors, spec);
        }
        validate_affinity(errors, spec);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(new), Some(old)) = (&self.spec, &before.spec) else {
            return;
        };
        let message = "cannot change: the data would not move; create another volume";
        // As in Kubernetes, a volume that predates its driver's support for expansion can get the Secret later.
        let mut source = new.source.clone();
        if let (Some(Source::Csi(new)), Some(Source::Csi(old))) = (&mut source, &old.source)
            && old.controller_expand_secret_ref.is_none()
        {
            new.controller_expand_secret_ref = None;
        }
        if source != old.source {
            errors.add_forbidden("spec", message);
        }
        if (new.volume_mode == BLOCK) != (old.volume_mode == BLOCK) {
            errors.add("spec.volumeMode", "cannot change: create another volume");
        }
        if old.volume_attributes_class_name.is_some() && new.volume_attributes_class_name.is_none() {
            errors.add_forbidden("spec.volumeAttributesClassName", ATTRIBUTES_CLASS_REMOVED);
        }
        if old.node_affinity.is_some() && new.node_affinity != old.node_affinity {
            errors.add_forbidden("spec.nodeAffinity", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let phase = self.status.as_ref().map_or("", |status| &status.phase);
        let is_terminating = self
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        let claim = spec.claim_ref.as_ref();
        let claim = claim.map_or_else(String::new, |claim| format!("{}/{}", claim.namespace, claim.name));
        vec![
            rules::name_cell(self),
            cell("CAPACITY", format_capacity(&spec.capacity)),
            cell("ACCESS MODES", format_access_modes(&spec.access_modes)),
            cell("RECLAIM POLICY", &spec.persistent_volume_reclaim_policy),
            cell("STATUS", if is_terminating { "Terminating" } else { phase }),
            cell("CLAIM", claim),
            cell("STORAGECLASS", &spec.storage_class_name),
            cell(
                "VOLUMEATTRIBUTESCLASS",
                spec.volume_attributes_class_name.as_deref().unwrap_or("<unset>"),
            ),
            cell("REASON", ""),
            rules::age_cell(self, now),
            rules::wide_cell("NODE", node_name(self).unwrap_or_default()),
        ]
    }
}

/// The mount options are not validated, because only the driver interprets them.
fn validate_csi_fields(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    if let Some(class) = &spec.volume_attributes_class_name {
        volume::validate_reference(errors, "spec.volumeAttributesClassName".to_owned(), class);
    }
    if spec.access_modes.len() > 1 && spec.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD) {
        let message = format!("{READ_WRITE_ONCE_POD} cannot be combined with other modes");
        errors.add_forbidden("spec.accessModes", message);
    }
}

fn reject_csi_fields(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    if spec.volume_mode == BLOCK && !matches!(spec.source, Some(Source::Local(_))) {
        errors.add(
            "spec.volumeMode",
            "Block is not supported without a csi or local source: write Filesystem",
        );
    }
    if spec.volume_attributes_class_name.is_some() {
        errors.add_required("spec.csi", "is required with volumeAttributesClassName");
    }
}

fn validate_mount_options(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    let list = "spec.mountOptions";
    if !spec.mount_options.is_empty() && !matches!(spec.source, Some(Source::Nfs(_))) {
        errors.add_forbidden(
            list,
            "is for nfs and csi: other volumes are directories of the node, mounted already",
        );
    }
    if limits::report_excess(
        errors,
        list,
        spec.mount_options.len(),
        MOUNT_OPTIONS_MAX,
        "options",
    ) {
        return;
    }
    for (index, option) in spec.mount_options.iter().enumerate() {
        // A comma would inject further options, which could name another server.
        let is_word = |byte: u8| byte.is_ascii_graphic() && byte != b',';
        let is_ours = ["addr=", "clientaddr="].iter().any(|own| option.starts_with(own));
        let is_good =
            !option.is_empty() && option.len() <= MOUNT_OPTION_BYTES_MAX && option.bytes().all(is_word);
        if !is_good || is_ours {
            errors.add(
                format!("{list}[{index}]"),
                "must be one option, as nfsvers=4.1; addresses come from the server",
            );
        }
    }
}

/// Validates the volume's node affinity.
fn validate_affinity(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    let Some(affinity) = &spec.node_affinity else {
        return;
    };
    match &affinity.required {
        Some(selector) => scheduling::validate_node_selector(errors, "spec.nodeAffinity.required", selector),
        None => errors.add_required(
            "spec.nodeAffinity.required",
            "is required: without a term no node has it",
        ),
    }
}

fn terms(selector: Option<&NodeSelector>) -> &[proto::v1::NodeSelectorTerm] {
    selector.map_or(&[], |selector| &selector.node_selector_terms)
}

/// Returns the node's name if the volume's node affinity selects exactly one node.
pub fn node_name(volume: &PersistentVolume) -> Option<&str> {
    let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?;
    let [term] = terms(affinity.required.as_ref()) else {
        return None;
    };
    term.match_expressions.iter().find_map(|wanted| {
        let is_name = wanted.key == HOSTNAME && wanted.operator == "In";
        match wanted.values.as_slice() {
            [name] if is_name => Some(name.as_str()),
            _ => None,
        }
    })
}

/// The label that holds a node's name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// Returns the unique path of a dynamically provisioned volume.
pub fn provisioned_path(uid: &str) -> String {
    format!("{PROVISIONED_DIR}{uid}/data")
}

/// Whether the cluster provisioned the volume, so that an agent creates and removes its directory.
pub fn is_provisioned(volume: &PersistentVolume) -> bool {
    let source = volume.spec.as_ref().and_then(|spec| spec.source.as_ref());
    matches!(source, Some(Source::Local(local)) if local.path.starts_with(PROVISIONED_DIR))
}

impl Status for PersistentVolumeStatus {
    fn initial() -> Self {
        Self {
            phase: "Available".to_owned(),
            ..Self::default()
        }
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        None
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        None
    }
}
