//! `ctl volume import PVC FILE|DIR|-`: fills a PersistentVolumeClaim from a tar archive or a directory.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use rpc::v1::volume_import_input::Input;
use rpc::v1::{VolumeImportInput, VolumeImportProgress, VolumeImportStart};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::archive::ArchiveSource;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, sanitize_cell};
use crate::progress::{Meter, Status, format_transfer};

/// Bytes of the archive in one message.
const CHUNK_BYTES: usize = 256 << 10;
/// Messages that are buffered. Reading pauses while the node does not consume them.
const CHUNKS_MAX: usize = 8;
/// Makes tar(1) keep holes, exact times, and all extended attributes, which include ACLs.
const TAR_OPTIONS: [&str; 3] = ["--format=pax", "--sparse", "--xattrs-include=*"];

#[derive(clap::Args)]
pub(crate) struct ImportArgs {
    /// PersistentVolumeClaim to fill; no pod may be using it
    #[arg(value_name = "PVC", value_parser = super::parse_claim)]
    claim: String,
    /// Directory, tar archive (plain or gzip), or - for standard input
    #[arg(value_name = "FILE|DIR|-")]
    source: PathBuf,
    /// Node that stores the data [default: the claim's node, or the only possible one]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Replace the claim's whole volume if it has one with data
    #[arg(long)]
    overwrite: bool,
}

pub(super) async fn run(args: ImportArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    if args.source == Path::new("-") && std::io::stdin().is_terminal() {
        let message = "standard input is a terminal; pipe a tar archive into the command";
        return Err(CtlError::Usage(message.to_owned()));
    }
    let source = ArchiveSource::open(&args.source, &TAR_OPTIONS)?;
    let node = args.node.as_deref().unwrap_or_default();
    let start = VolumeImportStart {
        namespace: cluster.namespace.clone(),
        claim: args.claim.clone(),
        node: node.strip_prefix("node/").unwrap_or(node).to_owned(),
        overwrite: args.overwrite,
    };
    let (input, messages) = mpsc::channel(CHUNKS_MAX);
    let meter = Meter::start();
    let done = tokio::select! {
        Err(error) = upload(source, start, &input, &meter) => {
            let what = format!("nothing was imported: failed to read {}", args.source.display());
            return Err(CtlError::io(what)(error));
        }
        done = wait_for_result(cluster, messages) => done?,
    };
    drop(meter);
    let progress = done.progress.unwrap_or_default();
    for warning in &progress.warnings {
        out.note(format_args!("warning: {}", sanitize_cell(warning)));
    }
    let (files, size) = (progress.files, format_transfer(progress.bytes, None));
    out.line(format_args!(
        "pvc/{} imported on node/{}: {files} entries, {size}",
        args.claim, done.node
    ))
}

/// Sends `start`, the archive, and `end` if the whole source was read.
async fn upload(
    mut source: ArchiveSource,
    start: VolumeImportStart,
    input: &mpsc::Sender<VolumeImportInput>,
    meter: &Meter,
) -> std::io::Result<()> {
    // If the call has ended, its response has the cause.
    let send = async |message| {
        input
            .send(VolumeImportInput { input: Some(message) })
            .await
            .is_ok()
    };
    let (mut sent, total) = (0, source.size().await);
    let action = format!("importing into pvc/{}", start.claim);
    let mut message = Input::Start(start);
    while send(message).await {
        meter.set(Some(Status {
            action: action.clone(),
            amount: format_transfer(sent, total),
            ratio: total.map(|total| (sent, total)),
        }));
        let mut buffer = vec![0; CHUNK_BYTES];
        let count = source.read(&mut buffer).await?;
        if count == 0 {
            source.finish().await?;
            send(Input::End(true)).await;
            break;
        }
        sent += count as u64;
        buffer.truncate(count);
        message = Input::Data(buffer);
    }
    Ok(())
}

async fn wait_for_result(
    cluster: &Cluster,
    messages: mpsc::Receiver<VolumeImportInput>,
) -> Result<VolumeImportProgress, CtlError> {
    let calling = cluster.call_once(ReceiverStream::new(messages), async |mut api, messages| {
        api.import_volume(messages).await
    });
    let mut responses = calling
        .await
        .map_err(|status| match status.code() == Code::Unimplemented {
            true => CtlError::rejected("the controller is too old to import volumes; upgrade it first"),
            false => cluster.convert_status(status),
        })?;
    while let Some(response) = responses
        .message()
        .await
        .map_err(|status| cluster.convert_status(status))?
    {
        if response.done {
            return Ok(response);
        }
    }
    Err(CtlError::rejected(
        "the controller ended the import without a result; check the claim, and repeat the import",
    ))
}
