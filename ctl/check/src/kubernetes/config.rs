//! Reads one context of a kubeconfig (client-go, tools/clientcmd/api/v1/types.go). No error quotes the file, which contains credentials.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use outbound::tls::{Roots, Trust, client_config, crypto_provider};
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

use super::{array, exec, text};

/// Size limit of a kubeconfig, and of each file that it references.
const FILE_BYTES_MAX: u64 = 8 << 20;
/// Settings that change the identity or the route of a request. Ignoring one would read the cluster in a way that the user did not intend.
const UNSUPPORTED_SETTINGS: [&str; 6] = [
    "proxy-url",
    "auth-provider",
    "username",
    "as",
    "as-uid",
    "as-groups",
];

/// A kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The kubeconfig, or a file that it references, cannot be read.
    #[error("failed to read {}: {source}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A setting is missing, invalid or unsupported.
    #[error("{}: {problem}", .path.display())]
    Invalid {
        /// The kubeconfig.
        path: PathBuf,
        /// The problem and its fix.
        problem: String,
    },
}

/// The settings of one context.
pub(super) struct Connection {
    pub(super) context: String,
    pub(super) server: Uri,
    path: PathBuf,
    cluster: Value,
    user: Value,
}

/// The means by which a client authenticates.
#[derive(Default)]
pub(super) struct Credentials {
    pub(super) token: Option<String>,
    /// The certificate chain and the private key, in PEM.
    pub(super) certificate: Option<(Vec<u8>, Vec<u8>)>,
}

impl Connection {
    /// Reads the context `name`, or else the current context.
    pub(super) fn load(path: &Path, name: Option<&str>) -> Result<Self, ConfigError> {
        let invalid = |problem: String| ConfigError::Invalid {
            path: path.to_owned(),
            problem,
        };
        let config: Value =
            serde_saphyr::from_str(&String::from_utf8_lossy(&read(path)?)).map_err(|error| {
                let line = error.location().map_or(1, |location| location.line());
                invalid(format!("line {line} is not valid YAML"))
            })?;
        let find = |list: &str, field: &str, name: &str| {
            let entry = array(&config, list).iter().find(|entry| entry["name"] == name);
            let entry = entry.map(|entry| entry[field].clone());
            entry.ok_or_else(|| invalid(format!("there is no {field} named `{name}`")))
        };
        let name = name.unwrap_or(text(&config, "current-context"));
        if name.is_empty() {
            return Err(invalid("current-context is not set; pass --context".to_owned()));
        }
        let context = find("contexts", "context", name)?;
        let cluster = find("clusters", "cluster", text(&context, "cluster"))?;
        let user = match text(&context, "user") {
            "" => Value::Null,
            user => find("users", "user", user)?,
        };
        let is_set = |key: &&str| {
            [&cluster[*key], &user[*key]]
                .iter()
                .any(|it| !it.is_null() && **it != "")
        };
        if let Some(key) = UNSUPPORTED_SETTINGS.into_iter().find(is_set) {
            return Err(invalid(format!(
                "`{key}` is not supported; run `kubectl proxy`, and use a kubeconfig with its address as the server"
            )));
        }
        let server = text(&cluster, "server").parse::<Uri>().ok();
        let server = server.filter(|url| matches!(url.scheme_str(), Some("https" | "http")));
        Ok(Self {
            context: name.to_owned(),
            server: server
                .ok_or_else(|| invalid("the cluster's server is not an https or http URL".to_owned()))?,
            path: path.to_owned(),
            cluster,
            user,
        })
    }

    /// Returns the name that the server's certificate must have.
    pub(super) fn server_name(&self) -> &str {
        match text(&self.cluster, "tls-server-name") {
            "" => outbound::url::host_name(&self.server),
            name => name,
        }
    }

    /// Returns the user's credentials. It runs the exec plugin, if there is one.
    pub(super) async fn credentials(&self) -> Result<Credentials, ConfigError> {
        if self.user["exec"].is_object() {
            let authority = self.data(&self.cluster, "certificate-authority")?;
            let run = exec::run(&self.user["exec"], self.directory(), &self.cluster, authority);
            return run.await.map_err(|problem| self.invalid(problem));
        }
        let token = match (text(&self.user, "tokenFile"), text(&self.user, "token")) {
            ("", token) => token.to_owned(),
            (file, _) => String::from_utf8_lossy(&read(&self.directory().join(file))?).into_owned(),
        };
        let chain = self.data(&self.user, "client-certificate")?;
        Ok(Credentials {
            token: Some(token.trim().to_owned()).filter(|token| !token.is_empty()),
            certificate: chain.zip(self.data(&self.user, "client-key")?),
        })
    }

    pub(super) fn tls_config(&self, credentials: &Credentials) -> Result<ClientConfig, ConfigError> {
        let provider = crypto_provider();
        let mut config = match self.cluster["insecure-skip-tls-verify"] == true {
            true => rpc::unverified_tls::client_config(),
            false => client_config(Trust::Roots(self.roots()?)).with_no_client_auth(),
        };
        if let Some((chain, key)) = &credentials.certificate {
            let key = PrivateKeyDer::from_pem_slice(key).ok();
            let key = key.and_then(|key| provider.key_provider.load_private_key(key).ok());
            let key =
                key.ok_or_else(|| self.invalid("the client key is not an RSA, ECDSA or Ed25519 key in PEM"))?;
            let chain = self.certificates(chain, "the client certificate")?;
            config.client_auth_cert_resolver =
                Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        }
        Ok(config)
    }

    fn roots(&self) -> Result<Arc<Roots>, ConfigError> {
        Ok(match self.data(&self.cluster, "certificate-authority")? {
            Some(pem) => Roots::new(self.certificates(&pem, "the certificate authority")?),
            None => Roots::system(),
        })
    }

    fn certificates(&self, pem: &[u8], subject: &str) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        let chain = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .ok();
        let chain = chain.filter(|chain| !chain.is_empty());
        chain.ok_or_else(|| self.invalid(format!("{subject} is not a certificate in PEM")))
    }

    /// Returns the content of `KEY-data`, or else of the file that `KEY` names.
    fn data(&self, section: &Value, key: &str) -> Result<Option<Vec<u8>>, ConfigError> {
        match (text(section, &format!("{key}-data")), text(section, key)) {
            ("", "") => Ok(None),
            ("", file) => read(&self.directory().join(file)).map(Some),
            (data, _) => match STANDARD.decode(data.split_whitespace().collect::<String>()) {
                Ok(bytes) => Ok(Some(bytes)),
                Err(_) => Err(self.invalid(format!("{key}-data is not base64"))),
            },
        }
    }

    /// Returns the base of relative paths.
    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new(""))
    }

    fn invalid(&self, problem: impl Into<String>) -> ConfigError {
        ConfigError::Invalid {
            path: self.path.clone(),
            problem: problem.into(),
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let mut bytes = Vec::new();
    let count = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    let source = match count {
        Ok(count) if count as u64 <= FILE_BYTES_MAX => return Ok(bytes),
        Ok(_) => io::Error::other(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)),
        Err(error) => error,
    };
    let path = path.to_owned();
    Err(ConfigError::Read { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(user: &str, context: Option<&str>) -> Result<Connection, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!(
            "current-context: a\ncontexts: [{{name: a, context: {{cluster: c, user: u}}}}]\n\
             clusters: [{{name: c, cluster: {{server: 'https://[::1]:6443/k8s'}}}}]\nusers: [{{name: u, user: {user}}}]\n"
        );
        std::fs::write(&file, text).unwrap();
        Connection::load(file.path(), context)
    }

    #[test]
    fn errors_name_the_setting_and_never_quote_credentials() {
        assert_eq!(load("{token: hunter2}", None).unwrap().server_name(), "::1");
        for (user, context, expected) in [
            ("{token: hunter2}", Some("b"), "there is no context named `b`"),
            ("{token: hunter2, as: bob}", None, "`as` is not supported"),
            ("{token: hunter2: [", None, "line 4 is not valid YAML"),
        ] {
            let error = load(user, context).err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
