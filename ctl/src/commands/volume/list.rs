//! `ctl volume list`: the snapshots in a BackupRepository.

use model::kinds::volume_operations::short_id;
use rpc::v1::{ListSnapshotsRequest, ListSnapshotsResponse};

use crate::age;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table, sanitize_cell};
use crate::progress::format_transfer;

#[derive(clap::Args)]
pub(super) struct ListArgs {
    /// List only the snapshots of this PersistentVolumeClaim, which need not exist
    #[arg(value_name = "PVC", value_parser = super::parse_claim)]
    claim: Option<String>,
    /// List the snapshots of all namespaces, from a BackupRepository in kube-system
    #[arg(short = 'A', long, conflicts_with = "claim")]
    all_namespaces: bool,
    /// BackupRepository to use [default: the only one in the namespace, or else in kube-system]
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
}

pub(super) async fn run(args: ListArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let request = ListSnapshotsRequest {
        namespace: if args.all_namespaces {
            String::new()
        } else {
            cluster.namespace.clone()
        },
        repository: args.repository.unwrap_or_default(),
        claim: args.claim.unwrap_or_default(),
    };
    // A listing takes seconds, so `call` would repeat it on the other controllers.
    let response = cluster.call_once(request, async |mut api, request| {
        api.list_snapshots(request).await
    });
    let response = response.await.map_err(|status| cluster.convert_status(status));
    let ListSnapshotsResponse { snapshots, warning } = response?;
    if !warning.is_empty() {
        out.note(format_args!("warning: {}", sanitize_cell(&warning)));
    }
    if snapshots.is_empty() {
        out.note("no snapshots found");
        return Ok(());
    }
    let mut table = Table::new(["NAMESPACE", "CLAIM", "SNAPSHOT", "TIME", "TAG", "SIZE", "LINEAGE"]);
    for snapshot in snapshots {
        table.row(vec![
            snapshot.namespace,
            snapshot.claim,
            short_id(&snapshot.id).to_owned(),
            age::format_timestamp(&snapshot.time.unwrap_or_default()),
            snapshot.tag,
            format_transfer(snapshot.bytes, None),
            match short_id(&snapshot.lineage) {
                "" => "-".to_owned(),
                lineage => lineage.to_owned(),
            },
        ]);
    }
    out.table(&table)
}
