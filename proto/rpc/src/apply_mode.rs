//! The modes of an apply. On the wire, the mode is the string `ApplyItem.mode`.

/// The `cause` of a refusal to create an object whose predecessor is terminating.
pub const OBJECT_TERMINATING: &str = "ObjectTerminating";

/// Selects how an apply writes one object, and which permission it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyMode {
    /// Creates the object or merges into it, and takes over fields from other field managers.
    Apply,
    /// Like `Apply`, but a conflict with another field manager rejects the request.
    ApplyWithoutForce,
    /// Creates the object. Fails if it exists.
    Create,
    /// Replaces the whole object. Fails if it does not exist.
    Replace,
    /// Like `Replace`, for an object that was read and patched. It needs the verb `patch` instead of `update`.
    Patch,
    /// Replaces only the status.
    Status,
    /// Like `Status`, with the verb `patch` instead of `update`.
    PatchStatus,
    /// Replaces the conditions of a CertificateSigningRequest, including its approval.
    Approval,
    /// Like `Approval`, with the verb `patch` instead of `update`.
    PatchApproval,
    /// Adds ephemeral containers to a pod.
    Debug,
    /// Changes the CPU and memory of a pod's containers.
    Resize,
    /// Replaces the `spec.finalizers` of a namespace.
    Finalize,
}

impl ApplyMode {
    /// Parses the wire value. The empty string is the default, `Apply`.
    pub fn parse(mode: &str) -> Option<Self> {
        Some(match mode {
            "" | "APPLY" => Self::Apply,
            "AGREE" => Self::ApplyWithoutForce,
            "CREATE" => Self::Create,
            "REPLACE" => Self::Replace,
            "PATCH" => Self::Patch,
            "STATUS" => Self::Status,
            "PATCH_STATUS" => Self::PatchStatus,
            "APPROVAL" => Self::Approval,
            "PATCH_APPROVAL" => Self::PatchApproval,
            "DEBUG" => Self::Debug,
            "RESIZE" => Self::Resize,
            "FINALIZE" => Self::Finalize,
            _ => return None,
        })
    }

    /// Whether the mode writes the status and keeps the spec.
    pub const fn writes_status(self) -> bool {
        matches!(self, Self::Status | Self::PatchStatus) || self.is_approval()
    }

    /// Whether the mode writes the `approval` subresource.
    pub const fn is_approval(self) -> bool {
        matches!(self, Self::Approval | Self::PatchApproval)
    }

    /// Returns the wire value.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "APPLY",
            Self::ApplyWithoutForce => "AGREE",
            Self::Create => "CREATE",
            Self::Replace => "REPLACE",
            Self::Patch => "PATCH",
            Self::Status => "STATUS",
            Self::PatchStatus => "PATCH_STATUS",
            Self::Approval => "APPROVAL",
            Self::PatchApproval => "PATCH_APPROVAL",
            Self::Debug => "DEBUG",
            Self::Resize => "RESIZE",
            Self::Finalize => "FINALIZE",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_values_round_trip() {
        let values = "APPLY AGREE CREATE REPLACE PATCH STATUS PATCH_STATUS APPROVAL PATCH_APPROVAL DEBUG RESIZE FINALIZE";
        for value in values.split(' ') {
            assert_eq!(ApplyMode::parse(value).map(ApplyMode::as_str), Some(value));
        }
        assert_eq!(ApplyMode::parse(""), Some(ApplyMode::Apply));
        assert_eq!(ApplyMode::parse("UPSERT"), None);
    }
}
