//! Findings about the system calls that the monitor saw the seccomp filter deny.

use model::annotations::isolation::{LISTENER_CONTAINER, SECCOMP_LISTENER};
use model::pod_spec::seccomp::{LearnedProfile, Mode, effective_profile};
use nix::errno::Errno;
use oci_spec::runtime::LinuxSeccompAction;
use runtime::monitor::protocol::DeniedSyscall;
use runtime::{capability, seccomp};

use super::RunFacts;
use super::finding::{Finding, Remedy, counted};

/// The most denied calls that get a finding of their own.
const FINDINGS_MAX: usize = 5;
/// Calls that fail with EPERM, and that libraries and language runtimes try in order to detect a feature.
const PROBES: [&str; 8] = [
    "bpf",
    "get_mempolicy",
    "kcmp",
    "keyctl",
    "mbind",
    "perf_event_open",
    "set_mempolicy",
    "userfaultfd",
];

pub(super) fn findings(facts: &RunFacts<'_>) -> Vec<Finding> {
    let Some(spec) = facts
        .pod
        .spec
        .as_ref()
        .filter(|_| !facts.evidence.denied.is_empty())
    else {
        return Vec::new();
    };
    let learned = LearnedProfile::for_container(spec, facts.container);
    let profile = effective_profile(spec, facts.container);
    let file = profile.filter(|profile| profile.r#type == "Localhost" && learned.is_none());
    let file = file.map(|profile| profile.localhost_profile.as_str());
    let enforced = learned.filter(|profile| profile.mode == Mode::Enforce);
    let unlisted = enforced.map(|_| find_unlisted(facts)).unwrap_or_default();
    let others = facts
        .evidence
        .denied
        .iter()
        .filter(|call| !unlisted.contains(call));
    let mut findings = Vec::from_iter(others.map(|call| denied_finding(facts, call, file)));
    findings.sort_by_key(|finding| finding.is_usually_harmless);
    findings.truncate(FINDINGS_MAX);
    let learned = enforced.filter(|_| !unlisted.is_empty());
    let learned = learned.map(|profile| unlisted_finding(facts, profile.config_map, &unlisted));
    learned.into_iter().chain(findings).collect()
}

/// Returns the denied calls that the default profile would have allowed.
fn find_unlisted<'a>(facts: &RunFacts<'a>) -> Vec<&'a DeniedSyscall> {
    let config = &facts.spec.config;
    let capabilities = config
        .process()
        .as_ref()
        .map(capability::bounding)
        .unwrap_or_default();
    let mut unlisted = seccomp::allowed_by_default(&capabilities);
    let profile = config.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    let rules = profile
        .into_iter()
        .flat_map(|profile| profile.syscalls().iter().flatten());
    for rule in rules.filter(|rule| rule.action() == LinuxSeccompAction::ScmpActAllow) {
        unlisted.retain(|name| !rule.names().contains(name));
    }
    let denied = facts.evidence.denied.iter();
    denied.filter(|call| unlisted.contains(&call.name)).collect()
}

fn unlisted_finding(facts: &RunFacts<'_>, config_map: &str, calls: &[&DeniedSyscall]) -> Finding {
    let names = Vec::from_iter(calls.iter().map(|call| call.name.as_str())).join(", ");
    let summary = format!("the learned seccomp profile {config_map} does not list {names}");
    let fix = format!(
        "add the names to the key `{}` of configmap/{config_map}; they apply when the container next starts",
        facts.container.name
    );
    let evidence = calls.iter().map(|call| describe(call)).collect();
    Finding::new(
        "seccomp",
        "SyscallNotLearned",
        summary,
        evidence,
        Remedy::without_patch(fix),
    )
}

/// `file` is the path of the container's profile on the node, if it has one.
fn denied_finding(facts: &RunFacts<'_>, call: &DeniedSyscall, file: Option<&str>) -> Finding {
    let errno = Errno::from_raw(call.errno);
    // ENOSYS is the regular response to a feature test. The call matters if the program complains about that error.
    let is_probe = errno == Errno::ENOSYS || PROBES.contains(&call.name.as_str());
    let is_usually_harmless = is_probe && !facts.output.to_lowercase().contains(&errno.desc().to_lowercase());
    let mut summary = format!(
        "seccomp denied {} of {}",
        counted(call.count, "call"),
        name_with_argument(call)
    );
    let mut change = remedy(facts, call, file);
    if is_usually_harmless {
        summary.push_str("; programs often try it and continue without it");
        change
            .fix
            .insert_str(0, "change nothing unless the program needs it; ");
    }
    Finding {
        is_usually_harmless,
        ..Finding::new("seccomp", "SyscallDenied", summary, vec![describe(call)], change)
    }
}

fn remedy(facts: &RunFacts<'_>, call: &DeniedSyscall, file: Option<&str>) -> Remedy {
    let name = &call.name;
    if name == "seccomp" && call.errno == libc::EBUSY {
        let fix = "the program installs a seccomp listener, and the kernel allows only one: leave it to the container";
        return Remedy::annotate(fix.to_owned(), SECCOMP_LISTENER, LISTENER_CONTAINER);
    }
    if let Some(file) = file {
        return Remedy::without_patch(format!("allow {name} in the profile {file} on the nodes"));
    }
    match seccomp::unlocking_capability(name) {
        Some(needed) => {
            let needed = capability::names(1 << capability::number(needed)).concat();
            let mut remedy = Remedy::add_capabilities(facts, &[needed.replace("CAP_", "")]);
            remedy.fix = format!("the default profile allows {name} with {needed}: {}", remedy.fix);
            remedy
        }
        None => Remedy::change_container(
            format!(
                "no capability allows {name}: use a Localhost profile that allows it, or turn the filter off"
            ),
            facts,
            "securityContext:\n  seccompProfile:\n    type: Unconfined",
        ),
    }
}

fn describe(call: &DeniedSyscall) -> String {
    let (name, count, errno) = (
        name_with_argument(call),
        counted(call.count, "call"),
        Errno::from_raw(call.errno),
    );
    format!("seccomp filter: {name}: {count} failed with {errno:?}")
}

/// Includes the first argument of the calls that the default profile filters by it.
fn name_with_argument(call: &DeniedSyscall) -> String {
    match call.name.as_str() {
        "socket" => format!("socket(family {})", call.first_argument),
        "clone" | "personality" => format!("{}({:#x})", call.name, call.first_argument),
        number if number.starts_with(|first: char| first.is_ascii_digit()) => format!("system call {number}"),
        name => name.to_owned(),
    }
}
