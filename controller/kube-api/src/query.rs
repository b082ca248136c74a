//! Query strings. As in Kubernetes, an unknown parameter is ignored, and an invalid value of a known one is rejected.

use percent_encoding::percent_decode_str;

use crate::failure::{self, Failure};

/// The decoded names and values, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let plain = |text: &str| percent_decode(&text.replace('+', " "));
            (plain(name), plain(value))
        });
        Self(pairs.collect())
    }

    /// Returns the first value of a parameter, or an empty string.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    pub(crate) fn all<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a str> + use<'a, 'n> {
        let found = self.0.iter().filter(move |(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Parses a boolean as Go does. A parameter without a value is true.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Failure> {
        match self.all(name).next() {
            None | Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false),
            Some("" | "1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true),
            Some(other) => Err(failure::bad_request(format!(
                "{name} must be true or false, is `{other}`"
            ))),
        }
    }

    /// Rejects a `timeout` that is not a Go duration (Kubernetes, apiserver/pkg/endpoints/filters/request_deadline.go).
    pub(crate) fn check_timeout(&self) -> Result<(), Failure> {
        let text = self.text("timeout");
        if text.is_empty() || base::duration::parse_go(text).is_some() {
            return Ok(());
        }
        Err(failure::bad_request(format!(
            "invalid timeout specified in the request URL: `{}` is not a duration such as 30s",
            model::text::excerpt(text)
        )))
    }

    /// Parses a non-negative integer. Returns none if the parameter is absent or empty.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, Failure> {
        let text = self.text(name);
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) if text.is_empty() => Ok(None),
            Err(_) => Err(failure::bad_request(format!(
                "{name} must be a whole number, is `{text}`"
            ))),
        }
    }
}

/// Decodes percent-encoding (RFC 3986, section 2.1). Invalid escapes are left unchanged.
pub(crate) fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_decoded_and_parsed() {
        let query = Query::parse(
            "watch=1&labelSelector=app%3Dweb%2Ctier+in+%28a%2Cb%29&command=sh&command=-c&limit=500&bad=%zz%4&dry",
        );
        assert!(query.flag("watch").unwrap() && query.flag("dry").unwrap() && !query.flag("follow").unwrap());
        assert_eq!(query.text("labelSelector"), "app=web,tier in (a,b)");
        assert_eq!(query.all("command").collect::<Vec<_>>(), ["sh", "-c"]);
        assert_eq!(
            (query.number("limit").unwrap(), query.number("none").unwrap()),
            (Some(500), None)
        );
        assert_eq!(query.text("bad"), "%zz%4");
        assert!(query.number("command").is_err() && query.flag("limit").is_err());
    }
}
