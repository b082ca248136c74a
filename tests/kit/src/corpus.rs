//! Reads and replays the corpora of the fuzzers, `tests/fuzz/corpus/TARGET`.
//!
//! A file is one input, except that a `*.templates` file has one [`Template`] per line. Its empty lines and `#` comments are skipped.

mod template;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

pub use template::Template;

const CORPORA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/corpus");
/// A corpus with fewer inputs is considered lost.
const INPUTS_MIN: usize = 5;
/// The number of repetitions in the small input of a template.
const SMALL_COUNT: usize = 2;

/// The content of a corpus. Each item is named after its file and line.
#[derive(Debug, Default)]
pub struct Corpus {
    /// The plain files, and one small input from each template.
    pub inputs: Vec<(String, Vec<u8>)>,
    /// The templates.
    pub templates: Vec<(String, Template)>,
}

impl Corpus {
    /// Panics if the corpus is missing or nearly empty.
    pub fn read(target: &str) -> Self {
        let directory = Path::new(CORPORA).join(target);
        let entries = fs::read_dir(&directory)
            .unwrap_or_else(|error| panic!("{}: {error}; it is part of the repository", directory.display()));
        let mut names =
            Vec::from_iter(entries.map(|entry| entry.expect("a directory can be listed").file_name()));
        names.sort();
        let mut corpus = Self::default();
        for name in names {
            let bytes = fs::read(directory.join(&name)).expect("an input can be read");
            corpus.add_file(&name.to_string_lossy(), bytes);
        }
        let count = corpus.inputs.len();
        assert!(
            count >= INPUTS_MIN,
            "{target} has {count} inputs of {INPUTS_MIN} at least"
        );
        corpus
    }

    fn add_file(&mut self, name: &str, bytes: Vec<u8>) {
        if !name.ends_with(".templates") {
            return self.inputs.push((name.to_owned(), bytes));
        }
        let lines = str::from_utf8(&bytes).expect("templates are UTF-8").lines();
        for (number, line) in (1..)
            .zip(lines)
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        {
            let (name, template) = (format!("{name}:{number}"), Template::parse(line));
            self.inputs.push((name.clone(), template.expand(SMALL_COUNT)));
            self.templates.push((name, template));
        }
    }
}

/// Runs `check` on every input of a corpus, and panics with the names of the failing inputs.
pub fn replay(target: &str, check: impl Fn(&[u8])) {
    let inputs = Corpus::read(target).inputs.into_iter();
    let failed = inputs.filter(|(_, bytes)| catch_unwind(AssertUnwindSafe(|| check(bytes))).is_err());
    let failed = Vec::from_iter(failed.map(|(name, _)| name));
    assert!(failed.is_empty(), "the corpus {target} fails with {failed:?}");
}
