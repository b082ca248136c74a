//! Image locality: pods prefer nodes that have their images, but less than any other criterion.

use model::Kind;
use model::object::{self, from};
use model::pod_spec::image;
use proto::state::v1::command::Kind as Body;
use proto::v1::{ContainerImage, Deployment, Node, Pod};

use crate::affinity::with_spec;
use crate::incremental::Leader;
use crate::support::*;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

impl Leader {
    /// Reports a node's previous status with these images and their sizes in MiB.
    pub(crate) fn report_images(&mut self, node: &str, images: &[(&str, i64)]) {
        let there = self.state.get(&key("Node", node));
        let Some(before) = there.and_then(|node| object::into::<Node>(node)?.status) else {
            return;
        };
        let mut command = node_status(self.now, node, &[]);
        let Some(Body::Status(batch)) = &mut command.kind else {
            panic!("no status");
        };
        let images = images.iter().map(|(name, size)| ContainerImage {
            names: vec![image::normalize(name).unwrap()],
            size_bytes: size << 20,
        });
        batch.nodes[0].status.insert(before).images = images.collect();
        assert!(self.apply(&command));
    }

    /// Applies Deployments and returns the number of pods on each node.
    fn deploy_and_count(&mut self, deployments: impl IntoIterator<Item = Deployment>) -> [usize; 3] {
        for deployment in deployments {
            assert!(self.run(vec![put(from(deployment))]));
            self.converge();
        }
        let pods = self.state.list(Kind::Pod, None, None);
        let nodes = pods.map(|pod| object::into::<Pod>(pod).unwrap().spec.unwrap().node_name);
        let nodes: Vec<String> = nodes.collect();
        NODES.map(|name| nodes.iter().filter(|node| *node == name).count())
    }
}

/// Creates three nodes, of which the last has the image `web` with this size in MiB.
fn with_image(size: i64) -> Leader {
    let mut leader = Leader::with_nodes(&NODES);
    leader.report_images("n3", &[("web", size)]);
    leader.converge();
    leader
}

#[test]
fn pod_prefers_a_node_with_its_large_image() {
    let one = |image| [deployment("web", 1, image)];
    assert_eq!(with_image(23).deploy_and_count(one("web")), [0, 0, 1]);
    assert_eq!(
        with_image(23).deploy_and_count(one("docker.io/library/web:latest")),
        [0, 0, 1]
    );
    assert_eq!(with_image(22).deploy_and_count(one("web")), [1, 0, 0]);
    assert_eq!(with_image(23).deploy_and_count(one("web:2")), [1, 0, 0]);
    let mut leader = with_image(23);
    leader.report_images("n3", &[]);
    assert_eq!(leader.deploy_and_count(one("web")), [1, 0, 0]);
}

#[test]
fn spreading_replicas_outranks_image_locality() {
    assert_eq!(
        with_image(5000).deploy_and_count([deployment("web", 4, "web")]),
        [1, 1, 2]
    );
}

#[test]
fn image_bonus_is_bounded() {
    let many = (0..5).map(|number| deployment(&format!("web-{number}"), 1, "web"));
    assert_eq!(
        with_image(23).deploy_and_count(many),
        [1, 1, 3],
        "a bonus of two pods"
    );
    let large = (0..3).map(|number| {
        let mut deployment = deployment(&format!("web-{number}"), 1, "web");
        let template = deployment.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec = Some(pod_spec("web", &[("cpu", "600m")]));
        deployment
    });
    assert_eq!(
        with_image(5000).deploy_and_count(large),
        [1, 0, 2],
        "and of a quarter of a node"
    );
}

#[test]
fn filters_and_preferences_outrank_image_locality() {
    let mut leader = with_image(5000);
    leader.cordon("n3", true);
    assert_eq!(leader.deploy_and_count([deployment("web", 1, "web")]), [1, 0, 0]);
    let mut leader = with_image(5000);
    leader.label_node("n2", "ssd");
    let prefers = "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: \
                   {matchExpressions: [{key: disk, operator: Exists}]}}]}}";
    assert_eq!(
        leader.deploy_and_count([with_spec(deployment("web", 1, "web"), prefers)]),
        [0, 1, 0]
    );
}
