//! Checks that the table of log targets names existing modules. A stale row means that a moved module has lost its target.

use regex::Regex;

use crate::finding::Finding;
use crate::rust::{Module, product_modules};
use crate::source::SourceFile;

const TABLE: &str = "proto/daemon/src/log/targets.rs";

/// Reports each row that matches no module.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let Some(table) = files.iter().find(|file| file.path == TABLE) else {
        return vec![Finding::new(
            TABLE,
            1,
            "the table is missing; update its path in tests/lint",
        )];
    };
    let modules = Vec::from_iter(product_modules(files).filter_map(|module| module_path(&module, files)));
    let exists = |path: &str| match path.strip_suffix('*') {
        Some(prefix) => modules.iter().any(|module| module.starts_with(prefix)),
        None => modules.iter().any(|module| module == path),
    };
    let row = Regex::new(r#"^ +\("([^"]+)", ""#).expect("a valid pattern");
    let findings = table.numbered_lines().filter_map(|(number, line)| {
        let path = &row.captures(line)?[1];
        (!exists(path)).then(|| {
            Finding::new(
                TABLE,
                number,
                format!("{path} does not exist; enter its new path"),
            )
        })
    });
    findings.collect()
}

/// Returns the value of `module_path!()` in a module.
fn module_path(module: &Module<'_>, files: &[SourceFile]) -> Option<String> {
    let manifest = format!("{}/Cargo.toml", module.crate_directory);
    let manifest = files.iter().find(|file| file.path == manifest)?;
    let name = manifest
        .text
        .lines()
        .find_map(|line| line.strip_prefix("name = "))?;
    let name = name.trim_matches('"').replace('-', "_");
    Some([&[name.as_str()], &module.path[..]].concat().join("::"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    #[test]
    fn only_rows_of_missing_modules_are_reported() {
        let files = [
            (
                TABLE,
                " (\"a_b::c\", \"x\"),\n (\"a_b*\", \"y\"),\n (\"a_b::d\", \"z\"),",
            ),
            ("a/Cargo.toml", "name = \"a-b\""),
            ("a/src/c.rs", ""),
        ];
        assert_eq!(
            run_check(check, &files),
            [format!("{TABLE}:3: a_b::d does not exist; enter its new path")]
        );
    }
}
