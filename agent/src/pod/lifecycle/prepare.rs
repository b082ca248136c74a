//! Prepares a container's start: its layers, directories and specification. None of this needs the pod's network. A prepared run that
//! was never started is prepared again.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use agent_devices::Allocation;
use base::error_chain;
use proto::v1::{Container, Pod};
use runtime::monitor::protocol::OCI_HOOKS_MIN_VERSION;
use runtime::spec::ContainerSpec;

use super::execute::blocking;
use super::hold::HeldContainer;
use crate::pod::actor::{Actor, Monitor, StepError};
use crate::pod::image::{self, ImageState};
use crate::pod::oci::container::{BuildError, BuiltRun, RunBuilder};
use crate::pod::oci::hostname_dns;
use crate::pod::plan::Step;
use crate::pod::state::record;
use crate::pod::volume::{self, PrepareError};
use agent_image::Image;

/// The most layers of an image whose contents pods share without idmapped mounts. Metadata copies double the number of layers, and the
/// options of mount(2) have space for about 200. An image with more layers is copied in full.
const SHARED_LAYERS_MAX: usize = 90;

/// The next run of a container.
pub(crate) struct PreparedRun {
    /// The container's index in the plan.
    index: usize,
    pod: Arc<Pod>,
    pub(crate) number: u32,
    pub(crate) image: Arc<Image>,
    pub(crate) result: Result<StartableRun, CreateError>,
}

/// A run that can be started.
pub(crate) struct StartableRun {
    pub(crate) built: BuiltRun,
    /// The specification that is kept in memory and on disk.
    pub(crate) stored_spec: ContainerSpec,
    /// Set if the monitor is already building the container.
    pub(crate) hold: Option<HeldContainer>,
}

/// Omits the environment, which may contain Secrets.
impl fmt::Debug for PreparedRun {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "run {} of container {}", self.number, self.index)
    }
}

/// The waiting reason and message of a container that cannot be created.
pub(crate) struct CreateError {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Actor {
    /// Whether this step starts the prepared container, and the pod has not been resized since.
    pub(crate) fn is_prepared(&self, step: &Step) -> bool {
        let both = self.prepared.as_ref().zip(self.pod.as_ref());
        both.is_some_and(|(ahead, pod)| *step == Step::Start(ahead.index) && Arc::ptr_eq(&ahead.pod, pod))
    }

    /// Returns `None` if the container's image is not on the node.
    pub(crate) async fn prepare(&self, index: usize) -> Result<Option<PreparedRun>, StepError> {
        let container = self.container_at(index)?;
        let known = self.record.containers.get(&container.name);
        let number = known.map_or(0, |known| known.next);
        let Some(image) = self.image_of(&container) else {
            return Ok(None);
        };
        let made = self.create_run(&container, &image, number).await?;
        Ok(Some(PreparedRun {
            index,
            pod: self.pod()?,
            number,
            image,
            result: made,
        }))
    }

    async fn create_run(
        &self,
        container: &Container,
        image: &Arc<Image>,
        number: u32,
    ) -> Result<Result<StartableRun, CreateError>, StepError> {
        let unmade = |reason, message| Ok(Err(CreateError { reason, message }));
        if let Some(message) = self.check_fallback(container) {
            return unmade("CreateContainerConfigError", message);
        }
        if let Err(message) = self.mount_image_volumes(container).await {
            return unmade("CreateContainerError", message);
        }
        let needs_copy = self
            .live
            .get(&container.name)
            .is_some_and(|live| live.needs_shifted_layers);
        let lowers = match self.lower_layers(image, needs_copy).await? {
            Ok(lowers) => lowers,
            Err(message) => return unmade("CreateContainerError", message),
        };
        let target = &container.target_container_name;
        if !target.is_empty() && self.target_pid(container).is_none() {
            let message = format!("target container {target} is not running");
            return unmade("CreateContainerConfigError", message);
        }
        let pod = self.pod()?;
        if let Err(message) = self.verify_csi_volumes(container).await {
            return unmade("CreateContainerError", message);
        }
        for (name, driver) in volume::drivers(&pod) {
            if let Err(error) = driver.publish(&self.paths).await {
                let error = PrepareError::new(name, error);
                return unmade("CreateContainerError", error_chain(&error));
            }
        }
        let devices = match crate::devices::build_request(&self.uid, &pod, container) {
            Some(request) => match self.node.devices.allocate(request).await {
                Ok(devices) => devices,
                Err(error) => return unmade("CreateContainerError", error_chain(&error)),
            },
            None => Allocation::default(),
        };
        let ignores_hooks =
            matches!(&self.monitor, Monitor::Up { state, .. } if state.version < OCI_HOOKS_MIN_VERSION);
        match self.build(container, image, lowers, devices, number).await? {
            Ok(made) if ignores_hooks && made.stored_spec.config.hooks().is_some() => {
                let message = "the pod's monitor is too old to run CDI hooks; recreate the pod";
                unmade("CreateContainerError", message.to_owned())
            }
            Ok(made) => Ok(Ok(made)),
            Err(error) => unmade(error.reason(), error_chain(&error)),
        }
    }

    fn image_of(&self, container: &Container) -> Option<Arc<Image>> {
        match &self.live.get(&container.name)?.image {
            ImageState::Present(image) => Some(Arc::clone(image)),
            _ => None,
        }
    }

    /// The image's layers, or copies owned by the pod's ids if the kernel cannot idmap them.
    /// `refused` selects full copies, after the kernel has rejected a mount.
    pub(super) async fn lower_layers(
        &self,
        image: &Arc<Image>,
        refused: bool,
    ) -> Result<Result<Vec<PathBuf>, String>, StepError> {
        if let Some(ids) = self.slot.and_then(|slot| slot.ids)
            && let Some(reason) = image::check_id_range(image, ids.count)
        {
            return Ok(Err(reason));
        }
        let shifted = refused || !self.node.idmapped_mounts;
        let Some(ids) = self.slot.and_then(|slot| slot.ids).filter(|_| shifted) else {
            return Ok(Ok(image.layers.clone()));
        };
        let (node, layers) = (Arc::clone(&self.node), image.layers.clone());
        let shares = self.record.shares_layer_contents && !refused && layers.len() <= SHARED_LAYERS_MAX;
        blocking(move || {
            if shares {
                match node.images.with_shifted_metadata(&layers, ids.start, ids.count) {
                    Ok(stack) => return Ok(stack),
                    Err(error) => {
                        let cause = error_chain(&error);
                        tracing::warn!(cause, "failed to copy only the metadata of an image");
                    }
                }
            }
            let shift = |layer: &PathBuf| node.images.shifted_copy(layer, ids.start, ids.count);
            let copies: Result<Vec<PathBuf>, _> = layers.iter().map(shift).collect();
            copies.map_err(|error| error_chain(&error))
        })
        .await
    }

    async fn build(
        &self,
        container: &Container,
        image: &Arc<Image>,
        lowers: Vec<PathBuf>,
        devices: Allocation,
        number: u32,
    ) -> Result<Result<StartableRun, BuildError>, StepError> {
        let pod = self.pod()?;
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let (container, image) = (container.clone(), Arc::clone(image));
        let (configs, paths) = (Arc::clone(&self.configs), self.paths.clone());
        let slot = self.slot.unwrap_or_default();
        let services = self.node.items.borrow().clone();
        let domain = hostname_dns::domain(node.cluster.borrow().as_ref());
        let default_profile = crate::apparmor::ensure_loaded(&node.settings.config_dir).await;
        let target = self.target_pid(&container);
        self.access_volumes(move || {
            let build = RunBuilder {
                settings: &node.settings,
                node_name: &node.name,
                domain: &domain,
                uid: &uid,
                pod: &pod,
                container: &container,
                configs: &configs,
                services: &services,
                image: &image,
                lowers,
                slot,
                number,
                paths: &paths,
                target,
                default_profile,
                devices,
            };
            let built = build.build()?;
            Ok(StartableRun {
                stored_spec: built.store_spec(&paths)?,
                built,
                hold: None,
            })
        })
        .await
    }

    /// The first process of the container that `targetContainerName` names, or `None` if it is not running.
    fn target_pid(&self, container: &Container) -> Option<i32> {
        let name = Some(container.target_container_name.as_str()).filter(|name| !name.is_empty())?;
        let run = self.record.containers.get(name)?.current.as_ref()?;
        let run = self.run_state(&record::run_id(name, run.number))?;
        (run.exit.is_none() && run.pid > 0).then_some(run.pid)
    }
}

#[cfg(test)]
mod tests;
