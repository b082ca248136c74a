//! `ctl label KIND/NAME KEY=VALUE KEY-` and `ctl annotate`: sets and removes the given keys, and leaves all others unchanged.

use std::collections::BTreeMap;

use model::object;
use proto::v1::{Object, ObjectMeta};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::selection::SelectionArgs;
use crate::target;
use crate::update;

/// Arguments of `ctl label` and `ctl annotate`.
#[derive(clap::Args)]
pub(crate) struct MetadataArgs {
    /// Objects as KIND NAME... or KIND/NAME..., followed by KEY=VALUE to set a key or KEY- to remove it
    #[arg(required = true, value_name = "KIND/NAME KEY=VALUE|KEY-")]
    words: Vec<String>,
    /// Allow replacing the value of an existing key
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    selected: SelectionArgs,
    /// Print all keys and values of the objects
    #[arg(long)]
    list: bool,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// The metadata map that a command changes.
#[derive(Clone, Copy)]
enum MetadataMap {
    Labels,
    Annotations,
}

impl MetadataMap {
    fn select(self, meta: &mut ObjectMeta) -> &mut BTreeMap<String, String> {
        match self {
            Self::Labels => &mut meta.labels,
            Self::Annotations => &mut meta.annotations,
        }
    }

    fn verb_forms(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Labels => ("label", "labeled", "unlabeled"),
            Self::Annotations => ("annotate", "annotated", "annotated"),
        }
    }
}

/// Sets and removes labels.
pub(crate) async fn label(args: MetadataArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    run(args, MetadataMap::Labels, cluster, out).await
}

/// Sets and removes annotations.
pub(crate) async fn annotate(
    args: MetadataArgs,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    run(args, MetadataMap::Annotations, cluster, out).await
}

/// The change to one key.
#[derive(Debug, PartialEq)]
enum KeyChange {
    Set(String, String),
    Remove(String),
}

async fn run(
    args: MetadataArgs,
    map: MetadataMap,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let (resources, steps) = parse_arguments(&args.words)?;
    if steps.is_empty() && !args.list {
        return Err(CtlError::Usage(
            "specify at least one change: KEY=VALUE or KEY-".to_owned(),
        ));
    }
    let (verb, set, removed) = map.verb_forms();
    let dry_run = args.dry_run == "server";
    let suffix = if dry_run { " (server dry run)" } else { "" };
    let word = match steps.iter().any(|step| matches!(step, KeyChange::Set(..))) {
        true => set,
        false => removed,
    };
    for key in args.selected.resolve_keys(&resources, cluster).await? {
        let shown = target::display_key(&key);
        if !steps.is_empty() {
            let overwrite = args.overwrite;
            let modify =
                |object: &mut Object| apply_changes(map.select(object::meta_mut(object)), &steps, overwrite);
            match update::update_object(cluster, &key, verb, dry_run, modify).await? {
                true => out.line(format_args!("{shown} {word}{suffix}"))?,
                false => out.line(format_args!("{shown} not {set}"))?,
            }
        }
        if args.list {
            let mut object = cluster.get(key).await?;
            let what = match map {
                MetadataMap::Labels => "labels",
                MetadataMap::Annotations => "annotations",
            };
            out.line(format_args!("Listing {what} for {shown}:"))?;
            for (name, value) in map.select(object::meta_mut(&mut object)) {
                out.line(format_args!("  {name}={value}"))?;
            }
        }
    }
    Ok(())
}

fn apply_changes(
    map: &mut BTreeMap<String, String>,
    steps: &[KeyChange],
    overwrite: bool,
) -> Result<(), CtlError> {
    for step in steps {
        match step {
            KeyChange::Set(key, value) => {
                if let Some(current) = map.get(key).filter(|current| *current != value && !overwrite) {
                    return Err(CtlError::rejected(format!(
                        "`{key}` already has a value ({current}), and --overwrite is not given"
                    )));
                }
                map.insert(key.clone(), value.clone());
            }
            KeyChange::Remove(key) => {
                map.remove(key);
            }
        }
    }
    Ok(())
}

/// Splits the arguments into object references and changes, at the first KEY=VALUE or KEY-.
fn parse_arguments(words: &[String]) -> Result<(Vec<String>, Vec<KeyChange>), CtlError> {
    let is_step = |word: &String| word.contains('=') || word.ends_with('-');
    let first = words.iter().position(is_step).unwrap_or(words.len());
    let (resources, steps) = words.split_at(first);
    let mut parsed = Vec::with_capacity(steps.len());
    for word in steps {
        let step = match (word.split_once('='), word.strip_suffix('-')) {
            (Some((key, value)), _) if !key.is_empty() => KeyChange::Set(key.to_owned(), value.to_owned()),
            (None, Some(key)) if !key.is_empty() => KeyChange::Remove(key.to_owned()),
            _ => return Err(CtlError::Usage(format!("`{word}` is not KEY=VALUE or KEY-"))),
        };
        let key = |step: &KeyChange| match step {
            KeyChange::Set(key, _) | KeyChange::Remove(key) => key.clone(),
        };
        if parsed.iter().any(|other| key(other) == key(&step)) {
            let message = format!("`{}` is named twice", key(&step));
            return Err(CtlError::Usage(message));
        }
        parsed.push(step);
    }
    Ok((resources.to_vec(), parsed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_line(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn arguments_split_into_objects_and_changes() {
        let (resources, steps) = parse_arguments(&split_line("pods a b app=web empty= old-")).unwrap();
        assert_eq!(resources, ["pods", "a", "b"]);
        let set = |key: &str, value: &str| KeyChange::Set(key.to_owned(), value.to_owned());
        assert_eq!(
            steps,
            [
                set("app", "web"),
                set("empty", ""),
                KeyChange::Remove("old".to_owned())
            ]
        );
        for wrong in ["pod/a =x", "pod/a app=b c", "pod/a a=b a-", "pod/a -"] {
            assert!(parse_arguments(&split_line(wrong)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn existing_value_is_replaced_only_with_overwrite() {
        let mut map = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let set = [KeyChange::Set("app".to_owned(), "db".to_owned())];
        let refused = apply_changes(&mut map, &set, false).unwrap_err();
        assert!(refused.to_string().contains("already has a value (web)"));
        apply_changes(&mut map, &set, true).unwrap();
        assert_eq!(map.get("app").map(String::as_str), Some("db"));
        apply_changes(&mut map, &[KeyChange::Remove("app".to_owned())], false).unwrap();
        assert!(map.is_empty());
    }
}
