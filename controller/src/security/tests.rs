//! Tests of `security`.

pub(crate) mod certificate;
