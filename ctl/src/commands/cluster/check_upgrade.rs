//! `ctl cluster check-upgrade`: lists the stored objects whose meaning changes with an upgrade to the version of `ctl`.

use check::upgrade;
use model::{Kind, object};
use proto::SCHEMA_LEVEL;
use rpc::v1::MembersRequest;

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};

/// Runs the check, which only reads. It fails if it finds a change.
pub(super) async fn run(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let members = cluster.call(MembersRequest {}, async |mut api, request| {
        api.members(request).await
    });
    let level = members
        .await
        .map_err(|status| cluster.convert_status(status))?
        .schema_level;
    if level >= SCHEMA_LEVEL {
        return out.line(format_args!(
            "the cluster already has schema level {level}; to check an upgrade, use the ctl of the new version"
        ));
    }
    let mut objects = Vec::new();
    let built_in = upgrade::required_kinds(level)
        .into_iter()
        .map(|kind| (kind, String::new()));
    for (kind, fields) in built_in.chain(upgrade::required_custom_resources(level)) {
        let query = Query {
            kind: kind.as_str().to_owned(),
            fields,
            ..Query::default()
        };
        objects.extend(cluster.list(&query).await?.items);
    }
    for (namespace, name) in upgrade::required_secrets(&objects) {
        objects.extend(
            cluster
                .find(object::make_key(Kind::Secret, &namespace, &name))
                .await?,
        );
    }
    out.note(format_args!(
        "checked the upgrade from schema level {level} to {SCHEMA_LEVEL}; \
         see \"Upgrading a cluster\" in the manual for changes that depend on clients and programs"
    ));
    let changes = upgrade::find_changes(level, &objects);
    if changes.is_empty() {
        return out.line("found no object whose meaning changes");
    }
    let mut table = Table::new(["NAMESPACE", "OBJECT", "CHANGE"]);
    for change in changes {
        table.row(vec![change.namespace, change.object, change.message]);
    }
    out.table(&table)?;
    Err(CtlError::Exited(1))
}
