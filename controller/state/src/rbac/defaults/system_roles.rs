//! Kubernetes' `system:*` roles that charts bind, limited to the resources that Bulkhead serves (Kubernetes,
//! plugin/pkg/auth/authorizer/rbac/bootstrappolicy).

use model::object;
use proto::v1::{ClusterRole, Object, PolicyRule, Role};

use super::{group_binding, meta, rule};
use crate::rbac::SERVICE_ACCOUNTS_GROUP;

const ISSUER_DISCOVERY: &str = "system:service-account-issuer-discovery";
/// The Role with which an aggregated API server reads the CA of its clients.
const AUTHENTICATION_READER: &str = "extension-apiserver-authentication-reader";
const READ: &str = "get list watch";

/// API groups, resources, verbs and resource names, each separated by spaces. The core group is `core`. A rule without groups has URL
/// paths in place of resources.
type Rule = (&'static str, &'static str, &'static str, &'static str);

const RECORD_EVENTS: Rule = ("core events.k8s.io", "events", "create patch update", "");

const fn approver(signer: &'static str) -> Rule {
    ("certificates.k8s.io", "signers", "approve", signer)
}

const CLUSTER_ROLES: &[(&str, &[Rule])] = &[
    (
        "system:basic-user",
        &[
            (
                "authorization.k8s.io",
                "selfsubjectaccessreviews selfsubjectrulesreviews",
                "create",
                "",
            ),
            ("authentication.k8s.io", "selfsubjectreviews", "create", ""),
        ],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[approver("kubernetes.io/kube-apiserver-client")],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[approver("kubernetes.io/kube-apiserver-client-kubelet")],
    ),
    (
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[approver("kubernetes.io/kubelet-serving")],
    ),
    (
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[approver("kubernetes.io/legacy-unknown")],
    ),
    (
        "system:discovery",
        &[(
            "",
            "/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/",
            "get",
            "",
        )],
    ),
    (
        "system:heapster",
        &[("core", "events namespaces nodes pods", READ, "")],
    ),
    (
        "system:kube-aggregator",
        &[("core", "endpoints services", READ, "")],
    ),
    (
        "system:kube-dns",
        &[("core", "endpoints services", "list watch", "")],
    ),
    (
        "system:kube-scheduler",
        &[
            RECORD_EVENTS,
            ("coordination.k8s.io", "leases", "create", ""),
            (
                "coordination.k8s.io",
                "leases",
                "get list update watch",
                "kube-scheduler",
            ),
            (
                "core",
                "namespaces nodes persistentvolumeclaims persistentvolumes replicationcontrollers services",
                READ,
                "",
            ),
            ("core", "pods", "delete get list watch", ""),
            ("core", "bindings pods/binding", "create", ""),
            ("core", "pods/status", "patch update", ""),
            ("apps", "replicasets statefulsets", READ, ""),
            ("policy", "poddisruptionbudgets", READ, ""),
            ("authentication.k8s.io", "tokenreviews", "create", ""),
            ("authorization.k8s.io", "subjectaccessreviews", "create", ""),
            ("core", "pods/finalizers", "update", ""),
            (
                "storage.k8s.io",
                "csidrivers csinodes csistoragecapacities volumeattachments",
                READ,
                "",
            ),
            ("resource.k8s.io", "deviceclasses resourceslices", READ, ""),
            (
                "resource.k8s.io",
                "resourceclaims resourceclaims/status",
                "get list patch update watch",
                "",
            ),
        ],
    ),
    (
        "system:monitoring",
        &[(
            "",
            "/healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/*",
            "get",
            "",
        )],
    ),
    (
        "system:node-problem-detector",
        &[
            ("core", "nodes", "get", ""),
            ("core", "nodes/status", "patch", ""),
            RECORD_EVENTS,
        ],
    ),
    (
        "system:persistent-volume-provisioner",
        &[
            ("core", "persistentvolumes", "create delete get list watch", ""),
            ("core", "persistentvolumeclaims", "get list update watch", ""),
            ("storage.k8s.io", "storageclasses", READ, ""),
            ("core", "events", "watch", ""),
            RECORD_EVENTS,
        ],
    ),
    (
        "system:public-info-viewer",
        &[("", "/healthz /livez /readyz /version /version/", "get", "")],
    ),
    (
        ISSUER_DISCOVERY,
        &[(
            "",
            "/.well-known/openid-configuration /.well-known/openid-configuration/ /openid/v1/jwks /openid/v1/jwks/",
            "get",
            "",
        )],
    ),
    (
        "system:volume-scheduler",
        &[
            (
                "core",
                "persistentvolumeclaims persistentvolumes",
                "get list patch update watch",
                "",
            ),
            ("storage.k8s.io", "storageclasses", READ, ""),
        ],
    ),
];

pub(super) fn objects() -> impl Iterator<Item = Object> {
    let roles = CLUSTER_ROLES.iter().map(|(name, rules)| {
        object::from(ClusterRole {
            metadata: Some(meta(name)),
            rules: rules.iter().map(policy_rule).collect(),
            ..Default::default()
        })
    });
    let mut reader = object::from(Role {
        metadata: Some(meta(AUTHENTICATION_READER)),
        rules: vec![policy_rule(&(
            "core",
            "configmaps",
            READ,
            "extension-apiserver-authentication",
        ))],
        ..Default::default()
    });
    "kube-system".clone_into(&mut object::meta_mut(&mut reader).namespace);
    let binding = object::from(group_binding(ISSUER_DISCOVERY, SERVICE_ACCOUNTS_GROUP));
    roles.chain([reader, binding])
}

/// Whether one of [`objects`] has this name.
pub(super) fn contains(name: &str) -> bool {
    name == AUTHENTICATION_READER || CLUSTER_ROLES.iter().any(|(own, _)| *own == name)
}

fn policy_rule(&(groups, resources, verbs, names): &Rule) -> PolicyRule {
    let words = |text: &'static str| Vec::from_iter(text.split_whitespace());
    let groups = Vec::from_iter(
        groups
            .split_whitespace()
            .map(|group| if group == "core" { "" } else { group }),
    );
    let mut rule = rule(&groups, &words(resources), &words(verbs));
    rule.resource_names = names.split_whitespace().map(str::to_owned).collect();
    if groups.is_empty() {
        rule.non_resource_ur_ls = std::mem::take(&mut rule.resources);
    }
    rule
}
