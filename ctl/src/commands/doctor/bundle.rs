//! Writes the support bundle: a tar archive with the findings, and one file of JSON lines for each kind.
//!
//! The bundle contains only the fields that `KINDS` lists, so a new field is excluded until it is added there. Secrets and ConfigMaps
//! are never requested. Logs and the messages of pods and events are excluded, because they quote commands, URLs and program output.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rpc::v1::ListRequest;
use serde_json::{Map, Value, json};

use super::cluster::{self, ReachedCluster};
use super::finding::{Finding, Severity};
use crate::age;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

/// The size limit of each file in the archive. It is enough for several thousand pods.
const FILE_BYTES_MAX: usize = 4 << 20;
const PAGE_SIZE: u32 = 500;

/// The allowed fields of every kind. A path separates its steps with `.`, and the alternatives of a step with `|`.
const COMMON_FIELDS: &[&str] = &[
    "metadata.name|namespace|uid|generation|creationTimestamp|deletionTimestamp|finalizers",
    "metadata.ownerReferences.kind|name",
    "status.phase|observedGeneration",
    "status.conditions.type|status|reason|lastTransitionTime",
];
const REPLICA_FIELDS: &[&str] = &[
    "spec.replicas|paused",
    "status.replicas|readyReplicas|updatedReplicas|availableReplicas",
];
/// The kinds, each with its other allowed fields.
const KINDS: &[(&str, &[&str])] = &[
    (
        "Node",
        &[
            "spec.podCIDR|unschedulable",
            "spec.taints.key|effect",
            "status.addresses.type|address",
            "status.capacity|allocatable.cpu|memory|pods|ephemeral-storage",
            "status.nodeInfo.agentVersion|schemaLevel|kernelVersion|osImage|architecture",
            "status.nodeInfo.cgroupMode|selinux|idmappedMounts|podTraffic|certificateExpires",
        ],
    ),
    (
        "Pod",
        &[
            "spec.nodeName|hostNetwork|hostUsers|restartPolicy",
            "spec.containers|initContainers.name|image",
            "spec.containers|initContainers.resources.requests|limits.cpu|memory",
            "spec.volumes.persistentVolumeClaim.claimName",
            "status.reason|podIP",
            "status.containerStatuses|initContainerStatuses.name|ready|restartCount",
            "status.containerStatuses|initContainerStatuses.state|lastState.waiting|running|terminated.reason|exitCode|startedAt",
        ],
    ),
    ("Deployment", REPLICA_FIELDS),
    ("StatefulSet", REPLICA_FIELDS),
    (
        "DaemonSet",
        &["status.desiredNumberScheduled|numberReady|updatedNumberScheduled"],
    ),
    ("Job", &["status.active|succeeded|failed"]),
    (
        "Service",
        &[
            "spec.type|clusterIP",
            "spec.ports.port|targetPort|nodePort|protocol",
        ],
    ),
    (
        "PersistentVolumeClaim",
        &[
            "spec.storageClassName|volumeName|accessModes",
            "status.capacity.storage",
        ],
    ),
    (
        "Event",
        &["type|reason|count|lastTimestamp", "involvedObject.kind|name"],
    ),
];

/// A file of JSON lines within the size limit.
#[derive(Default)]
struct JsonLines {
    text: String,
    is_truncated: bool,
}

impl JsonLines {
    fn extend(&mut self, values: impl Iterator<Item = Value>) {
        for line in values.map(|value| format!("{value}\n")) {
            if self.text.len() + line.len() > FILE_BYTES_MAX {
                self.is_truncated = true;
                return;
            }
            self.text.push_str(&line);
        }
    }
}

/// Writes the bundle to a new file that only its owner can read.
pub(super) async fn write(
    path: &Path,
    findings: &[Finding],
    reached: Option<&ReachedCluster>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let mut summary = json!({"ctl": env!("CARGO_PKG_VERSION"), "os": std::env::consts::OS});
    let mut report = JsonLines::default();
    report.extend(findings.iter().map(|finding| json!(finding)));
    let (mut lists, mut omissions) = (vec![("findings", report)], Vec::new());
    if let Some(reached) = reached {
        summary["controller"] = json!(reached.version.version);
        summary["level"] = json!(reached.members.as_ref().map(|it| it.schema_level));
        let members = reached.members.iter().flat_map(|response| &response.members);
        summary["members"] = Value::from_iter(members.map(|it| {
            json!({"name": it.name, "role": it.role, "term": it.term, "applied": it.applied_index, "level": it.schema_level})
        }));
        for &(kind, fields) in KINDS {
            let is_namespaced = model::Kind::from_name(kind).is_some_and(|kind| kind.namespaced());
            let namespace = out.scope.namespace.as_deref().filter(|_| is_namespaced);
            lists.push((
                kind,
                list(&reached.cluster, kind, namespace, fields, &mut omissions).await,
            ));
            if omissions.iter().any(|it| it.severity == Severity::Error) {
                break; // each further kind would wait for the same failure
            }
        }
    }
    for (name, _) in lists.iter().filter(|(_, lines)| lines.is_truncated) {
        omissions.push(Finding::new(
            Severity::Skipped,
            name,
            "Truncated",
            format!("the limit is {FILE_BYTES_MAX} bytes"),
        ));
    }
    summary["omissions"] = json!(omissions);
    let mut files = vec![("summary.json".to_owned(), format!("{summary:#}\n"))];
    files.extend(
        lists
            .into_iter()
            .map(|(name, lines)| (format!("{name}.jsonl"), lines.text)),
    );

    let shown = path.display();
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let file = file.map_err(CtlError::io(format!("failed to create {shown}")))?;
    if let Err(error) = write_archive(file, &files) {
        if let Err(error) = fs::remove_file(path) {
            out.note(format_args!(
                "warning: failed to remove the incomplete {shown}: {error}"
            ));
        }
        return Err(CtlError::io(format!("failed to write {shown}"))(error));
    }
    let remark = if omissions.is_empty() {
        ""
    } else {
        "; its summary.json lists the omitted objects"
    };
    out.note(format_args!("wrote {shown}{remark}"));
    Ok(())
}

async fn list(
    cluster: &Cluster,
    kind: &str,
    namespace: Option<&str>,
    fields: &[&str],
    omissions: &mut Vec<Finding>,
) -> JsonLines {
    let (fields, mut lines) = ([COMMON_FIELDS, fields].concat(), JsonLines::default());
    // A stale read also works without a quorum.
    let mut request = ListRequest {
        kind: kind.to_owned(),
        namespace: namespace.unwrap_or_default().to_owned(),
        stale: true,
        limit: PAGE_SIZE,
        ..ListRequest::default()
    };
    loop {
        let call = cluster.call(request.clone(), async |mut api, request| api.list(request).await);
        let Some(page) = cluster::fetch(cluster, kind, call, omissions).await else {
            return lines;
        };
        lines.extend(
            page.items
                .iter()
                .filter_map(|object| select(&model::write::json(object), &fields)),
        );
        if lines.is_truncated || page.r#continue.is_empty() {
            return lines;
        }
        request.r#continue = page.r#continue;
    }
}

/// Copies the scalars at these paths. A path applies to every item of an array, and never selects a whole object.
fn select(value: &Value, paths: &[&str]) -> Option<Value> {
    match value {
        Value::Array(items) => Some(items.iter().filter_map(|item| select(item, paths)).collect()),
        Value::Object(fields) => {
            let mut selected = Map::new();
            for (name, field) in fields {
                let below = Vec::from_iter(paths.iter().copied().filter_map(|path| {
                    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
                    step.split_terminator('|')
                        .any(|allowed| allowed == name)
                        .then_some(rest)
                }));
                if !below.is_empty() {
                    selected.extend(select(field, &below).map(|field| (name.clone(), field)));
                }
            }
            (!selected.is_empty()).then_some(Value::Object(selected))
        }
        scalar => paths.contains(&"").then(|| scalar.clone()),
    }
}

fn write_archive(file: File, files: &[(String, String)]) -> io::Result<()> {
    let mut archive = tar::Builder::new(file);
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(age::now().unsigned_abs());
        archive.append_data(&mut header, format!("bulkhead-bundle/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scalars_at_listed_paths_are_selected() {
        let value =
            json!({"a": [{"b": 1, "c": [2], "d": 3}], "object": {"b": 4, "": 5}, "scalar": 6, "other": 7});
        assert_eq!(
            select(&value, &["a.b|c", "object", "scalar.b"]),
            Some(json!({"a": [{"b": 1, "c": [2]}]}))
        );
    }

    #[test]
    fn file_stops_growing_at_its_limit() {
        let mut lines = JsonLines::default();
        lines.extend(std::iter::repeat(json!("x".repeat(1021))));
        assert!(lines.is_truncated);
        assert_eq!(lines.text.len(), FILE_BYTES_MAX);
    }
}
