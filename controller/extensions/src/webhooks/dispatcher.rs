//! Runs the policies and webhooks of one phase for one object (Kubernetes, apiserver/pkg/admission/plugin/webhook/mutating and
//! validating).

use std::borrow::Cow;
use std::collections::BTreeSet;

use futures_util::future::join_all;
use host::new_uuid;
use model::admission::Attributes;
use model::admission::matching::{matches_namespace, matches_object};
use model::admission::object_type::{ObjectType, WrittenPart, keep_identity};
use model::admission::review::{self, Denial, Phase, Review, Verdict};
use model::admission::webhook::Webhook;
use model::admission_policy::{self, MatchConditions, Reinvocation};
use model::read::UnknownFields;
use model::{InvalidValue, Kind};
use nodes::tunnel::Tunnel;
use serde_json::{Value, json};
use state::State;
use state::admission::webhooks::ConfiguredWebhook;

use super::claims::is_for_claim;
use super::{Notes, blocking, call};
use crate::cel_policy;
use crate::conversion::Converter;

/// Calls webhooks and evaluates policies.
#[derive(Clone)]
pub struct Dispatcher {
    tunnel: Tunnel,
    pub(super) converter: Converter,
}

/// The surroundings of one object's review.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    /// The source of the webhooks, policies, namespaces and CRDs.
    pub(super) state: &'a State,
    pub(super) notes: &'a Notes,
    /// The index of the object in its request.
    pub(super) item: usize,
}

/// How to check and default a mutated object. `None`: the object is not of a stored kind, like a Scale.
pub(super) type Schema<'a> = Option<(&'a ObjectType, WrittenPart)>;

/// A request in the form that one webhook receives.
struct Invocation<'a> {
    /// The version of the resource that the webhook's rule matched.
    version: &'a str,
    /// The request with its objects in that version.
    request: Cow<'a, Attributes>,
}

/// A mutating webhook is called at most twice.
const ROUNDS: usize = 2;

impl Dispatcher {
    /// Creates a dispatcher that calls webhooks through `tunnel`.
    pub fn new(tunnel: Tunnel) -> Self {
        Self {
            converter: Converter::new(tunnel.clone()),
            tunnel,
        }
    }

    /// Runs the mutating phase. Returns whether it changed `request.object`.
    pub(super) async fn mutate(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        schema: Schema<'_>,
    ) -> Result<bool, Denial> {
        match request.creates_pod() {
            true => Box::pin(self.mutate_new_pod(scope, request, schema)).await,
            false if is_for_claim(request) => Box::pin(self.mutate_claim(scope, request, schema)).await,
            false => self.mutate_object(scope, request, schema).await,
        }
    }

    /// Runs the validating phase.
    pub(super) async fn validate(&self, scope: Scope<'_>, request: &Attributes) -> Result<(), Denial> {
        match request.creates_pod() {
            true => Box::pin(self.validate_new_pod(scope, request)).await,
            false if is_for_claim(request) => Box::pin(self.validate_claim(scope, request)).await,
            false => self.validate_object(scope, request).await,
        }
    }

    /// Runs the mutating policies and webhooks one after another. Returns whether they changed `request.object`.
    pub(super) async fn mutate_object(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        schema: Schema<'_>,
    ) -> Result<bool, Denial> {
        if request.is_exempt() {
            return Ok(false);
        }
        let webhooks: Vec<ConfiguredWebhook<'_>> = scope.state.webhooks(Phase::Mutating).collect();
        let mut policies = Reinvocation::default();
        // The webhooks with `reinvocationPolicy: IfNeeded` that were called, and those of them whose result has changed since.
        let (mut called, mut outdated) = (Vec::new(), BTreeSet::new());
        let mut is_changed = false;
        for round in 0..ROUNDS {
            if round > 0 && !is_changed {
                break;
            }
            if self.apply_policies(scope, request, &mut policies, schema).await? {
                is_changed = true;
                outdated.extend(called.drain(..));
            }
            for (index, configured) in webhooks.iter().enumerate() {
                if round > 0 && !outdated.contains(&index) {
                    continue;
                }
                let position = format!("round_{round}_index_{index}");
                let Some(is_mutated) = self
                    .call_mutating(scope, configured, &position, request, schema)
                    .await?
                else {
                    continue;
                };
                if is_mutated {
                    is_changed = true;
                    outdated.extend(called.drain(..));
                }
                if configured.webhook.is_reinvocable {
                    called.push(index);
                }
            }
        }
        Ok(is_changed)
    }

    /// Runs the validating policies, and then the validating webhooks in parallel. The first denial in calling order is returned.
    pub(super) async fn validate_object(&self, scope: Scope<'_>, request: &Attributes) -> Result<(), Denial> {
        if request.is_exempt() {
            return Ok(());
        }
        let verdict = cel_policy::validate(&self.converter, scope.state, request).await;
        for warning in &verdict.warnings {
            scope.notes.warn(scope.item, warning);
        }
        for (key, value) in &verdict.audit_annotations {
            scope.notes.annotate(key, value);
        }
        if let Some(denial) = verdict.denial {
            return Err(from_policy(denial));
        }
        let webhooks: Vec<ConfiguredWebhook<'_>> = scope.state.webhooks(Phase::Validating).collect();
        let mut calls = Vec::new();
        for ConfiguredWebhook { webhook, .. } in &webhooks {
            if let Some(invocation) = self.select(scope, webhook, request).await? {
                let position = format!("round_0_index_{}", calls.len());
                calls.push(async move {
                    self.call(scope, webhook, Phase::Validating, &position, &invocation)
                        .await
                });
            }
        }
        for result in join_all(calls).await {
            result?;
        }
        Ok(())
    }

    /// Runs the mutating policies. Returns whether they changed the object.
    async fn apply_policies(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        reinvocation: &mut Reinvocation,
        schema: Schema<'_>,
    ) -> Result<bool, Denial> {
        if !scope.state.admission_policies().may_match(request) {
            return Ok(false);
        }
        let before = request.object.clone();
        let result = cel_policy::mutate(&self.converter, scope.state, request, reinvocation).await;
        if !result.map_err(from_policy)? {
            return Ok(false);
        }
        let normalized = normalize(
            unknown_fields(scope.state),
            schema,
            &before,
            request.object.take(),
        )
        .await?;
        request.object = normalized.map_err(|cause| {
            Denial::internal(&format!(
                "a MutatingAdmissionPolicy produced an invalid object: {cause}"
            ))
        })?;
        Ok(true)
    }

    /// Calls one mutating webhook. Returns `None` if it does not apply to the request, and otherwise whether it changed the object.
    async fn call_mutating(
        &self,
        scope: Scope<'_>,
        configured: &ConfiguredWebhook<'_>,
        position: &str,
        request: &mut Attributes,
        schema: Schema<'_>,
    ) -> Result<Option<bool>, Denial> {
        let webhook = &configured.webhook;
        let Some(invocation) = self.select(scope, webhook, request).await? else {
            return Ok(None);
        };
        let patch = self
            .call(scope, webhook, Phase::Mutating, position, &invocation)
            .await?;
        let invalid = |cause: InvalidValue| {
            let name = webhook.name;
            Denial::internal(&format!(
                "admission webhook {name:?} returned an invalid patch: {cause}"
            ))
        };
        let mut mutated = None;
        if !patch.is_empty() {
            let seen = invocation.request.object.clone();
            let patched = blocking(move || {
                let mut patched = review::apply_patch(&seen, &patch)?;
                if let Some(patched) = &mut patched {
                    keep_identity(&seen, patched)?;
                }
                Ok::<_, InvalidValue>(patched)
            });
            if let Some(mut patched) = patched.await?.map_err(invalid)? {
                if invocation.version != request.resource.version {
                    patched = self
                        .convert(scope, request, patched, &request.resource.version)
                        .await?;
                }
                let normalized = normalize_patched(scope, webhook, schema, &request.object, patched).await?;
                mutated = Some(normalized.map_err(invalid)?).filter(|it| *it != request.object);
            }
        }
        let is_mutated = mutated.is_some();
        let note = json!({ "configuration": configured.configuration, "webhook": webhook.name, "mutated": is_mutated });
        let key = format!("mutation.webhook.admission.k8s.io/{position}");
        scope.notes.annotate(&key, &note.to_string());
        if let Some(mutated) = mutated {
            request.object = mutated;
        }
        Ok(Some(is_mutated))
    }

    /// Returns the request for a webhook if its rules, selectors and match conditions select it.
    async fn select<'r>(
        &self,
        scope: Scope<'_>,
        webhook: &Webhook<'_>,
        request: &'r Attributes,
    ) -> Result<Option<Invocation<'r>>, Denial> {
        let labels = scope.state.namespace_labels(&request.namespace);
        let Some(version) = webhook.matched_version(request).filter(|_| {
            matches_namespace(webhook.namespace_selector, request, labels)
                && matches_object(webhook.object_selector, request)
        }) else {
            return Ok(None);
        };
        let mut versioned = Cow::Borrowed(request);
        if version != request.resource.version {
            let converted = versioned.to_mut();
            for object in [&mut converted.object, &mut converted.old_object] {
                *object = self.convert(scope, request, object.take(), version).await?;
            }
        }
        if !webhook.match_conditions.is_empty() {
            let (state, conditions) = (scope.state.clone(), webhook.match_conditions.to_vec());
            let input = Attributes::clone(&versioned);
            let evaluate =
                move || cel_policy::match_conditions(&state, &MatchConditions::compile(&conditions), &input);
            match blocking(evaluate).await? {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(cause) if webhook.ignores_failure => {
                    tracing::warn!(
                        webhook = webhook.name,
                        cause,
                        "skipping a webhook whose match conditions failed"
                    );
                    return Ok(None);
                }
                Err(cause) => {
                    let cause = format!("{cause} (in the matchConditions of webhook {:?})", webhook.name);
                    return Err(Denial::forbidden(request, &cause));
                }
            }
        }
        Ok(Some(Invocation {
            version,
            request: versioned,
        }))
    }

    /// Sends a review and records its notes. Returns the patch, which is empty if the failure of the call is ignored.
    async fn call(
        &self,
        scope: Scope<'_>,
        webhook: &Webhook<'_>,
        phase: Phase,
        position: &str,
        invocation: &Invocation<'_>,
    ) -> Result<Vec<u8>, Denial> {
        let name = webhook.name;
        let verdict = match self.exchange(webhook, phase, invocation).await {
            Ok(verdict) => verdict,
            Err(cause) if webhook.ignores_failure => {
                tracing::warn!(webhook = name, cause, "ignoring a failed webhook call");
                let phase = match phase {
                    Phase::Mutating => "mutation",
                    Phase::Validating => "validating",
                };
                let key = format!("failed-open.{phase}.webhook.admission.k8s.io/{position}");
                scope.notes.annotate(&key, name);
                return Ok(Vec::new());
            }
            Err(cause) => {
                return Err(Denial::internal(&format!(
                    "failed calling webhook {name:?}: {cause}"
                )));
            }
        };
        for warning in &verdict.warnings {
            scope.notes.warn(scope.item, warning);
        }
        for (key, value) in &verdict.audit_annotations {
            scope.notes.annotate(&format!("{name}/{key}"), value);
        }
        verdict.denial.map_or(Ok(verdict.patch), Err)
    }

    async fn exchange(
        &self,
        webhook: &Webhook<'_>,
        phase: Phase,
        invocation: &Invocation<'_>,
    ) -> Result<Verdict, String> {
        let config = webhook.client_config.ok_or("it has no clientConfig")?;
        let version = webhook
            .review_version()
            .ok_or("it accepts no known AdmissionReview version")?;
        let (name, version, uid) = (webhook.name.to_owned(), version.to_owned(), new_uuid());
        let review = Review {
            webhook: &name,
            phase,
            version: &version,
            uid: &uid,
        };
        let body = review
            .to_json(&invocation.request, invocation.version)
            .to_string();
        let response = call::post(&self.tunnel, config, webhook.timeout(), body.into_bytes()).await;
        let response = response.map_err(|cause| format!("failed to call webhook: {cause}"))?;
        let parse = move || {
            Review {
                webhook: &name,
                phase,
                version: &version,
                uid: &uid,
            }
            .parse_response(&response)
        };
        let verdict = blocking(parse).await.map_err(|failure| failure.message)?;
        verdict.map_err(|cause| format!("received invalid webhook response: {cause}"))
    }

    /// Converts an object of a request to another version of its resource. Null and a Scale are the same in every version.
    async fn convert(
        &self,
        scope: Scope<'_>,
        request: &Attributes,
        object: Value,
        version: &str,
    ) -> Result<Value, Denial> {
        if request.kind.kind == Kind::HorizontalPodAutoscaler.as_str()
            && request.kind.group == Kind::HorizontalPodAutoscaler.group()
            && !object.is_null()
        {
            return match version == request.resource.version {
                false => Ok(kube_api::to_autoscaling_v1(object)),
                // Converting back would lose every metric other than CPU.
                true => Err(Denial::internal(
                    "a webhook can mutate a HorizontalPodAutoscaler only as autoscaling/v2; add v2 to its rules",
                )),
            };
        }
        let definition = scope
            .state
            .definitions()
            .find_by_kind(&request.kind.group, &request.kind.kind);
        let Some(definition) = definition.filter(|_| !object.is_null()) else {
            return Ok(object);
        };
        let converted = self
            .converter
            .convert_json(definition, vec![object], version)
            .await;
        let converted = converted
            .map_err(|cause| Denial::internal(&cause.to_string()))?
            .pop();
        converted.ok_or_else(|| Denial::internal("the conversion returned no object"))
    }
}

/// Like [`normalize`]. Kubernetes drops unknown fields, so those of an optional webhook cause a warning instead of blocking every write.
async fn normalize_patched(
    scope: Scope<'_>,
    webhook: &Webhook<'_>,
    schema: Schema<'_>,
    before: &Value,
    patched: Value,
) -> Result<Result<Value, InvalidValue>, Denial> {
    let copy = webhook.ignores_failure.then(|| patched.clone());
    let normalized = normalize(unknown_fields(scope.state), schema, before, patched).await?;
    let (Err(cause), Some(patched)) = (&normalized, copy) else {
        return Ok(normalized);
    };
    let pruned = normalize(UnknownFields::Drop, schema, before, patched).await?;
    if pruned.is_ok() {
        tracing::warn!(
            webhook = webhook.name,
            "dropping unknown fields from the patch of a webhook"
        );
        let warning = format!(
            "dropped a part of the patch of webhook {:?}: {cause}",
            webhook.name
        );
        scope.notes.warn(scope.item, &warning);
    }
    Ok(pruned)
}

fn unknown_fields(state: &State) -> UnknownFields {
    match state.is_compatibility_mode() {
        true => UnknownFields::Drop,
        false => UnknownFields::Refuse,
    }
}

/// Checks and defaults the result of one mutation.
async fn normalize(
    unknown_fields: UnknownFields,
    schema: Schema<'_>,
    before: &Value,
    mut mutated: Value,
) -> Result<Result<Value, InvalidValue>, Denial> {
    let Some((object_type, part)) = schema else {
        return Ok(keep_identity(before, &mut mutated).map(|()| mutated));
    };
    let (object_type, before) = (object_type.clone(), before.clone());
    blocking(move || object_type.normalize_mutation(&before, mutated, part, unknown_fields)).await
}

fn from_policy(denial: admission_policy::Denial) -> Denial {
    Denial {
        code: denial.code,
        reason: denial.reason.to_owned(),
        details: json!({ "causes": [{ "message": denial.message }] }),
        message: denial.message,
    }
}
