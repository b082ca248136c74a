//! `ctl explain --all`: generates one Markdown page with every field of every kind from this version's schema.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use model::Kind;
use model::display::explain::{self, FieldDoc};

/// Returns the page: the kinds in alphabetical order with their fields, then each nested type once.
pub(super) fn render_reference() -> Result<String, String> {
    let mut text = String::from(
        "# Field reference\n\nThis page lists every field of every built-in kind. `ctl explain --all` generates it from the schema; `ctl explain pod.spec` shows a single field.\n",
    );
    let mut types = BTreeMap::new();
    let kinds: BTreeSet<&str> = Kind::ALL.into_iter().map(Kind::as_str).collect();
    for kind in kinds.into_iter().filter_map(Kind::from_name) {
        let found = explain::find(kind, "")?;
        let scope = if kind.namespaced() {
            "namespaced"
        } else {
            "cluster-scoped"
        };
        let short = kind.short_names().iter().map(|name| format!(", `{name}`"));
        let names: String = std::iter::once(format!("`{}`", kind.plural()))
            .chain(short)
            .collect();
        push_line(
            &mut text,
            format_args!("\n## {kind}\n\n`{}`; {names}; {scope}\n", kind.api_version()),
        );
        push_section(&mut text, &found, &mut types);
    }
    push_line(&mut text, "\n# Types");
    let mut written = BTreeSet::new();
    while let Some((name, found)) = types.pop_first() {
        if !written.insert(name.clone()) {
            continue;
        }
        push_line(&mut text, format_args!("\n## {name}\n"));
        let mut further = BTreeMap::new();
        push_section(&mut text, &found, &mut further);
        types.extend(further.into_iter().filter(|(name, _)| !written.contains(name)));
    }
    Ok(text)
}

/// Writes a type's description and a row for each field. Adds the field types that have fields of their own to `types`.
fn push_section(text: &mut String, found: &FieldDoc, types: &mut BTreeMap<String, FieldDoc>) {
    for paragraph in found.description() {
        push_line(text, format_args!("{paragraph}\n"));
    }
    push_line(text, "| field | type | description |\n|---|---|---|");
    for field in found.fields() {
        let kind = field.type_name();
        let own = kind.trim_start_matches("[]").trim_start_matches("map[string]");
        let shown = match field.fields().is_empty() {
            true => format!("`{kind}`"),
            false => {
                types.entry(own.to_owned()).or_insert_with(|| field.clone());
                format!("[`{kind}`](#{})", own.to_lowercase())
            }
        };
        let mut about = field.description().join(" ");
        if field.is_required() {
            about.push_str(" **Required.**");
        }
        let values = field.values();
        if !values.is_empty() {
            about.push_str(&format!(" One of {}.", values.join(", ")));
        }
        // An unescaped bar would end the table cell.
        let about = about.replace('|', "\\|");
        push_line(text, format_args!("| `{}` | {shown} | {about} |", field.name()));
    }
    let unsupported = found.unsupported();
    if !unsupported.is_empty() {
        push_line(
            text,
            format_args!(
                "\nUnsupported fields, which are rejected: {}.",
                unsupported.join(", ")
            ),
        );
    }
}

fn push_line(text: &mut String, line: impl std::fmt::Display) {
    // Writing to a String cannot fail.
    writeln!(text, "{line}").unwrap_or_default();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the fields, at any depth, that `text` does not list.
    fn collect_missing_fields(
        found: &FieldDoc,
        seen: &mut BTreeSet<String>,
        missing: &mut Vec<String>,
        text: &str,
    ) {
        for field in found.fields() {
            let kind = field.type_name();
            if !text.contains(&format!("| `{}` | ", field.name())) {
                missing.push(format!("{} of {kind}", field.name()));
            }
            if seen.insert(kind) {
                collect_missing_fields(&field, seen, missing, text);
            }
        }
    }

    #[test]
    fn field_reference_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/fields.md");
        if std::env::var_os("BULKHEAD_UPDATE_DOCS").is_some_and(|value| value == "1") {
            std::fs::write(path, format!("{}\n", render_reference().unwrap().trim_end())).unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap();
        assert!(
            written.trim_end() == render_reference().unwrap().trim_end(),
            "the field reference is out of date; run `BULKHEAD_UPDATE_DOCS=1 cargo test -p ctl`"
        );
    }

    #[test]
    fn reference_lists_every_field_and_has_no_broken_link() {
        let text = render_reference().unwrap();
        let (mut seen, mut missing) = (BTreeSet::new(), Vec::new());
        for kind in Kind::ALL {
            assert!(text.contains(&format!("\n## {kind}\n")), "{kind}");
            collect_missing_fields(&explain::find(kind, "").unwrap(), &mut seen, &mut missing, &text);
        }
        assert_eq!(missing, Vec::<String>::new());
        let headings: BTreeSet<String> = text
            .lines()
            .filter_map(|line| line.strip_prefix("## "))
            .map(str::to_lowercase)
            .collect();
        for link in text
            .split("](#")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            assert!(headings.contains(link), "broken link to {link}");
        }
    }
}
