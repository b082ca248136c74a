//! Diagnoses PersistentVolumeClaims and PersistentVolumes: the location of the data, its users, and blocked deletions.

use std::cmp::Reverse;

use model::kinds::persistent_volume::{is_provisioned, node_name, provisioned_path};
use model::kinds::persistent_volume_claim::{BOUND, STORAGE};
use model::{Kind, object, quantity};
use proto::state::v1::Key;
use proto::v1::volume::Source;
use proto::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use state::format_bytes;
use state::kinds::storage::replacement::{RETIRED_PREFIX, StagedVolume};

use crate::{Cause, Diagnoser, Severity, cause, format_names, is_condition_true};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_claim(&self, claim: &PersistentVolumeClaim) -> Vec<Cause> {
        let meta = claim.metadata.clone().unwrap_or_default();
        let subject = format!("pvc/{}", meta.name);
        let pods = self.state.pods_using_claim(claim);
        let pods: Vec<String> = pods.into_iter().map(|pod| format!("pod/{}", pod.name)).collect();
        if meta.deletion_timestamp.is_some() {
            if pods.is_empty() {
                return Vec::new(); // it is removed immediately, or a finalizer is reported separately
            }
            let message = format!(
                "it is deleted with its data once these pods no longer use it: {}",
                format_names(&pods)
            );
            let reported = cause(Severity::Waiting, &subject, "InUse", message);
            return vec![reported.hint("delete the workload that owns these pods, or scale it to 0")];
        }
        if let Some(staged) = self.state.staged_volume(claim) {
            return vec![self.replacement(&subject, &staged)];
        }
        if let Some(why) = self.state.hold_reason(claim) {
            return vec![cause(Severity::Error, &subject, "AwaitsData", why)];
        }
        if let Some(causes) = self.diagnose_csi_claim(&subject, claim) {
            return causes;
        }
        if claim.status.as_ref().is_some_and(|status| status.phase == BOUND) {
            let volume = claim.spec.as_ref().map_or("", |spec| &spec.volume_name);
            return match self.volume_named(volume) {
                Some(volume) => vec![self.data_location(&subject, &volume, &pods)],
                None => vec![cause(
                    Severity::Error,
                    &subject,
                    "Lost",
                    "its PersistentVolume no longer exists",
                )],
            };
        }
        vec![match self.state.claim_pending_reason(claim) {
            Some(why) => cause(Severity::Error, &subject, "Pending", why),
            None => cause(
                Severity::Waiting,
                &subject,
                "WaitForFirstConsumer",
                "its volume is provisioned with the first pod that uses it, on that pod's node",
            ),
        }]
    }

    /// Reports the move, restore or import that is filling a new volume for a claim.
    fn replacement(&self, subject: &str, staged: &StagedVolume<'_>) -> Cause {
        let operation = self.state.describe_operation(staged);
        let pods = match staged.held_since {
            Some(_) => "no pod starts with the claim until then",
            None => "pods use the claim's current volume until then",
        };
        let message = format!("{operation} is filling a new volume on {}; {pods}", staged.node);
        let reported = cause(Severity::Waiting, subject, "Replacing", message);
        match self.state.has_uid(staged.operation_uid) {
            true => reported.hint(format!(
                "`ctl why {operation}` shows its progress, and `ctl delete {operation}` cancels it"
            )),
            false => reported,
        }
    }

    /// Reports a pod whose volumes are on its lost node. It cannot be rescheduled, even if the node is deleted.
    pub(crate) fn diagnose_volumes_on_lost_node(&self, pod: &Pod) -> Option<Cause> {
        let (meta, spec) = (pod.metadata.as_ref()?, pod.spec.as_ref()?);
        let node = spec.node_name.as_str();
        let lost = self.state.get(&object::make_key(Kind::Node, "", node))?;
        if is_condition_true(&object::of::<Node>(&lost)?.status.as_ref()?.conditions, "Ready") {
            return None;
        }
        let there = spec.volumes.iter().filter_map(|volume| {
            let Some(Source::PersistentVolumeClaim(source)) = &volume.source else {
                return None;
            };
            let key = object::make_key(Kind::PersistentVolumeClaim, &meta.namespace, &source.claim_name);
            let claim: PersistentVolumeClaim = object::into(self.state.get(&key)?)?;
            let volume = self.volume_named(&claim.spec?.volume_name)?;
            let size = volume.spec.as_ref()?.capacity.get(STORAGE)?.text.clone();
            (node_name(&volume) == Some(node)).then(|| (format!("pvc/{}", key.name), size))
        });
        let (claims, sizes): (Vec<String>, Vec<String>) = there.unzip();
        if claims.is_empty() {
            return None;
        }
        let message = format!(
            "{} cannot move: the data of {} are on {node}",
            meta.name,
            format_names(&claims)
        );
        let hint = format!(
            "it resumes when {node} is back. If the node is permanently lost: `ctl delete node/{node} {} -n {}` (up to {} of data are lost)",
            claims.join(" "),
            meta.namespace,
            sizes.join(" and ")
        );
        Some(
            cause(
                Severity::Waiting,
                &format!("pod/{}", meta.name),
                "NodeLost",
                message,
            )
            .hint(hint),
        )
    }

    fn volume_named(&self, name: &str) -> Option<PersistentVolume> {
        let key = object::make_key(Kind::PersistentVolume, "", name);
        object::into(self.state.get(&key)?)
    }

    pub(crate) fn diagnose_volume(&self, volume: &PersistentVolume) -> Vec<Cause> {
        let meta = volume.metadata.clone().unwrap_or_default();
        let subject = format!("pv/{}", meta.name);
        let spec = volume.spec.clone().unwrap_or_default();
        let phase = volume.status.as_ref().map_or("", |status| status.phase.as_str());
        let owner = spec.claim_ref.unwrap_or_default();
        let claim = format!("pvc/{} in {}", owner.name, owner.namespace);
        if let Some(staged) = StagedVolume::from_volume(volume) {
            return vec![self.replacement(&subject, &staged)];
        }
        if let Some(causes) = self.diagnose_csi_volume(&subject, volume) {
            return causes;
        }
        match (meta.deletion_timestamp.is_some(), phase) {
            (true, _) if meta.name.starts_with(RETIRED_PREFIX) => {
                let node = node_name(volume).unwrap_or("its node");
                let message = format!(
                    "it is an obsolete copy of {claim}, and is deleted once {node} has removed its data"
                );
                vec![cause(Severity::Waiting, &subject, "Removing", message)]
            }
            (true, BOUND) => {
                let message = format!("it is deleted once its claim is deleted: {claim}");
                vec![cause(Severity::Waiting, &subject, "InUse", message)]
            }
            (true, _) => {
                let message = format!(
                    "its claim was deleted; the volume is deleted once {} has removed its data",
                    node_name(volume).unwrap_or("its node")
                );
                let removing = cause(Severity::Waiting, &subject, "Removing", message);
                vec![removing, self.data_location(&subject, volume, &[])]
            }
            (false, BOUND) => {
                let key = Key {
                    kind: Kind::PersistentVolumeClaim.as_str().to_owned(),
                    namespace: owner.namespace,
                    name: owner.name,
                };
                let of = self
                    .state
                    .get(&key)
                    .and_then(object::into::<PersistentVolumeClaim>);
                let pods = of.map(|claim| self.state.pods_using_claim(&claim));
                let pods = pods.into_iter().flatten().map(|pod| format!("pod/{}", pod.name));
                vec![self.data_location(&subject, volume, &pods.collect::<Vec<_>>())]
            }
            (false, "Released") => {
                let message = match self.state.has_uid(&owner.uid) {
                    true => format!("a restore gave {claim} a new volume, and the previous data are kept"),
                    false => format!("{claim} was deleted, and its data are kept"),
                };
                let hint = format!(
                    "`ctl patch pv/{0} -p '{{\"spec\": {{\"claimRef\": null}}}}'` gives them to a claim with spec.volumeName: {0}",
                    meta.name
                );
                vec![cause(Severity::Info, &subject, "Released", message).hint(hint)]
            }
            _ => vec![cause(
                Severity::Info,
                &subject,
                "Available",
                "no claim is bound to it yet",
            )],
        }
    }

    /// PersistentVolumeClaims on a node that use more space than they request.
    pub(crate) fn oversized_volumes(&self, node: &Node) -> Option<Cause> {
        let status = node.status.as_ref()?;
        let unenforced = status
            .volumes
            .iter()
            .filter(|volume| !volume.held && volume.used > 0);
        let oversized = unenforced.filter_map(|reported| {
            let spec = self
                .volume_named(&self.state.key_by_uid(&reported.uid)?.name)?
                .spec?;
            let (claim, size) = (spec.claim_ref?, spec.capacity.get(STORAGE)?);
            let excess = reported
                .used
                .saturating_sub(quantity::from_proto(size).ok()?.bytes());
            (excess > 0).then(|| {
                let (used, requested) = (format_bytes(reported.used), &size.text);
                let text = format!(
                    "pvc/{} in {} uses about {used} of {requested}",
                    claim.name, claim.namespace
                );
                (Reverse(excess), text)
            })
        });
        let mut oversized: Vec<_> = oversized.collect();
        oversized.sort_unstable();
        let oversized: Vec<String> = oversized.into_iter().map(|(_, text)| text).collect();
        let severity = match is_condition_true(&status.conditions, "DiskPressure") {
            true => Severity::Error,
            false => Severity::Info,
        };
        let subject = format!("node/{}", node.metadata.as_ref()?.name);
        let message = format!("claims exceed their request: {}", format_names(&oversized));
        let hint = "Bulkhead never deletes this data: remove files from the volume, delete the claim, or enlarge the disk";
        (!oversized.is_empty()).then(|| cause(severity, &subject, "VolumeOverRequest", message).hint(hint))
    }

    /// Data on a node that has no PersistentVolume, for example after a restore. The data stays until a user removes it.
    pub(crate) fn orphaned_volumes(&self, node: &Node) -> Option<Cause> {
        let reported = node.status.iter().flat_map(|status| &status.volumes);
        let left =
            reported.filter(|reported| !reported.removed && self.state.key_by_uid(&reported.uid).is_none());
        let left: Vec<String> = left
            .map(|reported| match reported.claim.as_str() {
                "" => provisioned_path(&reported.uid),
                claim => format!(
                    "{} (a new claim {claim} is reattached to it)",
                    provisioned_path(&reported.uid)
                ),
            })
            .collect();
        let name = node.metadata.as_ref().map_or("", |meta| &meta.name);
        let message = format!("it has data without a PersistentVolume: {}", format_names(&left));
        let reported = cause(Severity::Info, &format!("node/{name}"), "VolumesLeft", message);
        let hint = "they are below the agent's data directory: remove them if they are no longer needed";
        (!left.is_empty()).then(|| reported.hint(hint))
    }

    /// Reports the node that has a volume's data, and whether that node is available.
    fn data_location(&self, subject: &str, volume: &PersistentVolume, pods: &[String]) -> Cause {
        let Some(name) = node_name(volume) else {
            let message = "its data are on whichever node the pod is on: Bulkhead does not manage them";
            return cause(Severity::Info, subject, "Fine", message);
        };
        let node = self.state.get(&object::make_key(Kind::Node, "", name));
        let Some(node) = node.as_ref().and_then(object::of::<Node>) else {
            let message = format!("its data are on {name}, which is no longer a node of the cluster");
            let hint =
                "let the machine join again under this name; or delete the claim, and the data are lost";
            return cause(Severity::Error, subject, "NodeGone", message).hint(hint);
        };
        let status = node.status.as_ref();
        if !status.is_some_and(|status| is_condition_true(&status.conditions, "Ready")) {
            let message =
                format!("its data are on {name}, which is not ready: its pods cannot move to another node");
            let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            let hint = format!(
                "`ctl why node/{name}` shows the details. If the machine is permanently lost, the data are too: `ctl delete node/{name} {}`",
                // The diagnosed object may be the volume, which has no namespace.
                claim.map_or_else(String::new, |claim| model::suggestion::target(
                    &format!("pvc/{}", claim.name),
                    &claim.namespace
                ))
            );
            return cause(Severity::Error, subject, "NodeNotReady", message).hint(hint);
        }
        let size = volume.spec.as_ref().and_then(|spec| spec.capacity.get(STORAGE));
        let users = match pods {
            [] => "no pod uses it".to_owned(),
            pods => format!("used by {}", format_names(pods)),
        };
        let source = match is_provisioned(volume) {
            true => "",
            false => ", in a directory that Bulkhead did not create",
        };
        let uid = volume.metadata.as_ref().map_or("", |meta| &meta.uid);
        let reported = status.and_then(|status| status.volumes.iter().find(|one| one.uid == uid));
        let used = reported.map(|reported| reported.used).filter(|used| *used > 0);
        let requested_size = size.map_or("", |size| &size.text);
        let wanted = size
            .and_then(|size| quantity::from_proto(size).ok())
            .map(|size| size.bytes());
        let held = used.map_or_else(
            || format!("{requested_size} were requested"),
            |used| format!("about {} are used of {requested_size}", format_bytes(used)),
        );
        // Nodes do not report on volumes that Bulkhead did not provision.
        let kept = match reported {
            Some(reported) if reported.held && volume.status.as_ref().is_some_and(|status| status.image) => {
                "; its size is enforced (image)"
            }
            Some(reported) if reported.held => "; its size is enforced (quota)",
            Some(_) => "; its size is measured, not enforced",
            None => "",
        };
        let message = format!("its data are on {name}{source}; {held}{kept}; {users}");
        match used > wanted {
            true => cause(Severity::Info, subject, "LargerThanAsked", message)
                .hint("its size is not enforced: make sure that the node's disk has free space"),
            false => cause(Severity::Info, subject, "Fine", message),
        }
    }
}
