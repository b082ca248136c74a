//! `ctl image import FILE|DIR` and `ctl image ls`: manages images without a registry.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Subcommand;
use rpc::v1::import_input::Input;
use rpc::v1::{ImportInput, ImportStart, ListImagesRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::age;
use crate::archive::ArchiveSource;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::progress::{Meter, Status, format_transfer};

/// Bytes of the archive in one message.
const CHUNK_BYTES: usize = 256 << 10;
/// Messages that are buffered. Reading pauses while the nodes do not consume them.
const CHUNKS_MAX: usize = 8;

#[derive(clap::Args)]
pub(crate) struct ImageArgs {
    #[command(subcommand)]
    verb: ImageCommand,
}

#[derive(Subcommand)]
enum ImageCommand {
    /// Import an OCI archive, a Docker archive or a root file system (directory or tar) on the nodes
    Import(ImportArgs),
    /// List the images on the nodes
    #[command(visible_alias = "list")]
    Ls {
        /// List only this node; may be repeated
        #[arg(long, value_name = "NODE")]
        node: Vec<String>,
    },
}

#[derive(clap::Args)]
struct ImportArgs {
    /// Archive or directory, or - for standard input
    #[arg(value_name = "FILE|DIR|-")]
    source: PathBuf,
    /// Name of the image; required for a root file system [default: the name in the archive]
    #[arg(value_name = "NAME[:TAG]")]
    reference: Option<String>,
    /// Import only on this node; may be repeated [default: all ready nodes]
    #[arg(long, value_name = "NODE")]
    node: Vec<String>,
}

/// Runs `ctl image`.
pub(crate) async fn run(args: ImageArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        ImageCommand::Import(args) => import(args, cluster, out).await,
        ImageCommand::Ls { node } => list(node, cluster, out).await,
    }
}

async fn import(args: ImportArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let source = ArchiveSource::open(&args.source, &[])?;
    let (input, messages) = mpsc::channel(CHUNKS_MAX);
    let start = ImportStart {
        reference: args.reference.unwrap_or_default(),
        nodes: args.node,
    };
    let shown = args.source.display().to_string();
    let meter = Arc::new(Meter::start());
    let reading = tokio::spawn(upload(source, start, input, Arc::clone(&meter), shown.clone()));
    let mut steps = cluster
        .call_once(ReceiverStream::new(messages), async |mut api, messages| {
            api.import_image(messages).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut failures = Vec::new();
    while let Some(step) = steps
        .message()
        .await
        .map_err(|status| cluster.convert_status(status))?
    {
        match step.state.as_str() {
            "done" => {
                for reference in &step.references {
                    out.line(format_args!("image {reference} imported on node/{}", step.node))?;
                }
            }
            "failed" => failures.push(format!("node/{}: {}", step.node, step.message)),
            _ => {}
        }
    }
    let what = format!("failed to read {shown}");
    match reading.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => failures.push(format!("{what}: {error}")),
        Err(_) => failures.push(what),
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(failures))
    }
}

/// Sends `start` and then the archive, whose display name is `name`.
async fn upload(
    mut source: ArchiveSource,
    start: ImportStart,
    input: mpsc::Sender<ImportInput>,
    meter: Arc<Meter>,
    name: String,
) -> std::io::Result<()> {
    let (mut sent, total) = (0, source.size().await);
    let mut message = Input::Start(start);
    loop {
        if input.send(ImportInput { input: Some(message) }).await.is_err() {
            return Ok(()); // the response contains the cause
        }
        meter.set(Some(Status {
            action: format!("sending {name}"),
            amount: format_transfer(sent, total),
            ratio: total.map(|total| (sent, total)),
        }));
        let mut buffer = vec![0; CHUNK_BYTES];
        let count = source.read(&mut buffer).await?;
        if count == 0 {
            meter.set(Some(Status {
                action: format!("unpacking {name} on the nodes"),
                amount: format_transfer(sent, None),
                ratio: None,
            }));
            return source.finish().await;
        }
        sent += count as u64;
        buffer.truncate(count);
        message = Input::Data(buffer);
    }
}

async fn list(nodes: Vec<String>, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = cluster
        .call(ListImagesRequest { nodes }, async |mut api, request| {
            api.list_images(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut table = Table::new(["NODE", "IMAGE", "DIGEST", "SIZE", "AGE"]);
    let mut failures = Vec::new();
    for node in response.nodes {
        if !node.error.is_empty() {
            failures.push(format!("node/{}: {}", node.node, node.error));
        }
        for image in node.images {
            let digest = image
                .digest
                .trim_start_matches("sha256:")
                .chars()
                .take(12)
                .collect();
            let age = age::since(image.created.as_ref());
            table.row(vec![
                node.node.clone(),
                image.reference,
                digest,
                format_size(image.size_bytes),
                age,
            ]);
        }
    }
    out.table(&table)?;
    if failures.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(failures))
    }
}

/// Formats a size in binary units with one decimal place.
pub(crate) fn format_size(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut tenths = u128::from(bytes) * 10 / 1024;
    for unit in units {
        if tenths < 10_240 || unit == "TiB" {
            return format!("{}.{} {unit}", tenths / 10, tenths % 10);
        }
        tenths /= 1024;
    }
    unreachable!("the loop returns at the last unit")
}

#[cfg(test)]
mod tests {
    #[test]
    fn sizes_have_one_decimal_place() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (5 << 20, "5.0 MiB"),
            (3 << 30, "3.0 GiB"),
        ] {
            assert_eq!(super::format_size(bytes), text);
        }
    }
}
