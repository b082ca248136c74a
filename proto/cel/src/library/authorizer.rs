//! The `authorizer` variable of admission policies and match conditions (Kubernetes, apiserver/pkg/cel/library/authz.go).
//!
//! Each method returns a copy of an [`AccessCheck`] with one more attribute. Only `check` needs the caller's [`Authorizer`].

use std::sync::Arc;

use super::Signatures;
use crate::Value::{Authorization, Bool, Text};
use crate::{CostMeter, EvalResult, Type, Value, no_overload, runtime_error};

/// The cost of one `check`, as in Kubernetes. It allows two checks in one expression.
const CHECK_STEPS: usize = 350_000;

pub(super) const SIGNATURES: Signatures = &[
    (
        Some(Type::Authorization),
        ".serviceAccount/2 .path/1 .group/1 .resource/1 .subresource/1 .namespace/1 .name/1 .fieldSelector/1 .labelSelector/1 .check/1",
    ),
    (Some(Type::Bool), ".allowed/0 .errored/0"),
    (Some(Type::Text), ".reason/0 .error/0"),
];

/// Evaluates the permission checks of an expression.
pub trait Authorizer {
    /// Returns the reason why the access is allowed, or `None` if it is denied.
    fn authorize(&self, check: &AccessCheck, verb: &str) -> Option<Arc<str>>;
}

/// The subject and the target of a permission check.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessCheck {
    /// The namespace and name of a ServiceAccount. `None` means the user who sent the request.
    pub service_account: Option<(Arc<str>, Arc<str>)>,
    /// A non-resource URL. If it is set, the fields below are empty.
    pub path: Option<Arc<str>>,
    /// The API group.
    pub group: Arc<str>,
    /// The plural name of the resource.
    pub resource: Arc<str>,
    /// The subresource, or empty.
    pub subresource: Arc<str>,
    /// The namespace, or empty.
    pub namespace: Arc<str>,
    /// The name of the object, or empty.
    pub name: Arc<str>,
}

/// The value of a chain of authorizer methods.
#[derive(Clone, Debug, PartialEq)]
pub enum AuthorizationStep {
    /// The subject is known.
    Subject(AccessCheck),
    /// The API group is known.
    Group(AccessCheck),
    /// The resource or the path is known, so `check` can be called.
    Target(AccessCheck),
    /// The result of `check`: the reason why the access is allowed, or `None`.
    Decision(Option<Arc<str>>),
}

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut CostMeter) -> EvalResult {
    use AuthorizationStep::{Decision, Group, Subject, Target};
    let [Authorization(step), rest @ ..] = arguments else {
        return no_overload(name, arguments);
    };
    let with = |check: &AccessCheck, set: &dyn Fn(&mut AccessCheck)| {
        let mut check = check.clone();
        set(&mut check);
        check
    };
    let next = match (name, &**step, rest) {
        ("serviceAccount", Subject(check), [Text(namespace), Text(account)]) => Subject(with(check, &|it| {
            it.service_account = Some((namespace.clone(), account.clone()));
        })),
        ("path" | "resource", _, [Text(text)]) if text.trim().is_empty() => {
            return runtime_error(format!("{name} must not be empty"));
        }
        ("path", Subject(check), [Text(text)]) => Target(with(check, &|it| it.path = Some(text.clone()))),
        ("group", Subject(check), [Text(text)]) => Group(with(check, &|it| it.group = text.clone())),
        ("resource", Group(check), [Text(text)]) => Target(with(check, &|it| it.resource = text.clone())),
        (_, Target(check), [Text(text)]) if check.path.is_none() => Target(match name {
            "subresource" => with(check, &|it| it.subresource = text.clone()),
            "namespace" => with(check, &|it| it.namespace = text.clone()),
            "name" => with(check, &|it| it.name = text.clone()),
            // RBAC decisions do not depend on selectors.
            "fieldSelector" | "labelSelector" => check.clone(),
            _ => return no_overload(name, arguments),
        }),
        ("allowed", Decision(reason), []) => return Ok(Bool(reason.is_some())),
        ("reason", Decision(reason), []) => return Ok(Text(reason.clone().unwrap_or_default())),
        // RBAC is evaluated in memory and cannot fail.
        ("errored", Decision(_), []) => return Ok(Bool(false)),
        ("error", Decision(_), []) => return Ok(Value::string("")),
        _ => return no_overload(name, arguments),
    };
    Ok(Authorization(Arc::new(next)))
}

/// Implements the method `check`.
pub(crate) fn check_access(
    authorizer: &dyn Authorizer,
    arguments: &[Value],
    meter: &mut CostMeter,
) -> EvalResult {
    if let [Authorization(step), Text(verb)] = arguments
        && let AuthorizationStep::Target(check) = &**step
    {
        meter.charge_steps(CHECK_STEPS)?;
        let decision = AuthorizationStep::Decision(authorizer.authorize(check, verb));
        return Ok(Authorization(Arc::new(decision)));
    }
    no_overload("check", arguments)
}
