//! Decides whether a canary Ingress receives a request (ingress-nginx, balancer.lua, `route_to_alternative_balancer`).

use std::sync::Arc;

use model::kinds::ingress::nginx::{Canary, CanaryHeader};

use super::rule::{Backend, Split};
use crate::proxy::head::Fields;

/// One path of a canary Ingress. Everything except the backend comes from the rule with the same host and path.
pub(super) struct CanaryRoute {
    pub(super) settings: Arc<Canary>,
    pub(super) backend: Arc<Backend>,
    pub(super) split: Split,
}

impl CanaryRoute {
    /// Returns whether `canary-by-header` names this field.
    pub(super) fn reads(&self, name: &[u8]) -> bool {
        let header = self.settings.header.as_ref();
        header.is_some_and(|(own, _)| name.eq_ignore_ascii_case(own.as_bytes()))
    }

    /// The header decides, else the cookie, else the weight.
    pub(super) fn receives(&self, fields: &Fields) -> bool {
        let Canary {
            header,
            cookie,
            weight,
            total,
        } = &*self.settings;
        let by_header = header.as_ref().and_then(|(name, values)| {
            let value = fields.get(name)?;
            match values {
                CanaryHeader::AlwaysOrNever => always_or_never(value),
                CanaryHeader::Value(wanted) => (value == wanted.as_bytes()).then_some(true),
                CanaryHeader::Pattern(regex) => regex.is_match(value).then_some(true),
            }
        });
        by_header
            .or_else(|| always_or_never(fields.cookie(cookie.as_deref()?)?))
            .unwrap_or_else(|| self.split.next_below((*total).into()) < (*weight).into())
    }
}

fn always_or_never(value: &[u8]) -> Option<bool> {
    match value {
        b"always" => Some(true),
        b"never" => Some(false),
        _ => None,
    }
}
