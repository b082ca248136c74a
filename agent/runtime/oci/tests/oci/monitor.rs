//! Tests of the pod monitor process.

mod fence;
mod hold;
mod requests;
