//! Huge pages: memory that a node preallocates and that cannot be overcommitted (Kubernetes, "Manage HugePages").

use proto::v1::{Container, PodSpec};

use crate::InvalidValue;
use crate::pod_spec::sidecar;
use crate::quantity::{self, Amount};

/// The prefix of huge page resource names.
pub(crate) const PREFIX: &str = "hugepages-";
/// The `medium` of a volume that uses the only page size that its pod requests.
const MEDIUM: &str = "HugePages";

/// A huge page size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageSize {
    /// The resource name in containers and nodes.
    pub resource: &'static str,
    /// The size of one page.
    pub bytes: i64,
}

/// The page sizes of x86-64, followed by those that only arm64 has. The sizes of an arm64 node depend on its base page size (Linux,
/// arch/arm64/hugetlbpage.rst).
pub const SIZES: [PageSize; 6] = [
    PageSize::new("hugepages-2Mi", 2 << 20),
    PageSize::new("hugepages-1Gi", 1 << 30),
    PageSize::new("hugepages-64Ki", 64 << 10),
    PageSize::new("hugepages-32Mi", 32 << 20),
    PageSize::new("hugepages-512Mi", 512 << 20),
    PageSize::new("hugepages-16Gi", 16 << 30),
];

impl PageSize {
    const fn new(resource: &'static str, bytes: i64) -> Self {
        Self { resource, bytes }
    }

    /// Returns the page size of a resource, if it is a huge page resource.
    pub fn from_resource(resource: &str) -> Option<PageSize> {
        SIZES.into_iter().find(|size| size.resource == resource)
    }

    /// Returns the page size of an `emptyDir` medium, or `None` for other media. Fails if the pod's resources do not permit the
    /// medium.
    pub fn from_medium(medium: &str, pod: &PodSpec) -> Result<Option<PageSize>, InvalidValue> {
        let Some(rest) = medium.strip_prefix(MEDIUM) else {
            return Ok(None);
        };
        let is_meant = |size: &PageSize| rest.is_empty() || rest.strip_prefix('-') == Some(size.as_str());
        let mut requested = SIZES
            .into_iter()
            .filter(|size| is_meant(size) && size.pod_limit(pod) > 0);
        match (requested.next(), requested.next()) {
            (Some(size), None) => Ok(Some(size)),
            (Some(size), Some(_)) => Err(InvalidValue(format!(
                "the pod has huge pages of two sizes: specify one, such as {MEDIUM}-{}",
                size.as_str()
            ))),
            (None, _) => {
                let size = SIZES.into_iter().find(is_meant).unwrap_or(SIZES[0]);
                Err(InvalidValue(format!(
                    "needs pages: write {} among the limits of a container",
                    size.resource
                )))
            }
        }
    }

    /// Validates that an amount is a whole number of pages.
    pub(crate) fn validate_amount(self, amount: Amount) -> Result<(), String> {
        match amount.is_integer() && amount.bytes() % self.bytes == 0 {
            true => Ok(()),
            false => Err(format!("must be whole pages: a multiple of {}", self.as_str())),
        }
    }

    /// Returns the size as a string such as `2Mi`.
    pub fn as_str(self) -> &'static str {
        &self.resource[PREFIX.len()..]
    }

    /// Returns a container's limit for this page size, in bytes.
    pub fn container_limit(self, container: &Container) -> i64 {
        let resources = container.resources.as_ref();
        let limit = resources.and_then(|resources| resources.limits.get(self.resource));
        // Validation has already rejected invalid quantities.
        limit
            .and_then(|limit| quantity::from_proto(limit).ok())
            .map_or(0, |amount| amount.bytes())
    }

    /// Returns the largest total limit of a pod's concurrently running containers for this page size, in bytes.
    pub fn pod_limit(self, pod: &PodSpec) -> i64 {
        let sums = sidecar::concurrent_sets(pod).into_iter().map(|containers| {
            let amounts = containers
                .into_iter()
                .map(|container| self.container_limit(container));
            amounts.fold(0, i64::saturating_add)
        });
        sums.max().unwrap_or(0)
    }
}
