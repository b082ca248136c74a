//! The columns of Kubernetes' tables (pkg/printers/internalversion/printers.go). Scripts select columns by position.

use model::Kind;

/// Returns Kubernetes' columns, or `None` if they are `ctl`'s columns, all of them strings.
///
/// A name may be followed by `:TYPE`, and then by `*` for a column of `-o wide`. The type `count` is a number in a column that Kubernetes
/// declares as a string.
pub(super) fn kubernetes_columns(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::CertificateSigningRequest => "Name,Age,SignerName,Requestor,RequestedDuration,Condition",
        Kind::ClusterRole | Kind::Role | Kind::CustomResourceDefinition | Kind::LimitRange => {
            "Name,Created At:date"
        }
        Kind::ClusterRoleBinding | Kind::RoleBinding => "Name,Role,Age,Users*,Groups*,ServiceAccounts*",
        Kind::ConfigMap => "Name,Data:count,Age",
        Kind::ControllerRevision => "Name,Controller,Revision:count,Age",
        Kind::CronJob => {
            "Name,Schedule,Timezone,Suspend:boolean,Active:integer,Last Schedule,Age,Containers*,Images*,Selector*"
        }
        Kind::CsiDriver => {
            "Name,AttachRequired:boolean,PodInfoOnMount:boolean,StorageCapacity:boolean,TokenRequests,RequiresRepublish:boolean,Modes,Age"
        }
        Kind::CsiNode => "Name,Drivers:integer,Age",
        Kind::CsiStorageCapacity => "Name,Created At:date",
        Kind::DaemonSet => {
            "Name,Desired:integer,Current:integer,Ready:integer,Up-to-date:integer,Available:integer,Node Selector,Age,Containers*,Images*,Selector*"
        }
        Kind::Deployment => "Name,Ready,Up-to-date:count,Available:count,Age,Containers*,Images*,Selector*",
        Kind::EndpointSlice => "Name,AddressType,Ports,Endpoints,Age",
        Kind::Event => {
            "Last Seen,Type,Reason,Object,Subobject*,Source*,Message,First Seen*,Count:count*,Name*"
        }
        Kind::FlowSchema => "Name,PriorityLevel,MatchingPrecedence:count,DistinguisherMethod,Age,MissingPL",
        Kind::HorizontalPodAutoscaler => "Name,Reference,Targets,MinPods,MaxPods:count,Replicas:count,Age",
        Kind::IpAddress => "Name,ParentRef",
        Kind::Job => "Name,Status,Completions,Duration,Age,Containers*,Images*,Selector*",
        Kind::MutatingAdmissionPolicy => "Name,Mutations:integer,ParamKind,Age",
        Kind::MutatingAdmissionPolicyBinding | Kind::ValidatingAdmissionPolicyBinding => {
            "Name,PolicyName,ParamRef,Age"
        }
        Kind::MutatingWebhookConfiguration | Kind::ValidatingWebhookConfiguration => {
            "Name,Webhooks:integer,Age"
        }
        Kind::Node => {
            "Name,Status,Roles,Age,Version,Internal-IP*,External-IP*,OS-Image*,Kernel-Version*,Container-Runtime*"
        }
        Kind::PersistentVolume => {
            "Name,Capacity,Access Modes,Reclaim Policy,Status,Claim,StorageClass,VolumeAttributesClass,Reason,Age,VolumeMode*"
        }
        Kind::PersistentVolumeClaim => {
            "Name,Status,Volume,Capacity,Access Modes,StorageClass,VolumeAttributesClass,Age,VolumeMode*"
        }
        Kind::Pod => "Name,Ready,Status,Restarts,Age,IP*,Node*,Nominated Node*,Readiness Gates*",
        Kind::PodDisruptionBudget => "Name,Min Available,Max Unavailable,Allowed Disruptions:integer,Age",
        Kind::PriorityClass => "Name,Value:integer,Global-Default:boolean,Age,PreemptionPolicy",
        Kind::PriorityLevelConfiguration => {
            "Name,Type,NominalConcurrencyShares:count,Queues:count,HandSize:count,QueueLengthLimit:count,Age"
        }
        Kind::ReplicaSet | Kind::ReplicationController => {
            "Name,Desired:integer,Current:integer,Ready:integer,Age,Containers*,Images*,Selector*"
        }
        Kind::Secret => "Name,Type,Data:count,Age",
        Kind::ServiceAccount => "Name,Secrets:count,Age",
        Kind::ServiceCidr => "Name,CIDRs,Age",
        Kind::StorageClass => "Name,Provisioner,ReclaimPolicy,VolumeBindingMode,AllowVolumeExpansion,Age",
        Kind::ValidatingAdmissionPolicy => "Name,Validations:integer,ParamKind,Age",
        Kind::VolumeAttachment => "Name,Attacher,PV,Node,Attached:boolean,Age",
        Kind::VolumeAttributesClass => "Name,DriverName,Age",
        _ => return None,
    })
}
