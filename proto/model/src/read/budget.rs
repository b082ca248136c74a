//! Limits the work that one file causes. Its length is no measure of that: an alias repeats any amount of text, and a key is part of the
//! path of every value below it.

use super::tree::{Node, Value};
use super::{NODES_MAX, Position, TEXT_BYTES_MAX};

/// Maximum total length of the keys and scalars of a file, with every alias expanded: four times the largest transaction.
const STRING_BYTES_MAX: usize = 4 * TEXT_BYTES_MAX;
/// Maximum total length of the paths of all values. Those of a compact CRD are up to 32 times as long as its text.
const PATH_BYTES_MAX: usize = 32 * TEXT_BYTES_MAX;

/// The size of a file's documents so far.
#[derive(Default)]
pub(super) struct Budget {
    events: usize,
    values: usize,
    string_bytes: usize,
    path_bytes: usize,
}

impl Budget {
    /// Counts an event of the YAML parser.
    pub(super) fn charge_event(&mut self) -> Result<(), String> {
        self.events += 1;
        self.check()
    }

    /// Counts a tree with its aliases expanded. `path_bytes` is the length of the path of `node`.
    pub(super) fn charge_tree(&mut self, node: &Node, path_bytes: usize) -> Result<(), (Position, String)> {
        self.values += 1;
        self.path_bytes += path_bytes;
        match &node.value {
            Value::Scalar { text, .. } => self.string_bytes += text.len(),
            Value::List(items) => {
                for item in items {
                    self.charge_tree(item, path_bytes + "[0]".len())?;
                }
            }
            Value::Map(entries) => {
                for entry in entries {
                    self.string_bytes += entry.key.len();
                    self.charge_tree(&entry.value, path_bytes + ".".len() + entry.key.len())?;
                }
            }
        }
        self.check().map_err(|message| (node.position, message))
    }

    /// Whether a charge has failed. The rest of the file is then skipped.
    pub(super) fn is_exhausted(&self) -> bool {
        self.check().is_err()
    }

    fn check(&self) -> Result<(), String> {
        if self.events > NODES_MAX {
            Err(format!("more than {NODES_MAX} values; split the file"))
        } else if self.values > NODES_MAX {
            Err(format!("aliases expand to more than {NODES_MAX} values"))
        } else if self.string_bytes > STRING_BYTES_MAX {
            Err(format!(
                "aliases expand to more than {} MiB of text",
                STRING_BYTES_MAX >> 20
            ))
        } else if self.path_bytes > PATH_BYTES_MAX {
            Err(format!(
                "too many values below long keys: their paths exceed {} MiB",
                PATH_BYTES_MAX >> 20
            ))
        } else {
            Ok(())
        }
    }
}
