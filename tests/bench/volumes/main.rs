//! Measures backups and moves of volumes.

fn main() {}
