//! The filters and timeouts of route rules.

use base::duration::{Syntax, terms};
use proto::node::v1::{HeaderChanges, NameValue, PathChange, RouteFilters, RouteRedirect, RouteRewrite};

use super::field::Field;
use super::matches::{first_of_each_name, path_value, token, trim_prefix};
use crate::{Problem, hostname};

/// The filters of GRPCRoutes and of backends.
pub(super) const HEADER_FILTERS: &[&str] = &["RequestHeaderModifier", "ResponseHeaderModifier"];
/// The filters of the rules of HTTPRoutes.
pub(super) const HTTP_FILTERS: &[&str] = &[
    "RequestHeaderModifier",
    "ResponseHeaderModifier",
    "RequestRedirect",
    "URLRewrite",
];
/// Headers that frame a message or control its connection. Changing one would allow request smuggling (RFC 9112, section 11.2).
const PROTECTED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
const REDIRECT_STATUSES: [u32; 5] = [301, 302, 303, 307, 308];

pub(super) fn filters(field: &Field, supported: &[&'static str]) -> Result<RouteFilters, Problem> {
    let mut filters = RouteFilters::default();
    for item in field.items()? {
        let settings = |name: &str| {
            item.allow_only(&["type", name])?;
            let settings = item.get(name);
            match settings.is_set() {
                true => Ok(settings),
                false => Err(settings.problem("is required")),
            }
        };
        item.get("type").text()?;
        let is_repeated = match item.get("type").choice(supported)? {
            "RequestHeaderModifier" => {
                let changes = header_changes(&settings("requestHeaderModifier")?)?;
                filters.request_headers.replace(changes).is_some()
            }
            "ResponseHeaderModifier" => {
                let changes = header_changes(&settings("responseHeaderModifier")?)?;
                filters.response_headers.replace(changes).is_some()
            }
            "RequestRedirect" => {
                let redirect = redirect(&settings("requestRedirect")?)?;
                filters.redirect.replace(redirect).is_some()
            }
            _ => {
                let rewrite = rewrite(&settings("urlRewrite")?)?;
                filters.rewrite.replace(rewrite).is_some()
            }
        };
        if is_repeated || filters.redirect.is_some() && filters.rewrite.is_some() {
            let message = "each type may appear once, and RequestRedirect excludes URLRewrite";
            return Err(item.problem(message).with_reason("IncompatibleFilters"));
        }
    }
    Ok(filters)
}

fn header_changes(field: &Field) -> Result<HeaderChanges, Problem> {
    field.allow_only(&["set", "add", "remove"])?;
    Ok(HeaderChanges {
        set: first_of_each_name(field.get("set").list(&header)?),
        add: first_of_each_name(field.get("add").list(&header)?),
        remove: field.get("remove").list(&header_name)?,
    })
}

fn header_name(field: &Field) -> Result<String, Problem> {
    let name = token(field)?.to_ascii_lowercase();
    match name.as_str() {
        "host" => Err(field.problem("cannot change the Host header; use the filter URLRewrite")),
        name if PROTECTED_HEADERS.contains(&name) => {
            Err(field.problem(format!("cannot change {name}, which belongs to the connection")))
        }
        _ => Ok(name),
    }
}

fn header(field: &Field) -> Result<NameValue, Problem> {
    field.allow_only(&["name", "value"])?;
    let value = field.get("value");
    let text = value.text()?;
    // RFC 9110, section 5.5
    if text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
        return Err(value.problem("must not contain line breaks or other control characters"));
    }
    Ok(NameValue {
        name: header_name(&field.get("name"))?,
        value: text.trim_ascii().to_owned(),
    })
}

fn redirect(field: &Field) -> Result<RouteRedirect, Problem> {
    field.allow_only(&["scheme", "hostname", "path", "port", "statusCode"])?;
    let scheme = field.get("scheme").optional(|it| it.choice(&["http", "https"]))?;
    let status = field.get("statusCode").optional(|status| {
        let code = status.number(0..=u32::MAX).ok();
        let code = code.filter(|code| REDIRECT_STATUSES.contains(code));
        code.ok_or_else(|| status.problem("must be 301, 302, 303, 307 or 308"))
    })?;
    Ok(RouteRedirect {
        scheme: scheme.unwrap_or_default().to_owned(),
        hostname: exact_hostname(&field.get("hostname"))?,
        port: field.get("port").optional(Field::port)?.unwrap_or_default(),
        path: field.get("path").optional(path_change)?,
        status: status.unwrap_or(302),
    })
}

fn rewrite(field: &Field) -> Result<RouteRewrite, Problem> {
    field.allow_only(&["hostname", "path"])?;
    Ok(RouteRewrite {
        hostname: exact_hostname(&field.get("hostname"))?,
        path: field.get("path").optional(path_change)?,
    })
}

fn exact_hostname(field: &Field) -> Result<String, Problem> {
    let name = field.hostname()?;
    match name.is_empty() || hostname::is_exact(&name) {
        true => Ok(name),
        false => Err(field.problem("must not be a wildcard")),
    }
}

fn path_change(field: &Field) -> Result<PathChange, Problem> {
    let types = ["ReplaceFullPath", "ReplacePrefixMatch"];
    let prefix_only = field.get("type").choice(&types)? == "ReplacePrefixMatch";
    let name = if prefix_only {
        "replacePrefixMatch"
    } else {
        "replaceFullPath"
    };
    field.allow_only(&["type", name])?;
    field.get(name).text()?;
    let value = path_value(&field.get(name))?;
    Ok(PathChange {
        prefix_only,
        value: if prefix_only { trim_prefix(value) } else { value }.to_owned(),
    })
}

/// Returns the milliseconds of a duration such as `1m30s` (Gateway API, GEP-2257).
pub(super) fn duration(field: &Field) -> Result<u64, Problem> {
    let millis = parse_duration(field.text()?);
    millis.ok_or_else(|| field.problem("must be a duration such as 500ms, 10s or 1h30m"))
}

/// A duration has one to four parts, each with one to five digits and a unit.
fn parse_duration(text: &str) -> Option<u64> {
    let syntax = Syntax {
        units: &["h", "m", "s", "ms"],
        allows_plus: false,
    };
    let mut parts = terms(text, "").enumerate();
    let is_short = parts.all(|(index, (number, _))| index < 4 && number.len() <= 5);
    syntax
        .parse(text)
        .filter(|_| is_short)?
        .as_millis()
        .try_into()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_follow_gep_2257() {
        for (text, millis) in [
            ("0s", 0),
            ("500ms", 500),
            ("1m30s", 90_000),
            ("1s1h1ms1m", 3_661_001),
        ] {
            assert_eq!(parse_duration(text), Some(millis), "{text}");
        }
        for text in [
            "",
            "1",
            "s",
            "1d",
            "1.5s",
            "-1s",
            "100000s",
            "1s1s1s1s1s",
            "1s ",
            "1ü",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
