//! Compiles `schema/*.proto` without protoc into prost types and the descriptors that the strict manifest parser uses.

#[path = "build/schema.rs"]
mod schema;

const FILES: [&str; 7] = [
    "meta.proto",
    "node.proto",
    "pod.proto",
    "rbac.proto",
    "workload.proto",
    "core.proto",
    "state.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build");
    let modules = [
        ("bulkhead.v1", "crate::v1"),
        ("bulkhead.node.v1", "crate::node::v1"),
        ("bulkhead.state.v1", "crate::state::v1"),
    ];
    // Box the large variants: there are thousands of items and operations, and most are small.
    let large = [
        // Unboxed, an object of any kind would take kilobytes, which every move would copy.
        ".bulkhead.v1.Object.object",
        // Few workloads have this status.
        ".bulkhead.v1.DaemonSetStatus.rollout",
        ".bulkhead.v1.DeploymentStatus.rollout",
        ".bulkhead.v1.StatefulSetStatus.rollout",
        // Every volume of every pod is as large as a claim template.
        ".bulkhead.v1.PersistentVolumeClaimSpec.dataSource",
        ".bulkhead.v1.PersistentVolumeClaimSpec.dataSourceRef",
        ".bulkhead.node.v1.Item.item.object",
        ".bulkhead.state.v1.Operation.operation.put",
        ".bulkhead.state.v1.Operation.operation.apply",
        ".bulkhead.state.v1.Operation.operation.setStatus",
        ".bulkhead.state.v1.Operation.operation.undo",
        ".bulkhead.state.v1.Operation.operation.createPods",
        ".bulkhead.state.v1.Operation.operation.preempt",
        ".bulkhead.state.v1.Operation.operation.giveUp",
        ".bulkhead.state.v1.Operation.operation.replaceVolume",
    ];
    let builder = large
        .iter()
        .fold(tonic_prost_build::configure(), |builder, path| {
            builder.boxed(path)
        });
    let builder = builder
        .extern_path(".bulkhead.v1.PodTemplateSpec", "crate::v1::PodTemplateSpec")
        .extern_path(".bulkhead.v1.ManagedFieldsEntry", "crate::v1::ManagedFieldsEntry")
        // With `Eq`, comparing an `Arc` to itself compares pointers instead of thousands of endpoints.
        .message_attribute(".bulkhead.node.v1.ServiceView", "#[derive(Eq)]");
    schema::compile("schema", &FILES, &modules, "messages", builder)
}
