//! Filters and sorts the entries of a cache, and renders a window of them.

use std::cmp::Ordering;
use std::rc::Rc;

use client::custom::Cell;
use model::object;
use serde::Deserialize;
use serde_json::{Value, json};

use super::cache::{Phase, State};
use super::entry::{self, Entry, Health};
use crate::error::{ApiError, ErrorCode};
use crate::resource::Resource;

/// Rows in one window, which is several screens.
pub(super) const ROWS_MAX: usize = 500;
const ROWS_DEFAULT: usize = 100;
/// The length limit of a search. Each of its words is searched in every row.
const SEARCH_BYTES_MAX: usize = 1024;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct View {
    search: String,
    health: Vec<Health>,
    sort: String,
    descending: bool,
    offset: usize,
    limit: Option<usize>,
}

/// The visible rows, and the totals of the whole table.
pub(super) struct Window {
    rows: Vec<Rc<Entry>>,
    totals: Value,
}

impl View {
    pub(super) fn validate(&self) -> Result<(), ApiError> {
        if self.limit > Some(ROWS_MAX) || self.search.len() > SEARCH_BYTES_MAX {
            let message = format!(
                "a table has at most {ROWS_MAX} rows, and its search at most {SEARCH_BYTES_MAX} bytes"
            );
            return Err(ApiError::new(ErrorCode::Limit, message));
        }
        Ok(())
    }

    pub(super) fn window(&self, resource: &Resource, state: &State) -> Window {
        let search = self.search.to_lowercase();
        let is_match = |entry: &&Rc<Entry>| {
            (self.health.is_empty() || self.health.contains(&entry.summary.health))
                && search
                    .split_whitespace()
                    .all(|word| entry.search_text().contains(word))
        };
        let mut rows: Vec<&Rc<Entry>> = state.entries.values().filter(is_match).collect();
        let columns = columns(resource);
        // The sort is stable, so equal rows stay in the order of their namespace and name.
        match (
            self.sort.as_str(),
            columns.iter().position(|cell| cell.column == self.sort),
        ) {
            ("HEALTH", _) => rows.sort_by_key(|entry| entry.summary.health),
            ("AGE" | "LAST SEEN", _) => rows.sort_by_key(|entry| -entry.summary.time),
            (_, Some(index)) => {
                rows.sort_by(|a, b| compare_naturally(cell_text(a, index), cell_text(b, index)))
            }
            (_, None) => {}
        }
        if self.descending {
            rows.reverse();
        }
        let limit = self.limit.unwrap_or(ROWS_DEFAULT).max(1);
        // After deletions, an offset beyond the end shows the last page.
        let offset = if self.offset < rows.len() {
            self.offset
        } else {
            rows.len().saturating_sub(1) / limit * limit
        };
        let count = |health| {
            state
                .entries
                .values()
                .filter(|entry| entry.summary.health == health)
                .count()
        };
        let totals = json!({
            "columns": columns.iter().map(|cell| json!({ "name": cell.column, "wide": cell.is_wide })).collect::<Value>(),
            "offset": offset,
            "matched": rows.len(),
            "total": state.entries.len(),
            "counts": {
                "error": count(Health::Error),
                "waiting": count(Health::Waiting),
                "terminating": count(Health::Terminating),
                "ok": count(Health::Ok),
                "done": count(Health::Done),
            },
            "complete": state.phase == Phase::Watching,
        });
        let rows = rows.into_iter().skip(offset).take(limit).cloned().collect();
        Window { rows, totals }
    }
}

impl Window {
    /// Renders the rows with their current ages.
    pub(super) fn render(&self, resource: &Resource, select: &[String]) -> Value {
        let row = |entry: &Rc<Entry>| {
            let mut row = entry.to_item(resource, select);
            row["cells"] = entry::table_row(resource, &entry.object)
                .into_iter()
                .map(|cell| cell.text)
                .collect();
            row
        };
        let mut table = self.totals.clone();
        table["rows"] = self.rows.iter().map(row).collect();
        table
    }
}

/// The row of an empty object has the headings.
fn columns(resource: &Resource) -> Vec<Cell> {
    entry::table_row(resource, &object::with_key(resource.kind, "", ""))
}

fn cell_text(entry: &Entry, index: usize) -> &str {
    entry.cells.get(index).map_or("", String::as_str)
}

/// Compares runs of digits as numbers, so `web-2` precedes `web-10`.
fn compare_naturally(a: &str, b: &str) -> Ordering {
    fn runs(text: &str) -> impl Iterator<Item = (usize, &[u8])> {
        let runs = text
            .as_bytes()
            .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        runs.map(|run| {
            (
                if run[0].is_ascii_digit() {
                    run.len()
                } else {
                    usize::MAX
                },
                run,
            )
        })
    }
    runs(a).cmp(runs(b))
}

#[cfg(test)]
mod tests {
    use model::Kind;

    use super::super::cache::tests::listed;
    use super::*;

    fn names(view: Value) -> Vec<String> {
        let state = listed(["web-10", "web-2", "db-1"].map(|name| {
            let mut map = object::with_key(Kind::ConfigMap, "shop", name);
            object::meta_mut(&mut map)
                .labels
                .insert("App".to_owned(), name[..2].to_owned());
            map
        }));
        let (view, resource): (View, _) = (serde_json::from_value(view).unwrap(), Kind::ConfigMap.into());
        let table = view.window(&resource, &state).render(&resource, &[]);
        let rows = table["rows"].as_array().unwrap().iter();
        rows.map(|row| row["cells"][0].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn rows_are_filtered_then_sorted_then_windowed() {
        assert_eq!(names(json!({ "sort": "NAME" })), ["db-1", "web-2", "web-10"]);
        assert_eq!(
            names(json!({ "search": "SHOP app=we", "sort": "NAME", "descending": true })),
            ["web-10", "web-2"]
        );
        assert_eq!(
            names(json!({ "sort": "NAME", "offset": 1, "limit": 1 })),
            ["web-2"]
        );
        assert_eq!(
            names(json!({ "sort": "NAME", "offset": 50, "limit": 2 })),
            ["web-10"]
        );
        assert!(names(json!({ "health": ["error"] })).is_empty());
    }

    #[test]
    fn oversized_window_or_search_is_rejected() {
        let is_valid = |view| serde_json::from_value::<View>(view).unwrap().validate().is_ok();
        assert!(is_valid(json!({ "limit": ROWS_MAX })));
        assert!(!is_valid(json!({ "limit": ROWS_MAX + 1 })));
        assert!(!is_valid(json!({ "search": "a".repeat(SEARCH_BYTES_MAX + 1) })));
    }
}
