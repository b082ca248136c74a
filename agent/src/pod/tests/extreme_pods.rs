//! Tests that no pod, however extreme, blocks its node: other tasks keep running, and the pod reports a status and can be deleted.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use proptest::prelude::*;
use proto::v1::{
    Container, ContainerPort, EmptyDirVolumeSource, EnvVar, ExecAction, ObjectMeta, Pod, PodSpec, Probe,
    Volume, VolumeMount, probe, volume,
};
use runtime::monitor::CONTAINERS_MAX;
use testkit::{TIMEOUT, patient};
use tokio::sync::watch;

use crate::pod::context::NodeContext;
use crate::pod::{DesiredPod, spawn};
use crate::tests::stub_node::StubNode;

/// The longest time that another task may be starved by optimized code. Heartbeats tolerate more.
const STARVATION_MAX: Duration = Duration::from_secs(5);

fn containers(count: usize, ports: usize, mounts: usize) -> Vec<Container> {
    let one = |number: usize| Container {
        name: format!("c{number}"),
        image: "absent:1".to_owned(),
        // No registry is contacted.
        image_pull_policy: "Never".to_owned(),
        env: vec![EnvVar {
            name: "LONG".to_owned(),
            value: "$(LONG)".repeat(ports + 1),
            ..EnvVar::default()
        }],
        ports: (0..ports)
            .map(|port| ContainerPort {
                container_port: i32::try_from(port).unwrap() + 1,
                ..ContainerPort::default()
            })
            .collect(),
        volume_mounts: (0..mounts)
            .map(|mount| VolumeMount {
                name: format!("v{mount}"),
                mount_path: format!("/{mount}"),
                ..VolumeMount::default()
            })
            .collect(),
        liveness_probe: Some(Probe {
            handler: Some(probe::Handler::Exec(ExecAction::default())),
            period_seconds: i32::MAX,
            timeout_seconds: i32::MAX,
            failure_threshold: i32::MAX,
            ..Probe::default()
        }),
        ..Container::default()
    };
    (0..count).map(one).collect()
}

fn pod() -> impl Strategy<Value = Pod> {
    let count = prop_oneof![
        3 => 0..4usize,
        2 => Just(CONTAINERS_MAX),
        1 => Just(CONTAINERS_MAX + 1),
        1 => Just(5_000),
    ];
    let restart = prop_oneof![Just("Always"), Just("OnFailure"), Just("Never"), Just("")];
    let seconds = prop_oneof![Just(None), Just(Some(0)), Just(Some(1)), Just(Some(i32::MAX))];
    let sizes = (count.clone(), count, 0..50usize, 0..50usize);
    (sizes, restart, seconds, any::<[bool; 3]>()).prop_map(
        |(sizes, restart, grace, [network, processes, whole])| {
            let (main, init, ports, volumes) = sizes;
            let mut init = containers(init, 0, 0);
            for container in &mut init {
                container.name.insert(0, 'i');
            }
            let volume = |number: usize| Volume {
                name: format!("v{number}"),
                source: Some(volume::Source::EmptyDir(EmptyDirVolumeSource::default())),
            };
            let spec = PodSpec {
                containers: containers(main, ports, volumes),
                init_containers: init,
                volumes: (0..volumes).map(volume).collect(),
                restart_policy: restart.to_owned(),
                termination_grace_period_seconds: grace,
                host_network: network,
                share_process_namespace: Some(processes),
                ..PodSpec::default()
            };
            Pod {
                metadata: Some(ObjectMeta {
                    name: "strange".to_owned(),
                    uid: "u1".to_owned(),
                    ..ObjectMeta::default()
                }),
                // A damaged ledger entry yields a pod without a spec.
                spec: whole.then_some(spec),
                ..Pod::default()
            }
        },
    )
}

/// Runs the pods on a separate thread. Another task on that thread sends to `turns` whenever it is scheduled.
fn spawn_pods(pods: Vec<Pod>, turns: mpsc::Sender<()>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let work = async {
            let stub = StubNode::new();
            let beside = tokio::spawn(async move {
                while turns.send(()).is_ok() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
            let lives = pods.into_iter().enumerate();
            let lives = lives.map(|(number, pod)| run_pod(stub.node.clone(), format!("u{number}"), pod));
            futures_util::future::join_all(lives).await;
            beside.abort();
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(work);
    })
}

async fn run_pod(node: Arc<NodeContext>, uid: String, mut pod: Pod) {
    pod.metadata.as_mut().unwrap().uid.clone_from(&uid);
    let spec = pod.spec.clone().unwrap_or_default();
    let (sender, desired) = watch::channel(DesiredPod {
        pod: Some(Arc::new(pod)),
        ..DesiredPod::default()
    });
    let handle = spawn(node, uid, desired);
    let mut report = handle.report();
    let actual = tokio::time::timeout(
        patient(TIMEOUT),
        report.wait_for(|report| report.status.is_some()),
    )
    .await;
    let status = actual
        .expect("the pod reports a status")
        .unwrap()
        .status
        .clone()
        .unwrap();
    let too_many = spec.containers.len() > CONTAINERS_MAX || spec.init_containers.len() > 4 * CONTAINERS_MAX;
    assert_eq!(
        status.reason == "TooManyContainers",
        too_many,
        "{}",
        status.message
    );
    sender.send_modify(|desired| desired.pod = None);
    let mut report = handle.report();
    let gone = tokio::time::timeout(patient(TIMEOUT), report.wait_for(|report| report.gone)).await;
    assert!(gone.is_ok(), "it can be deleted");
}

/// Looking up an image with the pull policy Never is a step that does not await anything.
#[tokio::test]
async fn actor_yields_between_non_blocking_steps() {
    let stub = StubNode::new();
    let pod = Pod {
        metadata: Some(ObjectMeta {
            name: "many".to_owned(),
            uid: "u1".to_owned(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers: containers(CONTAINERS_MAX, 0, 0),
            ..PodSpec::default()
        }),
        ..Pod::default()
    };
    let (sender, desired) = watch::channel(DesiredPod {
        pod: Some(Arc::new(pod)),
        ..DesiredPod::default()
    });
    let handle = spawn(stub.node.clone(), "u1".to_owned(), desired);
    let (mut report, mut looked_for) = (handle.report(), 0);
    let first = report.wait_for(|report| {
        let all = report.status.iter().flat_map(|status| &status.container_statuses);
        let waiting = all.filter_map(|container| container.state.as_ref()?.waiting.as_ref());
        looked_for = waiting.filter(|it| it.reason == "ErrImageNeverPull").count();
        looked_for > 0
    });
    assert!(tokio::time::timeout(patient(TIMEOUT), first).await.is_ok());
    assert!(looked_for <= 2, "{looked_for} steps ran without yielding");
    sender.send_modify(|desired| desired.pod = None);
    let gone = tokio::time::timeout(patient(TIMEOUT), report.wait_for(|report| report.gone)).await;
    assert!(gone.is_ok(), "it can be deleted");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2, ..ProptestConfig::default() })]

    #[test]
    fn no_pod_starves_other_tasks_or_resists_deletion(pods in prop::collection::vec(pod(), 8)) {
        let (sender, turns) = mpsc::channel();
        let lives = spawn_pods(pods, sender);
        loop {
            match turns.recv_timeout(patient(STARVATION_MAX)) {
                Ok(()) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => prop_assert!(false, "other tasks are starved"),
            }
        }
        prop_assert!(lives.join().is_ok());
    }
}
