//! `ctl get KIND [NAME...]`: prints objects as a table or in full.

mod columns;

use model::display::jsonpath::Template;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

use self::columns::Columns;
use crate::cluster::{Cluster, Query};
use crate::commands::apply;
use crate::error::CtlError;
use crate::manifest_files::ManifestFiles;
use crate::output::{Output, Table};
use crate::target::{self, ResourceType, Targets};
use crate::{custom_resources, rows, watch_until};

#[derive(clap::Args)]
pub(crate) struct GetArgs {
    /// Objects to show: KIND, KIND,KIND, KIND NAME... or KIND/NAME...
    #[arg(value_name = "KIND[/NAME]")]
    targets: Vec<String>,
    #[command(flatten)]
    files: ManifestFiles,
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
    #[arg(short, long, value_name = "FORMAT", value_parser = parse_format)]
    output: Option<OutputFormat>,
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
enum OutputFormat {
    Wide,
    Yaml,
    Json,
    Name,
    JsonPath(Template),
    Columns(Columns),
}

fn parse_format(text: &str) -> Result<OutputFormat, String> {
    Ok(match text {
        "wide" => OutputFormat::Wide,
        "yaml" => OutputFormat::Yaml,
        "json" => OutputFormat::Json,
        "name" => OutputFormat::Name,
        _ => match text.split_once('=') {
            Some(("jsonpath", template)) => OutputFormat::JsonPath(template.parse()?),
            Some(("custom-columns", columns)) => OutputFormat::Columns(columns.parse()?),
            _ => {
                let known = "wide, yaml, json, name, jsonpath=TEMPLATE or custom-columns=HEADING:PATH,...";
                return Err(format!("expected {known}"));
            }
        },
    })
}

/// Fetches and prints the objects. With `--watch`, it runs until it is interrupted.
pub(crate) async fn run(
    args: GetArgs,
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
            .read_with_crds(&[], async || custom_resources::fetch_crds(cluster).await)
            .await?;
        apply::assign_namespaces(&mut manifests, namespace)?;
        let keys = manifests.iter().map(|manifest| object::key(&manifest.object));
        return get_named(&args, cluster, &keys.collect::<Vec<_>>(), out).await;
    }
    custom_resources::fetch_crds_if_needed(&args.targets, cluster).await?;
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
            get_named(&args, cluster, &keys.collect::<Vec<_>>(), out).await
        }
        Targets::Kinds(kinds) => list_kinds(&args, cluster, &kinds, out).await,
    }
}

/// Prints the named objects that exist, then fails with the missing ones.
async fn get_named(
    args: &GetArgs,
    cluster: &Cluster,
    keys: &[Key],
    out: &mut Output,
) -> Result<(), CtlError> {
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
            None => missing.push(not_found(watch_until::kind_of(key)?, &key.name, &key.namespace)),
        }
    }
    // A request for several objects always prints a List, even an empty one, which scripts rely on.
    let is_list = keys.len() > 1
        && matches!(
            args.output,
            Some(OutputFormat::Yaml | OutputFormat::Json | OutputFormat::JsonPath(_))
        );
    if !objects.is_empty() || (is_list && !args.ignore_not_found) {
        print(args, &objects, keys.len() == 1, out)?;
    }
    if !missing.is_empty() {
        return Err(CtlError::Rejected(missing));
    }
    match keys {
        [key] if args.watch => {
            let query = Query {
                kind: key.kind.clone(),
                namespace: key.namespace.clone(),
                labels: String::new(),
                fields: format!("metadata.name={}", key.name),
            };
            let show = |object: Object, is_deleted: bool| print_watch_event(args, &object, is_deleted, out);
            cluster
                .watch_forever(&query, &objects, latest_revision(&objects), show)
                .await
        }
        _ => Ok(()),
    }
}

/// Lists and prints all matching objects of these kinds.
async fn list_kinds(
    args: &GetArgs,
    cluster: &Cluster,
    kinds: &[ResourceType],
    out: &mut Output,
) -> Result<(), CtlError> {
    if args.watch && kinds.len() > 1 {
        return Err(CtlError::Usage("-w watches one kind".to_owned()));
    }
    let namespace = if args.all_namespaces {
        ""
    } else {
        cluster.namespace.as_str()
    };
    let query = |kind: &ResourceType| Query {
        kind: kind.as_str().to_owned(),
        namespace: if kind.namespaced() {
            namespace.to_owned()
        } else {
            String::new()
        },
        labels: args.selector.clone(),
        fields: kind.field_selector(&args.field_selector),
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
        let show = |object: Object, is_deleted: bool| print_watch_event(args, &object, is_deleted, out);
        return cluster
            .watch_forever(&query(kind), &objects, revision, show)
            .await;
    }
    if objects.is_empty() && matches!(args.output, None | Some(OutputFormat::Wide)) {
        let place = if namespace.is_empty() || !kinds.iter().any(|kind| kind.namespaced()) {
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
    match model::crd::split_name(name) {
        (definition, own) if kind.is_custom() => format!("{definition} {own} not found{place}"),
        _ => format!("{} {name} not found{place}", kind.as_str().to_lowercase()),
    }
}

fn latest_revision(objects: &[Object]) -> u64 {
    objects
        .iter()
        .filter_map(|object| object::meta(object).resource_version.parse().ok())
        .max()
        .unwrap_or_default()
}

/// Prints objects in the selected format. `one` is true if a single object was named, as opposed to a list with one item.
fn print(args: &GetArgs, objects: &[Object], one: bool, out: &mut Output) -> Result<(), CtlError> {
    match &args.output {
        // With `--watch`, print one YAML document for each object instead of a List, to match the changes that follow.
        Some(OutputFormat::Yaml) if args.watch => objects
            .iter()
            .try_for_each(|object| out.data(&format!("---\n{}", custom_resources::to_yaml(object)))),
        Some(OutputFormat::Columns(columns)) => out.table(&columns.table(objects, !args.no_headers)),
        None | Some(OutputFormat::Wide) => {
            // One table for each kind, in the requested order.
            let mut rest = objects;
            while let Some(first) = rest.first() {
                let kind = object::kind(first);
                let of = |object: &Object| (object::kind(object), crd_name(object));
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
        Some(format @ OutputFormat::Json) => out.json(&render(format, objects, one)?),
        Some(format) => out.data(&render(format, objects, one)?),
    }
}

/// Formats machine-readable output as kubectl does: the object itself if a single one was named, or else a List.
fn render(format: &OutputFormat, objects: &[Object], one: bool) -> Result<String, CtlError> {
    let value = match objects {
        [object] if one => custom_resources::to_json(object),
        many => rows::to_list(many),
    };
    Ok(match format {
        OutputFormat::Yaml => model::write::value_yaml(&value),
        OutputFormat::Json => format!("{}\n", model::write::value_json(&value)),
        OutputFormat::JsonPath(template) => render_jsonpath(template, &value)?,
        OutputFormat::Name | OutputFormat::Wide | OutputFormat::Columns(_) => {
            let shown = objects
                .iter()
                .map(|object| target::display_key(&object::key(object)));
            shown.map(|name| format!("{name}\n")).collect()
        }
    })
}

/// Evaluates a JSONPath template. As in kubectl, no line break is added, because scripts use the exact output.
fn render_jsonpath(template: &Template, value: &serde_json::Value) -> Result<String, CtlError> {
    template
        .render(value)
        .map_err(|error| CtlError::rejected(format!("-o jsonpath: {error}")))
}

/// Returns the CRD name of a custom resource; empty for a built-in kind.
fn crd_name(object: &Object) -> String {
    match object::kind(object).is_custom() {
        true => model::crd::split_name(&object::meta(object).name).0.to_owned(),
        false => String::new(),
    }
}

fn table(args: &GetArgs, kind: Kind, objects: &[Object]) -> Table {
    let wide = matches!(args.output, Some(OutputFormat::Wide));
    let own = objects
        .first()
        .and_then(|first| custom_resources::table_row(first, wide));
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

fn cells(args: &GetArgs, object: &Object, wide: bool) -> Vec<String> {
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
fn print_watch_event(
    args: &GetArgs,
    object: &Object,
    deleted: bool,
    out: &mut Output,
) -> Result<(), CtlError> {
    match &args.output {
        Some(OutputFormat::Name) => out.line(target::display_key(&object::key(object)))?,
        Some(OutputFormat::Yaml) => out.data(&format!("---\n{}", custom_resources::to_yaml(object)))?,
        Some(OutputFormat::Json) => out.json(&format!("{}\n", custom_resources::to_json(object)))?,
        Some(OutputFormat::JsonPath(template)) => {
            out.data(&render_jsonpath(template, &custom_resources::to_json(object))?)?
        }
        Some(OutputFormat::Columns(columns)) => out.row(columns.row(object))?,
        None | Some(OutputFormat::Wide) => {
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
    fn only_a_single_named_object_is_printed_without_a_list() {
        let map = |name: &str| object::with_key(Kind::ConfigMap, "default", name);
        for (objects, one, items) in [
            (vec![], false, Some(0)),
            (vec![], true, Some(0)),
            (vec![map("a")], false, Some(1)),
            (vec![map("a")], true, None),
            (vec![map("a"), map("b")], false, Some(2)),
        ] {
            for format in [OutputFormat::Yaml, OutputFormat::Json] {
                let text = render(&format, &objects, one).unwrap();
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
            let names = parse_format("jsonpath={.items[*].metadata.name}").unwrap();
            if items.is_some() {
                let names = render(&names, &objects, one).unwrap();
                assert_eq!(names.split_whitespace().count(), objects.len());
            }
        }
    }
}
