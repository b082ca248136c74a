//! Sends one request to a webhook.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE};
use model::text::excerpt;
use nodes::tunnel::{Destination, SimulatedResponse, Tunnel};
use proto::v1::WebhookClientConfig;

/// Maximum size of a response. It holds, in base64, a patch that replaces an object of the maximum size.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const HTTPS_PORT: u16 = 443;

/// The simulation's hook that responds to a URL and a request body.
pub type SimulatedWebhook = for<'a> fn(&'a str, &'a [u8]) -> SimulatedResponse<'a>;

/// Posts a JSON body and returns the body of a successful response. Errors have the wording of Go's HTTP client, which clients match.
pub(crate) async fn post(
    tunnel: &Tunnel,
    config: &WebhookClientConfig,
    timeout: Duration,
    body: Vec<u8>,
) -> Result<Bytes, String> {
    let query = format!("?timeout={}s", timeout.as_secs());
    let (destination, path, url) = match (&config.url, &config.service) {
        (Some(url), _) => (Destination::Url(url.clone()), "/", format!("{url}{query}")),
        (None, Some(service)) => {
            let (namespace, name) = (service.namespace.clone(), service.name.clone());
            let port = service.port.and_then(|port| u16::try_from(port).ok());
            let port = port.unwrap_or(HTTPS_PORT);
            let path = service.path.as_deref().filter(|path| !path.is_empty());
            let path = path.unwrap_or("/");
            let url = format!("https://{name}.{namespace}.svc:{port}{path}{query}");
            (
                Destination::Service {
                    namespace,
                    name,
                    port,
                },
                path,
                url,
            )
        }
        (None, None) => return Err("clientConfig has neither a url nor a service".to_owned()),
    };
    let failed = |cause: &dyn std::fmt::Display| format!("Post {url:?}: {cause}");
    let request = Request::post(format!("{path}{query}"))
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "application/json")
        .body(Bytes::from(body))
        .map_err(|cause| failed(&cause))?;
    let exchange = async {
        if let Some(respond) = host::simulation::hook::<SimulatedWebhook>()
            && let Some(response) = respond(&url, request.body()).await
        {
            return response;
        }
        let response = tunnel.https(&destination, &config.ca_bundle, request, RESPONSE_BYTES_MAX);
        response.await
    };
    let response = match tokio::time::timeout(timeout, exchange).await {
        Ok(response) => response.map_err(|cause| failed(&cause))?,
        Err(_) => return Err(failed(&"context deadline exceeded")),
    };
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let text = excerpt(String::from_utf8_lossy(response.body()).trim());
    Err(failed(&format!(
        "the server returned status {}: {text}",
        response.status()
    )))
}
