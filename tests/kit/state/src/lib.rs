//! An in-memory cluster state for the tests of the control plane, without Raft, admission or reconcilers.
//!
//! Start at [`TestState`], whose commands must succeed. A test that expects rejections, or that observes every outcome, builds its commands
//! with the free functions and applies them itself.

pub mod csi;

use std::ops::{Deref, DerefMut};

use model::{Kind, default, object, read};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    ClusterSettings, Command, DeleteOp, NodeJoin, NodeStatusUpdate, Operation, Put, RaiseLevel, StatusBatch,
    Transaction,
};
use proto::v1::{Node, NodeStatus, Object};
use state::record::timestamp;
use state::{Outcome, State};

/// A [`State`] with a clock that the test sets. The methods panic if the state machine rejects their command.
#[derive(Clone)]
pub struct TestState {
    state: State,
    /// The time of the next commands, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

impl TestState {
    /// Creates a cluster with the default [`settings`], at the lowest schema level.
    pub fn new(now_ms: i64) -> Self {
        let state = State::new();
        let mut new = Self { state, now_ms };
        new.execute(Body::Settings(settings()));
        new
    }

    /// Creates a cluster with the default [`settings`], at this schema level.
    pub fn at_level(now_ms: i64, level: u32) -> Self {
        let mut new = Self::new(now_ms);
        new.raise_level(level);
        new
    }

    /// Returns the state without the clock.
    pub fn into_state(self) -> State {
        self.state
    }

    /// Applies a command of the control plane itself.
    #[track_caller]
    pub fn execute(&mut self, body: Body) -> Outcome {
        self.execute_as("", "", body)
    }

    /// Applies a user's command. The history records `actor` and `verb`.
    #[track_caller]
    pub fn execute_as(&mut self, actor: &str, verb: &str, body: Body) -> Outcome {
        let outcome = self.state.apply(&Command {
            actor: actor.to_owned(),
            verb: verb.to_owned(),
            ..command(self.now_ms, body)
        });
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
        outcome
    }

    /// Applies a transaction with one operation.
    #[track_caller]
    pub fn write(&mut self, operation: Op) -> Outcome {
        self.execute(transaction([operation]))
    }

    /// Raises the schema level, as after an upgrade of all members.
    #[track_caller]
    pub fn raise_level(&mut self, level: u32) {
        self.execute(Body::RaiseLevel(RaiseLevel { level }));
    }

    /// Returns an object that must exist, from the namespace `default` if its kind is namespaced.
    #[track_caller]
    pub fn object(&self, kind: Kind, name: &str) -> Object {
        let Some(found) = self.state.get(&object::make_key(kind, "default", name)) else {
            panic!("{kind} {name} does not exist");
        };
        found
    }
}

impl Deref for TestState {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl DerefMut for TestState {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.state
    }
}

/// Returns the settings of a cluster with the id `test` and the default networks.
pub fn settings() -> ClusterSettings {
    ClusterSettings {
        cluster_id: "test".to_owned(),
        pod_cidr: "10.244.0.0/16".to_owned(),
        service_cidr: "10.96.0.0/16".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        node_prefix: 24,
        ..ClusterSettings::default()
    }
}

/// Builds a command with a time in milliseconds since the Unix epoch.
pub fn command(now_ms: i64, body: Body) -> Command {
    Command {
        time: Some(timestamp(now_ms)),
        kind: Some(body),
        ..Command::default()
    }
}

/// Builds a transaction without preconditions.
pub fn transaction(operations: impl IntoIterator<Item = Op>) -> Body {
    let operations = operations.into_iter().map(|operation| Operation {
        operation: Some(operation),
    });
    Body::Transaction(Transaction {
        operations: operations.collect(),
        ..Transaction::default()
    })
}

/// Builds the operation that creates or replaces an object.
pub fn put(object: Object) -> Op {
    Op::Put(Box::new(Put { object: Some(object) }))
}

/// Builds the operation that deletes an object, from the namespace `default` if its kind is namespaced.
pub fn delete(kind: Kind, name: &str) -> Op {
    Op::Delete(DeleteOp {
        key: Some(object::make_key(kind, "default", name)),
        ..DeleteOp::default()
    })
}

/// Builds a node that has only a name and a uid.
pub fn node(name: &str, uid: &str) -> Node {
    let mut node = Node::default();
    let meta = node.metadata.get_or_insert_default();
    (meta.name, meta.uid) = (name.to_owned(), uid.to_owned());
    node
}

/// Builds the command that adds a node to the cluster.
pub fn join(node: Node) -> Body {
    Body::NodeJoin(NodeJoin { node: Some(node) })
}

/// Builds an agent's report of its node's status.
pub fn node_report(name: &str, status: NodeStatus) -> Body {
    let (name, status) = (name.to_owned(), Some(status));
    Body::Status(StatusBatch {
        nodes: vec![NodeStatusUpdate { name, status }],
        ..StatusBatch::default()
    })
}

/// Parses YAML manifests and applies the defaults. The objects have no uids.
#[track_caller]
pub fn parse_all(yaml: &str) -> Vec<Object> {
    let manifests = read::manifests("test.yaml", yaml.as_bytes()).expect("the manifests are valid");
    let mut objects: Vec<Object> = manifests.into_iter().map(|manifest| manifest.object).collect();
    objects.iter_mut().for_each(default::apply_defaults);
    objects
}

/// Parses one YAML manifest, applies the defaults, and assigns the uid `uid-NAME`.
#[track_caller]
pub fn parse(yaml: &str) -> Object {
    let mut parsed = parse_all(yaml).remove(0);
    let meta = object::meta_mut(&mut parsed);
    meta.uid = format!("uid-{}", meta.name);
    parsed
}
