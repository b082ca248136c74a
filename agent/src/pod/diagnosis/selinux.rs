//! Findings from the node's AVC records. A record's label identifies the pod, unless several pods set the same `seLinuxOptions.level`.

use std::ops::RangeInclusive;

use runtime::spec::ContainerSpec;

use super::audit_log::{self, TIME_TOLERANCE_MS, decode_name};
use super::finding::{Finding, Remedy, counted};

/// The most distinct denials that are shown.
const EVIDENCE_MAX: usize = 5;
/// The classes of objects that a volume can contain.
const FILE_CLASSES: [&str; 5] = ["dir", "file", "lnk_file", "sock_file", "fifo_file"];

/// An access that the policy denied and the kernel blocked.
#[derive(Debug, PartialEq, Eq)]
struct Denial {
    /// The record's timestamp and serial number, which identify it in both logs.
    id: String,
    time_ms: i64,
    permissions: String,
    program: String,
    /// The file's path or name, if the target is a file.
    object: Option<String>,
    source: String,
    target: String,
    class: String,
}

/// Returns a run's process label if it has categories. Other labels are shared with other pods.
pub(super) fn label(spec: &ContainerSpec) -> Option<String> {
    let label = spec.config.process().as_ref()?.selinux_label().clone()?;
    (!split_label(&label).1.is_empty()).then_some(label)
}

/// Reads the denials of processes with this label. Blocks.
pub(super) fn finding(label: &str, period_ms: RangeInclusive<i64>) -> Option<Finding> {
    summarize(audit_log::read_records(parse_denial), label, period_ms)
}

fn summarize(mut denials: Vec<Denial>, label: &str, period_ms: RangeInclusive<i64>) -> Option<Finding> {
    let period_ms = period_ms.start().saturating_sub(TIME_TOLERANCE_MS)..=*period_ms.end();
    denials.retain(|denial| {
        period_ms.contains(&denial.time_ms) && split_label(&denial.source) == split_label(label)
    });
    denials.sort_by(|a, b| (b.time_ms, &b.id).cmp(&(a.time_ms, &a.id)));
    denials.dedup();
    let last = denials.first()?;
    let mut evidence: Vec<String> = Vec::new();
    for line in denials
        .iter()
        .map(|denial| format!("AVC record: denied {}", denial.describe()))
    {
        if evidence.len() < EVIDENCE_MAX && !evidence.contains(&line) {
            evidence.push(line);
        }
    }
    let count = counted(denials.len() as u64, "operation");
    let summary = format!(
        "SELinux denied the pod {count}, most recently {}",
        last.describe()
    );
    Some(Finding::new(
        "selinux",
        "SELinuxDenied",
        summary,
        evidence,
        remedy(last),
    ))
}

fn remedy(denial: &Denial) -> Remedy {
    let mut parts = denial.target.splitn(4, ':').skip(2);
    let (kind, level) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let unconfine = |fix: &str| {
        Remedy::change_spec(
            fix.to_owned(),
            "securityContext:\n  seLinuxOptions:\n    type: spc_t",
        )
    };
    if !FILE_CLASSES.contains(&denial.class.as_str()) {
        unconfine("extend the node's policy (see audit2allow), or run the pod in the unconfined domain spc_t")
    } else if kind == "container_file_t" && split_label(&denial.target).1 != split_label(&denial.source).1 {
        Remedy::change_spec(
            "the file has another pod's categories: give the pods that share it the same level".to_owned(),
            &format!("securityContext:\n  seLinuxOptions:\n    level: \"{level}\""),
        )
    } else {
        unconfine(
            "if the file is in a hostPath volume, label it with `chcon -R -t container_file_t`; or run the pod in the unconfined \
             domain spc_t",
        )
    }
}

impl Denial {
    fn describe(&self) -> String {
        let object = self
            .object
            .as_ref()
            .map(|name| format!(" {name}"))
            .unwrap_or_default();
        let Self {
            permissions,
            program,
            class,
            target,
            ..
        } = self;
        format!("{{ {permissions} }} by {program} on {class}{object} with the label {target}")
    }
}

/// Splits a label into `USER:ROLE:TYPE:SENSITIVITY` and its sorted categories. The kernel prints them in its own order.
fn split_label(label: &str) -> (&str, Vec<&str>) {
    match label.match_indices(':').nth(3) {
        Some((at, _)) => {
            let mut categories = Vec::from_iter(label[at + 1..].split(','));
            categories.sort_unstable();
            (&label[..at], categories)
        }
        None => (label, Vec::new()),
    }
}

/// Parses a record as security/selinux/avc.c writes it.
fn parse_denial(line: &str) -> Option<Denial> {
    let (head, rest) = line.split_once("): avc:  denied  { ")?;
    let (id, time_ms) = audit_log::parse_header(head)?;
    let (permissions, fields) = rest.split_once(" } for ")?;
    let field = |name| audit_log::field(fields, name);
    if field("permissive") == Some("1") {
        return None;
    }
    Some(Denial {
        id: id.to_owned(),
        time_ms,
        permissions: permissions.to_owned(),
        program: decode_name(field("comm")?),
        object: field("path").or_else(|| field("name")).map(decode_name),
        source: field("scontext")?.to_owned(),
        target: field("tcontext")?.to_owned(),
        class: field("tclass")?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABEL: &str = "system_u:system_r:container_t:s0:c7,c123";
    const ALWAYS: RangeInclusive<i64> = 0..=i64::MAX;
    const FROM_AUDITD: &str = "type=AVC msg=audit(1766999999.123:456): avc:  denied  { read } for  pid=4711 comm=\"cat\" name=\"shadow\" \
        dev=\"vda1\" ino=133 scontext=system_u:system_r:container_t:s0:c7,c123 tcontext=system_u:object_r:shadow_t:s0 \
        tclass=file permissive=0";
    const FROM_KERNEL: &str = "5,912,83712345,-;audit: type=1400 audit(1767000000.004:457): avc:  denied  { write open } for  pid=4712 \
        comm=6D7920617070 path=2F646174612F612062 dev=\"vda1\" ino=134 scontext=system_u:system_r:container_t:s0:c7,c123 \
        tcontext=system_u:object_r:container_file_t:s0:c1,c2 tclass=file permissive=0";

    fn diagnose(records: &[&str], label: &str, period_ms: RangeInclusive<i64>) -> Option<Finding> {
        summarize(
            records.iter().copied().filter_map(parse_denial).collect(),
            label,
            period_ms,
        )
    }

    #[test]
    fn records_of_auditd_and_of_the_kernel_are_reported_once_and_newest_first() {
        let finding = diagnose(&[FROM_AUDITD, FROM_KERNEL, FROM_AUDITD], LABEL, ALWAYS).unwrap();
        assert!(finding.summary.contains("2 operations"), "{finding:?}");
        assert_eq!(
            finding.evidence,
            [
                "AVC record: denied { write open } by my app on file /data/a b with the label system_u:object_r:container_file_t:s0:c1,c2",
                "AVC record: denied { read } by cat on file shadow with the label system_u:object_r:shadow_t:s0",
            ]
        );
        assert!(finding.patch.contains("level: \"s0:c1,c2\""), "{finding:?}");
        assert!(
            diagnose(&[FROM_AUDITD], LABEL, ALWAYS)
                .unwrap()
                .patch
                .contains("spc_t")
        );
    }

    #[test]
    fn only_enforced_denials_of_this_pod_and_run_count() {
        assert!(diagnose(&[FROM_AUDITD], "system_u:system_r:container_t:s0:c123,c7", ALWAYS).is_some());
        assert_eq!(
            diagnose(&[FROM_AUDITD], "system_u:system_r:container_t:s0:c7,c12", ALWAYS),
            None
        );
        assert_eq!(
            diagnose(&[FROM_AUDITD], LABEL, 1_767_000_005_000..=i64::MAX),
            None
        );
        for (from, to) in [
            ("permissive=0", "permissive=1"),
            ("denied", "granted"),
            ("type=AVC", "type=USER_AVC"),
        ] {
            assert_eq!(
                diagnose(&[&FROM_AUDITD.replace(from, to)], LABEL, ALWAYS),
                None,
                "{to}"
            );
        }
    }
}
