//! Decides which desired pods this agent refuses to run. The agent reports the reason, stops their containers, and continues with the
//! other pods. Pure.

use model::kinds::runtime_class::{RESOLVED_NVIDIA, SUPPORTED_HANDLERS};
use proto::v1::Pod;
use runtime::monitor::CONTAINERS_MAX;

/// The maximum number of containers including init containers. Those run one at a time, but each pass iterates over all of them.
const ALL_CONTAINERS_MAX: usize = 4 * CONTAINERS_MAX;

/// The reason why a pod is not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// Returns `None` if the pod can run.
pub(crate) fn check(pod: &Pod) -> Option<Refusal> {
    let Some(spec) = &pod.spec else {
        return Some(Refusal {
            reason: "LedgerDamaged",
            message:
                "the pod's entry in this node's ledger is damaged; waiting until a controller sends it again"
                    .to_owned(),
        });
    };
    // The controller removes the name of a class that selects this node's runtime.
    if !spec.runtime_class_name.is_empty() && spec.runtime_class_name != RESOLVED_NVIDIA {
        return Some(Refusal {
            reason: "UnsupportedRuntimeHandler",
            message: format!(
                "RuntimeClass {} was deleted, or its handler is none of {}; recreate the pod with another class or without one",
                spec.runtime_class_name,
                SUPPORTED_HANDLERS.join(", ")
            ),
        });
    }
    let main = spec.containers.len() + spec.ephemeral_containers.len();
    let init = spec.init_containers.len();
    let too_many = main > CONTAINERS_MAX || main + init > ALL_CONTAINERS_MAX;
    too_many.then(|| Refusal {
        reason: "TooManyContainers",
        message: format!(
            "the pod has {main} containers and {init} init containers; a node runs up to {CONTAINERS_MAX} containers of a pod, and \
             {ALL_CONTAINERS_MAX} together with its init containers"
        ),
    })
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, PodSpec};

    use super::*;

    fn pod(main: usize, init: usize) -> Pod {
        Pod {
            spec: Some(PodSpec {
                containers: vec![Container::default(); main],
                init_containers: vec![Container::default(); init],
                ..PodSpec::default()
            }),
            ..Pod::default()
        }
    }

    #[test]
    fn pod_with_too_many_containers_is_refused() {
        assert_eq!(
            check(&pod(CONTAINERS_MAX, ALL_CONTAINERS_MAX - CONTAINERS_MAX)),
            None
        );
        for (main, init) in [(CONTAINERS_MAX + 1, 0), (5_000, 0), (1, ALL_CONTAINERS_MAX)] {
            let refusal = check(&pod(main, init)).unwrap();
            assert_eq!(refusal.reason, "TooManyContainers");
            assert!(refusal.message.contains(&main.to_string()), "{}", refusal.message);
        }
        assert_eq!(check(&Pod::default()).unwrap().reason, "LedgerDamaged");
    }
}
