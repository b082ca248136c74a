//! Rules for non-administrators that protect other namespaces.
//!
//! Pod Security confines pods. These rules close the other ways to affect other namespaces: `externalIPs` intercept traffic for any
//! address (CVE-2020-8554), a `system-` priority class preempts any pod, and an Ingress rule can take paths of any host.
//! The hosts and addresses that have an owner in the cluster are always protected. The other rules need the level `baseline` or `restricted`.
//! The check for backup hooks also runs here, because every write passes through [`check`].

use std::cell::LazyCell;
use std::collections::BTreeSet;

use admission::refusal::{Reason, refusal, rejection_status};
use admission::{derive_uid, pod_template};
use model::kinds::service::INGRESS_CLASS;
use model::pod_security::Level;
use model::validate::FieldError;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Operation, Transaction};
use proto::v1::object::Object as Any;
use proto::v1::{EndpointSlice, Endpoints, Object, PodSpec, Service};
use rpc::v1::ApplyItem;
use state::key::ObjectKey;
use state::kinds::gateways::Id;
use state::kinds::services::is_cluster_address;
use state::rbac::{self, Access, RbacUser};
use state::{HostOwners, State};
use tonic::Status;

/// The prefix of the priority classes that are reserved for the cluster's own pods.
const SYSTEM_CLASSES: &str = "system-";

/// Checks the objects that a transaction writes. `items` and `request` only serve to attribute a refusal to its item.
pub fn check(
    state: &State,
    who: &RbacUser,
    transaction: &Transaction,
    items: &[ApplyItem],
    request: &str,
) -> Result<(), Status> {
    let is_administrator =
        LazyCell::new(|| who.is_admin() || rbac::authorize(state, who, &Access::everything()).is_some());
    let hosts = HostOwners::new(state);
    let endpoints = LazyCell::new(|| stored_endpoints(state));
    let mut refusals = Vec::new();
    for new in written_objects(&transaction.operations) {
        if let Some(message) = volume_operations::hook_denial(state, who, new) {
            let item = item_index(new, items, request);
            refusals.push(refusal(item, "metadata.annotations", Reason::Forbidden, message));
        }
        let namespace = &object::meta(new).namespace;
        let level = state.pod_security(namespace).enforce.level;
        let is_confined = level != Level::Privileged;
        let routes_traffic =
            matches!(object::kind(new), Kind::Service | Kind::Ingress) || Id::from_object(new).is_some();
        if namespace.is_empty() || !(is_confined || routes_traffic) || *is_administrator {
            continue;
        }
        let old = state.get(&object::key(new));
        let old = old.as_ref();
        let error = match &new.object {
            Some(Any::Service(service)) if !is_confined => {
                check_external_ips(old.and_then(object::of), service, |text| {
                    has_other_owner(state, &endpoints, service, namespace, text)
                })
            }
            Some(Any::Service(service)) => check_external_ips(old.and_then(object::of), service, |_| true)
                .or_else(|| check_ingress_class(service)),
            Some(Any::Ingress(_) | Any::CustomObject(_)) => check_hosts(state, &hosts, who, level, old, new),
            // The priority class of a pod is immutable, so only a new pod is checked.
            Some(Any::Pod(pod)) => pod
                .spec
                .as_ref()
                .filter(|_| old.is_none())
                .and_then(|spec| check_priority_class("spec", spec)),
            // A StatefulSet may create pods from a revision, whose data is immutable.
            Some(Any::ControllerRevision(revision)) => revision
                .data
                .as_ref()
                .filter(|_| old.is_none())
                .and_then(|data| data.template.as_ref()?.spec.as_ref())
                .and_then(|spec| check_priority_class("data.template.spec", spec)),
            _ => check_template_priority(old, new),
        };
        if let Some(FieldError { path, message, .. }) = error {
            let message = match is_confined {
                true => format!(
                    "{message} (namespace {namespace} enforces Pod Security level {})",
                    level.as_str()
                ),
                false => message,
            };
            refusals.push(refusal(
                item_index(new, items, request),
                &path,
                Reason::Forbidden,
                message,
            ));
        }
    }
    match refusals.is_empty() {
        true => Ok(()),
        false => Err(rejection_status(refusals)),
    }
}

pub(crate) fn written_objects(operations: &[Operation]) -> impl Iterator<Item = &Object> {
    operations
        .iter()
        .filter_map(|operation| match operation.operation.as_ref()? {
            Op::Put(put) => put.object.as_ref(),
            Op::Apply(apply) => apply.object.as_ref(),
            Op::Undo(undo) => undo.object.as_ref(),
            _ => None,
        })
}

fn item_index(written: &Object, items: &[ApplyItem], request: &str) -> usize {
    let meta = object::meta(written);
    let mut items = items.iter().enumerate();
    let found = items.position(|(index, item)| {
        let Some(given) = &item.object else { return false };
        let own = object::meta(given);
        let is_same = match own.name.is_empty() {
            true => derive_uid(request, index) == meta.uid,
            false => own.name == meta.name && (own.namespace.is_empty() || own.namespace == meta.namespace),
        };
        is_same && object::try_kind(given) == object::try_kind(written)
    });
    found.unwrap_or_default()
}

/// A writer who could annotate the owner's object, such as a deployment tool for several namespaces, needs no annotation. That excludes the
/// Ingresses and Gateways of a confined namespace, because an operator may write them on a tenant's request.
fn check_hosts(
    state: &State,
    hosts: &HostOwners<'_>,
    who: &RbacUser,
    level: Level,
    old: Option<&Object>,
    new: &Object,
) -> Option<FieldError> {
    let is_route = Id::from_object(new).is_some_and(|id| id.resource.is_route());
    let may_consent = |owner: &ObjectKey| {
        let access = |verb| Access::for_object(verb, owner.kind, owner.namespace(), owner.name());
        (level == Level::Privileged || is_route)
            && ["patch", "update"]
                .into_iter()
                .any(|verb| rbac::authorize(state, who, &access(verb)).is_some())
    };
    hosts
        .conflict_unless(old, new, &may_consent)
        .or_else(|| state.gateway_listener_conflict(old, new, &may_consent))
}

/// Whether an address belongs to the cluster, to a pool of other namespaces, or to a manually managed endpoint of another namespace.
fn has_other_owner<'a>(
    state: &State,
    endpoints: &BTreeSet<(&'a str, &'a str)>,
    service: &Service,
    namespace: &str,
    text: &'a str,
) -> bool {
    let is_internal = state
        .settings()
        .zip(text.parse().ok())
        .is_some_and(|(settings, address)| is_cluster_address(settings, address));
    let mut users = endpoints
        .range((text, "")..)
        .take_while(|(address, _)| *address == text);
    is_internal
        || text
            .parse()
            .is_ok_and(|address| state.is_reserved_address(address, service))
        || users.any(|(_, user)| *user != namespace)
}

/// Returns the address and namespace of each manually managed endpoint. A request collects them once, however many addresses it adds.
fn stored_endpoints(state: &State) -> BTreeSet<(&str, &str)> {
    let mut all = BTreeSet::new();
    for (key, record) in state.entries(Kind::EndpointSlice, None, None) {
        let endpoints = record
            .typed::<EndpointSlice>()
            .into_iter()
            .flat_map(|it| &it.endpoints);
        let addresses = endpoints.flat_map(|it| &it.addresses);
        all.extend(addresses.map(|it| (it.as_str(), key.namespace())));
    }
    for (key, record) in state.entries(Kind::Endpoints, None, None) {
        let subsets = record.typed::<Endpoints>().into_iter().flat_map(|it| &it.subsets);
        let addresses = subsets.flat_map(|it| it.addresses.iter().chain(&it.not_ready_addresses));
        all.extend(addresses.map(|it| (it.ip.as_str(), key.namespace())));
    }
    all
}

/// Like Kubernetes' DenyServiceExternalIPs: addresses that an administrator assigned may stay.
fn check_external_ips(
    old: Option<&Service>,
    new: &Service,
    is_protected: impl Fn(&str) -> bool,
) -> Option<FieldError> {
    let assigned = old
        .and_then(|old| old.spec.as_ref())
        .map_or(&[][..], |spec| &spec.external_i_ps);
    let mut addresses = new.spec.as_ref()?.external_i_ps.iter();
    let added = addresses.find(|address| !assigned.contains(address) && is_protected(address))?;
    Some(FieldError {
        cause: model::validate::Cause::Forbidden,
        path: "spec.externalIPs".to_owned(),
        message: format!("only an administrator may add the external IP {added}"),
    })
}

/// A Service of this class publishes the Ingresses of all namespaces at its address.
fn check_ingress_class(service: &Service) -> Option<FieldError> {
    (service.spec.as_ref()?.load_balancer_class == INGRESS_CLASS).then(|| FieldError {
        cause: model::validate::Cause::Forbidden,
        path: "spec.loadBalancerClass".to_owned(),
        message: format!("only an administrator may write a Service of the class {INGRESS_CLASS}"),
    })
}

/// Checks the priority class in a workload's pod template. The leader creates the pods, so the rule must apply to the user who writes the
/// template. Any change of the pod spec counts: a new image or larger requests would run with the priority that an administrator granted to
/// something else.
fn check_template_priority(old: Option<&Object>, new: &Object) -> Option<FieldError> {
    let wanted = pod_template(new)?;
    let path = format!("{}.spec", object::kind(new).template_path());
    let error = check_priority_class(&path, wanted.spec.as_ref()?)?;
    let is_unchanged = old
        .and_then(pod_template)
        .is_some_and(|old| old.spec == wanted.spec);
    (!is_unchanged).then_some(error)
}

fn check_priority_class(path: &str, spec: &PodSpec) -> Option<FieldError> {
    let class = &spec.priority_class_name;
    class.starts_with(SYSTEM_CLASSES).then(|| FieldError {
        cause: model::validate::Cause::Forbidden,
        path: format!("{path}.priorityClassName"),
        message: format!("only an administrator may use the priority class {class}"),
    })
}
