//! Checks the dependency rules between crates, and that ARCHITECTURE.md and docs/internals match the code.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cargo_metadata::{Dependency, DependencyKind, Metadata, MetadataCommand};

/// The crates that the tests of any crate may import. The product must not depend on them.
const TEST_SUPPORT: [&str; 3] = ["testkit", "testkit-state", "workspace-features"];

/// The crates that a crate must not depend on, not even indirectly, because they would defeat its purpose.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    // Pure: the same commands must produce the same state on every member.
    (
        "state",
        &["tokio", "openraft", "rand", "getrandom", "tonic", "nix"],
    ),
    // Pure: the leader's decisions depend only on the state and on what the caller passes in.
    (
        "reconcile",
        &["tokio", "openraft", "rand", "getrandom", "tonic", "nix"],
    ),
    // Single-threaded: a process with threads must not run Rust code after a fork.
    (
        "runtime",
        &["tokio", "tonic", "prost", "proto", "model", "rpc", "openraft"],
    ),
    ("oci", &["tokio", "tonic", "prost", "proto", "model", "openraft"]),
    ("model", &["tokio", "tonic", "openraft"]),
    // `kube-api` only translates Kubernetes requests, and reads the cluster through the gRPC API like every other client.
    ("kube-api", &["state", "reconcile", "openraft"]),
];

fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().expect("the workspace").to_owned()
}

fn metadata() -> Metadata {
    let mut command = MetadataCommand::new();
    command.manifest_path(root().join("Cargo.toml"));
    // Other platforms would add crates that are never compiled.
    command.other_options(vec![
        "--locked".to_owned(),
        "--filter-platform".to_owned(),
        "x86_64-unknown-linux-gnu".to_owned(),
    ]);
    command.exec().expect("cargo metadata")
}

/// Returns each workspace crate with the workspace crates that it imports, including development dependencies other than
/// [`TEST_SUPPORT`].
fn imports(metadata: &Metadata) -> BTreeMap<String, BTreeSet<String>> {
    let members: BTreeSet<&str> = metadata
        .workspace_packages()
        .iter()
        .map(|package| package.name.as_str())
        .collect();
    let mut imports = BTreeMap::new();
    for package in metadata.workspace_packages() {
        let names = package
            .dependencies
            .iter()
            .map(|dependency| dependency.name.as_str());
        let of_ours = names.filter(|name| members.contains(name) && !TEST_SUPPORT.contains(name));
        imports.insert(package.name.to_string(), of_ours.map(str::to_owned).collect());
    }
    imports
}

/// Returns the transitive dependencies of `name`, without development dependencies.
fn transitive_dependencies(metadata: &Metadata, name: &str) -> BTreeSet<String> {
    let resolve = metadata.resolve.as_ref().expect("a resolved graph");
    let mut open: Vec<_> = metadata
        .workspace_packages()
        .into_iter()
        .filter(|package| package.name == name)
        .map(|package| package.id.clone())
        .collect();
    let mut seen = BTreeSet::new();
    while let Some(id) = open.pop() {
        for dependency in resolve
            .nodes
            .iter()
            .filter(|node| node.id == id)
            .flat_map(|node| &node.deps)
        {
            let normal = dependency
                .dep_kinds
                .iter()
                .any(|kind| kind.kind == DependencyKind::Normal);
            if normal && seen.insert(dependency.pkg.clone()) {
                open.push(dependency.pkg.clone());
            }
        }
    }
    seen.iter().map(|id| metadata[id].name.to_string()).collect()
}

#[test]
fn pure_crates_have_no_forbidden_transitive_dependencies() {
    let metadata = metadata();
    for (name, forbidden) in FORBIDDEN_DEPENDENCIES {
        let reached = transitive_dependencies(&metadata, name);
        for crate_name in *forbidden {
            assert!(!reached.contains(*crate_name), "{name} reaches {crate_name}");
        }
    }
    // The crate with the unsafe code depends only on the bindings to the kernel.
    let third_party = transitive_dependencies(&metadata, "sys");
    let allowed = ["libc", "nix", "bitflags", "cfg-if", "memoffset"];
    for name in &third_party {
        assert!(allowed.contains(&name.as_str()), "sys reaches {name}");
    }
}

#[test]
fn programs_do_not_depend_on_test_support() {
    let metadata = metadata();
    for program in ["controller", "agent", "oci", "ctl"] {
        let reached = transitive_dependencies(&metadata, program);
        for name in TEST_SUPPORT {
            assert!(!reached.contains(name), "{program} reaches {name}");
        }
    }
}

/// Otherwise `cargo test -p NAME` would compile dependencies again after `cargo build`.
#[test]
fn every_crate_is_tested_with_the_features_of_the_workspace() {
    const UNIFIER: &str = "workspace-features";
    let metadata = metadata();
    let packages = metadata.workspace_packages();
    let unifier = packages.iter().find(|package| package.name == UNIFIER);
    let unified = &unifier.expect(UNIFIER).dependencies;
    for package in packages.iter().filter(|package| package.name != UNIFIER) {
        let (name, dependencies) = (&package.name, &package.dependencies);
        assert!(
            dependencies.iter().any(|dependency| dependency.name == UNIFIER),
            "{name} needs {UNIFIER} as a development dependency"
        );
        for dependency in dependencies.iter().filter(|dependency| dependency.path.is_none()) {
            // Cargo resolves the features of build dependencies separately.
            let covers = |entry: &Dependency| {
                entry.name == dependency.name
                    && (entry.kind == DependencyKind::Build) == (dependency.kind == DependencyKind::Build)
                    && dependency
                        .features
                        .iter()
                        .all(|feature| entry.features.contains(feature))
            };
            assert!(
                unified.iter().any(covers),
                "tests/features/Cargo.toml needs {} with the features {:?}, because {name} uses it",
                dependency.name,
                dependency.features
            );
        }
    }
}

/// Full RELRO needs both the compiler flags and the linker flags in `.cargo/config.toml`.
#[test]
fn programs_are_linked_with_full_relro() {
    for program in ["bulkhead-controller", "bulkhead-agent", "ctl"] {
        let read = std::process::Command::new("readelf")
            .args(["--program-headers", "--dynamic"])
            .arg(tests::machine::binaries().join(program))
            .output()
            .expect("binutils come with gcc");
        let headers = String::from_utf8_lossy(&read.stdout);
        assert!(
            headers.contains("GNU_RELRO") && headers.contains("BIND_NOW"),
            "{program}: {headers}"
        );
    }
}

fn page(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect(path)
}

/// Returns the strings between single backticks.
fn code_spans(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

/// Returns the rows of the table below `heading`, each as its two cells.
fn table<'a>(page: &'a str, heading: &str) -> Vec<(&'a str, &'a str)> {
    let section = page
        .trim_start_matches("# ")
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .expect("the section");
    let rows = section.lines().filter(|line| line.starts_with("| "));
    rows.filter_map(|line| line.trim_matches('|').split_once('|'))
        .map(|(left, right)| (left.trim(), right.trim()))
        .skip(1) // the header row; the separator row begins with `|-`
        .collect()
}

#[test]
fn internals_pages_mention_only_existing_paths() {
    let mut pages = page("ARCHITECTURE.md");
    for entry in std::fs::read_dir(root().join("docs/internals")).expect("docs/internals") {
        let path = entry.expect("an entry").path();
        pages.push_str(&std::fs::read_to_string(path).expect("a page"));
    }
    let mut count = 0;
    for span in code_spans(&pages) {
        let first = span.split('/').next().unwrap_or_default();
        let ends_as_path = [".rs", ".md", ".toml", ".proto", "/"]
            .iter()
            .any(|end| span.ends_with(end));
        let is_path = span.contains('/') && !span.contains(' ') && root().join(first).is_dir();
        // An absolute path refers to a node, not to the repository.
        if span.starts_with('/') || !is_path && !ends_as_path {
            continue;
        }
        count += 1;
        let path = match span.split_once("/*") {
            Some((directory, _)) => directory,
            None => span,
        };
        assert!(
            root().join(path).exists(),
            "a page names `{span}`, which does not exist"
        );
    }
    assert!(count > 30, "only {count} paths found: the search is broken");
}

#[test]
fn documented_crate_dependencies_match_cargo_metadata() {
    let page = page("ARCHITECTURE.md");
    let imports = imports(&metadata());
    let documented: BTreeMap<String, BTreeSet<String>> = table(&page, "Crate dependencies")
        .into_iter()
        .map(|(name, list)| {
            let list = code_spans(list).into_iter().map(str::to_owned).collect();
            (name.trim_matches('`').to_owned(), list)
        })
        .collect();
    assert_eq!(documented, imports);
}

#[test]
fn every_documented_invariant_has_a_test() {
    let page = page("docs/internals/invariants.md");
    let mut sources = String::new();
    collect_sources(&root(), &mut sources);
    let rows = table(&page, "Invariants");
    assert!(
        rows.len() > 10,
        "only {} rows found: the search is broken",
        rows.len()
    );
    for (invariant, guard) in rows {
        let name = guard.trim_matches('`');
        if guard.starts_with("the lint") {
            continue;
        }
        assert!(
            sources.contains(&format!("fn {name}(")),
            "`{invariant}` cites `{name}`, which is not a test"
        );
    }
}

/// Appends the content of every source file of the project.
fn collect_sources(directory: &Path, all: &mut String) {
    for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && name != "target" && name != ".git" {
            collect_sources(&path, all);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            all.push_str(&std::fs::read_to_string(&path).expect("a source file"));
        }
    }
}
