//! IngressClass: selects the controller that serves an Ingress (Kubernetes, pkg/apis/networking/validation).

use proto::v1::{IngressClass, IngressClassSpec, ObjectMeta};

use crate::name;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;

/// The annotation that marks the default class, which applies to Ingresses that name no class.
pub const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// The name of the built-in ingress controller.
pub const CONTROLLER: &str = "bulkhead.io/ingress";
/// The name of the built-in class.
const OF_THE_CLUSTER: &str = "bulkhead";
/// Class names that manifests use because common controllers create them. Unless such a class exists in the cluster, the built-in
/// controller serves its Ingresses, and either supports or explicitly rejects each of their annotations.
pub const OF_OTHERS: [&str; 2] = ["nginx", "traefik"];
/// Maximum length of a controller name, as in Kubernetes.
const CONTROLLER_BYTES_MAX: usize = 250;

impl Rules for IngressClass {
    const ABOUT: About = About {
        api_version: "networking.k8s.io/v1",
        plural: "ingressclasses",
        short: &[],
        categories: &[],
        scope: Scope::Cluster,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::ClusterAdmin,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        let controller = controller(self);
        if controller.len() > CONTROLLER_BYTES_MAX {
            let message = format!(
                "must be at most {CONTROLLER_BYTES_MAX} characters, is {}",
                controller.len()
            );
            errors.add("spec.controller", message);
        } else if !controller.is_empty() && !controller.contains('/') {
            let message = format!(
                "must have a domain prefix, as in example.com/ingress; the built-in controller is {CONTROLLER}"
            );
            errors.add("spec.controller", message);
        }
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        if controller(self) != controller(before) {
            let message = format!(
                "cannot change from {}: delete the class and create it again",
                controller(before)
            );
            errors.add("spec.controller", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name(self),
            cell("CONTROLLER", controller(self)),
            cell("PARAMETERS", "<none>"),
            rules::age(self, now),
        ]
    }
}

fn controller(class: &IngressClass) -> &str {
    class.spec.as_ref().map_or("", |spec| &spec.controller)
}

/// Whether the built-in ingress controller serves this class.
pub fn is_served(class: &IngressClass) -> bool {
    controller(class) == CONTROLLER
}

/// Whether this is a default class.
pub fn is_default(class: &IngressClass) -> bool {
    let meta = class.metadata.as_ref();
    meta.is_some_and(|meta| meta.annotations.get(DEFAULT).is_some_and(|said| said == "true"))
}

/// Returns the built-in class, which is the default.
pub fn of_the_cluster() -> IngressClass {
    IngressClass {
        metadata: Some(ObjectMeta {
            name: OF_THE_CLUSTER.to_owned(),
            annotations: [(DEFAULT.to_owned(), "true".to_owned())].into(),
            ..ObjectMeta::default()
        }),
        spec: Some(IngressClassSpec {
            controller: CONTROLLER.to_owned(),
        }),
        ..IngressClass::default()
    }
}
