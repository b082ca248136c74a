//! APIService: registers the server of an API group and version (Kubernetes, kube-aggregator/pkg/apis/apiregistration/validation).

use proto::v1::{ApiService, ApiServiceReference, ApiServiceSpec, ApiServiceStatus, Condition};

use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{Cause, Errors};
use crate::{Kind, name};

/// The condition that reports whether the server responds.
pub const AVAILABLE: &str = "Available";
/// The namespace of [`AUTHENTICATION_CONFIG_MAP`].
pub const SYSTEM_NAMESPACE: &str = "kube-system";
/// The ConfigMap from which aggregated APIs learn how to authenticate clients.
pub const AUTHENTICATION_CONFIG_MAP: &str = "extension-apiserver-authentication";
/// The port of a Service reference that names none.
const DEFAULT_PORT: i32 = 443;
const GROUP_PRIORITY_MAX: i32 = 20_000;
const VERSION_PRIORITY_MAX: i32 = 1000;
/// Built-in group versions without a kind in the schema.
const REVIEW_VERSIONS: [&str; 4] = [
    "authentication.k8s.io/v1",
    "authorization.k8s.io/v1",
    "autoscaling/v1",
    "events.k8s.io/v1",
];

impl KindRules for ApiService {
    const INFO: KindInfo = KindInfo {
        api_version: "apiregistration.k8s.io/v1",
        plural: "apiservices",
        short_names: &[],
        categories: &["api-extensions"],
        scope: Scope::Cluster,
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(service) = self.spec.as_mut().and_then(|spec| spec.service.as_mut()) {
            service.port.get_or_insert(DEFAULT_PORT);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let expected = format!("{}.{}", spec.version, spec.group);
        if self.metadata.as_ref().is_some_and(|meta| meta.name != expected) {
            errors.add(
                "metadata.name",
                format!("must be `spec.version+\".\"+spec.group`: {expected:?}"),
            );
        }
        if spec.version != "v1" || !spec.group.is_empty() {
            errors.check("spec.group", name::validate_dns1123_subdomain(&spec.group));
        }
        errors.check("spec.version", name::validate_dns1123_label(&spec.version));
        let group_priority = "spec.groupPriorityMinimum".to_owned();
        errors.range(group_priority, spec.group_priority_minimum, 1, GROUP_PRIORITY_MAX);
        let version_priority = "spec.versionPriority".to_owned();
        errors.range(version_priority, spec.version_priority, 1, VERSION_PRIORITY_MAX);
        match &spec.service {
            Some(service) => validate_remote(spec, service, errors),
            None => validate_local(spec, errors),
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        match availability(self) {
            _ if service(self).is_none() => Progress::Reached,
            Some(condition) if condition.status == "True" => Progress::Reached,
            Some(condition) => Progress::Waiting(condition.message.clone()),
            None => Progress::Waiting("the server has not been checked yet".to_owned()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let server = service(self).map(|service| format!("{}/{}", service.namespace, service.name));
        let available = match availability(self) {
            None => "Unknown".to_owned(),
            Some(condition) if condition.status == "True" || condition.reason.is_empty() => {
                condition.status.clone()
            }
            Some(condition) => format!("{} ({})", condition.status, condition.reason),
        };
        vec![
            rules::name_cell(self),
            cell("SERVICE", server.as_deref().unwrap_or("Local")),
            cell("AVAILABLE", available),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(ApiServiceStatus);

/// Returns the Service of an aggregated API, or `None` for a local one.
pub fn service(api: &ApiService) -> Option<&ApiServiceReference> {
    api.spec.as_ref()?.service.as_ref()
}

/// Returns the port of a validated Service reference.
pub fn port(service: &ApiServiceReference) -> u16 {
    u16::try_from(service.port.unwrap_or(DEFAULT_PORT)).unwrap_or_default()
}

/// Whether the leader creates this object for the aggregation layer in every cluster.
pub fn is_built_in_object(kind: Kind, namespace: &str, name: &str) -> bool {
    match kind {
        Kind::ApiService => name
            .split_once('.')
            .is_some_and(|(version, group)| built_in_versions().contains(&(group, version))),
        Kind::ConfigMap => namespace == SYSTEM_NAMESPACE && name == AUTHENTICATION_CONFIG_MAP,
        _ => false,
    }
}

/// Returns the Available condition.
pub fn availability(api: &ApiService) -> Option<&Condition> {
    let conditions = &api.status.as_ref()?.conditions;
    conditions.iter().find(|condition| condition.r#type == AVAILABLE)
}

/// Returns the group and version of each built-in API that no APIService can replace. The metrics API is replaceable and not included.
pub fn built_in_versions() -> Vec<(&'static str, &'static str)> {
    let kinds = Kind::ALL.into_iter().filter(|kind| !kind.is_custom());
    let all = kinds.map(Kind::api_version).chain(REVIEW_VERSIONS);
    let mut all: Vec<_> = all
        .map(|text| text.split_once('/').unwrap_or(("", text)))
        .collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn validate_local(spec: &ApiServiceSpec, errors: &mut Errors) {
    if !spec.ca_bundle.is_empty() {
        errors.add("spec.caBundle", "local APIServices may not have a caBundle");
    }
    if spec.insecure_skip_tls_verify {
        errors.add(
            "spec.insecureSkipTLSVerify",
            "local APIServices may not have insecureSkipTLSVerify",
        );
    }
}

fn validate_remote(spec: &ApiServiceSpec, service: &ApiServiceReference, errors: &mut Errors) {
    if built_in_versions().contains(&(spec.group.as_str(), spec.version.as_str())) {
        let message = "a built-in API cannot be replaced; only metrics.k8s.io can";
        errors.add_as(Cause::Forbidden, "spec.service", message);
    }
    errors.required("spec.service.namespace".to_owned(), &service.namespace);
    errors.required("spec.service.name".to_owned(), &service.name);
    let port = service.port.unwrap_or(DEFAULT_PORT);
    errors.range("spec.service.port".to_owned(), port, 1, u16::MAX.into());
    if spec.insecure_skip_tls_verify && !spec.ca_bundle.is_empty() {
        errors.add(
            "spec.insecureSkipTLSVerify",
            "may not be true if caBundle is present",
        );
    }
}
