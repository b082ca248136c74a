//! StorageClass: how the volumes of claims are made (Kubernetes, pkg/apis/storage/validation).

use proto::v1::{ObjectMeta, StorageClass};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

/// Of the class whose volumes claims get that name none.
pub const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
/// Who makes directories on the disks of nodes; the others are names of the same in clusters of one machine.
const LOCAL: [&str; 4] = [
    "bulkhead.io/local",
    "rancher.io/local-path",
    "k8s.io/minikube-hostpath",
    "docker.io/hostpath",
];
/// Those of them that have no parameters where they come from, and let be whatever a class that was written for another one has.
const WITHOUT_PARAMETERS: [&str; 2] = [LOCAL[2], LOCAL[3]];
/// The one parameter, and what a volume may be by it.
const BACKING: &str = "backing";
const BACKINGS: [&str; 2] = ["directory", "image"];
/// Of classes whose volumes people write.
const NOBODY: &str = "kubernetes.io/no-provisioner";
/// A claim gets its volume with its first pod.
const FIRST_POD: &str = "WaitForFirstConsumer";
/// Names of the classes that every cluster has. Manifests of others name the last two, as clusters of one machine have them, and
/// bring none.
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
                "nobody here makes volumes of {}: write {}, for directories on the disks of nodes",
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
                let message = format!("`{name}` means nothing to {}: remove it", self.provisioner);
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
        // Another name of the same: manifests of others bring classes that are there already.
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

/// Whether claims that name no class get its volumes.
pub fn is_default(class: &StorageClass) -> bool {
    let meta = class.metadata.as_ref();
    meta.is_some_and(|meta| meta.annotations.get(DEFAULT).is_some_and(|said| said == "true"))
}

/// Whether claims of the class have volumes made.
pub fn makes_volumes(class: &StorageClass) -> bool {
    LOCAL.contains(&class.provisioner.as_str())
}

/// Whether those volumes are file systems in files.
pub fn makes_images(class: &StorageClass) -> bool {
    class
        .parameters
        .get(BACKING)
        .is_some_and(|backing| backing == BACKINGS[1])
}

/// Whether its claims get their volumes before they have pods.
pub fn is_immediate(class: &StorageClass) -> bool {
    class.volume_binding_mode != FIRST_POD
}

/// The classes that every cluster has; the first is the default.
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

/// A class of this name whose claims get a directory on the node of their first pod.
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
