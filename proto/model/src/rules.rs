//! The interface that every kind implements: [`KindInfo`] for static properties and `KindRules` for behaviour. Nothing has a default, so
//! the compiler requires a new kind to define everything.

use proto::v1::{Condition, PodTemplateSpec};

use crate::InvalidValue;
use crate::object::Typed;
use crate::validate::Errors;

/// The static properties of a kind.
pub struct KindInfo {
    /// The `apiVersion`, such as `apps/v1`.
    pub api_version: &'static str,
    /// The lower-case plural name.
    pub plural: &'static str,
    /// The short names, such as `po`.
    pub short_names: &'static [&'static str],
    /// The categories that include the kind, such as `all`.
    pub categories: &'static [&'static str],
    /// Whether the kind is namespaced.
    pub scope: Scope,
    /// The validator for object names.
    pub validate_name: fn(&str) -> Result<(), InvalidValue>,
    /// The origin of the kind's objects.
    pub created_by: CreatedBy,
    /// Whether `apply --prune` deletes objects that are no longer in the manifests.
    pub pruned: bool,
    /// The least privileged built-in role that may read the kind.
    pub read_by: BuiltinRole,
    /// The least privileged built-in role that may write the kind.
    pub written_by: BuiltinRole,
    /// Whether the objects are stored in the replicated state. Otherwise they are synthesized on read.
    pub stored: bool,
    /// The kind's position in the creation order.
    pub rank: CreationOrder,
    /// If set, the reason why the objects are stored but have no effect yet. Applying one reports this reason to the user.
    pub inactive_reason: Option<&'static str>,
}

impl KindInfo {
    /// Describes a cluster-scoped kind that administrators write and that has no effect, for the given reason.
    pub(crate) const fn inactive(
        api_version: &'static str,
        plural: &'static str,
        reason: &'static str,
    ) -> Self {
        Self {
            api_version,
            plural,
            short_names: &[],
            categories: &[],
            scope: Scope::Cluster,
            validate_name: crate::name::validate_dns1123_subdomain,
            created_by: CreatedBy::Users,
            pruned: true,
            read_by: BuiltinRole::ClusterAdmin,
            written_by: BuiltinRole::ClusterAdmin,
            stored: true,
            rank: CreationOrder::Referenced,
            inactive_reason: Some(reason),
        }
    }
}

/// The scope of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Each object belongs to a namespace.
    Namespaced,
    /// The objects are cluster-scoped.
    Cluster,
}

/// The origin of a kind's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreatedBy {
    /// Users create them.
    Users,
    /// They are created when a machine joins. Users may then modify them.
    NodeJoin,
    /// Only the cluster writes them.
    Cluster {
        /// The kind that users should write instead.
        instead: Option<&'static str>,
    },
}

/// The built-in roles. Each includes the permissions of the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuiltinRole {
    /// `view`: reads everything in a namespace except Secrets and RBAC objects.
    View,
    /// `edit`: manages the workloads in a namespace.
    Edit,
    /// `admin`: also grants permissions in a namespace.
    Admin,
    /// `cluster-admin`: has every permission.
    ClusterAdmin,
}

/// The creation order of kinds. Dependencies come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CreationOrder {
    /// Objects that contain, host or define other objects.
    Foundation,
    /// Objects that pods and other objects reference.
    Referenced,
    /// Objects that create pods.
    Workload,
    /// Pods.
    Pod,
    /// Objects that may refer to any other object: Events and custom resources.
    Dependent,
}

/// The kind-specific behaviour.
pub(crate) trait KindRules: Typed {
    /// The kind's static properties.
    const INFO: KindInfo;
    /// Applies the defaults. It is idempotent. Missing required fields (a spec, a template) stay unset so that `validate` reports
    /// them.
    fn apply_defaults(&mut self);
    /// Validates a defaulted object. Metadata, size and timestamps are validated by code that all kinds share.
    fn validate(&self, errors: &mut Errors);
    /// Validates an update from `before`. Both objects are defaulted.
    fn validate_update(&self, before: &Self, errors: &mut Errors);
    /// Returns the progress towards the desired state. `now` is in seconds since the Unix epoch.
    fn progress(&self, now: i64) -> Progress;
    /// Returns the pod template and related fields, or `None` if the kind creates no pods.
    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>>;
    /// Returns the table row. The row of an empty object provides the headings.
    fn table_row(&self, now: i64) -> Vec<Cell>;
}

/// The status of an object.
pub trait Status: Clone + Default + PartialEq {
    /// Returns the status of a newly created object.
    fn initial() -> Self;
    /// Returns the conditions, or `None` if the status has no such field.
    fn conditions(&self) -> Option<&Vec<Condition>>;
    /// Returns the conditions for modification.
    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>>;
}

/// Defines the methods of `KindRules` for a kind that creates no pods and is in its desired state as soon as it is stored.
macro_rules! passive_kind {
    () => {
        fn progress(&self, _: i64) -> $crate::rules::Progress {
            $crate::rules::Progress::Reached
        }

        fn workload_mut(&mut self) -> Option<$crate::rules::WorkloadFields<'_>> {
            None
        }
    };
}

/// Implements [`Status`] for a type that starts empty and has the field `conditions`.
macro_rules! status_with_conditions {
    ($status:ty) => {
        impl $crate::rules::Status for $status {
            fn initial() -> Self {
                Self::default()
            }

            fn conditions(&self) -> Option<&Vec<::proto::v1::Condition>> {
                Some(&self.conditions)
            }

            fn conditions_mut(&mut self) -> Option<&mut Vec<::proto::v1::Condition>> {
                Some(&mut self.conditions)
            }
        }
    };
}

/// Implements [`Status`] for a type that starts empty and has no field `conditions`.
macro_rules! status_without_conditions {
    ($status:ty) => {
        impl $crate::rules::Status for $status {
            fn initial() -> Self {
                Self::default()
            }

            fn conditions(&self) -> Option<&Vec<::proto::v1::Condition>> {
                None
            }

            fn conditions_mut(&mut self) -> Option<&mut Vec<::proto::v1::Condition>> {
                None
            }
        }
    };
}

pub(crate) use {passive_kind, status_with_conditions, status_without_conditions};

// The status type of kinds without a status.
status_without_conditions!(());

/// An object's progress towards its desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The desired state is reached.
    Reached,
    /// The object is still converging. The string describes its progress.
    Waiting(String),
    /// The desired state cannot be reached. The string gives the reason.
    Failed(String),
}

/// The fields of a workload that describe its pods.
pub struct WorkloadFields<'a> {
    /// The replica count, or `None` if the kind has no such field.
    pub replicas: Option<&'a mut Option<i32>>,
    /// The pod template.
    pub template: &'a mut Option<PodTemplateSpec>,
    /// Whether a template change replaces the existing pods.
    pub rolls_out: bool,
}

/// Whether the named condition has this status, ignoring case.
pub fn has_condition(conditions: &[Condition], name: &str, status: &str) -> bool {
    conditions.iter().any(|condition| {
        condition.r#type.eq_ignore_ascii_case(name) && condition.status.eq_ignore_ascii_case(status)
    })
}

/// One cell of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The column heading.
    pub column: &'static str,
    /// Whether the cell appears only with `-o wide`.
    pub wide_cell: bool,
    /// The cell's content.
    pub text: String,
}

/// A cell that is always shown.
pub(crate) fn cell(column: &'static str, text: impl ToString) -> Cell {
    Cell {
        column,
        wide_cell: false,
        text: text.to_string(),
    }
}

/// A cell that appears only with `-o wide`.
pub(crate) fn wide_cell(column: &'static str, text: impl ToString) -> Cell {
    Cell {
        wide_cell: true,
        ..cell(column, text)
    }
}

/// The NAME cell, which starts nearly every row.
pub(crate) fn name_cell(object: &impl Typed) -> Cell {
    cell("NAME", object.metadata().map_or("", |meta| &meta.name))
}

/// The AGE cell.
pub(crate) fn age_cell(object: &impl Typed, now: i64) -> Cell {
    let created = object
        .metadata()
        .and_then(|meta| meta.creation_timestamp.as_ref());
    cell("AGE", crate::display::age::since(created, now))
}
