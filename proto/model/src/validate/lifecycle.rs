//! Validates a container's lifecycle hooks.

use proto::v1::lifecycle_handler::Handler;
use proto::v1::{Container, Lifecycle, LifecycleHandler, PodSpec};

use super::{Errors, probe};
use crate::default::GRACE_SECONDS;
use crate::text::excerpt;

pub(super) fn validate_lifecycle(
    errors: &mut Errors,
    path: &str,
    lifecycle: &Lifecycle,
    container: &Container,
    pod: &PodSpec,
) {
    for (field, hook) in [
        ("postStart", &lifecycle.post_start),
        ("preStop", &lifecycle.pre_stop),
    ] {
        if let Some(hook) = hook {
            validate_handler(errors, &format!("{path}.{field}"), hook, container, pod);
        }
    }
    if !lifecycle.stop_signal.is_empty() && !is_signal(&lifecycle.stop_signal) {
        errors.add(
            format!("{path}.stopSignal"),
            format!(
                "must be the name of a signal, as SIGTERM or SIGRTMIN+3, is `{}`",
                excerpt(&lifecycle.stop_signal)
            ),
        );
    }
}

/// Whether `name` is a Linux signal name that Kubernetes accepts (core/v1, Signal).
fn is_signal(name: &str) -> bool {
    let Some(name) = name.strip_prefix("SIG") else {
        return false;
    };
    // SIGRTMIN is 34 and SIGRTMAX 64.
    let offset = |rest: &str, sign: char, most: u32| {
        let digits = rest.strip_prefix(sign);
        rest.is_empty()
            || digits.is_some_and(|digits| digits.parse().is_ok_and(|offset| (1..=most).contains(&offset)))
    };
    match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => offset(rest, '+', 15),
        (_, Some(rest)) => offset(rest, '-', 14),
        _ => SIGNALS.contains(&name),
    }
}

/// The standard signal names, without aliases.
const SIGNALS: [&str; 31] = [
    "ABRT", "ALRM", "BUS", "CHLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "KILL", "PIPE", "PROF", "PWR",
    "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP", "TTIN", "TTOU", "URG", "USR1", "USR2",
    "VTALRM", "WINCH", "XCPU", "XFSZ",
];

fn validate_handler(
    errors: &mut Errors,
    path: &str,
    hook: &LifecycleHandler,
    container: &Container,
    pod: &PodSpec,
) {
    match &hook.handler {
        Some(Handler::Exec(exec)) => probe::validate_exec(errors, &format!("{path}.exec"), exec),
        Some(Handler::HttpGet(get)) => {
            probe::validate_http_get(errors, &format!("{path}.httpGet"), get, container)
        }
        Some(Handler::Sleep(sleep)) => {
            let grace = pod.termination_grace_period_seconds.unwrap_or(GRACE_SECONDS);
            if !(0..=grace.max(0)).contains(&sleep.seconds) {
                let message = format!(
                    "must be from 0 to the {grace} s of the pod's grace period, is {}; or raise terminationGracePeriodSeconds",
                    sleep.seconds
                );
                errors.add(format!("{path}.sleep.seconds"), message);
            }
        }
        None => errors.add_required(path, "one of exec, httpGet and sleep is required"),
    }
}
