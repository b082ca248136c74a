//! An autoscaler under an admission policy, on a real member.

use model::{Kind, object};

use super::*;
use crate::api::tests::service::TestMember;
use crate::raft::tests::term::wait_for_term;
use crate::security::new_uuid;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_on_the_scale_subresource_limits_an_autoscaler() {
    let one = TestMember::at_newest_level().await;
    let apply = async |text: &str| {
        let manifests = model::read::manifests("test", text.as_bytes()).unwrap();
        let objects = manifests.into_iter().map(|it| it.object).collect();
        one.apply(objects, &new_uuid()).await.unwrap();
    };
    apply(OBJECTS).await;
    let (node, events) = (&one.service.node, Events::new());
    let get = |kind| {
        node.local_state()
            .get(&object::make_key(kind, "default", "web"))
            .unwrap()
    };
    let term = wait_for_term(node).await;
    let mut scaler = Scaler::new(&term, &events, one.service.dispatcher());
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
