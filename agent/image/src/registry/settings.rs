//! A node's settings for registries: endpoints, credentials and certificates. The files are read for each pull.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use outbound::tls::{Roots, Trust, client_config, read_system_certificates};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::auth::Login;
use super::credential_helper;
use super::credentials::DockerConfig;
use super::mirrors::{Endpoint, RegistrySettings, is_same_registry};
use crate::PullError;
use crate::reference::Reference;

const SETTINGS: &str = "registries.yaml";
const DOCKER_CONFIG: &str = "config.json";
/// Size limit of each file; a bundle of all public CAs has about 220 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The name under which `docker login` stores the credentials of Docker Hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// The directory with `registries.yaml`, Docker's `config.json` and `HOST/ca.crt`.
#[derive(Clone, Debug)]
pub struct Registries {
    /// `registries` in the agent's configuration directory.
    pub dir: PathBuf,
}

/// The node's own credentials for a host.
pub(crate) struct NodeLogin {
    pub login: Login,
    /// The error of the credential helper, if it failed. It is reported only if the registry refuses the pull, because a broken helper must
    /// not block public images.
    pub helper_failure: Option<PullError>,
}

impl Registries {
    /// Returns the mirrors of an image in order, and its registry.
    pub(crate) fn endpoints(&self, image: &Reference) -> Result<(Vec<Endpoint>, Endpoint), PullError> {
        self.settings()?
            .endpoints(image)
            .map_err(invalid_settings(&self.dir.join(SETTINGS)))
    }

    /// Looks for credentials in `registries.yaml`, then in `credHelpers`, `auths` and `credsStore` of `config.json`.
    pub(crate) async fn login(&self, host: &str) -> Result<NodeLogin, PullError> {
        let in_entry = |reason: String| format!("auth of {host}: {reason}");
        let settings = self.settings()?;
        if let Some(auth) = settings.host(host).and_then(|host| host.auth.as_ref()) {
            let login = auth
                .login()
                .map_err(in_entry)
                .map_err(invalid_settings(&self.dir.join(SETTINGS)))?;
            return Ok(NodeLogin {
                login,
                helper_failure: None,
            });
        }
        let path = self.dir.join(DOCKER_CONFIG);
        let config: DockerConfig = match read_optional(&path)? {
            Some(text) => model::read::confidential::json(text.as_bytes())
                .map_err(String::from)
                .map_err(invalid_settings(&path))?,
            None => DockerConfig::default(),
        };
        let is_for_host = |key: &str| {
            let key = key.trim_start_matches("https://").trim_start_matches("http://");
            is_same_registry(key.split('/').next().unwrap_or(key), host)
        };
        let stored = match config.auths.iter().find(|(key, _)| is_for_host(key)) {
            Some((_, auth)) => auth.login().map_err(in_entry).map_err(invalid_settings(&path))?,
            None => Login::Anonymous,
        };
        let own_helper = config.helpers.iter().flatten().find(|(key, _)| is_for_host(key));
        let default_helper = config
            .default_helper
            .as_ref()
            .filter(|_| stored == Login::Anonymous);
        let helper = own_helper.map(|(_, name)| name).or(default_helper);
        let server = if is_same_registry(host, "docker.io") {
            DOCKER_HUB_SERVER
        } else {
            host
        };
        let result = match helper.filter(|name| !name.is_empty()) {
            Some(name) => credential_helper::query(&self.dir, name, server).await,
            None => Ok(Login::Anonymous),
        };
        let (login, helper_failure) = match result {
            Ok(Login::Anonymous) => (stored, None),
            Ok(login) => (login, None),
            Err(reason) => {
                tracing::warn!(host, reason, "a credential helper failed; pulling without it");
                (stored, Some(invalid_settings(&path)(reason)))
            }
        };
        Ok(NodeLogin {
            login,
            helper_failure,
        })
    }

    /// Builds the TLS configuration for a host. It trusts the machine's CAs, `HOST/ca.crt` and the host's `ca_file`.
    pub(crate) fn tls_config(&self, host: &str) -> Result<ClientConfig, PullError> {
        let settings_path = self.dir.join(SETTINGS);
        let settings = self.settings()?;
        let tls = settings
            .host(host)
            .and_then(|host| host.tls.clone())
            .unwrap_or_default();
        let mut trusted = read_system_certificates();
        let own = self.dir.join(host).join("ca.crt");
        let ca_file = tls.ca_file.map(|path| self.dir.join(path));
        for path in own.exists().then_some(own).into_iter().chain(ca_file) {
            trusted.extend(read_certificates(&path)?);
        }
        let builder = client_config(if tls.insecure_skip_verify {
            Trust::Any
        } else {
            Trust::Roots(Roots::new(trusted))
        });
        match (tls.cert_file, tls.key_file) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (Some(certificate), Some(key)) => {
                let (chain, path) = (
                    read_certificates(&self.dir.join(certificate))?,
                    self.dir.join(key),
                );
                // The parser's error can quote a line of the key.
                let key = PrivateKeyDer::from_pem_slice(read_required(&path)?.as_bytes())
                    .map_err(|_| invalid_settings(&path)("not a private key in PEM".to_owned()))?;
                let config = builder.with_client_auth_cert(chain, key);
                config.map_err(|error| invalid_settings(&path)(error.to_string()))
            }
            _ => Err(invalid_settings(&settings_path)(format!(
                "tls of {host}: set both cert_file and key_file"
            ))),
        }
    }

    fn settings(&self) -> Result<RegistrySettings, PullError> {
        let path = self.dir.join(SETTINGS);
        match read_optional(&path)? {
            Some(text) => RegistrySettings::parse(&text).map_err(invalid_settings(&path)),
            None => Ok(RegistrySettings::default()),
        }
    }
}

fn invalid_settings(path: &Path) -> impl FnOnce(String) -> PullError {
    let path = path.to_owned();
    move |reason| PullError::InvalidSettings { path, reason }
}

fn read_optional(path: &Path) -> Result<Option<String>, PullError> {
    let mut bytes: Vec<u8> = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(size) if size as u64 > FILE_BYTES_MAX => Err(invalid_settings(path)(format!(
            "larger than {FILE_BYTES_MAX} bytes"
        ))),
        Ok(_) => Ok(Some(
            String::from_utf8_lossy(&bytes)
                .trim_start_matches('\u{feff}')
                .to_owned(),
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(invalid_settings(path)(error.to_string())),
    }
}

fn read_required(path: &Path) -> Result<String, PullError> {
    read_optional(path)?.ok_or_else(|| invalid_settings(path)("no such file".to_owned()))
}

/// Whether the host has any root certificate with which to verify a registry.
pub fn has_system_roots() -> bool {
    !read_system_certificates().is_empty()
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PullError> {
    let text = read_required(path)?;
    let certificates: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| invalid_settings(path)("not a certificate in PEM".to_owned()))?; // the file may contain a key too
    for certificate in &certificates {
        let parsed = RootCertStore::empty().add(certificate.clone());
        parsed.map_err(|error| invalid_settings(path)(format!("not a certificate: {error}")))?;
    }
    if certificates.is_empty() {
        let reason = "it contains no certificate (PEM begins with -----BEGIN CERTIFICATE-----)";
        return Err(invalid_settings(path)(reason.to_owned()));
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    mod integration;

    use super::*;

    #[tokio::test]
    async fn an_entry_without_credentials_is_anonymous() {
        let temp = tempfile::tempdir().unwrap();
        let registries = Registries {
            dir: temp.path().to_owned(),
        };
        let config = r#"{"auths": {"https://index.docker.io/v1/": {}, "a.example": {"auth": "bWU6d29yZA=="},
            "b.example": {"registrytoken": "t"}, "c.example": {"auth": "MDA6", "identitytoken": "r"}},
            "credsStore": "not-installed"}"#;
        std::fs::write(temp.path().join("config.json"), config).unwrap();
        let auth = async |registry: &str| registries.login(registry).await.unwrap().login;
        let (name, password) = ("me".to_owned(), "word".to_owned());
        assert_eq!(auth("docker.io").await, Login::Anonymous);
        assert_eq!(auth("a.example").await, Login::Basic { name, password });
        assert_eq!(auth("b.example").await, Login::Bearer("t".to_owned()));
        assert_eq!(auth("c.example").await, Login::Refresh("r".to_owned()));
    }

    #[test]
    fn error_names_the_invalid_ca_file() {
        let temp = tempfile::tempdir().unwrap();
        let registries = Registries {
            dir: temp.path().to_owned(),
        };
        assert!(registries.tls_config("a.example").is_ok(), "it needs none");
        let file = temp.path().join("a.example/ca.crt");
        std::fs::create_dir(file.parent().unwrap()).unwrap();
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        for content in ["", "nonsense", broken, "-----BEGIN CERTIFICATE-----\n*\n"] {
            std::fs::write(&file, content).unwrap();
            let refused = registries.tls_config("a.example").unwrap_err().to_string();
            assert!(refused.contains("a.example/ca.crt: "), "{refused}");
        }
        let own = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        std::fs::write(&file, own.cert.pem()).unwrap();
        registries.tls_config("a.example").unwrap();
    }
}
