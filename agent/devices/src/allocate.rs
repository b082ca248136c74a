//! Allocates devices to a container (Kubernetes, pkg/kubelet/cm/devicemanager/manager.go, allocateContainerResources).
//!
//! The devices are chosen and recorded under one lock, before the plugin prepares them. No lock is held during a call to a plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, timeout};

use crate::error::DeviceError;
use crate::manager::{DeviceManager, PendingAllocation, lock};
use crate::protocol::{self, AllocateResponse, Candidates, ContainerDeviceIds, DeviceIds, PreferenceRequest};
use crate::resolve::Allocation;
use crate::store::{Grant, Setup, Store};

/// The timeout of each call to a plugin. It is the kubelet's timeout for PreStartContainer.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a pod's actor waits for an allocation. The actor handles no other event meanwhile.
const CALLER_WAIT: Duration = Duration::from_secs(2);
/// How long an uncollected result is kept. It exceeds the longest back-off of a container.
const RESULT_LIFETIME: Duration = Duration::from_secs(180);
/// A plugin's error message is truncated to this length, because it becomes part of the pod's status.
const MESSAGE_CHARS_MAX: usize = 512;

/// A container that is about to start.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The pod's uid.
    pub uid: String,
    /// The container's name.
    pub container: String,
    /// The container's extended resources. Those that never had a plugin need no allocation.
    pub amounts: BTreeMap<String, usize>,
    /// The pod's containers that can run at the same time as this one. The devices of its other containers are reused.
    pub concurrent: BTreeSet<String>,
}

impl DeviceManager {
    /// Returns a container's devices, and allocates them if needed. Call it before every start of the container.
    ///
    /// After [`DeviceError::Pending`] the allocation continues in the background, and a later call returns its result.
    pub async fn allocate(self: &Arc<Self>, request: Request) -> Result<Allocation, DeviceError> {
        let key = (request.uid.clone(), request.container.clone());
        let resources = Vec::from_iter(request.amounts.keys().cloned()).join(" or ");
        let earlier = {
            let mut pending = lock(&self.pending);
            pending.retain(|_, it| !it.task.is_finished() || it.polled_at.elapsed() < RESULT_LIFETIME);
            pending.remove(&key).map(|it| it.task)
        };
        let mut task =
            earlier.unwrap_or_else(|| tokio::spawn(Arc::clone(self).allocate_all(Arc::new(request))));
        if let Ok(result) = timeout(CALLER_WAIT, &mut task).await {
            return result?;
        }
        let polled_at = Instant::now();
        lock(&self.pending).insert(key, PendingAllocation { task, polled_at });
        Err(DeviceError::Pending { resources })
    }

    async fn allocate_all(self: Arc<Self>, request: Arc<Request>) -> Result<Allocation, DeviceError> {
        let mut allocation = Allocation::default();
        for resource in request
            .amounts
            .keys()
            .filter(|name| !self.config.static_resources.contains(*name))
        {
            let uid = request.uid.clone();
            let grants = self.with_store(move |_, store| store.grants(&uid)).await?;
            let grant = grants
                .into_iter()
                .find(|it| it.container == request.container && it.resource == *resource);
            let (ids, setup) = match grant {
                // The pod may still have these devices open, so they are never replaced.
                Some(Grant {
                    ids,
                    setup: Some(setup),
                    ..
                }) if setup.boot_id == self.config.boot_id => (ids, setup),
                None if !lock(&self.resources).contains_key(resource) => continue,
                _ => self.create_grant(&request, resource).await?,
            };
            if let Some(id) = ids.iter().find(|id| self.is_healthy(resource, id) == Some(false)) {
                return Err(DeviceError::Unhealthy {
                    resource: resource.clone(),
                    id: id.clone(),
                });
            }
            if setup.needs_pre_start {
                self.call::<_, ()>(resource, protocol::PRE_START, DeviceIds { ids: ids.clone() })
                    .await?;
            }
            allocation.ids.insert(resource.clone(), ids);
            allocation.responses.push(setup.response);
        }
        Ok(allocation)
    }

    async fn create_grant(
        self: &Arc<Self>,
        request: &Arc<Request>,
        resource: &str,
    ) -> Result<(Vec<String>, Setup), DeviceError> {
        let options = self.plugin(resource)?.options.clone();
        let preferred = match options.has_preferred_allocation {
            true => self.query_preference(request, resource).await?,
            false => BTreeSet::new(),
        };
        let (shared, name) = (Arc::clone(request), resource.to_owned());
        let mut grant = self
            .with_store(move |manager, store| manager.reserve(store, &shared, name, &preferred))
            .await?;
        let (uid, ids) = (request.uid.clone(), grant.ids.clone());
        let containers = vec![DeviceIds { ids: ids.clone() }];
        let responses: AllocateResponse = self
            .call(resource, protocol::ALLOCATE, ContainerDeviceIds { containers })
            .await?;
        let response = responses.containers.into_iter().next();
        let setup = Setup {
            boot_id: self.config.boot_id.clone(),
            needs_pre_start: options.pre_start_required,
            response: response
                .ok_or_else(|| plugin_error(resource, protocol::ALLOCATE, "the response has no container"))?,
        };
        grant.setup = Some(setup.clone());
        self.with_store(move |_, store| store.complete_grant(&uid, grant))
            .await?;
        Ok((ids, setup))
    }

    async fn query_preference(
        self: &Arc<Self>,
        request: &Arc<Request>,
        resource: &str,
    ) -> Result<BTreeSet<String>, DeviceError> {
        let (request, name) = (Arc::clone(request), resource.to_owned());
        let candidates = self
            .with_store(move |manager, store| manager.find_candidates(store, &request, &name))
            .await?;
        let query = PreferenceRequest {
            containers: vec![candidates],
        };
        let response: ContainerDeviceIds = self.call(resource, protocol::GET_PREFERRED, query).await?;
        Ok(response
            .containers
            .into_iter()
            .flat_map(|container| container.ids)
            .collect())
    }

    /// Chooses and records devices. `preferred` is only a hint, because another pod may have reserved those devices meanwhile.
    fn reserve(
        &self,
        store: &Store,
        request: &Request,
        resource: String,
        preferred: &BTreeSet<String>,
    ) -> Result<Grant, DeviceError> {
        let Candidates {
            available: mut ids,
            required,
            ..
        } = self.find_candidates(store, request, &resource)?;
        ids[required.len()..].sort_by_key(|id| !preferred.contains(id));
        ids.truncate(request.amounts[&resource]);
        let grant = Grant {
            container: request.container.clone(),
            resource,
            ids,
            setup: None,
        };
        store.put_grant(&request.uid, grant.clone())?;
        Ok(grant)
    }

    /// Returns the healthy devices that the container may get; the required ones are first. The pod's own devices are required, because
    /// the scheduler counts a device once if an init container and a later container both request it.
    fn find_candidates(
        &self,
        store: &Store,
        request: &Request,
        resource: &str,
    ) -> Result<Candidates, DeviceError> {
        let (plugin, needed) = (self.plugin(resource)?, request.amounts[resource]);
        let mut grants = store.grants(&request.uid)?;
        grants.retain(|grant| grant.resource == resource);
        grants.sort_by_key(|grant| grant.container != request.container);
        let is_concurrent = |grant: &&Grant| {
            grant.container != request.container && request.concurrent.contains(&grant.container)
        };
        let mut excluded =
            BTreeSet::from_iter(grants.iter().filter(is_concurrent).flat_map(|grant| &grant.ids));
        let reusable = grants
            .iter()
            .flat_map(|grant| &grant.ids)
            .filter(|id| plugin.healthy.contains(*id) && excluded.insert(id));
        let required = Vec::from_iter(reusable.take(needed).cloned());
        let mut available = required.clone();
        if required.len() < needed {
            available.extend(plugin.healthy.difference(&store.reserved_ids(resource)?).cloned());
        }
        match i32::try_from(needed) {
            Ok(count) if needed <= available.len() => Ok(Candidates {
                available,
                required,
                count,
            }),
            _ => Err(DeviceError::Insufficient {
                resource: resource.to_owned(),
                needed,
                free: available.len(),
            }),
        }
    }

    async fn call<Q, R>(&self, resource: &str, method: &'static str, request: Q) -> Result<R, DeviceError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let response = self
            .plugin(resource)?
            .client
            .call(method, request, CALL_TIMEOUT)
            .await;
        response.map_err(|status| plugin_error(resource, method, status.message()))
    }
}

fn plugin_error(resource: &str, method: &'static str, message: &str) -> DeviceError {
    DeviceError::Plugin {
        resource: resource.to_owned(),
        method: method.rsplit('/').next().unwrap_or(method),
        message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
    }
}
