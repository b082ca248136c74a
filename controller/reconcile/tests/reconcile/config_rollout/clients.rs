//! The view of GitOps tools, Helm and kubectl on a workload with configuration rollouts.

use model::apply::equality::templates_equal;
use model::config_rollout::OUTDATED;
use proto::Feature;
use proto::v1::ReplicaSet;

use super::*;

impl Fixture {
    /// Asserts that the template is as written, and that clients find only the running ReplicaSet by that template.
    #[track_caller]
    fn assert_no_drift(&self) {
        let (written, stored) = (workload(self.kind, "web:1"), self.workload());
        let [written, stored] = [&written, &stored].map(|it| Workload::from_object(it).unwrap().template);
        assert_eq!(stored, written);
        for set in self.cluster.state.list(Kind::ReplicaSet, None, None) {
            let spec = object::into::<ReplicaSet>(set).unwrap().spec.unwrap();
            assert_eq!(
                templates_equal(&spec.template.unwrap(), written),
                spec.replicas == Some(2)
            );
        }
    }

    pub(super) fn outdated_reason(&self) -> Option<String> {
        let workload = self.workload();
        let condition = object::conditions(&workload)
            .iter()
            .find(|it| it.r#type == OUTDATED);
        condition.map(|it| it.reason.clone())
    }

    fn at_level(kind: &'static str, level: u32, workload: Object) -> Fixture {
        let mut state = cluster();
        raise_level(&mut state, level);
        let cluster = Cluster::from_state(state, &["n1", "n2"]);
        let mut fixture = Fixture { cluster, kind };
        fixture.change(vec![put(config_map("app", "1")), put(workload)]);
        fixture
    }
}

#[test]
fn template_stays_as_written_and_a_condition_reports_outdated_values() {
    for kind in KINDS {
        let mut plain = workload(kind, "web:1");
        object::meta_mut(&mut plain).annotations.clear();
        let mut fixture = Fixture::at_level(kind, SCHEMA_LEVEL, plain);
        let old = fixture.pod_uids();
        fixture.cluster.put(workload(kind, "web:1"));
        while fixture.pod_uids() == old {
            assert_ne!(fixture.progress(), Progress::Reached, "{kind}");
            assert!(fixture.cluster.step());
        }
        fixture.cluster.converge(|_| {});
        fixture.assert_no_drift();
        fixture.pin();
        fixture.assert_no_drift();
        assert_eq!(fixture.outdated_reason().as_deref(), Some("ConfigPinned"));
        fixture.set_value("3");
        fixture.assert_no_drift();
        assert_eq!(fixture.outdated_reason(), None);
        fixture.change(vec![put(quota(1))]);
        fixture.set_value("4");
        assert_eq!(fixture.outdated_reason().as_deref(), Some("FailedConfigCopy"));
    }
}

#[test]
fn upgrade_cleans_the_template_and_keeps_pods_and_pins() {
    for kind in KINDS {
        let mut fixture = Fixture::at_level(
            kind,
            Feature::RolloutsInStatus.level() - 1,
            workload(kind, "web:1"),
        );
        fixture.pin();
        assert_eq!(
            *Workload::from_object(&fixture.workload()).unwrap().template,
            fixture.template()
        );
        let before = (fixture.pod_uids(), fixture.revision_count());
        raise_level(&mut fixture.cluster.state, SCHEMA_LEVEL);
        fixture.cluster.converge(|_| {});
        fixture.assert_no_drift();
        assert_eq!((fixture.pod_uids(), fixture.revision_count()), before);
        assert_eq!(fixture.outdated_reason().as_deref(), Some("ConfigPinned"));
        let pod = fixture.cluster.pods().remove(0).metadata.unwrap();
        fixture.change(vec![delete("Pod", &pod.name)]);
        fixture.assert_values("1");
    }
}

#[test]
fn pin_is_stalled_for_kstatus_and_rolled_out_for_kubectl_under_any_manager() {
    for kind in KINDS {
        let mut fixture = Fixture::new(kind);
        // Returns whether the workload is stalled, whether it has missed its deadline, and its updated pods.
        let view = |fixture: &Fixture, annotation: &str| {
            let mut workload = fixture.workload();
            object::meta_mut(&mut workload)
                .annotations
                .insert(annotation.to_owned(), "shop".to_owned());
            let status = &model::client_view::to_json(&workload)["status"];
            let conditions = || status["conditions"].as_array().into_iter().flatten();
            (
                conditions().any(|it| it["type"] == "Stalled" && it["status"] == "True"),
                conditions().any(|it| it["reason"] == "ProgressDeadlineExceeded"),
                status["updatedReplicas"]
                    .as_i64()
                    .or(status["updatedNumberScheduled"].as_i64())
                    .unwrap_or(0),
            )
        };
        let tracked = "argocd.argoproj.io/tracking-id";
        fixture.pin();
        assert_eq!(view(&fixture, "team"), (true, false, 2), "{kind}");
        assert_eq!(view(&fixture, tracked), (true, false, 2), "{kind}");
        fixture.set_value("3");
        assert_eq!(view(&fixture, tracked), (false, false, 2), "{kind}");
    }
}
