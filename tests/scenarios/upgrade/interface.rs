//! An upgrade changes no response: the release stores every kind and annotation family, and clients then see the same API and traffic.

mod api;
pub(super) mod migrations;
mod traffic;

use std::collections::BTreeMap;
use std::time::Instant;

use proto::v1::Object;
use state::schema_level;
use tests::{Cluster, machine, patient, wait_for};

use super::{Ctl, MINUTE, agent_level, pids_by_pod, released_binaries, rollback};

/// The schema level of the first release with the Kubernetes API and Ingresses.
const FIRST_LEVEL: u32 = 15;
const MANIFESTS: [&str; 2] = [
    include_str!("../../clients/kinds.yaml"),
    include_str!("interface/objects.yaml"),
];

/// Observed values, by a description of the request and the field.
type Recording = BTreeMap<String, String>;

#[test]
fn responses_and_traffic_are_the_same_after_an_upgrade() {
    let test = "responses_and_traffic_are_the_same_after_an_upgrade";
    let Some(released) = released_binaries(test) else {
        return;
    };
    let repository = tempfile::tempdir().expect("a directory");
    let (current, cluster) = (machine::binaries(), Cluster::up_from(&released, 1, 1, &[]));
    let level = u32::try_from(agent_level(&cluster, "node-1")).expect("a schema level");
    if level < FIRST_LEVEL {
        machine::skip(test, "this release has no Kubernetes API or Ingresses");
        return;
    }
    let [old, new] = [&released, &current].map(|programs| Ctl {
        cluster: &cluster,
        programs,
    });
    cluster.import_hello();
    let (documents, objects) = supported_manifests(level);
    let manifest = [documents, traffic::ingresses(level)].concat().join("\n---\n");
    old.apply(&manifest);
    let workloads = old.ok(&[
        "get",
        "deployments,statefulsets,daemonsets",
        "-l",
        "kept=yes",
        "-o",
        "name",
    ]);
    cluster.wait_all_ready("kept=yes", workloads.lines().count(), MINUTE);
    assert_eq!(cluster.wait_for_final_phase("finished"), "Succeeded");
    migrations::prepare(old, level, repository.path());
    let clients = api::Clients::new(old, objects);
    let served = traffic::record_when_served(level);
    let permissions = clients.record_permissions(level);
    let stored = clients.record_objects(level);
    let (output, pids) = (clients.record_output(old), pids_by_pod(&cluster));
    assert_check_names_changes(new, level);
    super::assert_exports_are_accepted(
        new,
        &["service/web", "statefulset/idle", "cronjob/idle", "pod/finished"],
    );

    if level >= rollback::FIRST_LEVEL {
        rollback::hold(&cluster, "controller-1");
        for ctl in [new, old] {
            cluster.upgrade("controller-1", ctl.programs);
            rollback::replace_agent(&cluster, "node-1", ctl.programs);
            // 0cba33a4 cannot apply a ControllerRevision twice, even without an upgrade.
            if ctl.programs == new.programs {
                new.apply(&manifest);
            }
            assert_unchanged(&served, || traffic::record(level));
            assert_unchanged(&stored, || clients.record_objects(level));
        }
        rollback::release(&cluster, "controller-1");
    }

    cluster.upgrade("controller-1", &current);
    migrations::wait_for_newest_level(&cluster);
    assert_unchanged(&served, || traffic::record(level));
    cluster.upgrade("node-1", &current);
    wait_for("the new agent", MINUTE, || {
        (agent_level(&cluster, "node-1") == u64::from(proto::SCHEMA_LEVEL)).then_some(())
    });
    assert_unchanged(&served, || traffic::record(level));
    assert_unchanged(&stored, || clients.record_objects(level));
    assert_unchanged(&output, || clients.record_output(new));

    // A deployment pipeline applies the same manifests again. That must not undo a migration.
    let applied = new.apply(&manifest);
    assert!(
        applied.lines().all(|line| line.ends_with("unchanged")),
        "{applied}"
    );
    assert_unchanged(&permissions, || clients.record_permissions(level));
    assert_eq!(pids_by_pod(&cluster), pids, "containers restarted");
    migrations::verify(new, level);
}

/// Returns the documents that a release at this schema level supports, and their objects.
fn supported_manifests(level: u32) -> (Vec<String>, Vec<Object>) {
    let documents = MANIFESTS.iter().flat_map(|text| text.split("\n---\n"));
    let parsed = documents.map(|text| {
        let mut manifests = model::read::manifests("manifest", text.as_bytes()).expect("a manifest");
        (text.to_owned(), manifests.remove(0).object)
    });
    parsed
        .filter(|(_, object)| schema_level::for_object(object) <= level)
        .unzip()
}

/// Waits until every value from before the upgrade is observed again. Additional fields and columns are compatible.
#[track_caller]
fn assert_unchanged(before: &Recording, record: impl Fn() -> Recording) {
    assert!(!before.is_empty());
    // The deadline expires before the limit of `wait_for`, so that the failure lists the differences.
    let deadline = Instant::now() + patient(MINUTE / 4);
    let differences = wait_for("the same responses", MINUTE, || {
        let after = record();
        let changed = before.iter().filter(|(key, old)| after.get(*key) != Some(*old));
        let lines = Vec::from_iter(changed.map(|(key, old)| {
            format!(
                "{key}: was {old}, is {}",
                after.get(key).map_or("missing", String::as_str)
            )
        }));
        (lines.is_empty() || Instant::now() > deadline).then_some(lines)
    });
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Asserts that `ctl cluster check-upgrade` names exactly the objects whose meaning changes.
fn assert_check_names_changes(new: Ctl, level: u32) {
    let expected = match level {
        ..17 => "role/list",
        20 => {
            "backuprepository/idle backuprepository/local daemonset/daemons deployment/configured statefulset/stateful"
        }
        _ => "",
    };
    let checked = new.run(&["cluster", "check-upgrade"]);
    let rows = checked.stdout.lines().skip(1);
    let mut named = Vec::from_iter(rows.filter_map(|row| row.split_whitespace().nth(1)));
    named.dedup();
    assert_eq!(named.join(" "), expected, "{checked:?}");
    assert_eq!(checked.code, i32::from(!expected.is_empty()), "{checked:?}");
}
