//! Matches the platforms of a multi-platform image against the node's architecture.
//!
//! As in containerd, an image with a single manifest is never rejected for its platform: many are mislabelled, and binfmt_misc may run
//! the others.

use std::collections::BTreeSet;

use model::text::excerpt;
use serde::Deserialize;

use super::ImageError;

/// Maximum number of platforms that an error names. Docker's official images have up to ten.
const LISTED_MAX: usize = 12;

/// The platform of an index entry or an image configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    architecture: String,
    os: String,
    variant: Option<String>,
    #[serde(rename = "os.features")]
    os_features: Option<Vec<String>>,
}

/// Ranks the platforms of one image, and collects the rejected ones for the error message.
pub(super) struct PlatformMatcher {
    architecture: &'static str,
    rejected: BTreeSet<String>,
}

impl PlatformMatcher {
    /// Creates a matcher for a node with this architecture.
    pub(super) fn new(architecture: &'static str) -> Self {
        Self {
            architecture,
            rejected: BTreeSet::new(),
        }
    }

    /// Returns the rank of a compatible platform, lowest best.
    pub(super) fn rank(&mut self, platform: &Platform) -> Option<u32> {
        let rank = platform.rank_on(self.architecture);
        // Attestations have the platform `unknown/unknown`.
        if rank.is_none() && platform.architecture != "unknown" && self.rejected.len() < LISTED_MAX {
            let variant = platform.variant.as_deref().unwrap_or_default();
            let name = format!("{}/{}/{variant}", platform.os, platform.architecture);
            self.rejected.insert(excerpt(name.trim_matches('/')));
        }
        rank
    }

    /// Whether the platform of an image configuration is compatible. One without an architecture is accepted.
    pub(super) fn accepts(&mut self, platform: &Platform) -> bool {
        platform.architecture.is_empty() || self.rank(platform).is_some()
    }

    /// Builds the error for an image without a compatible platform. `ctl why` recognizes the start of its reason.
    pub(super) fn into_error(self, reference: &str) -> ImageError {
        let mut reason = format!("it has no image for linux/{}", self.architecture);
        if !self.rejected.is_empty() {
            reason += &format!(", only for {}", Vec::from_iter(self.rejected).join(", "));
        }
        ImageError::Invalid {
            what: reference.to_owned(),
            reason,
        }
    }
}

impl Platform {
    /// Follows containerd's `platforms` (`normalizeArch` and `Only`): 32-bit images are a fallback, and a variant that needs more than
    /// the architecture's first CPUs is never selected.
    fn rank_on(&self, node: &str) -> Option<u32> {
        let variant = self.variant.as_deref().unwrap_or_default().to_ascii_lowercase();
        let os = self.os.to_ascii_lowercase();
        if !matches!(&*os, "linux" | "") || self.os_features.as_ref().is_some_and(|all| !all.is_empty()) {
            return None;
        }
        match (node, &*self.architecture.to_ascii_lowercase(), &*variant) {
            ("amd64", "amd64" | "x86_64" | "x86-64", "" | "v1") => Some(0),
            ("amd64", "386", "") | ("amd64", "i386", _) => Some(1),
            ("arm64", "arm64" | "aarch64", "" | "8" | "v8" | "v8.0") => Some(0),
            ("arm64", "arm", "8" | "v8") => Some(1),
            ("arm64", "arm", "" | "7" | "v7") | ("arm64", "armhf", _) => Some(2),
            ("arm64", "arm", "6" | "v6") | ("arm64", "armel", _) => Some(3),
            ("arm64", "arm", "5" | "v5") => Some(4),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linux(name: &str) -> Platform {
        let (architecture, variant) = name.split_once('/').unwrap_or((name, ""));
        Platform {
            architecture: architecture.to_owned(),
            os: "linux".to_owned(),
            variant: Some(variant.to_owned()),
            os_features: None,
        }
    }

    #[test]
    fn arm64_prefers_its_own_images_and_then_the_newest_32_bit_variant() {
        let mut matcher = PlatformMatcher::new("arm64");
        let names = [
            "arm64", "arm64/v8", "AArch64", "arm/v8", "arm/v7", "arm", "arm/v6", "arm/v5",
        ];
        assert_eq!(
            names.map(|name| matcher.rank(&linux(name))),
            [0, 0, 0, 1, 2, 2, 3, 4].map(Some)
        );
    }

    #[test]
    fn error_names_the_rejected_platforms_without_attestations() {
        let mut matcher = PlatformMatcher::new("arm64");
        for name in ["amd64", "unknown", "arm64/v9", "386", "amd64"] {
            assert!(!matcher.accepts(&linux(name)), "{name}");
        }
        assert_eq!(
            matcher.into_error("app").to_string(),
            "app: it has no image for linux/arm64, only for linux/386, linux/amd64, linux/arm64/v9"
        );
    }

    #[test]
    fn error_stays_short_for_any_index() {
        let mut matcher = PlatformMatcher::new("amd64");
        for number in 0..1000 {
            matcher.rank(&linux(&format!("{number:x<1000}")));
        }
        assert!(matcher.into_error("app").to_string().len() < 2000);
    }
}
