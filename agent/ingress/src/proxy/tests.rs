//! Tests of `proxy`.

mod end_to_end;
mod retry;
mod translation;
