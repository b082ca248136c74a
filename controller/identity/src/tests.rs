//! Tests of certificates and listeners.

pub(crate) mod certificate;
