//! Returns custom resources in the version that the client requested, if their CRD has a conversion webhook.
//!
//! The Kubernetes endpoint passes the version of its path as a request extension. Other clients get the preferred version of the CRD.

use std::collections::BTreeMap;
use std::sync::Arc;

use authorization::access;
use extensions::conversion::{Converter, Groups, requested_version, webhook_definition};
use futures_util::{StreamExt, TryStreamExt, future};
use kube_api::{PageSlot, RequestedVersion};
use model::crd::{self, Definition};
use model::selector::Fields;
use model::{Kind, object};
use nodes::watch::event_object;
use proto::v1::Object;
use rpc::v1::{ApplyRequest, ApplyResponse, GetRequest, ListRequest, ListResponse, WatchRequest};
use state::ChangeType;
use tonic::{Request, Response, Status};

use super::read::with_scan_permit;
use crate::Service;
use crate::audited_call::{CallInfo, Requester};
use crate::guard::watch_body::{EventContent, Events, QueuedEvent};

/// The version in which a call returns custom resources.
#[derive(Clone, Debug)]
pub(crate) struct ResponseVersion(Option<RequestedVersion>);

impl ResponseVersion {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        Self(request.extensions().get().cloned())
    }

    fn resolve<'a>(&'a self, definition: &'a Definition) -> &'a str {
        match (&self.0, definition.versions().first()) {
            (Some(RequestedVersion(version)), _) => version,
            (None, Some(preferred)) => preferred.name(),
            (None, None) => definition.storage_version_name(),
        }
    }
}

impl Service {
    pub(super) async fn handle_list(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<ListResponse>, Status> {
        let slot = request.extensions().get::<PageSlot>().cloned();
        let version = ResponseVersion::from_request(&request);
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let (kind, namespace, fields) = (&request.kind, &request.namespace, &request.field_selector);
        let needs = access::for_collection("list", kind, namespace, fields)?;
        let authorized = self
            .authorize(CallInfo::reads("List"), requester, |_| Ok(needs))
            .await?;
        let list = self.list_converted(request, version, slot.clone()).await;
        let mut response = Response::new(authorized.finish(list).await?);
        // The guard charges the objects in the slot to the caller.
        if let Some(slot) = slot {
            response.extensions_mut().insert(slot);
        }
        Ok(response)
    }

    pub(super) async fn handle_get(&self, request: Request<GetRequest>) -> Result<Object, Status> {
        let version = ResponseVersion::from_request(&request);
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let needs = access::for_object("get", request.key.as_ref())?;
        let authorized = self
            .authorize(CallInfo::reads("Get"), requester, |_| Ok(needs))
            .await?;
        authorized
            .finish(self.get_converted(&request, version).await)
            .await
    }

    pub(crate) async fn get_converted(
        &self,
        request: &GetRequest,
        version: ResponseVersion,
    ) -> Result<Object, Status> {
        let mut object = self.do_get(request).await?;
        if object::kind(&object).is_custom() {
            let definitions = self.node.local_state().definitions().clone();
            if let Some(definition) = webhook_definition(&definitions, &object) {
                Box::pin(
                    self.converter
                        .convert(definition, [&mut object], version.resolve(definition)),
                )
                .await?;
            } else {
                forget_version(&mut object);
            }
        }
        Ok(object)
    }

    pub(crate) async fn list_converted(
        &self,
        mut request: ListRequest,
        version: ResponseVersion,
        slot: Option<PageSlot>,
    ) -> Result<ListResponse, Status> {
        let definition = self.selected_definition(&request.kind, &request.field_selector);
        let is_custom = definition.is_some();
        let Some(definition) = definition.filter(|it| it.conversion_webhook().is_some()) else {
            let mut list = self.do_list(request, slot.filter(|_| !is_custom)).await?;
            if is_custom {
                list.items.iter_mut().for_each(forget_version);
            }
            return Ok(list);
        };
        let content = take_content_selector(&mut request.field_selector)?;
        let _permit = self.converter.list_permit().await?;
        // The inner scope releases the scan permit, so that a slow webhook does not delay the lists of other kinds.
        let mut list = Box::pin(with_scan_permit(self.do_list(request, None))).await?;
        Box::pin(
            self.converter
                .convert(&definition, &mut list.items, version.resolve(&definition)),
        )
        .await?;
        if !content.is_empty() {
            list.items.retain(|object| content.matches(object));
            list.remaining = None;
        }
        Ok(list)
    }

    pub(crate) async fn watch_converted(
        &self,
        mut request: WatchRequest,
        version: ResponseVersion,
    ) -> Result<Events, Status> {
        let Some(definition) = self.selected_definition(&request.kind, &request.field_selector) else {
            return self.do_watch(request).await;
        };
        let content = match definition.conversion_webhook() {
            Some(_) => Some(take_content_selector(&mut request.field_selector)?),
            None => None,
        };
        let mut events = self.do_watch(request).await?;
        if version.0.is_some() {
            // As in Kubernetes, a change of the CRD closes its watches. Their clients resume with the new schema and webhook.
            let (node, watched) = (self.node.clone(), definition.clone());
            let is_current = move |_: &_| {
                let state = node.local_state();
                let current = state.definitions().get(watched.name());
                future::ready(current.is_none_or(|current| current.has_same_spec(&watched)))
            };
            events = events.take_while(is_current).boxed();
        }
        let Some(content) = content else {
            return Ok(events);
        };
        let watch = Arc::new(ConvertedWatch {
            converter: self.converter.clone(),
            version: version.resolve(&definition).to_owned(),
            definition,
            content,
        });
        let convert = move |event| {
            let watch = watch.clone();
            async move { watch.convert(event).await }
        };
        Ok(events.try_filter_map(convert).boxed())
    }

    /// Converts the results of an apply to the versions of their items. `ctl diff` compares the results of a dry run with the responses of
    /// `Get`, so those are converted like them.
    pub(crate) async fn convert_results(
        &self,
        request: &ApplyRequest,
        version: &ResponseVersion,
        response: &mut ApplyResponse,
    ) -> Result<(), Status> {
        let definitions = self.node.local_state().definitions().clone();
        let mut groups = Groups::default();
        let mut slots = BTreeMap::new();
        for (item, result) in request.items.iter().zip(&mut response.results) {
            if let (Some(given), Some(object)) = (&item.object, &mut result.object)
                && let Some(definition) = webhook_definition(&definitions, object)
            {
                let target = match request.dry_run {
                    true => version.resolve(definition),
                    false => requested_version(definition, given),
                };
                groups.add(definition, target, object.clone());
                slots.insert(object::meta(object).uid.clone(), object);
            }
        }
        for converted in groups.convert(&self.converter).await? {
            if let Some(slot) = slots.remove(&object::meta(&converted).uid) {
                *slot = converted;
            }
        }
        Ok(())
    }

    /// Returns the CRD whose objects a list or a watch selects.
    fn selected_definition(&self, kind: &str, field_selector: &str) -> Option<Arc<Definition>> {
        Kind::from_name(kind).filter(|kind| kind.is_custom())?;
        let fields = Fields::parse(field_selector).ok()?;
        let name = crd::split_name(fields.name()?).0;
        self.node.local_state().definitions().get(name).cloned()
    }
}

/// Removes the recorded version from an object that needs no conversion. `ctl` sends such an object back, and that version may no longer be
/// served.
fn forget_version(object: &mut Object) {
    crd::set_version(object, "");
}

/// Removes the terms that depend on the version of an object from a field selector, and returns them.
fn take_content_selector(selector: &mut String) -> Result<Fields, Status> {
    let terms = selector.split(',').map(str::trim);
    let (metadata, content): (Vec<&str>, Vec<&str>) = terms.partition(|term| term.starts_with("metadata."));
    let content = Fields::parse(&content.join(","));
    *selector = metadata.join(",");
    content.map_err(|cause| Status::invalid_argument(format!("the field selector is invalid: {cause}")))
}

/// Converts the events of one watch.
struct ConvertedWatch {
    converter: Converter,
    definition: Arc<Definition>,
    version: String,
    /// The part of the field selector that applies to converted objects.
    content: Fields,
}

impl ConvertedWatch {
    /// Returns `None` if the converted object does not match the selector.
    async fn convert(&self, event: QueuedEvent) -> Result<Option<QueuedEvent>, Status> {
        let (change_type, mut object, mut before, revision) = match &event.content {
            EventContent::Changed(change_type, change) => {
                let is_needed = *change_type == ChangeType::Modified && !self.content.is_empty();
                let before = change.before().filter(|_| is_needed).cloned();
                (
                    *change_type,
                    event_object(change, *change_type).clone(),
                    before,
                    change.revision,
                )
            }
            EventContent::Listed(stored) => {
                let object = stored.object().into_owned();
                let revision = object::meta(&object).resource_version.parse().unwrap_or_default();
                (ChangeType::Added, object, None, revision)
            }
            _ => return Ok(Some(event)),
        };
        let objects: Vec<&mut Object> = before.iter_mut().chain([&mut object]).collect();
        self.converter
            .convert(&self.definition, objects, &self.version)
            .await?;
        let (change_type, object) = match (
            before.map(|it| (self.content.matches(&it), it)),
            self.content.matches(&object),
        ) {
            (None | Some((true, _)), true) => (change_type, object),
            (Some((false, _)), true) => (ChangeType::Added, object),
            (Some((true, before)), false) => (ChangeType::Deleted, before),
            (None | Some((false, _)), false) => return Ok(None),
        };
        let content = EventContent::Generated(change_type, Arc::new(object), revision);
        Ok(Some(QueuedEvent { content, ..event }))
    }
}
