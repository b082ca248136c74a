//! `ctl get KIND [NAME...]`: prints objects as a table or in full.

mod columns;

use model::jsonpath::Template;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

use self::columns::Columns;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::files::Files;
use crate::output::{Output, Table};
use crate::target::{self, Of, Targets};
use crate::verb::apply;
use crate::{custom, rows, waiting};

#[derive(clap::Args)]
pub(crate) struct Get {
    /// Objects to show: KIND, KIND,KIND, KIND NAME... or KIND/NAME...
    #[arg(value_name = "KIND[/NAME]")]
    targets: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// List the objects of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Filter by label, such as app=web,tier!=db
    #[arg(
        short = 'l',
        long,
        value_name = "SELECTOR",
        default_value = "",
        hide_default_value = true
    )]
    selector: String,
    /// Filter by field, such as spec.nodeName=node-1
    #[arg(long, value_name = "SELECTOR", default_value = "", hide_default_value = true)]
    field_selector: String,
    /// Output format: wide, yaml, json, name, jsonpath=TEMPLATE or custom-columns=HEADING:PATH,...
    #[arg(short, long, value_name = "FORMAT", value_parser = format)]
    output: Option<Format>,
    /// Succeed if a named object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// After listing, watch for changes
    #[arg(short, long)]
    watch: bool,
    /// Omit the column headings
    #[arg(long)]
    no_headers: bool,
    /// Add a column with the labels
    #[arg(long)]
    show_labels: bool,
}

#[derive(Clone, Debug)]
enum Format {
    Wide,
    Yaml,
    Json,
    Name,
    Path(Template),
    Columns(Columns),
}

fn format(text: &str) -> Result<Format, String> {
    Ok(match text {
        "wide" => Format::Wide,
        "yaml" => Format::Yaml,
        "json" => Format::Json,
        "name" => Format::Name,
        _ => match text.split_once('=') {
            Some(("jsonpath", template)) => Format::Path(template.parse()?),
            Some(("custom-columns", columns)) => Format::Columns(columns.parse()?),
            _ => {
                let known = "wide, yaml, json, name, jsonpath=TEMPLATE or custom-columns=HEADING:PATH,...";
                return Err(format!("expected {known}"));
            }
        },
    })
}

/// Fetches and prints the objects. With `--watch`, it runs until it is interrupted.
pub(crate) async fn run(
    args: Get,
    cluster: &Cluster,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    if !args.files.filename.is_empty() {
        if !args.targets.is_empty() {
            return Err(CtlError::Usage("either -f FILE or names, not both".to_owned()));
        }
        let mut manifests = args
            .files
            .read_with(&[], async || custom::ask(cluster).await)
            .await?;
        apply::place(&mut manifests, namespace)?;
        let keys = manifests.iter().map(|manifest| object::key(&manifest.object));
        return named(&args, cluster, &keys.collect::<Vec<_>>(), out).await;
    }
    custom::learn(&args.targets, cluster).await?;
    match target::parse(&args.targets)? {
        Targets::Named(wanted) => {
            if args.all_namespaces && wanted.iter().any(|(kind, _)| kind.namespaced()) {
                let message =
                    "an object cannot be fetched by name across all namespaces: use -n instead of -A";
                return Err(CtlError::Usage(message.to_owned()));
            }
            let keys = wanted
                .into_iter()
                .map(|(kind, name)| target::key(kind, &cluster.namespace, name));
            named(&args, cluster, &keys.collect::<Vec<_>>(), out).await
        }
        Targets::Kinds(kinds) => all(&args, cluster, &kinds, out).await,
    }
}

/// Prints the named objects that exist, then fails with the missing ones.
async fn named(args: &Get, cluster: &Cluster, keys: &[Key], out: &mut Output) -> Result<(), CtlError> {
    if args.watch && keys.len() > 1 {
        return Err(CtlError::Usage("-w watches one kind or one object".to_owned()));
    }
    if !args.selector.is_empty() || !args.field_selector.is_empty() {
        let message = "name objects, or give a kind with a selector, not both";
        return Err(CtlError::Usage(message.to_owned()));
    }
    let mut objects = Vec::new();
    let mut missing = Vec::new();
    for key in keys {
        match cluster.find(key.clone()).await? {
            Some(object) => objects.push(object),
            None if args.ignore_not_found => {}
            None => missing.push(not_found(waiting::kind_of(key)?, &key.name, &key.namespace)),
        }
    }
    // A request for several objects always prints a List, even an empty one, which scripts rely on.
    let is_list =
        keys.len() > 1 && matches!(args.output, Some(Format::Yaml | Format::Json | Format::Path(_)));
    if !objects.is_empty() || (is_list && !args.ignore_not_found) {
        print(args, &objects, keys.len() == 1, out)?;
    }
    if !missing.is_empty() {
        return Err(CtlError::Refused(missing));
    }
    match keys {
        [key] if args.watch => {
            let query = Query {
                kind: key.kind.clone(),
                namespace: key.namespace.clone(),
                labels: String::new(),
                fields: format!("metadata.name={}", key.name),
            };
            let show = |object: Object, gone: bool| show_change(args, &object, gone, out);
            cluster
                .follow(&query, &objects, revision_of(&objects), show)
                .await
        }
        _ => Ok(()),
    }
}

/// Lists and prints all matching objects of these kinds.
async fn all(args: &Get, cluster: &Cluster, kinds: &[Of], out: &mut Output) -> Result<(), CtlError> {
    if args.watch && kinds.len() > 1 {
        return Err(CtlError::Usage("-w watches one kind".to_owned()));
    }
    let namespace = if args.all_namespaces {
        ""
    } else {
        cluster.namespace.as_str()
    };
    let query = |kind: &Of| Query {
        kind: kind.as_str().to_owned(),
        namespace: if kind.namespaced() {
            namespace.to_owned()
        } else {
            String::new()
        },
        labels: args.selector.clone(),
        fields: kind.fields(&args.field_selector),
    };
    let mut objects = Vec::new();
    let mut revision = 0;
    for kind in kinds {
        let list = cluster.list(&query(kind)).await?;
        revision = list.revision;
        objects.extend(list.items);
    }
    print(args, &objects, false, out)?;
    if let (true, Some(kind)) = (args.watch, kinds.first()) {
        let show = |object: Object, gone: bool| show_change(args, &object, gone, out);
        return cluster.follow(&query(kind), &objects, revision, show).await;
    }
    if objects.is_empty() && matches!(args.output, None | Some(Format::Wide)) {
        let place = if namespace.is_empty() {
            String::new()
        } else {
            format!(" in namespace {namespace}")
        };
        let kinds: Vec<&str> = kinds.iter().map(|kind| kind.plural()).collect();
        out.note(format_args!("no {} found{place}", kinds.join(", ")));
    }
    Ok(())
}

/// Formats the error message for a missing object.
pub(crate) fn not_found(kind: Kind, name: &str, namespace: &str) -> String {
    let place = if kind.namespaced() {
        format!(" in namespace {namespace}")
    } else {
        String::new()
    };
    match model::custom::split(name) {
        (definition, own) if kind.is_custom() => format!("{definition} {own} not found{place}"),
        _ => format!("{} {name} not found{place}", kind.as_str().to_lowercase()),
    }
}

fn revision_of(objects: &[Object]) -> u64 {
    objects
        .iter()
        .filter_map(|object| object::meta(object).resource_version.parse().ok())
        .max()
        .unwrap_or_default()
}

/// Prints objects in the selected format. `one` is true if a single object was named, as opposed to a list with one item.
fn print(args: &Get, objects: &[Object], one: bool, out: &mut Output) -> Result<(), CtlError> {
    match &args.output {
        // One document for each object, like the changes that follow.
        Some(Format::Yaml) if args.watch => objects
            .iter()
            .try_for_each(|object| out.data(&format!("---\n{}", custom::yaml(object)))),
        Some(Format::Columns(columns)) => out.table(&columns.table(objects, !args.no_headers)),
        None | Some(Format::Wide) => {
            // One table for each kind, in the requested order.
            let mut rest = objects;
            while let Some(first) = rest.first() {
                let kind = object::kind(first);
                let of = |object: &Object| (object::kind(object), definition(object));
                let count = rest.iter().take_while(|object| of(object) == of(first)).count();
                let (these, others) = rest.split_at(count);
                if rest.len() < objects.len() {
                    out.line("")?;
                }
                out.table(&table(args, kind, these))?;
                rest = others;
            }
            Ok(())
        }
        Some(format @ Format::Json) => out.json(&text(format, objects, one)?),
        Some(format) => out.data(&text(format, objects, one)?),
    }
}

/// Formats machine-readable output as kubectl does: the object itself if a single one was named, or else a List.
fn text(format: &Format, objects: &[Object], one: bool) -> Result<String, CtlError> {
    let value = match objects {
        [object] if one => custom::json(object),
        many => rows::list(many),
    };
    Ok(match format {
        Format::Yaml => model::write::value_yaml(&value),
        Format::Json => format!("{}\n", model::write::value_json(&value)),
        Format::Path(template) => fill(template, &value)?,
        Format::Name | Format::Wide | Format::Columns(_) => {
            let shown = objects.iter().map(|object| target::shown(&object::key(object)));
            shown.map(|name| format!("{name}\n")).collect()
        }
    })
}

/// Evaluates a JSONPath template. As in kubectl, no line break is added, because scripts use the exact output.
fn fill(template: &Template, value: &serde_json::Value) -> Result<String, CtlError> {
    template
        .fill(value)
        .map_err(|error| CtlError::refused(format!("-o jsonpath: {error}")))
}

/// Returns the CRD name of a custom resource; empty for a built-in kind.
fn definition(object: &Object) -> String {
    match object::kind(object).is_custom() {
        true => model::custom::split(&object::meta(object).name).0.to_owned(),
        false => String::new(),
    }
}

fn table(args: &Get, kind: Kind, objects: &[Object]) -> Table {
    let wide = matches!(args.output, Some(Format::Wide));
    let own = objects.first().and_then(|first| custom::row(first, wide));
    let mut heading: Vec<String> = match own {
        Some(row) => row.into_iter().map(|(heading, _)| heading).collect(),
        None => rows::heading(kind, wide).into_iter().map(str::to_owned).collect(),
    };
    if args.all_namespaces && kind.namespaced() {
        heading.insert(0, "NAMESPACE".to_owned());
    }
    if args.show_labels {
        heading.push("LABELS".to_owned());
    }
    let mut table = if args.no_headers {
        Table::new(heading.iter().map(|_| ""))
    } else {
        Table::new(heading.iter().map(String::as_str))
    };
    for object in objects {
        table.row(cells(args, object, wide));
    }
    table
}

fn cells(args: &Get, object: &Object, wide: bool) -> Vec<String> {
    let mut cells = rows::cells(object, wide);
    let meta = object::meta(object);
    if args.all_namespaces && object::kind(object).namespaced() {
        cells.insert(0, meta.namespace.clone());
    }
    if args.show_labels {
        let labels: Vec<String> = meta
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        cells.push(labels.join(","));
    }
    cells
}

/// Prints one watch event.
fn show_change(args: &Get, object: &Object, deleted: bool, out: &mut Output) -> Result<(), CtlError> {
    match &args.output {
        Some(Format::Name) => out.line(target::shown(&object::key(object)))?,
        Some(Format::Yaml) => out.data(&format!("---\n{}", custom::yaml(object)))?,
        Some(Format::Json) => out.json(&format!("{}\n", custom::json(object)))?,
        Some(Format::Path(template)) => out.data(&fill(template, &custom::json(object))?)?,
        Some(Format::Columns(columns)) => out.row(columns.row(object))?,
        None | Some(Format::Wide) => {
            let mut cells = cells(args, object, args.output.is_some());
            if deleted {
                cells.push("(deleted)".to_owned());
            }
            out.row(cells)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_a_list_however_many_there_are_and_a_name_an_object() {
        let map = |name: &str| object::named(Kind::ConfigMap, "default", name);
        for (objects, one, items) in [
            (vec![], false, Some(0)),
            (vec![], true, Some(0)),
            (vec![map("a")], false, Some(1)),
            (vec![map("a")], true, None),
            (vec![map("a"), map("b")], false, Some(2)),
        ] {
            for format in [Format::Yaml, Format::Json] {
                let text = text(&format, &objects, one).unwrap();
                let value: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
                let listed = value["items"].as_array().map(Vec::len);
                assert_eq!(listed, items, "{text}");
                let kind = if items.is_some() { "List" } else { "ConfigMap" };
                assert_eq!(value["kind"], kind, "{text}");
                // `ctl apply -f -` accepts the output.
                let read = model::read::manifests("-", text.as_bytes()).unwrap();
                let read: Vec<Object> = read.into_iter().map(|manifest| manifest.object).collect();
                assert_eq!(read, objects, "{text}");
            }
            let names = format("jsonpath={.items[*].metadata.name}").unwrap();
            if items.is_some() {
                let names = text(&names, &objects, one).unwrap();
                assert_eq!(names.split_whitespace().count(), objects.len());
            }
        }
    }
}
