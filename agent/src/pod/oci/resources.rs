//! Converts requests and limits to the runtime's cgroup settings.

mod oom_score;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use model::annotations::isolation;
use model::pod_spec::{pod_resources, sidecar};
use model::quantity::Amount;
use oci_spec::runtime::{
    LinuxBlockIo, LinuxCpu, LinuxMemory, LinuxPids, LinuxResources, LinuxThrottleDevice,
    LinuxThrottleDeviceBuilder,
};
use proto::v1::{Container, Pod, PodSpec, Quantity, ResourceRequirements};
use runtime::cgroup::{EffectiveLimits, PageSize, shares_to_weight};

pub(crate) use self::oom_score::oom_score_adj;
use super::security::SecurityError;
use crate::host::huge_pages;

/// The CFS period in microseconds; the default of the kernel and of Kubernetes.
const PERIOD_US: u64 = 100_000;
/// The smallest CFS quota that the kernel accepts.
const QUOTA_US_MIN: i64 = 1_000;
/// The shares of one CPU.
const SHARES_PER_CPU: i64 = 1_024;
/// The range of shares that the kernel accepts.
const SHARES_MIN: i64 = 2;
const SHARES_MAX: i64 = 262_144;
/// The default limit of processes and threads in a container. It stops a fork bomb and is far above the needs of ordinary programs.
const PIDS_DEFAULT: u32 = 4_096;

/// The reason why limits cannot be computed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResourceError {
    #[error("invalid amount of {name}")]
    Quantity {
        name: String,
        source: model::quantity::QuantityError,
    },
    #[error("failed to describe a limit of block I/O")]
    Throttle(#[source] oci_spec::OciSpecError),
    #[error("block I/O cannot be limited: {} is not on a block device", .path.display())]
    NoDevice { path: PathBuf },
    #[error("failed to find the block device below {}", .path.display())]
    Device { path: PathBuf, source: io::Error },
}

/// A block device's major and minor numbers.
pub(crate) type Device = (i64, i64);

fn amount(amounts: Option<&BTreeMap<String, Quantity>>, name: &str) -> Result<Option<Amount>, ResourceError> {
    let Some(quantity) = amounts.and_then(|amounts| amounts.get(name)) else {
        return Ok(None);
    };
    match model::quantity::from_proto(quantity) {
        Ok(amount) if amount.is_zero() => Ok(None),
        Ok(amount) => Ok(Some(amount)),
        Err(source) => Err(ResourceError::Quantity {
            name: name.to_owned(),
            source,
        }),
    }
}

/// A container's requests and limits in millicores and bytes. Unset values are `None` or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Requirements {
    cpu_request_m: i64,
    cpu_limit_m: Option<i64>,
    memory_request: Option<i64>,
    memory_limit: Option<i64>,
}

impl Requirements {
    fn from_container(container: &Container) -> Result<Self, ResourceError> {
        Self::parse(container.resources.as_ref())
    }

    fn parse(resources: Option<&ResourceRequirements>) -> Result<Self, ResourceError> {
        let limits = resources.map(|resources| &resources.limits);
        let requests = resources.map(|resources| &resources.requests);
        let cpu_limit_m = amount(limits, "cpu")?.map(|amount| amount.cpu_millis());
        let memory_limit = amount(limits, "memory")?.map(|amount| amount.bytes());
        Ok(Self {
            cpu_request_m: amount(requests, "cpu")?
                .map(|amount| amount.cpu_millis())
                .or(cpu_limit_m)
                .unwrap_or(0),
            cpu_limit_m,
            memory_request: amount(requests, "memory")?.map(|amount| amount.bytes()),
            memory_limit,
        })
    }

    /// Returns the sum.
    fn sum(self, other: Self) -> Self {
        let both = |a: Option<i64>, b: Option<i64>| Some(a?.saturating_add(b?));
        Self {
            cpu_request_m: self.cpu_request_m.saturating_add(other.cpu_request_m),
            cpu_limit_m: both(self.cpu_limit_m, other.cpu_limit_m),
            memory_request: both(self.memory_request, other.memory_request),
            memory_limit: both(self.memory_limit, other.memory_limit),
        }
    }

    /// Returns the maximum of each value. A missing limit counts as the largest.
    fn max_with(self, other: Self) -> Self {
        let most = |a: Option<i64>, b: Option<i64>| Some(a?.max(b?));
        Self {
            cpu_request_m: self.cpu_request_m.max(other.cpu_request_m),
            cpu_limit_m: most(self.cpu_limit_m, other.cpu_limit_m),
            memory_request: most(self.memory_request, other.memory_request),
            memory_limit: most(self.memory_limit, other.memory_limit),
        }
    }

    /// Replaces the totals of the containers with the amounts that the pod sets itself.
    fn with_pod_level(self, spec: &PodSpec) -> Result<Self, ResourceError> {
        let own = Self::parse(spec.resources.as_ref())?;
        Ok(Self {
            cpu_request_m: if own.cpu_request_m > 0 {
                own.cpu_request_m
            } else {
                self.cpu_request_m
            },
            cpu_limit_m: own.cpu_limit_m.or(self.cpu_limit_m),
            memory_request: own.memory_request.or(self.memory_request),
            memory_limit: own.memory_limit.or(self.memory_limit),
        })
    }

    fn cpu(self) -> LinuxCpu {
        let shares = self.cpu_request_m.saturating_mul(SHARES_PER_CPU) / 1_000;
        let mut cpu = LinuxCpu::default();
        cpu.set_shares(u64::try_from(shares.clamp(SHARES_MIN, SHARES_MAX)).ok());
        if let Some(limit) = self.cpu_limit_m {
            let quota = limit.saturating_mul(PERIOD_US as i64 / 1_000).max(QUOTA_US_MIN);
            cpu.set_period(Some(PERIOD_US)).set_quota(Some(quota));
        }
        cpu
    }
}

fn has_swap_accounting() -> bool {
    Path::new("/proc/swaps").exists()
}

fn pids(limit: u32) -> LinuxPids {
    let mut pids = LinuxPids::default();
    pids.set_limit(limit.min(isolation::PIDS_LIMIT_MAX).into());
    pids
}

fn annotated_pids_limit(pod: &Pod) -> Option<u32> {
    isolation::pids_limit(&pod.metadata.as_ref()?.annotations)
}

/// Returns the pids limit of each of a pod's containers. `most` is the highest limit that the node's operator allows.
pub(crate) fn container_pids_limit(pod: &Pod, most: u32) -> Result<u32, SecurityError> {
    match annotated_pids_limit(pod) {
        Some(requested) if requested > most => Err(SecurityError::PidsLimit { requested, most }),
        requested => Ok(requested.unwrap_or(PIDS_DEFAULT).min(most)),
    }
}

/// Returns a container's cgroup settings. `device` returns the disk of its writable layer, and is called only for I/O limits.
pub(crate) fn container_resources(
    container: &Container,
    pids_limit: u32,
    device: impl FnOnce() -> Result<Device, ResourceError>,
) -> Result<LinuxResources, ResourceError> {
    let mut resources = cpu_and_memory(container)?;
    resources.set_pids(Some(pids(pids_limit)));
    resources.set_hugepage_limits(huge_pages::limits(&huge_pages::allocatable(), |size| {
        size.container_limit(container)
    }));
    if let Some(block) = block_io(container, device)? {
        resources.set_block_io(Some(block));
    }
    Ok(resources)
}

/// Returns only the CPU and memory settings, which a resize can change.
pub(crate) fn cpu_and_memory(container: &Container) -> Result<LinuxResources, ResourceError> {
    let requirements = Requirements::from_container(container)?;
    let mut resources = LinuxResources::default();
    resources.set_cpu(Some(requirements.cpu()));
    if requirements.memory_limit.is_some() || requirements.memory_request.is_some() {
        let mut memory = LinuxMemory::default();
        memory
            .set_limit(requirements.memory_limit)
            .set_reservation(requirements.memory_request);
        // Set the combined limit too, so that swap cannot extend the memory limit (if the kernel accounts for swap).
        if requirements.memory_limit.is_some() && has_swap_accounting() {
            memory.set_swap(requirements.memory_limit);
        }
        resources.set_memory(Some(memory));
    }
    Ok(resources)
}

/// Returns a container's actual resources from its cgroup's values. The kernel rounds, so a value that matches the manifest after rounding
/// is returned as written.
pub(crate) fn read_back(
    container: &Container,
    seen: &EffectiveLimits,
) -> Result<ResourceRequirements, ResourceError> {
    let requirements = Requirements::from_container(container)?;
    let cpu = requirements.cpu();
    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let is_same =
        |seen, wanted: Option<i64>| PageSize::detect().is_same_limit(seen, wanted.map(i64::unsigned_abs));
    let millis = |millis: i64| Amount::from_millis(millis).to_decimal();
    let bytes = |bytes: u64| Amount::from_units(signed(bytes)).to_binary();
    let (has_shares, shares) = match seen.cpu_weight {
        Some(weight) => (
            cpu.shares().map(shares_to_weight) == Some(weight),
            Some(shares_of_weight(weight)),
        ),
        None => (cpu.shares() == seen.cpu_shares, seen.cpu_shares),
    };
    let period = signed(seen.cpu_period_us.unwrap_or(PERIOD_US)).max(1);
    let quota = seen.cpu_quota_us.map(signed);
    let mut has = container.resources.clone().unwrap_or_default();
    let correct =
        |amounts: &mut BTreeMap<String, Quantity>, name: &str, is_right: bool, seen: Option<Quantity>| {
            if !is_right {
                amounts.remove(name);
                amounts.extend(seen.map(|seen| (name.to_owned(), seen)));
            }
        };
    let request = shares.map(|shares| millis(signed(shares).saturating_mul(1_000) / SHARES_PER_CPU));
    correct(&mut has.requests, "cpu", has_shares, request);
    let limit = quota.map(|quota| millis(quota.saturating_mul(1_000) / period));
    correct(&mut has.limits, "cpu", cpu.quota() == quota, limit);
    // Newer kernels have no soft limit in cgroup v1. The request then only reserves capacity on the node.
    let is_kept = seen.memory_low.is_none() || is_same(seen.memory_low, requirements.memory_request);
    correct(&mut has.requests, "memory", is_kept, seen.memory_low.map(bytes));
    let is_held = is_same(seen.memory_max, requirements.memory_limit);
    correct(&mut has.limits, "memory", is_held, seen.memory_max.map(bytes));
    Ok(has)
}

/// Returns the smallest number of shares that maps to this weight.
fn shares_of_weight(weight: u64) -> u64 {
    let (mut least, mut most) = (SHARES_MIN.unsigned_abs(), SHARES_MAX.unsigned_abs());
    while least < most {
        let middle = least.midpoint(most);
        match shares_to_weight(middle) < weight {
            true => least = middle + 1,
            false => most = middle,
        }
    }
    least
}

fn block_io(
    container: &Container,
    device: impl FnOnce() -> Result<Device, ResourceError>,
) -> Result<Option<LinuxBlockIo>, ResourceError> {
    let limits = container.resources.as_ref().map(|resources| &resources.limits);
    let rate = |name: &str| -> Result<Option<u64>, ResourceError> {
        Ok(amount(limits, name)?.and_then(|amount| u64::try_from(amount.bytes()).ok()))
    };
    let rates = [
        rate("bulkhead.io/read-bps")?,
        rate("bulkhead.io/write-bps")?,
        rate("bulkhead.io/read-iops")?,
        rate("bulkhead.io/write-iops")?,
    ];
    if rates.iter().all(Option::is_none) {
        return Ok(None);
    }
    let (major, minor) = device()?;
    let throttle = |rate: Option<u64>| -> Result<Option<Vec<LinuxThrottleDevice>>, ResourceError> {
        let Some(rate) = rate else { return Ok(None) };
        let builder = LinuxThrottleDeviceBuilder::default();
        let built = builder.major(major).minor(minor).rate(rate).build();
        Ok(Some(vec![built.map_err(ResourceError::Throttle)?]))
    };
    let [read_bps, write_bps, read_iops, write_iops] = rates;
    let mut block = LinuxBlockIo::default();
    block
        .set_throttle_read_bps_device(throttle(read_bps)?)
        .set_throttle_write_bps_device(throttle(write_bps)?)
        .set_throttle_read_iops_device(throttle(read_iops)?)
        .set_throttle_write_iops_device(throttle(write_iops)?);
    Ok(Some(block))
}

/// Returns the CPU and memory of the pod's cgroup: its pod-level resources, or else the sum of its containers, and at least the sum of each
/// init container and the sidecars before it.
pub(crate) fn pod_resources(spec: &PodSpec) -> Result<LinuxResources, ResourceError> {
    let mut all: Option<Requirements> = None;
    let together = sidecar::concurrent_sets(spec);
    for containers in &together {
        let mut sum: Option<Requirements> = None;
        for container in containers {
            let requirements = Requirements::from_container(container)?;
            sum = Some(sum.map_or(requirements, |sum| sum.sum(requirements)));
        }
        let sum = sum.unwrap_or_default();
        all = Some(all.map_or(sum, |most| most.max_with(sum)));
    }
    let all = all.unwrap_or_default().with_pod_level(spec)?;
    let mut resources = LinuxResources::default();
    resources.set_cpu(Some(all.cpu()));
    if let Some(limit) = all.memory_limit {
        let mut memory = LinuxMemory::default();
        memory.set_limit(Some(limit));
        // The containers' own swap limits add up to more than a pod-level limit.
        if pod_resources::limit(spec, "memory").is_some() && has_swap_accounting() {
            memory.set_swap(Some(limit));
        }
        resources.set_memory(Some(memory));
    }
    Ok(resources)
}

/// Returns the settings for a new pod cgroup. They also limit huge pages, because files in a volume keep their pages after the writing
/// container has exited.
pub(crate) fn initial_pod_resources(pod: &Pod, spec: &PodSpec) -> Result<LinuxResources, ResourceError> {
    let mut resources = pod_resources(spec)?;
    let containers = sidecar::concurrent_sets(spec)
        .iter()
        .map(Vec::len)
        .max()
        .unwrap_or(1)
        .max(1);
    let each = annotated_pids_limit(pod).unwrap_or(PIDS_DEFAULT);
    resources.set_pids(Some(pids(
        each.saturating_mul(u32::try_from(containers).unwrap_or(u32::MAX)),
    )));
    resources.set_hugepage_limits(huge_pages::limits(&huge_pages::allocatable(), |size| {
        size.pod_limit(spec)
    }));
    Ok(resources)
}

/// Returns the pod's protected memory: the sum of its containers' requests, and at least the sum of each init container and the sidecars
/// before it.
pub(crate) fn protected_memory(spec: &PodSpec) -> Result<u64, ResourceError> {
    let pod_level = Requirements::parse(spec.resources.as_ref())?.memory_request;
    Ok(container_memory_requests(spec)?.max(pod_level.map_or(0, i64::unsigned_abs)))
}

/// The largest sum of the memory requests of containers that run at the same time.
fn container_memory_requests(spec: &PodSpec) -> Result<u64, ResourceError> {
    let requirements = |container: &Container| -> Result<u64, ResourceError> {
        let request = Requirements::from_container(container)?
            .memory_request
            .unwrap_or(0);
        Ok(u64::try_from(request).unwrap_or(0))
    };
    let mut most: u64 = 0;
    for containers in sidecar::concurrent_sets(spec) {
        let mut sum: u64 = 0;
        for container in containers {
            sum = sum.saturating_add(requirements(container)?);
        }
        most = most.max(sum);
    }
    Ok(most)
}

/// Returns the whole disk that contains a directory, because partitions cannot be throttled.
pub(crate) fn device_of(path: &Path) -> Result<Device, ResourceError> {
    let failed = |source| ResourceError::Device {
        path: path.to_owned(),
        source,
    };
    let device = fs::metadata(path).map_err(failed)?.dev();
    let (major, minor) = (libc::major(device), libc::minor(device));
    let link = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    if !link.exists() {
        return Err(ResourceError::NoDevice {
            path: path.to_owned(),
        });
    }
    if !link.join("partition").exists() {
        return Ok((major.into(), minor.into()));
    }
    let disk = fs::canonicalize(&link).map_err(failed)?;
    let numbers = disk.parent().unwrap_or(&disk).join("dev");
    let text = fs::read_to_string(&numbers).map_err(failed)?;
    let parsed = text
        .trim()
        .split_once(':')
        .and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    parsed.ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn container_with(limits: &[(&str, &str)], requests: &[(&str, &str)]) -> Container {
        let map = |list: &[(&str, &str)]| {
            list.iter()
                .map(|(name, text)| {
                    let text = (*text).to_owned();
                    ((*name).to_owned(), Quantity { text })
                })
                .collect()
        };
        Container {
            resources: Some(ResourceRequirements {
                limits: map(limits),
                requests: map(requests),
                ..ResourceRequirements::default()
            }),
            ..Container::default()
        }
    }

    fn no_device() -> Result<Device, ResourceError> {
        panic!("no limit asks for the device")
    }

    #[test]
    fn cpu_and_memory_convert_to_cgroup_values() {
        let resources = container_resources(
            &container_with(
                &[("cpu", "500m"), ("memory", "1Gi")],
                &[("cpu", "50m"), ("memory", "500Mi")],
            ),
            100,
            no_device,
        )
        .unwrap();
        let cpu = resources.cpu().clone().unwrap();
        assert_eq!(
            (cpu.quota(), cpu.period(), cpu.shares()),
            (Some(50_000), Some(100_000), Some(51))
        );
        let memory = resources.memory().unwrap();
        assert_eq!(
            (memory.limit(), memory.reservation()),
            (Some(1 << 30), Some(500 << 20))
        );
        assert_eq!(resources.pids().unwrap().limit(), 100);
        assert!(resources.block_io().is_none());
    }

    #[test]
    fn read_back_keeps_quantities_that_match_the_cgroup() {
        let requirements = container_with(
            &[("cpu", "0.5"), ("memory", "100M")],
            &[("cpu", "333m"), ("memory", "50M")],
        );
        let v1 = EffectiveLimits {
            cpu_quota_us: Some(50_000),
            cpu_period_us: Some(100_000),
            cpu_shares: Some(340),
            memory_max: Some(99_999_744),
            memory_low: Some(49_999_872),
            ..EffectiveLimits::default()
        };
        let v2 = EffectiveLimits {
            cpu_shares: None,
            cpu_weight: Some(shares_to_weight(340)),
            ..v1.clone()
        };
        let without_soft_limit = EffectiveLimits {
            memory_low: None,
            ..v1.clone()
        };
        for seen in [&v1, &v2, &without_soft_limit] {
            assert_eq!(read_back(&requirements, seen).ok(), requirements.resources);
        }
        let other = EffectiveLimits {
            cpu_quota_us: None,
            cpu_weight: Some(1),
            memory_max: Some(1 << 30),
            ..v2
        };
        let has = container_with(&[("memory", "1Gi")], &[("cpu", "1m"), ("memory", "50M")]);
        assert_eq!(read_back(&requirements, &other).ok(), has.resources);
        assert_eq!(shares_to_weight(shares_of_weight(100)), 100);
    }

    #[test]
    fn container_without_limits_has_a_pids_limit() {
        let resources = container_resources(&Container::default(), 100, no_device).unwrap();
        assert_eq!(resources.pids().unwrap().limit(), 100);
        assert_eq!(resources.cpu().clone().unwrap().shares(), Some(2));
        assert!(resources.memory().is_none());
    }

    #[test]
    fn operator_bounds_the_pids_limit() {
        let mut pod = Pod::default();
        assert_eq!(container_pids_limit(&pod, 16_384).unwrap(), PIDS_DEFAULT);
        assert_eq!(container_pids_limit(&pod, 100).unwrap(), 100);
        let annotations = &mut pod.metadata.get_or_insert_default().annotations;
        annotations.insert(isolation::PIDS_LIMIT.to_owned(), "8192".to_owned());
        assert_eq!(container_pids_limit(&pod, 8_192).unwrap(), 8_192);
        assert!(container_pids_limit(&pod, 8_191).is_err());
    }

    #[test]
    fn block_limits_name_the_device() {
        let limits = [
            ("bulkhead.io/write-bps", "10Mi"),
            ("bulkhead.io/read-iops", "100"),
        ];
        let resources = container_resources(&container_with(&limits, &[]), 100, || Ok((254, 16))).unwrap();
        let block = resources.block_io().clone().unwrap();
        let write = block.throttle_write_bps_device().clone().unwrap();
        assert_eq!(
            (write[0].major(), write[0].minor(), write[0].rate()),
            (254, 16, 10 << 20)
        );
        assert_eq!(block.throttle_read_iops_device().clone().unwrap()[0].rate(), 100);
        assert_eq!(*block.throttle_read_bps_device(), None);
    }

    #[test]
    fn pod_limit_is_the_sum_of_its_containers() {
        let limited = container_with(&[("cpu", "1"), ("memory", "64Mi")], &[]);
        let spec = PodSpec {
            containers: vec![limited.clone(), limited.clone()],
            init_containers: vec![container_with(&[("cpu", "500m"), ("memory", "1Gi")], &[])],
            ..PodSpec::default()
        };
        let resources = pod_resources(&spec).unwrap();
        assert_eq!(resources.cpu().clone().unwrap().quota(), Some(200_000));
        assert_eq!(resources.memory().unwrap().limit(), Some(1 << 30));
        let initial = initial_pod_resources(&Pod::default(), &spec).unwrap();
        assert_eq!(initial.pids().unwrap().limit(), 2 * i64::from(PIDS_DEFAULT));
        // If one container has no limit, the pod has none.
        let spec = PodSpec {
            containers: vec![limited, Container::default()],
            ..PodSpec::default()
        };
        assert!(pod_resources(&spec).unwrap().memory().is_none());
        assert_eq!(pod_resources(&spec).unwrap().cpu().clone().unwrap().quota(), None);
    }

    #[test]
    fn protected_memory_is_the_sum_of_the_requests() {
        let asking = |memory| container_with(&[], &[("memory", memory)]);
        let mut spec = PodSpec {
            containers: vec![asking("64Mi"), Container::default(), asking("32Mi")],
            init_containers: vec![asking("16Mi")],
            ..PodSpec::default()
        };
        assert_eq!(protected_memory(&spec).unwrap(), 96 << 20);
        spec.init_containers.push(asking("1Gi"));
        assert_eq!(protected_memory(&spec).unwrap(), 1 << 30);
    }
}
