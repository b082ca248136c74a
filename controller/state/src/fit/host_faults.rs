//! The filter for nodes whose host lacks a feature. Such a node rejects only the pods that would fail there, so no toleration applies.

use model::status::node_problems::{
    MEMORY_CGROUP_UNAVAILABLE, RUNTIME_UNAVAILABLE, SECCOMP_UNAVAILABLE, USER_NAMESPACES_UNAVAILABLE,
    VETH_UNAVAILABLE,
};
use proto::v1::{Condition, Container, PodSpec};

use super::reason::FilterFailure;
use crate::fields::conditions;
use crate::fields::quantity::{bytes, parse_entry};
use crate::record::Template;

type PodPredicate = fn(&PodSpec) -> bool;

/// Each condition with the pods that it affects. The first affects all pods.
const CONDITIONS: [(&str, PodPredicate); 5] = [
    (RUNTIME_UNAVAILABLE, |_| true),
    (MEMORY_CGROUP_UNAVAILABLE, needs_memory_cgroup),
    (USER_NAMESPACES_UNAVAILABLE, |spec| spec.host_users != Some(true)),
    (SECCOMP_UNAVAILABLE, needs_seccomp),
    (VETH_UNAVAILABLE, |spec| !spec.host_network),
];

/// Whether each condition of `CONDITIONS` is true.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HostFaults([bool; CONDITIONS.len()]);

impl HostFaults {
    pub(super) fn from_conditions(conditions: &[Condition]) -> Self {
        Self(CONDITIONS.map(|(name, _)| conditions::is_true(conditions, name)))
    }

    #[inline]
    pub(super) fn is_none(self) -> bool {
        self == Self::default()
    }

    pub(super) fn affect_all_pods(self) -> bool {
        self.0[0]
    }

    #[cold]
    pub(super) fn check(self, template: &Template) -> Option<FilterFailure> {
        let spec = template.spec()?;
        let mut faults = CONDITIONS.iter().zip(self.0);
        let ((name, _), _) = faults.find(|((_, affects), is_true)| *is_true && affects(spec))?;
        Some(FilterFailure::HostFault(name))
    }
}

fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.iter().chain(&spec.containers)
}

/// The agent writes neither the overhead nor a pod-level request to a cgroup.
fn needs_memory_cgroup(spec: &PodSpec) -> bool {
    containers(spec)
        .filter_map(|container| container.resources.as_ref())
        .flat_map(|resources| [&resources.requests, &resources.limits])
        .chain(spec.resources.as_ref().map(|resources| &resources.limits))
        .any(|amounts| parse_entry(amounts, "memory", bytes).is_some_and(|amount| amount > 0))
}

fn needs_seccomp(spec: &PodSpec) -> bool {
    let inherited = spec
        .security_context
        .as_ref()
        .and_then(|it| it.seccomp_profile.as_ref());
    containers(spec).any(|container| {
        let context = container.security_context.as_ref();
        let profile = context.and_then(|it| it.seccomp_profile.as_ref()).or(inherited);
        context.is_none_or(|it| it.privileged != Some(true))
            && profile.is_none_or(|it| it.r#type != "Unconfined")
    })
}
