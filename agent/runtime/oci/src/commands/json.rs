//! Reads the JSON files that are named on the command line.

use std::fs::File;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;

use super::super::config::{CONFIG_BYTES_MAX, parse};
use super::super::{Log, OciError};

use crate::file_error;

/// Initial buffer size, which fits an engine's file in one read.
const INITIAL_BUFFER_BYTES: usize = 64 << 10;

pub(super) fn read<T: DeserializeOwned>(path: &Path, log: &Log) -> Result<T, OciError> {
    parse(&read_bytes(path)?, path, &mut |warning| log.warn(warning))
}

pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, OciError> {
    let file = File::open(path).map_err(file_error("read", path))?;
    read_bytes_from(file, path)
}

pub(super) fn read_from<T: DeserializeOwned>(
    from: impl io::Read,
    path: &Path,
    log: &Log,
) -> Result<T, OciError> {
    parse(&read_bytes_from(from, path)?, path, &mut |warning| {
        log.warn(warning)
    })
}

fn read_bytes_from(from: impl io::Read, path: &Path) -> Result<Vec<u8>, OciError> {
    let mut text = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    // Read one byte more than the limit, so that `parse` rejects an oversized file.
    let mut limited = io::Read::take(from, CONFIG_BYTES_MAX as u64 + 1);
    io::Read::read_to_end(&mut limited, &mut text).map_err(file_error("read", path))?;
    Ok(text)
}
