//! Simulated clients that manage Deployments, cordon nodes and delete pods.

use host::new_uuid;
use model::annotations::at_most_once;
use model::object;
use proto::state::v1::DeleteOp;
use proto::v1::{
    Container, Deployment, DeploymentSpec, DeploymentStrategy, LabelSelector, Object, ObjectMeta, PodSpec,
    PodTemplateSpec, Quantity, ResourceRequirements, TemplateContent,
};
use rpc::v1::{ApplyItem, ApplyRequest, DeleteRequest, ListRequest, ScaleRequest, SetSchedulableRequest};
use tokio::time::Instant;

use super::check::newest_version;
use super::client::{Client, key, meta};
use super::fence::GRACE_S;
use super::history::{CallOutcome, version};

/// The Deployments and their maximum replicas. Each pod requests half a CPU.
const DEPLOYMENTS: [&str; 3] = ["web", "db", "queue"];
const REPLICAS_MAX: u64 = 6;
/// The Deployment with an at-most-once pod.
pub(super) const AT_MOST_ONCE_DEPLOYMENT: &str = "only";

impl Client {
    /// Runs Deployments: applies and scales them, and changes their templates.
    pub(super) async fn manage_deployments(mut self, until: Instant) {
        let names: Vec<&str> = DEPLOYMENTS.into_iter().chain([AT_MOST_ONCE_DEPLOYMENT]).collect();
        for &name in &names {
            let replicas = if name == AT_MOST_ONCE_DEPLOYMENT { 1 } else { 2 };
            while !self.deploy(name, replicas).await {
                self.sleep_random(50, 500).await;
            }
        }
        while Instant::now() < until {
            self.sleep_random(100, 1500).await;
            let name = names[self.random.below(names.len() as u64) as usize];
            let replicas = match name {
                // Usually one replica, because only a running pod can be duplicated.
                AT_MOST_ONCE_DEPLOYMENT => i32::from(self.random.below(4) > 0),
                _ => self.random.below(REPLICAS_MAX + 1) as i32,
            };
            match self.random.below(2) {
                0 => {
                    self.deploy(name, replicas).await;
                }
                _ => self.scale(name, replicas).await,
            }
        }
    }

    /// Cordons and uncordons random nodes, and deletes random pods.
    pub(super) async fn cordon_nodes_and_delete_pods(mut self, nodes: Vec<String>, until: Instant) {
        while Instant::now() < until {
            self.sleep_random(20, 600).await;
            match self.random.below(3) {
                0 => self.delete_any_pod("").await,
                _ => {
                    let node = nodes[self.random.below(nodes.len() as u64) as usize].clone();
                    let close = self.random.below(2) == 0;
                    self.cordon(node, close, 1).await;
                }
            }
        }
        for node in nodes {
            self.cordon(node, false, u64::MAX).await;
        }
    }

    /// Lists the pods with these labels from a random member's local state. Empty if the member does not respond.
    pub(super) async fn pods(&mut self, labels: &str) -> Vec<Object> {
        let request = ListRequest {
            kind: "Pod".to_owned(),
            label_selector: labels.to_owned(),
            stale: true,
            ..ListRequest::default()
        };
        let member = self.any_member();
        let mut api = self.api(member);
        let listed = self.with_timeout(api.list(request)).await;
        listed.map_or_else(|_| Vec::new(), |pods| pods.items)
    }

    /// Deletes the at-most-once pod once, after a random delay.
    pub(super) async fn delete_at_most_once_pod(mut self) {
        self.sleep_random(0, 6000).await;
        self.delete_any_pod(&format!("app={AT_MOST_ONCE_DEPLOYMENT}"))
            .await;
    }

    pub(super) async fn delete_any_pod(&mut self, labels: &str) {
        let pods = self.pods(labels).await;
        if pods.is_empty() {
            return;
        }
        let pod = &pods[self.random.below(pods.len() as u64) as usize];
        let member = self.any_member();
        let mut api = self.api(member);
        let target = DeleteOp {
            key: Some(key("Pod", "default", &object::meta(pod).name)),
            grace_period_seconds: (self.random.below(3) == 0).then_some(0),
            ..DeleteOp::default()
        };
        let request = DeleteRequest {
            targets: vec![target],
            dry_run: false,
            request_id: new_uuid(),
            ..DeleteRequest::default()
        };
        // The outcome does not matter, because the checks use the applied changes.
        if let Err(status) = self.with_timeout(api.delete(request)).await {
            tracing::debug!(%status, "a pod was not deleted");
        }
    }

    pub(super) async fn deploy(&mut self, name: &str, replicas: i32) -> bool {
        let image = format!("image:{}", self.random.below(3));
        let item = ApplyItem {
            object: Some(deployment(name, replicas, &image)),
            ..Default::default()
        };
        let request = ApplyRequest {
            items: vec![item],
            request_id: new_uuid(),
            ..Default::default()
        };
        let member = self.any_member();
        let mut api = self.api(member);
        let began = self.world.history.tick();
        match self.with_timeout(api.apply(request)).await {
            Ok(answer) => {
                let objects = answer.results.iter().filter_map(|result| result.object.as_ref());
                let revision = newest_version(objects);
                self.record_outcome(began, CallOutcome::Changed { revision });
                true
            }
            Err(_) => false,
        }
    }

    async fn scale(&mut self, name: &str, replicas: i32) {
        let request = ScaleRequest {
            key: Some(key("Deployment", "default", name)),
            replicas,
            ..ScaleRequest::default()
        };
        let member = self.any_member();
        let mut api = self.api(member);
        let began = self.world.history.tick();
        if let Ok(scaled) = self.with_timeout(api.scale(request)).await {
            let revision = version(&scaled);
            self.record_outcome(began, CallOutcome::Changed { revision });
        }
    }

    async fn cordon(&mut self, node: String, unschedulable: bool, tries: u64) {
        let request = SetSchedulableRequest {
            nodes: vec![node],
            unschedulable,
        };
        for _ in 0..tries {
            let member = self.any_member();
            let mut api = self.api(member);
            if self
                .with_timeout(api.set_schedulable(request.clone()))
                .await
                .is_ok()
            {
                return;
            }
            self.sleep_random(50, 500).await;
        }
    }
}

fn deployment(name: &str, replicas: i32, image: &str) -> Object {
    let labels = || [("app".to_owned(), name.to_owned())].into();
    let half = Quantity {
        text: "500m".to_owned(),
    };
    let container = Container {
        name: "main".to_owned(),
        image: image.to_owned(),
        resources: Some(ResourceRequirements {
            requests: [("cpu".to_owned(), half)].into(),
            ..ResourceRequirements::default()
        }),
        ..Container::default()
    };
    let only = name == AT_MOST_ONCE_DEPLOYMENT;
    let asks = only.then(|| {
        (
            at_most_once::ANNOTATION.to_owned(),
            at_most_once::ENABLED.to_owned(),
        )
    });
    let template = PodTemplateSpec::from(TemplateContent {
        metadata: Some(ObjectMeta {
            labels: labels(),
            annotations: asks.into_iter().collect(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers: vec![container],
            termination_grace_period_seconds: only.then_some(GRACE_S),
            ..PodSpec::default()
        }),
    });
    object::from(Deployment {
        metadata: meta(name),
        spec: Some(DeploymentSpec {
            replicas: Some(replicas),
            selector: Some(LabelSelector {
                match_labels: labels(),
                ..LabelSelector::default()
            }),
            template: Some(template),
            strategy: only.then(|| DeploymentStrategy {
                r#type: "Recreate".to_owned(),
                ..DeploymentStrategy::default()
            }),
            ..DeploymentSpec::default()
        }),
        ..Deployment::default()
    })
}
