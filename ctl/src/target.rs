//! Parses object references on the command line: `pod/web-1`, `pods web-1 web-2`, `deploy,po`, or a bare pod name.

pub(crate) use client::key::{display_key, key};
use model::{Kind, crd};
use proto::state::v1::Key;

use crate::custom_resources::{cached_crds, yields_to_crds};
use crate::error::CtlError;

/// The arguments of `get`, `delete` and similar subcommands.
#[derive(Debug, PartialEq)]
pub(crate) enum Targets {
    /// Objects by name.
    Named(Vec<(Kind, String)>),
    /// All objects of these kinds.
    Kinds(Vec<ResourceType>),
}

/// A built-in kind or the kind of a custom resource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ResourceType {
    kind: Kind,
    /// The name of the CRD; empty for a built-in kind.
    definition: String,
}

impl From<Kind> for ResourceType {
    fn from(kind: Kind) -> Self {
        let definition = String::new();
        Self { kind, definition }
    }
}

impl std::ops::Deref for ResourceType {
    type Target = Kind;

    fn deref(&self) -> &Kind {
        &self.kind
    }
}

impl ResourceType {
    /// Returns the plural name.
    pub(crate) fn plural(&self) -> &str {
        match self.definition.as_str() {
            "" => self.kind.plural(),
            definition => definition,
        }
    }

    /// Returns the kind and the name under which the cluster stores an object.
    fn stored_name(&self, name: &str) -> (Kind, String) {
        let name = match self.definition.as_str() {
            "" => name.to_owned(),
            definition => crd::name(definition, name),
        };
        (self.kind, name)
    }

    /// Extends a field selector so that it excludes the custom resources of other CRDs.
    pub(crate) fn field_selector(&self, selector: &str) -> String {
        if self.definition.is_empty() {
            return selector.to_owned();
        }
        let own = format!("metadata.name={}", crd::name(&self.definition, ""));
        match selector {
            "" => own,
            selector => format!("{own},{selector}"),
        }
    }
}

/// Finds a kind by any of its names, including custom resources.
fn parse_resource_type(text: &str) -> Result<ResourceType, CtlError> {
    let (built_in, crds) = (parse_kind(text), cached_crds());
    match crds.resolve_name(text) {
        Some(definition) if built_in.as_ref().map_or(true, |kind| yields_to_crds(*kind)) => {
            Ok(ResourceType {
                kind: definition.kind(),
                definition: definition.name().to_owned(),
            })
        }
        _ => built_in.map(ResourceType::from),
    }
}

/// Finds a built-in kind by any of its names.
pub(crate) fn parse_kind(text: &str) -> Result<Kind, CtlError> {
    Kind::parse(text).map_err(|error| CtlError::Usage(error.to_string()))
}

/// Parses `KIND`, `KIND,KIND`, `KIND NAME...` or `KIND/NAME...`.
pub(crate) fn parse(arguments: &[String]) -> Result<Targets, CtlError> {
    let Some(first) = arguments.first() else {
        return Err(CtlError::Usage("name a kind, or KIND/NAME".to_owned()));
    };
    if first.contains('/') {
        let named = arguments
            .iter()
            .map(|argument| parse_kind_and_name(argument))
            .collect::<Result<_, _>>()?;
        return Ok(Targets::Named(named));
    }
    if arguments.len() == 1 {
        let together = Kind::in_category(first);
        if !together.is_empty() {
            return Ok(Targets::Kinds(
                together.into_iter().map(ResourceType::from).collect(),
            ));
        }
        return Ok(Targets::Kinds(
            first
                .split(',')
                .map(parse_resource_type)
                .collect::<Result<_, _>>()?,
        ));
    }
    let of = parse_resource_type(first)?;
    let names = arguments.iter().skip(1).map(|name| match name.contains('/') {
        true => Err(CtlError::Usage(format!(
            "`{name}`: either KIND NAME... or KIND/NAME..., not both"
        ))),
        false => Ok(of.stored_name(name)),
    });
    Ok(Targets::Named(names.collect::<Result<_, _>>()?))
}

fn parse_kind_and_name(argument: &str) -> Result<(Kind, String), CtlError> {
    match argument.split_once('/') {
        Some((kind, name)) if !name.is_empty() && !name.contains('/') => {
            Ok(parse_resource_type(kind)?.stored_name(name))
        }
        _ => Err(CtlError::Usage(format!("`{argument}` is not KIND/NAME"))),
    }
}

/// Parses exactly one object: `KIND/NAME` or `KIND NAME`.
pub(crate) fn parse_single(arguments: &[String], namespace: &str) -> Result<Key, CtlError> {
    match parse(arguments)? {
        Targets::Named(named) => match <[_; 1]>::try_from(named) {
            Ok([(kind, name)]) => Ok(key(kind, namespace, name)),
            Err(named) => Err(CtlError::Usage(format!(
                "expected one object, but {} were given",
                named.len()
            ))),
        },
        Targets::Kinds(_) => Err(CtlError::Usage("name one object, as KIND/NAME".to_owned())),
    }
}

/// Parses a pod, with or without its kind, or an object that has pods: a workload or a Service.
pub(crate) fn parse_pod_or_workload(argument: &str) -> Result<(Kind, String), CtlError> {
    let (kind, name) = match argument.contains('/') {
        false => (Kind::Pod, argument.to_owned()),
        true => parse_kind_and_name(argument)?,
    };
    match matches!(kind, Kind::Pod | Kind::Service) || kind.creates_pods() {
        true => Ok((kind, name)),
        false => Err(CtlError::Usage(format!(
            "`{argument}`: expected a pod, workload or Service, not a {kind}"
        ))),
    }
}

/// A resource as RBAC rules name it.
pub(crate) struct RbacResource {
    /// Empty for the core group.
    pub(crate) group: String,
    /// The lower-case plural.
    pub(crate) resource: String,
    pub(crate) namespaced: bool,
}

/// Parses any name of a kind, or else `RESOURCE.GROUP` as RBAC rules spell it.
pub(crate) fn parse_rbac_resource(text: &str) -> RbacResource {
    if let Ok(kind) = Kind::parse(text) {
        return RbacResource {
            group: kind.group().to_owned(),
            resource: kind.plural().to_owned(),
            namespaced: kind.namespaced(),
        };
    }
    let (resource, group) = match text {
        // All resources of all groups.
        "*" => ("*", "*"),
        _ => text.split_once('.').unwrap_or((text, "")),
    };
    RbacResource {
        group: group.to_owned(),
        resource: resource.to_owned(),
        namespaced: !group.ends_with("bulkhead.io") && !["users", "groups"].contains(&resource),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_line(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn slash_and_space_forms_are_equivalent() {
        let expected = Targets::Named(vec![(Kind::Pod, "a".into()), (Kind::Pod, "b".into())]);
        assert_eq!(parse(&split_line("pods a b")).unwrap(), expected);
        assert_eq!(parse(&split_line("pod/a po/b")).unwrap(), expected);
        assert_eq!(
            parse(&split_line("deploy,po")).unwrap(),
            Targets::Kinds(vec![Kind::Deployment.into(), Kind::Pod.into()])
        );
        assert!(parse(&split_line("pods a/b")).is_err() && parse(&split_line("pod/a/b")).is_err());
        assert!(parse(&split_line("nonsense")).is_err());
        assert_eq!(
            parse_single(&split_line("node/n1"), "default").unwrap().namespace,
            ""
        );
    }

    #[test]
    fn rbac_resources_accept_short_and_qualified_names() {
        for (text, group, name, namespaced) in [
            ("po", "", "pods", true),
            ("deployments.apps", "apps", "deployments", true),
            ("nodes", "", "nodes", false),
            ("clusterrole", "rbac.authorization.k8s.io", "clusterroles", false),
            ("tokens.bulkhead.io", "bulkhead.io", "tokens", false),
            ("users", "", "users", false),
            ("*", "*", "*", true),
            ("things.example.com", "example.com", "things", true),
        ] {
            let meant = parse_rbac_resource(text);
            let found = (meant.group.as_str(), meant.resource.as_str(), meant.namespaced);
            assert_eq!(found, (group, name, namespaced), "{text}");
        }
    }
}
