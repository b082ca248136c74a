//! The Common Expression Language (CEL).
