//! Pulls images from registries that implement the OCI distribution specification.
//!
//! Downloads are verified against the digests and sizes in the manifest. Layers are unpacked from a file, so a registry cannot
//! control the agent's memory usage. Content that is already in the store is not downloaded again.

use std::fs;
use std::io::{self, Seek};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::error_chain;
use http::StatusCode;
use outbound::{HttpClient, HttpError, Routing};
use tokio::sync::OwnedMutexGuard;

use super::layer_store::{all_directory_names, check_layer_count};
use super::manifest::{self, Descriptor, INDEX_DEPTH_MAX, MANIFESTS_MAX, Manifest, compatible_entries};
use super::platform::PlatformMatcher;
use super::reference::Reference;
use super::registry::auth::Login;
use super::registry::credentials::Credentials;
use super::registry::mirrors::{Endpoint, Transport};
use super::registry::settings::Registries;
use super::registry::{RegistryClient, RegistryError};
use super::{
    ConfigDocument, DOCUMENT_BYTES_MAX, Digest, Image, ImageError, Store, lock, now_ms, parse_document,
};

/// Timeout for a buffered response (manifest, token or error), and for the next part of a blob.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Upper limit on a registry's `Retry-After`. It equals the longest rate-limit window that a registry uses.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// A pull failed. It leaves behind only complete layers and partial downloads, which later pulls can reuse.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The image reference is invalid.
    #[error("`{reference}` is not an image name: {reason}")]
    InvalidName {
        /// The invalid reference.
        reference: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// A file of the node's registry settings is invalid.
    #[error("{}: {reason}", .path.display())]
    InvalidSettings {
        /// The file.
        path: PathBuf,
        /// The reason why it is invalid.
        reason: String,
    },
    /// The registry denied access.
    #[error(
        "{registry} denied access: not authorized to pull {reference}; name a Secret with credentials in imagePullSecrets, or add them \
         to registries/config.json of the node"
    )]
    Unauthorized {
        /// Host.
        registry: String,
        /// Image.
        reference: String,
        /// The error from the registry or its token service.
        source: Box<RegistryError>,
    },
    /// There is no such image.
    #[error("{reference} not found in {registry}")]
    NotFound {
        /// Host.
        registry: String,
        /// Image.
        reference: String,
    },
    /// The registry is unreachable or sent an unexpected response.
    #[error("failed to pull {reference} from {registry}")]
    Registry {
        /// Host.
        registry: String,
        /// Image.
        reference: String,
        /// Cause.
        source: Box<RegistryError>,
    },
    /// The registry expects plain HTTP, which the node's settings do not allow for it.
    #[error(
        "{registry} does not use TLS; to pull over plain HTTP, add the endpoint http://{registry} under mirrors.\"{registry}\" in \
         registries/registries.yaml of the node"
    )]
    NoTls {
        /// Host.
        registry: String,
        /// The failed handshake.
        source: Box<RegistryError>,
    },
    /// The registry refused a pull for which the credential helper had failed.
    #[error("{refusal}; the node's credentials were unavailable")]
    HelperFailed {
        /// The error of the registry.
        refusal: String,
        /// The error of the helper.
        source: Box<PullError>,
    },
    /// Every mirror failed, and then the registry.
    #[error("{failures}; fallback to the registry")]
    Mirrors {
        /// The error of each mirror.
        failures: String,
        /// The error of the registry.
        source: Box<PullError>,
    },
    /// The downloaded content is invalid or could not be stored.
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl PullError {
    /// Returns the Kubernetes reason for the container status.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::InvalidName { .. } => "InvalidImageName",
            _ => "ErrImagePull",
        }
    }

    /// Whether other credentials may succeed. Some registries answer 404 to hide private images.
    fn is_access_denied(&self) -> bool {
        matches!(self, Self::Unauthorized { .. } | Self::NotFound { .. })
    }

    /// If the credential helper failed and the registry then denied access, reports the helper's failure as the cause.
    fn or_helper_failure(self, helper_failure: Option<Self>) -> Self {
        match helper_failure {
            Some(cause) if self.is_access_denied() => Self::HelperFailed {
                refusal: error_chain(&self),
                source: Box::new(cause),
            },
            _ => self,
        }
    }
}

/// The time until which a registry has rate-limited requests with this login.
#[derive(Debug)]
pub(super) struct RateLimit {
    until: Instant,
    login: Login,
}

/// The lock of a reference or blob. For a reference, it stores the credentials of the last successful pull.
pub(super) type PullLock = Arc<tokio::sync::Mutex<Vec<Login>>>;

/// A pull in progress.
pub(super) struct Pull<'a> {
    pub store: &'a Arc<Store>,
    pub registry: RegistryClient,
    /// The registry or mirror, as errors name it.
    server: &'a str,
    reference: &'a Reference,
}

impl Store {
    /// Pulls an image from its mirrors, or else from its registry. Concurrent callers with the same reference wait for the first, and
    /// each layer is downloaded once.
    pub async fn pull(
        self: &Arc<Self>,
        reference: &str,
        registries: &Registries,
        credentials: &Credentials,
    ) -> Result<Image, PullError> {
        let parsed = Reference::parse(reference).map_err(|reason| PullError::InvalidName {
            reference: reference.to_owned(),
            reason,
        })?;
        let name = parsed.to_string();
        let mut logins = credentials.logins(&parsed);
        let (mirrors, origin) = registries.endpoints(&parsed)?;
        let own = registries.login(&parsed.registry).await?;
        // As in Kubernetes, a pod with credentials does not fall back to an anonymous pull.
        if logins.is_empty() || (own.login != Login::Anonymous && !logins.contains(&own.login)) {
            logins.push(own.login);
        }
        let began = now_ms();
        let mut pull_lock = self.lock_pull(&name).await;
        // The previous holder of the lock has just pulled the image with the same credentials.
        if *pull_lock == logins
            && let Ok(Some(image)) = self.resolve(&name)
            && image.created_ms >= began
        {
            return Ok(image);
        }
        let mut failures: Vec<String> = Vec::new();
        for mirror in &mirrors {
            match self.pull_from_mirror(&parsed, registries, mirror).await {
                Ok(image) => {
                    *pull_lock = logins;
                    return Ok(image);
                }
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::warn!(
                        image = name,
                        mirror = mirror.host,
                        error,
                        "a registry mirror failed"
                    );
                    failures.push(format!("mirror {}: {error}", mirror.host));
                }
            }
        }
        let pulled = self.pull_with_logins(&parsed, registries, &origin, &logins).await;
        match pulled.map_err(|error| error.or_helper_failure(own.helper_failure)) {
            Ok(image) => {
                *pull_lock = logins;
                Ok(image)
            }
            Err(error) if failures.is_empty() => Err(error),
            Err(error) => Err(PullError::Mirrors {
                failures: failures.join("; "),
                source: Box::new(error),
            }),
        }
    }

    /// Pulls an image from one mirror. The mirror receives only the node's credentials for its own host, never the credentials for the
    /// registry.
    async fn pull_from_mirror(
        self: &Arc<Self>,
        reference: &Reference,
        registries: &Registries,
        mirror: &Endpoint,
    ) -> Result<Image, PullError> {
        let own = registries.login(&mirror.host).await?;
        let pulled = self
            .pull_with_login(reference, registries, mirror, &own.login)
            .await;
        pulled.map_err(|error| error.or_helper_failure(own.helper_failure))
    }

    /// Tries the credentials in order until the registry accepts one.
    async fn pull_with_logins(
        self: &Arc<Self>,
        reference: &Reference,
        registries: &Registries,
        endpoint: &Endpoint,
        logins: &[Login],
    ) -> Result<Image, PullError> {
        let (last, earlier) = logins.split_last().unwrap_or((&Login::Anonymous, &[]));
        for login in earlier {
            match self.pull_with_login(reference, registries, endpoint, login).await {
                Err(error) if error.is_access_denied() => {}
                result => return result,
            }
        }
        self.pull_with_login(reference, registries, endpoint, last).await
    }

    async fn pull_with_login(
        self: &Arc<Self>,
        reference: &Reference,
        registries: &Registries,
        endpoint: &Endpoint,
        login: &Login,
    ) -> Result<Image, PullError> {
        // Errors name the registry as users know it: `docker.io`, not the host of its API.
        let server = match endpoint.mirror_of {
            Some(_) => &endpoint.host,
            None => &reference.registry,
        };
        self.check_rate_limit(server, login)
            .map_err(|error| to_pull_error(server, reference, error))?;
        // Build the TLS configuration on a blocking thread, because reading the machine's CAs takes several milliseconds.
        let (settings, host) = (registries.clone(), server.clone());
        let tls = run_blocking(self, move || Ok(settings.tls_config(&host))).await??;
        let attempt = |scheme: &str| Pull {
            store: self,
            registry: RegistryClient::new(
                HttpClient::new(tls.clone(), Routing::RequireProxy, RESPONSE_TIMEOUT),
                scheme,
                endpoint,
                login.clone(),
            ),
            server,
            reference,
        };
        let scheme = match endpoint.transport {
            Transport::Http => "http",
            Transport::Https | Transport::HttpsOrHttp => "https",
        };
        let pulled = match attempt(scheme).run().await {
            Err(PullError::Registry { source, .. }) if lacks_tls(endpoint, &source) => {
                match endpoint.transport {
                    Transport::HttpsOrHttp => attempt("http").run().await,
                    Transport::Https | Transport::Http => Err(PullError::NoTls {
                        registry: server.clone(),
                        source,
                    }),
                }
            }
            other => other,
        };
        // Sync even after a failed pull, because it may have left complete layers that the next attempt reuses.
        self.sync_layers_in_background();
        if let Err(PullError::Registry { source, .. }) = &pulled
            && let RegistryError::RateLimited { wait, .. } = **source
        {
            let until = Instant::now() + wait.min(RETRY_AFTER_MAX);
            let login = login.clone();
            lock(&self.rate_limits).insert(server.clone(), RateLimit { until, login });
        }
        pulled
    }

    /// Locks a reference or a blob.
    pub(super) async fn lock_pull(&self, name: &str) -> OwnedMutexGuard<Vec<Login>> {
        let pull_lock = {
            let mut turns = self.pull_locks.lock().await;
            turns.retain(|_, pull_lock| Arc::strong_count(pull_lock) > 1);
            Arc::clone(turns.entry(name.to_owned()).or_default())
        };
        pull_lock.lock_owned().await
    }

    /// Fails until the `Retry-After` time of a server's last 429 response has passed.
    fn check_rate_limit(&self, server: &str, login: &Login) -> Result<(), RegistryError> {
        let now = Instant::now();
        let mut later = lock(&self.rate_limits);
        later.retain(|_, later| later.until > now);
        match later.get(server).filter(|later| later.login == *login) {
            Some(later) => Err(RegistryError::RateLimited {
                host: server.to_owned(),
                wait: later.until - now,
            }),
            None => Ok(()),
        }
    }
}

/// Whether an endpoint answered the TLS handshake as a plain HTTP server does.
fn lacks_tls(endpoint: &Endpoint, error: &RegistryError) -> bool {
    let RegistryError::Http(error @ HttpError::Tls { host, source, .. }) = error else {
        return false;
    };
    // For a host other than loopback, a closed connection is more likely caused by a firewall than by a server without TLS.
    let is_certain =
        endpoint.transport == Transport::HttpsOrHttp || source.kind() == io::ErrorKind::InvalidData;
    error.is_plain_http_server() && is_certain && *host == endpoint.host
}

fn to_pull_error(server: &str, reference: &Reference, error: RegistryError) -> PullError {
    let registry = server.to_owned();
    let (reference, status) = (reference.to_string(), error.status());
    let source = Box::new(error);
    match status {
        Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => PullError::Unauthorized {
            registry,
            reference,
            source,
        },
        Some(StatusCode::NOT_FOUND) => PullError::NotFound { registry, reference },
        _ => PullError::Registry {
            registry,
            reference,
            source,
        },
    }
}

/// Runs work that would block the agent's other tasks.
pub(super) async fn run_blocking<T: Send + 'static>(
    store: &Store,
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| ImageError::io("update", &store.dir)(io::Error::other(error)))?
}

impl Pull<'_> {
    async fn run(&self) -> Result<Image, PullError> {
        let name = self.reference.to_string();
        let wanted = self.reference.digest_or_tag();
        let resolved = self
            .registry
            .resolve_digest(wanted)
            .await
            .map_err(|error| self.to_pull_error(error))?;
        if let Some(digest) = &resolved
            && let Some(image) = self.reuse_local_image(vec![digest.clone()]).await?
        {
            return Ok(image);
        }
        // Fetch by digest, so that the tag cannot move in between. A digest in the reference is used and verified as written.
        let wanted = match (&self.reference.digest, &resolved) {
            (None, Some(digest)) => digest.to_string(),
            _ => wanted.to_owned(),
        };
        let (bytes, media_type) = self.fetch_manifest(&wanted).await?;
        let digest = Digest::sha256(&bytes);
        let manifest = Manifest::parse(&bytes, &media_type, || format!("manifest of {name}"))?;
        let (own, manifest, config) = match manifest {
            Manifest::Image(image) => {
                let config = self.fetch_config(&image.config).await?;
                (digest.clone(), image, config)
            }
            Manifest::Index(entries) => self.select_platform_image(entries).await?,
        };
        // Earlier releases recorded the digest of the platform's manifest, and other tags may resolve to the same manifest.
        if let Some(image) = self.reuse_local_image(vec![digest.clone(), own]).await? {
            return Ok(image);
        }
        let parsed: ConfigDocument = parse_document(&config, || format!("configuration of {name}"))?;
        let diff_ids = parsed.rootfs.diff_ids;
        check_layer_count(&name, diff_ids.len(), manifest.layers.len())?;
        let _pin = self.store.pin_layers(&all_directory_names(&diff_ids));
        let reported = self.store.running_pulls.register(name.clone(), &manifest.layers);
        let stack = self.pull_layers(&manifest.layers, diff_ids, &reported).await?;
        let store = Arc::clone(self.store);
        let add = move || {
            // Cancelling the pull releases its own pin while this closure still runs.
            let _pin = store.pin_layers(&stack.names);
            let record = store.build_record(digest.to_string(), Digest::sha256(&config), stack)?;
            store.add(&name, record, &config)
        };
        Ok(run_blocking(self.store, add).await?)
    }

    async fn reuse_local_image(&self, digests: Vec<Digest>) -> Result<Option<Image>, ImageError> {
        let (store, name) = (Arc::clone(self.store), self.reference.to_string());
        run_blocking(self.store, move || store.reuse_local_image(&name, &digests)).await
    }

    /// Selects this platform's image from an index, including nested indexes. Returns its manifest digest, manifest and
    /// configuration.
    async fn select_platform_image(
        &self,
        entries: Vec<Descriptor>,
    ) -> Result<(Digest, manifest::Image, Vec<u8>), PullError> {
        let mut matcher = PlatformMatcher::new(base::ARCHITECTURE);
        let below = |entries, depth, matcher: &mut PlatformMatcher| {
            let entries = compatible_entries(entries, matcher).into_iter().rev();
            entries.map(move |entry| (entry, depth))
        };
        let mut left: Vec<_> = below(entries, 1, &mut matcher).collect();
        for _ in 0..MANIFESTS_MAX {
            let Some((entry, depth)) = left.pop() else {
                break;
            };
            let (bytes, _) = self.fetch_manifest(&entry.digest.to_string()).await?;
            let what = || format!("manifest {}", entry.digest);
            match Manifest::parse(&bytes, &entry.media_type, what)? {
                Manifest::Index(entries) if depth < INDEX_DEPTH_MAX => {
                    left.extend(below(entries, depth + 1, &mut matcher));
                }
                Manifest::Index(_) => {}
                Manifest::Image(image) => {
                    let config = self.fetch_config(&image.config).await?;
                    if entry.platform.is_some() || matcher.accepts(&parse_document(&config, what)?) {
                        return Ok((entry.digest, image, config));
                    }
                }
            }
        }
        Err(matcher.into_error(&self.reference.to_string()).into())
    }

    /// Fetches a manifest. If `wanted` is a digest, verifies the manifest against it.
    async fn fetch_manifest(&self, wanted: &str) -> Result<(Vec<u8>, String), PullError> {
        let (bytes, media_type) = self
            .registry
            .fetch_manifest(wanted)
            .await
            .map_err(|error| self.to_pull_error(error))?;
        let found = match wanted.split_once(':') {
            Some(("sha512", _)) => format!(
                "sha512:{}",
                hex::encode(<sha2::Sha512 as sha2::Digest>::digest(&bytes))
            ),
            Some(_) => Digest::sha256(&bytes).to_string(),
            None => return Ok((bytes, media_type)),
        };
        if found != wanted {
            let (what, expected) = ("the manifest".to_owned(), wanted.to_owned());
            return Err(ImageError::Mismatch {
                what,
                found,
                expected,
            }
            .into());
        }
        Ok((bytes, media_type))
    }

    /// Returns an image configuration from the store or the registry, verified against its digest.
    async fn fetch_config(&self, descriptor: &Descriptor) -> Result<Vec<u8>, PullError> {
        let cached = fs::read(self.store.blob_path(&descriptor.digest)).unwrap_or_default();
        if Digest::sha256(&cached) == descriptor.digest {
            return Ok(cached);
        }
        let size = declared_size(descriptor, DOCUMENT_BYTES_MAX)?;
        let spool = self.store.spool()?;
        let file = spool
            .file
            .try_clone()
            .map_err(ImageError::io("open", &self.store.dir))?;
        let mut file = tokio::fs::File::from_std(file);
        let fetched = self.registry.download_blob(descriptor, size, &mut file).await;
        fetched.map_err(|error| self.to_pull_error(error))?;
        let mut bytes = Vec::new();
        let mut file = &spool.file;
        file.rewind()
            .and_then(|()| io::Read::read_to_end(&mut file, &mut bytes))
            .map_err(ImageError::io("read", &self.store.dir))?;
        let found = Digest::sha256(&bytes);
        if found != descriptor.digest {
            return Err(ImageError::Mismatch {
                what: "the configuration".to_owned(),
                found: found.to_string(),
                expected: descriptor.digest.to_string(),
            }
            .into());
        }
        Ok(bytes)
    }

    pub(super) fn to_pull_error(&self, error: RegistryError) -> PullError {
        to_pull_error(self.server, self.reference, error)
    }
}

/// Returns the size in a descriptor. Fails if it is negative or exceeds `limit`.
pub(super) fn declared_size(descriptor: &Descriptor, limit: u64) -> Result<u64, ImageError> {
    let size = u64::try_from(descriptor.size).ok().filter(|size| *size <= limit);
    size.ok_or_else(|| ImageError::Invalid {
        what: format!("blob {}", descriptor.digest),
        reason: format!("its size {} is not between 0 and {limit}", descriptor.size),
    })
}

#[cfg(test)]
mod tests;
