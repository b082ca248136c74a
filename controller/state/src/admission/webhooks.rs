//! Finds the admission webhooks that apply to a request.

use std::collections::BTreeMap;

use model::admission::matching::matches_labels;
use model::admission::object_type::ObjectType;
use model::admission::review::Phase;
use model::admission::webhook::Webhook;
use model::admission::{Attributes, Operation};
use model::{Kind, object};
use proto::v1::{
    MutatingWebhookConfiguration, Object, ObjectMeta, Pod, PodSpec, ValidatingWebhookConfiguration, volume,
};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// A webhook and the name of its configuration.
#[derive(Clone, Copy, Debug)]
pub struct ConfiguredWebhook<'a> {
    /// The name of the configuration.
    pub configuration: &'a str,
    /// The webhook.
    pub webhook: Webhook<'a>,
}

impl State {
    /// Whether the cluster has any admission webhook or policy. This is all that a write costs if it has none.
    pub fn has_dynamic_admission(&self) -> bool {
        let has_any = |kind| self.entries(kind, None, None).next().is_some();
        has_any(Kind::MutatingWebhookConfiguration)
            || has_any(Kind::ValidatingWebhookConfiguration)
            || !self.admission_policies().is_empty()
    }

    /// Returns the webhooks of a phase in calling order: by the name of the configuration, then as listed.
    pub fn webhooks(&self, phase: Phase) -> impl Iterator<Item = ConfiguredWebhook<'_>> {
        let kind = match phase {
            Phase::Mutating => Kind::MutatingWebhookConfiguration,
            Phase::Validating => Kind::ValidatingWebhookConfiguration,
        };
        self.entries(kind, None, None).flat_map(|(key, record)| {
            let mutating = record.typed::<MutatingWebhookConfiguration>().into_iter();
            let validating = record.typed::<ValidatingWebhookConfiguration>().into_iter();
            let mutating = mutating.flat_map(|it| &it.webhooks).map(Webhook::from);
            let validating = validating.flat_map(|it| &it.webhooks).map(Webhook::from);
            mutating.chain(validating).map(|webhook| ConfiguredWebhook {
                configuration: key.name(),
                webhook,
            })
        })
    }

    /// Returns the webhooks of both phases whose rules and `namespaceSelector` may match a request. The request needs no JSON.
    pub fn candidate_webhooks<'a>(&'a self, request: &'a Attributes) -> impl Iterator<Item = Webhook<'a>> {
        // The request may relabel or create the namespace, and then its stored labels decide nothing.
        let namespace = self
            .namespace(&request.namespace)
            .filter(|_| !request.is_for_namespace());
        let labels = namespace
            .and_then(|it| it.metadata.as_ref())
            .map(|meta| &meta.labels);
        let all = self
            .webhooks(Phase::Mutating)
            .chain(self.webhooks(Phase::Validating));
        all.map(|configured| configured.webhook).filter(move |webhook| {
            webhook.matched_version(request).is_some()
                && labels.is_none_or(|labels| matches_labels(webhook.namespace_selector, labels))
        })
    }

    /// Whether a webhook or policy may apply to a request. The request needs no JSON.
    pub fn may_review(&self, request: &Attributes) -> bool {
        !request.is_exempt()
            && (self.candidate_webhooks(request).next().is_some()
                || self.admission_policies().may_match(request))
    }

    /// Whether a webhook or policy may apply to the deletion of a stored object.
    pub fn may_review_deletion(&self, key: &ObjectKey, record: &Record) -> bool {
        match record {
            Record::Whole(whole) => ObjectType::find(whole, self.definitions()).is_some_and(|found| {
                self.may_review(&found.attributes(Operation::Delete, object::meta(whole)))
            }),
            Record::Pod(pod) => {
                let meta = ObjectMeta {
                    name: key.name().to_owned(),
                    namespace: key.namespace().to_owned(),
                    ..ObjectMeta::default()
                };
                let request = ObjectType::BuiltIn(Kind::Pod).attributes(Operation::Delete, &meta);
                let is_selected = self
                    .candidate_webhooks(&request)
                    .any(|webhook| matches_labels(webhook.object_selector, &pod.labels(key)));
                is_selected || self.admission_policies().may_match(&request)
            }
        }
    }

    /// Whether a webhook or policy may apply to the claims of a new pod's ephemeral volumes.
    pub fn may_review_ephemeral_claims(&self, namespace: &str, spec: Option<&PodSpec>) -> bool {
        let mut volumes = spec.iter().flat_map(|spec| &spec.volumes);
        volumes.any(|volume| matches!(volume.source, Some(volume::Source::Ephemeral(_))))
            && self.may_review(&self.write_attributes(&object::with_key(
                Kind::PersistentVolumeClaim,
                namespace,
                "",
            )))
    }

    /// Returns the request that creates or updates an object of a built-in kind, without its user and its JSON.
    pub fn write_attributes(&self, written: &Object) -> Attributes {
        let operation = match self.contains(&object::key(written)) {
            true => Operation::Update,
            false => Operation::Create,
        };
        ObjectType::BuiltIn(object::kind(written)).attributes(operation, object::meta(written))
    }

    /// Applies the built-in mutations that Kubernetes runs before the webhooks of a new pod. Creating the pod applies them again.
    pub fn prepare_new_pod(&self, namespace: &str, pod: &mut Pod) {
        let spec = pod.spec.get_or_insert_default();
        self.apply_limit_range_defaults(namespace, pod.metadata.get_or_insert_default(), spec);
        self.add_token_volume(namespace, spec);
        // A webhook may still correct the RuntimeClass. If none does, the creation reports the error.
        self.apply_runtime_class(spec).unwrap_or_default();
    }

    /// Returns the labels of a namespace. A namespace that does not exist has none.
    pub fn namespace_labels(&self, name: &str) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        let meta = self.namespace(name).and_then(|it| it.metadata.as_ref());
        meta.map_or(&NONE, |meta| &meta.labels)
    }
}
