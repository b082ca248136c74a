//! The two phases for a new pod. They show the pod's implied values, and include the claims of its ephemeral volumes.
//!
//! Those claims are created in the same command as the pod. So the denial of a claim denies the pod, and the mutation of a claim is stored
//! in the volume's template.

use model::Kind;
use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::admission::{Attributes, Operation};
use proto::v1::ObjectMeta;
use serde_json::{Value, json};

use super::controllers::controller_user;
use super::dispatcher::{Schema, Scope};
use super::implied::ImpliedValues;
use super::{Dispatcher, Origin};

const CLAIM: ObjectType = ObjectType::BuiltIn(Kind::PersistentVolumeClaim);

impl Dispatcher {
    pub(super) async fn mutate_new_pod(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        schema: Schema<'_>,
    ) -> Result<bool, Denial> {
        let implied = ImpliedValues::add(scope.state, &request.namespace, &mut request.object["spec"]);
        let mut is_changed = self.mutate_object(scope, request, schema).await?;
        implied.remove(&mut request.object["spec"]);
        for (index, mut claim) in claim_requests(scope, request) {
            if self
                .mutate_claim(scope, &mut claim, Some((&CLAIM, WrittenPart::Content)))
                .await?
            {
                request.object["spec"]["volumes"][index]["ephemeral"]["volumeClaimTemplate"] =
                    to_template(&claim.object);
                is_changed = true;
            }
        }
        Ok(is_changed)
    }

    pub(super) async fn validate_new_pod(
        &self,
        scope: Scope<'_>,
        request: &Attributes,
    ) -> Result<(), Denial> {
        let mut shown = request.clone();
        ImpliedValues::add(scope.state, &request.namespace, &mut shown.object["spec"]);
        self.validate_object(scope, &shown).await?;
        for (_, claim) in claim_requests(scope, request) {
            self.validate_claim(scope, &claim).await?;
        }
        Ok(())
    }
}

/// Returns the fields that a claim shares with its template.
fn to_template(claim: &Value) -> Value {
    let mut template = json!({ "metadata": {}, "spec": claim["spec"] });
    for field in ["labels", "annotations"] {
        if let Some(value) = claim["metadata"].get(field) {
            template["metadata"][field] = value.clone();
        }
    }
    template
}

/// Returns the request that creates the claim of each ephemeral volume, after the volume's index.
fn claim_requests(scope: Scope<'_>, pod: &Attributes) -> Vec<(usize, Attributes)> {
    let user = controller_user(Some(Kind::Pod));
    let origin = Origin {
        user: &user,
        notes: scope.notes,
        dry_run: pod.dry_run,
    };
    // In the mutating phase, the pod has no uid and may have only the prefix of its name.
    let owner = &pod.object["metadata"];
    let name = owner["name"]
        .as_str()
        .or(owner["generateName"].as_str())
        .unwrap_or_default();
    let volumes = pod.object["spec"]["volumes"].as_array().into_iter().flatten();
    let requests = volumes.enumerate().filter_map(|(index, volume)| {
        let mut claim = to_template(volume["ephemeral"].get("volumeClaimTemplate")?);
        let meta = ObjectMeta {
            name: format!("{name}-{}", volume["name"].as_str().unwrap_or_default()),
            namespace: pod.namespace.clone(),
            ..ObjectMeta::default()
        };
        let mut request = CLAIM.attributes(Operation::Create, &meta);
        origin.complete(&mut request);
        claim["apiVersion"] = "v1".into();
        claim["kind"] = Kind::PersistentVolumeClaim.as_str().into();
        claim["metadata"]["name"] = meta.name.into();
        claim["metadata"]["namespace"] = meta.namespace.into();
        if let Some(uid) = owner.get("uid") {
            claim["metadata"]["ownerReferences"] =
                json!([{ "apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true }]);
        }
        request.object = claim;
        Some((index, request))
    });
    requests.collect()
}
