//! `ctl cp FROM TO`: copies files and directories to and from containers. The node supplies a program that packs and unpacks them in
//! the container. If the node cannot, for example with an older agent, the image's `tar` is used.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output as Frame;
use rpc::v1::{ExecEnd, ExecInput, ExecStart, PodRef};
use tokio::sync::mpsc;

use super::exec;
use crate::archive::{self, Destination, UnpackReport};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::pods;

/// Archive chunks that are buffered between the container and the disk.
const CHUNKS_MAX: usize = 8;
/// The size of an archive chunk.
const CHUNK_BYTES: usize = 32 << 10;
/// Bytes of the remote program's standard error that are kept for the error message.
const STDERR_BYTES_MAX: usize = 4 << 10;
/// The longest symlink chain that is followed, as in Linux.
const LINKS_MAX: usize = 40;
/// The exec command name of the node's copy helper (`agent/runtime/oci/src/copy_helper.rs`).
const COPY_HELPER: &str = "bulkhead:files";

#[derive(clap::Args)]
pub(crate) struct CopyArgs {
    /// Source file or directory: a local path, POD:PATH or NAMESPACE/POD:PATH
    #[arg(value_name = "FROM")]
    from: String,
    /// Destination, in the same forms: an existing directory to copy into, or the new name
    #[arg(value_name = "TO")]
    to: String,
    /// Container name [default: the pod's kubectl.kubernetes.io/default-container annotation, or else its first container]
    #[arg(short, long, value_name = "CONTAINER")]
    container: Option<String>,
    /// Do not preserve modification times when copying into a container
    #[arg(long)]
    no_preserve: bool,
}

/// The source or destination of a copy: a local path or a path in a container.
#[derive(Debug, PartialEq, Eq)]
enum Location<'a> {
    Local(&'a Path),
    Remote {
        namespace: Option<&'a str>,
        pod: &'a str,
        path: &'a str,
    },
}

impl Location<'_> {
    /// Parses an argument. A path with a colon is local if it starts with `.` or `/`, as in `./a:b`.
    fn parse(text: &str) -> Location<'_> {
        let Some((pod, path)) = text.split_once(':').filter(|_| !text.starts_with(['.', '/'])) else {
            return Location::Local(Path::new(text));
        };
        match pod.split_once('/') {
            // A prefix that is a kind keeps its usual meaning, as in `pod/web-1` and `deploy/web`.
            Some((before, name)) if model::Kind::parse(before).is_err() => Location::Remote {
                namespace: Some(before),
                pod: name,
                path,
            },
            _ => Location::Remote {
                namespace: None,
                pod,
                path,
            },
        }
    }
}

/// Copies from or to a container, depending on which argument names a pod.
pub(crate) async fn run(args: CopyArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let usage = |text: &str| Err(CtlError::Usage(text.to_owned()));
    let (namespace, pod, path) = match (Location::parse(&args.from), Location::parse(&args.to)) {
        (Location::Local(_), Location::Remote { namespace, pod, path })
        | (Location::Remote { namespace, pod, path }, Location::Local(_)) => (namespace, pod, path),
        (Location::Local(_), Location::Local(_)) => {
            return usage("the source or the destination must be in a container: write it as POD:PATH");
        }
        _ => {
            return usage(
                "the source or the destination must be a local path: copy between containers in two steps",
            );
        }
    };
    if pod.is_empty() || path.is_empty() {
        return usage("expected POD:PATH, such as web-1:/var/log/web.log");
    }
    let mut target = PodRef {
        namespace: namespace.unwrap_or(&cluster.namespace).to_owned(),
        name: pod.to_owned(),
        container: args.container.clone().unwrap_or_default(),
    };
    if namespace.is_none() {
        target.name = pods::resolve_pod(cluster, pod, out).await?;
        target.container =
            pods::resolve_container(cluster, &target.name, args.container.clone(), out).await?;
    }
    let mut there = RemoteContainer {
        cluster,
        pod: target,
        packer: Packer::Node,
    };
    let is_directory = there.probe_directory(path).await?;
    match Location::parse(&args.from) {
        Location::Local(from) => {
            let into = if is_directory {
                format!("{}/", path.trim_end_matches('/'))
            } else {
                path.to_owned()
            };
            there.upload(from, &into, args.no_preserve, out).await
        }
        Location::Remote { .. } => there.download(path, Path::new(&args.to), out).await,
    }
}

/// Splits a container path into directory and name. The name is `None` if the path refers to the directory's content.
fn split_remote_path(path: &str) -> (String, Option<&str>) {
    let trimmed = path.trim_end_matches('/');
    let (directory, name) = match trimmed.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some((directory, name)) => (directory, name),
        None => (".", trimmed),
    };
    match name {
        "" | "." | ".." => (escape_leading_dash(path), None),
        name => (escape_leading_dash(directory), Some(name)),
    }
}

/// Prefixes `./` to a path that a program would parse as an option.
fn escape_leading_dash(path: &str) -> String {
    match path.starts_with('-') {
        true => format!("./{path}"),
        false => path.to_owned(),
    }
}

/// The container side of a copy.
struct RemoteContainer<'a> {
    cluster: &'a Cluster,
    pod: PodRef,
    packer: Packer,
}

/// The program that packs and unpacks archives in the container.
enum Packer {
    Node,
    /// The image's `tar`, with the reason why the node's helper failed.
    Tar(String),
}

impl Packer {
    fn pack(&self, directory: &str, what: &str) -> Vec<String> {
        match self {
            Packer::Node => to_strings(&[COPY_HELPER, "pack", directory, what]),
            Packer::Tar(_) => to_strings(&["tar", "-cf", "-", "-C", directory, what]),
        }
    }

    fn unpack(&self, directory: &str, reset_mtime: bool) -> Vec<String> {
        let (mut command, new) = match self {
            Packer::Node => (to_strings(&[COPY_HELPER, "unpack", directory]), "new"),
            Packer::Tar(_) => (to_strings(&["tar", "-xf", "-", "-C", directory]), "-m"),
        };
        command.extend(reset_mtime.then(|| new.to_owned()));
        command
    }
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// The exit status and standard error of a program in the container.
struct ExecResult {
    end: ExecEnd,
    stderr: String,
}

impl RemoteContainer<'_> {
    /// Returns whether `path` is a directory in the container. Falls back to `tar` if the node's helper cannot run this check.
    async fn probe_directory(&mut self, path: &str) -> Result<bool, CtlError> {
        let result = self
            .run(to_strings(&[COPY_HELPER, "is-directory", path]), None, None)
            .await?;
        let ExecEnd { exit_code, error } = &result.end;
        if error.is_empty() && matches!(exit_code, 0 | 1) {
            return Ok(result.is_success());
        }
        self.packer = Packer::Tar(match error.as_str() {
            "" => format!("it exited with code {exit_code}"),
            error => error.to_owned(),
        });
        let result = self
            .run(
                to_strings(&["test", "-d", &escape_leading_dash(path)]),
                None,
                None,
            )
            .await?;
        Ok(result.is_success())
    }

    async fn download(&self, path: &str, to: &Path, out: &mut Output) -> Result<(), CtlError> {
        let (_, requested_name) = split_remote_path(path);
        let into = local_destination(to, requested_name)
            .map_err(CtlError::io(format!("cannot copy to {}", to.display())))?;
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            let (directory, name) = split_remote_path(&path);
            let what = name.map_or_else(|| ".".to_owned(), |name| format!("./{name}"));
            let command = self.packer.pack(&directory, &what);
            let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
            let (top, into) = (name.map(str::to_owned), into.clone());
            let unpacking = tokio::task::spawn_blocking(move || {
                archive::unpack(ChunkReader::new(chunks), top.as_deref(), &into)
            });
            let ended = self.run(command, None, Some(sender)).await?;
            let unpacked = unpacking
                .await
                .map_err(|error| CtlError::rejected(error.to_string()))?;
            // The packer's error comes first, because it explains a truncated archive.
            self.check_exit(&ended, &path)?;
            let UnpackReport {
                skipped: left_out,
                root_symlink_target: is_link_to,
            } = unpacked.map_err(|error| CtlError::rejected(error.to_string()))?;
            for one in left_out {
                out.note(format_args!("left out: {one}"));
            }
            match is_link_to {
                None => return Ok(()),
                Some(link) => path = Path::new(&directory).join(link).display().to_string(),
            }
        }
        Err(CtlError::rejected(format!(
            "{path}: too many levels of symbolic links"
        )))
    }

    /// Copies a local path into the container. A `path` that ends with a slash is the directory to copy into.
    async fn upload(
        &self,
        from: &Path,
        path: &str,
        reset_mtime: bool,
        out: &mut Output,
    ) -> Result<(), CtlError> {
        let failed = || CtlError::io(format!("cannot copy {}", from.display()));
        let whole = fs::canonicalize(from).map_err(failed())?;
        let own = from.file_name().or_else(|| whole.file_name());
        let own = own.map(|name| name.to_string_lossy().into_owned());
        let is_directory = path.ends_with('/');
        let (directory, name) = match split_remote_path(path) {
            (directory, Some(name)) if !is_directory => (directory, Some(name.to_owned())),
            _ => (escape_leading_dash(path), own),
        };
        let Some(name) = name else {
            return Err(CtlError::Usage(format!(
                "{}: the destination must include a file name",
                from.display()
            )));
        };
        let command = self.packer.unpack(&directory, reset_mtime);
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        let original = from.to_owned();
        let packing = tokio::task::spawn_blocking(move || {
            let mut sink = io::BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender));
            archive::pack(&original, &name, &mut sink)
        });
        let ended = self.run(command, Some(chunks), None).await?;
        let packed = packing
            .await
            .map_err(|error| CtlError::rejected(error.to_string()))?;
        match packed {
            Ok(left_out) => {
                self.check_exit(&ended, path)?;
                for one in left_out {
                    out.note(format_args!("left out: {one}"));
                }
            }
            // The program exited before the end of its input, so its error explains the broken pipe.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe && !ended.is_success() => {
                self.check_exit(&ended, path)?;
            }
            Err(error) => return Err(failed()(error)),
        }
        Ok(())
    }

    /// Runs a program in the container to completion, with an archive as its standard input or output.
    async fn run(
        &self,
        command: Vec<String>,
        input: Option<mpsc::Receiver<Vec<u8>>>,
        output: Option<mpsc::Sender<Vec<u8>>>,
    ) -> Result<ExecResult, CtlError> {
        let start = ExecStart {
            pod: Some(self.pod.clone()),
            command,
            stdin: input.is_some(),
            ..ExecStart::default()
        };
        let failed = |status| self.cluster.convert_status(status);
        let (to, mut frames) = exec::open_stream(self.cluster, &start, None)
            .await
            .map_err(failed)?;
        if let Some(mut chunks) = input {
            let to = to.clone();
            tokio::spawn(async move {
                let frame = |input| ExecInput { input: Some(input) };
                while let Some(piece) = chunks.recv().await {
                    if to.send(frame(Input::Stdin(piece))).await.is_err() {
                        return; // the program has exited and reports the cause
                    }
                }
                // If this send fails, the program has exited too, and its exit status reports the cause.
                drop(to.send(frame(Input::CloseStdin(true))).await);
            });
        }
        let mut stderr = Vec::new();
        let mut ended = None;
        while let Some(frame) = frames.message().await.map_err(failed)? {
            match frame.output {
                Some(Frame::Stdout(bytes)) => {
                    if let Some(output) = &output
                        && output.send(bytes).await.is_err()
                    {
                        break; // the unpacker has stopped and reports the cause
                    }
                }
                Some(Frame::Stderr(bytes)) => {
                    let remaining = STDERR_BYTES_MAX.saturating_sub(stderr.len()).min(bytes.len());
                    stderr.extend_from_slice(&bytes[..remaining]);
                }
                Some(Frame::End(end)) => ended = Some(end),
                None => {}
            }
        }
        drop(to);
        Ok(ExecResult {
            // If the stream was abandoned early, the side that abandoned it reports the cause.
            end: ended.unwrap_or_default(),
            stderr: String::from_utf8_lossy(&stderr).trim().to_owned(),
        })
    }

    /// Returns an error if the program failed.
    fn check_exit(&self, ended: &ExecResult, path: &str) -> Result<(), CtlError> {
        if ended.is_success() {
            return Ok(());
        }
        let PodRef { name, container, .. } = &self.pod;
        let ExecResult {
            end,
            stderr: stderr_text,
        } = ended;
        if let (Packer::Tar(why), false) = (&self.packer, end.error.is_empty()) {
            let of = if container.is_empty() {
                String::new()
            } else {
                format!(" {container}")
            };
            return Err(CtlError::rejected(format!(
                "the container{of} of pod/{name} can run neither the node's copy helper ({why}) nor tar ({}); \
                 `ctl debug {name} --image busybox --target CONTAINER` adds a container that has tar and sees the target's files under /proc/1/root",
                end.error
            )));
        }
        let stderr_text = match (stderr_text.as_str(), end.error.as_str()) {
            ("", "") => format!("the copy failed with exit code {}", end.exit_code),
            ("", stderr_text) | (stderr_text, _) => stderr_text.to_owned(),
        };
        Err(CtlError::rejected(format!("pod/{name}:{path}: {stderr_text}")))
    }
}

impl ExecResult {
    fn is_success(&self) -> bool {
        self.end.exit_code == 0 && self.end.error.is_empty()
    }
}

/// Resolves the local destination of a download: an existing directory to copy into, or a new name.
fn local_destination(to: &Path, name: Option<&str>) -> io::Result<Destination> {
    let is_directory = to.is_dir();
    let Some(name) = name else {
        // Without a name, the source directory's content is copied directly into `to`.
        if !is_directory {
            fs::create_dir(to)?;
        }
        return Ok(Destination {
            directory: to.to_owned(),
            name: None,
        });
    };
    if is_directory {
        return Ok(Destination {
            directory: to.to_owned(),
            name: Some(name.into()),
        });
    }
    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let target = Destination {
        directory: parent.map_or_else(|| PathBuf::from("."), Path::to_owned),
        name: to.file_name().map(ToOwned::to_owned),
    };
    if to.as_os_str().to_string_lossy().ends_with('/') || !target.directory.is_dir() || target.name.is_none()
    {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no such directory"));
    }
    Ok(target)
}

/// Adapts a channel of chunks to `Read`. It blocks, so it needs its own thread.
struct ChunkReader {
    rest: mpsc::Receiver<Vec<u8>>,
    piece: io::Cursor<Vec<u8>>,
}

impl ChunkReader {
    fn new(rest: mpsc::Receiver<Vec<u8>>) -> Self {
        let piece = io::Cursor::new(Vec::new());
        Self { rest, piece }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.piece.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            match self.rest.blocking_recv() {
                Some(piece) => self.piece = io::Cursor::new(piece),
                None => return Ok(0),
            }
        }
    }
}

/// Adapts a channel of chunks to `Write`. It blocks, so it needs its own thread.
struct ChunkWriter(mpsc::Sender<Vec<u8>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(bytes.to_vec());
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_remote_paths_are_parsed_as_in_kubectl() {
        let there = |namespace, pod, path| Location::Remote { namespace, pod, path };
        for (text, place) in [
            ("web-1:/tmp/a", there(None, "web-1", "/tmp/a")),
            ("shop/web-1:/tmp/a", there(Some("shop"), "web-1", "/tmp/a")),
            ("deploy/web:a:b", there(None, "deploy/web", "a:b")),
            ("./a:b", Location::Local(Path::new("./a:b"))),
            ("a", Location::Local(Path::new("a"))),
        ] {
            assert_eq!(Location::parse(text), place, "{text}");
        }
    }

    #[test]
    fn remote_path_splits_into_directory_and_name() {
        for (path, directory, name) in [
            ("/var/log/web.log", "/var/log", Some("web.log")),
            ("/etc/", "/", Some("etc")),
            ("a", ".", Some("a")),
            ("-x/-y", "./-x", Some("-y")),
            ("/", "/", None),
            ("/data/.", "/data/.", None),
        ] {
            assert_eq!(split_remote_path(path), (directory.to_owned(), name), "{path}");
        }
    }

    #[test]
    fn destination_is_an_existing_directory_or_a_new_name() {
        let here = tempfile::tempdir().unwrap();
        let at = |name: &str| Destination {
            directory: here.path().to_owned(),
            name: Some(name.into()),
        };
        assert_eq!(local_destination(here.path(), Some("a")).unwrap(), at("a"));
        assert_eq!(
            local_destination(&here.path().join("b"), Some("a")).unwrap(),
            at("b")
        );
        assert!(local_destination(&here.path().join("b/c"), Some("a")).is_err());
    }
}
