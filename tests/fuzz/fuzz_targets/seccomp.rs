//! Fuzzes the compilation of a `linux.seccomp` profile to BPF.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzz::runtime::seccomp(bytes));
