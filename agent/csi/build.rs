//! Compiles the protocols in `schema`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schema");
    let files = protox::compile(["csi.proto", "registration.proto"], ["schema"])?;
    let builder = tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        .btree_map(".");
    Ok(builder.compile_fds(files)?)
}
