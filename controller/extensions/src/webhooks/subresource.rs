//! Reviews the requests whose object is not stored: a Scale, an Eviction, a Binding, a TokenRequest or the options of a connection.

use model::admission::object_type::ObjectType;
use model::admission::review::Denial;
use model::admission::scale::{self, ScalePaths};
use model::admission::{Attributes, GroupVersionKind, Operation};
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{Object, ObjectMeta};
use reconcile::autoscaler::ScaleReview;
use serde_json::{Value, json};
use state::State;
use tonic::Status;

use super::controllers::ControllerCall;
use super::dispatcher::Scope;
use super::{Dispatcher, Origin};

/// A request to a subresource of a built-in object.
pub struct SubresourceRequest<'a> {
    /// `Create` or `Connect`.
    pub operation: Operation,
    /// The object that has the subresource.
    pub key: &'a Key,
    /// Its name, such as `eviction`.
    pub subresource: &'static str,
    /// The body or the options, with `apiVersion` and `kind`. The metadata of a body is added.
    pub object: Value,
}

impl Dispatcher {
    /// Runs both phases. A mutation is rejected, because the call would ignore it.
    pub async fn review_subresource(
        &self,
        state: &State,
        origin: Origin<'_>,
        call: SubresourceRequest<'_>,
    ) -> Result<(), Status> {
        let Some(kind) = Kind::from_name(&call.key.kind) else {
            return Ok(()); // the call rejects an unknown kind
        };
        let meta = ObjectMeta {
            name: call.key.name.clone(),
            namespace: call.key.namespace.clone(),
            ..ObjectMeta::default()
        };
        let mut request = ObjectType::BuiltIn(kind).attributes(call.operation, &meta);
        call.subresource.clone_into(&mut request.subresource);
        let text = |name: &str| call.object[name].as_str().unwrap_or_default();
        request.kind = GroupVersionKind::new(text("apiVersion"), text("kind"));
        request.object = call.object;
        if call.operation == Operation::Create {
            request.object["metadata"]["name"] = json!(request.name);
            request.object["metadata"]["namespace"] = json!(request.namespace);
        }
        let requested = request.object.clone();
        let check = |request: &Attributes| match without_empty_fields(&request.object)
            == without_empty_fields(&requested)
        {
            true => Ok(()),
            false => Err(format!("a mutation of {} is not supported", request.kind.kind)),
        };
        let scope = origin.begin(state, &mut request);
        let verdict = self.review_unstored(scope, &mut request, check).await;
        verdict.map_err(|denial| origin.reject(0, denial))
    }

    /// Runs both phases for a change of the replica count. Returns the count, which a mutation may have changed.
    pub async fn review_scale(
        &self,
        state: &State,
        origin: Origin<'_>,
        live: &Object,
        replicas: i32,
    ) -> Result<i32, Status> {
        let kind = object::kind(live);
        let request = kind
            .has_replicas()
            .then(|| scale_request(&ObjectType::BuiltIn(kind), live, replicas));
        let Some(mut request) = request.flatten() else {
            return Ok(replicas); // the call rejects the kind
        };
        let scope = origin.begin(state, &mut request);
        let verdict = self
            .review_unstored(scope, &mut request, requested_replicas)
            .await;
        verdict.map_err(|denial| origin.reject(0, denial))
    }

    /// Like `Self::review_scale`, for an autoscaler.
    pub async fn review_autoscaling(&self, state: &State, review: &ScaleReview) -> Result<i32, Denial> {
        let request = scale_request(&review.target_type, &review.target, review.replicas());
        let mut request = request.ok_or_else(|| Denial::internal("the target has no scale subresource"))?;
        let call = ControllerCall::new(Some(Kind::HorizontalPodAutoscaler));
        let scope = call.begin(state, &mut request);
        self.review_unstored(scope, &mut request, requested_replicas)
            .await
    }

    /// `check` reads the result of the mutating phase.
    async fn review_unstored<T>(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        check: impl FnOnce(&Attributes) -> Result<T, String>,
    ) -> Result<T, Denial> {
        self.mutate(scope, request, None).await?;
        let result = check(request).map_err(|cause| Denial::internal(&cause))?;
        self.validate(scope, request).await?;
        Ok(result)
    }
}

fn scale_request(object_type: &ObjectType, live: &Object, replicas: i32) -> Option<Attributes> {
    let paths = ScalePaths::for_type(object_type)?;
    let mut request = object_type.attributes(Operation::Update, object::meta(live));
    paths.describe_request(&mut request, &object_type.to_json(live), replicas.into());
    Some(request)
}

fn requested_replicas(request: &Attributes) -> Result<i32, String> {
    Ok(scale::replicas(&request.object)?)
}

/// Removes the zero values. A webhook in Go adds or drops them when it encodes an object again.
fn without_empty_fields(value: &Value) -> Value {
    let Value::Object(fields) = value else {
        return value.clone();
    };
    let fields = fields
        .iter()
        .map(|(name, value)| (name.clone(), without_empty_fields(value)));
    let zeros = [Value::Null, json!(false), json!(""), json!([]), json!({})];
    Value::Object(fields.filter(|(_, value)| !zeros.contains(value)).collect())
}
