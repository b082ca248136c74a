//! Reads, writes and copies the file trees of volumes.
