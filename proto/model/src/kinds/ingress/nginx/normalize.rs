//! Rewrites ingress-nginx annotations into the spellings that the strict parsers of all agent versions accept.
//!
//! ingress-nginx replaces most invalid values with a default. Here such a value is removed with a warning, but only if that admits no
//! additional client. Any other invalid value stays, and blocks the Ingress.

use std::borrow::Cow;
use std::collections::BTreeMap;

use proto::v1::{Ingress, ObjectMeta};

use super::reader::parse_bool;
use super::{NginxOptions, PREFIX, canary, cors};
use crate::kinds::ingress::support::{Support, classify};
use crate::kinds::ingress::{REGEX, REWRITE, looks_like_pattern, paths};
use crate::text::excerpt;
use crate::validate::FieldError;

/// The beginnings of the names whose invalid values are always removed.
const OPTIONAL_PREFIXES: [&str; 21] = [
    "affinity",
    "app-root",
    "canary-",
    "cors-allow-headers",
    "cors-allow-methods",
    "cors-expose-headers",
    "cors-max-age",
    "enable-cors",
    "from-to-www-redirect",
    "permanent-redirect-code",
    "proxy-body-size",
    "proxy-next-upstream",
    "proxy-read-timeout",
    "proxy-request-buffering",
    "proxy-send-timeout",
    "satisfy",
    "session-cookie-",
    "ssl-redirect",
    "temporal-redirect-code",
    "use-regex",
    "x-forwarded-prefix",
];

/// Returns an Ingress with canonical annotations, and a warning for each value that was removed.
pub(in crate::kinds::ingress) fn normalize(ingress: &Ingress) -> (Cow<'_, Ingress>, Vec<FieldError>) {
    let (mut normalized, mut warnings) = (Cow::Borrowed(ingress), Vec::new());
    let mut keys = ingress.metadata.iter().flat_map(|meta| meta.annotations.keys());
    if !keys.any(|key| key.starts_with(PREFIX)) {
        return (normalized, warnings);
    }
    let meta = normalized.to_mut().metadata.get_or_insert_default();
    for (key, value) in &mut meta.annotations {
        if let Some(canonical) = key
            .strip_prefix(PREFIX)
            .and_then(|name| respell(name, value.trim()))
        {
            *value = canonical;
        }
    }
    limit_canary_weight(&mut meta.annotations);
    warnings.extend(remove_invalid_origins(&mut meta.annotations));
    warnings.extend(remove_invalid_values(meta));
    // Any `rewrite-target` enables regular expressions (template.go, `enforceRegexModifier`).
    if meta
        .annotations
        .get(REWRITE)
        .is_some_and(|target| !target.is_empty() && !target.contains('$'))
        && paths(ingress).any(looks_like_pattern)
    {
        meta.annotations.insert(REGEX.to_owned(), "true".to_owned());
    }
    (normalized, warnings)
}

/// Returns the canonical form of a value that has several spellings (parser/validators.go).
fn respell(name: &str, value: &str) -> Option<String> {
    match name {
        "ssl-redirect" | "force-ssl-redirect" | "use-regex" | "enable-access-log" => {
            parse_bool(value).map(|flag| flag.to_string())
        }
        "proxy-body-size" => Some(value.trim_end_matches(['b', 'B']).to_owned()),
        // YAML 1.1 reads an unquoted `off` as false.
        "proxy-request-buffering" if value == "false" => Some("off".to_owned()),
        "proxy-request-buffering" => Some(value.to_ascii_lowercase()),
        "backend-protocol" => Some(value.to_ascii_uppercase()),
        "cors-allow-methods" | "cors-allow-headers" | "cors-expose-headers" => {
            Some(value.replace(char::is_whitespace, ","))
        }
        _ => None,
    }
}

/// A weight above the total selects the canary for every request.
fn limit_canary_weight(annotations: &mut BTreeMap<String, String>) {
    let [weight, total] = ["canary-weight", "canary-weight-total"].map(|name| format!("{PREFIX}{name}"));
    let number = |key: &str| {
        annotations
            .get(key)?
            .trim()
            .parse::<u32>()
            .ok()
            .filter(|number| *number > 0)
    };
    let total = number(&total).unwrap_or(canary::DEFAULT_TOTAL);
    if number(&weight).is_some_and(|weight| weight > total) {
        annotations.insert(weight, total.to_string());
    }
}

fn remove_invalid_origins(annotations: &mut BTreeMap<String, String>) -> Option<FieldError> {
    let key = format!("{PREFIX}cors-allow-origin");
    let value = annotations
        .get_mut(&key)
        .filter(|value| value.trim() != "false")?;
    let is_valid = |origin: &&str| matches!(*origin, "" | "*") || cors::split_origin(origin).is_some();
    let (valid, invalid): (Vec<&str>, Vec<&str>) = value.split(',').map(str::trim).partition(is_valid);
    let message = format!(
        "`{}` is not an origin and is ignored: write a scheme and a host, without a path",
        excerpt(invalid.first()?)
    );
    // The comma keeps an empty list from meaning every origin.
    *value = format!("{},", valid.join(","));
    Some(FieldError::new(annotation_path(&key), message))
}

fn remove_invalid_values(meta: &mut ObjectMeta) -> Vec<FieldError> {
    let mut warnings = Vec::new();
    // Removing a switch invalidates its settings. Each further round removes one of the few annotations that `NginxOptions` reads.
    loop {
        let (errors, known) = (
            NginxOptions::parse(meta).err().unwrap_or_default(),
            warnings.len(),
        );
        let has_cors = meta.annotations.contains_key(&format!("{PREFIX}enable-cors"));
        meta.annotations.retain(|key, value| {
            let may_remove =
                |name: &str| is_optional(name, value) || (name.starts_with("cors-") && !has_cors);
            if !key.strip_prefix(PREFIX).is_some_and(may_remove) {
                return true;
            }
            let path = annotation_path(key);
            let problem = match (
                errors.iter().find(|error| error.path == path),
                classify(key, value),
            ) {
                (Some(error), _) => error.message.clone(),
                (None, Support::Unsupported(message)) => message,
                (None, _) => return true,
            };
            warnings.push(FieldError::new(path, format!("is ignored: {problem}")));
            false
        });
        if warnings.len() == known {
            return warnings;
        }
    }
}

/// Whether the site may be served without this annotation, if its value is invalid.
fn is_optional(name: &str, value: &str) -> bool {
    match name {
        _ if value.trim().is_empty() => true,
        "backend-protocol" => !matches!(value, "FCGI" | "AJP"),
        // The number is negative, which disables the limit, or too large to be reached.
        _ if name.starts_with("limit-") => value.parse::<i64>().is_ok(),
        _ => OPTIONAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
    }
}

fn annotation_path(key: &str) -> String {
    format!("metadata.annotations[{key}]")
}
