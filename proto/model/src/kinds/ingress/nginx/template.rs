//! URLs with nginx variables, such as `https://$host/oauth2/start?rd=$escaped_request_uri`.

use super::reader::validate_visible;
use crate::text::excerpt;

/// The maximum number of variables in one template. Each can expand to the size of a request's head.
const VARIABLES_MAX: usize = 8;
const VARIABLES: [(&str, Variable); 13] = [
    ("scheme", Variable::Scheme),
    ("pass_access_scheme", Variable::Scheme),
    ("host", Variable::Host),
    ("http_host", Variable::Authority),
    ("best_http_host", Variable::Authority),
    ("request_uri", Variable::Target),
    ("escaped_request_uri", Variable::EscapedTarget),
    ("uri", Variable::Path),
    ("is_args", Variable::QueryMark),
    ("args", Variable::Query),
    ("query_string", Variable::Query),
    ("request_method", Variable::Method),
    ("remote_addr", Variable::ClientAddress),
];

/// A property of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variable {
    /// `http` or `https`.
    Scheme,
    /// The host in lower case, without a port.
    Host,
    /// The host as the client sent it.
    Authority,
    /// The path and the query.
    Target,
    /// The path and the query, percent-encoded for use as a query parameter.
    EscapedTarget,
    /// The path as the client sent it. nginx decodes it, which allows line breaks in a header.
    Path,
    /// `?` if the request has a query.
    QueryMark,
    /// The query.
    Query,
    /// The method.
    Method,
    /// The client's IP address.
    ClientAddress,
}

/// Visible ASCII text with variables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Template {
    start: String,
    /// Each variable, and the text that follows it.
    rest: Vec<(Variable, String)>,
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        validate_visible(text, "\"\\")?;
        let mut parts = text.split('$');
        let start = parts.next().unwrap_or_default().to_owned();
        let rest = parts.map(parse_variable).collect::<Result<Vec<_>, _>>()?;
        match rest.len() {
            0..=VARIABLES_MAX => Ok(Self { start, rest }),
            count => Err(format!(
                "must have at most {VARIABLES_MAX} variables, has {count}"
            )),
        }
    }

    /// Parses the target of a redirect: an absolute URL or a path.
    pub(super) fn parse_location(text: &str) -> Result<Self, String> {
        let starts = ["http://", "https://", "$scheme://", "$pass_access_scheme://", "/"];
        match starts.iter().any(|start| text.starts_with(start)) {
            true => Self::parse(text),
            false => Err(format!(
                "must begin with https://, http:// or /, is `{}`",
                excerpt(text)
            )),
        }
    }

    /// Returns the text, in which `append` has written the value of each variable.
    pub fn expand(&self, append: &dyn Fn(Variable, &mut String)) -> String {
        let mut expanded = self.start.clone();
        for (variable, text) in &self.rest {
            append(*variable, &mut expanded);
            expanded.push_str(text);
        }
        expanded
    }
}

/// Parses the text after a `$`: `name` or `{name}`, and the text that follows.
fn parse_variable(text: &str) -> Result<(Variable, String), String> {
    let braced = text.strip_prefix('{').and_then(|text| text.split_once('}'));
    let end = text.find(|one: char| !one.is_ascii_alphanumeric() && one != '_');
    let (name, rest) = braced.unwrap_or_else(|| text.split_at(end.unwrap_or(text.len())));
    match VARIABLES.iter().find(|(known, _)| *known == name) {
        Some((_, variable)) => Ok((*variable, rest.to_owned())),
        None => Err(format!(
            "the variable ${} is not supported: use ${}",
            excerpt(name),
            VARIABLES.map(|(name, _)| name).join(", $")
        )),
    }
}
