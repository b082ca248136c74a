//! Reads, writes and copies the file trees of volumes.
//!
//! - [`tree`] reads and writes a tree relative to a directory descriptor, and follows no symbolic link.
//! - [`copy`] copies a tree to another node in passes, each of which sends only the blocks that changed.
//! - [`archive`] unpacks a tar archive.
//!
//! All functions block. The crate has no cluster code: the agent supplies the directories and the byte streams.

pub mod archive;
pub mod copy;
mod progress;
#[cfg(test)]
mod test_trees;
pub mod tree;

pub use progress::{Cancelled, Counts, Progress};
