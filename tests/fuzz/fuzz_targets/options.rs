//! Fuzzes the parser of comma-separated mount options.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzz::runtime::options(bytes));
