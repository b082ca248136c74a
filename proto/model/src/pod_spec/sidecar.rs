//! Sidecars: init containers that keep running alongside the app containers (Kubernetes, "Sidecar Containers"; KEP-753).

use proto::v1::{Container, PodSpec};

/// The `restartPolicy` that makes an init container a sidecar.
pub const ALWAYS: &str = "Always";

/// Whether an init container is a sidecar. The result is meaningless for a regular container.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy == ALWAYS
}

/// Returns the containers that run for the pod's lifetime: the sidecars in order, then the app containers.
pub fn long_running(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let sidecars = spec
        .init_containers
        .iter()
        .filter(|container| is_sidecar(container));
    sidecars.chain(&spec.containers)
}

/// Returns the maximal sets of containers that run concurrently: first all long-running containers, then each init container with
/// the sidecars before it. A pod's resource needs are those of the largest set.
pub fn concurrent_sets(spec: &PodSpec) -> Vec<Vec<&Container>> {
    let mut all = vec![long_running(spec).collect()];
    let mut sidecars = Vec::new();
    for container in &spec.init_containers {
        if is_sidecar(container) {
            sidecars.push(container);
            continue;
        }
        let mut beside = sidecars.clone();
        beside.push(container);
        all.push(beside);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(name: &str) -> Container {
        Container {
            name: name.to_owned(),
            restart_policy: if name.starts_with('s') { ALWAYS } else { "" }.to_owned(),
            ..Container::default()
        }
    }

    #[test]
    fn an_init_container_runs_beside_the_sidecars_before_it() {
        let spec = PodSpec {
            init_containers: ["i1", "s1", "i2", "s2"].map(container).into(),
            containers: ["a", "b"].map(container).into(),
            ..PodSpec::default()
        };
        let names: Vec<String> = concurrent_sets(&spec)
            .iter()
            .map(|group| {
                group
                    .iter()
                    .map(|one| one.name.as_str())
                    .collect::<Vec<_>>()
                    .join(" ")
            })
            .collect();
        assert_eq!(names, ["s1 s2 a b", "i1", "s1 i2"]);
    }
}
