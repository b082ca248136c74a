//! Registry authentication: parses challenges and builds token requests (distribution's "Token Authentication Specification" and
//! "OAuth2 Token Authentication").

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::uri::Uri;
use http::{HeaderMap, HeaderValue, Method};
use outbound::HttpRequest;
use serde::Deserialize;

/// The credentials for a registry.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) enum Login {
    #[default]
    Anonymous,
    Basic {
        name: String,
        password: String,
    },
    /// `registrytoken`: a token that is sent directly to the registry.
    Bearer(String),
    /// `identitytoken`: a refresh token that the token service exchanges for an access token.
    Refresh(String),
}

impl fmt::Debug for Login {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Anonymous => "Anonymous",
            Self::Basic { .. } => "Basic",
            Self::Bearer(_) => "Bearer",
            Self::Refresh(_) => "Refresh",
        })
    }
}

/// An authentication challenge (RFC 9110, 11.3): a lower-case scheme and its parameters.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Challenge {
    pub scheme: String,
    pub parameters: BTreeMap<String, String>,
}

/// Parses the challenges in all `WWW-Authenticate` headers of a response.
pub(crate) fn challenges(headers: &HeaderMap) -> Vec<Challenge> {
    let mut found: Vec<Challenge> = Vec::new();
    for value in headers.get_all(WWW_AUTHENTICATE) {
        for item in split_list(&String::from_utf8_lossy(value.as_bytes())) {
            let item = item.trim();
            // Each list item is either a parameter, or a scheme that may be followed by its first parameter.
            let (scheme, parameter) = match item.split_once(' ') {
                Some((scheme, parameter)) if !scheme.contains('=') => (scheme, parameter),
                None if !item.contains('=') => (item, ""),
                _ => ("", item),
            };
            if !scheme.is_empty() {
                found.push(Challenge {
                    scheme: scheme.to_ascii_lowercase(),
                    ..Challenge::default()
                });
            }
            if let (Some(challenge), Some((key, value))) = (found.last_mut(), parameter.split_once('=')) {
                let value = value.trim();
                let inner = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
                let value = inner.unwrap_or(value).replace('\\', "");
                let key = key.trim().to_ascii_lowercase();
                challenge.parameters.insert(key, value);
            }
        }
    }
    found
}

/// Splits at commas outside quoted strings.
fn split_list(text: &str) -> Vec<String> {
    let mut items = vec![String::new()];
    let (mut quoted, mut escaped) = (false, false);
    for character in text.chars() {
        if character == ',' && !quoted {
            items.push(String::new());
            continue;
        }
        quoted ^= character == '"' && !escaped;
        escaped = character == '\\' && !escaped;
        if let Some(item) = items.last_mut() {
            item.push(character);
        }
    }
    items
}

pub(crate) fn basic_header(name: &str, password: &str) -> Result<HeaderValue, String> {
    sensitive_header(&format!(
        "Basic {}",
        STANDARD.encode(format!("{name}:{password}"))
    ))
}

pub(crate) fn bearer_header(token: &str) -> Result<HeaderValue, String> {
    sensitive_header(&format!("Bearer {token}"))
}

fn sensitive_header(text: &str) -> Result<HeaderValue, String> {
    let mut value =
        HeaderValue::from_str(text).map_err(|_| "the token contains invalid characters".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

/// Builds the request for a pull token for one repository, addressed to the token service in the challenge.
pub(crate) fn token_request(
    challenge: &Challenge,
    repository: &str,
    login: &Login,
) -> Result<HttpRequest, String> {
    let parameter = |name: &str| {
        let value = challenge.parameters.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    };
    let realm = parameter("realm").ok_or("the registry names no token service")?;
    let url = |text: &str| match text.parse::<Uri>() {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some() => Ok(url),
        _ => Err(format!("`{realm}` is not a valid token service URL")),
    };
    let own = format!("repository:{repository}:pull");
    let scope = parameter("scope").unwrap_or(&own);
    let service = parameter("service").map(|service| ("service", service));
    if let Login::Refresh(token) = login {
        let mut call = HttpRequest::new(Method::POST, url(realm)?);
        let form = [
            ("grant_type", "refresh_token"),
            ("client_id", "bulkhead"),
            ("scope", scope),
            ("refresh_token", token),
        ];
        call.body = form_encode(form.into_iter().chain(service)).into();
        let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
        call.headers.insert(CONTENT_TYPE, kind);
        return Ok(call);
    }
    let scopes = scope.split_whitespace().map(|scope| ("scope", scope));
    let join = if realm.contains('?') { '&' } else { '?' };
    let query = form_encode(service.into_iter().chain(scopes));
    let mut call = HttpRequest::new(Method::GET, url(&format!("{realm}{join}{query}"))?);
    if let Login::Basic { name, password } = login {
        call.headers.insert(AUTHORIZATION, basic_header(name, password)?);
    }
    Ok(call)
}

/// Percent-encodes key-value pairs for a form body or query string.
fn form_encode<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::new();
    for (key, value) in pairs {
        if !text.is_empty() {
            text.push('&');
        }
        text.push_str(key);
        text.push('=');
        for byte in value.bytes() {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => text.push(byte.into()),
                _ => text.push_str(&format!("%{byte:02X}")),
            }
        }
    }
    text
}

/// Extracts the token from a token service's response.
pub(crate) fn parse_token(response: &[u8]) -> Result<HeaderValue, String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        token: Option<String>,
        access_token: Option<String>,
    }
    let response: TokenResponse = model::read::confidential::json(response)?;
    let mut tokens = [response.access_token, response.token].into_iter().flatten();
    let token = tokens.find(|token| !token.is_empty());
    bearer_header(&token.ok_or("it contains no token")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(values: &[&str]) -> Vec<Challenge> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(WWW_AUTHENTICATE, HeaderValue::from_str(value).unwrap());
        }
        challenges(&headers)
    }

    #[test]
    fn challenges_are_parsed() {
        let text =
            r#"Bearer realm="https://a.example/t?x=1,2",service="a \"b\"", scope="repository:x:pull,push""#;
        let [challenge] = &parse(&[text])[..] else {
            panic!("one challenge");
        };
        let expected = [
            ("realm", "https://a.example/t?x=1,2"),
            ("service", "a \"b\""),
            ("scope", "repository:x:pull,push"),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(
            (&*challenge.scheme, &challenge.parameters),
            ("bearer", &expected.into())
        );
        let schemes =
            |values: &[&str]| -> Vec<String> { parse(values).into_iter().map(|one| one.scheme).collect() };
        assert_eq!(
            schemes(&["Basic realm=\"x\", Bearer realm=y"]),
            ["basic", "bearer"]
        );
        assert_eq!(schemes(&["Negotiate", "BASIC realm=x"]), ["negotiate", "basic"]);
        assert_eq!(schemes(&[""]), Vec::<String>::new());
    }

    #[test]
    fn token_request_depends_on_the_login_type() {
        let challenge = &parse(&[r#"Bearer realm="https://a.example/token",service="b c""#])[0];
        let call = |login: &Login| token_request(challenge, "team/app", login).unwrap();
        let anonymous = call(&Login::Anonymous);
        let url = "https://a.example/token?service=b%20c&scope=repository%3Ateam%2Fapp%3Apull";
        assert_eq!(
            (anonymous.url.to_string().as_str(), anonymous.headers.len()),
            (url, 0)
        );
        let (name, password) = ("me".to_owned(), "a:b".to_owned());
        let known = call(&Login::Basic { name, password });
        assert_eq!(known.headers[AUTHORIZATION], "Basic bWU6YTpi");
        let refreshed = call(&Login::Refresh("r/1".to_owned()));
        assert_eq!((refreshed.method, refreshed.url.path()), (Method::POST, "/token"));
        assert_eq!(
            refreshed.body,
            "grant_type=refresh_token&client_id=bulkhead&scope=repository%3Ateam%2Fapp%3Apull&refresh_token=r%2F1\
             &service=b%20c"
        );
    }

    #[test]
    fn token_and_access_token_fields_are_accepted() {
        for response in [r#"{"token": "t"}"#, r#"{"access_token": "t", "token": ""}"#] {
            assert_eq!(parse_token(response.as_bytes()).unwrap(), "Bearer t");
        }
        for response in ["{}", "<html>", r#"{"token": ""}"#, r#"{"token": "a\nb"}"#] {
            assert!(parse_token(response.as_bytes()).is_err(), "{response}");
        }
    }
}
