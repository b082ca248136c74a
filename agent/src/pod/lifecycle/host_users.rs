//! The fallback to the host's user namespace, for a pod with a volume that cannot be idmapped.
//!
//! Only the node can try the volume, and only a controller knows whether the pod may fall back (`model::pod_security::host_users`).
//! Without a controller's permission, the pod waits.
//!
//! The actor decides once, before it allocates the pod's slot, because the pod's files belong to its ids from then on. A slot without
//! user ids is the durable result. The rest of the agent sees such a pod with `hostUsers: true`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use base::error_chain;
use model::pod_security::{Standard, host_users};
use proto::Message;
use proto::v1::{Container, Pod, PodSpec};

use super::execute::{FAILED_MOUNT, step_error};
use crate::node_status::ResourceAmounts;
use crate::pod::actor::{Actor, StepError};
use crate::pod::oci::env::EnvSources;
use crate::pod::oci::sandbox_spec::has_user_namespace;
use crate::pod::oci::sub_paths::expand_sub_paths;
use crate::pod::volume::driver::csi;
use crate::pod::volume::idmap;

impl Actor {
    /// Decides whether a pod without a slot falls back, and saves the cause in its record. Breaks if the desired pod changed meanwhile.
    pub(super) async fn choose_user_namespace(&mut self) -> Result<ControlFlow<()>, StepError> {
        self.record.unmappable_volume = None;
        if self.has_fallen_back {
            self.reapply_allocated_size(); // the slot was lost, so restore the pod's own `hostUsers`
        }
        let pod = self.pod()?;
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|spec| host_users::may_need_fallback(spec))
        else {
            return Ok(ControlFlow::Continue(()));
        };
        // The file system of a CSI volume is unknown until the volume is published.
        if csi::used_volumes(&pod).is_empty()
            && let Ok(None) = self.find_unmappable_volume(&pod).await
        {
            return Ok(ControlFlow::Continue(()));
        }
        // The pod's files mark its claims as used, so that a staged image stays mounted.
        self.create_early_files(&pod)
            .map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))?;
        // Staging may mount another file system, or find that the volumes' disk is missing. Only a trial after it justifies a fallback.
        if !self.stage_volumes(&pod).await? {
            return Ok(ControlFlow::Break(()));
        }
        if let Some(volume) = self.find_unmappable_volume(&pod).await? {
            if let Some(denial) = find_denial(spec) {
                let message = format!(
                    "volume \"{volume}\" cannot be idmapped, so it needs the host's user namespace, but {denial}"
                );
                return Err(StepError::new(FAILED_MOUNT, message));
            }
            self.record.unmappable_volume = Some(volume);
            self.save_record().await?;
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn find_unmappable_volume(&self, pod: &Pod) -> Result<Option<String>, StepError> {
        let (spec, paths) = (self.spec_with_sub_paths(pod), self.paths.clone());
        let found = self
            .access_volumes(move || idmap::find_unmappable(&spec, &paths))
            .await?;
        found.map_err(|error| StepError::new(FAILED_MOUNT, error_chain(&error)))
    }

    /// Returns the pod's spec with each `subPathExpr` expanded whose variables are already known.
    fn spec_with_sub_paths(&self, pod: &Pod) -> PodSpec {
        let sources = EnvSources {
            pod,
            configs: &self.configs,
            files: Default::default(),
            service_variables: &BTreeMap::new(),
            host_ip: self.node.settings.node_address.to_string(),
            pod_ip: "unallocated".to_owned(),
            node_name: &self.node.name,
            allocatable: &ResourceAmounts::node_allocatable,
        };
        let mut spec = pod.spec.clone().unwrap_or_default();
        for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
            // The container's start reports an error that persists.
            if let Ok(expanded) = expand_sub_paths(container, &sources).map(Cow::into_owned) {
                *container = expanded;
            }
        }
        spec
    }

    /// Encodes the pod for its monitor's directory. The copy has the pod's own `hostUsers`, because a lost ledger is rebuilt from it.
    pub(crate) fn encode_without_fallback(&self, pod: &Pod) -> Vec<u8> {
        let mut pod = Cow::Borrowed(pod);
        if self.has_fallen_back {
            pod.to_mut().spec.get_or_insert_default().host_users = Some(false);
        }
        Pod::encode_to_vec(&pod)
    }

    /// Applies and reports a fallback after the slot has been allocated.
    pub(super) fn begin_fallback(&mut self) {
        self.reapply_allocated_size();
        if let Some(cause) = self.fallback_cause() {
            let message = format!(
                "The pod runs in the host's user namespace, because {cause}. Recreate the pod with hostUsers: true to accept this, or with hostUsers: false to prevent it."
            );
            self.record_event("Warning", "HostUserNamespace", message);
        }
    }

    /// Returns the pod with the `hostUsers` that its slot implies.
    pub(super) fn with_effective_host_users(&mut self, mut pod: Arc<Pod>) -> Arc<Pod> {
        let lacks_ids = self.slot.is_some_and(|slot| slot.ids.is_none());
        self.has_fallen_back = lacks_ids && pod.spec.as_ref().is_some_and(has_user_namespace);
        if self.has_fallen_back {
            Arc::make_mut(&mut pod).spec.get_or_insert_default().host_users = Some(true);
        }
        pod
    }

    /// Returns why the pod has fallen back, or `None` if it has not.
    pub(crate) fn fallback_cause(&self) -> Option<String> {
        self.has_fallen_back
            .then(|| match &self.record.unmappable_volume {
                Some(volume) => format!("volume \"{volume}\" cannot be idmapped"),
                None => "a volume cannot be idmapped".to_owned(), // the record was lost
            })
    }

    /// Returns why a container must not start in a pod that has fallen back. The recorded decision covers the pod's original containers,
    /// unless an update has added `hostUsers: false`. An ephemeral container needs the permission that the controller sent with it.
    pub(super) fn check_fallback(&self, container: &Container) -> Option<String> {
        let cause = self.fallback_cause()?;
        let spec = self.pod.as_ref()?.spec.as_ref()?;
        let denial = if self.record.unmappable_volume.is_some() && !self.is_ephemeral(&container.name) {
            let original = PodSpec {
                ephemeral_containers: Vec::new(),
                ..spec.clone()
            };
            host_users::find_denial(Standard::default(), None, &original)?
        } else {
            find_denial(spec)?.to_owned()
        };
        Some(format!(
            "the container would run in the host's user namespace, because {cause}, but {denial}"
        ))
    }
}

/// Returns why the pod may not fall back, or `None` if a controller has allowed that.
fn find_denial(spec: &PodSpec) -> Option<&str> {
    match spec.host_users_denial.as_str() {
        "" if spec.allows_host_users => None,
        "" => Some(
            "no controller has allowed that: finish the cluster's upgrade and recreate the pod, or set hostUsers: true",
        ),
        denial => Some(denial),
    }
}
