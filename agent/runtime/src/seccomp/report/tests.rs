//! Compares reporting and learned filters with the default filter, for every system call.

use std::collections::BTreeSet;

use nix::libc::{EPERM, SYS_mkdirat, SYS_uname};
use oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction};

use super::*;
use crate::capability;
use crate::seccomp::{Unlisted, allowed_by_default, compile, default_profile, restricted_profile};

/// The calling conventions of this machine, the native one first: the AUDIT_ARCH value, the first number, and the number of seccomp(2).
const ABIS: &[(u32, u32, u32)] = if cfg!(target_arch = "aarch64") {
    &[(0xc000_00b7, 0, 277), (0x4000_0028, 0, 383)]
} else {
    &[
        (0xc000_003e, 0, 317),
        (0xc000_003e, X32_BIT, X32_BIT | 317),
        (0x4000_0003, 0, 354),
    ]
};
const NATIVE: u32 = ABIS[0].0;
const SECCOMP: u32 = ABIS[0].2;

fn default_filter() -> Vec<Instruction> {
    compile::compile(&default_profile(&capability::DEFAULT)).unwrap()
}

fn restricted_filter(listed: &BTreeSet<String>, unlisted: Unlisted) -> Vec<Instruction> {
    compile::compile(&restricted_profile(&capability::DEFAULT, listed, unlisted)).unwrap()
}

/// Every system call of each calling convention, with first arguments that the default profile distinguishes.
fn all_calls() -> impl Iterator<Item = Notification> {
    let numbers = ABIS
        .iter()
        .flat_map(|&(arch, first, _)| (first..first + 550).map(move |number| (arch, number)));
    numbers.flat_map(|(arch, number)| {
        [0, 2, 38, 0x1000_0000, 1 << 32].map(|first| Notification {
            id: 0,
            arch,
            number,
            arguments: [first, 0, 1, 0, 0, 0],
        })
    })
}

fn result(program: &[Instruction], call: &Notification) -> u32 {
    run(program, call.arch, call.number, Some(&call.arguments)).unwrap()
}

/// Returns the result that the caller observes after the supervisor has responded.
fn observed(filter: &ReportingFilter, call: &Notification) -> u32 {
    match result(&filter.0, call) {
        result if result & ACTION_MASK != NOTIFY => result,
        _ => match filter.decide(call).response {
            Response::Execute => ALLOW,
            Response::Fail(errno) => ERRNO | errno.cast_unsigned(),
        },
    }
}

/// Counts the instructions on the path of a call, by finding each one whose replacement changes the result.
fn path_length(program: &[Instruction], call: &Notification) -> usize {
    const MARKER: u32 = 1;
    let (positions, mut program) = (0..program.len(), program.to_vec());
    let is_on_path = |at: &usize| {
        let marker = Instruction {
            code: RETURN,
            jt: 0,
            jf: 0,
            k: MARKER,
        };
        let original = std::mem::replace(&mut program[*at], marker);
        let is_reached = result(&program, call) == MARKER;
        program[*at] = original;
        is_reached
    };
    positions.filter(is_on_path).count()
}

#[test]
fn reporting_changes_no_result_and_notifies_only_denied_calls() {
    let plain = default_filter();
    let filter = ReportingFilter::new(&plain, Reporting::Denied).unwrap();
    for call in all_calls() {
        let expected = result(&plain, &call);
        assert_eq!(observed(&filter, &call), expected, "{call:?}");
        let is_reported = expected != ALLOW && call.number & !X32_BIT != CLONE3;
        assert_eq!(
            result(&filter.0, &call) & ACTION_MASK == NOTIFY,
            is_reported,
            "{call:?}"
        );
    }
}

/// The kernel skips the filter for a call that it allows regardless of the arguments (kernel/seccomp.c, `seccomp_cache_prepare`).
#[test]
fn allowed_calls_execute_no_more_instructions_than_before() {
    let plain = default_filter();
    let filter = ReportingFilter::new(&plain, Reporting::Denied).unwrap();
    let executed =
        |program: &[Instruction], call: &Notification| match run(program, call.arch, call.number, None) {
            Some(ALLOW) => 0,
            _ => path_length(program, call),
        };
    let is_compared =
        |call: &Notification| call.arch == NATIVE && call.number < X32_BIT && call.number != SECCOMP;
    let mut filtered = BTreeSet::new();
    for call in all_calls()
        .filter(is_compared)
        .filter(|call| result(&plain, call) == ALLOW)
    {
        let (before, after) = (executed(&plain, &call), executed(&filter.0, &call));
        assert!(
            after <= before,
            "{call:?}: {before} instructions before, {after} after"
        );
        filtered.extend((after > 0).then(|| syscall_name(call.arch, call.number)));
    }
    assert_eq!(Vec::from_iter(filtered), ["clone", "personality", "socket"]);
}

#[test]
fn second_listener_is_denied_in_every_calling_convention() {
    let filter = ReportingFilter::new(&default_filter(), Reporting::Denied).unwrap();
    for &(arch, _, number) in ABIS {
        let call = |flags, program| Notification {
            id: 0,
            arch,
            number,
            arguments: [1, flags, program, 0, 0, 0],
        };
        assert_eq!(result(&filter.0, &call(1, 0x1000)), ALLOW);
        assert_eq!(filter.decide(&call(9, 0x1000)).response, Response::Fail(EBUSY));
        let feature_test = filter.decide(&call(8, 0));
        assert_eq!(
            (feature_test.response, feature_test.is_counted),
            (Response::Fail(EFAULT), false)
        );
    }
}

#[test]
fn filter_that_could_block_the_start_is_not_rewritten() {
    let mut profile = LinuxSeccomp::default();
    profile
        .set_default_action(LinuxSeccompAction::ScmpActErrno)
        .set_default_errno_ret(Some(EPERM.cast_unsigned()));
    assert!(ReportingFilter::new(&compile::compile(&profile).unwrap(), Reporting::Denied).is_none());
}

#[test]
fn learned_profile_never_allows_more_than_the_default() {
    let plain = default_filter();
    let everything = BTreeSet::from_iter(all_calls().map(|call| syscall_name(call.arch, call.number)));
    assert!(everything.contains("mount") && !allowed_by_default(&capability::DEFAULT).contains("mount"));
    let enforced = restricted_filter(&everything, Unlisted::Deny);
    for call in all_calls().filter(|call| result(&enforced, call) == ALLOW) {
        assert_eq!(result(&plain, &call), ALLOW, "{call:?}");
    }
}

#[test]
fn audit_mode_behaves_like_the_default_and_reports_unlisted_calls() {
    let plain = default_filter();
    let listed = BTreeSet::from(["uname".to_owned()]);
    let filter = ReportingFilter::new(
        &restricted_filter(&listed, Unlisted::Log),
        Reporting::DeniedAndLogged,
    )
    .unwrap();
    for call in all_calls() {
        assert_eq!(observed(&filter, &call), result(&plain, &call), "{call:?}");
    }
    let (uname, mkdir) = (SYS_uname as u32, SYS_mkdirat as u32);
    assert_eq!(run(&filter.0, NATIVE, uname, None), Some(ALLOW));
    assert_eq!(run(&filter.0, NATIVE, mkdir, None), Some(NOTIFY));
    let enforced = restricted_filter(&listed, Unlisted::Deny);
    assert_eq!(
        run(&enforced, NATIVE, mkdir, None),
        Some(ERRNO | ENOSYS.cast_unsigned())
    );
}
