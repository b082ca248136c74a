//! Table output and `--wait` progress. Scripts select columns by position.

use model::rules::Progress;
use model::{Kind, object};
use proto::v1::{Condition, Deployment, DeploymentSpec, DeploymentStatus, Node, ObjectMeta};

/// Returns a kind's column headings, with the `-o wide` columns in brackets.
fn heading(kind: Kind) -> String {
    let row = object::table_row(&object::with_key(kind, "", ""), 0);
    let columns = row.iter().map(|cell| match cell.wide_cell {
        true => format!("[{}]", cell.column),
        false => cell.column.to_owned(),
    });
    columns.collect::<Vec<_>>().join(", ")
}

#[test]
fn column_order_is_stable() {
    let binding = "NAME, ROLE, AGE, [USERS], [GROUPS], [SERVICEACCOUNTS]";
    for (kind, columns) in [
        (
            Kind::Pod,
            "NAME, READY, STATUS, RESTARTS, AGE, [IP], [NODE], REASON",
        ),
        (
            Kind::Deployment,
            "NAME, READY, UP-TO-DATE, AVAILABLE, AGE, [CONTAINERS], [IMAGES], [SELECTOR]",
        ),
        (
            Kind::ReplicaSet,
            "NAME, DESIRED, CURRENT, READY, AGE, [CONTAINERS], [IMAGES], [SELECTOR]",
        ),
        (
            Kind::ReplicationController,
            "NAME, DESIRED, CURRENT, READY, AGE, [CONTAINERS], [IMAGES], [SELECTOR]",
        ),
        (
            Kind::DaemonSet,
            "NAME, DESIRED, CURRENT, READY, UP-TO-DATE, AVAILABLE, NODE SELECTOR, AGE, [CONTAINERS], [IMAGES], [SELECTOR]",
        ),
        (
            Kind::Node,
            "NAME, STATUS, AGE, VERSION, [INTERNAL-IP], [POD-CIDR], [POD-TRAFFIC], [OS-IMAGE], [KERNEL-VERSION], [CGROUPS], [SELINUX]",
        ),
        (
            Kind::HorizontalPodAutoscaler,
            "NAME, REFERENCE, TARGETS, MINPODS, MAXPODS, REPLICAS, AGE",
        ),
        (Kind::ResourceQuota, "NAME, REQUEST, LIMIT, AGE"),
        (Kind::LimitRange, "NAME, AGE"),
        (Kind::EndpointSlice, "NAME, ADDRESSTYPE, PORTS, ENDPOINTS, AGE"),
        (Kind::Endpoints, "NAME, ENDPOINTS, AGE"),
        (Kind::Namespace, "NAME, STATUS, AGE"),
        (Kind::ConfigMap, "NAME, DATA, AGE"),
        (Kind::Secret, "NAME, TYPE, DATA, AGE"),
        (Kind::ServiceAccount, "NAME, AGE"),
        (Kind::Role, "NAME, CREATED AT"),
        (Kind::ClusterRole, "NAME, CREATED AT"),
        (Kind::RoleBinding, binding),
        (Kind::ClusterRoleBinding, binding),
        (
            Kind::PriorityClass,
            "NAME, VALUE, GLOBAL-DEFAULT, AGE, PREEMPTIONPOLICY",
        ),
        (
            Kind::Job,
            "NAME, STATUS, COMPLETIONS, DURATION, AGE, [CONTAINERS], [IMAGES]",
        ),
        (
            Kind::CronJob,
            "NAME, SCHEDULE, TIMEZONE, SUSPEND, ACTIVE, LAST SCHEDULE, AGE, [CONTAINERS], [IMAGES]",
        ),
        (Kind::StatefulSet, "NAME, READY, AGE, [CONTAINERS], [IMAGES]"),
        (
            Kind::PodDisruptionBudget,
            "NAME, MIN AVAILABLE, MAX UNAVAILABLE, ALLOWED DISRUPTIONS, AGE",
        ),
        (Kind::ControllerRevision, "NAME, CONTROLLER, REVISION, AGE"),
        (
            Kind::PersistentVolumeClaim,
            "NAME, STATUS, VOLUME, CAPACITY, ACCESS MODES, STORAGECLASS, VOLUMEATTRIBUTESCLASS, AGE",
        ),
        (
            Kind::PersistentVolume,
            "NAME, CAPACITY, ACCESS MODES, RECLAIM POLICY, STATUS, CLAIM, STORAGECLASS, VOLUMEATTRIBUTESCLASS, REASON, AGE, \
             [NODE]",
        ),
        (
            Kind::StorageClass,
            "NAME, PROVISIONER, RECLAIMPOLICY, VOLUMEBINDINGMODE, ALLOWVOLUMEEXPANSION, AGE",
        ),
        (Kind::NetworkPolicy, "NAME, POD-SELECTOR, AGE"),
        (Kind::Lease, "NAME, HOLDER, AGE, [RENEWED]"),
        (Kind::IngressClass, "NAME, CONTROLLER, PARAMETERS, AGE"),
        (Kind::Ingress, "NAME, CLASS, HOSTS, ADDRESS, PORTS, AGE"),
        (Kind::Event, "LAST SEEN, TYPE, REASON, OBJECT, MESSAGE"),
        (
            Kind::Service,
            "NAME, TYPE, CLUSTER-IP, EXTERNAL-IP, PORT(S), AGE, [SELECTOR]",
        ),
    ] {
        assert_eq!(heading(kind), columns, "{kind}");
    }
}

#[test]
fn rollout_completes_when_all_replicas_are_updated_and_available() {
    let progress = |replicas, updated, available| {
        let deployment = Deployment {
            metadata: Some(ObjectMeta {
                name: "web".to_owned(),
                ..ObjectMeta::default()
            }),
            spec: Some(DeploymentSpec {
                replicas: Some(2),
                ..DeploymentSpec::default()
            }),
            status: Some(DeploymentStatus {
                replicas,
                updated_replicas: updated,
                available_replicas: available,
                ..DeploymentStatus::default()
            }),
            ..Deployment::default()
        };
        object::progress(&object::from(deployment), 0)
    };
    let waits = |text: &str| Progress::Waiting(format!("deployment/web: {text}"));
    assert_eq!(progress(3, 1, 1), waits("1 of 2 new replicas have been updated"));
    assert_eq!(progress(3, 2, 1), waits("1 old replicas are pending termination"));
    assert_eq!(progress(2, 2, 1), waits("1 of 2 updated replicas are available"));
    assert_eq!(progress(2, 2, 2), Progress::Reached);
}

#[test]
fn node_progress_is_reached_when_ready() {
    let mut node = object::from(Node::default());
    assert_eq!(object::progress(&node, 0), Progress::Waiting(String::new()));
    let conditions = object::conditions_mut(&mut node).expect("nodes have conditions");
    conditions.push(Condition {
        r#type: "Ready".to_owned(),
        status: "True".to_owned(),
        ..Condition::default()
    });
    assert_eq!(object::progress(&node, 0), Progress::Reached);
}
