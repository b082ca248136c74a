//! StorageClass: parameters for provisioning volumes (Kubernetes, pkg/apis/storage/validation).

use proto::v1::{ObjectMeta, StorageClass};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

/// The annotation that marks the default class, which applies to claims that name no class.
pub const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
/// The provisioner of directories on node disks, followed by its aliases from single-node distributions.
const LOCAL: [&str; 4] = [
    "bulkhead.io/local",
    "rancher.io/local-path",
    "k8s.io/minikube-hostpath",
    "docker.io/hostpath",
];
/// The aliases whose original provisioners have no parameters and ignore any that a class sets.
const WITHOUT_PARAMETERS: [&str; 2] = [LOCAL[2], LOCAL[3]];
/// The only supported parameter, and its allowed values.
const BACKING: &str = "backing";
const BACKINGS: [&str; 2] = ["directory", "image"];
/// The provisioner of classes with statically provisioned volumes.
const NOBODY: &str = "kubernetes.io/no-provisioner";
/// The binding mode that delays binding until the claim's first pod is scheduled.
const FIRST_POD: &str = "WaitForFirstConsumer";
/// The names of the built-in classes. Third-party manifests use the last two without defining them, because single-node
/// distributions provide them.
const OF_THE_CLUSTER: [&str; 3] = ["local", "local-path", "standard"];

impl Rules for StorageClass {
    const ABOUT: About = About {
        api_version: "storage.k8s.io/v1",
        plural: "storageclasses",
        short: &["sc"],
        categories: &[],
        scope: Scope::Cluster,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::ClusterAdmin,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {
        default::text(&mut self.reclaim_policy, "Delete");
        default::text(&mut self.volume_binding_mode, "Immediate");
    }

    fn check(&self, errors: &mut Errors) {
        if !self.provisioner.is_empty() && self.provisioner != NOBODY && !makes_volumes(self) {
            let message = format!(
                "unknown provisioner {}: use {} for directories on node disks",
                self.provisioner, LOCAL[0]
            );
            errors.add("provisioner", message);
        }
        let lets_be = WITHOUT_PARAMETERS.contains(&self.provisioner.as_str());
        for (name, value) in self
            .parameters
            .iter()
            .filter(|(name, _)| *name == BACKING || !lets_be)
        {
            if name != BACKING || !makes_volumes(self) {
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

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        // Allow a change between aliases, because third-party manifests may redefine a built-in class.
        let provisioner = match makes_volumes(self) && makes_volumes(before) {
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
                errors.add(field, message);
            }
        }
        if makes_images(self) != makes_images(before) {
            errors.add("parameters", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let mut name = rules::name(self);
        if is_default(self) {
            name.text.push_str(" (default)");
        }
        vec![
            name,
            cell("PROVISIONER", &self.provisioner),
            cell("RECLAIMPOLICY", &self.reclaim_policy),
            cell("VOLUMEBINDINGMODE", &self.volume_binding_mode),
            cell("ALLOWVOLUMEEXPANSION", self.allow_volume_expansion),
            rules::age(self, now),
        ]
    }
}

/// Whether this is a default class.
pub fn is_default(class: &StorageClass) -> bool {
    let meta = class.metadata.as_ref();
    meta.is_some_and(|meta| meta.annotations.get(DEFAULT).is_some_and(|said| said == "true"))
}

/// Whether the class provisions volumes dynamically.
pub fn makes_volumes(class: &StorageClass) -> bool {
    LOCAL.contains(&class.provisioner.as_str())
}

/// Whether the class's volumes are file system images.
pub fn makes_images(class: &StorageClass) -> bool {
    class
        .parameters
        .get(BACKING)
        .is_some_and(|backing| backing == BACKINGS[1])
}

/// Whether claims are bound before a pod uses them.
pub fn is_immediate(class: &StorageClass) -> bool {
    class.volume_binding_mode != FIRST_POD
}

/// Returns the built-in classes. The first is the default.
pub fn of_the_cluster() -> [StorageClass; 3] {
    OF_THE_CLUSTER.map(|name| {
        let mut class = local(name);
        if name == OF_THE_CLUSTER[0] {
            let annotations = &mut class.metadata.get_or_insert_default().annotations;
            annotations.insert(DEFAULT.to_owned(), "true".to_owned());
        }
        class
    })
}

/// Returns a class that provisions a directory on the node of a claim's first pod.
pub fn local(name: &str) -> StorageClass {
    StorageClass {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..ObjectMeta::default()
        }),
        provisioner: LOCAL[0].to_owned(),
        reclaim_policy: "Delete".to_owned(),
        volume_binding_mode: FIRST_POD.to_owned(),
        allow_volume_expansion: true,
        ..StorageClass::default()
    }
}
