//! `componentstatuses`, the deprecated health report of the control plane (Kubernetes, pkg/registry/core/componentstatus).

use std::collections::BTreeMap;

use http::{Response, StatusCode};
use model::selector::{Fields, Labels};
use rpc::v1::ReviewAccessRequest;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::NoLeader;
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::response::{self, ResponseFormat};

const RESOURCE: &str = "componentstatuses";
/// The leader runs both components, so they are healthy if the cluster has a leader.
const COMPONENTS: [&str; 2] = ["controller-manager", "scheduler"];

/// Serves one component, or the list if `name` is empty.
pub(crate) async fn serve(
    call: &RequestContext,
    name: &str,
    user: &str,
    health: Result<(), NoLeader>,
) -> Result<Response<Body>, Failure> {
    authorize(call, name, user).await?;
    if call.query.flag("watch")? {
        let message = format!("watch is not supported on {RESOURCE}");
        return Err(Failure::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            message,
        ));
    }
    let names = match name {
        "" => select(call)?,
        name if COMPONENTS.contains(&name) => vec![name],
        name => {
            return Err(Failure::new(
                StatusCode::NOT_FOUND,
                "NotFound",
                format!("{RESOURCE} {name:?} not found"),
            ));
        }
    };
    let condition = match health {
        Ok(()) => json!({ "type": "Healthy", "status": "True", "message": "ok" }),
        Err(cause) => json!({ "type": "Healthy", "status": "False", "error": cause.to_string() }),
    };
    let mut items = Vec::from_iter(names.iter().map(|name| {
        json!({ "kind": "ComponentStatus", "apiVersion": "v1", "metadata": { "name": name }, "conditions": [condition] })
    }));
    let body = match (call.format, name) {
        (ResponseFormat::Table(_), _) => table(&items),
        (_, "") => {
            json!({ "kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": items })
        }
        _ => items.remove(0),
    };
    Ok(response::json(StatusCode::OK, &body))
}

async fn authorize(call: &RequestContext, name: &str, user: &str) -> Result<(), Failure> {
    let verb = if name.is_empty() { "list" } else { "get" };
    let review = call.grpc_request(ReviewAccessRequest {
        verb: verb.to_owned(),
        resource: RESOURCE.to_owned(),
        name: name.to_owned(),
        ..ReviewAccessRequest::default()
    });
    match call.api().review_access(review).await?.into_inner().allowed {
        true => Ok(()),
        false => Err(failure::forbidden(format!(
            "{RESOURCE} is forbidden: User {user:?} cannot {verb} resource {RESOURCE:?} in API group \"\" at the cluster scope"
        ))),
    }
}

/// Returns the components that match the selectors of a list.
fn select(call: &RequestContext) -> Result<Vec<&'static str>, Failure> {
    let invalid = |cause| failure::bad_request(format!("the selector is invalid: {cause}"));
    let labels = Labels::parse(call.query.text("labelSelector")).map_err(invalid)?;
    let fields = Fields::parse(call.query.text("fieldSelector")).map_err(invalid)?;
    let mut selected = Vec::new();
    for name in COMPONENTS {
        let matches = fields.matches_known(|path| (path == ["metadata", "name"]).then_some(name.into()));
        let matches =
            matches.ok_or_else(|| failure::bad_request("the field selector supports only metadata.name"))?;
        if matches && labels.matches(&BTreeMap::new()) {
            selected.push(name);
        }
    }
    Ok(selected)
}

fn table(items: &[Value]) -> Value {
    let rows = items.iter().map(|item| {
        let field = |name: &str| item["conditions"][0][name].as_str().unwrap_or_default();
        let status = if field("status") == "True" {
            "Healthy"
        } else {
            "Unhealthy"
        };
        (
            json!([item["metadata"]["name"], status, field("message"), field("error")]),
            item,
        )
    });
    response::string_table(&["Name", "Status", "Message", "Error"], rows)
}
