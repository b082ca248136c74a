//! Authorizes the paths that RBAC rules name in `nonResourceURLs`.

use rpc::v1::ReviewAccessRequest;

use crate::context::RequestContext;
use crate::failure::{self, Failure};

/// Fails unless the caller, `user`, may `get` the path. `role` is a built-in ClusterRole that allows it.
pub(crate) async fn authorize(
    call: &RequestContext,
    user: &str,
    path: &str,
    role: &str,
) -> Result<(), Failure> {
    let review = call.grpc_request(ReviewAccessRequest {
        verb: "get".to_owned(),
        resource: path.to_owned(),
        ..ReviewAccessRequest::default()
    });
    match call.api().review_access(review).await?.into_inner().allowed {
        true => Ok(()),
        false => Err(failure::forbidden(format!(
            "forbidden: User \"{user}\" cannot get path \"{path}\": bind the ClusterRole {role}"
        ))),
    }
}
