//! Inspects protobuf and JSON input before it is decoded: unknown fields, conflicting cases, size and schema level.

pub mod duplicates;
pub mod json_size;
pub mod level;
pub mod oneof;
pub mod precheck;
pub mod unknown_fields;
pub mod wire;
pub mod yaml_copies;
