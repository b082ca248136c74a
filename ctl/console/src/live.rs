//! Live tables and object lists.
//!
//! All streams with the same query share one watch and its objects (`cache`). A stream sends the latest state at a limited rate, so the
//! browser's work does not depend on the rate of changes. A table sends only a window of rows, so it does not depend on their number either.

mod cache;
mod entry;
mod projection;
mod table;

use std::rc::Rc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

pub(crate) use self::cache::Caches;
use self::cache::{Entries, Phase};
use self::entry::Entry;
use self::table::{ROWS_MAX, View};
use crate::error::ApiError;
use crate::socket::Output;

/// The minimum time between two updates of a stream.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a table waits for the complete list, or for a full window, before it shows the first rows. A short list then appears without
/// flicker.
const FIRST_ROWS_DELAY: Duration = Duration::from_millis(100);
/// A table is rendered at least this often, because its cells contain ages.
const AGE_INTERVAL: Duration = Duration::from_secs(1);
/// A list of changes is split into messages whose objects have about this size in the cache.
const DELTA_BYTES_MAX: usize = 4 << 20;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Subscription {
    resource: String,
    namespace: String,
    labels: String,
    fields: String,
    select: Vec<String>,
    #[serde(flatten)]
    view: View,
}

pub(crate) async fn watch_table(
    caches: &Caches,
    request: Subscription,
    output: &Output,
) -> Result<(), ApiError> {
    request.view.validate()?;
    let (resource, mut cache) = caches.subscribe(&request).await?;
    let has_rows = timeout(
        FIRST_ROWS_DELAY,
        cache.wait_until(|state| state.phase != Phase::Listing || state.entries.len() >= ROWS_MAX),
    )
    .await;
    match has_rows {
        Ok(result) => result?,
        Err(_) => {
            cache
                .wait_until(|state| state.phase != Phase::Listing || !state.entries.is_empty())
                .await?
        }
    }
    let mut window = cache.read(|state| request.view.window(&resource, state))?;
    let mut sent = Value::Null;
    loop {
        let table = window.render(&resource, &request.select);
        if table != sent {
            output.send(table.clone()).await;
            sent = table;
        }
        sleep(UPDATE_INTERVAL).await;
        if let Ok(changed) = timeout(AGE_INTERVAL - UPDATE_INTERVAL, cache.changed()).await {
            changed?;
            window = cache.read(|state| request.view.window(&resource, state))?;
        }
    }
}

/// Sends all objects, and then their changes.
pub(crate) async fn watch_objects(
    caches: &Caches,
    request: Subscription,
    output: &Output,
) -> Result<(), ApiError> {
    let (resource, mut cache) = caches.subscribe(&request).await?;
    cache.wait_until(|state| state.phase != Phase::Listing).await?;
    let mut sent = Entries::new();
    let mut is_first = true;
    loop {
        let current = cache.read(|state| state.entries.clone())?;
        let mut removed: Vec<_> = sent
            .keys()
            .filter(|key| !current.contains_key(*key))
            .map(|key| json!(**key))
            .collect();
        let changed = changed_entries(&sent, &current, !request.select.is_empty());
        let mut rest = changed.as_slice();
        while is_first || !removed.is_empty() || !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(batch_length(rest));
            let items: Value = batch
                .iter()
                .map(|entry| entry.to_item(&resource, &request.select))
                .collect();
            let removed = std::mem::take(&mut removed);
            output.send(json!({ "reset": is_first, "changed": items, "removed": removed, "more": !rest.is_empty() })).await;
            is_first = false;
        }
        sent = current;
        sleep(UPDATE_INTERVAL).await;
        cache.changed().await?;
    }
}

/// Without a projection, only a different summary is a change.
fn changed_entries(sent: &Entries, current: &Entries, has_projection: bool) -> Vec<Rc<Entry>> {
    let is_same = |old: &Rc<Entry>, new: &Rc<Entry>| {
        Rc::ptr_eq(old, new) || (!has_projection && old.summary == new.summary)
    };
    let changed = current
        .iter()
        .filter(|(key, new)| !sent.get(*key).is_some_and(|old| is_same(old, new)));
    changed.map(|(_, entry)| entry.clone()).collect()
}

fn batch_length(entries: &[Rc<Entry>]) -> usize {
    let mut bytes = 0;
    let is_full = |entry: &Rc<Entry>| {
        bytes += entry.bytes;
        bytes >= DELTA_BYTES_MAX
    };
    entries
        .iter()
        .position(is_full)
        .map_or(entries.len(), |last| last + 1)
}
