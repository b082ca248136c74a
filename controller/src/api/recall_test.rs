//! An undo restores the last-applied configurations, so that the next apply merges correctly.

use model::{Kind, read};
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{ClusterSettings, Command, DeleteOp, Operation, RaiseLevel, Scale, Transaction};
use rpc::v1::{ApplyItem, Prune, UndoRequest};
use reconcile::Board;

use super::super::{change, history};
use super::*;
use crate::admission::{self, Asked};
use crate::clock;

#[derive(Clone)]
struct Cluster {
    state: State,
    requests: u32,
}

impl Cluster {
    fn of_level(level: u32) -> Self {
        let mut cluster = Self {
            state: State::new(),
            requests: 0,
        };
        cluster.tell(
            "",
            Body::Settings(ClusterSettings {
                cluster_id: "test".to_owned(),
                pod_cidr: "10.244.0.0/16".to_owned(),
                service_cidr: "10.96.0.0/16".to_owned(),
                cluster_domain: "cluster.local".to_owned(),
                node_prefix: 24,
                lease_ms: 0,
            }),
        );
        cluster.tell("", Body::RaiseLevel(RaiseLevel { level }));
        cluster
    }

    fn new() -> Self {
        Self::of_level(state::SCHEMA_LEVEL)
    }

    /// Raises the schema level, as after an upgrade of all members.
    fn upgraded(&mut self) {
        let level = state::SCHEMA_LEVEL;
        self.tell("", Body::RaiseLevel(RaiseLevel { level }));
    }

    fn tell(&mut self, verb: &str, kind: Body) {
        let command = Command {
            time: Some(clock::timestamp(1_000)),
            kind: Some(kind),
            actor: if verb.is_empty() { "" } else { "ada" }.to_owned(),
            verb: verb.to_owned(),
            ..Command::default()
        };
        assert!(state::level::of(&command) <= self.state.level().max(state::SCHEMA_LEVEL));
        let outcome = self.state.apply(&command);
        assert!(outcome.applied(), "{:?}", outcome.reply);
    }

    fn operate(&mut self, verb: &str, operation: Op) {
        let operations = vec![Operation {
            operation: Some(operation),
        }];
        self.tell(
            verb,
            Body::Transaction(Transaction {
                operations,
                ..Transaction::default()
            }),
        );
    }

    fn apply_as(&mut self, manager: &str, yaml: &str, prune: Option<&Prune>) -> Vec<String> {
        let manifests = read::manifests("test.yaml", yaml.as_bytes()).expect("the manifest is valid");
        let items: Vec<ApplyItem> = manifests
            .into_iter()
            .map(|manifest| ApplyItem {
                object: Some(manifest.object),
                mode: String::new(),
                empty: manifest.empty,
            })
            .collect();
        self.requests += 1;
        let asked = Asked {
            items: &items,
            id: &format!("r{}", self.requests),
            manager,
            prune,
            undo: None,
            unseen: false,
        };
        let decision = admission::decide(&self.state, &asked, clock::timestamp(1_000)).unwrap();
        if !decision.transaction.operations.is_empty() {
            self.tell("apply", Body::Transaction(decision.transaction));
        }
        decision
            .results
            .into_iter()
            .map(|result| result.outcome)
            .collect()
    }

    fn apply(&mut self, yaml: &str) -> Vec<String> {
        self.apply_as(MANAGER, yaml, None)
    }

    fn try_undo(&mut self, key: &Key) -> Result<(), tonic::Status> {
        let request = UndoRequest {
            key: Some(key.clone()),
            ..UndoRequest::default()
        };
        self.requests += 1;
        let id = format!("r{}", self.requests);
        let (decision, _) = history::decide(&self.state, &request, &id)?;
        self.tell("undo", Body::Transaction(decision.transaction));
        Ok(())
    }

    fn undo(&mut self, key: &Key) {
        self.try_undo(key).unwrap();
    }

    fn rollout_undo(&mut self) {
        self.settle();
        let change = change::rollback(&self.state, Kind::Deployment, &web(), 0).unwrap();
        self.tell("rollout undo", Body::Transaction(change.transaction));
    }

    /// Runs the leader's reconcilers.
    fn settle(&mut self) {
        for _ in 0..5 {
            for batch in Board::of(&self.state).plan(&self.state, 2_000) {
                self.state.apply(&batch.command);
            }
        }
    }

    /// Returns the object as YAML, without server-set fields.
    fn form(&self, key: &Key) -> String {
        let mut object = self.state.get(key).expect("it is there");
        object::clear_status(&mut object);
        let meta = object::meta_mut(&mut object);
        (meta.uid, meta.resource_version, meta.generation) = Default::default();
        meta.annotations.remove(state::REVISION_ANNOTATION);
        model::write::yaml(&object)
    }
}

fn web() -> Key {
    object::key_of(Kind::Deployment, "default", "web")
}

fn deployment(spec: &str, pod: &str, container: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n{spec}  \
         template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n{pod}      containers:\n      - name: main\n        image: web:1\n{container}"
    )
}

/// Returns a manifest with more fields than [`less`]: host networking, a node selector and a second container.
fn more() -> String {
    deployment(
        "  replicas: 3\n",
        "      hostNetwork: true\n      nodeSelector: {disk: fast}\n",
        "        env: [{name: A, value: a}]\n        resources: {limits: {cpu: 1}}\n      - {name: side, image: side:1}\n",
    )
}

fn less() -> String {
    deployment("", "", "")
}

#[test]
fn after_any_undo_the_last_apply_again_leaves_only_what_it_says() {
    let ways: [fn(&mut Cluster); 2] = [Cluster::rollout_undo, |cluster| cluster.undo(&web())];
    // Level 6 covers history from an older version, which did not record last-applied configurations.
    for level in [state::SCHEMA_LEVEL, 6] {
        for way in ways {
            let mut cluster = Cluster::of_level(level);
            cluster.apply(&more());
            cluster.settle();
            cluster.apply(&less());
            cluster.settle();
            cluster.upgraded();
            let wanted = cluster.form(&web());
            way(&mut cluster);
            assert!(cluster.form(&web()).contains("hostNetwork"));
            assert_eq!(cluster.apply(&less()), ["configured"]);
            assert_eq!(cluster.form(&web()), wanted, "written at level {level}");
            assert_eq!(cluster.apply(&less()), ["unchanged"]);
        }
    }
}

#[test]
fn data_and_subjects_that_came_back_go_with_the_next_apply() {
    let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: a}\n";
    let map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
    let binding = "apiVersion: rbac.authorization.k8s.io/v1\nkind: RoleBinding\nmetadata: {name: a}\n\
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}\nsubjects:\n- {kind: User, name: ann}\n";
    for (kind, less, more) in [
        (Kind::Secret, secret, format!("{secret}data: {{key: dmFsdWU=}}\n")),
        (Kind::ConfigMap, map, format!("{map}data: {{key: value}}\n")),
        (Kind::ConfigMap, map, map.replace("a}", "a, labels: {x: z}}")),
        (
            Kind::RoleBinding,
            binding,
            format!("{binding}- {{kind: User, name: bob}}\n"),
        ),
    ] {
        for level in [state::SCHEMA_LEVEL, 6] {
            let key = object::key_of(kind, "default", "a");
            let mut cluster = Cluster::of_level(level);
            cluster.settle();
            cluster.apply(&more);
            let with = cluster.form(&key);
            cluster.apply(less);
            cluster.upgraded();
            let without = cluster.form(&key);
            cluster.undo(&key);
            assert_eq!(cluster.form(&key), with);
            assert_eq!(cluster.apply(less), ["configured"], "{less}");
            assert_eq!(cluster.form(&key), without);
        }
    }
}

#[test]
fn what_the_cluster_chose_for_a_service_goes_and_comes_with_what_asked_for_it() {
    let key = object::key_of(Kind::Service, "default", "a");
    let less = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec:\n  selector: {app: a}\n  ports: [{port: 80}]\n";
    let more = format!("{less}  type: NodePort\n  sessionAffinity: ClientIP\n");
    let mut cluster = Cluster::new();
    cluster.settle();
    cluster.apply(&more);
    let with = cluster.form(&key);
    assert!(
        with.contains("nodePort: 3") && with.contains("clusterIP: \"10.96."),
        "{with}"
    );
    assert_eq!(cluster.apply(less), ["configured"]);
    let without = cluster.form(&key);
    assert!(!without.contains("nodePort"), "{without}");
    cluster.undo(&key);
    assert_eq!(cluster.form(&key), with);
    assert_eq!(cluster.apply(less), ["configured"]);
    assert_eq!(cluster.form(&key), without);

    let delete = DeleteOp {
        key: Some(key.clone()),
        ..DeleteOp::default()
    };
    cluster.operate("delete", Op::Delete(delete));
    cluster.settle();
    cluster.undo(&key);
    assert_eq!(cluster.form(&key), without);
}

#[test]
fn what_was_pruned_and_brought_back_is_pruned_again() {
    let map = |name: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, labels: {{set: web}}}}\n---\n")
    };
    let prune = Prune {
        label_selector: "set=web".to_owned(),
        namespaces: Vec::new(),
    };
    for level in [state::SCHEMA_LEVEL, 6] {
        let mut cluster = Cluster::of_level(level);
        cluster.apply(&[map("stays"), map("goes")].concat());
        let outcomes = cluster.apply_as(MANAGER, &map("stays"), Some(&prune));
        assert_eq!(outcomes, ["unchanged", "pruned"]);
        cluster.upgraded();
        cluster.undo(&object::key_of(Kind::ConfigMap, "default", "goes"));
        let outcomes = cluster.apply_as(MANAGER, &map("stays"), Some(&prune));
        assert_eq!(outcomes, ["unchanged", "pruned"], "written at level {level}");
    }
}

#[test]
fn what_went_with_its_namespace_comes_back_only_into_that_one() {
    let team = object::key_of(Kind::Namespace, "", "team");
    let map = object::key_of(Kind::ConfigMap, "team", "a");
    let mut cluster = Cluster::new();
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: team}\n";
    cluster.apply(&format!(
        "{namespace}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, namespace: team}}\n"
    ));
    let delete = DeleteOp {
        key: Some(team.clone()),
        ..DeleteOp::default()
    };
    cluster.operate("delete", Op::Delete(delete));
    cluster.settle();
    let refused = cluster.try_undo(&map).unwrap_err();
    assert!(
        refused.message().contains("`ctl undo namespace team`"),
        "{}",
        refused.message()
    );
    let mut other = cluster.clone();
    cluster.undo(&team);
    cluster.undo(&map);
    assert!(cluster.state.contains(&map));
    other.apply(namespace);
    assert_eq!(other.try_undo(&map).unwrap_err().code(), tonic::Code::NotFound);
}

#[test]
fn an_owner_that_is_gone_keeps_nothing_from_coming_back() {
    let map = |name: &str, owner: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}{owner}}}\n")
    };
    let key = |name: &str| object::key_of(Kind::ConfigMap, "default", name);
    let mut cluster = Cluster::new();
    cluster.apply(&map("owner", ""));
    let owner = cluster.state.get(&key("owner")).unwrap();
    let uid = &object::meta(&owner).uid;
    let reference =
        format!(", ownerReferences: [{{apiVersion: v1, kind: ConfigMap, name: owner, uid: {uid}}}]");
    cluster.apply(&map("owned", &reference));
    let delete = DeleteOp {
        key: Some(key("owner")),
        ..DeleteOp::default()
    };
    cluster.operate("delete", Op::Delete(delete));
    cluster.settle();
    assert!(!cluster.state.contains(&key("owned")));
    cluster.undo(&key("owned"));
    cluster.settle();
    assert!(cluster.state.contains(&key("owned")));
}

#[test]
fn finalizers_of_manifests_go_back_and_those_of_others_stay() {
    let key = object::key_of(Kind::ConfigMap, "default", "a");
    let map = |finalizers: &str, value: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, finalizers: [{finalizers}]}}\ndata: {{k: {value}}}\n"
        )
    };
    for level in [state::SCHEMA_LEVEL, 6] {
        let mut cluster = Cluster::of_level(level);
        let finalizers = |cluster: &Cluster| {
            let object = cluster.state.get(&key).unwrap();
            object::meta(&object).finalizers.join(" ")
        };
        cluster.apply(&map("x/first", "one"));
        cluster.apply_as("other", &map("x/other", "one"), None);
        cluster.apply(&map("x/second", "two"));
        assert_eq!(finalizers(&cluster), "x/other x/second");
        cluster.undo(&key);
        let wanted = if level == 6 {
            "x/other x/second"
        } else {
            "x/other x/first"
        };
        assert_eq!(finalizers(&cluster), wanted);
    }
}

#[test]
fn below_its_level_an_undo_is_what_it_was() {
    let mut cluster = Cluster::of_level(6);
    cluster.apply(&more());
    cluster.settle();
    cluster.apply(&less());
    cluster.settle();
    let rollback = change::rollback(&cluster.state, Kind::Deployment, &web(), 0).unwrap();
    let request = UndoRequest {
        key: Some(web()),
        ..UndoRequest::default()
    };
    let (undo, _) = history::decide(&cluster.state, &request, "r").unwrap();
    for transaction in [rollback.transaction, undo.transaction] {
        let operation = transaction.operations[0].operation.as_ref();
        assert!(matches!(operation, Some(Op::Put(_))), "{operation:?}");
    }
}

fn fields(choices: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::sample::subsequence(choices, 0..=choices.len()).prop_map(|lines| lines.concat())
}

fn manifest() -> impl Strategy<Value = String> {
    let spec = fields(&["  replicas: 3\n", "  minReadySeconds: 4\n"]);
    let pod = fields(&[
        "      terminationGracePeriodSeconds: 5\n",
        "      nodeSelector: {a: b}\n",
        "      volumes: [{name: v}]\n",
    ]);
    let container = fields(&[
        "        env: [{name: A, value: a}, {name: B, value: b}]\n",
        "        resources: {limits: {cpu: 1}}\n",
        "      - {name: side, image: side:1}\n",
    ]);
    (spec, pod, container).prop_map(|(spec, pod, container)| deployment(&spec, &pod, &container))
}

#[derive(Clone, Debug)]
enum Step {
    Apply(&'static str, String),
    Scale(i32),
    Undo,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (prop::sample::select(vec![MANAGER, "other"]), manifest()).prop_map(|(who, what)| Step::Apply(who, what)),
        1 => (4..7).prop_map(Step::Scale),
        1 => Just(Step::Undo),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    /// After an undo, any next manifest gives the same result as if the undone change had never happened.
    #[test]
    fn an_undo_leaves_nothing_of_what_it_takes_back(
        steps in prop::collection::vec(step(), 0..5),
        taken_back in manifest(),
        next in manifest(),
    ) {
        let mut cluster = Cluster::new();
        cluster.apply(&less());
        for step in steps {
            match step {
                Step::Apply(who, manifest) => drop(cluster.apply_as(who, &manifest, None)),
                Step::Scale(replicas) => cluster.operate("scale", Op::Scale(Scale {
                    key: Some(web()),
                    uid: String::new(),
                    replicas,
                })),
                // The first apply can't be undone.
                Step::Undo if cluster.state.history(&web()).len() > 1 => cluster.undo(&web()),
                Step::Undo => {}
            }
        }
        let mut without = cluster.clone();
        if cluster.apply(&taken_back) == ["configured"] {
            let with = cluster.form(&web());
            cluster.undo(&web());
            prop_assert_eq!(cluster.form(&web()), without.form(&web()));
            let mut again = cluster.clone();
            again.apply(&taken_back);
            prop_assert_eq!(again.form(&web()), with);
            cluster.apply(&next);
            without.apply(&next);
            prop_assert_eq!(cluster.form(&web()), without.form(&web()));
        }
    }
}
