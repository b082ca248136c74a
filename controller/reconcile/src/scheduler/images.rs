//! Image locality (Kubernetes, ImageLocality): a node that has a pod's images gets a bonus, and counts as less utilized.
//!
//! Utilization is the last ranking criterion, so the bonus never overrides a filter, a preference or the spreading of a controller's pods.
//! A node that has received enough pods to offset its bonus ranks like any other.

use std::collections::{BTreeMap, HashMap};

use model::image;
use proto::v1::ContainerImage;
use smol_str::SmolStr;
use state::fit::Use;
use state::record::Template;

use crate::cache::classes::Fixed;

/// Smaller images are ignored because they pull quickly, as in Kubernetes.
const BYTES_MIN: i64 = 23 << 20;
/// The total image size that gets the full bonus. Kubernetes uses this size per container.
const BYTES_MAX: i64 = 1000 << 20;
/// The smallest bonus: 5 % of the node's CPU and memory, and two pods.
const LEAD_MIN: Use = (100, 2);
/// The largest bonus: 25 %, and ten pods.
const LEAD_MAX: Use = (500, 10);
/// Most nodes with a bonus for one template, the first by name. The search visits each of them, however few pods there are.
const HOLDERS_MAX: usize = 256;

/// For each full image name, the nodes that have the image and its size there.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Holders(HashMap<String, BTreeMap<SmolStr, i64>, Fixed>);

/// The nodes that have images of a template, with the total size of those images.
#[derive(Debug, Default)]
pub(super) struct Leads(HashMap<SmolStr, i64, Fixed>);

impl Holders {
    /// Updates the index after a node's images have changed.
    pub(super) fn exchange(&mut self, node: &SmolStr, before: &[ContainerImage], now: &[ContainerImage]) {
        for (name, _) in counted(before) {
            if let Some(nodes) = self.0.get_mut(name) {
                nodes.remove(node);
                if nodes.is_empty() {
                    self.0.remove(name);
                }
            }
        }
        for (name, bytes) in counted(now) {
            self.0
                .entry(name.clone())
                .or_default()
                .insert(node.clone(), bytes);
        }
    }

    /// Selects the nodes that get a bonus for a template. `nodes`: the size of the cluster.
    pub(super) fn leads(&self, template: &Template, nodes: usize) -> Leads {
        let mut leads = Leads::default();
        let Some(spec) = template.spec().filter(|_| !self.0.is_empty()) else {
            return leads;
        };
        let containers = spec.containers.iter().chain(&spec.init_containers);
        let mut names: Vec<String> = containers.filter_map(|it| image::in_full(&it.image)).collect();
        names.sort_unstable();
        names.dedup();
        let all = names.iter().filter_map(|name| self.0.get(name));
        // If most nodes have an image, the emptiest probably has it too. A bonus for only some of them would unbalance the load.
        let mut rare: Vec<_> = all
            .filter(|holders| holders.len() <= HOLDERS_MAX.max(nodes / 2))
            .collect();
        rare.sort_by_key(|holders| holders.len());
        for (node, bytes) in rare.iter().flat_map(|holders| holders.iter().take(HOLDERS_MAX)) {
            if leads.0.len() < HOLDERS_MAX || leads.0.contains_key(node) {
                let sum = leads.0.entry(node.clone()).or_default();
                *sum = sum.saturating_add(*bytes);
            }
        }
        leads
    }
}

fn counted(images: &[ContainerImage]) -> impl Iterator<Item = (&String, i64)> {
    let large = images.iter().filter(|image| image.size_bytes >= BYTES_MIN);
    large.flat_map(|image| image.names.iter().map(|name| (name, image.size_bytes)))
}

impl Leads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has(&self, node: &SmolStr) -> bool {
        self.0.contains_key(node)
    }

    /// Returns the nodes, unordered.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &SmolStr> {
        self.0.keys()
    }

    /// Returns a node's utilization less its bonus.
    pub(super) fn place(&self, node: &SmolStr, (used, pods): Use) -> Use {
        let Some(bytes) = self.0.get(node) else {
            return (used, pods);
        };
        let above = BYTES_MAX.min(*bytes) - BYTES_MIN;
        let lead = |least: i64, most: i64| least + (most - least) * above / (BYTES_MAX - BYTES_MIN);
        // Clamp at 0; otherwise all pods without requests would go to this node.
        let used = (used - lead(LEAD_MIN.0, LEAD_MAX.0)).max(0);
        (used, pods - lead(LEAD_MIN.1, LEAD_MAX.1))
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, PodSpec, PodTemplate};

    use super::*;

    fn template(images: &[&str]) -> Template {
        let containers = images.iter().map(|image| Container {
            image: (*image).to_owned(),
            ..Container::default()
        });
        let spec = Some(PodSpec {
            containers: containers.collect(),
            ..PodSpec::default()
        });
        Template::new(PodTemplate { metadata: None, spec }.into())
    }

    fn give(holders: &mut Holders, node: &str, name: &str, size_bytes: i64) {
        let names = image::in_full(name).into_iter().collect();
        holders.exchange(&node.into(), &[], &[ContainerImage { names, size_bytes }]);
    }

    #[test]
    fn a_lead_grows_with_the_bytes_of_different_images_up_to_its_bound() {
        let mut holders = Holders::default();
        for (name, bytes) in [("a", BYTES_MIN), ("b", BYTES_MAX - BYTES_MIN), ("huge", i64::MAX)] {
            give(&mut holders, "n1", name, bytes);
        }
        let place = |images: &[&str]| {
            holders
                .leads(&template(images), 2)
                .place(&"n1".into(), (1000, 20))
        };
        assert_eq!(place(&["other"]), (1000, 20));
        assert_eq!(place(&["a", "a:latest"]), (900, 18));
        assert_eq!(place(&["b"]), (510, 11));
        assert_eq!([place(&["a", "b"]), place(&["a", "huge"])], [(500, 10); 2]);
    }

    #[test]
    fn few_nodes_have_a_lead_and_none_for_what_most_of_many_have() {
        let mut holders = Holders::default();
        for number in 0..300 {
            give(&mut holders, &format!("n{number}"), "common", BYTES_MIN);
        }
        give(&mut holders, "z", "rare", BYTES_MIN);
        let both = template(&["common", "rare"]);
        let leads = holders.leads(&both, 1000);
        assert!(leads.nodes().count() == HOLDERS_MAX && leads.has(&"z".into()));
        assert_eq!(holders.leads(&both, 400).nodes().collect::<Vec<_>>(), ["z"]);
    }
}
