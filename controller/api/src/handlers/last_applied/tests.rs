//! An undo restores the last-applied configurations, so that the next apply merges correctly.

use admission::AdmissionRequest;
use model::{Kind, read};
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Scale};
use reconcile::Reconciler;
use rpc::v1::{ApplyItem, Prune, UndoRequest};
use state::record::timestamp;
use testkit_state::TestState;

use super::*;
use crate::handlers::{history, rollback};

#[derive(Clone)]
struct Cluster {
    state: TestState,
    requests: u32,
}

impl Cluster {
    fn at_level(level: u32) -> Self {
        Self {
            state: TestState::at_level(1_000, level),
            requests: 0,
        }
    }

    fn new() -> Self {
        Self::at_level(state::SCHEMA_LEVEL)
    }

    fn apply_command(&mut self, verb: &str, kind: Body) {
        let needed = state::schema_level::for_command(&testkit_state::command(1_000, kind.clone()));
        assert!(needed <= self.state.level().max(state::SCHEMA_LEVEL));
        self.state.execute_as("ada", verb, kind);
    }

    fn apply_operation(&mut self, verb: &str, operation: Op) {
        self.apply_command(verb, testkit_state::transaction([operation]));
    }

    fn apply_as(&mut self, manager: &str, yaml: &str, prune: Option<&Prune>) -> Vec<String> {
        let manifests = read::manifests("test.yaml", yaml.as_bytes()).expect("the manifest is valid");
        let items: Vec<ApplyItem> = manifests
            .into_iter()
            .map(|manifest| ApplyItem {
                object: Some(manifest.object),
                empty: manifest.empty,
                ..ApplyItem::default()
            })
            .collect();
        self.requests += 1;
        let request = AdmissionRequest {
            items: &items,
            id: &format!("r{}", self.requests),
            manager,
            prune,
            undo: None,
            may_skip_dry_run: false,
        };
        let decision = admission::admit(&self.state, &request, timestamp(1_000)).unwrap();
        if !decision.transaction.operations.is_empty() {
            self.apply_command("apply", Body::Transaction(decision.transaction));
        }
        decision
            .results
            .into_iter()
            .map(|result| result.outcome)
            .collect()
    }

    fn apply(&mut self, yaml: &str) -> Vec<String> {
        self.apply_as(DEFAULT_MANAGER, yaml, None)
    }

    fn try_undo(&mut self, key: &Key) -> Result<(), tonic::Status> {
        let request = UndoRequest {
            key: Some(key.clone()),
            ..UndoRequest::default()
        };
        self.requests += 1;
        let id = format!("r{}", self.requests);
        let (decision, _) = history::admit_undo(&self.state, &request, &id)?;
        self.apply_command("undo", Body::Transaction(decision.transaction));
        Ok(())
    }

    fn undo(&mut self, key: &Key) {
        self.try_undo(key).unwrap();
    }

    fn rollout_undo(&mut self) {
        self.run_reconcilers();
        let change = rollback::plan_rollback(&self.state, Kind::Deployment, &web(), 0).unwrap();
        self.apply_command("rollout undo", Body::Transaction(change.transaction));
    }

    /// Runs the leader's reconcilers.
    fn run_reconcilers(&mut self) {
        for _ in 0..5 {
            for batch in Reconciler::from_state(&self.state).reconcile_due(&self.state, 2_000) {
                self.state.apply(&batch.command);
            }
        }
    }

    /// Returns the object as YAML, without server-set fields.
    fn yaml(&self, key: &Key) -> String {
        let mut object = self.state.get(key).expect("it is there");
        object::clear_status(&mut object);
        let meta = object::meta_mut(&mut object);
        (meta.uid, meta.resource_version, meta.generation) = Default::default();
        meta.annotations.remove(state::REVISION_ANNOTATION);
        model::write::yaml(&object)
    }
}

fn web() -> Key {
    object::make_key(Kind::Deployment, "default", "web")
}

fn deployment(spec: &str, pod: &str, container: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n{spec}  \
         template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n{pod}      containers:\n      - name: main\n        image: web:1\n{container}"
    )
}

/// Returns a manifest with more fields than [`minimal_manifest`]: host networking, a node selector and a second container.
fn larger_manifest() -> String {
    deployment(
        "  replicas: 3\n",
        "      hostNetwork: true\n      nodeSelector: {disk: fast}\n",
        "        env: [{name: A, value: a}]\n        resources: {limits: {cpu: 1}}\n      - {name: side, image: side:1}\n",
    )
}

fn minimal_manifest() -> String {
    deployment("", "", "")
}

#[test]
fn reapply_after_undo_removes_the_restored_fields() {
    let ways: [fn(&mut Cluster); 2] = [Cluster::rollout_undo, |cluster| cluster.undo(&web())];
    // Level 6 covers history from an older version, which did not record last-applied configurations.
    for level in [state::SCHEMA_LEVEL, 6] {
        for way in ways {
            let mut cluster = Cluster::at_level(level);
            cluster.apply(&larger_manifest());
            cluster.run_reconcilers();
            cluster.apply(&minimal_manifest());
            cluster.run_reconcilers();
            cluster.state.raise_level(state::SCHEMA_LEVEL);
            let wanted = cluster.yaml(&web());
            way(&mut cluster);
            assert!(cluster.yaml(&web()).contains("hostNetwork"));
            assert_eq!(cluster.apply(&minimal_manifest()), ["configured"]);
            assert_eq!(cluster.yaml(&web()), wanted, "written at level {level}");
            assert_eq!(cluster.apply(&minimal_manifest()), ["unchanged"]);
        }
    }
}

#[test]
fn restored_data_and_subjects_are_removed_by_the_next_apply() {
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
            let key = object::make_key(kind, "default", "a");
            let mut cluster = Cluster::at_level(level);
            cluster.run_reconcilers();
            cluster.apply(&more);
            let with = cluster.yaml(&key);
            cluster.apply(less);
            cluster.state.raise_level(state::SCHEMA_LEVEL);
            let without = cluster.yaml(&key);
            cluster.undo(&key);
            assert_eq!(cluster.yaml(&key), with);
            assert_eq!(cluster.apply(less), ["configured"], "{less}");
            assert_eq!(cluster.yaml(&key), without);
        }
    }
}

#[test]
fn undo_restores_the_allocated_addresses_of_a_service() {
    let key = object::make_key(Kind::Service, "default", "a");
    let less = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec:\n  selector: {app: a}\n  ports: [{port: 80}]\n";
    let more = format!("{less}  type: NodePort\n  sessionAffinity: ClientIP\n");
    let mut cluster = Cluster::new();
    cluster.run_reconcilers();
    cluster.apply(&more);
    let with = cluster.yaml(&key);
    assert!(
        with.contains("nodePort: 3") && with.contains("clusterIP: \"10.96."),
        "{with}"
    );
    assert_eq!(cluster.apply(less), ["configured"]);
    let without = cluster.yaml(&key);
    assert!(!without.contains("nodePort"), "{without}");
    cluster.undo(&key);
    assert_eq!(cluster.yaml(&key), with);
    assert_eq!(cluster.apply(less), ["configured"]);
    assert_eq!(cluster.yaml(&key), without);

    let delete = DeleteOp {
        key: Some(key.clone()),
        ..DeleteOp::default()
    };
    cluster.apply_operation("delete", Op::Delete(delete));
    cluster.run_reconcilers();
    cluster.undo(&key);
    assert_eq!(cluster.yaml(&key), without);
}

#[test]
fn restored_object_is_pruned_again() {
    let map = |name: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, labels: {{set: web}}}}\n---\n")
    };
    let prune = Prune {
        label_selector: "set=web".to_owned(),
        namespaces: Vec::new(),
    };
    for level in [state::SCHEMA_LEVEL, 6] {
        let mut cluster = Cluster::at_level(level);
        cluster.apply(&[map("stays"), map("goes")].concat());
        let outcomes = cluster.apply_as(DEFAULT_MANAGER, &map("stays"), Some(&prune));
        assert_eq!(outcomes, ["unchanged", "pruned"]);
        cluster.state.raise_level(state::SCHEMA_LEVEL);
        cluster.undo(&object::make_key(Kind::ConfigMap, "default", "goes"));
        let outcomes = cluster.apply_as(DEFAULT_MANAGER, &map("stays"), Some(&prune));
        assert_eq!(outcomes, ["unchanged", "pruned"], "written at level {level}");
    }
}

#[test]
fn object_is_restored_only_into_its_restored_namespace() {
    let team = object::make_key(Kind::Namespace, "", "team");
    let map = object::make_key(Kind::ConfigMap, "team", "a");
    let mut cluster = Cluster::new();
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: team}\n";
    cluster.apply(&format!(
        "{namespace}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, namespace: team}}\n"
    ));
    let delete = DeleteOp {
        key: Some(team.clone()),
        ..DeleteOp::default()
    };
    cluster.apply_operation("delete", Op::Delete(delete));
    cluster.run_reconcilers();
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
fn deleted_owner_does_not_prevent_a_restore() {
    let map = |name: &str, owner: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}{owner}}}\n")
    };
    let key = |name: &str| object::make_key(Kind::ConfigMap, "default", name);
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
    cluster.apply_operation("delete", Op::Delete(delete));
    cluster.run_reconcilers();
    assert!(!cluster.state.contains(&key("owned")));
    cluster.undo(&key("owned"));
    cluster.run_reconcilers();
    assert!(cluster.state.contains(&key("owned")));
}

#[test]
fn undo_reverts_own_finalizers_and_keeps_those_of_others() {
    let key = object::make_key(Kind::ConfigMap, "default", "a");
    let map = |finalizers: &str, value: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, finalizers: [{finalizers}]}}\ndata: {{k: {value}}}\n"
        )
    };
    for level in [state::SCHEMA_LEVEL, 6] {
        let mut cluster = Cluster::at_level(level);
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
fn undo_is_a_plain_put_at_an_older_schema_level() {
    let mut cluster = Cluster::at_level(6);
    cluster.apply(&larger_manifest());
    cluster.run_reconcilers();
    cluster.apply(&minimal_manifest());
    cluster.run_reconcilers();
    let rollback = rollback::plan_rollback(&cluster.state, Kind::Deployment, &web(), 0).unwrap();
    let request = UndoRequest {
        key: Some(web()),
        ..UndoRequest::default()
    };
    let (undo, _) = history::admit_undo(&cluster.state, &request, "r").unwrap();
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
        4 => (prop::sample::select(vec![DEFAULT_MANAGER, "other"]), manifest()).prop_map(|(who, what)| Step::Apply(who, what)),
        1 => (4..7).prop_map(Step::Scale),
        1 => Just(Step::Undo),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    /// After an undo, any next manifest gives the same result as if the undone change had never happened.
    #[test]
    fn undone_change_does_not_affect_later_applies(
        steps in prop::collection::vec(step(), 0..5),
        taken_back in manifest(),
        next in manifest(),
    ) {
        let mut cluster = Cluster::new();
        cluster.apply(&minimal_manifest());
        for step in steps {
            match step {
                Step::Apply(who, manifest) => drop(cluster.apply_as(who, &manifest, None)),
                Step::Scale(replicas) => cluster.apply_operation("scale", Op::Scale(Scale {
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
            let with = cluster.yaml(&web());
            cluster.undo(&web());
            prop_assert_eq!(cluster.yaml(&web()), without.yaml(&web()));
            let mut again = cluster.clone();
            again.apply(&taken_back);
            prop_assert_eq!(again.yaml(&web()), with);
            cluster.apply(&next);
            without.apply(&next);
            prop_assert_eq!(cluster.yaml(&web()), without.yaml(&web()));
        }
    }
}
