//! A new cluster in memory, without nodes: the replicated state with its default objects, and the controller's admission rules.

use std::collections::BTreeSet;

use admission::AdmissionRequest;
use admission::warnings::response_with_warnings;
use model::read::Manifest;
use model::{InvalidValue, Kind, object};
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{ClusterSettings, Command, RaiseLevel};
use proto::v1::{Object, Service};
use reconcile::Reconciler;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResult, Refusal};
use state::kinds::services::validate_service_cidr;
use state::rbac::{ADMINS, RbacUser};
use state::{Outcome, State};

/// Objects per request. Admission reports at most 100 warnings for a request, and a request is repeated after each rejection.
const BATCH_OBJECTS: usize = 50;
/// Most turns of the reconciler for the default objects. It needs three.
const TURNS_MAX: usize = 32;
/// The time of every write. No verdict depends on it.
const NOW: Timestamp = Timestamp {
    seconds: 1_800_000_000,
    nanos: 0,
};

/// The path of a field, and a message about it.
pub(crate) type FieldMessage = (String, String);

/// The cluster could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The Service range is invalid.
    #[error("{0}")]
    ServiceCidr(InvalidValue),
    /// The state machine rejected a default object, which is a bug.
    #[error("failed to set up the cluster for the check: {0}")]
    Setup(String),
}

/// An object that admission has accepted.
#[derive(Clone, Debug)]
pub(crate) struct StoredObject {
    /// The object with its defaults.
    pub(crate) object: Object,
    /// The warnings of Pod Security.
    policy_warnings: Vec<FieldMessage>,
}

pub(crate) struct OfflineCluster {
    state: State,
    /// The number of requests so far. Uids derive from it.
    requests: u64,
}

impl OfflineCluster {
    /// Creates a cluster as `bulkhead-controller init` and its first leader do.
    pub(crate) fn new(service_cidr: &str) -> Result<Self, ClusterError> {
        let settings = ClusterSettings {
            cluster_id: "check".to_owned(),
            // No pod gets an address, so the range only has to stay clear of every plausible Service range (RFC 2544, C.2.2).
            pod_cidr: "198.18.0.0/16".to_owned(),
            service_cidr: service_cidr.to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            ..ClusterSettings::default()
        };
        validate_service_cidr(&settings).map_err(ClusterError::ServiceCidr)?;
        let mut state = State::new();
        let level = proto::SCHEMA_LEVEL;
        for body in [Body::Settings(settings), Body::RaiseLevel(RaiseLevel { level })] {
            let command = Command {
                time: Some(NOW),
                level: 1,
                kind: Some(body),
                ..Command::default()
            };
            execute(&mut state, &command)?;
        }
        let mut reconciler = Reconciler::from_state(&state);
        for _ in 0..TURNS_MAX {
            for batch in reconciler.next_batches(&state, NOW.seconds * 1_000) {
                let changes = execute(&mut state, &batch.command)?.changes;
                changes.iter().for_each(|change| reconciler.observe(change));
            }
        }
        Ok(Self { state, requests: 0 })
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Creates the namespaces that the manifests use but do not define, and returns their names.
    pub(crate) fn create_missing_namespaces(&mut self, manifests: &[&Manifest]) -> Vec<String> {
        let metas = manifests.iter().map(|manifest| object::meta(&manifest.object));
        let mut missing: BTreeSet<&str> = metas.map(|meta| meta.namespace.as_str()).collect();
        for Manifest { object, .. } in manifests {
            if object::kind(object) == Kind::Namespace {
                missing.remove(object::meta(object).name.as_str());
            }
        }
        missing.retain(|name| {
            let namespace = object::with_key(Kind::Namespace, "", name);
            let is_missing = !name.is_empty() && !self.state.contains(&object::key(&namespace));
            let item = ApplyItem {
                object: Some(namespace),
                ..ApplyItem::default()
            };
            // If the name is invalid, the objects in that namespace are refused for the same reason.
            is_missing && self.admit(vec![item]).is_ok()
        });
        missing.into_iter().map(str::to_owned).collect()
    }

    /// Applies the manifests, and returns the stored object or the refusals for each. Unlike a real apply, it continues after a refusal.
    pub(crate) fn apply(&mut self, manifests: &[&Manifest]) -> Vec<Result<StoredObject, Vec<FieldMessage>>> {
        let mut outcomes = vec![Err(Vec::new()); manifests.len()];
        let mut order: Vec<usize> = (0..manifests.len()).collect();
        order.sort_by_key(|index| rank(&manifests[*index].object));
        for batch in order.chunks(BATCH_OBJECTS) {
            let mut left = batch.to_vec();
            // Each failed attempt removes at least one object.
            while !left.is_empty() {
                match self.admit(left.iter().map(|index| to_item(manifests[*index])).collect()) {
                    Ok(stored) => {
                        for (index, stored) in left.drain(..).zip(stored) {
                            outcomes[index] = Ok(stored);
                        }
                    }
                    Err(refusals) => {
                        let mut refused = BTreeSet::new();
                        for refusal in refusals {
                            let index = left[(refusal.item as usize).min(left.len() - 1)];
                            if let Err(messages) = &mut outcomes[index] {
                                messages.push(with_fix(refusal));
                            }
                            refused.insert(index);
                        }
                        left.retain(|index| !refused.contains(index));
                    }
                }
            }
        }
        outcomes
    }

    /// Returns the warnings of an apply for one object, given all objects that were applied.
    pub(crate) fn warnings(&self, stored: &StoredObject) -> Vec<FieldMessage> {
        let result = ApplyResult {
            object: Some(stored.object.clone()),
            outcome: "created".to_owned(),
        };
        let administrator = RbacUser::authenticated("check", &[ADMINS.to_owned()]);
        let response = response_with_warnings(&self.state, &administrator, vec![result], 0);
        let warnings = response.warnings.into_iter().map(|it| (it.path, it.message));
        let blocker = self.state.pod_creation_blocker(&stored.object);
        let blocker = blocker.map(|cause| (String::new(), format!("its pods would not be created: {cause}")));
        warnings
            .chain(stored.policy_warnings.clone())
            .chain(blocker)
            .collect()
    }

    fn admit(&mut self, items: Vec<ApplyItem>) -> Result<Vec<StoredObject>, Vec<Refusal>> {
        self.requests += 1;
        let id = self.requests.to_string();
        let request = ApplyRequest {
            items,
            manager: "ctl".to_owned(),
            ..ApplyRequest::default()
        };
        let decision = admission::admit(&self.state, &AdmissionRequest::for_apply(&request, &id), NOW)?;
        if let Some(after) = decision.after {
            self.state = after;
        }
        let results = decision.results.into_iter().zip(request.items).zip(0..);
        let stored = results.map(|((result, given), item)| {
            let warnings = decision.findings.warnings.iter().filter(|it| it.item == item);
            StoredObject {
                object: result.object.or(given.object).unwrap_or_default(),
                policy_warnings: warnings.map(|it| (it.path.clone(), it.message.clone())).collect(),
            }
        });
        Ok(stored.collect())
    }
}

fn execute(state: &mut State, command: &Command) -> Result<Outcome, ClusterError> {
    let outcome = state.apply(command);
    match &outcome.reply.reply {
        Some(Reply::Refused(refused)) => Err(ClusterError::Setup(refused.message.clone())),
        Some(Reply::Applied(_)) | None => Ok(outcome),
    }
}

fn to_item(manifest: &Manifest) -> ApplyItem {
    let mut object = manifest.object.clone();
    object::meta_mut(&mut object).managed_fields.clear();
    ApplyItem {
        object: Some(object),
        empty: manifest.empty.clone(),
        ..ApplyItem::default()
    }
}

/// Orders the objects so that several requests have the result of one: an object comes after those that its admission reads.
fn rank(object: &Object) -> u8 {
    let spec = object::of::<Service>(object).and_then(|service| service.spec.as_ref());
    // Otherwise a random allocation could take the address or port.
    let has_fixed_address = spec
        .is_some_and(|spec| !spec.cluster_ip.is_empty() || spec.ports.iter().any(|port| port.node_port != 0));
    match object::kind(object) {
        Kind::Namespace => 0,
        Kind::CustomResourceDefinition
        | Kind::PriorityClass
        | Kind::RuntimeClass
        | Kind::IngressClass
        | Kind::StorageClass
        | Kind::ServiceAccount
        | Kind::RoleBinding
        | Kind::ClusterRoleBinding => 1,
        _ if has_fixed_address => 2,
        _ => 3,
    }
}

/// Adds the fix for the fields that are typical of `kubectl get -o yaml`.
fn with_fix(refusal: Refusal) -> FieldMessage {
    let fix = match refusal.path.as_str() {
        path if path.starts_with("metadata.ownerReferences") => {
            "; leave out objects that their owner creates"
        }
        path if path.starts_with("spec.clusterIP") => {
            "; remove clusterIP and clusterIPs, or set --service-cidr"
        }
        _ => "",
    };
    (refusal.path, refusal.message + fix)
}
