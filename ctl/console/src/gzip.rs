//! Compresses assets and large WebSocket messages.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

pub(crate) fn compress(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let compressed = encoder.write_all(bytes).and_then(|()| encoder.finish());
    compressed.expect("writing to a Vec cannot fail")
}
