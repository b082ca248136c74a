//! The claims and Jobs that the cluster creates from templates.

use serde_json::{Value, json};
use tests::rest::PatchType;
use tests::webhook::WebhookServer;

use super::{Check, MUTATING, Setup, VALIDATING, add, pod, workload};

pub(super) const CHECKS: &[Check] = &[
    ("set-claims", claims_of_a_stateful_set_are_reviewed),
    ("cron-jobs", jobs_of_a_cron_job_are_reviewed),
];

fn claim(size: &str) -> Value {
    json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": size } } })
}

/// Installs webhooks that record the user in the annotation `by`, and deny objects that contain `1Gi`.
fn install(setup: &Setup, resource: &str) -> [WebhookServer; 2] {
    let stamp = WebhookServer::on_loopback(|call| {
        call.patch(&add(
            "/metadata/annotations",
            json!({ "by": call.request()["userInfo"]["username"] }),
        ))
    });
    let limit =
        WebhookServer::on_loopback(
            |call| match call.request()["object"].to_string().contains("1Gi") {
                true => call.deny("too large"),
                false => call.allow(),
            },
        );
    for (collection, server) in [(MUTATING, &stamp), (VALIDATING, &limit)] {
        setup.install(
            collection,
            &[setup.webhook("template", server.url_config("/"), &[resource], json!({}))],
        );
    }
    [stamp, limit]
}

#[track_caller]
fn assert_written_by(object: &Value, account: &str) {
    assert_eq!(
        object["metadata"]["annotations"]["by"],
        format!("system:serviceaccount:kube-system:{account}")
    );
}

fn wait_for_denial(setup: &Setup, owner: &str) {
    let events = setup.core(&format!("events?fieldSelector=involvedObject.name={owner}"));
    setup
        .api
        .wait_until(&events, |it| it.to_string().contains("too large"));
}

fn claims_of_a_stateful_set_are_reviewed(setup: &Setup) {
    let (api, _servers) = (&setup.api, install(setup, "persistentvolumeclaims"));
    let templates = |size| json!([{ "metadata": { "name": "data" }, "spec": claim(size) }]);
    for (name, size) in [("small", "16Mi"), ("large", "1Gi")] {
        let mut set = workload(name, Some(1));
        set["spec"]["volumeClaimTemplates"] = templates(size);
        api.post(&setup.apps("statefulsets"), &set).ok();
    }
    setup.cluster.wait_for_output(
        &["-n", setup.namespace, "why", "statefulset/large"],
        &["too large"],
    );
    for denied in ["persistentvolumeclaims/data-large-0", "pods/large-0"] {
        assert_eq!(api.get(&setup.core(denied)).code, 404);
    }
    api.wait_until(&setup.core("pods/small-0"), tests::cluster::is_ready);
    let small = setup.core("persistentvolumeclaims/data-small-0");
    assert_written_by(&api.get(&small).ok(), "statefulset-controller");

    let expand = |size| {
        let patch = json!({ "spec": { "volumeClaimTemplates": templates(size) } });
        api.patch(&setup.apps("statefulsets/small"), PatchType::Merge, &patch)
            .ok()
    };
    let is_expanded_once = |it: &Value| it["spec"]["resources"]["requests"]["storage"] == "32Mi";
    expand("32Mi");
    api.wait_until(&small, is_expanded_once);
    expand("1Gi");
    wait_for_denial(setup, "small");
    assert!(is_expanded_once(&api.get(&small).ok()));
}

fn jobs_of_a_cron_job_are_reviewed(setup: &Setup) {
    let (api, _servers) = (&setup.api, install(setup, "jobs"));
    let batch = format!("/apis/batch/v1/namespaces/{}", setup.namespace);
    for (name, size) in [("small", "16Mi"), ("large", "1Gi")] {
        let mut spec = pod(name)["spec"].take();
        spec["restartPolicy"] = "Never".into();
        let job =
            json!({ "metadata": { "labels": { "size": size } }, "spec": { "template": { "spec": spec } } });
        let spec = json!({ "schedule": "@every 1s", "concurrencyPolicy": "Forbid", "jobTemplate": job });
        api.post(
            &format!("{batch}/cronjobs"),
            &json!({ "metadata": { "name": name }, "spec": spec }),
        )
        .ok();
    }
    wait_for_denial(setup, "large");
    let jobs = api.wait_until(&format!("{batch}/jobs"), |it| {
        it["items"][0]["status"]["active"] == 1
    });
    assert!(!jobs.to_string().contains("1Gi"), "{jobs}");
    assert_written_by(&jobs["items"][0], "cronjob-controller");
}
