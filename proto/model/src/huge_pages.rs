//! Huge pages: memory that a node has set aside, and gives out once (Kubernetes, "Manage HugePages").

use proto::v1::{Container, PodSpec};

use crate::quantity::{self, Amount};
use crate::sidecar;

/// What the names of their resources begin with.
pub(crate) const PREFIX: &str = "hugepages-";
/// The `medium` of a volume whose pages are of the one size that its pod asks for.
const MEDIUM: &str = "HugePages";

/// A size of pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Among the resources of containers and nodes.
    pub resource: &'static str,
    /// Of one page.
    pub bytes: i64,
}

/// Those of x86-64.
pub const SIZES: [Size; 2] = [
    Size {
        resource: "hugepages-2Mi",
        bytes: 2 << 20,
    },
    Size {
        resource: "hugepages-1Gi",
        bytes: 1 << 30,
    },
];

impl Size {
    /// The one that a resource counts, if it is one of these.
    pub fn of(resource: &str) -> Option<Size> {
        SIZES.into_iter().find(|size| size.resource == resource)
    }

    /// That of an `emptyDir`; none where it is of something else. Err: why its pod can't have it.
    pub fn of_medium(medium: &str, pod: &PodSpec) -> Result<Option<Size>, String> {
        let Some(rest) = medium.strip_prefix(MEDIUM) else {
            return Ok(None);
        };
        let is_meant = |size: &Size| rest.is_empty() || rest.strip_prefix('-') == Some(size.text());
        let mut asked = SIZES
            .into_iter()
            .filter(|size| is_meant(size) && size.of_pod(pod) > 0);
        match (asked.next(), asked.next()) {
            (Some(size), None) => Ok(Some(size)),
            (Some(size), Some(_)) => Err(format!(
                "the pod has pages of two sizes: name one, as {MEDIUM}-{}",
                size.text()
            )),
            (None, _) => {
                let size = SIZES.into_iter().find(is_meant).unwrap_or(SIZES[0]);
                Err(format!(
                    "needs pages: write {} among the limits of a container",
                    size.resource
                ))
            }
        }
    }

    /// Err: why no container can have so much of it.
    pub(crate) fn check(self, amount: Amount) -> Result<(), String> {
        match amount.is_whole() && amount.bytes() % self.bytes == 0 {
            true => Ok(()),
            false => Err(format!("must be whole pages: a multiple of {}", self.text())),
        }
    }

    /// As `2Mi`.
    pub fn text(self) -> &'static str {
        &self.resource[PREFIX.len()..]
    }

    /// Bytes that a container may have of it.
    pub fn of_container(self, container: &Container) -> i64 {
        let resources = container.resources.as_ref();
        let limit = resources.and_then(|resources| resources.limits.get(self.resource));
        // What is no quantity was refused when the pod was written.
        limit
            .and_then(|limit| quantity::of(limit).ok())
            .map_or(0, |amount| amount.bytes())
    }

    /// Bytes that those of a pod may have which run at the same time.
    pub fn of_pod(self, pod: &PodSpec) -> i64 {
        let sums = sidecar::together(pod).into_iter().map(|containers| {
            let amounts = containers
                .into_iter()
                .map(|container| self.of_container(container));
            amounts.fold(0, i64::saturating_add)
        });
        sums.max().unwrap_or(0)
    }
}
