//! `ctl history KIND/NAME`: lists the author, time and content of each change. `ctl undo`: restores an earlier revision.

use proto::state::v1::Key;
use rpc::v1::{HistoryEntry, HistoryRequest, UndoRequest};

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::{age, target};

#[derive(clap::Args)]
pub(crate) struct HistoryArgs {
    /// Object, such as deployment/web; it may have been deleted
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// Print the object as it was at this revision
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Output format for --revision (yaml if omitted)
    #[arg(short, long, value_name = "FORMAT", value_parser = ["yaml", "json"], requires = "revision")]
    output: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct UndoArgs {
    /// Object whose last change to revert, such as deployment/web, or the revision of the change to revert
    #[arg(required = true, value_name = "KIND/NAME|REVISION", num_args = 1..=2)]
    target: Vec<String>,
    /// Restore the object as it was at this revision
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    to_revision: Option<u64>,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// Runs `ctl history`.
pub(crate) async fn run(args: HistoryArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let request = HistoryRequest {
        key: Some(key.clone()),
        revision: args.revision.unwrap_or(0),
    };
    let response = cluster
        .call(request, async |mut api, request| api.history(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    if let Some(revision) = args.revision {
        let entry = response.entries.into_iter().next();
        let Some(object) = entry.and_then(|entry| entry.object) else {
            let message = format!("{} was deleted at revision {revision}", target::display_key(&key));
            return Err(CtlError::rejected(message));
        };
        return match args.output.as_deref() {
            Some("json") => out.json(&(crate::rows::json_text(&object)? + "\n")),
            _ => out.data(&model::write::yaml(&object)),
        };
    }
    if response.entries.is_empty() {
        out.note(format_args!(
            "no changes to {} are recorded",
            target::display_key(&key)
        ));
        return Ok(());
    }
    let mut table = Table::new(["REVISION", "WHEN", "WHO", "VERB", "CHANGED"]);
    for entry in &response.entries {
        table.row(row(entry));
    }
    out.table(&table)
}

fn row(entry: &HistoryEntry) -> Vec<String> {
    let changed = match entry.what.as_str() {
        "changed" => {
            let more = match entry.more_paths {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!("{}{more}", entry.paths.join(", "))
        }
        "known" => "(what was there before)".to_owned(),
        what => format!("({what})"),
    };
    vec![
        entry.revision.to_string(),
        entry.time.as_ref().map(age::format_timestamp).unwrap_or_default(),
        entry.actor.clone(),
        entry.verb.clone(),
        changed,
    ]
}

/// Runs `ctl undo` and prints the restored revision.
pub(crate) async fn undo(args: UndoArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (key, revision) = parse_undo_target(&args, &cluster.namespace)?;
    let dry_run = args.dry_run == "server";
    let request = UndoRequest {
        key,
        revision,
        to_revision: args.to_revision.unwrap_or(0),
        dry_run,
        request_id: apply::new_request_id().map_err(|status| cluster.convert_status(status))?,
    };
    let response = cluster
        .call(request, async |mut api, request| api.undo(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let object = response.object.unwrap_or_default();
    let Some(kind) = model::object::try_kind(&object) else {
        return Err(CtlError::rejected(
            "the cluster's response does not contain the restored object",
        ));
    };
    let shown = format!("{}/{}", kind.singular(), model::object::meta(&object).name);
    if kind == model::Kind::PersistentVolumeClaim && response.outcome == "created" {
        let meta = model::object::meta(&object);
        let claim = model::suggestion::target(&meta.name, &meta.namespace);
        out.note(format_args!(
            "warning: an undo does not restore the claim's data, so its pods may start with an empty volume. \
             Run `ctl volume restore {claim}` for a backup; `ctl get pv` shows a retained volume as Released"
        ));
    }
    let suffix = if dry_run { " (server dry run)" } else { "" };
    let of = match response.revision {
        0 => String::new(),
        revision => format!(" to revision {revision}"),
    };
    match response.outcome.as_str() {
        "unchanged" => out.line(format_args!("{shown} unchanged: it is as it was then")),
        "created" => out.line(format_args!("{shown} created again, back{of}{suffix}")),
        _ => out.line(format_args!("{shown} back{of}{suffix}")),
    }
}

/// Parses the target into an object key or a revision. A single number is a revision.
fn parse_undo_target(args: &UndoArgs, namespace: &str) -> Result<(Option<Key>, u64), CtlError> {
    if let [word] = args.target.as_slice()
        && let Ok(revision) = word.parse::<u64>()
    {
        if args.to_revision.is_some() || revision == 0 {
            let message = "either REVISION, or KIND/NAME with --to-revision";
            return Err(CtlError::Usage(message.to_owned()));
        }
        return Ok((None, revision));
    }
    Ok((Some(target::parse_single(&args.target, namespace)?), 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_number_is_a_revision() {
        let undo = |words: &str, to_revision| {
            let args = UndoArgs {
                target: words.split(' ').map(str::to_owned).collect(),
                to_revision,
                dry_run: "none".to_owned(),
            };
            parse_undo_target(&args, "default")
        };
        assert_eq!(undo("17", None).unwrap(), (None, 17));
        let (key, revision) = undo("deployment web", Some(3)).unwrap();
        assert_eq!((key.unwrap().name.as_str(), revision), ("web", 0));
        assert!(
            undo("17", Some(3)).is_err() && undo("0", None).is_err() && undo("deployments", None).is_err()
        );
    }

    #[test]
    fn row_lists_the_changed_paths() {
        let entry = HistoryEntry {
            revision: 7,
            actor: "ada".to_owned(),
            verb: "scale".to_owned(),
            what: "changed".to_owned(),
            paths: vec!["spec.replicas".to_owned()],
            more_paths: 2,
            ..HistoryEntry::default()
        };
        assert_eq!(row(&entry), ["7", "", "ada", "scale", "spec.replicas and 2 more"]);
    }
}
