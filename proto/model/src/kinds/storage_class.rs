//! StorageClass: parameters for provisioning volumes (Kubernetes, pkg/apis/storage/validation).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use proto::v1::{ObjectMeta, StorageClass};

use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{Errors, limits};
use crate::{default, name};

/// The annotation that marks the default class, which applies to claims that name no class.
pub const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
/// The provisioner of directories on node disks, followed by its aliases from single-node distributions.
const LOCAL_PROVISIONERS: [&str; 4] = [
    "bulkhead.io/local",
    "rancher.io/local-path",
    "k8s.io/minikube-hostpath",
    "docker.io/hostpath",
];
/// The aliases whose original provisioners have no parameters and ignore any that a class sets.
const WITHOUT_PARAMETERS: [&str; 2] = [LOCAL_PROVISIONERS[2], LOCAL_PROVISIONERS[3]];
/// The only supported parameter, and its allowed values.
const BACKING: &str = "backing";
const BACKINGS: [&str; 2] = ["directory", "image"];
/// The provisioner of classes with statically provisioned volumes.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The binding mode that delays binding until the claim's first pod is scheduled.
const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";
/// The names of the built-in classes. Third-party manifests use the last two without defining them, because single-node
/// distributions provide them.
const BUILTIN_NAMES: [&str; 3] = ["local", IMPLIED_NAME, "standard"];
/// The name of [`implied_class`].
pub const IMPLIED_NAME: &str = "local-path";

/// Maximum number of parameters, as in Kubernetes (`maxProvisionerParameterLen`).
pub(super) const PARAMETERS_MAX: usize = 512;
/// Maximum number of label values in `allowedTopologies`. Scheduling compares each node with all of them.
const TOPOLOGY_VALUES_MAX: usize = 1024;

impl KindRules for StorageClass {
    const INFO: KindInfo = KindInfo {
        api_version: "storage.k8s.io/v1",
        plural: "storageclasses",
        short_names: &["sc"],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        default::set_if_empty(&mut self.reclaim_policy, "Delete");
        default::set_if_empty(&mut self.volume_binding_mode, "Immediate");
    }

    fn validate(&self, errors: &mut Errors) {
        validate_topologies(errors, self);
        if is_external(self) {
            errors.check(
                "provisioner",
                name::validate_label_key(&self.provisioner.to_ascii_lowercase()),
            );
            limits::report_excess(
                errors,
                "parameters",
                self.parameters.len(),
                PARAMETERS_MAX,
                "parameters",
            );
            return;
        }
        if !self.mount_options.is_empty() && provisions_volumes(self) {
            errors.add(
                "mountOptions",
                "has no effect on directories of a node: remove it",
            );
        }
        let ignores_parameters = WITHOUT_PARAMETERS.contains(&self.provisioner.as_str());
        for (name, value) in self
            .parameters
            .iter()
            .filter(|(name, _)| *name == BACKING || !ignores_parameters)
        {
            if name != BACKING || !provisions_volumes(self) {
                let message = format!("`{name}` is not a parameter of {}: remove it", self.provisioner);
                errors.add("parameters", message);
            } else if !BACKINGS.contains(&value.as_str()) {
                errors.add(
                    "parameters",
                    format!("{BACKING} must be directory or image, is `{value}`"),
                );
            }
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        // Allow a change between aliases, because third-party manifests may redefine a built-in class.
        let provisioner = match provisions_volumes(self) && provisions_volumes(before) {
            true => &self.provisioner,
            false => &before.provisioner,
        };
        let message = "cannot change: delete the class and create it again";
        for (field, is, was) in [
            ("provisioner", &self.provisioner, provisioner),
            ("reclaimPolicy", &self.reclaim_policy, &before.reclaim_policy),
            (
                "volumeBindingMode",
                &self.volume_binding_mode,
                &before.volume_binding_mode,
            ),
        ] {
            if is != was {
                errors.add_forbidden(field, message);
            }
        }
        let has_changed = match is_external(self) {
            true => self.parameters != before.parameters,
            false => is_image_backed(self) != is_image_backed(before),
        };
        if has_changed {
            errors.add("parameters", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let mut name = rules::name_cell(self);
        if is_default(self) {
            name.text.push_str(" (default)");
        }
        vec![
            name,
            cell("PROVISIONER", &self.provisioner),
            cell("RECLAIMPOLICY", &self.reclaim_policy),
            cell("VOLUMEBINDINGMODE", &self.volume_binding_mode),
            cell("ALLOWVOLUMEEXPANSION", self.allow_volume_expansion),
            rules::age_cell(self, now),
        ]
    }
}

fn validate_topologies(errors: &mut Errors, class: &StorageClass) {
    let requirements = class
        .allowed_topologies
        .iter()
        .flat_map(|term| &term.match_label_expressions);
    let count = requirements
        .map(|requirement| requirement.values.len().max(1))
        .sum::<usize>();
    let count = count.max(class.allowed_topologies.len());
    if limits::report_excess(errors, "allowedTopologies", count, TOPOLOGY_VALUES_MAX, "values") {
        return;
    }
    for (term, requirements) in class.allowed_topologies.iter().enumerate() {
        for (index, requirement) in requirements.match_label_expressions.iter().enumerate() {
            let path = format!("allowedTopologies[{term}].matchLabelExpressions[{index}].key");
            errors.check(path, name::validate_label_key(&requirement.key));
        }
    }
}

/// Whether `allowedTopologies` allows a node with these labels. A term without requirements matches no node.
pub fn allows_node(class: &StorageClass, labels: &BTreeMap<String, String>) -> bool {
    let mut terms = class
        .allowed_topologies
        .iter()
        .map(|term| &term.match_label_expressions);
    class.allowed_topologies.is_empty()
        || terms.any(|requirements| {
            let mut all = requirements.iter();
            !requirements.is_empty()
                && all.all(|it| labels.get(&it.key).is_some_and(|value| it.values.contains(value)))
        })
}

/// Whether a program outside Bulkhead provisions the class's volumes.
pub fn is_external(class: &StorageClass) -> bool {
    !class.provisioner.is_empty() && class.provisioner != NO_PROVISIONER && !provisions_volumes(class)
}

/// Whether this is a default class.
pub fn is_default(class: &StorageClass) -> bool {
    let meta = class.metadata.as_ref();
    meta.is_some_and(|meta| meta.annotations.get(DEFAULT).is_some_and(|value| value == "true"))
}

/// Whether the built-in provisioner creates the class's volumes.
pub fn provisions_volumes(class: &StorageClass) -> bool {
    LOCAL_PROVISIONERS.contains(&class.provisioner.as_str())
}

/// Whether the class's volumes are file system images.
pub fn is_image_backed(class: &StorageClass) -> bool {
    class
        .parameters
        .get(BACKING)
        .is_some_and(|backing| backing == BACKINGS[1])
}

/// Whether claims are bound before a pod uses them.
pub fn is_immediate(class: &StorageClass) -> bool {
    class.volume_binding_mode != WAIT_FOR_FIRST_CONSUMER
}

/// Returns the built-in classes. The first is the default.
pub fn builtin_classes() -> [StorageClass; 3] {
    BUILTIN_NAMES.map(|name| {
        let mut class = local_class(name);
        if name == BUILTIN_NAMES[0] {
            let annotations = &mut class.metadata.get_or_insert_default().annotations;
            annotations.insert(DEFAULT.to_owned(), "true".to_owned());
        }
        class
    })
}

/// Returns the class `local-path`, which claims can name although it is not stored. The Helm chart of local-path-provisioner creates a
/// class of this name, and Helm refuses to install over an existing object.
pub fn implied_class() -> &'static StorageClass {
    static CLASS: LazyLock<StorageClass> = LazyLock::new(|| local_class(IMPLIED_NAME));
    &CLASS
}

/// Returns a class that provisions a directory on the node of a claim's first pod.
pub fn local_class(name: &str) -> StorageClass {
    StorageClass {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..ObjectMeta::default()
        }),
        provisioner: LOCAL_PROVISIONERS[0].to_owned(),
        reclaim_policy: "Delete".to_owned(),
        volume_binding_mode: WAIT_FOR_FIRST_CONSUMER.to_owned(),
        allow_volume_expansion: true,
        ..StorageClass::default()
    }
}
