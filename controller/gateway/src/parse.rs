//! Parses stored custom resources. The user installs the CRDs, so nothing here relies on their defaults or validation rules.

mod field;
mod filters;
pub(crate) mod gateway;
pub(crate) mod grant;
mod matches;
pub(crate) mod route;

use model::{crd, object};
use proto::v1::Object;
use serde_json::Value;

use self::field::Field;
use crate::id::Name;
use crate::{CONTROLLER_NAME, POOL_ANNOTATION, Problem};

/// A GatewayClass of the built-in controller.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Class {
    /// The address pool of its Gateways.
    pub(crate) pool: Option<String>,
    /// Why the class is not accepted.
    pub(crate) problem: Option<Problem>,
}

impl Class {
    /// Returns `None` for the class of another controller.
    pub(crate) fn parse(object: &Object) -> Option<Self> {
        let body = body(object);
        let spec = Field::spec(&body);
        if spec.get("controllerName").text() != Ok(CONTROLLER_NAME) {
            return None;
        }
        let problem = spec.allow_only(&["controllerName", "description"]).err();
        Some(Self {
            pool: object::meta(object).annotations.get(POOL_ANNOTATION).cloned(),
            problem: problem.map(|problem| problem.with_reason("InvalidParameters")),
        })
    }
}

/// A reference to another object, with its defaults applied.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reference {
    /// Empty for the core group.
    pub(crate) group: String,
    pub(crate) kind: String,
    pub(crate) name: Name,
}

impl Reference {
    fn parse(field: &Field, group: &str, kind: &str, namespace: &str) -> Result<Self, Problem> {
        let given = field.get("namespace");
        let namespace = given.text_or(namespace)?;
        given.check(model::name::validate_dns1123_label(namespace))?;
        Ok(Self {
            group: field.get("group").text_or(group)?.to_owned(),
            kind: field.get("kind").text_or(kind)?.to_owned(),
            name: Name::new(namespace, field.get("name").text()?),
        })
    }

    pub(crate) fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }
}

/// Returns the Services that a BackendTLSPolicy targets.
pub(crate) fn tls_policy_targets(object: &Object) -> Vec<Name> {
    let (body, namespace) = (body(object), &object::meta(object).namespace);
    let targets = body["spec"]["targetRefs"].as_array().into_iter().flatten();
    let services = targets.filter(|target| target["kind"] == "Service");
    let names = services.filter_map(|target| target["name"].as_str());
    names.map(|name| Name::new(namespace, name)).collect()
}

fn body(object: &Object) -> Value {
    crd::body(object).unwrap_or_default()
}

/// Returns the creation time in milliseconds since 1970.
fn created(object: &Object) -> i64 {
    let time = object::meta(object).creation_timestamp.unwrap_or_default();
    let millis = time.seconds.saturating_mul(1000);
    millis.saturating_add(i64::from(time.nanos / 1_000_000))
}
