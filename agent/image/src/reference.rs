//! Parses and normalizes image references.

use std::fmt;

use model::InvalidValue;

/// A parsed image reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub registry: String,
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<String>,
}

impl Reference {
    /// Parses a reference with Docker's defaults: docker.io, `library/` and `latest`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parts = model::pod_spec::image::parse(text)?;
        let (registry, repository) = parts.registry_and_repository();
        let tag = match (parts.tag, parts.digest) {
            (None, None) => Some("latest"),
            (tag, _) => tag,
        };
        Ok(Self {
            registry: registry.to_owned(),
            repository: repository.into_owned(),
            tag: tag.map(str::to_owned),
            digest: parts.digest.map(str::to_owned),
        })
    }

    /// Returns the digest to request from the registry, or the tag if there is no digest.
    pub(super) fn digest_or_tag(&self) -> &str {
        let tag = self.tag.as_deref().unwrap_or("latest");
        self.digest.as_deref().unwrap_or(tag)
    }

    /// The host that serves the registry's API.
    pub(super) fn host(&self) -> &str {
        match &*self.registry {
            "docker.io" => "registry-1.docker.io",
            registry => registry,
        }
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

/// Normalizes a reference with Docker's defaults: docker.io, `library/` and `latest`.
pub fn normalize(reference: &str) -> Result<String, InvalidValue> {
    Ok(Reference::parse(reference)?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_get_dockers_defaults() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (name, full) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("busybox:1.36", "docker.io/library/busybox:1.36"),
            ("a/b:1", "docker.io/a/b:1"),
            ("index.docker.io/busybox", "docker.io/library/busybox:latest"),
            ("127.0.0.1:5000/x", "127.0.0.1:5000/x:latest"),
            ("localhost/x", "localhost/x:latest"),
            (
                &format!("busybox@{digest}"),
                &format!("docker.io/library/busybox@{digest}"),
            ),
            (
                &format!("registry.example.com:443/team/app:1@{digest}"),
                &format!("registry.example.com:443/team/app:1@{digest}"),
            ),
        ] {
            assert_eq!(normalize(name).unwrap(), full);
            assert_eq!(normalize(full).unwrap(), full);
        }
        assert!(normalize("A B").is_err() && normalize("").is_err());
    }

    #[test]
    fn digest_takes_precedence_over_tag() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        let wanted = |name: &str| Reference::parse(name).unwrap().digest_or_tag().to_owned();
        assert_eq!(wanted("x"), "latest");
        assert_eq!(wanted("x:1"), "1");
        assert_eq!(wanted(&format!("x:1@{digest}")), digest);
    }
}
