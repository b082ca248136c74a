//! Compares the error rate of a canary with that of the stable pods. Every attempt of the ingress proxy counts as a request.

use proto::v1::CanaryTraffic;

/// The failed requests that abort a canary at the least. A canary that hangs blocks its clients, so it completes few requests.
const ERRORS_MIN: i64 = 5;
/// The failed requests that abort a canary without any success, if no stable pod has failed a request. The canary may be the only pod.
const OUTAGE_ERRORS_MIN: i64 = 20;
/// The G statistic from which a difference counts. With equal rates, one comparison exceeds it with a probability of about one in a
/// million, which leaves room for repeating the comparison during the whole canary.
const G_MIN: f64 = 23.0;

/// The G statistic that postpones a promotion. With equal rates, its probability is about one in a thousand.
const G_SUSPECT: f64 = 9.5;

/// The judgement of a canary's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The requests show no fault of the canary.
    Acceptable,
    /// Only the stable pods have completed requests. The canary's requests may hang, because a request counts when it finishes.
    Silent,
    /// The canary has unanswered requests that may hang. They may also be slow, or long polls.
    Stalled,
    /// Like `Stalled`, but no pod shows long polls: the stable pods respond promptly, and the canary has answered no slow request.
    Hanging,
    /// The canary has more errors, but too few requests to exclude chance.
    Suspect,
    /// The canary has more errors than chance can explain.
    Worse,
}

/// Judges a canary by its requests.
pub fn judge_canary(traffic: &CanaryTraffic) -> Verdict {
    match judge_finished(traffic) {
        Verdict::Acceptable | Verdict::Silent if traffic.canary_stalled > 0 => judge_stalled(traffic),
        verdict => verdict,
    }
}

/// Accepts the canary's unanswered requests only with evidence that they are long polls.
fn judge_stalled(traffic: &CanaryTraffic) -> Verdict {
    let after_timeouts = CanaryTraffic {
        canary_requests: traffic.canary_requests.saturating_add(traffic.canary_stalled),
        canary_errors: traffic.canary_errors.saturating_add(traffic.canary_stalled),
        stable_requests: traffic.stable_requests.saturating_add(traffic.stable_stalled),
        stable_errors: traffic.stable_errors.saturating_add(traffic.stable_stalled),
        ..CanaryTraffic::default()
    };
    let is_excessive = judge_finished(&after_timeouts) != Verdict::Acceptable;
    let resembles_stable = traffic.stable_stalled > 0 && traffic.canary_requests > traffic.canary_errors;
    let is_stable_prompt = traffic.stable_requests > 0 && traffic.stable_stalled == 0;
    match is_excessive {
        true if is_stable_prompt && traffic.canary_slow == 0 => Verdict::Hanging,
        false if resembles_stable || traffic.canary_slow >= traffic.canary_stalled => Verdict::Acceptable,
        _ => Verdict::Stalled,
    }
}

fn judge_finished(traffic: &CanaryTraffic) -> Verdict {
    let CanaryTraffic {
        canary_requests,
        canary_errors,
        stable_requests,
        stable_errors,
        ..
    } = *traffic;
    if canary_requests == 0 && stable_requests > 0 {
        return Verdict::Silent;
    }
    let statistic = g_statistic(traffic);
    let is_outage = canary_errors >= canary_requests.max(OUTAGE_ERRORS_MIN) && stable_errors == 0;
    let mostly_fails = canary_errors > canary_requests / 2 && stable_errors <= stable_requests / 4;
    if is_outage || (canary_errors >= ERRORS_MIN && statistic >= G_MIN) {
        Verdict::Worse
    } else if mostly_fails || (canary_errors > 1 && statistic >= G_SUSPECT) {
        Verdict::Suspect
    } else {
        Verdict::Acceptable
    }
}

/// Returns the statistic of a one-sided likelihood-ratio test (G-test) of the 2×2 table. It is 0 unless the canary's rate is higher.
fn g_statistic(traffic: &CanaryTraffic) -> f64 {
    if traffic.canary_requests.min(traffic.stable_requests) <= 0 {
        return 0.0;
    }
    let [canary, stable] = [
        (traffic.canary_errors, traffic.canary_requests),
        (traffic.stable_errors, traffic.stable_requests),
    ]
    .map(|(errors, requests)| (errors as f64, requests as f64));
    let common_rate = (canary.0 + stable.0) / (canary.1 + stable.1);
    let deviation = |(errors, requests): (f64, f64)| {
        cell(errors, requests * common_rate) + cell(requests - errors, requests * (1.0 - common_rate))
    };
    match canary.0 / canary.1 > common_rate {
        true => 2.0 * (deviation(canary) + deviation(stable)),
        false => 0.0,
    }
}

/// Returns one cell's term of the G statistic.
fn cell(observed: f64, expected: f64) -> f64 {
    match observed > 0.0 {
        true => observed * (observed / expected).ln(),
        false => 0.0,
    }
}

/// Describes both error rates.
pub fn describe_traffic(traffic: &CanaryTraffic) -> String {
    let unanswered = match traffic.canary_stalled {
        0 => String::new(),
        count => format!(
            "; {count} more are unanswered, against {}",
            traffic.stable_stalled
        ),
    };
    format!(
        "{} of {} requests to canary pods got a 5xx response or none, against {} of {} to stable pods{unanswered}",
        traffic.canary_errors, traffic.canary_requests, traffic.stable_errors, traffic.stable_requests
    )
}
