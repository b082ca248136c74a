//! The list of built-in kinds. Each kind's specific rules are in its own submodule.
//!
//! To add a kind, add its message and a case of `Object` in `schema/`, a submodule, and two lines below: the `mod` declaration
//! (rustfmt needs it to find the file) and the entry in the list.

pub mod acme;
pub mod address_pool;
mod admission_policy;
pub mod api_service;
pub mod certificate_signing_request;
mod cluster_role;
mod cluster_role_binding;
mod config_map;
pub mod controller_revision;
pub mod cron_job;
mod csi;
mod custom_object;
mod custom_resource_definition;
pub mod daemon_set;
mod deployment;
pub mod dynamic_resources;
pub mod endpoint_slice;
mod endpoints;
pub mod event;
mod flow_control;
pub mod horizontal_pod_autoscaler;
pub mod ingress;
pub mod ingress_class;
pub mod job;
mod lease;
pub mod limit_range;
mod mutating_webhook_configuration;
pub mod namespace;
pub mod network_policy;
pub mod node;
pub mod persistent_volume;
pub mod persistent_volume_claim;
pub mod pod;
pub mod pod_disruption_budget;
mod pod_template;
pub mod priority_class;
mod rbac;
mod replica_set;
pub mod replication_controller;
pub mod resource_quota;
mod role;
mod role_binding;
pub mod runtime_class;
pub mod secret;
pub mod service;
mod service_account;
pub mod service_cidr;
pub mod stateful_set;
pub mod storage_class;
mod validating_webhook_configuration;
pub mod volume_move;
pub mod volume_operations;
pub(crate) mod workload;

use proto::v1::object::Object as Any;
use proto::v1::{self, Object, ObjectMeta};

use crate::object::Typed;
use crate::rules::{KindInfo, KindRules};

/// Generates [`Kind`] from the list, along with the code that differs between schema types only by name. `$d` is a dollar sign,
/// which the nested macro definition needs.
macro_rules! kinds {
    (($d:tt) $($(#[$doc:meta])* $kind:ident $(as $name:literal)? $(: $status:ident)?,)*) => {
        /// A kind of object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind { $($(#[$doc])* $kind,)* }

        impl Kind {
            /// Every kind, in the order of the list.
            pub(crate) const LISTED: [Kind; [$(stringify!($kind)),*].len()] = [$(Kind::$kind),*];

            /// The value of `kind`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Kind::$kind => kinds!(@name $kind $($name)?),)* }
            }

            /// Returns the static properties of the kind.
            pub const fn about(self) -> &'static KindInfo {
                match self { $(Kind::$kind => const { &<v1::$kind as KindRules>::INFO },)* }
            }

            /// Returns an object of this kind with no fields set.
            pub fn empty(self) -> Object {
                match self { $(Kind::$kind => v1::$kind::default().into_object(),)* }
            }

            /// Whether objects of this kind have a status.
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

        /// Evaluates one expression for whichever type an `Object` contains.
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
    (@name $kind:ident) => { stringify!($kind) };
    (@name $kind:ident $name:literal) => { $name };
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

/// Converts a reference to a box into a reference to its content, with the same mutability.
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

// Each kind is followed by its status type, if it has one. ADD NEW KINDS AT THE END. The state's maps use this order, and
// applying a command assigns revisions in it, so members of different versions would otherwise diverge permanently.
kinds! { ($)
    /// A scope for object names.
    Namespace: NamespaceStatus,
    /// A machine that runs pods.
    Node: NodeStatus,
    /// Containers that share a node, an address and volumes.
    Pod: PodStatus,
    /// Configuration as keys and values.
    ConfigMap,
    /// Confidential keys and values.
    Secret,
    /// The identity of a pod's processes.
    ServiceAccount,
    /// RBAC permissions within a namespace.
    Role,
    /// Cluster-wide RBAC permissions.
    ClusterRole,
    /// Grants a role to subjects within a namespace.
    RoleBinding,
    /// Grants a ClusterRole to subjects cluster-wide.
    ClusterRoleBinding,
    /// Replicas of a pod template, with revisions.
    Deployment: DeploymentStatus,
    /// One revision of a deployment.
    ReplicaSet: ReplicaSetStatus,
    /// A report of an occurrence in the cluster.
    Event,
    /// A stable DNS name and address for a set of pods.
    Service: ServiceStatus,
    /// A named pod priority.
    PriorityClass,
    /// Pods that run to completion.
    Job: JobStatus,
    /// Pods with stable identities.
    StatefulSet: StatefulSetStatus,
    /// A current or past revision of a pod template.
    ControllerRevision,
    /// A request for storage that outlives pods.
    PersistentVolumeClaim: PersistentVolumeClaimStatus,
    /// The storage that backs a PersistentVolumeClaim.
    PersistentVolume: PersistentVolumeStatus,
    /// Parameters for provisioning volumes.
    StorageClass,
    /// Creates Jobs on a schedule.
    CronJob: CronJobStatus,
    /// A pod on every node.
    DaemonSet: DaemonSetStatus,
    /// Rules for the ingress and egress traffic of pods.
    NetworkPolicy,
    /// Selects the controller that serves an Ingress.
    IngressClass,
    /// Routes HTTP requests to Services by host and path.
    Ingress: IngressStatus,
    /// Limits voluntary disruptions, such as evictions during a node drain.
    PodDisruptionBudget: PodDisruptionBudgetStatus,
    /// Replicas of a pod template, without revisions.
    ReplicationController: ReplicaSetStatus,
    /// Scales a workload by the resource usage of its pods.
    HorizontalPodAutoscaler: HorizontalPodAutoscalerStatus,
    /// Resource limits and defaults for each pod and PersistentVolumeClaim in a namespace.
    LimitRange,
    /// Limits the total resource usage of a namespace.
    ResourceQuota: ResourceQuotaStatus,
    /// A lock for leader election.
    Lease,
    /// Defines a custom resource.
    CustomResourceDefinition: CustomResourceDefinitionStatus,
    /// A namespaced custom resource.
    CustomObject: CustomObjectStatus,
    /// A cluster-scoped custom resource.
    ClusterCustomObject: CustomObjectStatus,
    /// The backends of a Service.
    EndpointSlice,
    /// The predecessor of EndpointSlice.
    Endpoints,
    /// Admission webhooks that can change or reject requests.
    MutatingWebhookConfiguration,
    /// Admission webhooks that can reject requests.
    ValidatingWebhookConfiguration,
    /// CEL expressions that validate requests.
    ValidatingAdmissionPolicy: ValidatingAdmissionPolicyStatus,
    /// Puts a ValidatingAdmissionPolicy into effect.
    ValidatingAdmissionPolicyBinding,
    /// CEL expressions that change objects before they are stored.
    MutatingAdmissionPolicy,
    /// Puts a MutatingAdmissionPolicy into effect.
    MutatingAdmissionPolicyBinding,
    /// Registers the server of an API group and version.
    ApiService as "APIService": ApiServiceStatus,
    /// A stored pod template.
    PodTemplate,
    /// Selects the container runtime of a pod.
    RuntimeClass,
    /// A request for an X.509 certificate.
    CertificateSigningRequest: CertificateSigningRequestStatus,
    /// An account at an ACME server.
    AcmeIssuer: AcmeIssuerStatus,
    /// The state of an automatic certificate.
    AcmeCertificate: AcmeCertificateStatus,
    /// Addresses for LoadBalancer Services.
    AddressPool: AddressPoolStatus,
    /// Moves the data of a PersistentVolumeClaim to another node.
    VolumeMove: VolumeOperationStatus,
    /// A location and a schedule for volume backups.
    BackupRepository: BackupRepositoryStatus,
    /// One backup of the data of a PersistentVolumeClaim.
    VolumeBackup: VolumeOperationStatus,
    /// Restores or verifies a snapshot of a PersistentVolumeClaim.
    VolumeRestore: VolumeOperationStatus,
    /// Configures how the cluster uses a CSI driver.
    CsiDriver as "CSIDriver",
    /// The CSI drivers that are registered on a node.
    CsiNode as "CSINode",
    /// Attaches a CSI volume to a node.
    VolumeAttachment: VolumeAttachmentStatus,
    /// The free space that a CSI driver reports.
    CsiStorageCapacity as "CSIStorageCapacity",
    /// Volume parameters that a CSI driver can change.
    VolumeAttributesClass,
    /// A category of devices for Dynamic Resource Allocation.
    DeviceClass,
    /// A request for devices.
    ResourceClaim: ResourceClaimStatus,
    /// A template for one ResourceClaim per pod.
    ResourceClaimTemplate,
    /// The devices that a driver publishes.
    ResourceSlice,
    /// Assigns API requests to a priority level.
    FlowSchema: FlowControlStatus,
    /// A share of the API server's concurrent requests.
    PriorityLevelConfiguration: FlowControlStatus,
    /// A range of cluster IPs.
    ServiceCidr as "ServiceCIDR": ServiceCidrStatus,
    /// Records the use of an IP address.
    IpAddress as "IPAddress",
}

/// Built-in kinds of Kubernetes 1.35 (and some removed ones) that are rejected as unsupported, with their plurals and short
/// names.
pub(crate) const UNSUPPORTED: &[(&str, &str, &[&str])] = &[
    ("Binding", "bindings", &[]),
    ("ClusterTrustBundle", "clustertrustbundles", &[]),
    ("ComponentStatus", "componentstatuses", &["cs"]),
    ("Eviction", "evictions", &[]),
    ("Kustomization", "kustomizations", &[]),
    ("LeaseCandidate", "leasecandidates", &[]),
    ("LocalSubjectAccessReview", "localsubjectaccessreviews", &[]),
    ("PodCertificateRequest", "podcertificaterequests", &[]),
    ("PodSecurityPolicy", "podsecuritypolicies", &["psp"]),
    ("Scale", "scales", &[]),
    ("SelfSubjectAccessReview", "selfsubjectaccessreviews", &[]),
    ("SelfSubjectReview", "selfsubjectreviews", &[]),
    ("SelfSubjectRulesReview", "selfsubjectrulesreviews", &[]),
    ("StorageVersion", "storageversions", &[]),
    ("StorageVersionMigration", "storageversionmigrations", &[]),
    ("SubjectAccessReview", "subjectaccessreviews", &[]),
    ("TokenRequest", "tokenrequests", &[]),
    ("TokenReview", "tokenreviews", &[]),
    ("Workload", "workloads", &[]),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;

    /// Members of earlier versions order their state's maps by this list, so the released kinds must keep their positions.
    #[test]
    fn new_kinds_are_appended_to_the_list() {
        let names = Kind::LISTED.map(Kind::as_str).join(" ");
        let released = "Namespace Node Pod ConfigMap Secret ServiceAccount Role ClusterRole RoleBinding \
                        ClusterRoleBinding Deployment ReplicaSet Event";
        assert!(names.starts_with(released), "{names}");
    }

    #[test]
    fn has_status_matches_the_schema() {
        for kind in Kind::LISTED {
            let message =
                schema::message_descriptor(&kind.message_name()).expect("the schema has every kind");
            let has_status = message.get_field_by_name("status").is_some();
            assert_eq!(kind.has_status(), has_status, "{kind}");
        }
    }

    #[test]
    fn supported_kinds_are_not_listed_as_unsupported() {
        for kind in Kind::LISTED {
            let unsupported = UNSUPPORTED.iter().any(|(name, ..)| *name == kind.as_str());
            assert!(!unsupported, "{kind}: remove it from UNSUPPORTED");
        }
    }
}
