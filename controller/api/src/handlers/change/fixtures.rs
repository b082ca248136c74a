//! A state with one Deployment, for the tests of scale, cordon and rollback.

use model::object;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Key, Transaction};
use proto::v1::{
    Container, Deployment, DeploymentSpec, LabelSelector, Object, ObjectMeta, PodSpec, PodTemplateSpec,
    TemplateContent,
};
use reconcile::Reconciler;
use state::State;
use testkit_state::TestState;

use super::{Change, put};

pub(crate) fn apply_command(state: &mut State, kind: Body) {
    let outcome = state.apply(&testkit_state::command(1_000, kind));
    assert!(outcome.is_applied(), "{:?}", outcome.reply);
}

pub(crate) fn initial_state() -> State {
    TestState::new(1_000).into_state()
}

pub(crate) fn deployment(image: &str) -> Object {
    let labels = [("app".to_owned(), "web".to_owned())];
    let mut object = object::from(Deployment {
        metadata: Some(ObjectMeta {
            name: "web".to_owned(),
            namespace: "default".to_owned(),
            uid: "uid-web".to_owned(),
            ..Default::default()
        }),
        spec: Some(DeploymentSpec {
            replicas: Some(2),
            selector: Some(LabelSelector {
                match_labels: labels.clone().into(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels: labels.into(),
                    ..Default::default()
                }),
                spec: Some(PodSpec {
                    containers: vec![Container {
                        name: "main".to_owned(),
                        image: image.to_owned(),
                        ..Default::default()
                    }],
                    ..Default::default()
                }),
            })),
            ..Default::default()
        }),
        ..Default::default()
    });
    model::default::apply_defaults(&mut object);
    object
}

/// Runs the leader's reconcilers on the state.
pub(crate) fn run_reconcilers(state: &mut State) {
    for _ in 0..10 {
        for batch in Reconciler::from_state(state).reconcile_due(state, 2_000) {
            state.apply(&batch.command);
        }
    }
}

pub(crate) fn key() -> Key {
    object::key(&deployment("a"))
}

pub(in crate::handlers) fn apply(state: &mut State, change: Change) {
    apply_command(state, Body::Transaction(change.transaction));
}

pub(crate) fn put_and_reconcile(state: &mut State, image: &str) {
    apply_command(
        state,
        Body::Transaction(Transaction {
            operations: vec![put(deployment(image))],
            ..Default::default()
        }),
    );
    run_reconcilers(state);
}
