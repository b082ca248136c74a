//! The invariants that the fuzz targets check for arbitrary input. The crates' tests include the same files as modules.

#[path = "../../../agent/runtime/oci/tests/oci/support/filter.rs"]
pub mod filter;
pub mod frames;
pub mod layer;
pub mod runtime;

// Only the files that unpack a layer are included. Depending on `agent-image` would instrument its HTTP and TLS stack for no benefit.
#[path = "../../../agent/image/src/archive.rs"]
mod archive;
#[path = "../../../agent/image/src/lower_layers.rs"]
mod lower_layers;
#[path = "../../../agent/image/src/bounded.rs"]
mod bounded;
#[path = "../../../agent/image/src/digest.rs"]
mod digest;
#[path = "../../../agent/image/src/directories.rs"]
mod directories;
#[path = "../../../agent/image/src/entry.rs"]
mod entry;
#[path = "../../../agent/image/src/read_ahead.rs"]
mod read_ahead;
#[path = "../../../agent/image/src/layer.rs"]
mod store;
#[path = "../../../agent/image/src/unpack.rs"]
mod unpack;

// The SPDY parser of the Kubernetes API, included for the same reason.
#[allow(dead_code, reason = "only the parser for client frames is fuzzed")]
#[path = "../../../controller/kube-api/src/spdy.rs"]
mod spdy;

/// Unpacks a layer as the store does.
pub fn unpack_layer(root: std::os::fd::BorrowedFd<'_>, bytes: &[u8]) -> Result<u64, String> {
    match store::read(root, &lower_layers::LowerLayers::default(), bytes, bytes.len() as u64, true) {
        Ok(layer) => {
            assert_eq!(
                layer.blob_digest,
                digest::Digest::sha256(bytes),
                "the digest covers the whole layer"
            );
            assert_eq!(layer.diff_id.hex().len(), 64);
            Ok(layer.unpacked.bytes)
        }
        Err(error) => Err(error.to_string()),
    }
}
