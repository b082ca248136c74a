//! Expands a container's variables in `subPathExpr`. Pure.

use std::borrow::Cow;
use std::cell::Cell;

use proto::v1::Container;

use super::env::{self, EnvError, EnvSources};

/// Returns the container with each `subPathExpr` replaced by a `subPath`.
pub(crate) fn expand_sub_paths<'a>(
    container: &'a Container,
    sources: &EnvSources<'_>,
) -> Result<Cow<'a, Container>, EnvError> {
    let mut mounts = container.volume_mounts.iter();
    if mounts.all(|mount| mount.sub_path_expr.is_empty()) {
        return Ok(Cow::Borrowed(container));
    }
    let own = env::container_variables(container, sources)?;
    let mut container = container.clone();
    let mut budget = env::ExpansionBudget::default();
    for mount in &mut container.volume_mounts {
        let expression = std::mem::take(&mut mount.sub_path_expr);
        if expression.is_empty() {
            continue;
        }
        let is_known = Cell::new(true);
        let path = env::expand(&expression, &mut budget, |name| {
            // The kubelet also refuses an empty value (pkg/kubelet/container, ExpandContainerVolumeMounts). Stored workloads may have
            // their data at the resulting path, so it is accepted here.
            let value = own.get(name).or_else(|| sources.service_variable(name));
            is_known.set(is_known.get() && value.is_some());
            value
        })?;
        if !is_known.get() {
            return Err(EnvError::NoVariable { expression });
        }
        // Repeat the validation of the manifest, because a variable could contain `..` or a leading slash.
        if path.starts_with('/') || path.split('/').any(|part| part == "..") {
            return Err(EnvError::Outside { expression, path });
        }
        mount.sub_path = path;
    }
    Ok(Cow::Owned(container))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proto::v1::{EnvVar, Pod, VolumeMount};

    use super::*;
    use crate::configs::Configs;
    use crate::node_status::ResourceAmounts;

    fn expand_one(expression: &str) -> Result<String, String> {
        let variable = |name: &str, value: &str| EnvVar {
            name: name.to_owned(),
            value: value.to_owned(),
            value_from: None,
        };
        let container = Container {
            env: vec![
                variable("POD", "web-1"),
                variable("UP", "../x"),
                variable("EMPTY", ""),
                variable("ROOT", "/"),
            ],
            volume_mounts: vec![VolumeMount {
                sub_path_expr: expression.to_owned(),
                ..VolumeMount::default()
            }],
            ..Container::default()
        };
        let sources = EnvSources {
            pod: &Pod::default(),
            configs: &Configs::default(),
            files: Default::default(),
            service_variables: &BTreeMap::from([("DB_SERVICE_PORT".to_owned(), "5432".to_owned())]),
            host_ip: String::new(),
            pod_ip: String::new(),
            node_name: "n1",
            allocatable: &ResourceAmounts::default,
        };
        let settled = expand_sub_paths(&container, &sources).map_err(|error| error.to_string())?;
        let mount = &settled.volume_mounts[0];
        assert!(mount.sub_path_expr.is_empty());
        Ok(mount.sub_path.clone())
    }

    #[test]
    fn variable_may_be_empty_but_not_missing() {
        assert_eq!(expand_one("$(EMPTY)").unwrap(), "", "the whole volume");
        let refused = expand_one("a/$(NONE)").unwrap_err();
        assert!(refused.contains("a/$(NONE)"), "{refused}");
    }

    #[test]
    fn sub_path_expr_expands_variables_and_stays_in_the_volume() {
        assert_eq!(expand_one("logs/$(POD)/a").unwrap(), "logs/web-1/a");
        assert_eq!(expand_one("$(DB_SERVICE_PORT)").unwrap(), "5432");
        assert_eq!(expand_one("$$(POD)").unwrap(), "$(POD)");
        for expression in ["$(UP)", "a/$(UP)", "$(ROOT)etc", "$(EMPTY)/etc"] {
            let refused = expand_one(expression).unwrap_err();
            assert!(refused.contains("out of the volume"), "{refused}");
        }
    }
}
