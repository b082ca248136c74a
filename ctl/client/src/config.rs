//! The client's configuration. Each context has the members' addresses, the CA, and a client certificate or a token.
//!
//! The file is `$BULKHEAD_CONFIG`, or else `~/.config/bulkhead/config.yaml`. `bulkhead-controller init` writes a configuration for the
//! administrator, which root uses on that machine until it has its own.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::bearer::TokenSource;
use crate::error::CtlError;

/// The size limit of the file. It is many times the size of the keys and certificates of dozens of clusters.
const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// The file that `bulkhead-controller init` writes in a service installation. Only root can read it.
const ADMIN_CONFIG_PATH: &str = "/etc/bulkhead/controller/admin.yaml";

/// The credentials of a context.
pub enum Credentials<'a> {
    /// A client certificate and its key, as PEM.
    Certificate {
        /// The certificate.
        cert: &'a str,
        /// Its key.
        key: &'a str,
    },
    /// A bearer token.
    Token(TokenSource),
}

/// All contexts, and the default for commands without `--context`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The name of the default context.
    #[serde(rename = "current-context", default)]
    pub current: String,
    /// One for each cluster and user.
    #[serde(default)]
    pub contexts: Vec<Context>,
}

/// The address of one cluster, and the credentials for it: `cert` and `key`, or `token`, or `tokenFile`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Context {
    /// Name in `--context`.
    pub name: String,
    /// HOST:PORT of each member's API.
    pub endpoints: Vec<String>,
    /// The cluster's CA, PEM.
    pub ca: String,
    /// The client's certificate, PEM.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cert: String,
    /// Its key, PEM.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The bearer token of a ServiceAccount.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The path of a token file, which another process may renew.
    #[serde(rename = "tokenFile", skip_serializing_if = "String::is_empty")]
    pub token_file: String,
}

impl Context {
    /// Returns the credentials. A context must have exactly one type.
    pub fn credentials(&self) -> Result<Credentials<'_>, CtlError> {
        let refused = |why: &str| {
            Err(CtlError::rejected(format!(
                "context {}: {why}: set exactly one of cert and key, token, or tokenFile",
                self.name
            )))
        };
        let (cert, key) = (self.cert.as_str(), self.key.as_str());
        match (cert, key, self.token.as_str(), self.token_file.as_str()) {
            ("", "", "", "") => refused("it has no credentials"),
            ("", "", token, "") => Ok(Credentials::Token(TokenSource::Text(token.to_owned()))),
            // A relative path would depend on the working directory.
            ("", "", "", file) if !Path::new(file).is_absolute() => Err(CtlError::rejected(format!(
                "context {}: tokenFile `{file}` is not an absolute path",
                self.name
            ))),
            ("", "", "", file) => Ok(Credentials::Token(TokenSource::File(file.into()))),
            ("", _, "", "") => refused("it has a key and no certificate"),
            (_, "", "", "") => refused("it has a certificate and no key"),
            (cert, key, "", "") => Ok(Credentials::Certificate { cert, key }),
            _ => refused("it has more than one type of credentials"),
        }
    }
}

/// Returns the path of the configuration: from the flag or its environment variable, or else in the home directory.
pub fn path(flag: Option<&Path>) -> Result<PathBuf, CtlError> {
    if let Some(path) = flag {
        return Ok(path.to_owned());
    }
    match std::env::var_os("HOME").filter(|home| !home.is_empty()) {
        Some(home) => Ok(Path::new(&home).join(".config/bulkhead/config.yaml")),
        None => Err(CtlError::Usage(
            "HOME is not set; give --config FILE or set BULKHEAD_CONFIG".to_owned(),
        )),
    }
}

/// Returns the configuration for API calls: `own`, or the administrator's if `own` was not named explicitly and selects no cluster.
pub fn effective_path<'a>(own: &'a Path, named: bool, context: Option<&str>) -> &'a Path {
    if named {
        own
    } else {
        user_or_admin_path(own, Path::new(ADMIN_CONFIG_PATH), context)
    }
}

/// Returns `administrator` only if `own` has no contexts, or if it has no current context and none was named. The latter happens after
/// `ctl auth issue --add-context`. An unreadable `own` is returned, so that its error is reported.
fn user_or_admin_path<'a>(own: &'a Path, administrator: &'a Path, context: Option<&str>) -> &'a Path {
    let selects_no_cluster = Config::read(own)
        .is_ok_and(|config| config.contexts.is_empty() || (context.is_none() && config.current.is_empty()));
    if selects_no_cluster && administrator.exists() {
        administrator
    } else {
        own
    }
}

impl Config {
    /// Reads `path`. A missing file is an empty configuration.
    pub fn read(path: &Path) -> Result<Self, CtlError> {
        let shown = path.display();
        match std::fs::metadata(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(CtlError::io(format!("failed to read {shown}"))(error)),
            Ok(meta) if meta.len() > CONFIG_BYTES_MAX => {
                return Err(CtlError::rejected(format!(
                    "{shown}: larger than {CONFIG_BYTES_MAX} bytes"
                )));
            }
            Ok(_) => {}
        }
        let bytes = std::fs::read(path).map_err(CtlError::io(format!("failed to read {shown}")))?;
        model::read::confidential::yaml(&bytes)
            .map_err(|error| CtlError::rejected(format!("{shown}: {error}")))
    }

    /// Replaces the file atomically. Its mode is 0600, because it contains a private key.
    pub fn write(&self, path: &Path) -> Result<(), CtlError> {
        use std::io::Write;
        use std::os::unix::fs::OpenOptionsExt;
        let failed = |source| CtlError::Io {
            what: format!("failed to write {}", path.display()),
            source,
        };
        let text = serde_saphyr::to_string(self).map_err(|error| CtlError::rejected(error.to_string()))?;
        let directory = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        std::fs::create_dir_all(directory).map_err(failed)?;
        let temporary = path.with_extension("tmp");
        match std::fs::remove_file(&temporary) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        let mut options = std::fs::OpenOptions::new();
        let mut file = options
            .write(true)
            // Never follow a symlink: root renews admin.yaml in a directory that the controller's user can write to.
            .create_new(true)
            .mode(0o600)
            .open(&temporary)
            .map_err(failed)?;
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(failed)?;
        std::fs::rename(&temporary, path).map_err(failed)
    }

    /// Returns the named context, or else the current one. A single context need not be marked as current.
    pub fn context(&self, name: Option<&str>, path: &Path) -> Result<&Context, CtlError> {
        let shown = path.display();
        if let (None, "", [only]) = (name, self.current.as_str(), self.contexts.as_slice()) {
            return Ok(only);
        }
        let wanted = name.unwrap_or(&self.current);
        if wanted.is_empty() {
            return Err(CtlError::NoCluster {
                config: shown.to_string(),
            });
        }
        self.contexts
            .iter()
            .find(|context| context.name == wanted)
            .ok_or_else(|| {
                let known: Vec<&str> = self
                    .contexts
                    .iter()
                    .map(|context| context.name.as_str())
                    .collect();
                CtlError::Usage(format!(
                    "no context `{wanted}` in {shown}; available contexts: {}",
                    known.join(", ")
                ))
            })
    }

    /// Adds or replaces a context, and makes it the current one.
    pub fn set_current_context(&mut self, context: Context) {
        self.current.clone_from(&context.name);
        self.contexts.retain(|known| known.name != context.name);
        self.contexts.push(context);
    }

    /// Removes a context. If it was the current one, the first remaining context becomes current.
    pub fn remove_context(&mut self, name: &str) {
        self.contexts.retain(|known| known.name != name);
        if self.current == name {
            self.current = self
                .contexts
                .first()
                .map_or_else(String::new, |context| context.name.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(credentials: &str) -> Result<Context, String> {
        let text = format!("{{contexts: [{{name: c, endpoints: ['a:1'], ca: CA, {credentials}}}]}}");
        let config: Result<Config, _> = serde_saphyr::from_str(&text);
        let config = config.map_err(|error| error.to_string())?;
        Ok(config.contexts[0].clone())
    }

    fn credentials_error(credentials: &str) -> String {
        match context(credentials).unwrap().credentials() {
            Ok(_) => panic!("{credentials} was accepted"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn context_needs_exactly_one_credential_type() {
        let certificate = context("cert: C, key: K").unwrap();
        assert!(matches!(
            certificate.credentials(),
            Ok(Credentials::Certificate { cert: "C", key: "K" })
        ));
        let token = context("token: t").unwrap();
        assert!(
            matches!(token.credentials(), Ok(Credentials::Token(TokenSource::Text(text))) if text == "t")
        );
        let file = context("tokenFile: /run/token").unwrap();
        assert!(matches!(
            file.credentials(),
            Ok(Credentials::Token(TokenSource::File(path))) if path == Path::new("/run/token")
        ));
        for (credentials, why) in [
            ("", "no credentials"),
            ("cert: C", "no key"),
            ("key: K", "no certificate"),
            ("cert: C, key: K, token: t", "more than one"),
            ("key: K, token: t", "more than one"),
            ("token: t, tokenFile: /t", "more than one"),
            ("tokenFile: run/token", "not an absolute path"),
        ] {
            let message = credentials_error(credentials);
            assert!(message.contains(why), "{credentials}: {message}");
        }
        assert!(context("tokenfile: /t").is_err(), "an unknown field was accepted");
    }

    #[test]
    fn admin_config_is_used_while_the_user_has_no_context() {
        let home = tempfile::tempdir().unwrap();
        let (own, administrator) = (home.path().join("config.yaml"), home.path().join("admin.yaml"));
        let first = |context| user_or_admin_path(&own, &administrator, context);
        assert_eq!(first(None), own, "neither file exists");
        std::fs::write(&administrator, "").unwrap();
        assert_eq!(first(None), administrator);
        let mut config = Config::default();
        config.set_current_context(context("token: t").unwrap());
        config.write(&own).unwrap();
        assert_eq!(first(None), own);
        config.current.clear();
        config.write(&own).unwrap();
        assert_eq!(
            (first(None), first(Some("c"))),
            (administrator.as_path(), own.as_path())
        );
        assert_eq!(
            config.context(None, &own).unwrap().name,
            "c",
            "a single context is the default"
        );
        config.remove_context("c");
        config.write(&own).unwrap();
        assert_eq!(first(None), administrator);
        std::fs::write(&own, "contexts: 1").unwrap();
        assert_eq!(first(None), own, "an invalid file is not skipped");
    }

    #[test]
    fn empty_credentials_are_not_serialized() {
        let text = serde_saphyr::to_string(&context("token: t").unwrap()).unwrap();
        assert!(text.contains("token") && !text.contains("cert"), "{text}");
        assert!(!text.contains("tokenFile"), "{text}");
    }
}
