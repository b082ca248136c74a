//! `ctl api-resources`: lists the kinds and their names. It does not contact a cluster.

use model::Kind;

use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct ApiResourcesArgs {
    /// List only namespaced resources, or with =false only cluster-scoped resources
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    namespaced: Option<bool>,
    /// Omit the column headings
    #[arg(long)]
    no_headers: bool,
    /// Output format; `name` prints only the resource names
    #[arg(short, long, value_name = "FORMAT", value_parser = ["name"])]
    output: Option<String>,
}

/// Prints a row for each kind.
pub(crate) fn run(args: &ApiResourcesArgs, out: &mut Output) -> Result<(), CtlError> {
    let mut kinds: Vec<Kind> = Kind::ALL.into_iter().filter(|kind| !kind.is_custom()).collect();
    kinds.retain(|kind| args.namespaced.is_none_or(|wanted| wanted == kind.namespaced()));
    kinds.sort_by_key(|kind| kind.plural());
    if args.output.is_some() {
        return kinds.iter().try_for_each(|kind| out.line(kind.plural()));
    }
    let heading = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"];
    let mut table = match args.no_headers {
        true => Table::new(heading.map(|_| "")),
        false => Table::new(heading),
    };
    for kind in kinds {
        table.row(vec![
            kind.plural().to_owned(),
            kind.short_names().join(","),
            kind.api_version().to_owned(),
            kind.namespaced().to_string(),
            kind.as_str().to_owned(),
        ]);
    }
    out.table(&table)
}
