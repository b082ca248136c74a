//! The resources that are served but not stored: the Leases of nodes, `componentstatuses` and `bindings`.

use futures_util::StreamExt;
use host::new_uuid;
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use rpc::v1::{ListRequest, WatchRequest};
use testkit_state::{delete, join, node, parse, put, transaction};

use super::rest::{TestUser, endpoint_with_roles, send_request};
use super::service::{TestMember, admin_request};
use crate::Author;

async fn execute(one: &TestMember, body: Body) {
    let by = Author {
        actor: String::new(),
        verb: String::new(),
    };
    one.service.propose(&by, new_uuid(), body).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_merge_the_leases_of_nodes_with_stored_leases() {
    let one = TestMember::at_newest_level().await;
    for name in ["n1", "n2", "n3"] {
        execute(&one, join(node(name, name))).await;
    }
    for (namespace, name) in [("first", "z"), ("kube-node-lease", "n2"), ("last", "a")] {
        let lease = format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{namespace: {namespace}, name: {name}}}}}"
        );
        if one.service.node.local_state().namespace(namespace).is_none() {
            let manifest = format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}");
            execute(&one, transaction([put(parse(&manifest))])).await;
        }
        execute(&one, transaction([put(parse(&lease))])).await;
    }
    let mut request = ListRequest {
        kind: "Lease".to_owned(),
        limit: 1,
        ..ListRequest::default()
    };
    for expected in [("z", 0), ("n1", 1), ("n2", 0), ("n3", 1), ("a", 0)] {
        let page = one.service.do_list(request.clone(), None).await.unwrap();
        let meta = object::meta(&page.items[0]);
        assert_eq!((meta.name.as_str(), meta.owner_references.len()), expected);
        request.r#continue = page.r#continue;
    }
    assert_eq!(request.r#continue, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_of_leases_reports_added_and_deleted_nodes() {
    let one = TestMember::at_newest_level().await;
    execute(&one, join(node("n1", "n1"))).await;
    let request = WatchRequest {
        kind: "Lease".to_owned(),
        ..WatchRequest::default()
    };
    let mut events = one.service.handle_watch(admin_request(request)).await.unwrap();
    execute(&one, join(node("n2", "n2"))).await;
    execute(&one, transaction([delete(Kind::Node, "n1")])).await;
    let mut seen = Vec::new();
    let read = async {
        while seen.len() < 3 {
            let event = events.next().await.unwrap().unwrap();
            if let Some(lease) = event.object.filter(|_| event.r#type != "MODIFIED") {
                seen.push(format!("{} {}", event.r#type, object::meta(&lease).name));
            }
        }
    };
    tokio::time::timeout(testkit::TIMEOUT, read).await.unwrap();
    assert_eq!(seen, ["ADDED n1", "ADDED n2", "DELETED n1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn component_statuses_and_bindings_are_served_to_authorized_users() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let binding = r#"{"metadata":{"name":"absent"},"target":{"name":"n1"}}"#;
    for (method, path, body, code, part) in [
        ("GET", "componentstatuses", "", 200, "controller-manager"),
        ("GET", "componentstatuses?labelSelector=a", "", 200, "[]"),
        ("GET", "componentstatuses?watch=1", "", 405, ""),
        ("GET", "componentstatuses/scheduler", "", 200, "True"),
        ("GET", "componentstatuses/other", "", 404, "other"),
        ("POST", "namespaces/default/bindings", binding, 404, "absent"),
    ] {
        let path = format!("/api/v1/{path}");
        let send = |user: TestUser| send_request(&endpoint, user.identity(), method, &path, body);
        assert_eq!(send(TestUser::Edit).await.0, 403, "{path}");
        let (status, response) = send(TestUser::ClusterAdmin).await;
        assert!(
            status == code && response.to_string().contains(part),
            "{path}: {response}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_of_a_node_cannot_be_created_or_deleted() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    execute(&one, join(node("n1", "n1"))).await;
    let admin = || TestUser::ClusterAdmin.identity();
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let (_, lease) = send_request(&endpoint, admin(), "GET", &format!("{path}/n1"), "").await;
    assert_eq!(lease["spec"]["holderIdentity"], "n1", "{lease}");
    let (_, refused) = send_request(&endpoint, admin(), "POST", path, r#"{"metadata":{"name":"n1"}}"#).await;
    assert_eq!(refused["reason"], "AlreadyExists", "{refused}");
    for (name, code) in [("n1", 405), ("n2", 404)] {
        let (status, body) = send_request(&endpoint, admin(), "DELETE", &format!("{path}/{name}"), "").await;
        assert_eq!(status, code, "{body}");
    }
}
