//! The kinds that there are: one list, and a file each for what is particular to one.
//!
//! A new kind has its message and a case of `Object` in `schema/`, its file here, and its two lines below: `mod`, since rustfmt
//! finds files by it, and its place in the list.

mod cluster_role;
mod cluster_role_binding;
mod config_map;
mod controller_revision;
pub mod cron_job;
mod custom_object;
mod custom_resource_definition;
pub mod daemon_set;
mod deployment;
pub mod endpoint_slice;
mod endpoints;
pub mod event;
pub mod horizontal_pod_autoscaler;
pub mod ingress;
pub mod ingress_class;
pub mod job;
mod lease;
pub mod limit_range;
pub mod namespace;
pub mod network_policy;
pub mod node;
pub mod persistent_volume;
pub mod persistent_volume_claim;
pub mod pod;
pub mod pod_disruption_budget;
pub mod priority_class;
mod replica_set;
pub mod replication_controller;
pub mod resource_quota;
mod role;
mod role_binding;
pub(crate) mod secret;
pub mod service;
mod service_account;
pub mod stateful_set;
pub mod storage_class;

use proto::v1::object::Object as Any;
use proto::v1::{self, Object, ObjectMeta};

use crate::object::Typed;
use crate::rules::{About, Rules};

/// Makes [`Kind`] of the list, and all that differs between the types of the schema by their names alone. `$d` is a dollar,
/// which the macro that is made in here needs.
macro_rules! kinds {
    (($d:tt) $($(#[$doc:meta])* $kind:ident $(: $status:ident)?,)*) => {
        /// A kind of object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind { $($(#[$doc])* $kind,)* }

        impl Kind {
            /// Every kind, in the order of the list.
            pub(crate) const LISTED: [Kind; [$(stringify!($kind)),*].len()] = [$(Kind::$kind),*];

            /// As in `kind:`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Kind::$kind => stringify!($kind),)* }
            }

            /// What is known of the kind.
            pub const fn about(self) -> &'static About {
                match self { $(Kind::$kind => const { &<v1::$kind as Rules>::ABOUT },)* }
            }

            /// An object that says nothing.
            pub fn empty(self) -> Object {
                match self { $(Kind::$kind => v1::$kind::default().into_object(),)* }
            }

            /// Whether its objects say what was observed of them.
            pub const fn has_status(self) -> bool {
                match self { $(Kind::$kind => kinds!(@has $($status)?),)* }
            }
        }

        $(impl Typed for v1::$kind {
            const KIND: Kind = Kind::$kind;
            type Status = kinds!(@type $($status)?);

            fn into_object(mut self) -> Object {
                Kind::$kind.api_version().clone_into(&mut self.api_version);
                Kind::$kind.as_str().clone_into(&mut self.kind);
                Object { object: Some(Any::$kind(Box::new(self))) }
            }
            fn from_object(object: Object) -> Option<Self> {
                match object.object {
                    Some(Any::$kind(inner)) => Some(*inner),
                    _ => None,
                }
            }
            fn of(object: &Object) -> Option<&Self> {
                match &object.object {
                    Some(Any::$kind(inner)) => Some(inner),
                    _ => None,
                }
            }
            fn metadata(&self) -> Option<&ObjectMeta> {
                self.metadata.as_ref()
            }
            fn spec_equal(&self, other: &Self) -> bool {
                kinds!(@spec self other $($status)?)
            }
            fn status(&self) -> Option<&Self::Status> {
                kinds!(@get self $($status)?)
            }
            fn status_mut(&mut self) -> Option<&mut Option<Self::Status>> {
                kinds!(@change self $($status)?)
            }
        })*

        /// The same expression for whichever type is in an `Object`.
        macro_rules! each {
            ($d any:expr, $d inner:ident => $d then:expr) => {
                match $d any { $(proto::v1::object::Object::$kind(boxed) => {
                    let $d inner = $crate::kinds::Boxed::inner(boxed);
                    $d then
                })* }
            };
        }
        pub(crate) use each;
    };
    (@has) => { false };
    (@has $status:ident) => { true };
    (@type) => { () };
    (@type $status:ident) => { v1::$status };
    (@spec $this:ident $other:ident) => {{ let _ = $other; true }};
    (@spec $this:ident $other:ident $status:ident) => { $this.spec == $other.spec };
    (@get $this:ident) => { None };
    (@get $this:ident $status:ident) => { $this.status.as_ref() };
    (@change $this:ident) => { None };
    (@change $this:ident $status:ident) => { Some(&mut $this.status) };
}

/// What is in a box that is lent, lent in the same way.
pub(crate) trait Boxed {
    type Inner;
    fn inner(self) -> Self::Inner;
}

impl<'a, T> Boxed for &'a Box<T> {
    type Inner = &'a T;
    fn inner(self) -> &'a T {
        self
    }
}

impl<'a, T> Boxed for &'a mut Box<T> {
    type Inner = &'a mut T;
    fn inner(self) -> &'a mut T {
        self
    }
}

// Each with the type of its status, if it has one. NEW KINDS STAND LAST: the state's maps are in this order, and applying gives
// out revisions by it, so that members of two versions would differ for ever.
kinds! { ($)
    /// A room of names.
    Namespace: NamespaceStatus,
    /// A machine that runs pods.
    Node: NodeStatus,
    /// Containers that share a node, an address and volumes.
    Pod: PodStatus,
    /// Configuration as keys and values.
    ConfigMap,
    /// Keys and values that nobody else is to know.
    Secret,
    /// Whom the processes of a pod act for.
    ServiceAccount,
    /// What may be done in a namespace.
    Role,
    /// What may be done anywhere.
    ClusterRole,
    /// Who has a role in a namespace.
    RoleBinding,
    /// Who has a role everywhere.
    ClusterRoleBinding,
    /// Replicas of a pod template, with revisions.
    Deployment: DeploymentStatus,
    /// One revision of a deployment.
    ReplicaSet: ReplicaSetStatus,
    /// Something that happened.
    Event,
    /// One name and one address for pods.
    Service: ServiceStatus,
    /// How important pods are.
    PriorityClass,
    /// Pods that run to their end.
    Job: JobStatus,
    /// Pods with names that last.
    StatefulSet: StatefulSetStatus,
    /// A template that pods have or had.
    ControllerRevision,
    /// Data that outlives pods.
    PersistentVolumeClaim: PersistentVolumeClaimStatus,
    /// Where the data of a claim lie.
    PersistentVolume: PersistentVolumeStatus,
    /// How volumes are made.
    StorageClass,
    /// A Job again and again, at the times of a schedule.
    CronJob: CronJobStatus,
    /// A pod on every node.
    DaemonSet: DaemonSetStatus,
    /// Who may reach pods, and whom they may reach.
    NetworkPolicy,
    /// Who serves which Ingresses.
    IngressClass,
    /// By which names and paths visitors reach Services.
    Ingress: IngressStatus,
    /// How many pods may be missing while nodes are emptied.
    PodDisruptionBudget: PodDisruptionBudgetStatus,
    /// Replicas of a pod template, without revisions.
    ReplicationController: ReplicaSetStatus,
    /// How many replicas there are to be, by what pods use.
    HorizontalPodAutoscaler: HorizontalPodAutoscalerStatus,
    /// What each pod and claim of a namespace may ask for.
    LimitRange,
    /// What a namespace may take in all.
    ResourceQuota: ResourceQuotaStatus,
    /// Who of several programs leads.
    Lease,
    /// A kind that a program brings along.
    CustomResourceDefinition: CustomResourceDefinitionStatus,
    /// An object of such a kind.
    CustomObject: CustomObjectStatus,
    /// The same of a kind that is in no namespace.
    ClusterCustomObject: CustomObjectStatus,
    /// Who serves a Service.
    EndpointSlice,
    /// The same in an older form.
    Endpoints,
}

/// Built-in kinds of Kubernetes 1.35 (and some that were removed) that are not here and are refused by name, with their plurals
/// and short names.
pub(crate) const UNSUPPORTED: &[(&str, &str, &[&str])] = &[
    ("APIService", "apiservices", &[]),
    ("Binding", "bindings", &[]),
    (
        "CertificateSigningRequest",
        "certificatesigningrequests",
        &["csr"],
    ),
    ("ClusterTrustBundle", "clustertrustbundles", &[]),
    ("ComponentStatus", "componentstatuses", &["cs"]),
    ("CSIDriver", "csidrivers", &[]),
    ("CSINode", "csinodes", &[]),
    ("CSIStorageCapacity", "csistoragecapacities", &[]),
    ("DeviceClass", "deviceclasses", &[]),
    ("Eviction", "evictions", &[]),
    ("FlowSchema", "flowschemas", &[]),
    ("Gateway", "gateways", &["gtw"]),
    ("GatewayClass", "gatewayclasses", &["gc"]),
    ("HTTPRoute", "httproutes", &[]),
    ("IPAddress", "ipaddresses", &["ip"]),
    ("Kustomization", "kustomizations", &[]),
    ("LeaseCandidate", "leasecandidates", &[]),
    ("LocalSubjectAccessReview", "localsubjectaccessreviews", &[]),
    ("MutatingAdmissionPolicy", "mutatingadmissionpolicies", &[]),
    (
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        &[],
    ),
    (
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
        &[],
    ),
    ("PodCertificateRequest", "podcertificaterequests", &[]),
    ("PodSecurityPolicy", "podsecuritypolicies", &["psp"]),
    ("PodTemplate", "podtemplates", &[]),
    ("PriorityLevelConfiguration", "prioritylevelconfigurations", &[]),
    ("ResourceClaim", "resourceclaims", &[]),
    ("ResourceClaimTemplate", "resourceclaimtemplates", &[]),
    ("ResourceSlice", "resourceslices", &[]),
    ("RuntimeClass", "runtimeclasses", &[]),
    ("Scale", "scales", &[]),
    ("SelfSubjectAccessReview", "selfsubjectaccessreviews", &[]),
    ("SelfSubjectReview", "selfsubjectreviews", &[]),
    ("SelfSubjectRulesReview", "selfsubjectrulesreviews", &[]),
    ("ServiceCIDR", "servicecidrs", &[]),
    ("StorageVersion", "storageversions", &[]),
    ("StorageVersionMigration", "storageversionmigrations", &[]),
    ("SubjectAccessReview", "subjectaccessreviews", &[]),
    ("TokenRequest", "tokenrequests", &[]),
    ("TokenReview", "tokenreviews", &[]),
    ("ValidatingAdmissionPolicy", "validatingadmissionpolicies", &[]),
    (
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
        &[],
    ),
    (
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
        &[],
    ),
    ("VolumeAttachment", "volumeattachments", &[]),
    ("VolumeAttributesClass", "volumeattributesclasses", &["vac"]),
    ("Workload", "workloads", &[]),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;

    /// The maps of members that are older have this order.
    #[test]
    fn new_kinds_stand_last() {
        let names = Kind::LISTED.map(Kind::as_str).join(" ");
        let released = "Namespace Node Pod ConfigMap Secret ServiceAccount Role ClusterRole RoleBinding \
                        ClusterRoleBinding Deployment ReplicaSet Event";
        assert!(names.starts_with(released), "{names}");
    }

    #[test]
    fn the_list_says_of_which_kinds_the_schema_has_a_status() {
        for kind in Kind::LISTED {
            let message = schema::message(&kind.message()).expect("the schema has every kind");
            let has_status = message.get_field_by_name("status").is_some();
            assert_eq!(kind.has_status(), has_status, "{kind}");
        }
    }

    #[test]
    fn what_is_here_is_not_called_unsupported() {
        for kind in Kind::LISTED {
            let unsupported = UNSUPPORTED.iter().any(|(name, ..)| *name == kind.as_str());
            assert!(
                !unsupported,
                "{kind}: take it off the list of those that are not here"
            );
        }
    }
}
