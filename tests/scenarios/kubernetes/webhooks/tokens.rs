//! Requested ServiceAccount tokens.

use serde_json::json;

use super::{Check, Setup};

pub(super) const CHECKS: &[Check] = &[("long-token", long_lifetime_is_shortened_to_a_day)];

fn long_lifetime_is_shortened_to_a_day(setup: &Setup) {
    setup.ctl_ok(&["create", "serviceaccount", "app"]);
    for seconds in [768 * 3600, 1_u64 << 32] {
        let request = json!({ "spec": { "expirationSeconds": seconds } });
        let reply = setup.api.post(&setup.core("serviceaccounts/app/token"), &request);
        let granted = reply.ok()["spec"]["expirationSeconds"]
            .as_u64()
            .expect("a number");
        assert!((86_000..=86_400).contains(&granted), "{granted}");
        assert!(reply.warnings().concat().contains("after 86400 seconds"));
    }
}
