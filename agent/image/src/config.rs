//! The part of an image's configuration that describes its containers (OCI image specification 1.1, config.md).

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The JSON names of the fields of [`ImageConfig`].
const FIELDS: [&str; 8] = [
    "Entrypoint",
    "Cmd",
    "Env",
    "WorkingDir",
    "User",
    "Volumes",
    "StopSignal",
    "Labels",
];

/// An image's defaults for its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageConfig {
    /// The program and its fixed arguments.
    pub entrypoint: Option<Vec<String>>,
    /// Default arguments, or the program when there is no entry point.
    pub cmd: Option<Vec<String>>,
    /// `NAME=VALUE` entries.
    pub env: Option<Vec<String>>,
    /// The absolute working directory.
    pub working_dir: Option<String>,
    /// `USER[:GROUP]`, as names or numbers.
    pub user: Option<String>,
    /// Absolute paths of the directories that the program writes to. The values have no meaning.
    pub volumes: Option<BTreeMap<String, Value>>,
    /// The signal that requests termination, such as `SIGQUIT` or `3`.
    pub stop_signal: Option<String>,
    /// Labels of the image.
    pub labels: Option<BTreeMap<String, String>>,
}

/// Reads the `config` member as containerd does, whose Go decoder ignores the case of field names and reads `null` as "".
pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ImageConfig, D::Error> {
    let written: Option<Map<String, Value>> = Option::deserialize(deserializer)?;
    let mut fields: Map<String, Value> = Map::new();
    for (name, mut value) in written.unwrap_or_default() {
        let Some(field) = FIELDS.iter().find(|field| field.eq_ignore_ascii_case(&name)) else {
            continue;
        };
        let items: Vec<&mut Value> = match &mut value {
            Value::Array(items) => items.iter_mut().collect(),
            Value::Object(items) => items.values_mut().collect(),
            _ => Vec::new(),
        };
        for item in items.into_iter().filter(|item| item.is_null()) {
            *item = Value::from("");
        }
        fields.insert((*field).to_owned(), value);
    }
    let config: ImageConfig = serde_json::from_value(fields.into()).map_err(serde::de::Error::custom)?;
    Ok(config.normalize())
}

impl ImageConfig {
    fn normalize(mut self) -> Self {
        // `ENTRYPOINT [""]` clears the base image's entry point (containerd, internal/cri/opts, `WithProcessArgs`).
        self.entrypoint.take_if(|words| words.as_slice() == [""]);
        // An entry without a value sets no variable (containerd, pkg/oci, `replaceOrAppendEnvValues`).
        if let Some(variables) = &mut self.env {
            variables.retain(|variable| variable.find('=').is_some_and(|at| at > 0));
        }
        // Relative paths start at the root (containerd, internal/cri/server, `volumeMounts`).
        self.working_dir = self
            .working_dir
            .filter(|path| !path.is_empty())
            .map(make_absolute);
        self.volumes = self.volumes.map(|volumes| {
            let volumes = volumes.into_iter().filter(|(path, _)| !path.is_empty());
            volumes
                .map(|(path, value)| (make_absolute(path), value))
                .collect()
        });
        self
    }
}

fn make_absolute(path: String) -> String {
    match path.starts_with('/') {
        true => path,
        false => format!("/{path}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn config_is_parsed_as_by_containerd() {
        let written = json!({
            "Entrypoint": [""], "cmd": ["sh"], "Env": ["A=1", "UNSET", "", "=x", null, "B="], "WorkingDir": "app",
            "Volumes": {"data": {}, "/cache": null}, "Labels": {"a": null}, "Healthcheck": {"Test": ["NONE"]}, "User": null,
        });
        let config = deserialize(written).unwrap();
        assert_eq!(config.entrypoint, None);
        assert_eq!(config.cmd.unwrap(), ["sh"]);
        assert_eq!(config.env.unwrap(), ["A=1", "B="]);
        assert_eq!(config.working_dir.unwrap(), "/app");
        assert!(config.volumes.unwrap().keys().eq(["/cache", "/data"]));
        assert_eq!(deserialize(Value::Null).unwrap(), ImageConfig::default());
        assert!(deserialize(json!({"Cmd": "sh"})).is_err());
    }
}
