//! `ctl check`: reports how manifests, or the objects of a Kubernetes cluster, would behave on Bulkhead. It needs no Bulkhead cluster.

mod text;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use check::kubernetes::{self, ExportError, RequestError, Selection};
use check::report::{Report, Unchecked, Verdict};
use check::{DEFAULT_SERVICE_CIDR, Options, Source};

use crate::error::CtlError;
use crate::manifest_files::{self, ManifestFiles};
use crate::output::Output;
use crate::progress::{Meter, Status};

/// The exit code if an object is refused.
const REFUSED: i32 = 1;
/// The exit code if no object is refused but some input was not checked. Codes 2 to 4 mean the same as for other commands.
const INCOMPLETE: i32 = 5;

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("input").required(true).multiple(true))]
pub(crate) struct CheckArgs {
    /// Manifest files or directories, or - for standard input (same as -f)
    #[arg(value_name = "FILE|DIR|-", group = "input")]
    paths: Vec<PathBuf>,
    /// Manifest file, directory (with its subdirectories), or - for standard input; may be repeated
    #[arg(short = 'f', long, value_name = "FILE|DIR|-", group = "input")]
    filename: Vec<PathBuf>,
    /// Accepted as in `ctl apply`; subdirectories are always read
    #[arg(short = 'R', long = "recursive", hide = true)]
    _recursive: bool,
    /// Check the objects of the Kubernetes cluster in this kubeconfig, using only GET requests; --context and -n apply to that cluster
    #[arg(long, value_name = "FILE", group = "input", conflicts_with_all = ["paths", "filename"])]
    from_kubeconfig: Option<PathBuf>,
    /// Service address range of the Bulkhead cluster, for manifests with a fixed clusterIP
    #[arg(long, value_name = "CIDR", default_value = DEFAULT_SERVICE_CIDR)]
    service_cidr: String,
    /// Print the result for every object in this format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

/// The objects to check, and the input that could not be read.
#[derive(Default)]
struct Input {
    sources: Vec<Source>,
    unchecked: Vec<Unchecked>,
}

/// Prints the report. Fails with an exit code, but without a message, if an object is refused or the check is incomplete.
pub(crate) async fn run(
    args: CheckArgs,
    context: Option<&str>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let input = match &args.from_kubeconfig {
        Some(path) => read_cluster(path, Selection { context, namespace }, out).await?,
        None => read_files(args.filename, &args.paths)?,
    };
    let options = Options {
        namespace,
        service_cidr: &args.service_cidr,
    };
    let report = check::check(&input.sources, options).map_err(|error| CtlError::Usage(error.to_string()))?;
    let report = Report {
        unchecked: input.unchecked,
        ..report
    };
    // Empty input usually means that the previous command of a pipeline has failed.
    if args.from_kubeconfig.is_none() && report.objects.is_empty() && report.unchecked.is_empty() {
        return Err(CtlError::rejected("no manifests were found"));
    }
    match args.output {
        Some(_) => {
            let json = serde_json::to_string_pretty(&report);
            out.json(&(json.map_err(|error| CtlError::rejected(error.to_string()))? + "\n"))?;
        }
        None => text::print(&report, out)?,
    }
    match (report.count(Verdict::Refused), report.unchecked.len()) {
        (0, 0) => Ok(()),
        (0, _) => Err(CtlError::Exited(INCOMPLETE)),
        _ => Err(CtlError::Exited(REFUSED)),
    }
}

fn read_files(filename: Vec<PathBuf>, paths: &[PathBuf]) -> Result<Input, CtlError> {
    let files = ManifestFiles {
        filename,
        recursive: true,
    };
    let (mut input, mut charts) = (Input::default(), BTreeSet::new());
    for path in files.list(paths)? {
        if let Some(chart) = chart_of_template(&path) {
            charts.insert(chart.to_owned());
            continue;
        }
        match manifest_files::load(&path) {
            Ok((name, bytes)) => input.sources.push(Source {
                file: Some(name),
                bytes,
            }),
            Err(error) => input.unchecked.push(Unchecked {
                subject: path.display().to_string(),
                reason: error.to_string(),
            }),
        }
    }
    input.unchecked.extend(charts.iter().map(|chart| Unchecked {
        subject: chart.join("templates").display().to_string(),
        reason: format!(
            "Helm templates must be rendered: `helm template {} | ctl check -f -`",
            Path::new(".").join(chart).components().as_path().display()
        ),
    }));
    Ok(input)
}

/// Returns the directory of the outermost Helm chart if the file is one of its templates, or a template of a subchart.
fn chart_of_template(file: &Path) -> Option<&Path> {
    let is_chart = |directory: &&Path| directory.join("Chart.yaml").is_file();
    let templates = file
        .ancestors()
        .filter(|directory| directory.ends_with("templates"));
    let chart = templates.filter_map(Path::parent).find(is_chart)?;
    chart.ancestors().filter(is_chart).last()
}

async fn read_cluster(path: &Path, selection: Selection<'_>, out: &mut Output) -> Result<Input, CtlError> {
    let meter = Meter::start();
    let show = |resource: &str, done: usize, total: usize| {
        meter.set(Some(Status {
            action: format!("listing {resource}"),
            amount: format!("{done} of {total} resources"),
            ratio: Some((done as u64, total as u64)),
        }));
    };
    let export = kubernetes::export(path, selection, &show).await;
    let export = export.map_err(|error| match error {
        ExportError::Config(error) => CtlError::Usage(error.to_string()),
        ExportError::Request {
            server,
            context,
            source: RequestError::Unreachable(cause),
        } => CtlError::Unreachable {
            endpoints: server,
            context,
            cause,
        },
        error @ (ExportError::Request { .. } | ExportError::TooLarge) => {
            CtlError::rejected(error.to_string())
        }
    })?;
    out.note(format_args!(
        "read {} objects, and left out {} that Kubernetes itself creates",
        export.sources.len(),
        export.generated
    ));
    Ok(Input {
        sources: export.sources,
        unchecked: export.unchecked,
    })
}
