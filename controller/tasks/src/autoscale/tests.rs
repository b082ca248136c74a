//! An autoscaler under an admission policy, on a real member.

use std::path::Path;

use admission::AdmissionRequest;
use futures_util::FutureExt;
use host::clock::unix_now;
use host::new_uuid;
use identity::authorities::Authorities;
use identity::ca::{Authority, Subject};
use identity::member_certificate::ReloadableCertificate;
use model::{Kind, object};
use nodes::Components;
use proto::state::v1::{RaiseLevel, command};
use raft::store::Disk;
use raft::store::os::OsDir;
use raft::{Member, Node, NodeConfig};
use rpc::v1::{ApplyItem, ApplyRequest};
use state::record::timestamp;
use tokio::sync::mpsc;

use super::*;

const OBJECTS: &str = r#"
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
 template: {metadata: {labels: {app: web}}, spec: {containers: [{name: main, image: 'web:1'}]}}}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: small}, spec: {
 matchConstraints: {resourceRules: [{operations: [UPDATE], apiGroups: [apps], apiVersions: [v1], resources: [deployments/scale]}]},
 validations: [{expression: 'object.spec.replicas <= 3', messageExpression: "'too many for ' + request.userInfo.username"}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: small},
 spec: {policyName: small, validationActions: [Deny]}}
"#;
const AUTOSCALER: &str = "{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: web}, spec: {minReplicas: COUNT, \
    maxReplicas: 9, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}}";

/// Starts the only member of a cluster at the newest schema level.
async fn start_member(directory: &Path) -> Components {
    let authority = Authority::generate("test", unix_now()).unwrap();
    let issued = authority.issue(&Subject::Member { id: 1, hosts: vec![] }, unix_now());
    let certificate = ReloadableCertificate::new(&issued.unwrap()).unwrap();
    let authorities = Authorities::single(&authority);
    let config = NodeConfig {
        segment_bytes: 8 << 20,
        ..NodeConfig::new(1, seal::Keys::new(directory, vec![seal::Key::generate()]))
    };
    let open = |name| Disk::from(OsDir::open(&directory.join(name)).unwrap());
    let tls = certificate.client_config(authorities.trust());
    let node = Node::start(config, open("log"), open("snapshots"), tls)
        .await
        .unwrap();
    node.initialize(Member::default()).await.unwrap();
    let level = state::SCHEMA_LEVEL;
    for kind in [
        command::Kind::Settings(testkit_state::settings()),
        command::Kind::RaiseLevel(RaiseLevel { level }),
    ] {
        node.execute(kind).await.unwrap();
    }
    Components::new(&node, &authorities)
}

/// Waits until the member is the leader, and returns its term.
async fn wait_for_term(node: &Node) -> Term {
    let (sender, mut terms) = mpsc::channel(1);
    let start = |term| {
        let sender = sender.clone();
        async move { sender.send(term).await.unwrap() }.boxed()
    };
    node.clone().lead("test", start).await;
    terms.try_recv().expect("Raft runs")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_on_the_scale_subresource_limits_an_autoscaler() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_member(directory.path()).await;
    let (node, events) = (&member.node, member.events.clone());
    let term = wait_for_term(node).await;
    let apply = async |text: &str| {
        let manifests = model::read::manifests("test", text.as_bytes()).unwrap();
        let items = manifests.into_iter().map(|it| ApplyItem {
            object: Some(it.object),
            ..Default::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            request_id: new_uuid(),
            ..Default::default()
        };
        let request = AdmissionRequest::for_apply(&request, &request.request_id);
        let decision = admission::admit(&node.local_state(), &request, timestamp(clock::now_ms()));
        term.commit(decision.unwrap().transaction).await.unwrap();
    };
    apply(OBJECTS).await;
    let get = |kind| {
        node.local_state()
            .get(&object::make_key(kind, "default", "web"))
            .unwrap()
    };
    let mut scaler = Scaler::new(&term, &events, Dispatcher::new(member.calls.tunnel()));
    for (count, replicas, message) in [
        (
            "5",
            1,
            "too many for system:serviceaccount:kube-system:horizontal-pod-autoscaler",
        ),
        ("3", 3, "able to update the target scale to 3"),
    ] {
        apply(&AUTOSCALER.replace("COUNT", count)).await;
        scaler.reconcile(&Measurements::default()).await;
        let (review, verdict) = scaler.reviews.join_next().await.expect("a review").unwrap();
        scaler.finish_review(&review, &verdict).await;
        assert_eq!(
            model::write::json(&get(Kind::Deployment))["spec"]["replicas"],
            replicas
        );
        let autoscaler = get(Kind::HorizontalPodAutoscaler);
        let able = &object::conditions(&autoscaler)[0];
        assert!(able.message.ends_with(message), "{able:?}");
    }
}
