//! Fuzzes the parser of SPDY frames from port-forward clients.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzz::frames::frames(bytes));
