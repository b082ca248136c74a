//! `ctl create configmap` and `ctl create secret generic|tls|docker-registry`: builds the data from literals and files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base::error_chain;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use model::object;
use proto::v1::{ConfigMap, Object, Secret};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::manifest_files;

#[derive(clap::Args)]
pub(super) struct ConfigMapArgs {
    /// Name of the ConfigMap
    name: String,
    #[command(flatten)]
    data: DataSources,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
pub(super) struct SecretArgs {
    #[command(subcommand)]
    pub(super) verb: SecretKind,
}

#[derive(Subcommand)]
pub(super) enum SecretKind {
    /// Create a Secret from literals, files or directories
    Generic(GenericSecretArgs),
    /// Create a TLS Secret from a certificate and its private key
    Tls(TlsSecretArgs),
    /// Create an image pull Secret with the credentials of a registry
    DockerRegistry(RegistrySecretArgs),
}

impl SecretKind {
    /// Returns the Secret, without a namespace, and the dry-run and output flags.
    pub(super) fn build(self) -> Result<(Object, CreateOptions), CtlError> {
        Ok(match self {
            Self::Generic(args) => (args.build()?, args.made),
            Self::Tls(args) => (args.build()?, args.made),
            Self::DockerRegistry(args) => (args.build()?, args.made),
        })
    }
}

#[derive(clap::Args)]
pub(super) struct TlsSecretArgs {
    /// Name of the Secret
    name: String,
    /// PEM file with the certificate, followed by any intermediate certificates
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// PEM file with the private key
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    #[command(flatten)]
    made: CreateOptions,
}

#[derive(clap::Args)]
pub(super) struct RegistrySecretArgs {
    /// Name of the Secret
    name: String,
    /// Address of the registry
    #[arg(
        long = "docker-server",
        value_name = "SERVER",
        default_value = "https://index.docker.io/v1/"
    )]
    server: String,
    /// User name for the registry
    #[arg(
        long = "docker-username",
        value_name = "NAME",
        required_unless_present = "from_file"
    )]
    username: Option<String>,
    /// Password for the registry
    #[arg(
        long = "docker-password",
        value_name = "PASSWORD",
        required_unless_present = "from_file"
    )]
    password: Option<String>,
    /// Email address for the registry
    #[arg(long = "docker-email", value_name = "EMAIL")]
    email: Option<String>,
    /// Read the credentials from a Docker configuration file, such as ~/.docker/config.json
    #[arg(long, value_name = "FILE", conflicts_with_all = ["username", "password", "email"])]
    from_file: Option<String>,
    #[command(flatten)]
    made: CreateOptions,
}

#[derive(clap::Args)]
pub(super) struct GenericSecretArgs {
    /// Name of the Secret
    name: String,
    #[command(flatten)]
    data: DataSources,
    /// Type of the Secret, such as kubernetes.io/tls; it determines the required keys
    #[arg(
        long = "type",
        value_name = "TYPE",
        default_value = "",
        hide_default_value = true
    )]
    of: String,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
struct DataSources {
    /// Add a key with a literal value; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// Add a file under its name or under KEY, or add each file of a directory; may be repeated
    #[arg(long, value_name = "[KEY=]FILE|DIR")]
    from_file: Vec<String>,
    /// Add the KEY=VALUE lines of a file. A line with only KEY takes the value from the environment
    #[arg(long, value_name = "FILE")]
    from_env_file: Vec<PathBuf>,
}

impl ConfigMapArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        let mut map = ConfigMap {
            metadata: Some(metadata_with_name(&self.name)),
            ..ConfigMap::default()
        };
        for (key, value) in self.data.read()? {
            match String::from_utf8(value) {
                Ok(text) => {
                    map.data.insert(key, text);
                }
                Err(error) => {
                    map.binary_data.insert(key, error.into_bytes());
                }
            }
        }
        Ok(object::from(map))
    }
}

impl GenericSecretArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        Ok(new_secret(&self.name, &self.of, self.data.read()?))
    }
}

impl TlsSecretArgs {
    fn build(&self) -> Result<Object, CtlError> {
        let (_, cert) = manifest_files::load(&self.cert)?;
        let (_, key) = manifest_files::load(&self.key)?;
        validate_key_pair(&cert, &key).map_err(|why| {
            CtlError::rejected(format!(
                "{} and {}: {why}",
                self.cert.display(),
                self.key.display()
            ))
        })?;
        let data = [("tls.crt".to_owned(), cert), ("tls.key".to_owned(), key)];
        Ok(new_secret(&self.name, "kubernetes.io/tls", data.into()))
    }
}

/// Rejects invalid PEM and a key that does not match the certificate. An unknown key type is accepted, because the consumer may support it.
fn validate_key_pair(cert: &[u8], key: &[u8]) -> Result<(), String> {
    let text = |bytes| std::str::from_utf8(bytes).map_err(|_| "not PEM".to_owned());
    let certificates =
        rpc::tls::certificates(text(cert)?, "certificate").map_err(|error| error_chain(&error))?;
    let key = rpc::tls::private_key(text(key)?).map_err(|error| error_chain(&error))?;
    let provider = rpc::tls::crypto_provider();
    match rustls::sign::CertifiedKey::from_der(certificates, key, &provider) {
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err("the private key does not match the certificate".to_owned())
        }
        _ => Ok(()),
    }
}

impl RegistrySecretArgs {
    fn build(&self) -> Result<Object, CtlError> {
        let config = match &self.from_file {
            Some(argument) => {
                let path = argument.strip_prefix(".dockerconfigjson=").unwrap_or(argument);
                manifest_files::load(Path::new(path))?.1
            }
            None => {
                let (name, password) = (
                    self.username.as_deref().unwrap_or_default(),
                    self.password.as_deref().unwrap_or_default(),
                );
                let mut login = serde_json::json!({
                    "username": name,
                    "password": password,
                    "auth": STANDARD.encode(format!("{name}:{password}")),
                });
                if let Some(email) = &self.email {
                    login["email"] = email.as_str().into();
                }
                let mut logins = serde_json::Map::new();
                logins.insert(self.server.clone(), login);
                serde_json::json!({ "auths": logins }).to_string().into_bytes()
            }
        };
        let data = [(".dockerconfigjson".to_owned(), config)];
        Ok(new_secret(
            &self.name,
            "kubernetes.io/dockerconfigjson",
            data.into(),
        ))
    }
}

fn new_secret(name: &str, of: &str, data: BTreeMap<String, Vec<u8>>) -> Object {
    object::from(Secret {
        metadata: Some(metadata_with_name(name)),
        data,
        r#type: of.to_owned(),
        ..Secret::default()
    })
}

impl DataSources {
    fn read(&self) -> Result<BTreeMap<String, Vec<u8>>, CtlError> {
        let mut data = BTreeMap::new();
        let mut add = |key: String, value: Vec<u8>| match data.insert(key.clone(), value) {
            None => Ok(()),
            Some(_) => Err(CtlError::Usage(format!("the key `{key}` is given twice"))),
        };
        for (number, argument) in (1..).zip(&self.from_literal) {
            match argument.split_once('=') {
                Some((key, value)) if !key.is_empty() => add(key.to_owned(), value.as_bytes().to_vec())?,
                _ => {
                    let message = format!("--from-literal number {number}: expected KEY=VALUE");
                    return Err(CtlError::Usage(message));
                }
            }
        }
        for argument in &self.from_file {
            if let Some((key, path)) = argument.split_once('=') {
                add(key.to_owned(), manifest_files::load(Path::new(path))?.1)?;
                continue;
            }
            for path in list_files(Path::new(argument))? {
                let name = path.file_name().unwrap_or(path.as_os_str());
                add(
                    name.to_string_lossy().into_owned(),
                    manifest_files::load(&path)?.1,
                )?;
            }
        }
        for path in &self.from_env_file {
            let (name, bytes) = manifest_files::load(path)?;
            let text = String::from_utf8(bytes)
                .map_err(|_| CtlError::rejected(format!("{name}: not valid UTF-8")))?;
            for (key, value) in parse_env_file(&name, &text)? {
                add(key, value.into_bytes())?;
            }
        }
        Ok(data)
    }
}

/// Parses an env file as kubectl does: quotes have no meaning, and `#` starts a comment only at the beginning of a line. A single CR
/// also ends a line; otherwise the first value would contain the rest of the file.
fn parse_env_file(file: &str, text: &str) -> Result<Vec<(String, String)>, CtlError> {
    let text = text.trim_start_matches('\u{feff}');
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let mut entries = Vec::new();
    for (number, line) in (1..).zip(lines.map(str::trim_start)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (key, value) = match line.split_once('=') {
            Some((key, value)) => (key, value.to_owned()),
            None => (line, std::env::var(line).unwrap_or_default()),
        };
        // The validator's message quotes the key, which contains the value if the line lacks its `=`.
        if model::name::validate_config_key(key).is_err() {
            return Err(CtlError::rejected(format!(
                "{file}:{number}: expected KEY=VALUE, with a key of at most 253 letters, digits, `-`, `_` and `.`"
            )));
        }
        entries.push((key.to_owned(), value));
    }
    Ok(entries)
}

/// Returns `path` itself if it is a file, or else the files directly in that directory.
fn list_files(path: &Path) -> Result<Vec<PathBuf>, CtlError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let entries = entries.map_err(CtlError::io(format!("failed to read {}", path.display())))?;
    let paths = entries.into_iter().map(|entry| entry.path());
    Ok(paths.filter(|path| path.is_file()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_read_from_literals_files_and_directories() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("a.conf"), "a=1\n").unwrap();
        std::fs::write(path("b.bin"), b"\xff").unwrap();
        std::fs::create_dir(path("inner")).unwrap();
        let map = |literal: &str, file: String| {
            let map = ConfigMapArgs {
                name: "m".to_owned(),
                data: DataSources {
                    from_literal: vec![literal.to_owned()],
                    from_file: vec![file],
                    from_env_file: Vec::new(),
                },
                made: CreateOptions::default(),
            };
            map.build().map(|object| model::write::json(&object))
        };
        let all = map("k=v=w", directory.path().display().to_string()).unwrap();
        assert_eq!(all["data"], serde_json::json!({"a.conf": "a=1\n", "k": "v=w"}));
        assert_eq!(all["binaryData"], serde_json::json!({"b.bin": "/w=="}));
        let one = map("k=v", format!("c={}", path("a.conf").display())).unwrap();
        assert_eq!(one["data"], serde_json::json!({"c": "a=1\n", "k": "v"}));
        assert!(map("k=v", format!("k={}", path("a.conf").display())).is_err());
        assert!(map("=v", path("a.conf").display().to_string()).is_err());
    }

    #[test]
    fn env_file_is_read_with_any_line_end() {
        for end in ["\n", "\r\n", "\r"] {
            let text = "\u{feff}# comment\nA=1\n\nB=2\n".replace('\n', end);
            let entries = parse_env_file("f", &text).unwrap();
            assert_eq!(entries, [("A".into(), "1".into()), ("B".into(), "2".into())]);
        }
    }

    #[test]
    fn invalid_line_of_an_env_file_is_located_but_not_quoted() {
        for line in ["B hunter2", "B: hunter2==", "hunter2/+"] {
            let error = parse_env_file("f", &format!("A=1\r\n{line}\r\n"))
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("f:2: ") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
