//! Warnings for objects that stay pending until another controller acts on them, or that the garbage collector deletes at once.

use model::kinds::service::has_system_class;
use model::kinds::storage_class;
use model::pod_spec::scheduler::external_scheduler;
use model::{Kind, object};
use proto::v1::Object;
use proto::v1::object::Object as Any;

use super::{FieldWarning, template_spec};
use crate::store::State;

pub(super) fn warnings(state: &State, applied: &Object) -> impl Iterator<Item = FieldWarning> {
    pending_warning(state, applied)
        .into_iter()
        .chain(missing_owners(state, applied))
        .chain(discarded_endpoints(state, applied))
}

fn discarded_endpoints(state: &State, applied: &Object) -> Option<FieldWarning> {
    state.generates_endpoints(applied).then(|| {
        let message = "this object is not stored, because the Service of this name selects pods: remove its selector, or write an EndpointSlice";
        ("subsets".to_owned(), message.to_owned())
    })
}

fn pending_warning(state: &State, applied: &Object) -> Option<FieldWarning> {
    let kind = object::try_kind(applied)?;
    match applied.object.as_ref()? {
        Any::StorageClass(class)
            if storage_class::is_external(class) && state.csi_driver(&class.provisioner).is_none() =>
        {
            let provisioner = &class.provisioner;
            let message = format!(
                "{provisioner} is not built in: claims of this class are pending until it creates their volumes"
            );
            Some(("provisioner".to_owned(), message))
        }
        Any::Service(service) => {
            let spec = service.spec.as_ref().filter(|spec| !has_system_class(spec))?;
            let class = &spec.load_balancer_class;
            let addresses = service
                .status
                .as_ref()
                .and_then(|status| status.load_balancer.as_ref());
            let is_pending =
                !class.is_empty() && addresses.is_none_or(|addresses| addresses.ingress.is_empty());
            is_pending.then(|| {
                let message = format!(
                    "the built-in load balancer ignores this Service: it has no external address until the controller for {class} assigns one"
                );
                ("spec.loadBalancerClass".to_owned(), message)
            })
        }
        Any::Pod(pod) => Some(scheduler_warning("spec", external_scheduler(pod.spec.as_ref()?)?)),
        _ if kind.creates_pods() => {
            let spec = template_spec(applied)?;
            let (path, scheduler) = (
                format!("{}.spec", kind.template_path()),
                external_scheduler(&spec)?,
            );
            Some(match kind {
                Kind::DaemonSet => (
                    format!("{path}.schedulerName"),
                    format!(
                        "{scheduler} is not used: the built-in scheduler binds each pod of a DaemonSet to its node"
                    ),
                ),
                _ => scheduler_warning(&path, scheduler),
            })
        }
        _ => None,
    }
}

fn scheduler_warning(path: &str, scheduler: &str) -> FieldWarning {
    let message =
        format!("{scheduler} is not the built-in scheduler: pods are pending until it binds them to nodes");
    (format!("{path}.schedulerName"), message)
}

fn missing_owners(state: &State, applied: &Object) -> Option<FieldWarning> {
    state.settings()?; // without a cluster, the existing owners are unknown
    let owners = &object::meta(applied).owner_references;
    let is_orphaned = !owners.is_empty() && owners.iter().all(|owner| !state.has_uid(&owner.uid));
    is_orphaned.then(|| {
        let message = match owners.iter().all(|owner| state.is_owner_deleted(owner)) {
true => "no owner with these uids exists, so the garbage collector deletes this object",
false => "no CRD defines the kind of an owner: if one is installed, the garbage collector deletes this object",
};
        ("metadata.ownerReferences".to_owned(), message.to_owned())
    })
}
