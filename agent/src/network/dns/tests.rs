//! Tests of `dns`.

mod end_to_end;
mod records;
