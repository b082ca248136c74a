//! Adds the cluster to the workstation's configurations of `ctl` and kubectl. Other contexts and the current context are preserved.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use client::config::{Config, Context};
use client::error::CtlError;
use model::read::confidential;
use serde_json::{Value, json};
use x509_parser::pem::Pem;

use crate::error::{ProvisionError, read_file};
use crate::facts::{ClusterFacts, ContextState};

const KUBECONFIG_BYTES_MAX: u64 = 16 << 20;
const KUBECONFIG_LISTS: [&str; 3] = ["clusters", "users", "contexts"];
/// A certificate is replaced if it expires within this time.
const RENEWAL_DAYS: i64 = 14;

/// The client configurations of the workstation.
pub struct Contexts {
    /// The configuration of `ctl`.
    pub config: PathBuf,
    /// The files that kubectl merges. A new context is added to the first.
    pub kubeconfigs: Vec<PathBuf>,
    /// The name in the administrator's certificate.
    pub user: String,
    /// Converts a context to a kubeconfig whose first cluster, user and context have the context's name.
    pub to_kubeconfig: fn(&Context) -> Result<Value, CtlError>,
}

/// The effect of adding a context to the kubeconfigs.
enum KubeconfigChange<'a> {
    None,
    /// The name is in use for another cluster in this file.
    Conflict(&'a Path),
    Write(&'a Path, Value),
}

impl Contexts {
    /// Returns the state of the contexts, and warnings.
    pub(crate) fn observe(
        &self,
        name: &str,
        cluster: Option<&ClusterFacts>,
    ) -> Result<(ContextState, Vec<String>), ProvisionError> {
        let existing = Config::read(&self.config)?
            .contexts
            .into_iter()
            .find(|context| context.name == name);
        // Without a context, a placeholder with the cluster's CA reveals a conflict in the kubeconfig.
        let change = self.change_kubeconfig(&existing.clone().unwrap_or_else(|| {
            Context {
                name: name.to_owned(),
                endpoints: vec!["localhost:7443".to_owned()],
                ca: cluster
                    .map(|cluster| format!("{}\n", cluster.ca))
                    .unwrap_or_default(),
                token: "placeholder".to_owned(),
                ..Context::default()
            }
        }))?;
        let state = match (&existing, cluster) {
            (None, _) => ContextState::Missing,
            (Some(context), Some(cluster)) if share_certificate(&context.ca, &cluster.ca) => {
                let addresses = BTreeSet::from_iter(cluster.members.iter().map(|member| &member.address));
                // Endpoints that include no controller are the user's own, such as a tunnel or a load balancer.
                let endpoints = BTreeSet::from_iter(&context.endpoints);
                let has_moved = addresses != endpoints && !addresses.is_disjoint(&endpoints);
                match has_moved || expires_soon(context) || matches!(change, KubeconfigChange::Write(..)) {
                    true => ContextState::Outdated,
                    false => ContextState::Current,
                }
            }
            (Some(_), _) => ContextState::Foreign,
        };
        let mut warnings = Vec::new();
        if let KubeconfigChange::Conflict(path) = change {
            warnings.push(format!(
                "{} is not changed, because it uses the name {name} with another CA; `ctl config kubeconfig {name}` prints a kubeconfig",
                path.display()
            ));
        }
        Ok((state, warnings))
    }

    /// Stores the configuration that `ctl auth issue` wrote. An existing context keeps its credentials while they are valid.
    pub(crate) fn write(&self, name: &str, issued: &str) -> Result<(), ProvisionError> {
        let issued = confidential::yaml::<Config>(format!("{issued}\n").as_bytes())
            .ok()
            .and_then(|mut config| config.contexts.pop())
            // With `tokenFile`, the clients would send a local file to the host.
            .filter(|context| context.token_file.is_empty() && context.token.is_empty());
        let mut context = issued.ok_or_else(|| {
            ProvisionError::refused("`ctl auth issue` on the controller wrote no valid context")
        })?;
        name.clone_into(&mut context.name);
        let mut config = Config::read(&self.config)?;
        match config.contexts.iter_mut().find(|existing| existing.name == name) {
            Some(existing) if !share_certificate(&existing.ca, &context.ca) => {
                return Err(ProvisionError::refused(format!(
                    "your context {name} now belongs to another cluster, and is not overwritten"
                )));
            }
            Some(existing) if expires_soon(existing) => existing.clone_from(&context),
            Some(existing) => {
                existing.endpoints = context.endpoints;
                context = existing.clone();
            }
            None => config.contexts.push(context.clone()),
        }
        // A single context is the default without being marked as current, and must remain the default.
        if config.current.is_empty() && config.contexts.len() <= 2 {
            config.current = config.contexts[0].name.clone();
        }
        // The kubeconfig comes first, because its change depends on the previous context.
        if let KubeconfigChange::Write(path, kubeconfig) = self.change_kubeconfig(&context)? {
            let written = write_private(&follow_symlinks(path), &model::write::value_yaml(&kubeconfig));
            written.map_err(CtlError::io(format!("cannot write {}", path.display())))?;
        }
        config.write(&follow_symlinks(&self.config))?;
        Ok(())
    }

    fn change_kubeconfig(&self, context: &Context) -> Result<KubeconfigChange<'_>, ProvisionError> {
        let (name, own) = (context.name.as_str(), (self.to_kubeconfig)(context)?);
        let files = self
            .kubeconfigs
            .iter()
            .map(|path| Ok((path, read_kubeconfig(path)?)));
        let files = files.collect::<Result<Vec<_>, ProvisionError>>()?;
        let find = |file: &Value, list: &str| {
            file[list]
                .as_array()?
                .iter()
                .position(|entry| entry["name"] == name)
        };
        let owner = files
            .iter()
            .find(|(_, file)| KUBECONFIG_LISTS.iter().any(|list| find(file, list).is_some()));
        let Some((path, old)) = owner.or(files.first()) else {
            return Ok(KubeconfigChange::None);
        };
        let ca = |file: &Value| {
            Some(file["clusters"][find(file, "clusters")?]["cluster"]["certificate-authority-data"].clone())
        };
        if owner.is_some() && ca(old) != ca(&own) {
            return Ok(KubeconfigChange::Conflict(path));
        }
        let stored = Config::read(&self.config)?
            .contexts
            .into_iter()
            .find(|it| it.name == name);
        let previous = stored.as_ref().map(self.to_kubeconfig).transpose()?;
        let is_generated = |entry: &Value| {
            previous
                .as_ref()
                .is_none_or(|it| it["clusters"][0]["cluster"]["server"] == entry["cluster"]["server"])
        };
        let mut new = old.clone();
        for list in KUBECONFIG_LISTS {
            let mut entries = old[list].as_array().cloned().unwrap_or_default();
            match (list, find(old, list)) {
                (_, None) => entries.push(own[list][0].clone()),
                ("users", Some(index)) if entries[index]["user"]["client-key-data"].is_string() => {
                    entries[index] = own[list][0].clone()
                }
                // The user's changes, such as another server, a login plugin or a default namespace, are preserved.
                ("clusters", Some(index)) if is_generated(&entries[index]) => {
                    entries[index]["cluster"]["server"] = own[list][0]["cluster"]["server"].clone()
                }
                (_, Some(_)) => {}
            }
            new[list] = entries.into();
        }
        if owner.is_none()
            && files
                .iter()
                .all(|(_, file)| file["current-context"].as_str().is_none_or(str::is_empty))
        {
            new["current-context"] = name.into();
        }
        Ok(if new == *old {
            KubeconfigChange::None
        } else {
            KubeconfigChange::Write(path, new)
        })
    }
}

fn read_kubeconfig(path: &Path) -> Result<Value, ProvisionError> {
    let bytes = if path.exists() {
        read_file(path, KUBECONFIG_BYTES_MAX)?
    } else {
        Vec::new()
    };
    let has_lists = |file: &Value| {
        KUBECONFIG_LISTS
            .iter()
            .all(|list| file[list].is_array() || file[list].is_null())
    };
    let problem = match confidential::yaml::<Option<Value>>(&bytes) {
        Ok(None) => return Ok(json!({ "apiVersion": "v1", "kind": "Config" })),
        Ok(Some(file)) if file.is_object() && has_lists(&file) => return Ok(file),
        Ok(Some(_)) => "not a kubeconfig".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(ProvisionError::refused(format!(
        "{}: {problem}; repair the file, or set KUBECONFIG to another one",
        path.display()
    )))
}

fn follow_symlinks(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Replaces a regular file atomically, with mode 0600.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    if path.exists() && !path.is_file() {
        return Err(std::io::Error::other("it is not a regular file"));
    }
    let directory = path.parent().unwrap_or(Path::new(""));
    fs::create_dir_all(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn certificates(text: &str) -> impl Iterator<Item = Pem> {
    Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok)
}

/// During a CA rotation, one of the bundles has two certificates.
fn share_certificate(one: &str, other: &str) -> bool {
    certificates(one).any(|first| certificates(other).any(|second| first.contents == second.contents))
}

/// Returns the expiry of the first certificate in a PEM text, in seconds since 1970.
pub fn certificate_expiry(text: &str) -> Option<i64> {
    certificates(text)
        .next()
        .and_then(|pem| Some(pem.parse_x509().ok()?.validity().not_after.timestamp()))
}

fn expires_soon(context: &Context) -> bool {
    certificate_expiry(&context.cert)
        .is_some_and(|expiry| expiry - x509_parser::time::ASN1Time::now().timestamp() < RENEWAL_DAYS * 86_400)
}
