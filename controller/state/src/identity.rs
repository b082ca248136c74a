//! Deterministic names and uids, derived from a hash of their origin.

use sha2::{Digest, Sha256};

/// Derives a uid from parts that are unique together.
pub fn uid(parts: &[&str]) -> String {
    model::name::uid(first_bytes(&digest(parts)))
}

/// Returns `prefix` with a suffix of five letters and digits, truncated to a valid name.
pub fn name(prefix: &str, parts: &[&str]) -> String {
    model::name::generate(prefix, first_bytes(&digest(parts)))
}

/// Derives a name and a uid from the same parts.
pub fn name_and_uid(prefix: &str, parts: &[&str]) -> (String, String) {
    let digest = digest(parts);
    let name = model::name::generate(prefix, first_bytes(&digest));
    (name, model::name::uid(first_bytes(&digest)))
}

/// Derives an endless sequence from one digest. The uids are unique, but a name may repeat.
pub fn names_and_uids(prefix: String, parts: &[&str]) -> impl Iterator<Item = (String, String)> + use<> {
    /// 2^128 divided by the golden ratio, made odd, so that its multiples are evenly spaced (Knuth, TAOCP 3, section 6.4).
    const STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let begin = u128::from_be_bytes(first_bytes(&digest(parts)));
    (0..).map(move |counter| {
        let bytes = begin.wrapping_add(STEP.wrapping_mul(counter)).to_be_bytes();
        (
            model::name::generate(&prefix, first_bytes(&bytes)),
            model::name::uid(bytes),
        )
    })
}

fn first_bytes<const N: usize>(digest: &[u8]) -> [u8; N] {
    std::array::from_fn(|at| digest[at])
}

fn digest(parts: &[&str]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for part in parts {
        // The length prefix distinguishes ["ab", "c"] from ["a", "bc"].
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part.as_bytes());
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn part_boundaries_affect_the_hash() {
        assert_ne!(uid(&["ab", "c"]), uid(&["a", "bc"]));
        assert_ne!(name("p-", &["ab", "c"]), name("p-", &["a", "bc"]));
    }

    #[test]
    fn consecutive_batches_get_distinct_names_and_uids() {
        let order = |revision| {
            names_and_uids("web-".to_owned(), &["set", revision])
                .take(500)
                .collect::<Vec<_>>()
        };
        let (names, uids): (BTreeSet<_>, BTreeSet<_>) = order("1").into_iter().chain(order("2")).unzip();
        assert_eq!((names.len(), uids.len()), (1000, 1000));
        assert_eq!(order("1"), order("1"));
    }

    #[test]
    fn long_prefix_is_truncated() {
        assert!(name(&"a".repeat(253), &["x"]).len() <= 253);
    }
}
