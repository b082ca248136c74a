//! `ctl events`: lists events, the oldest first.

use model::Kind;
use proto::v1::object::Object as Any;
use proto::v1::{Event, Object};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::rows;
use crate::target::{self, Targets};

#[derive(clap::Args)]
pub(crate) struct EventsArgs {
    /// Show only the events of this object, such as pod/web-1
    #[arg(value_name = "KIND/NAME", num_args = 0..=2)]
    target: Vec<String>,
    /// List the events of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only events of this type
    #[arg(long, value_name = "TYPE", value_parser = ["Normal", "Warning"])]
    types: Option<String>,
    /// After listing, watch for new events
    #[arg(short, long)]
    watch: bool,
}

/// Lists the events, then watches if `--watch` is set.
pub(crate) async fn run(args: EventsArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let mut fields = Vec::new();
    let mut namespace = if args.all_namespaces {
        String::new()
    } else {
        cluster.namespace.clone()
    };
    if !args.target.is_empty() {
        let Targets::Named(named) = target::parse(&args.target)? else {
            return Err(CtlError::Usage("name one object, as KIND/NAME".to_owned()));
        };
        for (kind, name) in named {
            fields.push(format!("involvedObject.kind={}", kind.as_str()));
            fields.push(format!("involvedObject.name={name}"));
            if !kind.namespaced() {
                namespace.clear();
            }
        }
    }
    let query = Query {
        kind: Kind::Event.as_str().to_owned(),
        namespace,
        labels: String::new(),
        fields: fields.join(","),
    };
    let list = cluster.list(&query).await?;
    let wanted = |event: &Event| args.types.as_ref().is_none_or(|wanted| *wanted == event.r#type);
    let listed = list.items.iter().cloned();
    let mut events: Vec<Event> = listed.filter_map(into_event).filter(wanted).collect();
    sort_by_last_seen(&mut events);
    let mut table = Table::new(rows::heading(Kind::Event, false));
    for event in events {
        table.row(cells(event));
    }
    out.table(&table)?;
    if !args.watch {
        return Ok(());
    }
    let show = |object: Object, is_deleted: bool| match into_event(object).filter(wanted) {
        Some(event) if !is_deleted => out.row(cells(event)),
        _ => Ok(()),
    };
    cluster
        .watch_forever(&query, &list.items, list.revision, show)
        .await
}

fn cells(event: Event) -> Vec<String> {
    rows::cells(
        &Object {
            object: Some(Any::Event(Box::new(event))),
        },
        false,
    )
}

/// Downcasts an object to an Event.
pub(crate) fn into_event(object: Object) -> Option<Event> {
    match object.object {
        Some(Any::Event(event)) => Some(*event),
        _ => None,
    }
}

/// Sorts events by their last occurrence, the oldest first. Events in the newer format first get their legacy times and count.
pub(crate) fn sort_by_last_seen(events: &mut [Event]) {
    events
        .iter_mut()
        .for_each(model::kinds::event::fill_legacy_fields);
    let seen = |event: &Event| {
        event
            .last_timestamp
            .or(event.first_timestamp)
            .map(|time| (time.seconds, time.nanos))
    };
    events.sort_by_key(seen);
}
