//! Audiences of ServiceAccount tokens (RFC 7519, section 4.1.3). This cluster rejects a token for another audience, so the
//! recipient of such a token cannot impersonate its sender.

use std::collections::BTreeSet;

use proto::v1::PodSpec;

use crate::pod_spec::references;

/// The audiences that identify this cluster's API. An empty audience does too.
const CLUSTER_AUDIENCES: [&str; 2] = [
    "https://kubernetes.default.svc.cluster.local",
    "https://kubernetes.default.svc",
];
/// Maximum length of an audience, equal to that of a host name.
const BYTES_MAX: usize = 253;
/// Maximum number of audiences in one token. More could make the token exceed the size limit for verification.
pub const COUNT_MAX: usize = 4;

/// Whether the audience identifies this cluster's API.
pub fn is_cluster_audience(audience: &str) -> bool {
    audience.is_empty() || CLUSTER_AUDIENCES.contains(&audience)
}

/// Returns the reason why an audience is invalid, if it is.
pub fn validation_error(audience: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\');
    let fits = audience.len() <= BYTES_MAX && audience.bytes().all(is_plain);
    (!fits).then(|| format!("must be a name or URL of at most {BYTES_MAX} characters of ASCII, without spaces, quotes or backslashes"))
}

/// Returns the audiences of the tokens in a pod's volumes. The cluster's own audience is returned as an empty string.
pub fn pod_audiences(pod: &PodSpec) -> BTreeSet<&str> {
    let all = references::tokens(pod).map(|token| token.audience.as_str());
    all.map(|audience| {
        if is_cluster_audience(audience) {
            ""
        } else {
            audience
        }
    })
    .collect()
}
