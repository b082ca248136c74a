//! Prepares a container's start: its layers, directories and specification. None of this needs the pod's network. A prepared run that
//! was never started is prepared again.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::{Container, Pod};
use runtime::spec::ContainerSpec;

use super::actor::{Actor, Trouble};
use super::container::{Build, BuildError, Built};
use super::execute::blocking;
use super::hold::Hold;
use super::image::{self, Fetched};
use super::plan::Step;
use super::{names, record};
use crate::image::Image;

/// The next run of a container.
pub(super) struct Prepared {
    /// The container's index in the plan.
    index: usize,
    pod: Arc<Pod>,
    pub(super) number: u32,
    pub(super) image: Arc<Image>,
    pub(super) made: Result<Made, Unmade>,
}

/// A run that can be started.
pub(super) struct Made {
    pub(super) built: Built,
    /// The specification that is kept in memory and on disk.
    pub(super) kept: ContainerSpec,
    /// Set if the monitor is already building the container.
    pub(super) hold: Option<Hold>,
}

/// Omits the environment, which may contain Secrets.
impl fmt::Debug for Prepared {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "run {} of container {}", self.number, self.index)
    }
}

/// The waiting reason and message of a container that cannot be created.
pub(super) struct Unmade {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Actor {
    /// Whether this step starts the prepared container, and the pod has not been resized since.
    pub(super) fn is_prepared(&self, step: &Step) -> bool {
        let both = self.ahead.as_ref().zip(self.pod.as_ref());
        both.is_some_and(|(ahead, pod)| *step == Step::Start(ahead.index) && Arc::ptr_eq(&ahead.pod, pod))
    }

    /// Returns `None` if the container's image is not on the node.
    pub(super) async fn prepare(&self, index: usize) -> Result<Option<Prepared>, Trouble> {
        let container = self.one(index)?;
        let known = self.record.containers.get(&container.name);
        let number = known.map_or(0, |known| known.next);
        let Some(image) = self.image_of(&container) else {
            return Ok(None);
        };
        let made = self.make(&container, &image, number).await?;
        Ok(Some(Prepared {
            index,
            pod: self.pod()?,
            number,
            image,
            made,
        }))
    }

    async fn make(
        &self,
        container: &Container,
        image: &Arc<Image>,
        number: u32,
    ) -> Result<Result<Made, Unmade>, Trouble> {
        let unmade = |reason, message| Ok(Err(Unmade { reason, message }));
        let lowers = match self.lowers(container, image).await? {
            Ok(lowers) => lowers,
            Err(message) => return unmade("CreateContainerError", message),
        };
        let target = &container.target_container_name;
        if !target.is_empty() && self.target(container).is_none() {
            let message = format!("target container {target} is not running");
            return unmade("CreateContainerConfigError", message);
        }
        let pod = self.pod()?;
        if let Err(trouble) = self.mount_shares(&pod).await {
            return unmade("CreateContainerError", trouble.message);
        }
        match self.build(container, image, lowers, number).await? {
            Ok(made) => Ok(Ok(made)),
            Err(error) => unmade(error.reason(), runtime::monitor::chain(&error)),
        }
    }

    fn image_of(&self, container: &Container) -> Option<Arc<Image>> {
        match &self.live.get(&container.name)?.image {
            Fetched::Here(image) => Some(Arc::clone(image)),
            _ => None,
        }
    }

    /// The image's layers, or copies owned by the pod's ids if the kernel cannot idmap them.
    async fn lowers(
        &self,
        container: &Container,
        image: &Arc<Image>,
    ) -> Result<Result<Vec<PathBuf>, String>, Trouble> {
        if let Some(ids) = self.slot.and_then(|slot| slot.ids)
            && let Some(reason) = image::beyond(image, ids.count)
        {
            return Ok(Err(reason));
        }
        let refused = self.live.get(&container.name).is_some_and(|live| live.shifted);
        let shifted = refused || !self.node.idmapped_mounts;
        let Some(ids) = self.slot.and_then(|slot| slot.ids).filter(|_| shifted) else {
            return Ok(Ok(image.layers.clone()));
        };
        let (node, layers) = (Arc::clone(&self.node), image.layers.clone());
        blocking(move || {
            let shift = |layer: &PathBuf| node.images.shifted(layer, ids.start, ids.count);
            let copies: Result<Vec<PathBuf>, _> = layers.iter().map(shift).collect();
            copies.map_err(|error| runtime::monitor::chain(&error))
        })
        .await
    }

    async fn build(
        &self,
        container: &Container,
        image: &Arc<Image>,
        lowers: Vec<PathBuf>,
        number: u32,
    ) -> Result<Result<Made, BuildError>, Trouble> {
        let pod = self.pod()?;
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let (container, image) = (container.clone(), Arc::clone(image));
        let (configs, paths) = (Arc::clone(&self.configs), self.paths.clone());
        let slot = self.slot.unwrap_or_default();
        let services = self.node.told.borrow().clone();
        let domain = names::domain(node.cluster.borrow().as_ref());
        let target = self.target(&container);
        blocking(move || {
            let build = Build {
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
            };
            let built = build.build()?;
            Ok(Made {
                kept: built.keep(&paths)?,
                built,
                hold: None,
            })
        })
        .await
    }

    /// The first process of the container that `targetContainerName` names, or `None` if it is not running.
    fn target(&self, container: &Container) -> Option<i32> {
        let name = Some(container.target_container_name.as_str()).filter(|name| !name.is_empty())?;
        let run = self.record.containers.get(name)?.current.as_ref()?;
        let run = self.run_state(&record::run_id(name, run.number))?;
        (run.exit.is_none() && run.pid > 0).then_some(run.pid)
    }
}
