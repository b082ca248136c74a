//! Image references: `nginx`, `registry.example.com:5000/team/app:1.2@sha256:...`.

use std::borrow::Cow;

use proto::Message;
use proto::v1::{ContainerImage, ImageVolumeSource, PodSpec, volume};

use crate::InvalidValue;
use crate::text::excerpt;

/// The registries' limit on the length of a repository name.
const NAME_MAX: usize = 255;
/// Maximum number of images in a Node's status, as in the kubelet.
const LISTED_MAX: usize = 50;
/// Maximum number of names for each listed image, as in the kubelet.
const LISTED_NAMES_MAX: usize = 5;
/// Maximum bytes of a listed name: a repository, a digest and 120 bytes for the registry.
const LISTED_NAME_BYTES_MAX: usize = 512;
/// Maximum total size of the list: twice the size of 50 images with typical names. Every member stores the list of every node,
/// and every status update writes it to the log again.
const LISTED_BYTES_MAX: usize = 20 << 10;

/// The parts of a reference, as written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    /// Registry, if one was written: `registry.example.com:5000`.
    pub registry: Option<&'a str>,
    /// Repository: `team/app`.
    pub repository: &'a str,
    /// Tag, if one was written.
    pub tag: Option<&'a str>,
    /// Digest, if one was written: `sha256:...`.
    pub digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    /// Returns the registry and repository with Docker's defaults: docker.io and `library/`.
    pub fn registry_and_repository(&self) -> (&'a str, Cow<'a, str>) {
        let registry = match self.registry {
            None | Some("index.docker.io") => "docker.io",
            Some(registry) => registry,
        };
        match self.repository {
            name if registry == "docker.io" && !name.contains('/') => {
                (registry, format!("library/{name}").into())
            }
            name => (registry, name.into()),
        }
    }
}

/// Normalizes a reference for comparison. The result has the registry, and the digest or else the tag (`latest` by default).
/// Returns `None` for an invalid reference.
pub fn normalize(text: &str) -> Option<String> {
    let parts = parse(text).ok()?;
    let (registry, repository) = parts.registry_and_repository();
    Some(match parts.digest {
        Some(digest) => format!("{registry}/{repository}@{digest}"),
        None => format!("{registry}/{repository}:{}", parts.tag.unwrap_or("latest")),
    })
}

/// Prepares the image list of a Node's status: largest first, with normalized names, within the limits above. Excess and invalid
/// entries are dropped, so that they cannot block the status update.
pub fn node_status_images(mut images: Vec<ContainerImage>) -> Vec<ContainerImage> {
    images.sort_by(|one, other| (other.size_bytes, &one.names).cmp(&(one.size_bytes, &other.names)));
    let good = images.into_iter().filter_map(|image| {
        let mut names = Vec::new();
        for name in image.names.iter().filter_map(|name| normalize(name)) {
            if names.len() < LISTED_NAMES_MAX && name.len() <= LISTED_NAME_BYTES_MAX && !names.contains(&name)
            {
                names.push(name);
            }
        }
        (!names.is_empty() && image.size_bytes >= 0).then_some(ContainerImage { names, ..image })
    });
    let mut bytes = 0;
    let within = good.take(LISTED_MAX).take_while(|image| {
        bytes += image.encoded_len();
        bytes <= LISTED_BYTES_MAX
    });
    within.collect()
}

/// Parses an image reference.
pub fn parse(text: &str) -> Result<Reference<'_>, InvalidValue> {
    if text.is_empty() {
        return Err("must not be empty".into());
    }
    if text.trim() != text {
        return Err(InvalidValue(format!(
            "`{}` must not begin or end with white space",
            excerpt(text)
        )));
    }
    if text.contains("://") {
        return Err(InvalidValue(format!(
            "`{}` is a URL; an image has no scheme",
            excerpt(text)
        )));
    }
    let (rest, digest) = match text.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (text, None),
    };
    if let Some(digest) = digest {
        let hex = digest
            .strip_prefix("sha256:")
            .map(|hex| (hex, 64))
            .or(digest.strip_prefix("sha512:").map(|hex| (hex, 128)));
        let good = hex.is_some_and(|(hex, len)| {
            hex.len() == len
                && hex
                    .bytes()
                    .all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
        });
        if !good {
            return Err(InvalidValue(format!(
                "`{}` is not a digest such as sha256: and 64 hexadecimal digits",
                excerpt(digest)
            )));
        }
    }
    // By common convention, the first component is a registry if it contains `.` or `:`, or is `localhost`.
    let (registry, path) = match rest.split_once('/') {
        Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => (Some(first), path),
        _ => (None, rest),
    };
    if let Some(registry) = registry {
        validate_registry(registry)?;
    }
    let (repository, tag) = match path.split_once(':') {
        Some((repository, tag)) => (repository, Some(tag)),
        None => (path, None),
    };
    if let Some(tag) = tag {
        let first = tag
            .bytes()
            .next()
            .is_some_and(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let rest = tag
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
        if !first || !rest || tag.len() > 128 {
            return Err(InvalidValue(format!(
                "`{}` is not a tag: letters, digits, `_`, `.`, `-`, at most 128",
                excerpt(tag)
            )));
        }
    }
    if repository.is_empty() || repository.len() > NAME_MAX {
        return Err(InvalidValue(format!(
            "`{}` has no valid repository name",
            excerpt(text)
        )));
    }
    for part in repository.split('/') {
        if !is_valid_component(part) {
            let upper = if part.bytes().any(|byte| byte.is_ascii_uppercase()) {
                "; upper case is not allowed"
            } else {
                ""
            };
            return Err(InvalidValue(format!(
                "`{}` is not a repository name{upper}",
                excerpt(repository)
            )));
        }
    }
    Ok(Reference {
        registry,
        repository,
        tag,
        digest,
    })
}

/// Whether a path component consists of lower-case letters and digits, separated by `.`, `_`, `__` or any number of `-`.
fn is_valid_component(part: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    part.starts_with(alphanumeric)
        && part.ends_with(alphanumeric)
        && part.chars().all(|c| alphanumeric(c) || "._-".contains(c))
        && part
            .split(alphanumeric)
            .all(|gap| matches!(gap, "" | "." | "_" | "__") || gap.bytes().all(|byte| byte == b'-'))
}

fn validate_registry(registry: &str) -> Result<(), String> {
    let bad = || format!("`{}` is not a registry's host and port", excerpt(registry));
    // An IPv6 address is enclosed in brackets.
    let (name, port) = match registry.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or_else(bad)?;
            address.parse::<std::net::Ipv6Addr>().map_err(|_| bad())?;
            ("", port)
        }
        None => match registry.split_once(':') {
            Some((name, _)) => (name, &registry[name.len()..]),
            None => (registry, ""),
        },
    };
    if !port.is_empty() {
        let number = port.strip_prefix(':').and_then(|port| port.parse::<u16>().ok());
        number.filter(|port| *port > 0).ok_or_else(bad)?;
    }
    let label = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    if !registry.starts_with('[') && !name.split('.').all(label) {
        return Err(bad());
    }
    Ok(())
}

/// Returns the name and the source of each image volume of a pod.
pub fn volumes(spec: &PodSpec) -> impl Iterator<Item = (&str, &ImageVolumeSource)> {
    spec.volumes.iter().filter_map(|volume| match &volume.source {
        Some(volume::Source::Image(source)) => Some((volume.name.as_str(), source)),
        _ => None,
    })
}

/// Returns the image references of a pod's containers and volumes.
pub fn references(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let containers = spec
        .init_containers
        .iter()
        .chain(&spec.containers)
        .chain(&spec.ephemeral_containers);
    let of_volumes = volumes(spec).map(|(_, source)| source.reference.as_str());
    containers
        .map(|container| container.image.as_str())
        .chain(of_volumes)
}

/// Returns Kubernetes' default `imagePullPolicy`, which is `Always` for `latest` or no tag, unless there is a digest.
pub fn default_pull_policy(image: &str) -> &'static str {
    match parse(image) {
        Ok(Reference {
            tag: None | Some("latest"),
            digest: None,
            ..
        }) => "Always",
        _ => "IfNotPresent",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_parse_into_their_parts() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let text = format!("registry.example.com:5000/team/app:1.2@{digest}");
        let parts = parse(&text).unwrap();
        assert_eq!(parts.registry, Some("registry.example.com:5000"));
        assert_eq!(
            (parts.repository, parts.tag, parts.digest),
            ("team/app", Some("1.2"), Some(digest.as_str()))
        );
        assert_eq!(parse("nginx").unwrap().repository, "nginx");
        assert_eq!(parse("localhost/app").unwrap().registry, Some("localhost"));
        assert_eq!(parse("[::1]:5000/app").unwrap().registry, Some("[::1]:5000"));
        assert_eq!(parse("team/app:1").unwrap().registry, None);
    }

    #[test]
    fn invalid_references_are_rejected() {
        for text in [
            "",
            " nginx",
            "Nginx",
            "nginx:",
            "nginx:a b",
            "https://x.io/nginx",
            "nginx@sha256:12",
            "a//b",
            "a/../b",
            "a/",
            "/a",
            "x.io:99999/a",
            "a:b:c",
            "a___b",
            "-a",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn equivalent_references_normalize_equally() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let by_digest = format!("docker.io/library/nginx@{digest}");
        for (name, full) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("team/app", "docker.io/team/app:latest"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
            (&format!("nginx@{digest}"), &by_digest),
            (&format!("nginx:1@{digest}"), &by_digest),
        ] {
            assert_eq!(normalize(name).as_deref(), Some(full));
            assert_eq!(normalize(full).as_deref(), Some(full));
        }
        assert_eq!(normalize("A B"), None);
    }

    #[test]
    fn a_node_lists_its_largest_images_within_limits() {
        let image = |names: &[&str], size_bytes| ContainerImage {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            size_bytes,
        };
        let many = node_status_images((0..60).map(|size| image(&[&format!("a:{size}")], size)).collect());
        assert_eq!(many.len(), LISTED_MAX);
        assert_eq!(many[0], image(&["docker.io/library/a:59"], 59));
        assert_eq!(node_status_images(many.clone()), many);

        let long = format!("{}.example/a", "r".repeat(LISTED_NAME_BYTES_MAX));
        let odd = vec![
            image(&["a"], -1),
            image(&["A B", &long], 9),
            image(&["b", "b:latest", "b:2", "b:3", "b:4", "b:5", "b:6"], 1),
        ];
        let names = ["latest", "2", "3", "4", "5"].map(|tag| format!("docker.io/library/b:{tag}"));
        assert_eq!(
            node_status_images(odd),
            [image(&names.each_ref().map(String::as_str), 1)]
        );

        let names = ["a", "b", "c"].map(|letter| letter.repeat(NAME_MAX));
        let wordy = node_status_images(vec![image(&names.each_ref().map(String::as_str), 1); LISTED_MAX]);
        assert_eq!(wordy.len(), LISTED_BYTES_MAX / wordy[0].encoded_len());
        assert!(wordy.len() < LISTED_MAX);
    }

    #[test]
    fn latest_and_untagged_images_default_to_pull_always() {
        assert_eq!(default_pull_policy("nginx"), "Always");
        assert_eq!(default_pull_policy("nginx:latest"), "Always");
        assert_eq!(default_pull_policy("nginx:1.27"), "IfNotPresent");
        assert_eq!(
            default_pull_policy(&format!("nginx@sha256:{}", "a".repeat(64))),
            "IfNotPresent"
        );
    }
}
