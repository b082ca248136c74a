//! Limits the import cycles between the top-level modules of the controller's crates.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use crate::finding::Finding;
use crate::rust::{Module, product_modules};
use crate::source::SourceFile;

/// A reader must understand all modules of a cycle together.
const CYCLE_MODULES_MAX: usize = 5;
/// The crates whose cycles are known to be larger.
const EXEMPT: &[&str] = &["controller/kube-api", "controller/state"];

/// The top-level modules that each top-level module imports.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Reports the largest cycle of each crate that exceeds the limit.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let mut crates: BTreeMap<&str, Vec<Module<'_>>> = BTreeMap::new();
    for module in product_modules(files) {
        if module.crate_directory.starts_with("controller") && !EXEMPT.contains(&module.crate_directory) {
            crates.entry(module.crate_directory).or_default().push(module);
        }
    }
    let mut findings = Vec::new();
    for (directory, modules) in crates {
        let cycle = largest_cycle(&imports(&modules));
        if cycle.len() > CYCLE_MODULES_MAX {
            let message = format!(
                "the modules {} import each other, the limit is {CYCLE_MODULES_MAX}; move their shared items to a lower module",
                cycle.join(", ")
            );
            findings.push(Finding::new(&format!("{directory}/src/lib.rs"), 1, message));
        }
    }
    findings
}

/// An item that the crate's root re-exports counts for the module that defines it.
fn imports<'a>(modules: &[Module<'a>]) -> Imports<'a> {
    let use_declaration = Regex::new(r"\buse (?:crate::|self::)?(\w+)::([^;]*);").expect("a valid pattern");
    let prefix = Regex::new(r"\b(crate::|(super::)+)").expect("a valid pattern");
    let root = modules
        .iter()
        .find(|module| module.file.path.ends_with("/src/lib.rs"));
    let root = root.map(Module::code).unwrap_or_default();
    let mut origins = BTreeMap::new();
    for (_, [origin, items]) in use_declaration.captures_iter(&root).map(|found| found.extract()) {
        origins.extend(items.split(is_separator).map(|item| (item, origin)));
    }
    origins.extend(
        modules
            .iter()
            .filter_map(|module| module.path.first())
            .map(|&name| (name, name)),
    );

    let mut imports = Imports::new();
    for module in modules.iter().filter(|module| !module.path.is_empty()) {
        let (code, to_root) = (module.code(), "super::".repeat(module.path.len()));
        let from_root = prefix
            .find_iter(&code)
            .filter(|found| ["crate::", &to_root].contains(&found.as_str()));
        let names = from_root.flat_map(|found| first_segments(&code[found.end()..]));
        let imported = names
            .filter_map(|name| origins.get(name))
            .map(ToString::to_string);
        imports.entry(module.path[0]).or_default().extend(imported);
    }
    imports
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric() && character != '_'
}

/// Returns `a` for code that begins with `a::b`, and `a` and `d` for code that begins with `{a::{b, c}, d}`.
fn first_segments(code: &str) -> Vec<&str> {
    let (mut starts, mut depth) = (vec![code], 0);
    for (index, character) in code.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') => starts.push(code[index + 1..].trim_start()),
            _ => {}
        }
    }
    let names = starts.iter().filter_map(|start| start.split(is_separator).next());
    names.filter(|name| !name.is_empty()).collect()
}

/// Returns the largest strongly connected component.
fn largest_cycle<'a>(imports: &Imports<'a>) -> Vec<&'a str> {
    let reachable = |start: &'a str| {
        let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
        while let Some(module) = open.pop() {
            let next = imports.get(module).into_iter().flatten().map(String::as_str);
            open.extend(next.filter(|next| seen.insert(*next)));
        }
        (start, seen)
    };
    let reached: BTreeMap<_, _> = imports.keys().copied().map(reachable).collect();
    let cycles = imports.keys().map(|one| {
        let is_mutual = |other: &&str| reached[one].contains(other) && reached[other].contains(one);
        Vec::from_iter(imports.keys().copied().filter(is_mutual))
    });
    cycles.max_by_key(Vec::len).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    fn findings(last_module: &str) -> Vec<String> {
        let files = [
            ("controller/src/lib.rs", "pub use e::{Other, Thing};"),
            ("controller/src/a.rs", "use crate::b::B;"),
            ("controller/src/b.rs", "use crate::{\n    x::{y, z},\n    c,\n};"),
            ("controller/src/c/inner.rs", "use super::super::d;"),
            ("controller/src/d.rs", "fn d(_: crate::Thing) {}"),
            ("controller/src/e.rs", "use super::f;"),
            ("controller/src/f.rs", last_module),
        ];
        run_check(check, &files)
    }

    #[test]
    fn cycle_is_found_through_every_form_of_import() {
        assert!(findings("use crate::a;")[0].contains("the modules a, b, c, d, e, f import each other"));
    }

    #[test]
    fn five_modules_comments_and_tests_are_allowed() {
        for code in [
            "use crate::b;",
            "/// crate::a",
            "use crate::{x::{y, a}};",
            "#[cfg(test)]\nmod tests {\n    use crate::a;\n}",
        ] {
            assert_eq!(findings(code), [""; 0], "{code}");
        }
    }
}
