//! OpenID Connect discovery for ServiceAccount tokens (Kubernetes, pkg/routes/openidmetadata.go). Other services use these two documents
//! to verify a token without calling the cluster for each one.

use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::{non_resource, response};

/// The issuer of ServiceAccount tokens.
#[derive(Clone, Debug)]
pub struct TokenIssuer {
    /// The `iss` claim of the tokens, at which pods reach this API.
    pub url: String,
    /// The signature algorithm.
    pub algorithm: &'static str,
    /// The public keys as JSON Web Keys (RFC 7517).
    pub keys: Vec<Value>,
}

/// A discovery document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Document {
    /// OpenID Connect Discovery 1.0, section 3.
    Configuration,
    /// The JSON Web Key Set.
    Keys,
}

impl Document {
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Configuration => "/.well-known/openid-configuration",
            Self::Keys => "/openid/v1/jwks",
        }
    }
}

/// Serves a document to a user who may `get` its path. `issuer` is `None` while the cluster signs no tokens with a public key.
pub(crate) async fn serve(
    call: &RequestContext,
    document: Document,
    issuer: Option<TokenIssuer>,
    user: &str,
) -> Result<Response<Body>, Failure> {
    non_resource::authorize(
        call,
        user,
        document.path(),
        "system:service-account-issuer-discovery",
    )
    .await?;
    render(document, issuer)
}

/// Returns a document without an access check.
pub(crate) fn render(document: Document, issuer: Option<TokenIssuer>) -> Result<Response<Body>, Failure> {
    let issuer = issuer.ok_or_else(failure::path_not_found)?;
    let (media_type, content) = match document {
        Document::Configuration => (
            "application/json",
            json!({
                "issuer": issuer.url,
                "jwks_uri": format!("{}{}", issuer.url, Document::Keys.path()),
                "response_types_supported": ["id_token"],
                "subject_types_supported": ["public"],
                "id_token_signing_alg_values_supported": [issuer.algorithm],
            }),
        ),
        Document::Keys => ("application/jwk-set+json", json!({ "keys": issuer.keys })),
    };
    let mut response = response::with_content(StatusCode::OK, media_type, content.to_string());
    let cache = HeaderValue::from_static("public, max-age=3600");
    response.headers_mut().insert(CACHE_CONTROL, cache);
    Ok(response)
}
