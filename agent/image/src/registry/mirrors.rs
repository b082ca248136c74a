//! `registries.yaml`: mirrors, and credentials and TLS settings by host.
//!
//! The format is that of k3s ("Private Registry Configuration" in its manual), so an existing file can be copied.

use std::collections::BTreeMap;
use std::path::PathBuf;

use http::Uri;
use outbound::url::{host, is_loopback};
use regex::Regex;
use serde::Deserialize;

use super::credentials::DockerAuth;
use crate::reference::Reference;

/// The maximum number of mirror endpoints for one registry. Each endpoint that is down delays a pull by a connection timeout.
const ENDPOINTS_MAX: usize = 16;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RegistrySettings {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
    configs: Option<BTreeMap<String, Option<HostSettings>>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mirror {
    endpoint: Vec<String>,
    /// Patterns and their replacements in the name of a repository, in the order of the file.
    rewrite: serde_json::Map<String, serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HostSettings {
    pub auth: Option<DockerAuth>,
    pub tls: Option<TlsSettings>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TlsSettings {
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub insecure_skip_verify: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Https,
    Http,
    /// For a registry on the node's loopback: HTTP if it does not speak TLS.
    HttpsOrHttp,
}

/// A server to pull an image from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub transport: Transport,
    /// `HOST[:PORT]`.
    pub host: String,
    /// The root of the registry API, usually `/v2`.
    pub path: String,
    pub repository: String,
    /// For a mirror, the registry that it stands in for.
    pub mirror_of: Option<String>,
}

impl Endpoint {
    /// The registry that a reference names.
    pub(crate) fn origin(image: &Reference) -> Self {
        let name = match image.registry.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => &image.registry,
        };
        Self {
            transport: match is_loopback(name) {
                true => Transport::HttpsOrHttp,
                false => Transport::Https,
            },
            host: image.host().to_owned(),
            path: "/v2".to_owned(),
            repository: image.repository.clone(),
            mirror_of: None,
        }
    }
}

impl RegistrySettings {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let settings: Option<Self> = model::read::confidential::yaml(text.as_bytes())?;
        Ok(settings.unwrap_or_default())
    }

    pub(crate) fn host(&self, host: &str) -> Option<&HostSettings> {
        find_host_entry(self.configs.as_ref()?, host)
    }

    /// Returns the mirrors of an image in order, and its registry, which is tried last.
    pub(crate) fn endpoints(&self, image: &Reference) -> Result<(Vec<Endpoint>, Endpoint), String> {
        let (mut mirrors, mut origin) = (Vec::new(), Endpoint::origin(image));
        let Some(mirror) = self
            .mirrors
            .as_ref()
            .and_then(|all| find_host_entry(all, &image.registry))
        else {
            return Ok((mirrors, origin));
        };
        let in_entry = |reason: String| format!("mirrors of {}: {reason}", image.registry);
        if mirror.endpoint.len() > ENDPOINTS_MAX {
            return Err(in_entry(format!("more than {ENDPOINTS_MAX} endpoints")));
        }
        let repository = mirror.rewrite(&image.repository).map_err(in_entry)?;
        for (index, url) in mirror.endpoint.iter().enumerate() {
            // A URL can contain a password or a token.
            let invalid = || {
                in_entry(format!(
                    "endpoint {} must look like https://HOST[:PORT][/PATH] or http://HOST[:PORT][/PATH]",
                    index + 1
                ))
            };
            let (transport, host, path) = parse_url(url).ok_or_else(invalid)?;
            if host == origin.host && path == origin.path {
                origin.transport = transport;
                continue;
            }
            mirrors.push(Endpoint {
                transport,
                host,
                path,
                repository: repository.clone(),
                mirror_of: Some(image.registry.clone()),
            });
        }
        Ok((mirrors, origin))
    }
}

impl Mirror {
    fn rewrite(&self, repository: &str) -> Result<String, String> {
        for (pattern, replacement) in &self.rewrite {
            let expression = Regex::new(pattern).map_err(|error| format!("rewrite `{pattern}`: {error}"))?;
            let replacement = replacement
                .as_str()
                .ok_or_else(|| format!("rewrite `{pattern}`: the replacement must be a string"))?;
            if expression.is_match(repository) {
                return Ok(expression.replace_all(repository, replacement).into_owned());
            }
        }
        Ok(repository.to_owned())
    }
}

/// Whether two names refer to the same registry. Docker Hub has three.
pub(crate) fn is_same_registry(one: &str, other: &str) -> bool {
    let is_hub = |name: &str| matches!(name, "docker.io" | "index.docker.io" | "registry-1.docker.io");
    one.eq_ignore_ascii_case(other) || (is_hub(one) && is_hub(other))
}

/// The entry of a host, or else the entry `*`.
fn find_host_entry<'a, T>(entries: &'a BTreeMap<String, Option<T>>, host: &str) -> Option<&'a T> {
    let exact = entries.iter().find(|(name, _)| is_same_registry(name, host));
    exact.map(|(_, entry)| entry).or(entries.get("*"))?.as_ref()
}

fn parse_url(text: &str) -> Option<(Transport, String, String)> {
    let full = match text.contains("://") {
        true => text.to_owned(),
        false => format!("https://{text}"),
    };
    let url: Uri = full.parse().ok()?;
    let transport = match url.scheme_str() {
        Some("https") => Transport::Https,
        Some("http") => Transport::Http,
        _ => return None,
    };
    if url.query().is_some()
        || url
            .authority()
            .is_none_or(|authority| authority.as_str().contains('@'))
    {
        return None;
    }
    let path = url.path().trim_end_matches('/');
    let path = match path.split('/').any(|segment| segment == "v2") {
        true => path.to_owned(),
        false => format!("{path}/v2"),
    };
    Some((transport, host(&url), path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(settings: &str, image: &str) -> Result<Vec<String>, String> {
        let (mirrors, origin) = RegistrySettings::parse(settings)?.endpoints(&Reference::parse(image)?)?;
        let all = mirrors.into_iter().chain([origin]);
        Ok(all
            .map(|one| format!("{:?} {}{}/{}", one.transport, one.host, one.path, one.repository))
            .collect())
    }

    #[test]
    fn mirrors_are_tried_in_order_before_the_registry() {
        let settings = "mirrors:\r\n  docker.io:\r\n    endpoint: [\"http://a.test:5000/\", b.test/v2/hub]\r\n    \
            rewrite: {\"^library/(.*)\": \"official/$1\"}\r\n  plain.test: {endpoint: [\"http://plain.test\"]}\r\n  \
            direct.test:\r\n  \"*\": {endpoint: [\"https://any.test\"]}\r\n";
        let of = |image| endpoints(settings, image).unwrap();
        let hub = [
            "Http a.test:5000/v2/official/nginx",
            "Https b.test/v2/hub/official/nginx",
            "Https registry-1.docker.io/v2/library/nginx",
        ];
        assert_eq!(of("nginx"), hub);
        assert_eq!(of("plain.test/x"), ["Http plain.test/v2/x"]);
        assert_eq!(of("direct.test/x"), ["Https direct.test/v2/x"]);
        assert_eq!(of("c.test/x"), ["Https any.test/v2/x", "Https c.test/v2/x"]);
        for empty in ["", "# no settings\n", "mirrors:\nconfigs:\n"] {
            assert_eq!(endpoints(empty, "c.test/x").unwrap(), ["Https c.test/v2/x"]);
        }
    }

    #[test]
    fn error_names_the_invalid_setting() {
        for (settings, expected) in [
            (
                "mirrors: {docker.io: {endpoints: []}}",
                "line 1, column 23: unknown field; expected one of endpoint,",
            ),
            (
                "mirrors: {docker.io: {endpoint: ['ftp://a']}}",
                "mirrors of docker.io: endpoint 1",
            ),
            (
                "mirrors: {docker.io: {endpoint: ['https://me:word@a']}}",
                "must look like",
            ),
            ("mirrors: {docker.io: {rewrite: {'(': x}}}", "rewrite `(`"),
            ("configs: {a: {tls: {ca: x}}}", "ca_file"),
        ] {
            let error = endpoints(settings, "nginx").unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn no_typing_mistake_reveals_a_password() {
        let file = "mirrors: {docker.io: {endpoint: ['https://me:s3cr3t@a']}}\nconfigs:\n  a:\n    auth:\n      \
            password: s3cr3t\n  b: {auth: {password: s3cr3t}}\n";
        for at in 0..file.len() {
            for typed in ["", " ", "\n", ":", "'", "}", " *", " !"] {
                let mistyped = format!("{}{typed}{}", &file[..at], &file[at + 1..]);
                let error = endpoints(&mistyped, "nginx").err().unwrap_or_default();
                assert!(!error.contains("cr3"), "{mistyped}: {error}");
            }
        }
    }
}
