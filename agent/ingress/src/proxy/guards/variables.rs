//! The values of nginx variables for a request. Pure.

use model::kinds::ingress::nginx::{Template, Variable};

use crate::proxy::forwarded::scheme;
use crate::proxy::head::RequestHead;
use crate::proxy::routing::Origin;

/// Expands a template. The result is visible ASCII, so it is safe in a field and in a request line.
pub(super) fn expand(template: &Template, head: &RequestHead, origin: Origin) -> String {
    let is_visible = |byte: u8| byte.is_ascii_graphic();
    // RFC 3986, 2.3.
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    template.expand(&|variable, text| match variable {
        Variable::Scheme => text.push_str(scheme(origin)),
        Variable::Host => text.push_str(&head.host.name),
        Variable::Authority => text.push_str(&head.host.authority),
        Variable::Target => push_escaped(text, &head.target, is_visible),
        Variable::EscapedTarget => push_escaped(text, &head.target, is_unreserved),
        Variable::Path => push_escaped(text, head.path(), is_visible),
        Variable::QueryMark => text.extend(head.query().filter(|query| !query.is_empty()).map(|_| '?')),
        Variable::Query => push_escaped(text, head.query().unwrap_or_default(), is_visible),
        Variable::Method => text.push_str(head.method.as_str()),
        Variable::ClientAddress => text.push_str(&origin.address.to_string()),
    })
}

/// Appends `value`, with every byte percent-encoded that `is_kept` rejects.
fn push_escaped(text: &mut String, value: &str, is_kept: fn(u8) -> bool) {
    for byte in value.bytes() {
        match is_kept(byte) {
            true => text.push(char::from(byte)),
            false => text.extend(["%", &hex::encode_upper([byte])]),
        }
    }
}
