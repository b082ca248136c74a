//! The matches of HTTPRoutes and GRPCRoutes. A gRPC method is a path, so both compile to the same message.

use proto::node::v1::{NameValue, RouteMatch};

use super::field::Field;
use crate::Problem;

pub(super) const PREFIX: &str = "Prefix";
const EXACT: &str = "Exact";
const METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

/// Returns the match of a rule that lists none.
pub(super) fn all_requests() -> RouteMatch {
    RouteMatch {
        path_type: PREFIX.to_owned(),
        path: "/".to_owned(),
        ..RouteMatch::default()
    }
}

pub(super) fn http(field: &Field) -> Result<RouteMatch, Problem> {
    field.allow_only(&["path", "headers", "queryParams", "method"])?;
    let (path, method) = (field.get("path"), field.get("method"));
    path.allow_only(&["type", "value"])?;
    let is_exact = path.get("type").choice(&["PathPrefix", EXACT])? == EXACT;
    let value = path_value(&path.get("value"))?;
    let method = method.optional(|method| method.choice(&METHODS))?;
    Ok(RouteMatch {
        path_type: if is_exact { EXACT } else { PREFIX }.to_owned(),
        path: if is_exact { value } else { trim_prefix(value) }.to_owned(),
        method: method.unwrap_or_default().to_owned(),
        headers: exact_values(&field.get("headers"), matched_header)?,
        query: exact_values(&field.get("queryParams"), token)?,
    })
}

pub(super) fn grpc(field: &Field) -> Result<RouteMatch, Problem> {
    field.allow_only(&["method", "headers"])?;
    let method = field.get("method");
    method.allow_only(&["type", "service", "method"])?;
    method.get("type").choice(&[EXACT])?;
    let [service, name] = ["service", "method"].map(|part| grpc_name(&method.get(part)));
    let (path_type, path) = match (service?.trim_start_matches('.'), name?) {
        (service, "") => (PREFIX, format!("/{service}")),
        ("", name) => ("GRPCMethod", name.to_owned()),
        (service, name) => (EXACT, format!("/{service}/{name}")),
    };
    Ok(RouteMatch {
        path_type: path_type.to_owned(),
        path,
        headers: exact_values(&field.get("headers"), matched_header)?,
        ..RouteMatch::default()
    })
}

fn grpc_name<'a>(field: &Field<'a>) -> Result<&'a str, Problem> {
    let name = field.text_or("")?;
    match name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte))
    {
        true => Ok(name),
        false => Err(field.problem("must consist of letters, digits, `_` and `.`")),
    }
}

/// Returns a normalized absolute path (RFC 3986, section 3.3); `/` if the field is missing or empty.
pub(super) fn path_value<'a>(field: &Field<'a>) -> Result<&'a str, Problem> {
    let path = Some(field.text_or("")?).filter(|path| !path.is_empty());
    let path = path.unwrap_or("/");
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/%".contains(&byte);
    let is_escape = |rest: &str| {
        let digits = rest.get(..2).filter(|digits| !digits.eq_ignore_ascii_case("2f"));
        digits.is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    let is_valid = path.starts_with('/')
        && path.bytes().all(is_allowed)
        && path.split('%').skip(1).all(is_escape)
        && !path.contains("//")
        && !path.split('/').any(|segment| matches!(segment, "." | ".."));
    match is_valid {
        true => Ok(path),
        false => Err(field.problem("must be an absolute URL path without `//`, `%2F`, `.` or `..`")),
    }
}

/// Removes the trailing slash of a prefix, which has no meaning.
pub(super) fn trim_prefix(path: &str) -> &str {
    path.strip_suffix('/')
        .filter(|rest| !rest.is_empty())
        .unwrap_or(path)
}

/// Returns a token (RFC 9110, section 5.6.2), the syntax of the names of headers and query parameters.
pub(super) fn token(field: &Field) -> Result<String, Problem> {
    let name = field.text()?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    match !name.is_empty() && name.bytes().all(is_allowed) {
        true => Ok(name.to_owned()),
        false => Err(field.problem("must be an HTTP token, such as x-version")),
    }
}

fn matched_header(field: &Field) -> Result<String, Problem> {
    let name = token(field)?.to_ascii_lowercase();
    match name.as_str() {
        "host" => Err(field.problem("HTTP/2 requests have no Host header; use spec.hostnames")),
        _ => Ok(name),
    }
}

fn exact_values(
    field: &Field,
    name: fn(&Field) -> Result<String, Problem>,
) -> Result<Vec<NameValue>, Problem> {
    let pair = |item: &Field| {
        item.allow_only(&["type", "name", "value"])?;
        item.get("type").choice(&[EXACT])?;
        Ok(NameValue {
            name: name(&item.get("name"))?,
            value: item.get("value").text()?.to_owned(),
        })
    };
    field.list(&pair).map(first_of_each_name)
}

/// Of entries with equivalent names, only the first counts (Gateway API, `HTTPHeaderMatch.name` and `HTTPHeader.name`).
pub(super) fn first_of_each_name(pairs: Vec<NameValue>) -> Vec<NameValue> {
    let mut unique: Vec<NameValue> = Vec::new();
    for pair in pairs {
        if unique.iter().all(|other| other.name != pair.name) {
            unique.push(pair);
        }
    }
    unique
}
