//! The differences between the schema and the Go types of Kubernetes 1.34 (k8s.io/api): the fields that are always serialized, the fields
//! that are pointers, and the fields that Kubernetes lacks.

use std::sync::LazyLock;

use serde_json::{Value, json};

use self::Kinds::{All, Except, Only};
use self::Shape::{Alias, Constant, Hidden, Zero};
use crate::schema::{Cardinality, Field, MessageInfo, Type};
use crate::{Kind, quantity};

/// How clients see a field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Shape {
    /// Kubernetes has no such field.
    Hidden,
    /// An unset field is shown with its zero value. Without that, the Python client rejects a whole list, programs dereference nil
    /// pointers, and JSON patch paths do not resolve.
    Zero,
    /// An unset field is shown with this JSON value.
    Constant(&'static str),
    /// The value is repeated under this deprecated name.
    Alias(&'static str),
}

/// The kinds of object in which a rule applies.
#[derive(Clone, Copy)]
enum Kinds {
    All,
    Only(&'static [Kind]),
    Except(&'static [Kind]),
}

const POD: Kinds = Only(&[Kind::Pod]);
const JOB: Kinds = Only(&[Kind::Job]);
/// The kinds whose conditions are of the type `metav1.Condition`.
const META_CONDITIONS: &[Kind] = &[
    Kind::Service,
    Kind::ServiceCidr,
    Kind::PodDisruptionBudget,
    Kind::ValidatingAdmissionPolicy,
];
const PROBED: &[Kind] = &[Kind::Pod, Kind::Job, Kind::PersistentVolumeClaim];
const UPDATED: &[Kind] = &[Kind::Deployment, Kind::CertificateSigningRequest];
/// The kinds that have a generation only in Bulkhead.
const WITHOUT_GENERATION: &[Kind] = &[
    Kind::ApiService,
    Kind::CertificateSigningRequest,
    Kind::HorizontalPodAutoscaler,
    Kind::Namespace,
    Kind::Node,
    Kind::PersistentVolume,
    Kind::PersistentVolumeClaim,
    Kind::ResourceClaim,
    Kind::ResourceQuota,
    Kind::Service,
    Kind::ServiceCidr,
    Kind::VolumeAttachment,
];
const NULL: Shape = Constant("null");

/// The message, its fields, and their shape. The first matching rule applies. A `status` always has the shape [`Zero`].
#[rustfmt::skip]
const RULES: &[(&str, &[&str], Shape, Kinds)] = &[
    ("APIServiceSpec", &["groupPriorityMinimum", "versionPriority"], Zero, All),
    ("CSINodeDriver", &["topologyKeys"], NULL, All),
    ("CSINodeSpec", &["drivers"], NULL, All),
    ("AllocationResult", &["devices"], Zero, All),
    ("ClusterRole", &["rules"], NULL, All),
    ("Condition", &["type", "status"], Zero, All),
    ("Condition", &["reason", "message"], Zero, Only(META_CONDITIONS)),
    ("Condition", &["lastTransitionTime"], NULL, All),
    ("Condition", &["lastProbeTime"], Hidden, Except(PROBED)),
    ("Condition", &["lastUpdateTime"], Hidden, Except(UPDATED)),
    ("Condition", &["lastHeartbeatTime"], Hidden, Except(&[Kind::Node])),
    ("Condition", &["lastProbeTime", "lastUpdateTime", "lastHeartbeatTime"], NULL, All),
    ("Condition", &["observedGeneration"], Hidden, Only(&[Kind::Deployment, Kind::ReplicaSet, Kind::DaemonSet, Kind::Job, Kind::Node])),
    ("Container", &["resources"], Zero, All),
    ("Container", &["terminationMessagePolicy"], Constant(r#""File""#), All),
    ("ContainerStateTerminated", &["startedAt", "finishedAt"], NULL, All),
    ("ContainerStatus", &["name", "image", "imageID", "state", "lastState"], Zero, All),
    ("CronJobSpec", &["suspend"], Zero, All),
    ("CronJobStatus", &["countsFrom", "countsFor"], Hidden, All),
    ("CustomResourceDefinitionStatus", &["conditions", "storedVersions"], NULL, All),
    ("DaemonSetStatus", &["config"], Hidden, All),
    ("DeploymentStatus", &["config"], Hidden, All),
    ("DaemonSetStatus", &["rollout"], Hidden, All),
    ("DeploymentStatus", &["rollout"], Hidden, All),
    ("DeviceCapacity", &["value"], Constant(r#""0""#), All),
    ("Endpoint", &["conditions"], Zero, All),
    ("EndpointPort", &["name"], Zero, Only(&[Kind::EndpointSlice])),
    ("Event", &["metadata", "involvedObject", "source", "reportingComponent", "reportingInstance"], Zero, All),
    ("Event", &["firstTimestamp", "lastTimestamp", "eventTime"], NULL, All),
    ("GRPCAction", &["service"], Zero, All),
    ("HPAScalingRules", &["selectPolicy"], Constant(r#""Max""#), All),
    ("HTTPHeader", &["name", "value"], Zero, All),
    ("HorizontalPodAutoscalerStatus", &["currentMetrics"], NULL, All),
    ("HostIP", &["ip"], Zero, All),
    ("HostPathVolumeSource", &["type"], Zero, All),
    ("IngressStatus", &["loadBalancer"], Zero, All),
    ("IngressStatus", &["conditions"], Hidden, All),
    ("JobSpec", &["suspend", "manualSelector"], Zero, JOB),
    ("JobSpec", &["completionMode"], Constant(r#""NonIndexed""#), JOB),
    ("JobStatus", &["failedInARow", "lastFailureTime", "indexFailures"], Hidden, All),
    ("JobTemplateSpec", &["metadata"], Zero, All),
    ("Lease", &["spec"], Zero, All),
    ("NFSVolumeSource", &["options"], Hidden, All),
    ("Node", &["spec"], Zero, All),
    ("NodeAddress", &["type", "address"], Zero, All),
    ("NodeStatus", &["volumes", "patchedResources"], Hidden, All),
    ("NodeSystemInfo", &["machineID", "bootID", "kernelVersion", "osImage", "operatingSystem", "architecture"], Zero, All),
    ("NodeSystemInfo", &["agentVersion", "cgroupMode", "selinux", "idmappedMounts", "schemaLevel", "certificateIssuer"], Hidden, All),
    ("NodeSystemInfo", &["wireguard", "wireguardKeys", "podTraffic", "certificateExpires"], Hidden, All),
    ("ObjectMeta", &["deletionGracePeriodSeconds"], Hidden, Only(&[Kind::CustomResourceDefinition, Kind::Namespace])),
    ("ObjectMeta", &["generation"], Hidden, Only(WITHOUT_GENERATION)),
    ("OwnerReference", &["apiVersion", "kind", "name", "uid"], Zero, All),
    ("PersistentVolumeClaimTemplate", &["metadata"], Zero, All),
    ("PersistentVolumeClaimVolumeSource", &["volume"], Hidden, All),
    ("PersistentVolumeStatus", &["made", "image", "lineage"], Hidden, All),
    ("PodFailurePolicyOnPodConditionsPattern", &["status"], Constant(r#""True""#), All),
    ("PodIP", &["ip"], Zero, All),
    ("PodSpec", &["dnsPolicy"], Constant(r#""ClusterFirst""#), All),
    ("PodSpec", &["schedulerName"], Constant(r#""default-scheduler""#), All),
    ("PodSpec", &["serviceAccountName"], Alias("serviceAccount"), All),
    ("PodSpec", &["enableServiceLinks"], Constant("true"), POD),
    ("PodSpec", &["preemptionPolicy"], Constant(r#""PreemptLowerPriority""#), POD),
    ("PodSpec", &["priority"], Zero, POD),
    ("PodSpec", &["heldRequests"], Hidden, All),
    ("PodTemplateSpec", &["metadata"], Zero, All),
    ("ProjectedVolumeSource", &["sources"], NULL, All),
    ("ReplicaSetStatus", &["terminatingReplicas"], Hidden, Only(&[Kind::ReplicationController])),
    ("ResourceFieldSelector", &["divisor"], Constant(r#""0""#), All),
    ("Role", &["rules"], NULL, All),
    ("RoleRef", &["apiGroup", "kind", "name"], Zero, All),
    ("RollingUpdateStatefulSetStrategy", &["partition"], Zero, All),
    ("ServiceStatus", &["loadBalancer"], Zero, All),
    ("ServiceStatus", &["endpointSliceDeletions", "endpointsDeletions"], Hidden, All),
    ("StatefulSetOrdinals", &["start"], Zero, All),
    ("StatefulSetSpec", &["serviceName"], Zero, All),
    ("StatefulSetStatus", &["config"], Hidden, All),
    ("StatefulSetStatus", &["rollout"], Hidden, All),
    ("Subject", &["kind", "name"], Zero, All),
    ("Sysctl", &["name", "value"], Zero, All),
    ("TypedLocalObjectReference", &["apiGroup"], NULL, All),
    ("TypedObjectReference", &["apiGroup"], NULL, All),
    ("VolumeError", &["time"], NULL, All),
];

/// Pointers in Go whose zero value the schema cannot tell from an unset field. A field with the option `unsaid` needs no entry.
const POINTERS: [(&str, &[&str]); 11] = [
    ("CustomResourceDefinitionVersion", &["deprecationWarning"]),
    ("Endpoint", &["hostname", "nodeName", "zone"]),
    ("EndpointPort", &["appProtocol"]),
    ("IngressSpec", &["ingressClassName"]),
    ("JobSpec", &["suspend", "manualSelector"]),
    ("PodDNSConfigOption", &["value"]),
    ("PodFailurePolicyOnExitCodesRequirement", &["containerName"]),
    ("PodSpec", &["priority", "runtimeClassName", "setHostnameAsFQDN"]),
    ("SeccompProfile", &["localhostProfile"]),
    ("ServicePort", &["appProtocol"]),
    ("StorageClass", &["allowVolumeExpansion"]),
];

/// A rule for one field.
pub(crate) struct Rule {
    number: u32,
    kinds: Kinds,
    pub(crate) shape: Shape,
    /// The parsed value of a [`Constant`].
    pub(crate) value: Value,
}

/// The rules of each message, by its index.
static BY_MESSAGE: LazyLock<Vec<Vec<Rule>>> = LazyLock::new(|| {
    let all = MessageInfo::all().iter();
    all.map(collect_rules).collect()
});

fn collect_rules(message: &MessageInfo) -> Vec<Rule> {
    let is_api = message.full_name.starts_with("bulkhead.v1.");
    let own = RULES
        .iter()
        .filter(|(name, ..)| is_api && *name == message.name());
    let own = own.flat_map(|(_, fields, shape, kinds)| fields.iter().map(|name| (*name, *shape, *kinds)));
    let status = message.field("status").and_then(|it| it.value_type.message());
    let rules = own.chain(status.map(|_| ("status", Zero, All)));
    let rules = rules.filter_map(|(name, shape, kinds)| {
        let value = match shape {
            Constant(json) => serde_json::from_str(json).expect("a test parses every constant"),
            _ => Value::Null,
        };
        Some(Rule {
            number: message.field(name)?.number,
            kinds,
            shape,
            value,
        })
    });
    rules.collect()
}

/// The rules of one message within an object of one kind.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rules(&'static [Rule], Option<Kind>);

impl Rules {
    pub(crate) fn new(message: &MessageInfo, kind: Option<Kind>) -> Self {
        Self(&BY_MESSAGE[message.index], kind)
    }

    pub(crate) fn find(self, field: &Field) -> Option<&'static Rule> {
        let is_among = |kinds: &[Kind]| self.1.is_some_and(|kind| kinds.contains(&kind));
        let mut own = self.0.iter().filter(|rule| rule.number == field.number);
        own.find(|rule| match rule.kinds {
            All => true,
            Only(kinds) => is_among(kinds),
            Except(kinds) => !is_among(kinds),
        })
    }
}

/// Returns the JSON of a field's zero value.
pub(crate) fn zero_json(field: &Field) -> &'static str {
    match (field.cardinality, field.value_type) {
        (Cardinality::List, _) => "[]",
        (Cardinality::Map, _) | (_, Type::Message(_)) => "{}",
        (_, Type::String | Type::Bytes) => r#""""#,
        (_, Type::Bool) => "false",
        _ => "0",
    }
}

/// Returns the JSON of the value of a field's `unsaid` option.
pub(crate) fn unsaid_json(field: &Field) -> Option<String> {
    let unsaid = field.options().implicit_value?;
    Some(match field.value_type {
        Type::String => format!("\"{unsaid}\""),
        _ => unsaid.to_owned(),
    })
}

/// Whether writing this value is equivalent to leaving the field unset.
pub(super) fn is_no_op(message: &MessageInfo, name: &str, json: &str) -> bool {
    match message.field(name) {
        Some(field) => {
            json == "null"
                || !field.has_presence && json == zero_json(field)
                || unsaid_json(field).as_deref() == Some(json)
        }
        None => serde_json::from_str(json).is_ok_and(|value| is_kept_no_op(message.name(), name, &value)),
    }
}

/// Whether clients get back a no-op value only if it is recorded.
pub(super) fn needs_spelling(kind: Kind, message: &MessageInfo, name: &str, json: &str) -> bool {
    let Some(field) = message.field(name) else {
        return true;
    };
    let shown = match Rules::new(message, Some(kind)).find(field).map(|rule| rule.shape) {
        Some(Zero) => zero_json(field),
        Some(Constant(json)) => json,
        _ => "null",
    };
    let is_pointer = |(known, fields): &(&str, &[&str])| *known == message.name() && fields.contains(&name);
    json != "null"
        && json != shown
        && (unsaid_json(field).as_deref() == Some(json) || POINTERS.iter().any(is_pointer))
}

/// Whether this is a well-formed value of a field that the schema lacks, has no effect, and is returned to clients. The check is exact,
/// because one malformed value would make typed clients reject a whole list.
pub(crate) fn is_kept_no_op(message: &str, name: &str, value: &Value) -> bool {
    let all = |holds: fn(&str, &Value) -> bool| {
        let fields = value.as_object();
        fields.is_some_and(|fields| fields.iter().all(|(name, value)| holds(name, value)))
    };
    match (message, name) {
        // Every node runs Linux.
        ("PodSpec", "os") => *value == json!({ "name": "linux" }),
        // The kubelet ignores these options on Linux.
        ("PodSecurityContext" | "SecurityContext", "windowsOptions") => all(|name, value| match name {
            "gmsaCredentialSpec" | "gmsaCredentialSpecName" | "runAsUserName" => value.is_string(),
            "hostProcess" => value.as_bool() == Some(false),
            _ => false,
        }),
        ("VolumeResources", "limits") => all(|name, value| {
            name == "storage" && value.as_str().is_some_and(|text| quantity::parse(text).is_ok())
        }),
        ("ServiceSpec", "ipFamilyPolicy") => value == "PreferDualStack",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_names_a_field_of_the_schema() {
        let rules = RULES.iter().map(|(message, fields, ..)| (*message, *fields));
        for (message, fields) in rules.chain(POINTERS) {
            let message = MessageInfo::get(&format!("bulkhead.v1.{message}"));
            assert!(!BY_MESSAGE.is_empty());
            for name in fields {
                assert!(message.field(name).is_some(), "{}.{name}", message.name());
            }
        }
    }
}
