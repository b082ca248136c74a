//! Builds a container's environment, command and arguments as Kubernetes does. Pure.

use std::collections::BTreeMap;

use model::Kind;
use proto::v1::env_var_source::Source;
use proto::v1::{Container, EnvVarSource, ObjectMeta, Pod, PodSpec, env_from_source};

use super::downward;
use super::env_files::EnvFiles;
use crate::configs::{Configs, NotText};
use crate::node_status::ResourceAmounts;
use agent_image::ImageConfig;

/// The most that execve(2) accepts as arguments and environment, with any stack limit.
const EXPANDED_BYTES_MAX: usize = 6 << 20;

/// The reason why a container's configuration cannot be resolved yet. The messages follow Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EnvError {
    #[error("{} \"{name}\" not found", .kind.singular())]
    NotFound { kind: Kind, name: String },
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    NoKey {
        kind: Kind,
        key: String,
        namespace: String,
        name: String,
    },
    #[error(
        "key {key} in {kind} {namespace}/{name} cannot be an environment variable: it is not UTF-8, or contains NUL"
    )]
    NotText {
        kind: Kind,
        key: String,
        namespace: String,
        name: String,
    },
    #[error("fileKeyRef `{path}` in volume {volume}: {reason}")]
    File {
        volume: String,
        path: String,
        reason: String,
    },
    #[error("fieldPath `{path}` is not supported")]
    Field { path: String },
    #[error("no command specified: neither the container nor its image names a program")]
    NoCommand,
    #[error(
        "the variables or arguments expand to more than {EXPANDED_BYTES_MAX} bytes, which Linux cannot pass to a program"
    )]
    TooLarge,
    #[error("subPathExpr `{expression}` names a variable that the container does not have")]
    NoVariable { expression: String },
    #[error("subPathExpr `{expression}` expands to `{path}`, which points out of the volume")]
    Outside { expression: String, path: String },
}

/// Counts the bytes that references produce. Each variable can double the previous one, so a small manifest could exhaust the memory.
#[derive(Default)]
pub(crate) struct ExpansionBudget {
    used: usize,
}

impl ExpansionBudget {
    fn charge(&mut self, text: &str) -> Result<(), EnvError> {
        self.used = self.used.saturating_add(text.len());
        (self.used <= EXPANDED_BYTES_MAX)
            .then_some(())
            .ok_or(EnvError::TooLarge)
    }
}

/// The sources that variables can reference.
pub(crate) struct EnvSources<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) configs: &'a Configs,
    pub(crate) files: EnvFiles,
    /// The Service environment variables. The container's own variables override them.
    pub(crate) service_variables: &'a BTreeMap<String, String>,
    pub(crate) host_ip: String,
    pub(crate) pod_ip: String,
    pub(crate) node_name: &'a str,
    /// Returns the node's allocatable resources. It is lazy, because it reads a dozen files and few pods need it.
    pub(crate) allocatable: &'a dyn Fn() -> ResourceAmounts,
}

impl EnvSources<'_> {
    pub(super) fn service_variable(&self, name: &str) -> Option<&str> {
        self.service_variables.get(name).map(String::as_str)
    }
}

/// The environment, and keys of ConfigMaps and Secrets that cannot be variables.
#[derive(Debug, Default)]
pub(crate) struct Environment {
    /// The variables in order. Each name occurs once.
    variables: Vec<(String, String)>,
    /// The keys that cannot be variable names, each as `NAMESPACE/NAME: key`.
    pub(crate) skipped: Vec<String>,
}

impl Environment {
    fn set(&mut self, name: &str, value: String) {
        match self.variables.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = value,
            None => self.variables.push((name.to_owned(), value)),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.variables
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the variables as `NAME=VALUE` strings.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.variables
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }
}

/// Resolves the container's own variables, which `$(NAME)` can reference.
pub(crate) fn container_variables(
    container: &Container,
    sources: &EnvSources<'_>,
) -> Result<Environment, EnvError> {
    let (mut environment, mut budget) = (Environment::default(), ExpansionBudget::default());
    let namespace = sources
        .pod
        .metadata
        .as_ref()
        .map(|meta| meta.namespace.as_str())
        .unwrap_or_default();
    for from in &container.env_from {
        let (kind, name, optional) = match &from.source {
            Some(env_from_source::Source::ConfigMapRef(map)) => (Kind::ConfigMap, &map.name, map.optional),
            Some(env_from_source::Source::SecretRef(secret)) => (Kind::Secret, &secret.name, secret.optional),
            None => continue,
        };
        let place = format!("{namespace}/{name}");
        let Some(content) = sources.configs.content(kind, &place) else {
            if optional == Some(true) && sources.configs.is_complete_for(kind) {
                continue;
            }
            let name = name.clone();
            return Err(EnvError::NotFound { kind, name });
        };
        for key in content.env_keys() {
            let name = format!("{}{key}", from.prefix);
            budget.charge(&name)?;
            match content.env_value(key) {
                Some(Ok(value)) if model::name::validate_env_name(&name).is_ok() => {
                    budget.charge(value)?;
                    environment.set(&name, value.to_owned())
                }
                _ => environment.skipped.push(format!("{place}: {key}")),
            }
        }
    }
    for variable in &container.env {
        let value = match &variable.value_from {
            None => Some(expand(&variable.value, &mut budget, |name| {
                environment.get(name).or_else(|| sources.service_variable(name))
            })?),
            Some(source) => {
                let value = resolve_reference(source, namespace, &container.name, sources)?;
                budget.charge(value.as_deref().unwrap_or_default())?;
                value
            }
        };
        if let Some(value) = value {
            environment.set(&variable.name, value);
        }
    }
    Ok(environment)
}

fn resolve_reference(
    from: &EnvVarSource,
    namespace: &str,
    container: &str,
    sources: &EnvSources<'_>,
) -> Result<Option<String>, EnvError> {
    let (kind, name, key, optional) = match &from.source {
        Some(Source::ConfigMapKeyRef(it)) => (Kind::ConfigMap, &it.name, &it.key, it.optional),
        Some(Source::SecretKeyRef(it)) => (Kind::Secret, &it.name, &it.key, it.optional),
        Some(Source::FileKeyRef(it)) => {
            return sources.files.get(it).map_err(|reason| EnvError::File {
                volume: it.volume_name.clone(),
                path: it.path.clone(),
                reason,
            });
        }
        Some(Source::FieldRef(it)) => return resolve_field(&it.field_path, sources).map(Some),
        Some(Source::ResourceFieldRef(it)) => {
            let default = PodSpec::default();
            let spec = sources.pod.spec.as_ref().unwrap_or(&default);
            let amount = downward::resource_value(spec, container, it, (sources.allocatable)());
            let path = it.resource.clone();
            return amount.map(Some).ok_or(EnvError::Field { path });
        }
        None => return Ok(None),
    };
    let optional = optional == Some(true);
    let Some(content) = sources.configs.content(kind, &format!("{namespace}/{name}")) else {
        return match optional && sources.configs.is_complete_for(kind) {
            true => Ok(None),
            false => Err(EnvError::NotFound {
                kind,
                name: name.clone(),
            }),
        };
    };
    let (key, namespace, name) = (key.clone(), namespace.to_owned(), name.clone());
    match content.env_value(&key) {
        Some(Ok(value)) => Ok(Some(value.to_owned())),
        None if optional => Ok(None),
        None => Err(EnvError::NoKey {
            kind,
            key,
            namespace,
            name,
        }),
        Some(Err(NotText)) => Err(EnvError::NotText {
            kind,
            key,
            namespace,
            name,
        }),
    }
}

fn resolve_field(path: &str, sources: &EnvSources<'_>) -> Result<String, EnvError> {
    let none = ObjectMeta::default();
    Ok(match path {
        "spec.nodeName" => sources.node_name.to_owned(),
        "spec.serviceAccountName" => {
            let spec = sources.pod.spec.as_ref();
            // Older controllers do not send the ServiceAccount's name.
            match spec.map_or("", |spec| spec.service_account_name.as_str()) {
                "" => model::default::SERVICE_ACCOUNT.to_owned(),
                name => name.to_owned(),
            }
        }
        "status.hostIP" | "status.hostIPs" => sources.host_ip.clone(),
        "status.podIP" | "status.podIPs" => sources.pod_ip.clone(),
        _ => {
            let field = downward::field_value(sources.pod.metadata.as_ref().unwrap_or(&none), path);
            field.ok_or_else(|| EnvError::Field {
                path: path.to_owned(),
            })?
        }
    })
}

/// Returns the command line and the environment. Later sources override earlier ones: the host name, the image's variables, Service
/// variables, the container's own variables.
pub(crate) fn build_command_and_env(
    container: &Container,
    image: &ImageConfig,
    hostname: &str,
    sources: &EnvSources<'_>,
) -> Result<(Vec<String>, Environment), EnvError> {
    let own = container_variables(container, sources)?;
    let mut budget = ExpansionBudget::default();
    let mut words = |list: &[String]| -> Result<Vec<String>, EnvError> {
        list.iter()
            .map(|word| {
                expand(word, &mut budget, |name| {
                    own.get(name).or_else(|| sources.service_variable(name))
                })
            })
            .collect()
    };
    // Kubernetes, "Define a Command and Arguments for a Container": `command` replaces the image's entrypoint and arguments, and `args`
    // without `command` replaces only the image's arguments.
    let mut line = words(&container.command)?;
    if line.is_empty() {
        // `ENTRYPOINT [""]` removes the entrypoint of the base image (containerd, WithProcessArgs).
        line = image
            .entrypoint
            .clone()
            .filter(|words| *words != [""])
            .unwrap_or_default();
        if container.args.is_empty() {
            line.extend(image.cmd.clone().unwrap_or_default());
        }
    }
    line.extend(words(&container.args)?);
    if line.first().is_none_or(String::is_empty) {
        return Err(EnvError::NoCommand);
    }
    let mut all = Environment::default();
    all.set("PATH", runtime::defaults::PATH.to_owned());
    all.set("HOSTNAME", hostname.to_owned());
    for variable in image.env.iter().flatten() {
        match variable.split_once('=') {
            Some((name, value)) => all.set(name, value.to_owned()),
            // A name without a value unsets the variable (containerd, replaceOrAppendEnvValues).
            None => all.variables.retain(|(name, _)| name != variable),
        }
    }
    // There may be thousands of Service variables, so avoid a linear search for each.
    let mut links = sources.service_variables.clone();
    for (name, _) in &own.variables {
        links.remove(name);
    }
    all.variables.retain(|(name, _)| !links.contains_key(name));
    for (name, value) in own.variables {
        all.set(&name, value);
    }
    all.variables.extend(links);
    all.skipped = own.skipped;
    Ok((line, all))
}

/// Replaces `$(NAME)` with the variable's value and `$$` with a dollar sign. An unknown reference stays unchanged (Kubernetes,
/// third_party/forked/golang/expansion).
pub(crate) fn expand<'a>(
    text: &str,
    budget: &mut ExpansionBudget,
    get: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, EnvError> {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        expanded.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|inner| inner.split_once(')')) {
            match get(name) {
                Some(value) => {
                    budget.charge(value)?;
                    expanded.push_str(value);
                }
                None => {
                    expanded.push_str("$(");
                    expanded.push_str(name);
                    expanded.push(')');
                }
            }
            rest = after;
        } else {
            expanded.push('$');
        }
    }
    expanded.push_str(rest);
    Ok(expanded)
}

#[cfg(test)]
mod tests;
