//! Image locality (Kubernetes, ImageLocality): a node that has a pod's images gets a bonus, and counts as less utilized.
//!
//! Utilization is the last ranking criterion, so the bonus never overrides a filter, a preference or the spreading of a controller's pods.
//! A node that has received enough pods to offset its bonus ranks like any other.

use std::collections::{BTreeMap, HashMap};

use model::pod_spec::image;
use proto::v1::ContainerImage;
use smol_str::SmolStr;
use state::fit::Utilization;
use state::record::Template;

use crate::cache::pod_classes::FixedHasher;

/// Smaller images are ignored because they pull quickly, as in Kubernetes.
const BYTES_MIN: i64 = 23 << 20;
/// The total image size that gets the full bonus. Kubernetes uses this size per container.
const BYTES_MAX: i64 = 1000 << 20;
/// The smallest bonus: 5 % of the node's CPU and memory, and two pods.
const BONUS_MIN: Utilization = (100, 2);
/// The largest bonus: 25 %, and ten pods.
const BONUS_MAX: Utilization = (500, 10);
/// Most nodes with a bonus for one template, the first by name. The search visits each of them, however few pods there are.
const BONUS_NODES_MAX: usize = 256;

/// For each full image name, the nodes that have the image and its size there.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ImageIndex(HashMap<String, BTreeMap<SmolStr, i64>, FixedHasher>);

/// The nodes that have images of a template, with the total size of those images.
#[derive(Debug, Default)]
pub(super) struct ImageBonuses(HashMap<SmolStr, i64, FixedHasher>);

impl ImageIndex {
    /// Updates the index after a node's images have changed.
    pub(super) fn update(&mut self, node: &SmolStr, before: &[ContainerImage], now: &[ContainerImage]) {
        for (name, _) in large_images(before) {
            if let Some(nodes) = self.0.get_mut(name) {
                nodes.remove(node);
                if nodes.is_empty() {
                    self.0.remove(name);
                }
            }
        }
        for (name, bytes) in large_images(now) {
            self.0
                .entry(name.clone())
                .or_default()
                .insert(node.clone(), bytes);
        }
    }

    /// Selects the nodes that get a bonus for a template. `nodes`: the size of the cluster.
    pub(super) fn bonuses_for(&self, template: &Template, nodes: usize) -> ImageBonuses {
        let mut bonuses = ImageBonuses::default();
        let Some(spec) = template.spec().filter(|_| !self.0.is_empty()) else {
            return bonuses;
        };
        let mut names: Vec<String> = image::references(spec).filter_map(image::normalize).collect();
        names.sort_unstable();
        names.dedup();
        let all = names.iter().filter_map(|name| self.0.get(name));
        // Ignore images that most nodes have: the emptiest node probably has them too, and a bonus for only some of those nodes would
        // unbalance the load.
        let mut rare: Vec<_> = all
            .filter(|holders| holders.len() <= BONUS_NODES_MAX.max(nodes / 2))
            .collect();
        rare.sort_by_key(|holders| holders.len());
        for (node, bytes) in rare
            .iter()
            .flat_map(|holders| holders.iter().take(BONUS_NODES_MAX))
        {
            if bonuses.0.len() < BONUS_NODES_MAX || bonuses.0.contains_key(node) {
                let sum = bonuses.0.entry(node.clone()).or_default();
                *sum = sum.saturating_add(*bytes);
            }
        }
        bonuses
    }
}

fn large_images(images: &[ContainerImage]) -> impl Iterator<Item = (&String, i64)> {
    let large = images.iter().filter(|image| image.size_bytes >= BYTES_MIN);
    large.flat_map(|image| image.names.iter().map(|name| (name, image.size_bytes)))
}

impl ImageBonuses {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, node: &SmolStr) -> bool {
        self.0.contains_key(node)
    }

    /// Returns the nodes, unordered.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &SmolStr> {
        self.0.keys()
    }

    /// Returns a node's utilization less its bonus.
    pub(super) fn apply_bonus(&self, node: &SmolStr, (used, pods): Utilization) -> Utilization {
        let Some(bytes) = self.0.get(node) else {
            return (used, pods);
        };
        let above = BYTES_MAX.min(*bytes) - BYTES_MIN;
        let bonus = |least: i64, most: i64| least + (most - least) * above / (BYTES_MAX - BYTES_MIN);
        // Clamp at 0; otherwise all pods without requests would go to this node.
        let used = (used - bonus(BONUS_MIN.0, BONUS_MAX.0)).max(0);
        (used, pods - bonus(BONUS_MIN.1, BONUS_MAX.1))
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, PodSpec, TemplateContent};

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
        Template::new(TemplateContent { metadata: None, spec }.into())
    }

    fn add_image(holders: &mut ImageIndex, node: &str, name: &str, size_bytes: i64) {
        let names = image::normalize(name).into_iter().collect();
        holders.update(&node.into(), &[], &[ContainerImage { names, size_bytes }]);
    }

    #[test]
    fn bonus_grows_with_image_size_up_to_its_limit() {
        let mut holders = ImageIndex::default();
        for (name, bytes) in [("a", BYTES_MIN), ("b", BYTES_MAX - BYTES_MIN), ("huge", i64::MAX)] {
            add_image(&mut holders, "n1", name, bytes);
        }
        let place = |images: &[&str]| {
            holders
                .bonuses_for(&template(images), 2)
                .apply_bonus(&"n1".into(), (1000, 20))
        };
        assert_eq!(place(&["other"]), (1000, 20));
        assert_eq!(place(&["a", "a:latest"]), (900, 18));
        assert_eq!(place(&["b"]), (510, 11));
        assert_eq!([place(&["a", "b"]), place(&["a", "huge"])], [(500, 10); 2]);
    }

    #[test]
    fn bonus_nodes_are_limited_and_common_images_ignored() {
        let mut holders = ImageIndex::default();
        for number in 0..300 {
            add_image(&mut holders, &format!("n{number}"), "common", BYTES_MIN);
        }
        add_image(&mut holders, "z", "rare", BYTES_MIN);
        let both = template(&["common", "rare"]);
        let bonuses = holders.bonuses_for(&both, 1000);
        assert!(bonuses.nodes().count() == BONUS_NODES_MAX && bonuses.contains(&"z".into()));
        assert_eq!(holders.bonuses_for(&both, 400).nodes().collect::<Vec<_>>(), ["z"]);
    }
}
