//! Compares the 5xx rate of a canary with that of the stable pods.

use proto::v1::CanaryTraffic;

/// The requests that each group needs before a comparison. With fewer, the test's approximation does not hold.
const REQUESTS_MIN: i64 = 20;
/// The G statistic from which a difference counts. With equal rates, one comparison exceeds it with a probability of about one in a
/// million, which leaves room for repeating the comparison during the whole canary.
const G_MIN: f64 = 23.0;

/// Whether the canary's error rate is higher than chance can explain: a one-sided likelihood-ratio test (G-test) of the 2×2 table.
pub fn is_canary_worse(traffic: &CanaryTraffic) -> bool {
    if traffic.canary_requests.min(traffic.stable_requests) < REQUESTS_MIN {
        return false;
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
    canary.0 / canary.1 > common_rate && 2.0 * (deviation(canary) + deviation(stable)) >= G_MIN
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
    format!(
        "{} of {} requests to canary pods got a 5xx response, against {} of {} to stable pods",
        traffic.canary_errors, traffic.canary_requests, traffic.stable_errors, traffic.stable_requests
    )
}
