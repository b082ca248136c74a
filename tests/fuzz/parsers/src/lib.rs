//! Runs the check of a parser within bounds for time and memory. [`target!`] turns a check from `checks/` into a fuzzer.
//!
//! | environment variable | the program then, instead of fuzzing, |
//! |---|---|
//! | `FUZZ_SEEDS=DIRECTORY` | writes the small inputs of its corpus to the directory |
//! | `FUZZ_GROW=PATTERN` | grows each template whose `FILE:LINE:` contains the pattern, up to the parser's size limit |

use std::path::Path;
use std::time::Duration;
use std::{env, fs, panic, process};

use rustix::time::{ClockId, clock_gettime};
use testkit::corpus::{Corpus, Template};

/// The repetitions of a growing template. A parser does the most work just below a limit, so these are just below the limits for nesting
/// (32, 64, 128), header fields (1,000), patch operations (10,000) and values (250,000 and 1,000,000).
const COUNTS: [usize; 11] = [
    15,
    28,
    56,
    120,
    990,
    3_000,
    9_900,
    30_000,
    120_000,
    990_000,
    usize::MAX,
];

/// A check and its bounds. They are linear, so quadratic work fails. They cover the whole check, which parses an input several times, in
/// an instrumented build that is several times slower than a release.
pub struct Target {
    /// Panics if the parser violates a property.
    pub check: fn(&[u8]),
    /// The size of the largest input that the parser accepts.
    pub bytes_max: usize,
    /// The thread's CPU time in microseconds. Unlike the wall clock, it does not depend on other processes.
    pub micros: Bound,
    /// The peak of the heap in bytes.
    pub memory: Bound,
}

/// A bound that grows with the input.
pub struct Bound {
    /// Covers tables that are built on first use, and expansions that the parser limits, such as YAML aliases.
    pub base: u64,
    /// The addition for each byte of input.
    pub per_byte: u64,
}

/// Defines the fuzzer of a program, whose corpus has the program's name. The arguments are the fields of a [`Target`].
#[macro_export]
macro_rules! target {
    ($($fields:tt)*) => {
        const TARGET: $crate::Target = $crate::Target { $($fields)* };
        libfuzzer_sys::fuzz_target!(init: TARGET.start(env!("CARGO_BIN_NAME")), |bytes: &[u8]| {
            TARGET.run(bytes);
        });
    };
}

impl Target {
    /// Checks one input, and returns its CPU time and its peak memory.
    pub fn run(&self, bytes: &[u8]) -> (Duration, u64) {
        let (size, start) = (bytes.len() as u64, cpu_time());
        // `measure` must return, or it loses track of its nesting.
        let mut result = Ok(());
        let memory =
            allocation_counter::measure(|| result = panic::catch_unwind(|| (self.check)(bytes))).bytes_max;
        result.unwrap_or_else(|cause| panic::resume_unwind(cause));
        let time = cpu_time() - start;
        let time_max = Duration::from_micros(self.micros.base + size * self.micros.per_byte);
        let memory_max = self.memory.base + size * self.memory.per_byte;
        assert!(
            time <= time_max,
            "{size} bytes take {time:.1?}, the bound is {time_max:.1?}"
        );
        assert!(
            memory <= memory_max,
            "{size} bytes take {memory} bytes of memory, the bound is {memory_max}"
        );
        (time, memory)
    }

    /// Executes the request of an environment variable and exits. Returns if there is none.
    pub fn start(&self, corpus: &str) {
        if let Ok(directory) = env::var("FUZZ_SEEDS") {
            for (name, bytes) in Corpus::read(corpus).inputs {
                fs::write(Path::new(&directory).join(name), bytes).expect("the directory is writable");
            }
            process::exit(0);
        }
        if let Ok(pattern) = env::var("FUZZ_GROW") {
            drop(panic::take_hook()); // libFuzzer's hook would abort at the first failure
            let mut templates = Corpus::read(corpus).templates;
            templates.retain(|(name, _)| format!("{name}:").contains(&pattern));
            let has_failed = |(name, template): &&(String, Template)| {
                panic::catch_unwind(|| self.grow(name, template)).is_err()
            };
            process::exit((templates.iter().filter(has_failed).count() > 0).into());
        }
    }

    /// Each input is named before it runs, because a stack overflow kills the process.
    fn grow(&self, name: &str, template: &Template) {
        let (fixed, mut count_max) = (template.expand(0).len(), usize::MAX);
        for count in COUNTS {
            let count = count.min(count_max);
            let bytes = template.expand(count);
            eprint!("{name}, {count} repetitions, {} bytes: ", bytes.len());
            let (time, memory) = self.run(&bytes);
            eprintln!("{} ms, {} MiB", time.as_millis(), memory >> 20);
            if count == count_max || bytes.len() == fixed {
                return;
            }
            // The margin is for numbers and lengths, which gain digits.
            count_max = count * (self.bytes_max * 15 / 16 - fixed) / (bytes.len() - fixed);
        }
    }
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}
