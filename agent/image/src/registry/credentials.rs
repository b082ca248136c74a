//! Parses registry credentials in Docker's format and matches them to images. They come from the node's `registries/config.json`
//! and from a pod's image pull Secrets.

use std::collections::BTreeMap;

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use model::InvalidValue;
use model::read::confidential;
use serde::Deserialize;

use super::auth::Login;
use crate::reference::Reference;

/// A Base64 decoder that also accepts input without the trailing `=` padding, which some tools omit.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A `config.json`, and the value of a Secret of type `kubernetes.io/dockerconfigjson`.
#[derive(Default, Deserialize)]
pub(crate) struct DockerConfig {
    #[serde(default)]
    pub(crate) auths: BTreeMap<String, DockerAuth>,
    /// Credential helpers by registry.
    #[serde(rename = "credHelpers")]
    pub(crate) helpers: Option<BTreeMap<String, String>>,
    /// The credential helper for all other registries.
    #[serde(rename = "credsStore")]
    pub(crate) default_helper: Option<String>,
}

/// The credentials for one registry or repository prefix.
#[derive(Deserialize)]
pub(crate) struct DockerAuth {
    #[serde(default)]
    auth: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
    /// A bearer token.
    #[serde(default, alias = "token")]
    registrytoken: String,
    /// An OAuth2 refresh token, stored by browser-based logins (docker/cli, `cli/config/types/authconfig.go`).
    #[serde(default, alias = "identity_token")]
    identitytoken: String,
}

impl DockerAuth {
    /// Converts the entry to a login, or returns the reason why it is invalid.
    pub(crate) fn login(&self) -> Result<Login, String> {
        if !self.registrytoken.is_empty() {
            return Ok(Login::Bearer(self.registrytoken.clone()));
        }
        if !self.identitytoken.is_empty() {
            return Ok(Login::Refresh(self.identitytoken.clone()));
        }
        if self.auth.is_empty() {
            // `docker login` with a credentials store leaves an empty entry behind.
            if self.username.is_empty() {
                return Ok(Login::Anonymous);
            }
            return Ok(Login::Basic {
                name: self.username.clone(),
                password: self.password.clone(),
            });
        }
        let decoded = BASE64
            .decode(self.auth.trim())
            .map_err(|_| "expected USER:PASSWORD in base64")?;
        let decoded = String::from_utf8(decoded).map_err(|_| "not UTF-8".to_owned())?;
        let (name, password) = decoded
            .split_once(':')
            .ok_or("expected USER:PASSWORD in base64")?;
        Ok(Login::Basic {
            name: name.to_owned(),
            password: password.to_owned(),
        })
    }
}

/// A pod's image pull credentials, keyed by registry or repository prefix. They are never written to disk.
#[derive(Clone, Debug, Default)]
pub struct Credentials(Vec<(String, Login)>);

impl Credentials {
    /// Adds the credentials from a Secret that contains a complete `config.json`.
    pub fn add_config(&mut self, json: &[u8]) -> Result<(), InvalidValue> {
        // Parse as a map first, because serde would also accept a JSON array as the struct's fields.
        let config: serde_json::Map<String, serde_json::Value> = confidential::json(json)?;
        let config: DockerConfig = serde_json::from_value(config.into())
            .map_err(|_| r#"expected {"auths": {HOST: {...}}} with strings as credentials"#)?;
        Ok(self.add(config.auths)?)
    }

    /// Adds the credentials from a Secret in the legacy `.dockercfg` format, which lacks the enclosing `auths` object.
    pub fn add_dockercfg(&mut self, json: &[u8]) -> Result<(), InvalidValue> {
        Ok(self.add(confidential::json(json)?)?)
    }

    fn add(&mut self, auths: BTreeMap<String, DockerAuth>) -> Result<(), String> {
        for (place, auth) in auths {
            let login = auth
                .login()
                .map_err(|reason| format!("auth of {place}: {reason}"))?;
            if login != Login::Anonymous {
                self.0.push((place, login));
            }
        }
        Ok(())
    }

    /// Returns the distinct logins that match an image, most specific first.
    pub(crate) fn logins(&self, image: &Reference) -> Vec<Login> {
        let mut found: Vec<(String, &Login)> = self
            .0
            .iter()
            .map(|(place, login)| (normalize_key(place), login))
            .filter(|(place, _)| key_matches(place, image))
            .collect();
        // Kubernetes' own order (pkg/credentialprovider, keyring.go).
        found.sort_by(|(one, _), (other, _)| other.cmp(one));
        let mut logins: Vec<Login> = Vec::new();
        for (_, login) in found {
            if !logins.contains(login) {
                logins.push(login.clone());
            }
        }
        logins
    }
}

/// Normalizes a key to HOST or HOST/PATH. Docker writes keys such as `https://index.docker.io/v1/`.
fn normalize_key(place: &str) -> String {
    let place = place.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    let path = match path.split_once('/') {
        Some(("v1" | "v2", path)) => path,
        _ => path,
    };
    match path.trim_end_matches('/') {
        "" => host.to_owned(),
        path => format!("{host}/{path}"),
    }
}

/// Whether a key (see [`normalize_key`]) matches an image under Kubernetes' rules ("Images", "Interpretation of config.json"). The hosts
/// must have the same port and number of labels, `*` is a wildcard within a label, and the path must be a prefix of the image's
/// path.
fn key_matches(place: &str, image: &Reference) -> bool {
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    let host = match host {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    };
    let (host, port) = host.split_once(':').unwrap_or((host, ""));
    let (name, own_port) = image.registry.split_once(':').unwrap_or((&image.registry, ""));
    let (wanted, parts): (Vec<&str>, Vec<&str>) = (host.split('.').collect(), name.split('.').collect());
    port == own_port
        && wanted.len() == parts.len()
        && wanted
            .iter()
            .zip(&parts)
            .all(|(wanted, part)| glob_matches(wanted, part))
        && image.repository.starts_with(path)
}

/// Whether one label of a host name matches a pattern with `*` wildcards.
fn glob_matches<'a>(pattern: &str, text: &'a str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern.eq_ignore_ascii_case(text);
    };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    // The earliest match of each literal is always the best one. Backtracking would take exponential time, and tenants write the pattern.
    let skip = |text: &'a str, literal: &str| text.split_once(literal).map(|(_, after)| after);
    between.is_some_and(|text| middle.split('*').try_fold(text, skip).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logins(config: &str, image: &str) -> Vec<String> {
        let mut credentials = Credentials::default();
        credentials.add_config(config.as_bytes()).unwrap();
        let logins = credentials.logins(&Reference::parse(image).unwrap());
        let names = logins.into_iter().map(|login| match login {
            Login::Basic { name, .. } => name,
            other => format!("{other:?}"),
        });
        names.collect()
    }

    #[test]
    fn credentials_match_by_prefix_most_specific_first() {
        let config = r#"{"auths": {
            "https://index.docker.io/v1/": {"username": "hub", "password": "x"},
            "a.example": {"username": "all", "password": "x"},
            "a.example/team": {"username": "team", "password": "x"},
            "a.example:5000": {"username": "port", "password": "x"},
            "*.b.example": {"username": "star", "password": "x"},
            "https://c.example/v2/": {"auth": "bWU6d29yZA"},
            "d.example": {}}}"#;
        for (image, expected) in [
            ("busybox", &["hub"][..]),
            ("docker.io/grafana/grafana:12", &["hub"]),
            ("a.example/team/app:1", &["team", "all"]),
            ("a.example/other", &["all"]),
            ("a.example:5000/team/app", &["port"]),
            ("x.b.example/app", &["star"]),
            ("b.example/app", &[]),
            ("x.y.b.example/app", &[]),
            ("c.example/app", &["me"]),
            ("d.example/app", &[]),
        ] {
            assert_eq!(logins(config, image), expected, "{image}");
        }
    }

    #[test]
    fn dockercfg_is_accepted_and_invalid_entry_is_named() {
        let mut credentials = Credentials::default();
        let places = br#"{"a.example": {"username": "me", "password": "word", "email": "me@a.example"}}"#;
        credentials.add_dockercfg(places).unwrap();
        let image = Reference::parse("a.example/x").unwrap();
        assert_eq!(credentials.logins(&image).len(), 1);
        let refused = credentials.add_config(br#"{"auths": {"b.example": {"auth": "bm90aGluZw=="}}}"#);
        assert!(refused.unwrap_err().0.contains("auth of b.example"));
        assert!(credentials.add_config(b"[]").is_err());
    }

    #[test]
    fn wildcard_matches_within_one_label() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("*", "abc", true),
            ("a*c", "abc", true),
            ("a*c", "ac", true),
            ("a*c", "acb", false),
            ("*b*", "abc", true),
            ("*-eu", "x-eu-eu", true),
            ("a", "ab", false),
            ("a*a", "a", false),
            ("*a*b*", "ba", false),
            (&format!("{}x", "*".repeat(40)), &"a".repeat(63), false),
        ] {
            assert_eq!(glob_matches(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn malformed_secret_is_not_quoted() {
        for text in [
            r#""s3cr3t""#,
            r#"{"auths": "s3cr3t"}"#,
            r#"{"auths": {"a": {"password": 73531}}, "a": "s3cr3t"}"#,
        ] {
            for add in [Credentials::add_config, Credentials::add_dockercfg] {
                let error = add(&mut Credentials::default(), text.as_bytes()).unwrap_err().0;
                assert!(!error.contains("s3cr3t") && !error.contains("73531"), "{error}");
            }
        }
    }
}
