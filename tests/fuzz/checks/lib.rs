//! What the fuzzers call: checks that hold of any bytes. The same files are modules of the crates' tests.

#[path = "../../../agent/runtime/oci/tests/filter/mod.rs"]
pub mod filter;
pub mod frames;
pub mod layer;
pub mod runtime;

// The store's own code for one layer: the rest of the agent, most of which is RPC, would be instrumented for nothing.
#[path = "../../../agent/image/src/archive.rs"]
mod archive;
#[path = "../../../agent/image/src/below.rs"]
mod below;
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

// The REST API's own code for frames, for the same reason.
#[allow(dead_code, reason = "what a server says is not looked at here")]
#[path = "../../../controller/kube/src/spdy.rs"]
mod spdy;

/// Unpacks a layer as the store does.
pub fn unpack_layer(root: std::os::fd::BorrowedFd<'_>, bytes: &[u8]) -> Result<u64, String> {
    match store::read(root, &below::Below::default(), bytes, bytes.len() as u64, true) {
        Ok(layer) => {
            assert_eq!(
                layer.blob,
                digest::Digest::of(bytes),
                "all of a layer is digested"
            );
            assert_eq!(layer.diff_id.hex().len(), 64);
            Ok(layer.unpacked.bytes)
        }
        Err(error) => Err(error.to_string()),
    }
}
