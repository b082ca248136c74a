//! Finds the product's Rust modules and their code. It relies on rustfmt's layout instead of parsing Rust.

use crate::source::SourceFile;

/// The names of modules that only tests compile.
const TEST_MODULES: [&str; 3] = ["tests", "simulation", "testing"];

/// A Rust file of the product.
pub(crate) struct Module<'a> {
    pub(crate) file: &'a SourceFile,
    /// The directory with the crate's `Cargo.toml`.
    pub(crate) crate_directory: &'a str,
    /// The path within the crate. It is empty for the crate's root.
    pub(crate) path: Vec<&'a str>,
}

impl Module<'_> {
    /// Returns the file's text with empty lines in place of comment lines and inline test modules.
    pub(crate) fn code(&self) -> String {
        let (mut code, mut previous, mut in_tests) = (String::new(), "", false);
        for line in self.file.text.lines() {
            in_tests |= previous == "#[cfg(test)]" && line.ends_with(" {");
            if !in_tests && !line.trim_start().starts_with("//") {
                code.push_str(line);
            }
            code.push('\n');
            in_tests &= line != "}";
            previous = line;
        }
        code
    }
}

/// Returns the modules of all crates outside `tests/`, without their test modules.
pub(crate) fn product_modules(files: &[SourceFile]) -> impl Iterator<Item = Module<'_>> {
    files.iter().filter_map(|file| {
        let stem = file.path.strip_suffix(".rs")?;
        let (crate_directory, path) = stem.split_once("/src/")?;
        let path = match path {
            "lib" | "main" => Vec::new(),
            path => path.split('/').collect(),
        };
        let is_test = stem.split('/').any(|name| TEST_MODULES.contains(&name));
        (!is_test).then_some(Module {
            file,
            crate_directory,
            path,
        })
    })
}
