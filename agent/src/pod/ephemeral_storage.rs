//! Enforces a pod's limits on the node's disk: the `sizeLimit` of its volumes and the `ephemeral-storage` of its containers
//! (Kubernetes, "Local ephemeral storage"; `localStorageEviction` of the kubelet).
//!
//! A pod that exceeds a limit is evicted. On a disk with quotas, the pod's directory and each limited volume are quota projects. The
//! kernel then counts their usage, including deleted files that are still open, and rejects writes long before the next measurement.
//! On other disks the files are walked.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use model::pod_spec::sidecar;
use proto::v1::{Container, PodSpec, Quantity};

use super::files::{self, FileError, Paths};
use super::oci::sandbox_spec;
use super::volume::VolumeType;
use crate::host::disk_usage::{self, LimitCheck};
use crate::volumes::quota::{self, QuotaSupport};

/// A quota is a tenth above its limit, so that a pod can exceed the limit and is evicted, as in Kubernetes. This is the minimum
/// margin, because creating a container already takes a few blocks.
const LEEWAY_BYTES_MIN: u64 = 256 << 10;
/// Larger than any disk, and smaller than the largest quota.
const BYTES_MAX: u64 = 1 << 60;

/// A limit on the total size of some directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StorageLimit {
    paths: Vec<PathBuf>,
    bytes: u64,
    /// The eviction message, with the kubelet's wording.
    message: String,
    /// A description of the directories for messages.
    description: String,
    /// The quota project of these directories also covers other directories, so its usage is only an upper bound.
    shares_project: bool,
}

impl StorageLimit {
    /// Returns `None` if there is no limit. As in the kubelet, a limit of zero means none.
    fn new(
        paths: Vec<PathBuf>,
        quantity: Option<&Quantity>,
        what: String,
        message: String,
    ) -> Option<StorageLimit> {
        // Validation has already rejected invalid quantities.
        let bytes = u64::try_from(model::quantity::from_proto(quantity?).ok()?.bytes()).ok()?;
        (bytes > 0).then_some(StorageLimit {
            paths,
            bytes,
            message,
            description: what,
            shares_project: false,
        })
    }

    fn usage(&self) -> io::Result<LimitCheck> {
        let (mut projects, mut counted, mut others) = (BTreeSet::new(), 0, Vec::new());
        for path in &self.paths {
            // A disk that was remounted without quotas still has projects, but counts nothing.
            let held =
                quota::project(path).and_then(|project| Some((project, quota::enforced_usage(path).ok()??)));
            match held {
                Some((project, bytes)) if projects.insert(project) => counted += bytes,
                Some(_) => {}
                None => others.push(path),
            }
        }
        let found = match self.bytes.checked_sub(counted) {
            Some(left) => disk_usage::check_limit(&others, left)?,
            None => LimitCheck::Above,
        };
        match found {
            LimitCheck::Above if self.shares_project && counted > 0 => {
                disk_usage::check_limit(&self.paths, self.bytes)
            }
            found => Ok(found),
        }
    }
}

/// The pod's emptyDir volumes on disk, with their limits.
fn volumes<'a>(
    spec: &'a PodSpec,
    paths: &'a Paths,
) -> impl Iterator<Item = (PathBuf, Option<StorageLimit>)> + 'a {
    spec.volumes.iter().filter_map(move |volume| {
        let VolumeType::EmptyDir(source) = VolumeType::new(volume) else {
            return None;
        };
        if !source.medium.is_empty() {
            return None;
        }
        let path = paths.volume(&volume.name);
        let limit = source.size_limit.as_ref();
        let what = format!("EmptyDir volume \"{}\"", volume.name);
        let text = limit.map_or("", |limit| &limit.text);
        let message = format!("Usage of {what} exceeds the limit \"{text}\".");
        Some((path.clone(), StorageLimit::new(vec![path], limit, what, message)))
    })
}

/// A container's limit for its writable layer and logs. It also counts towards its pod's limit.
fn storage_limit(container: &Container) -> Option<&Quantity> {
    container.resources.as_ref()?.limits.get("ephemeral-storage")
}

/// The limit for all of a pod's containers together.
fn pod_limit_bytes(spec: &PodSpec) -> Option<i64> {
    let sums = sidecar::concurrent_sets(spec).into_iter().map(|together| {
        let limits = together.into_iter().filter_map(storage_limit);
        let bytes = limits.filter_map(|limit| Some(model::quantity::from_proto(limit).ok()?.bytes()));
        bytes.fold(0, i64::saturating_add)
    });
    sums.max().filter(|sum| *sum > 0)
}

/// Returns all limits of a pod. `written` maps a container's name to its writable layer and its log directory.
pub(super) fn limits(
    spec: &PodSpec,
    paths: &Paths,
    written: impl Fn(&str) -> Vec<PathBuf>,
) -> Vec<StorageLimit> {
    let (all, mut limits): (Vec<PathBuf>, Vec<Option<StorageLimit>>) = volumes(spec, paths).unzip();
    let containers = spec.init_containers.iter().chain(&spec.containers);
    for container in containers.clone() {
        let (name, limit) = (&container.name, storage_limit(container));
        let text = limit.map_or("", |limit| &limit.text);
        let message = format!("Container {name} exceeded its local ephemeral storage limit \"{text}\".");
        let limit = StorageLimit::new(written(name), limit, format!("Container {name}"), message);
        limits.push(limit.map(|limit| StorageLimit {
            shares_project: true,
            ..limit
        }));
    }
    let sum = pod_limit_bytes(spec).map(|bytes| Quantity {
        text: model::quantity::Amount::from_units(bytes).to_binary().text,
    });
    let text = sum.as_ref().map_or("", |sum| &sum.text);
    let message = format!("Pod ephemeral local storage usage exceeds the total limit of containers {text}.");
    let all = all
        .into_iter()
        .chain(containers.flat_map(|container| written(&container.name)));
    limits.push(StorageLimit::new(
        all.collect(),
        sum.as_ref(),
        "Pod".to_owned(),
        message,
    ));
    limits.into_iter().flatten().collect()
}

/// The eviction message for this usage, if any.
fn eviction_message(limit: &StorageLimit, usage: LimitCheck) -> Option<String> {
    match usage {
        LimitCheck::Within => None,
        LimitCheck::Above => Some(limit.message.clone()),
        // The kubelet differs: it counts for as long as it takes. A limit that cannot be checked would not be enforced.
        LimitCheck::Uncounted => Some(format!(
            "{} has more files than can be counted against its limit of {} bytes.",
            limit.description, limit.bytes
        )),
    }
}

/// Returns the eviction message of the first limit that is exceeded.
pub(super) fn find_exceeded_limit(limits: &[StorageLimit]) -> Result<Option<String>, String> {
    for limit in limits {
        let usage = limit
            .usage()
            .map_err(|error| format!("failed to measure {}: {error}", limit.description))?;
        if let Some(message) = eviction_message(limit, usage) {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// Sets the quota of the pod's directory, which must still be empty.
pub(super) fn set_pod_quota(disk: &QuotaSupport, spec: &PodSpec, paths: &Paths) -> Result<(), FileError> {
    pod_limit_bytes(spec).map_or(Ok(()), |bytes| {
        set_quota(disk, spec, &paths.data, bytes.unsigned_abs())
    })
}

/// Sets the quota of each limited volume, which thereby leaves the pod's project.
pub(super) fn set_volume_quotas(disk: &QuotaSupport, spec: &PodSpec, paths: &Paths) -> Result<(), FileError> {
    let most = pod_limit_bytes(spec).map_or(u64::MAX, i64::unsigned_abs);
    let mut limited = volumes(spec, paths).filter_map(|(path, limit)| Some((path, limit?.bytes)));
    limited.try_for_each(|(path, bytes)| set_quota(disk, spec, &path, bytes.min(most)))
}

/// Sets a quota, except for a pod in the host's user namespace, where a file's owner can move it to another project (Linux,
/// `fileattr_set_prepare`).
fn set_quota(disk: &QuotaSupport, spec: &PodSpec, directory: &Path, bytes: u64) -> Result<(), FileError> {
    let held = || {
        // Only an empty directory can get a quota project. A directory with files keeps the project from an earlier start, if it has one.
        if sandbox_spec::has_user_namespace(spec)
            && fs::read_dir(directory)?.next().is_none()
            && disk.has_project_quotas(directory)
        {
            let most = bytes.saturating_add(LEEWAY_BYTES_MIN.max(bytes / 10));
            quota::limit_directory(directory, most.min(BYTES_MAX))?;
        }
        Ok(())
    };
    held().map_err(files::file_error("set the quota of", directory))
}

/// Clears the limits of the pod's projects, so that they are free once its files are removed. A failure does not prevent that removal.
pub(super) fn release_quotas(paths: &Paths) {
    let volumes = fs::read_dir(paths.volumes()).into_iter().flatten().flatten();
    let directories = volumes.map(|volume| volume.path()).chain([paths.data.clone()]);
    for project in BTreeSet::from_iter(directories.filter_map(|directory| quota::project(&directory))) {
        if let Err(error) = quota::release_project(&paths.data, project) {
            tracing::warn!(project, %error, "failed to release the quota of a removed pod");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::EmptyDirVolumeSource;
    use proto::v1::volume::Source;
    use proto::v1::{ResourceRequirements, Volume};

    fn paths(temp: &Path) -> Paths {
        Paths {
            monitor: temp.join("run"),
            data: temp.to_owned(),
            claims: temp.join("volumes"),
            kubelet: agent_plugin::KubeletDir::new(temp.join("kubelet")),
            uid: "u1".to_owned(),
        }
    }

    fn volume(name: &str, medium: &str, limit: Option<&str>) -> Volume {
        Volume {
            name: name.into(),
            source: Some(Source::EmptyDir(EmptyDirVolumeSource {
                medium: medium.into(),
                size_limit: limit.map(|text| Quantity { text: text.into() }),
            })),
        }
    }

    fn no_container_paths(_: &str) -> Vec<PathBuf> {
        Vec::new()
    }

    #[test]
    fn volumes_on_disk_with_a_limit_are_measured() {
        let spec = PodSpec {
            volumes: vec![
                volume("free", "", None),
                volume("none", "", Some("0")),
                volume("memory", "Memory", Some("1Mi")),
                volume("data", "", Some("5Mi")),
            ],
            ..PodSpec::default()
        };
        let found = limits(&spec, &paths("/data".as_ref()), no_container_paths);
        let names: Vec<&str> = found.iter().map(|limit| limit.description.as_str()).collect();
        assert_eq!(
            (names, found[0].bytes),
            (vec!["EmptyDir volume \"data\""], 5 << 20)
        );
    }

    #[test]
    fn eviction_message_names_the_volume_and_its_limit() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let spec = PodSpec {
            volumes: vec![
                volume("small", "", Some("1Mi")),
                volume("data", "", Some("100Ki")),
            ],
            ..PodSpec::default()
        };
        let limits = limits(&spec, &paths, no_container_paths);
        for limit in &limits {
            fs::create_dir_all(&limit.paths[0]).unwrap();
            fs::write(limit.paths[0].join("file"), vec![1; 50 << 10]).unwrap();
        }
        assert_eq!(find_exceeded_limit(&limits), Ok(None));
        fs::write(paths.volume("data").join("more"), vec![1; 90 << 10]).unwrap();
        let message = "Usage of EmptyDir volume \"data\" exceeds the limit \"100Ki\".";
        assert_eq!(find_exceeded_limit(&limits), Ok(Some(message.to_owned())));
    }

    #[test]
    fn container_and_pod_storage_limits_are_enforced() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let container = |name: &str, limit: &str| Container {
            name: name.into(),
            resources: Some(ResourceRequirements {
                limits: [("ephemeral-storage".to_owned(), Quantity { text: limit.into() })].into(),
                ..ResourceRequirements::default()
            }),
            ..Container::default()
        };
        let spec = PodSpec {
            containers: vec![container("a", "200Ki"), container("b", "100Ki")],
            volumes: vec![volume("scratch", "", None)],
            ..PodSpec::default()
        };
        let written = |name: &str| vec![temp.path().join(name)];
        let write = |place: PathBuf, size: usize| {
            fs::create_dir_all(&place).unwrap();
            fs::write(place.join("file"), vec![1; size]).unwrap();
        };
        let found = || find_exceeded_limit(&limits(&spec, &paths, written)).unwrap();
        write(temp.path().join("a"), 150 << 10);
        assert_eq!(found(), None);
        write(temp.path().join("b"), 150 << 10);
        let own = "Container b exceeded its local ephemeral storage limit \"100Ki\".";
        assert_eq!(found().as_deref(), Some(own));
        write(temp.path().join("b"), 1);
        write(paths.volume("scratch"), 200 << 10);
        let all = "Pod ephemeral local storage usage exceeds the total limit of containers 300Ki.";
        assert_eq!(found().as_deref(), Some(all));
    }

    #[test]
    fn unmeasurable_usage_counts_as_exceeded() {
        let limit = StorageLimit {
            paths: Vec::new(),
            bytes: 1,
            message: String::new(),
            description: "data".into(),
            shares_project: false,
        };
        assert_eq!(eviction_message(&limit, LimitCheck::Within), None);
        assert!(eviction_message(&limit, LimitCheck::Uncounted).is_some());
    }
}
