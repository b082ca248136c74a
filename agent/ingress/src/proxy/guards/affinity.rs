//! Session affinity by a cookie. Pure.
//!
//! The cookie lists tags of pods, the newest first. One cookie can therefore cover the paths of several Services. A tag is a hash of the
//! pod's address and the Ingress's id, so every node computes the same one and clients learn no address.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use model::kinds::ingress::nginx::CookieAffinity;

use crate::proxy::head::Fields;

/// The maximum number of tags in a cookie. A new tag replaces the oldest one.
const TAGS_MAX: usize = 4;

/// Returns the first pod in the request's cookie that is among `pods`.
pub(super) fn pinned_pod(
    id: u64,
    settings: &CookieAffinity,
    request: &Fields,
    pods: &[SocketAddr],
) -> Option<SocketAddr> {
    tags(settings, request).find_map(|wanted| pods.iter().copied().find(|pod| tag(id, *pod) == wanted))
}

/// Returns the cookie's value after `pod` has responded, or `None` if the cookie already names that pod.
pub(super) fn new_value(
    id: u64,
    settings: &CookieAffinity,
    request: &Fields,
    pod: SocketAddr,
) -> Option<String> {
    let new = tag(id, pod);
    if tags(settings, request).any(|old| old == new) {
        return None;
    }
    let all = std::iter::once(new).chain(tags(settings, request)).take(TAGS_MAX);
    Some(Vec::from_iter(all.map(|tag| format!("{tag:016x}"))).join("."))
}

/// Returns the value of `Set-Cookie`.
pub(super) fn format_cookie(
    settings: &CookieAffinity,
    value: &str,
    rule_path: &str,
    is_secure: bool,
) -> String {
    // A prefix rule for `/shop/` also matches `/shop`. A `;` would begin another attribute.
    let is_usable = |path: &&str| {
        path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';')
    };
    let rule_path = Some(rule_path.trim_end_matches('/')).filter(is_usable);
    let path = settings.path.as_deref().or(rule_path).unwrap_or("/");
    let secure = if is_secure || settings.is_secure {
        "; Secure"
    } else {
        ""
    };
    format!(
        "{}={value}; Path={path}{secure}{}",
        settings.name, settings.attributes
    )
}

/// Returns the tags in the request's cookie.
fn tags<'a>(settings: &CookieAffinity, request: &'a Fields) -> impl Iterator<Item = u64> + use<'a> {
    let value = request.cookie(&settings.name);
    let value = value
        .and_then(|value| str::from_utf8(value).ok())
        .unwrap_or_default();
    value
        .split('.')
        .take(TAGS_MAX)
        .filter_map(|tag| u64::from_str_radix(tag, 16).ok())
}

fn tag(id: u64, pod: SocketAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (id, pod).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> CookieAffinity {
        CookieAffinity {
            name: "route".to_owned(),
            path: None,
            is_secure: false,
            attributes: "; HttpOnly".to_owned(),
        }
    }

    #[test]
    fn one_cookie_pins_a_pod_of_each_of_the_latest_services() {
        let pods: Vec<SocketAddr> = (1..=5)
            .map(|last| SocketAddr::from(([10, 0, 0, last], 80)))
            .collect();
        let mut request = Fields::from_iter([("Cookie", "route=1700000000.123.45.6|not-a-tag")]);
        for pod in &pods {
            let value = new_value(7, &settings(), &request, *pod).unwrap();
            request.set("Cookie", format!("router=1; route={value}; other=2"));
            assert_eq!(new_value(7, &settings(), &request, *pod), None);
        }
        let pinned = |id, pods| pinned_pod(id, &settings(), &request, pods);
        assert_eq!(pinned(7, &pods), Some(pods[4]));
        assert_eq!(pinned(7, &pods[..2]), Some(pods[1]));
        assert_eq!(pinned(7, &pods[..1]), None, "the oldest tag was replaced");
        assert_eq!(pinned(8, &pods), None, "another Ingress");
    }

    #[test]
    fn rule_path_cannot_add_a_cookie_attribute() {
        let cookie = |path, is_secure| format_cookie(&settings(), "1", path, is_secure);
        assert_eq!(cookie("/shop/", true), "route=1; Path=/shop; Secure; HttpOnly");
        assert_eq!(cookie("/a;Domain=test", false), "route=1; Path=/; HttpOnly");
    }
}
