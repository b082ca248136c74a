//! The kinds of the Container Storage Interface (Kubernetes, pkg/apis/storage/validation and pkg/apis/storage/v1/defaults.go).

mod attachment;
mod attributes_class;
mod capacity;
mod driver;
mod node;

use crate::name;
use crate::rules::{BuiltinRole, CreatedBy, CreationOrder, KindInfo, Scope};

const IMMUTABLE: &str = "cannot change: delete the object and create it again";

/// The properties that these kinds share. Each of them affects all namespaces, so the roles `view`, `edit` and `admin` have no access.
const fn kind_info(plural: &'static str) -> KindInfo {
    KindInfo {
        api_version: "storage.k8s.io/v1",
        plural,
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false, // programs maintain most of these objects, and deleting an attachment detaches its volume
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    }
}
