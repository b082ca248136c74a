//! The result of a check. Its JSON form is the output of `ctl check -o json`.

use model::Kind;
use model::read::ManifestError;
use serde::Serialize;

/// The result for all input.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The objects, in input order. The syntax errors of a file form an entry without a kind.
    pub objects: Vec<ObjectReport>,
    /// The namespaces that objects use and that the input does not define. The check assumes that they exist.
    pub assumed_namespaces: Vec<String>,
    /// The files that contain no Kubernetes objects.
    pub other_files: Vec<String>,
    /// The input that could not be checked.
    pub unchecked: Vec<Unchecked>,
}

impl Report {
    /// Counts the objects with this verdict.
    pub fn count(&self, verdict: Verdict) -> usize {
        let objects = self.objects.iter();
        objects.filter(|object| object.verdict == verdict).count()
    }
}

/// A file or a resource type that could not be read.
#[derive(Clone, Debug, Serialize)]
pub struct Unchecked {
    /// The path, or the resource with its group.
    pub subject: String,
    /// The cause and its fix.
    pub reason: String,
}

/// The result for one object.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectReport {
    /// The API group and version.
    pub api_version: String,
    /// The kind.
    pub kind: String,
    /// The namespace. Empty for a cluster-scoped object, and for an invalid object that specifies none.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// The file that contains the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The line of that file on which the object begins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u32>,
    /// The most severe consequence of the findings.
    pub verdict: Verdict,
    /// The problems.
    pub findings: Vec<Finding>,
    /// The stricter defaults that apply to the object's pods, because the manifest does not set the field.
    pub defaults: Vec<StricterDefault>,
}

impl ObjectReport {
    pub(crate) fn new(file: Option<String>, line: u32) -> Self {
        Self {
            line: file.is_some().then_some(line),
            file,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, severity: Severity, error: ManifestError) {
        let ManifestError { path, message, .. } = error;
        let is_secret = self.kind == Kind::Secret.as_str();
        let has_position = self.file.is_some();
        self.verdict = self.verdict.max(match severity {
            Severity::Error => Verdict::Refused,
            Severity::Isolation | Severity::Warning => Verdict::Affected,
        });
        self.findings.push(Finding {
            severity,
            line: has_position.then_some(error.line),
            column: has_position.then_some(error.column),
            message: match is_secret && (path.starts_with("data") || path.starts_with("stringData")) {
                true => without_value(message),
                false => message,
            },
            path,
        });
    }
}

/// Removes the part of a message that quotes a Secret's value. Reports end up in CI logs and tickets.
fn without_value(message: String) -> String {
    if !message.contains(['"', '`']) {
        return message;
    }
    match message.split([',', ':', '"', '`']).next().unwrap_or_default() {
        problem @ "must be a string" => format!("{problem}: put the value in quotes"),
        problem @ "must be base64" => format!("{problem}; plain text goes into stringData"),
        problem => format!("{} (the value is not shown)", problem.trim_end()),
    }
}

/// How an object would behave, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// An apply accepts it, and the check has found no problem.
    #[default]
    Accepted,
    /// An apply accepts it, but it would not work as in Kubernetes.
    Affected,
    /// An apply rejects it.
    Refused,
}

/// One problem of an object.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The type of the problem.
    pub severity: Severity,
    /// The 1-based line of the field, or of its nearest parent in the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u32>,
    /// The 1-based column.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub column: Option<u32>,
    /// The path of the field. Empty if the problem concerns the whole object.
    pub path: String,
    /// The problem and its fix.
    pub message: String,
}

/// The type of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// An apply rejects the object.
    Error,
    /// An apply prints this warning, or the object's pods cannot be created.
    Warning,
    /// The manifest uses something that a stricter default prevents.
    Isolation,
}

/// A default that isolates pods more than in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum StricterDefault {
    /// The pod has its own user namespace.
    UserNamespace,
    /// A container has the default seccomp filter.
    Seccomp,
    /// A container has `no_new_privs`.
    NoNewPrivileges,
    /// A container lacks `NET_RAW`, `MKNOD` and `AUDIT_WRITE`.
    FewerCapabilities,
    /// The containers have the default pids limit.
    PidsLimit,
    /// The pod gets no token for its `default` ServiceAccount.
    NoToken,
}

impl StricterDefault {
    /// Returns the effect, and the setting that removes it.
    pub fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::UserNamespace => ("user namespace", "hostUsers: true"),
            Self::Seccomp => ("seccomp filter", "seccompProfile: {type: Unconfined}"),
            Self::NoNewPrivileges => ("no_new_privs", "allowPrivilegeEscalation: true"),
            Self::FewerCapabilities => ("no NET_RAW, MKNOD, AUDIT_WRITE", "capabilities: {add: [NAME]}"),
            Self::PidsLimit => ("pids limit", "the pod annotation bulkhead.io/pids-limit"),
            Self::NoToken => ("no ServiceAccount token", "automountServiceAccountToken: true"),
        }
    }
}
