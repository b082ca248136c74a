//! Properties of the parsers of paths, queries and selectors. An input is the target of a request.

use std::collections::BTreeMap;

use http::{Method, Uri};
use model::Kind;
use model::selector::{Fields, Labels};

use crate::path::{Route, Target};
use crate::proxy::ProxyPath;
use crate::query::{Query, percent_decode};
use crate::request_info::RequestInfo;

/// Checks that percent-encoding does not change a route, and that the parsers of paths agree with each other.
pub fn check(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let route = Route::parse(path).ok();
    let encoded = Vec::from_iter(
        path.split('/')
            .map(|segment| percent_encode(&percent_decode(segment))),
    );
    assert_eq!(Route::parse(&encoded.join("/")).ok(), route);
    let uri = text.parse::<Uri>().ok().filter(|uri| uri.path() == path);
    let info = uri.and_then(|uri| RequestInfo::parse(&Method::GET, &uri).ok());
    let (is_proxied, mut kind) = (ProxyPath::parse(path).is_some(), Kind::Pod);
    if let Some(Route::Objects(target)) = route {
        assert!(!is_proxied || target.subresource.is_some_and(|it| it.name == "proxy"));
        check_target(&target, info);
        kind = target.kind;
    }

    let reparsed = Query::parse(&format!("a={}&b", percent_encode(query)));
    assert_eq!(reparsed.text("a"), query);
    let query = Query::parse(query);
    let failures = [
        query.check_timeout().err(),
        query.flag("watch").err(),
        query.number("limit").err(),
    ];
    assert!(failures.iter().flatten().all(|failure| failure.code() == 400));
    check_labels(query.text("labelSelector"));
    check_fields(query.text("fieldSelector"), kind);
}

fn check_target(target: &Target, info: Option<RequestInfo>) {
    let Target {
        kind,
        namespace,
        name,
        ..
    } = target;
    match name.is_empty() {
        true => assert!(target.subresource.is_none(), "a collection has a subresource"),
        false => assert_eq!(kind.namespaced(), !namespace.is_empty()),
    }
    // `RequestInfo` also splits at `%2F`. No object has a slash in its name.
    if let Some(info) = info.filter(|_| !namespace.contains('/') && !name.contains('/')) {
        assert_eq!(info.resource.split('/').next(), Some(kind.plural()));
        assert_eq!(info.namespace, *namespace);
        assert!(name.is_empty() || info.name == *name);
    }
}

fn check_labels(text: &str) {
    let Ok(selector) = Labels::parse(text) else { return };
    assert_eq!(
        selector.is_empty(),
        text.trim().is_empty(),
        "only an empty selector selects everything"
    );
    assert_eq!(Labels::parse(&selector.to_string()).as_ref(), Ok(&selector));
    // Indexes rely on the required labels.
    let required = selector
        .required_labels()
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut labels = BTreeMap::from_iter(required);
    assert!(labels.pop_last().is_none() || !selector.matches(&labels));
}

fn check_fields(text: &str, kind: Kind) {
    let Ok(selector) = Fields::parse(text) else { return };
    assert_eq!(
        selector.is_empty(),
        text.trim().is_empty(),
        "only an empty selector selects everything"
    );
    // RBAC authorizes a list by this name.
    if let (Ok(()), Some(name)) = (selector.validate_for_kind(kind), selector.name()) {
        let other =
            selector.matches_known(|path| (path == ["metadata", "name"]).then(|| format!("{name}x").into()));
        assert_eq!(other, Some(false));
    }
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

#[test]
fn corpus_is_routed_consistently_and_its_selectors_round_trip() {
    testkit::corpus::replay("api_path", check);
}
