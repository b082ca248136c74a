//! Tests of the pod monitor process.

mod hold;
mod requests;
