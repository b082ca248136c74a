//! Canary Ingresses (ingress-nginx, annotation `canary`). The header takes precedence over the cookie, and the cookie over the weight.

use regex::bytes::Regex;

use super::reader::Reader;
use crate::kinds::ingress::pattern;

pub(super) const NAMES: [&str; 7] = [
    "canary",
    "canary-by-header",
    "canary-by-header-value",
    "canary-by-header-pattern",
    "canary-by-cookie",
    "canary-weight",
    "canary-weight-total",
];
pub(super) const DEFAULT_TOTAL: u32 = 100;

/// The requests that a canary receives from the Ingress with the same host and path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The name of a header, and the values that select the canary.
    pub header: Option<(String, CanaryHeader)>,
    /// The name of a cookie whose value `always` or `never` decides.
    pub cookie: Option<String>,
    /// The canary receives `weight` of every `total` other requests.
    pub weight: u32,
    /// At least 1, and at least `weight`.
    pub total: u32,
}

/// The values of a header that select the canary. With any other value, the next rule decides.
#[derive(Clone, Debug)]
pub enum CanaryHeader {
    /// `always` selects the canary, and `never` the main backend.
    AlwaysOrNever,
    /// Exactly this value.
    Value(String),
    /// A value that contains a match.
    Pattern(Regex),
}

impl Canary {
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        reader.require_first(&NAMES);
        reader.flag("canary").filter(|is_enabled| *is_enabled)?;
        reader.require_first(&NAMES[1..4]);
        let pattern = reader.parse("canary-by-header-pattern", pattern::compile_unanchored);
        let values = match reader.raw("canary-by-header-value") {
            Some(value) => CanaryHeader::Value(value.to_owned()),
            None => pattern.map_or(CanaryHeader::AlwaysOrNever, CanaryHeader::Pattern),
        };
        let total = reader
            .number("canary-weight-total", 1..=u32::MAX)
            .unwrap_or(DEFAULT_TOTAL);
        Some(Self {
            header: reader.token("canary-by-header").map(|name| (name, values)),
            cookie: reader.token("canary-by-cookie"),
            weight: reader.number("canary-weight", 0..=total).unwrap_or(0),
            total,
        })
    }
}

impl PartialEq for CanaryHeader {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::AlwaysOrNever, Self::AlwaysOrNever) => true,
            (Self::Value(own), Self::Value(other)) => own == other,
            (Self::Pattern(own), Self::Pattern(other)) => own.as_str() == other.as_str(),
            _ => false,
        }
    }
}

impl Eq for CanaryHeader {}
