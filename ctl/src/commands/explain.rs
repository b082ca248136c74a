//! `ctl explain KIND[.FIELD...]`: documents a kind or field from the schema that validates manifests. Built-in kinds need no cluster.

mod custom;
mod markdown;

use std::fmt::Write;

use model::Kind;
use model::display::explain::{self, FieldDoc};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

/// The column at which descriptions are wrapped.
const WIDTH: usize = 80;
/// The deepest level that is shown. A schema may be recursive, and no manifest is nested deeper.
const DEPTH_MAX: usize = 32;

#[derive(clap::Args)]
pub(crate) struct ExplainArgs {
    /// Kind or field path, such as deployment.spec.strategy
    #[arg(value_name = "KIND[.FIELD]", required_unless_present = "all")]
    path: Option<String>,
    /// List all nested fields with their types, without descriptions
    #[arg(long)]
    recursive: bool,
    /// Print the reference of all built-in kinds as Markdown
    #[arg(long, conflicts_with_all = ["path", "recursive"])]
    all: bool,
}

/// Prints the documentation of the kind or field.
pub(crate) async fn run(
    args: &ExplainArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    out: &mut Output,
) -> Result<(), CtlError> {
    if args.all {
        return out.line(
            markdown::render_reference()
                .map_err(CtlError::rejected)?
                .trim_end(),
        );
    }
    if args.is_builtin_kind() {
        return out.line(explain_builtin(args)?.trim_end());
    }
    // A misspelled kind is reported as such even if the cluster is unreachable.
    let fetched = match open() {
        Ok(cluster) => crate::custom_resources::fetch_crds(&cluster).await,
        Err(error) => Err(error),
    };
    let crds = crate::custom_resources::cached_crds();
    // `widgets.example.com` is a kind too, so the longest prefix that names a kind wins.
    let whole = args.full_path();
    let ends = whole.match_indices('.').map(|(end, _)| end);
    let ends: Vec<usize> = std::iter::once(whole.len()).chain(ends).collect();
    let found = ends
        .into_iter()
        .rev()
        .max_by_key(|end| match crds.resolve_name(&whole[..*end]) {
            Some(_) => *end,
            None => 0,
        });
    let end = found.unwrap_or_default();
    match crds.resolve_name(&whole[..end]) {
        Some(definition) if fetched.is_ok() => {
            let path = whole[end..].trim_start_matches('.');
            out.line(custom::explain_custom(definition, path, args.recursive)?.trim_end())
        }
        _ => out.line(explain_builtin(args)?.trim_end()),
    }
}

impl ExplainArgs {
    fn full_path(&self) -> &str {
        self.path.as_deref().unwrap_or_default()
    }

    /// Returns whether the kind is built in, whichever CRDs the cluster has.
    pub(crate) fn is_builtin_kind(&self) -> bool {
        Kind::parse(self.full_path().split('.').next().unwrap_or_default())
            .is_ok_and(|kind| !crate::custom_resources::yields_to_crds(kind))
    }
}

fn explain_builtin(args: &ExplainArgs) -> Result<String, CtlError> {
    let whole = args.full_path();
    let (name, path) = whole.split_once('.').unwrap_or((whole, ""));
    let kind = Kind::parse(name).map_err(|error| CtlError::Usage(error.to_string()))?;
    let found = explain::find(kind, path).map_err(CtlError::rejected)?;
    let mut text = String::new();
    let (group, version) = kind
        .api_version()
        .split_once('/')
        .unwrap_or(("", kind.api_version()));
    for (word, value) in [("GROUP:", group), ("KIND:", kind.as_str()), ("VERSION:", version)] {
        if !value.is_empty() {
            push_line(&mut text, format_args!("{word:<12}{value}"));
        }
    }
    if !found.name().is_empty() {
        push_line(&mut text, format_args!("\nFIELD: {}", field_title(&found, " ")));
        let values = found.values();
        if !values.is_empty() {
            push_line(&mut text, format_args!("ENUM:\n    {}", values.join("\n    ")));
        }
    }
    push_line(&mut text, "\nDESCRIPTION:");
    push_paragraphs(&mut text, &found.description());
    let fields = found.fields();
    if !fields.is_empty() {
        push_line(&mut text, "FIELDS:");
    }
    for field in fields {
        match args.recursive {
            true => push_field_tree(&mut text, &field, 1),
            false => {
                push_line(&mut text, format_args!("  {}", field_title(&field, "\t")));
                let values = field.values();
                if !values.is_empty() {
                    push_line(&mut text, format_args!("  enum: {}", values.join(", ")));
                }
                push_paragraphs(&mut text, field.description().get(..1).unwrap_or_default());
            }
        }
    }
    Ok(text)
}

fn push_line(text: &mut String, line: impl std::fmt::Display) {
    // Writing to a String cannot fail.
    writeln!(text, "{line}").unwrap_or_default();
}

/// Formats a field's name and type, and marks a required field.
fn field_title(field: &FieldDoc, between: &str) -> String {
    let required = if field.is_required() { " -required-" } else { "" };
    format!("{}{between}<{}>{required}", field.name(), field.type_name())
}

fn push_field_tree(text: &mut String, field: &FieldDoc, depth: usize) {
    push_line(
        text,
        format_args!("{}{}", "  ".repeat(depth), field_title(field, "\t")),
    );
    if depth < DEPTH_MAX {
        for field in field.fields() {
            push_field_tree(text, &field, depth + 1);
        }
    }
}

/// Appends indented, wrapped paragraphs and an empty line.
fn push_paragraphs(text: &mut String, about: &[String]) {
    for paragraph in about {
        let mut row = "   ".to_owned();
        for word in paragraph.split(' ') {
            if row.len() + 1 + word.len() > WIDTH {
                push_line(text, &row);
                row = "   ".to_owned();
            }
            row.push(' ');
            row.push_str(word);
        }
        push_line(text, row);
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain_to_string(path: &str, recursive: bool) -> Result<String, String> {
        let args = ExplainArgs {
            path: Some(path.to_owned()),
            recursive,
            all: false,
        };
        explain_builtin(&args).map_err(|error| error.to_string())
    }

    #[test]
    fn field_is_formatted_as_in_kubectl() {
        let shown = explain_to_string("deploy.spec.strategy", false).unwrap();
        let expected = "GROUP:      apps\nKIND:       Deployment\nVERSION:    v1\n\nFIELD: strategy <DeploymentStrategy>\n\n\
            DESCRIPTION:\n    How pods of an old template are replaced.\n\nFIELDS:\n  type\t<string>\n  enum: RollingUpdate, Recreate\n";
        assert!(shown.starts_with(expected), "{shown}");
        assert!(shown.lines().all(|line| line.len() <= WIDTH), "{shown}");
        let leaf = explain_to_string("pod.spec.restartPolicy", false).unwrap();
        assert!(
            leaf.contains("FIELD: restartPolicy <string>\nENUM:\n    Always\n    OnFailure\n    Never\n"),
            "{leaf}"
        );
    }

    #[test]
    fn recursive_lists_nested_fields_with_types() {
        let shown = explain_to_string("pods", true).unwrap();
        for line in [
            "  spec\t<PodSpec> -required-",
            "    containers\t<[]Container> -required-",
            "      image\t<string> -required-",
            "      resources\t<ResourceRequirements>",
            "        limits\t<map[string]Quantity>",
        ] {
            assert!(shown.lines().any(|shown| shown == line), "{line} in\n{shown}");
        }
    }

    #[test]
    fn unknown_kind_or_field_gets_a_suggestion() {
        let refused = explain_to_string("deployment.spec.stratgy", false).unwrap_err();
        assert_eq!(
            refused,
            "Deployment.spec.stratgy: unknown field; did you mean `strategy`?"
        );
        let refused = explain_to_string("deploymnt", false).unwrap_err();
        assert!(refused.contains("did you mean"), "{refused}");
    }
}
