//! Properties of the times of renewals and retries.

use proptest::prelude::*;

use super::ca::DAY;
use super::cluster::START;
use crate::client::Error;
use crate::plan::schedule::{renewal_time, retry};
use crate::secret::Issued;

proptest! {
    #[test]
    fn renewal_is_after_the_issuance_and_before_the_expiry_for_any_window(
        left in 3..400 * DAY,
        backdating in 0..DAY,
        window in prop::option::of((0..2 * START, 1..START)),
        chain_digest in "[a-f0-9]{8}",
    ) {
        let (not_before, not_after) = (START - backdating, START + left);
        let issued = Issued { not_before, not_after, issued_at: START, chain_digest, ..Issued::default() };
        let time = renewal_time(&issued, window.map(|(start, length)| start..start + length));
        prop_assert!(START < time && time <= not_after - left / 10);
    }

    #[test]
    fn backoff_grows_up_to_a_limit_and_leaves_attempts_before_the_expiry(
        failures in prop_oneof![1..20, 1..i32::MAX],
        left in 60..90 * DAY,
        seed in "[a-f0-9]{8}",
    ) {
        for (error, longest) in [(Error::Interrupted(String::new()), 900), (Error::Rejected(String::new()), DAY / 4)] {
            let wait = |failures, expiry| retry(&error, failures, expiry, &seed, START).time - START;
            let (this, next) = (wait(failures, None), wait(failures + 1, None));
            prop_assert!((2..=longest * 11 / 10).contains(&this));
            prop_assert!(next > this || next >= longest);
            prop_assert!(wait(failures, Some(START + left)) < left / 3);
        }
    }
}
