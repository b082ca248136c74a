//! IngressClass: selects the controller that serves an Ingress (Kubernetes, pkg/apis/networking/validation).

pub mod settings;

use proto::v1::{IngressClass, IngressClassParametersReference, IngressClassSpec, ObjectMeta};

use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

pub use settings::ProxySettings;

/// The annotation that marks the default class, which applies to Ingresses that name no class.
pub const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// The name of the built-in ingress controller.
pub const CONTROLLER: &str = "bulkhead.io/ingress";
/// The name of the built-in class.
pub const BUILTIN_NAME: &str = "bulkhead";
/// Class names that manifests use because common controllers create them. Unless such a class exists in the cluster, the built-in
/// controller serves its Ingresses, and either supports or explicitly rejects each of their annotations.
pub const EMULATED_CLASSES: [&str; 2] = ["nginx", "traefik"];
/// Maximum length of a controller name, as in Kubernetes.
const CONTROLLER_BYTES_MAX: usize = 250;

impl KindRules for IngressClass {
    const INFO: KindInfo = KindInfo {
        api_version: "networking.k8s.io/v1",
        plural: "ingressclasses",
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(parameters) = self.spec.as_mut().and_then(|spec| spec.parameters.as_mut()) {
            default::set_if_empty(&mut parameters.scope, "Cluster");
        }
    }

    fn validate(&self, errors: &mut Errors) {
        settings::validate(errors, self);
        match parameters(self) {
            Some(_) if is_served(self) => errors.add_forbidden(
                "spec.parameters",
                "the built-in controller has no parameters: remove it",
            ),
            Some(parameters) => validate_parameters(errors, parameters),
            None => {}
        }
        let controller = controller(self);
        if controller.len() > CONTROLLER_BYTES_MAX {
            let message = format!(
                "must be at most {CONTROLLER_BYTES_MAX} characters, is {}",
                controller.len()
            );
            errors.add("spec.controller", message);
        } else if !controller.is_empty() && !controller.contains('/') {
            let message = format!(
                "must have a domain prefix, as in example.com/ingress; the built-in controller is {CONTROLLER}"
            );
            errors.add("spec.controller", message);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if controller(self) != controller(before) {
            let message = format!(
                "cannot change from {}: delete the class and create it again",
                controller(before)
            );
            errors.add("spec.controller", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("CONTROLLER", controller(self)),
            cell(
                "PARAMETERS",
                parameters(self).map_or_else(|| "<none>".to_owned(), format_parameters),
            ),
            rules::age_cell(self, now),
        ]
    }
}

fn parameters(class: &IngressClass) -> Option<&IngressClassParametersReference> {
    class.spec.as_ref()?.parameters.as_ref()
}

fn validate_parameters(errors: &mut Errors, parameters: &IngressClassParametersReference) {
    let path = |field: &str| format!("spec.parameters.{field}");
    if !parameters.api_group.is_empty() {
        errors.check(
            path("apiGroup"),
            name::validate_dns1123_subdomain(&parameters.api_group),
        );
    }
    for (field, text) in [("kind", &parameters.kind), ("name", &parameters.name)] {
        if errors.required(path(field), text) {
            errors.check(path(field), name::validate_path_segment(text));
        }
    }
    match (parameters.scope == "Namespace", parameters.namespace.as_str()) {
        (true, "") => errors.add_required(path("namespace"), "is required with scope: Namespace"),
        (true, namespace) => errors.check(path("namespace"), name::validate_dns1123_label(namespace)),
        (false, "") => {}
        (false, _) => errors.add_forbidden(path("namespace"), "needs scope: Namespace"),
    }
}

/// Formats a reference as kubectl does: `Kind.example.com/name`.
fn format_parameters(parameters: &IngressClassParametersReference) -> String {
    match parameters.api_group.as_str() {
        "" => format!("{}/{}", parameters.kind, parameters.name),
        group => format!("{}.{group}/{}", parameters.kind, parameters.name),
    }
}

fn controller(class: &IngressClass) -> &str {
    class.spec.as_ref().map_or("", |spec| &spec.controller)
}

/// Whether the built-in ingress controller serves this class.
pub fn is_served(class: &IngressClass) -> bool {
    controller(class) == CONTROLLER
}

/// Whether this is a default class.
pub fn is_default(class: &IngressClass) -> bool {
    let meta = class.metadata.as_ref();
    meta.is_some_and(|meta| meta.annotations.get(DEFAULT).is_some_and(|value| value == "true"))
}

/// Returns the built-in class, which is the default.
pub fn builtin_class() -> IngressClass {
    IngressClass {
        metadata: Some(ObjectMeta {
            name: BUILTIN_NAME.to_owned(),
            annotations: [(DEFAULT.to_owned(), "true".to_owned())].into(),
            ..ObjectMeta::default()
        }),
        spec: Some(IngressClassSpec {
            controller: CONTROLLER.to_owned(),
            parameters: None,
        }),
        ..IngressClass::default()
    }
}
