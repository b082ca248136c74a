//! Checks whether one set of rules covers another (Kubernetes, component-helpers/auth/rbac/validation, `Covers`).

use proto::v1::PolicyRule;

use super::{contains_or_wildcard, has_resource, with_group};

/// Most single permissions that a role may expand to, because each is compared with every held rule. A role with fifty resources and ten
/// verbs has 500.
const PERMISSIONS_MAX: usize = 10_000;

/// The reason why an escalation check fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EscalationError {
    /// The user lacks this permission.
    #[error("{0}")]
    MissingPermission(String),
    /// The role has too many permissions to check.
    #[error(
        "the role has more than {PERMISSIONS_MAX} single permissions: use * or split it into several roles"
    )]
    TooMany,
}

/// One verb on one resource or URL.
struct Permission<'a> {
    verb: &'a str,
    target: Target<'a>,
}

enum Target<'a> {
    Resource {
        group: &'a str,
        resource: &'a str,
        /// `None` for all names.
        name: Option<&'a str>,
    },
    Path(&'a str),
}

pub(super) fn check(held: &[&PolicyRule], wanted: &[PolicyRule]) -> Result<(), EscalationError> {
    let mut left = PERMISSIONS_MAX;
    for rule in wanted {
        let count = count_permissions(rule).filter(|count| *count <= left);
        left -= count.ok_or(EscalationError::TooMany)?;
        for_each_permission(
            rule,
            &mut |part| match held.iter().any(|held| covers(held, &part)) {
                true => Ok(()),
                false => Err(EscalationError::MissingPermission(format_permission(&part))),
            },
        )?;
    }
    Ok(())
}

/// Counts the single permissions of a rule; `None` on overflow.
fn count_permissions(rule: &PolicyRule) -> Option<usize> {
    let resources = rule
        .api_groups
        .len()
        .checked_mul(rule.resources.len())?
        .checked_mul(rule.resource_names.len().max(1))?;
    let things = resources.checked_add(rule.non_resource_ur_ls.len())?;
    things.checked_mul(rule.verbs.len())
}

fn for_each_permission(
    rule: &PolicyRule,
    then: &mut impl FnMut(Permission<'_>) -> Result<(), EscalationError>,
) -> Result<(), EscalationError> {
    let names: Vec<Option<&str>> = match rule.resource_names.as_slice() {
        [] => vec![None],
        names => names.iter().map(|name| Some(name.as_str())).collect(),
    };
    for verb in &rule.verbs {
        for group in &rule.api_groups {
            for resource in &rule.resources {
                for name in names.iter().copied() {
                    let what = Target::Resource {
                        group,
                        resource,
                        name,
                    };
                    then(Permission { verb, target: what })?;
                }
            }
        }
        for path in &rule.non_resource_ur_ls {
            let what = Target::Path(path);
            then(Permission { verb, target: what })?;
        }
    }
    Ok(())
}

fn covers(held: &PolicyRule, part: &Permission<'_>) -> bool {
    contains_or_wildcard(&held.verbs, part.verb)
        && match part.target {
            Target::Resource {
                group,
                resource,
                name,
            } => {
                contains_or_wildcard(&held.api_groups, group)
                    && has_resource(&held.resources, resource)
                    && (held.resource_names.is_empty()
                        || name.is_some_and(|name| held.resource_names.iter().any(|held| held == name)))
            }
            // A `*` at the end of a path means everything below it.
            Target::Path(path) => held.non_resource_ur_ls.iter().any(|held| {
                held == path
                    || held
                        .strip_suffix('*')
                        .is_some_and(|below| path.starts_with(below))
            }),
        }
}

fn format_permission(part: &Permission<'_>) -> String {
    match part.target {
        Target::Path(path) => format!("{} {path}", part.verb),
        Target::Resource {
            group,
            resource,
            name,
        } => {
            let name = name.map_or_else(String::new, |name| format!(" {name}"));
            format!("{} {}{name}", part.verb, with_group(resource, group))
        }
    }
}
