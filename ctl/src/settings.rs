//! Reports environment variables that appear to select the cluster or the namespace, but that `ctl` does not read.
//!
//! Other `BULKHEAD_*` variables may be meant for the daemons, which `ctl dev` starts and which report their own unknown settings.

use crate::output::Output;

const CONFIG_VARIABLE: &str = "BULKHEAD_CONFIG";
/// The names that users expect, each with the supported alternative.
const ALTERNATIVES: [(&str, &str); 3] = [
    (CONFIG_VARIABLE, CONFIG_VARIABLE),
    ("BULKHEAD_CONTEXT", "--context"),
    ("BULKHEAD_NAMESPACE", "--namespace"),
];
/// A name with more typing mistakes than this is probably another setting.
const EDITS_MAX: usize = 2;

/// Prints a warning for each such variable.
pub(crate) fn warn_about_unknown(out: &mut Output) {
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if let Some(alternative) = find_alternative(&name) {
            out.note(format_args!(
                "warning: ignoring the unknown setting {name}; use {alternative}"
            ));
        }
    }
}

fn find_alternative(name: &str) -> Option<&'static str> {
    let upper = name.to_ascii_uppercase();
    if name == CONFIG_VARIABLE || !upper.starts_with("BULKHEAD_") {
        return None;
    }
    let mut alternatives = ALTERNATIVES.into_iter();
    let near = alternatives.find(|(expected, _)| strsim::osa_distance(&upper, expected) <= EDITS_MAX);
    near.map(|(_, alternative)| alternative)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_that_are_meant_for_ctl_are_reported() {
        for (name, alternative) in [
            ("BULKHEAD_CONFIG", None),
            ("BULKHEAD_CONFIG_DIR", None),
            ("BULKHEAD_NAME", None),
            ("BULKHEAD_CONFG", Some("BULKHEAD_CONFIG")),
            ("BULKHEAD_CONTXT", Some("--context")),
            ("bulkhead_namespace", Some("--namespace")),
        ] {
            assert_eq!(find_alternative(name), alternative, "{name}");
        }
    }
}
