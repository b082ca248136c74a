//! Applies to terminating objects.

use proto::state::v1::DeleteOp;

use super::{Cluster, config_map, expected_refusal, item, item_with_mode, namespace, outcomes};
use crate::*;

#[test]
fn apply_to_terminating_object_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(namespace("old")), item(config_map("a", "old", "1"))], "r1");
    cluster.apply_command(Body::Transaction(Transaction {
        operations: vec![Operation {
            operation: Some(Op::Delete(DeleteOp {
                key: Some(object::key(&namespace("old"))),
                ..Default::default()
            })),
        }],
        ..Default::default()
    }));
    assert_eq!(
        cluster.refusals(&[item(namespace("old"))]),
        [expected_refusal(0, "metadata.name", "Conflict")]
    );
    assert_eq!(
        cluster.refusals(&[item_with_mode("CREATE", namespace("old"))]),
        [expected_refusal(0, "metadata.name", "AlreadyExists")]
    );
}

#[test]
fn terminating_object_accepts_only_finalizer_removal() {
    let mut cluster = Cluster::new();
    let kept = |names: &[&str]| {
        let mut object = config_map("a", "", "1");
        object::meta_mut(&mut object).finalizers = names.iter().map(|name| (*name).to_owned()).collect();
        item(object)
    };
    let both = ["example.com/a", "example.com/b"];
    cluster.apply(&[kept(&both)], "r1");
    cluster.apply_command(Body::Transaction(Transaction {
        operations: vec![Operation {
            operation: Some(Op::Delete(DeleteOp {
                key: Some(object::key(&config_map("a", "default", ""))),
                ..Default::default()
            })),
        }],
        ..Default::default()
    }));
    for refused in [
        kept(&both),
        kept(&["example.com/c"]),
        kept(&["example.com/a", "example.com/c"]),
    ] {
        let refusals = cluster.admit(&[refused], "r").expect_err("it is refused");
        assert_eq!(refusals[0].reason, "Conflict");
        assert!(refusals[0].message.contains("example.com/b"), "{refusals:?}");
    }
    assert_eq!(
        outcomes(&cluster.apply(&[kept(&["example.com/b"])], "r2")),
        ["configured"]
    );
    // The manager that applied the finalizer now omits it.
    let items = [item(config_map("a", "", "1"))];
    let decision = cluster.admit(&items, "r3").unwrap();
    let written = cluster.apply_command(Body::Transaction(decision.transaction));
    let gone = results_from_reply(&cluster.0, &items, "r3", written.clone());
    assert_eq!(outcomes(&gone), ["configured"]);
    assert!(
        cluster
            .0
            .get(&object::key(&config_map("a", "default", "")))
            .is_none()
    );
    assert_eq!(
        results_from_reply(&cluster.0, &items, "r3", written),
        gone,
        "a retry"
    );
}
