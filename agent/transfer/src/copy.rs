//! Copies a tree to another node in passes, while it changes.
//!
//! The target keeps an *index* of its copy: every entry, with a hash of each block. In a pass, the target sends its index to the source.
//! The source merges it with a walk of its tree, and responds with the new index and the blocks that differ. The target writes them, syncs,
//! reads them back from its disk and stores the new index. Both sides stream, so their memory does not depend on the amount of data. The
//! source stores nothing, so its disk may be full.
//!
//! After a pass during which the source did not change, both trees are equal, except that blocks of zeros become holes.

mod blocks;
mod hard_links;
mod record;
mod source;
mod target;
#[cfg(test)]
mod tests;
mod verify;

use std::io;
use std::path::PathBuf;

use crate::Cancelled;
use crate::tree::TreeError;

pub use source::{Pass, send};
pub use target::Target;

/// The failure of a pass. Another pass can follow any failure.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages describe the variants
pub enum CopyError {
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    #[error("the stream between the nodes was interrupted")]
    Stream(#[source] io::Error),
    #[error("failed to access the index of the copy")]
    Index(#[source] io::Error),
    #[error("the index or the stream between the nodes is damaged: {reason}")]
    Damaged { reason: &'static str },
    #[error(
        "the other node copies volumes in format {version}, which this agent does not support; upgrade both nodes"
    )]
    Version { version: u32 },
    #[error(
        "the copy of {path:?} differs from the source in its {aspect}; check the disk of the target node"
    )]
    Mismatch { path: PathBuf, aspect: &'static str },
    #[error("the volume has {} MiB of data, but only {} MiB are available", .needed >> 20, .available >> 20)]
    TooLarge { needed: u64, available: u64 },
    #[error("the disk has no space left for volumes")]
    NoSpace,
    #[error("the copy ran out of space, and continues after the deletion of its obsolete data")]
    SpaceFreed,
}

impl CopyError {
    /// Whether the disk is full or the volume has reached its size.
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::Tree(error) => error.is_out_of_space(),
            Self::Index(error) => crate::tree::is_out_of_space(error),
            Self::TooLarge { .. } | Self::NoSpace => true,
            _ => false,
        }
    }
}
