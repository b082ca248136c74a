//! Compiles the services of `schema/*.proto`. Objects and commands come from the `proto` crate.

#[path = "../build/schema.rs"]
mod schema;

const FILES: [&str; 4] = ["api.proto", "agent.proto", "raft.proto", "peer.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../build");
    let modules = [("bulkhead.rpc.v1", "crate::v1")];
    let builder = tonic_prost_build::configure()
        .codec_path("crate::codec::Codec")
        .extern_path(".bulkhead.v1", "::proto::v1")
        .extern_path(".bulkhead.node.v1", "::proto::node::v1")
        .extern_path(".bulkhead.state.v1", "::proto::state::v1");
    schema::compile("../schema", &FILES, &modules, "::proto::messages", builder)
}
