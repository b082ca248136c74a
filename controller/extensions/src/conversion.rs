//! Converts custom resources between the versions of a CRD that has a conversion webhook.
//!
//! The rest of admission sees each custom resource only in the version of its request. [`Converter::with_requested_versions`] converts the
//! stored objects before admission, and [`Converter::to_storage_version`] converts the admitted objects after it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admission::Decision;
use host::new_uuid;
use model::crd::{self, ConversionReview, Definition, Definitions};
use model::encoding::json_size::NODES_MAX;
use model::{default, object};
use nodes::tunnel::Tunnel;
use proto::Message;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Operation, Precondition, Put};
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::load::{self, Quota, Share};
use rpc::v1::ApplyItem;
use serde_json::Value;
use state::State;
use tonic::Status;

use crate::webhooks::call::post;

/// The time limit of one call. Kubernetes uses the timeout of the client's request, but not every request has one.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// One call converts objects up to this stored size, or a single larger object. A JSON value takes at least two bytes, so the converted
/// objects may double before they exceed the limit on the values in a response.
const BATCH_BYTES_MAX: usize = NODES_MAX;
/// Maximum number of lists of one user that are converted concurrently. Each holds a page of objects while it waits for the webhook.
const USER_LISTS_MAX: usize = 4;
/// Maximum number of lists of all users that are converted concurrently.
const LISTS_MAX: usize = 16;

/// A custom resource could not be converted.
#[derive(Clone, Debug, thiserror::Error)]
#[error("conversion webhook for {api_version}, Kind={kind} {problem}")]
pub struct ConversionError {
    /// The requested version.
    api_version: String,
    kind: String,
    /// The rest of the sentence, such as `failed: connection refused`.
    problem: String,
}

impl ConversionError {
    fn new(definition: &Definition, version: &str, problem: String) -> Self {
        Self {
            api_version: definition.api_version(version),
            kind: definition.names().kind.clone(),
            problem,
        }
    }
}

impl From<ConversionError> for Status {
    fn from(error: ConversionError) -> Self {
        Status::internal(error.to_string())
    }
}

/// Calls conversion webhooks. Clones share the limits.
#[derive(Clone)]
pub struct Converter {
    tunnel: Tunnel,
    list_permits: Quota,
}

/// Returns the CRD of a custom resource, if it has a conversion webhook.
pub fn webhook_definition<'a>(definitions: &'a Definitions, object: &Object) -> Option<&'a Arc<Definition>> {
    object::try_kind(object).filter(|kind| kind.is_custom())?;
    let meta = object::meta(object);
    let name = if meta.name.is_empty() {
        &meta.generate_name
    } else {
        &meta.name
    };
    let definition = definitions.get(crd::split_name(name).0)?;
    definition.conversion_webhook().map(|_| definition)
}

/// Returns the version in which a request expresses a custom resource.
pub fn requested_version<'a>(definition: &'a Definition, object: &'a Object) -> &'a str {
    match crd::version_of(object) {
        "" => definition.storage_version_name(),
        name => name,
    }
}

impl Converter {
    /// Creates a converter that calls webhooks through `tunnel`.
    pub fn new(tunnel: Tunnel) -> Self {
        Self {
            tunnel,
            list_permits: Quota::new(USER_LISTS_MAX, LISTS_MAX),
        }
    }

    /// Waits until the current user may convert one more list.
    pub async fn list_permit(&self) -> Result<Share, Status> {
        self.list_permits.acquire_with_timeout(&load::user(), 1).await
    }

    /// Converts objects in their client JSON to `version`, with either strategy. Nulls and objects in that version stay as they are.
    pub(crate) async fn convert_json(
        &self,
        definition: &Definition,
        mut objects: Vec<Value>,
        version: &str,
    ) -> Result<Vec<Value>, ConversionError> {
        let api_version = definition.api_version(version);
        let pending = objects
            .iter_mut()
            .filter(|it| it.is_object() && it["apiVersion"] != api_version);
        for object in pending {
            if definition.conversion_webhook().is_none() {
                object["apiVersion"] = api_version.as_str().into();
            } else if let Some(converted) = self.call(definition, vec![object.take()], version).await?.pop() {
                *object = converted;
            }
            if let Some(version) = definition.declared_version(version) {
                version.prune(object);
            }
        }
        Ok(objects)
    }

    /// Converts stored objects of a CRD with a webhook to `version`, in as few calls as the size limit allows.
    pub async fn convert(
        &self,
        definition: &Definition,
        objects: impl IntoIterator<Item = &mut Object>,
        version: &str,
    ) -> Result<(), ConversionError> {
        let mut batches: Vec<Vec<&mut Object>> = Vec::new();
        let mut bytes = 0;
        for object in objects {
            if definition.content_version(object) == version {
                crd::set_version(object, version);
                continue;
            }
            let size = object.encoded_len();
            bytes += size;
            match batches.last_mut().filter(|_| bytes <= BATCH_BYTES_MAX) {
                Some(batch) => batch.push(object),
                None => {
                    bytes = size;
                    batches.push(vec![object]);
                }
            }
        }
        for batch in batches {
            self.convert_batch(definition, batch, version).await?;
        }
        Ok(())
    }

    async fn convert_batch(
        &self,
        definition: &Definition,
        objects: Vec<&mut Object>,
        version: &str,
    ) -> Result<(), ConversionError> {
        let error = |problem: String| ConversionError::new(definition, version, problem);
        let target = definition.declared_version(version);
        let target = target.ok_or_else(|| error("failed: the CRD has no such version".to_owned()))?;
        let inputs: Result<Vec<Value>, _> =
            objects.iter().map(|it| definition.conversion_input(it)).collect();
        let inputs = inputs.map_err(|cause| error(format!("failed: {cause}")))?;
        let outputs = self.call(definition, inputs, version).await?;
        for (object, converted) in objects.into_iter().zip(outputs) {
            *object = target
                .with_converted_content(object, converted)
                .map_err(|cause| error(cause.into()))?;
        }
        Ok(())
    }

    async fn call(
        &self,
        definition: &Definition,
        objects: Vec<Value>,
        version: &str,
    ) -> Result<Vec<Value>, ConversionError> {
        let error = |problem: String| ConversionError::new(definition, version, problem);
        let webhook = definition.conversion_webhook();
        let Some((webhook, config)) = webhook.and_then(|it| Some((it, it.client_config.as_ref()?))) else {
            return Err(error("failed: the CRD has no clientConfig".to_owned()));
        };
        let review = ConversionReview::new(webhook, new_uuid(), definition.api_version(version), objects);
        let response = post(&self.tunnel, config, CALL_TIMEOUT, review.request_body()).await;
        let response = response.map_err(|cause| error(format!("failed: {cause}")))?;
        let read = host::blocking(move || review.read_response(&response).map_err(String::from)).await;
        read.map_err(|cause| format!("failed: {cause}"))
            .flatten()
            .map_err(error)
    }

    /// Returns a copy of the state in which each custom resource that the items write is in the version of its item.
    pub async fn with_requested_versions(&self, state: &State, items: &[ApplyItem]) -> Result<State, Status> {
        let mut groups = Groups::default();
        let definitions = admission::definitions(state, items);
        for given in items.iter().filter_map(|item| item.object.as_ref()) {
            if let Some(definition) = webhook_definition(&definitions, given)
                && let Some(version) = definition.version(requested_version(definition, given))
                && let Some(live) = state.get(&defaulted_key(given))
            {
                groups.add(definition, version.name(), live);
            }
        }
        let converted = groups.convert(self).await?;
        Ok(converted.into_iter().fold(state.clone(), State::with_object))
    }

    /// Converts the custom resources that a decision writes to their storage versions. `state` is the real state.
    pub async fn to_storage_version(
        &self,
        state: &State,
        items: &[ApplyItem],
        decision: &mut Decision,
    ) -> Result<(), Status> {
        let definitions = admission::definitions(state, items);
        add_migrations(state, &definitions, items, decision);
        let results = decision
            .results
            .iter()
            .filter_map(|result| result.object.as_ref());
        let results = results.filter(|object| webhook_definition(&definitions, object).is_some());
        let admitted: BTreeMap<&str, &Object> =
            results.map(|it| (object::meta(it).uid.as_str(), it)).collect();
        let mut groups = Groups::default();
        let mut written = BTreeMap::new();
        for operation in &mut decision.transaction.operations {
            if let Some((object, is_status)) = written_object(operation)
                && let Some(definition) = webhook_definition(&definitions, object)
                // The result of the dry run is the whole object, whereas an operation lacks either the status or the spec.
                && let Some(whole) = admitted.get(object::meta(object).uid.as_str())
            {
                let stored = state.get(&object::key(object));
                let stored_version = stored.as_ref().map(|stored| definition.content_version(stored));
                // A status write keeps the spec, so its status must be in the version of that spec.
                let version = stored_version
                    .filter(|_| is_status)
                    .unwrap_or(definition.storage_version_name());
                let has_status = is_status || stored_version.is_some_and(|stored| stored != version);
                groups.add(definition, version, Object::clone(whole));
                written.insert(object::meta(object).uid.clone(), (object, has_status));
            }
        }
        for converted in groups.convert(self).await? {
            if let Some((object, has_status)) = written.remove(&object::meta(&converted).uid) {
                crd::replace_content(object, &converted, has_status);
            }
        }
        Ok(())
    }
}

/// Objects by their CRD and the version to convert them to.
#[derive(Default)]
pub struct Groups(BTreeMap<(String, String), (Arc<Definition>, Vec<Object>)>);

impl Groups {
    /// Adds an object that must be converted to `version`.
    pub fn add(&mut self, definition: &Arc<Definition>, version: &str, object: Object) {
        let group = self.0.entry((definition.name().to_owned(), version.to_owned()));
        group
            .or_insert_with(|| (definition.clone(), Vec::new()))
            .1
            .push(object);
    }

    /// Returns all objects converted, in no particular order.
    pub async fn convert(self, converter: &Converter) -> Result<Vec<Object>, ConversionError> {
        let mut converted = Vec::new();
        for ((_, version), (definition, mut objects)) in self.0 {
            converter.convert(&definition, &mut objects, &version).await?;
            converted.append(&mut objects);
        }
        Ok(converted)
    }
}

/// Writes the unchanged objects that are stored in a former storage version. Storage migration relies on such updates.
fn add_migrations(state: &State, definitions: &Definitions, items: &[ApplyItem], decision: &mut Decision) {
    let transaction = &mut decision.transaction;
    for (item, result) in items.iter().zip(&decision.results) {
        let is_status = matches!(
            ApplyMode::parse(&item.mode),
            Some(ApplyMode::Status | ApplyMode::PatchStatus)
        );
        let Some(unchanged) = result
            .object
            .as_ref()
            .filter(|_| result.outcome == "unchanged" && !is_status)
        else {
            continue;
        };
        let Some(definition) = webhook_definition(definitions, unchanged) else {
            continue;
        };
        let key = Some(object::key(unchanged));
        let stored = state.get(&object::key(unchanged));
        let is_current =
            stored.is_none_or(|it| definition.content_version(&it) == definition.storage_version_name());
        if is_current || transaction.preconditions.iter().any(|it| it.key == key) {
            continue;
        }
        let expect = Some(Expect::ResourceVersion(
            object::meta(unchanged).resource_version.clone(),
        ));
        transaction.preconditions.push(Precondition { key, expect });
        let object = Some(unchanged.clone());
        transaction.operations.push(Operation {
            operation: Some(Op::Put(Box::new(Put { object }))),
        });
    }
}

/// Returns the object that an operation writes, and whether it writes only the status.
fn written_object(operation: &mut Operation) -> Option<(&mut Object, bool)> {
    match operation.operation.as_mut()? {
        Op::Put(put) => Some((put.object.as_mut()?, false)),
        Op::Apply(apply) => Some((apply.object.as_mut()?, false)),
        Op::Undo(undo) => Some((undo.object.as_mut()?, false)),
        Op::SetStatus(write) => Some((write.object.as_mut()?, true)),
        Op::WriteStatus(write) => Some((write.object.as_mut()?, true)),
        _ => None,
    }
}

fn defaulted_key(given: &Object) -> proto::state::v1::Key {
    let mut key = object::key(given);
    if key.namespace.is_empty() && object::kind(given).namespaced() {
        default::NAMESPACE.clone_into(&mut key.namespace);
    }
    key
}
