//! Parses object references on the command line: `pod/web-1`, `pods web-1 web-2`, `deploy,po`, or a bare pod name.

use model::{Kind, custom};
use proto::state::v1::Key;

use crate::error::CtlError;

/// The arguments of `get`, `delete` and similar subcommands.
#[derive(Debug, PartialEq)]
pub(crate) enum Targets {
    /// Objects by name.
    Named(Vec<(Kind, String)>),
    /// All objects of these kinds.
    Kinds(Vec<Of>),
}

/// A built-in kind or the kind of a custom resource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Of {
    kind: Kind,
    /// The name of the CRD; empty for a built-in kind.
    definition: String,
}

impl From<Kind> for Of {
    fn from(kind: Kind) -> Self {
        let definition = String::new();
        Self { kind, definition }
    }
}

impl std::ops::Deref for Of {
    type Target = Kind;

    fn deref(&self) -> &Kind {
        &self.kind
    }
}

impl Of {
    /// Returns the plural name.
    pub(crate) fn plural(&self) -> &str {
        match self.definition.as_str() {
            "" => self.kind.plural(),
            definition => definition,
        }
    }

    /// Returns the kind and the name under which the cluster stores an object.
    fn named(&self, name: &str) -> (Kind, String) {
        let name = match self.definition.as_str() {
            "" => name.to_owned(),
            definition => custom::name(definition, name),
        };
        (self.kind, name)
    }

    /// Extends a field selector so that it excludes the custom resources of other CRDs.
    pub(crate) fn fields(&self, asked: &str) -> String {
        if self.definition.is_empty() {
            return asked.to_owned();
        }
        let own = format!("metadata.name={}", custom::name(&self.definition, ""));
        match asked {
            "" => own,
            asked => format!("{own},{asked}"),
        }
    }
}

/// Finds a kind by any of its names, including custom resources.
fn of(text: &str) -> Result<Of, CtlError> {
    let found = kind(text).map(Of::from);
    found.or_else(|error| {
        let known = crate::custom::known();
        let definition = known.typed(text).ok_or(error)?;
        Ok(Of {
            kind: definition.kind(),
            definition: definition.name().to_owned(),
        })
    })
}

/// Finds a built-in kind by any of its names.
pub(crate) fn kind(text: &str) -> Result<Kind, CtlError> {
    Kind::parse(text).map_err(|error| CtlError::Usage(error.to_string()))
}

/// Parses `KIND`, `KIND,KIND`, `KIND NAME...` or `KIND/NAME...`.
pub(crate) fn parse(words: &[String]) -> Result<Targets, CtlError> {
    let Some(first) = words.first() else {
        return Err(CtlError::Usage("name a kind, or KIND/NAME".to_owned()));
    };
    if first.contains('/') {
        let named = words.iter().map(|word| split(word)).collect::<Result<_, _>>()?;
        return Ok(Targets::Named(named));
    }
    if words.len() == 1 {
        let together = Kind::of_category(first);
        if !together.is_empty() {
            return Ok(Targets::Kinds(together.into_iter().map(Of::from).collect()));
        }
        return Ok(Targets::Kinds(
            first.split(',').map(of).collect::<Result<_, _>>()?,
        ));
    }
    let of = of(first)?;
    let names = words.iter().skip(1).map(|name| match name.contains('/') {
        true => Err(CtlError::Usage(format!(
            "`{name}`: either KIND NAME... or KIND/NAME..., not both"
        ))),
        false => Ok(of.named(name)),
    });
    Ok(Targets::Named(names.collect::<Result<_, _>>()?))
}

fn split(word: &str) -> Result<(Kind, String), CtlError> {
    match word.split_once('/') {
        Some((kind, name)) if !name.is_empty() && !name.contains('/') => Ok(of(kind)?.named(name)),
        _ => Err(CtlError::Usage(format!("`{word}` is not KIND/NAME"))),
    }
}

/// Parses exactly one object: `KIND/NAME` or `KIND NAME`.
pub(crate) fn one(words: &[String], namespace: &str) -> Result<Key, CtlError> {
    match parse(words)? {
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
pub(crate) fn pod_or_workload(word: &str) -> Result<(Kind, String), CtlError> {
    let (kind, name) = match word.contains('/') {
        false => (Kind::Pod, word.to_owned()),
        true => split(word)?,
    };
    match matches!(kind, Kind::Pod | Kind::Service) || kind.makes_pods() {
        true => Ok((kind, name)),
        false => Err(CtlError::Usage(format!(
            "`{word}`: expected a pod, workload or Service, not a {kind}"
        ))),
    }
}

/// A resource as RBAC rules name it.
pub(crate) struct Resource {
    /// Empty for the core group.
    pub(crate) group: String,
    /// The lower-case plural.
    pub(crate) resource: String,
    pub(crate) namespaced: bool,
}

/// Parses any name of a kind, or else `RESOURCE.GROUP` as RBAC rules spell it.
pub(crate) fn resource(text: &str) -> Resource {
    if let Ok(kind) = Kind::parse(text) {
        return Resource {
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
    Resource {
        group: group.to_owned(),
        resource: resource.to_owned(),
        namespaced: !group.ends_with("bulkhead.io") && !["users", "groups"].contains(&resource),
    }
}

/// Returns the key of an object. A cluster-scoped kind gets no namespace.
pub(crate) fn key(kind: Kind, namespace: &str, name: String) -> Key {
    let namespace = if kind.namespaced() {
        namespace.to_owned()
    } else {
        String::new()
    };
    Key {
        kind: kind.as_str().to_owned(),
        namespace,
        name,
    }
}

/// Formats a key as `kind/name`.
pub(crate) fn shown(key: &Key) -> String {
    if Kind::named(&key.kind).is_some_and(Kind::is_custom) {
        let (definition, name) = custom::split(&key.name);
        return format!("{definition}/{name}");
    }
    format!("{}/{}", key.kind.to_lowercase(), key.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn both_ways_of_naming_mean_the_same() {
        let expected = Targets::Named(vec![(Kind::Pod, "a".into()), (Kind::Pod, "b".into())]);
        assert_eq!(parse(&words("pods a b")).unwrap(), expected);
        assert_eq!(parse(&words("pod/a po/b")).unwrap(), expected);
        assert_eq!(
            parse(&words("deploy,po")).unwrap(),
            Targets::Kinds(vec![Kind::Deployment.into(), Kind::Pod.into()])
        );
        assert!(parse(&words("pods a/b")).is_err() && parse(&words("pod/a/b")).is_err());
        assert!(parse(&words("nonsense")).is_err());
        assert_eq!(one(&words("node/n1"), "default").unwrap().namespace, "");
    }

    #[test]
    fn resources_are_named_as_people_name_them() {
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
            let meant = resource(text);
            let found = (meant.group.as_str(), meant.resource.as_str(), meant.namespaced);
            assert_eq!(found, (group, name, namespaced), "{text}");
        }
    }
}
