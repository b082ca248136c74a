//! Whom a token of a service account is for (RFC 7519, section 4.1.3). One for somebody else opens nothing at this cluster, so that they
//! can't act as whoever shows it to them.

use std::collections::BTreeSet;

use proto::v1::PodSpec;

use crate::uses;

/// What programs call this cluster's API. Saying nothing means it too.
const OWN: [&str; 2] = [
    "https://kubernetes.default.svc.cluster.local",
    "https://kubernetes.default.svc",
];
/// The longest name: that of a host.
const BYTES_MAX: usize = 253;
/// Most audiences of one token: with more it could be too long to be looked at.
pub const COUNT_MAX: usize = 4;

/// Whether it means this cluster's API.
pub fn is_own(audience: &str) -> bool {
    audience.is_empty() || OWN.contains(&audience)
}

/// Why it can't be one.
pub fn refusal(audience: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\');
    let fits = audience.len() <= BYTES_MAX && audience.bytes().all(is_plain);
    (!fits).then(|| format!("must be a name or URL of at most {BYTES_MAX} characters of ASCII, without spaces, quotes or backslashes"))
}

/// Those of the tokens in a pod's volumes; the cluster's own as the empty one.
pub fn of(pod: &PodSpec) -> BTreeSet<&str> {
    let all = uses::tokens(pod).map(|token| token.audience.as_str());
    all.map(|audience| if is_own(audience) { "" } else { audience })
        .collect()
}
