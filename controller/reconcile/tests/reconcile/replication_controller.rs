//! ReplicationControllers behave like ReplicaSets.

use model::Kind;
use model::object::{self, from, meta_mut};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Scale};
use proto::v1::{ReplicationController, ReplicationControllerSpec};
use state::SCHEMA_LEVEL;

use crate::simulation::Cluster;
use crate::support::*;

pub(crate) fn controller(name: &str, replicas: i32, image: &str) -> ReplicationController {
    let spec = deployment(name, replicas, image).spec.unwrap();
    ReplicationController {
        metadata: Some(meta(name)),
        spec: Some(ReplicationControllerSpec {
            replicas: spec.replicas,
            selector: spec.selector.unwrap().match_labels,
            template: spec.template,
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn replication_controller_scales_adopts_and_replaces_pods() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let mut cluster = Cluster::from_state(state, &["n1", "n2", "n3"]);
    cluster.put(from(controller("web", 3, "web:1")));
    cluster.converge(|_| {});
    let scale = Scale {
        key: Some(key("ReplicationController", "web")),
        replicas: 5,
        ..Default::default()
    };
    assert!(cluster.apply(&transaction(cluster.now, vec![Op::Scale(scale)])));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (5, 5));
    let there: ReplicationController =
        object::into(get(&cluster.state, "ReplicationController", "web")).unwrap();
    let status = there.status.unwrap();
    assert_eq!((status.replicas, status.available_replicas), (5, 5));
    let names = |cluster: &Cluster| -> Vec<String> {
        let pods = cluster.state.list(Kind::Pod, None, None);
        pods.map(|pod| object::meta(&pod).name.clone()).collect()
    };
    let before = names(&cluster);
    let delete = DeleteOp {
        key: Some(key("ReplicationController", "web")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    };
    assert!(cluster.apply(&transaction(cluster.now, vec![Op::Delete(delete)])));
    cluster.converge(|_| {});
    let mut again = from(controller("web", 5, "web:1"));
    "another".clone_into(&mut meta_mut(&mut again).uid);
    cluster.put(again);
    cluster.converge(|_| {});
    assert_eq!(names(&cluster), before);
    // The pods of a lost node are replaced.
    cluster.stop_heartbeats("n1");
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (5, 5));
}
