//! Rejects a second implementation of a shared mechanism. The patterns find the usual spellings; other spellings need a reviewer.

use regex::Regex;

use crate::finding::Finding;
use crate::rust::product_modules;
use crate::source::SourceFile;

struct Mechanism {
    /// Matches code that implements the mechanism.
    pattern: &'static str,
    /// The prefixes of the paths that may contain such code.
    owners: &'static [&'static str],
    advice: &'static str,
}

const MECHANISMS: &[Mechanism] = &[
    Mechanism {
        pattern: concat!(
            r"(?i)(delay|pause|backoff|wait|interval|retry)\w*\s*(\*= *2|= [^;]*(delay|pause|backoff|wait|interval|retry)\w* \* 2\b|<<|\.(saturating|checked)_mul\(2\)|\.mul_f\d+\([1-9])",
            r"|(<< |shl\(|pow\()\(*[\w.]*(attempt|failure|retr[iy]|tries)\w*([^.\w]|\.\w+\()"
        ),
        owners: &["proto/base/"],
        advice: "this is an exponential backoff; use base::Backoff",
    },
    Mechanism {
        pattern: r"\bclient::(conn|legacy)\b|\bureq::(get|head|post|put|patch|delete|run|agent)\(|\bAgent::(new_with|with_parts|config_builder)|\breqwest::",
        // Probes and the tunnel send requests inside the cluster, over their own connections.
        owners: &[
            "proto/http/",
            "agent/src/pod/probe/",
            "controller/nodes/src/tunnel",
        ],
        advice: "this is an HTTP client; use the crate `outbound`",
    },
    Mechanism {
        pattern: r"\brustls_native_certs::",
        owners: &["proto/http/"],
        advice: "this loads the system's root certificates; use the crate `outbound`",
    },
    Mechanism {
        pattern: r"wait_for\([^;!]*\bis_me\b|\bleadership\w*\.changed\(\)",
        owners: &["controller/raft/"],
        advice: "this is a term loop; add a task to controller/tasks/src/lib.rs",
    },
    Mechanism {
        pattern: r"\b(trace|debug|info|warn|error)!\(\s*target:",
        owners: &["agent/src/volumes/size.rs"], // has two released targets
        advice: "this overrides a log target; add a row to proto/daemon/src/log/targets.rs",
    },
    Mechanism {
        pattern: r"(\.level\(\)|schema_level|agent_level\(\w+\))\s+[<>]=? (\d|Feature::)",
        owners: &[],
        advice: "this is a schema gate; use State::supports or Feature::is_in",
    },
    Mechanism {
        pattern: r"\bsimulation::(install|make_strict)\b",
        owners: &["controller/src/simulated_host.rs"],
        advice: "only tests may enable the simulation or its checks",
    },
];

/// Reports product code that implements a shared mechanism outside its owners.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let modules = Vec::from_iter(product_modules(files).map(|module| (&module.file.path, module.code())));
    let mut findings = Vec::new();
    for mechanism in MECHANISMS {
        let pattern = Regex::new(mechanism.pattern).expect("a valid pattern");
        let is_owner = |path: &str| mechanism.owners.iter().any(|owner| path.starts_with(owner));
        for (path, code) in modules.iter().filter(|(path, _)| !is_owner(path)) {
            for found in pattern.find_iter(code) {
                let line = code[..found.start()].matches('\n').count() + 1;
                findings.push(Finding::new(path, line, mechanism.advice));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    #[test]
    fn second_implementations_are_reported() {
        for (code, advice) in [
            ("delay *= 2;", "backoff"),
            ("retry_after = retry_after.mul_f64(1.5);", "backoff"),
            ("leadership.changed().await", "term loop"),
            ("pause = (pause * 2).min(PAUSE_MAX);", "backoff"),
            ("FIRST.saturating_mul(1 << self.failures.min(16))", "backoff"),
            ("sleep(FIRST * 2_u32.pow(attempt))", "backoff"),
            ("use hyper::client::conn::http1;", "HTTP client"),
            ("ureq::Agent::new_with_config(config)", "HTTP client"),
            ("rustls_native_certs::load_native_certs()", "root certificates"),
            ("leadership.wait_for(|now| now.is_me).await", "term loop"),
            ("tracing::warn!(\n    target: \"old\",", "log target"),
            ("if state.level() >= 17 {", "schema gate"),
        ] {
            let findings = run_check(check, &[("agent/src/a.rs", &format!("//! A.\n{code}"))]);
            assert!(
                matches!(&findings[..], [one] if one.starts_with("agent/src/a.rs:2: ") && one.contains(advice)),
                "{code}: {findings:?}"
            );
        }
    }

    #[test]
    fn owners_tests_and_other_arithmetic_are_allowed() {
        let files = [
            ("proto/base/src/backoff.rs", "delay *= 2;"),
            ("agent/src/a/tests.rs", "delay *= 2;"),
            ("agent/src/a.rs", "mask |= 1 << bit;\ncapacity *= 2;"),
        ];
        assert_eq!(run_check(check, &files), [""; 0]);
    }
}
