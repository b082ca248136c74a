//! Evaluates admission policies and match conditions against the state.
//!
//! Evaluation is pure and cannot wait for a conversion webhook. If it needs a conversion, it stops; the conversion runs, and the evaluation is
//! repeated with its result.

use std::cell::RefCell;
use std::sync::Arc;

use model::admission::{Attributes, GroupVersionKind};
use model::admission_policy::{
    AccessCheck, Authorizer, Cluster, Denial, MatchConditions, Reinvocation, Verdict,
};
use model::crd::{self, Definition, Definitions};
use model::selector::Labels;
use model::{InvalidValue, Kind, client_view, object};
use proto::v1::{Object, ParamKind, ParamRef};
use serde_json::Value;
use state::rbac::{self, Access, RbacUser};
use state::{NameFilter, Scope, State};

use crate::conversion::Converter;

/// Maximum number of parameter objects of one binding. The policy is evaluated once for each.
const PARAMS_MAX: usize = 1000;
/// Maximum total size of those objects, which are all in memory as JSON.
const PARAMS_BYTES_MAX: usize = 4 << 20;
/// Maximum number of evaluations for one object. Each evaluation but the last stops for conversions.
const ROUNDS_MAX: usize = 8;

/// Applies the mutating policies to the object of a request. Returns whether it changed.
pub(crate) async fn mutate(
    converter: &Converter,
    state: &State,
    request: &mut Attributes,
    reinvocation: &mut Reinvocation,
) -> Result<bool, Denial> {
    if !state.admission_policies().may_match(request) {
        return Ok(false);
    }
    let before = reinvocation.clone();
    let evaluate = move |cluster: &ClusterView, request: &Attributes| {
        let (mut request, mut reinvocation) = (request.clone(), before.clone());
        let policies = cluster.state.admission_policies();
        let has_changed = policies.mutate(cluster, &mut request, &mut reinvocation)?;
        Ok::<_, Denial>((has_changed, request.object, reinvocation))
    };
    let (has_changed, object, after) = with_conversions(converter, state, request, evaluate).await??;
    (request.object, *reinvocation) = (object, after);
    Ok(has_changed)
}

/// Evaluates the validating policies for a request.
pub(crate) async fn validate(converter: &Converter, state: &State, request: &Attributes) -> Verdict {
    if !state.admission_policies().may_match(request) {
        return Verdict::default();
    }
    let evaluate = |cluster: &ClusterView, request: &Attributes| {
        cluster.state.admission_policies().validate(cluster, request)
    };
    let verdict = with_conversions(converter, state, request, evaluate).await;
    verdict.unwrap_or_else(|denial| Verdict {
        denial: Some(denial),
        ..Verdict::default()
    })
}

/// Evaluates the match conditions of a webhook.
pub(crate) fn match_conditions(
    state: &State,
    conditions: &MatchConditions,
    request: &Attributes,
) -> Result<bool, String> {
    Ok(conditions.matches(&ClusterView::new(state, request), request)?)
}

/// Runs `evaluate` on the blocking thread pool, and repeats it until it needs no further conversion.
async fn with_conversions<T: Send + 'static>(
    converter: &Converter,
    state: &State,
    request: &Attributes,
    evaluate: impl Fn(&ClusterView, &Attributes) -> T + Send + 'static,
) -> Result<T, Denial> {
    let internal_error = |cause: String| Denial {
        message: format!("cannot evaluate the admission policies: {cause}"),
        reason: "InternalError",
        code: 500,
    };
    let mut job = (ClusterView::new(state, request), request.clone(), evaluate);
    for _ in 0..ROUNDS_MAX {
        let finished = host::blocking(move || ((job.2)(&job.0, &job.1), job)).await;
        let result;
        (result, job) = finished.map_err(|cause| internal_error(cause.to_string()))?;
        let missing = job.0.missing.take();
        if missing.is_empty() {
            return Ok(result);
        }
        for conversion in missing {
            let Conversion {
                definition,
                objects,
                version,
            } = &conversion;
            let converted = converter.convert_json(definition, objects.clone(), version).await;
            job.0
                .converted
                .push((conversion, converted.map_err(|cause| cause.to_string())));
        }
    }
    Err(internal_error(format!(
        "they need more than {ROUNDS_MAX} rounds of conversion"
    )))
}

/// Custom resources that a webhook must convert.
#[derive(PartialEq)]
struct Conversion {
    definition: Arc<Definition>,
    objects: Vec<Value>,
    version: String,
}

/// The cluster as the policies for one request see it.
struct ClusterView {
    state: State,
    user: RbacUser,
    /// The conversions that earlier evaluations needed, with their results.
    converted: Vec<(Conversion, Result<Vec<Value>, String>)>,
    /// The further conversions that the current evaluation needs. Its result is discarded if there are any.
    missing: RefCell<Vec<Conversion>>,
}

impl ClusterView {
    fn new(state: &State, request: &Attributes) -> Self {
        Self {
            state: state.clone(),
            user: RbacUser::authenticated(&request.user.username, &request.user.groups),
            converted: Vec::new(),
            missing: RefCell::default(),
        }
    }

    fn convert_all(
        &self,
        definition: &Arc<Definition>,
        mut objects: Vec<Value>,
        version: &str,
    ) -> Result<Vec<Value>, String> {
        let api_version = definition.api_version(version);
        if definition.conversion_webhook().is_none()
            || objects.iter().all(|it| it["apiVersion"] == api_version)
        {
            for object in &mut objects {
                object["apiVersion"] = api_version.as_str().into();
            }
            return Ok(objects);
        }
        let conversion = Conversion {
            definition: definition.clone(),
            objects,
            version: version.to_owned(),
        };
        if let Some((_, result)) = self.converted.iter().find(|(done, _)| *done == conversion) {
            return result.clone();
        }
        let mut missing = self.missing.borrow_mut();
        if !missing.contains(&conversion) {
            missing.push(conversion);
        }
        Err("the conversion has not run yet".to_owned())
    }

    /// Returns the objects that a `paramRef` selects. The names of the objects begin with `prefix`.
    fn select_params(
        &self,
        kind: Kind,
        prefix: &str,
        reference: &ParamRef,
        namespace: &str,
    ) -> Result<Vec<Object>, String> {
        let namespace = match (kind.namespaced(), reference.namespace.as_str(), namespace) {
            (false, "", _) => None,
            (false, _, _) => {
                return Err(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned(),
                );
            }
            (true, "", "") => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
                        .to_owned(),
                );
            }
            (true, "", namespace) | (true, namespace, _) => Some(namespace),
        };
        let labels = reference.selector.as_ref().map(Labels::from_selector).transpose();
        let labels = labels.map_err(|cause| cause.to_string())?;
        let name = format!("{prefix}{}", reference.name);
        let scope = Scope {
            names: match labels {
                Some(_) => NameFilter::Prefix(prefix),
                None => NameFilter::Exact(&name),
            },
            ..Scope::all(kind, namespace)
        };
        let (mut objects, mut bytes) = (Vec::new(), 0);
        for stored in self.state.select(scope, None) {
            if labels
                .as_ref()
                .is_none_or(|labels| labels.matches(&stored.labels()))
            {
                bytes += stored.encoded_bytes();
                if objects.len() == PARAMS_MAX || bytes > PARAMS_BYTES_MAX {
                    let mebibytes = PARAMS_BYTES_MAX >> 20;
                    return Err(format!(
                        "paramRef selects more than {PARAMS_MAX} objects or {mebibytes} MiB"
                    ));
                }
                objects.push(stored.object().into_owned());
            }
        }
        Ok(objects)
    }
}

impl Authorizer for ClusterView {
    fn authorize(&self, check: &AccessCheck, verb: &str) -> Option<Arc<str>> {
        let account = check.service_account.as_ref().map(|(namespace, name)| {
            RbacUser::authenticated(
                rbac::account_user(namespace, name),
                &rbac::account_groups(namespace),
            )
        });
        let user = account.as_ref().unwrap_or(&self.user);
        if let Some(path) = &check.path {
            let matches_path = |pattern: &String| match pattern.strip_suffix('*') {
                Some(prefix) => path.starts_with(prefix),
                None => **path == **pattern,
            };
            let is_allowed = rbac::effective_rules(&self.state, user, "").iter().any(|rule| {
                rule.verbs.iter().any(|it| it == "*" || it == verb)
                    && rule.non_resource_ur_ls.iter().any(matches_path)
            });
            return (is_allowed || user.is_admin()).then(|| "a role allows it".into());
        }
        let access = Access {
            verb: verb.to_owned(),
            group: check.group.to_string(),
            resource: match &*check.subresource {
                "" => check.resource.to_string(),
                subresource => format!("{}/{subresource}", check.resource),
            },
            namespace: check.namespace.to_string(),
            name: check.name.to_string(),
        };
        rbac::authorize(&self.state, user, &access).map(|grant| grant.to_string().into())
    }
}

impl Cluster for ClusterView {
    fn definitions(&self) -> &Definitions {
        self.state.definitions()
    }

    fn namespace(&self, name: &str) -> Value {
        let namespace = self.state.get(&object::make_key(Kind::Namespace, "", name));
        namespace.as_ref().map_or(Value::Null, client_view::to_json)
    }

    fn find_params(
        &self,
        kind: &ParamKind,
        reference: &ParamRef,
        namespace: &str,
    ) -> Result<Vec<Value>, InvalidValue> {
        let parsed = GroupVersionKind::new(&kind.api_version, &kind.kind);
        let unknown = || {
            format!(
                "failed to find resource referenced by paramKind: '{}, Kind={}'",
                kind.api_version, kind.kind
            )
        };
        let Some(definition) = self.definitions().find_by_kind(&parsed.group, &parsed.kind) else {
            let kind = Kind::from_manifest(&kind.api_version, &kind.kind).ok();
            let kind = kind
                .filter(|kind| kind.about().stored && !kind.is_custom())
                .ok_or_else(unknown)?;
            return Ok(self
                .select_params(kind, "", reference, namespace)?
                .iter()
                .map(client_view::to_json)
                .collect());
        };
        let version = definition.version(&parsed.version).ok_or_else(unknown)?;
        let objects = self.select_params(
            definition.kind(),
            &crd::name(definition.name(), ""),
            reference,
            namespace,
        )?;
        if definition.conversion_webhook().is_none() {
            return Ok(objects
                .iter()
                .map(|object| version.to_client_json(object))
                .collect());
        }
        let stored: Result<Vec<Value>, _> = objects
            .iter()
            .map(|object| definition.conversion_input(object))
            .collect();
        Ok(self.convert_all(definition, stored?, version.name())?)
    }

    fn convert(&self, object: Value, version: &str) -> Result<Value, InvalidValue> {
        let text = |name: &str| object[name].as_str().unwrap_or_default();
        let parsed = GroupVersionKind::new(text("apiVersion"), text("kind"));
        let Some(definition) = self.definitions().find_by_kind(&parsed.group, &parsed.kind) else {
            // The only built-in kind with an equivalent version is HorizontalPodAutoscaler. Converting it back from v1 would lose every
            // metric other than CPU.
            return match parsed.api_version() == Kind::HorizontalPodAutoscaler.api_version() {
                true => Ok(kube_api::to_autoscaling_v1(object)),
                false => Err(InvalidValue(format!(
                    "a policy can mutate a {} only as {version}; add {version} to its rules",
                    parsed.kind
                ))),
            };
        };
        Ok(self
            .convert_all(definition, vec![object], version)?
            .pop()
            .unwrap_or_default())
    }
}
