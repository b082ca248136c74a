//! Cross-origin resource sharing (ingress-nginx, the template `CORS` in nginx.tmpl). Pure.

use http::Method;
use model::kinds::ingress::nginx::{Cors, Origins};

use crate::proxy::head::{RequestHead, ResponseHead};

/// Whether the proxy answers a request itself. As in ingress-nginx, that is every `OPTIONS` request of an allowed origin.
pub(super) fn is_preflight(policy: &Cors, request: &RequestHead) -> bool {
    request.method == Method::OPTIONS && allowed_origin(policy, request).is_some()
}

/// Sets the CORS fields of a response to an allowed origin. They replace the backend's own.
pub(super) fn set_fields(policy: &Cors, request: &RequestHead, response: &mut ResponseHead) {
    let fields = &mut response.fields;
    // Fetch standard, "CORS protocol and HTTP caches". ingress-nginx omits this field, so a cache can mix up origins.
    if policy.origins != Origins::Any
        && !fields
            .list("Vary")
            .any(|name| name.eq_ignore_ascii_case(b"Origin"))
    {
        fields.append("Vary", "Origin");
    }
    let Some(origin) = allowed_origin(policy, request) else {
        return;
    };
    fields.set("Access-Control-Allow-Origin", origin);
    for (name, value) in &policy.headers {
        fields.set(name, value);
    }
}

fn allowed_origin<'a>(policy: &Cors, request: &'a RequestHead) -> Option<&'a str> {
    policy.origins.allow(request.fields.get_str("Origin"))
}
