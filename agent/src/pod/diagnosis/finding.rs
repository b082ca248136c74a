//! A finding, and the manifest changes that findings propose.

use model::text::escape_unprintable;
use rpc::v1::IsolationFinding;
use serde::{Deserialize, Serialize};

use super::RunFacts;

/// One way in which an isolation layer restricted a run. The string fields are those of [`IsolationFinding`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Finding {
    pub(super) layer: String,
    pub(super) reason: String,
    pub(super) summary: String,
    pub(super) evidence: Vec<String>,
    pub(super) fix: String,
    pub(super) patch: String,
    /// Programs usually continue after this restriction, so it is not presented as the cause of a failure.
    pub(super) is_usually_harmless: bool,
    /// The finding contains text from the container's log, which needs a separate permission.
    pub(super) quotes_output: bool,
}

/// A change that lifts a restriction.
pub(super) struct Remedy {
    pub(super) fix: String,
    pub(super) patch: String,
}

impl Finding {
    pub(super) fn new(
        layer: &str,
        reason: &str,
        summary: String,
        evidence: Vec<String>,
        remedy: Remedy,
    ) -> Self {
        Self {
            layer: layer.to_owned(),
            reason: reason.to_owned(),
            summary,
            evidence,
            fix: remedy.fix,
            patch: remedy.patch,
            ..Self::default()
        }
    }

    /// Converts the finding for clients. `run` names the run that it is about. Control characters from a container are escaped.
    pub(super) fn into_api(self, container: &str, run: &str, is_failing: bool) -> IsolationFinding {
        let escape = |text: &String| escape_unprintable(text);
        let is_error = is_failing && !self.is_usually_harmless;
        IsolationFinding {
            container: container.to_owned(),
            layer: self.layer,
            severity: if is_error { "error" } else { "info" }.to_owned(),
            reason: self.reason,
            summary: format!("{} ({run})", escape(&self.summary)),
            evidence: self.evidence.iter().map(escape).collect(),
            fix: escape(&self.fix),
            patch: self.patch,
        }
    }
}

impl Remedy {
    /// A remedy outside the manifest.
    pub(super) fn without_patch(fix: String) -> Self {
        Self {
            fix,
            patch: String::new(),
        }
    }

    /// A change to the pod's annotations.
    pub(super) fn annotate(fix: String, key: &str, value: &str) -> Self {
        Self {
            fix,
            patch: format!("metadata:\n  annotations:\n    {key}: \"{value}\"\n"),
        }
    }

    /// A change to the pod's spec. `fields` is YAML.
    pub(super) fn change_spec(fix: String, fields: &str) -> Self {
        Self {
            fix,
            patch: format!("spec:\n{}", indent(fields, 2)),
        }
    }

    /// A change to the container. `fields` is YAML.
    pub(super) fn change_container(fix: String, facts: &RunFacts<'_>, fields: &str) -> Self {
        Self::change_spec(fix, &container_entry(facts, fields))
    }

    /// Adds capabilities, which are named without `CAP_`. Both lists are atomic, so the patch repeats their other entries.
    pub(super) fn add_capabilities(facts: &RunFacts<'_>, names: &[String]) -> Self {
        let context = facts.container.security_context.as_ref();
        let sets = context
            .and_then(|context| context.capabilities.clone())
            .unwrap_or_default();
        let others = |list: &[String]| {
            let is_other = |one: &&String| !names.iter().any(|name| name == one.trim_start_matches("CAP_"));
            Vec::from_iter(list.iter().filter(is_other).cloned())
        };
        let (added, dropped) = ([others(&sets.add), names.to_vec()].concat(), others(&sets.drop));
        let mut fields = format!(
            "securityContext:\n  capabilities:\n    add: [{}]",
            added.join(", ")
        );
        if dropped != sets.drop {
            fields.push_str(&format!("\n    drop: [{}]", dropped.join(", ")));
        }
        let fix = format!("add {} to securityContext.capabilities.add", names.join(" and "));
        Self::change_container(fix, facts, &fields)
    }
}

/// Returns the YAML of a pod spec's list with one entry: the container with these fields.
pub(super) fn container_entry(facts: &RunFacts<'_>, fields: &str) -> String {
    let name = &facts.container.name;
    let mut init = facts.pod.spec.iter().flat_map(|spec| &spec.init_containers);
    let mut ephemeral = facts.pod.spec.iter().flat_map(|spec| &spec.ephemeral_containers);
    let list = match (
        init.any(|one| one.name == *name),
        ephemeral.any(|one| one.name == *name),
    ) {
        (true, _) => "initContainers",
        (_, true) => "ephemeralContainers",
        _ => "containers",
    };
    format!("{list}:\n  - name: \"{name}\"\n{}", indent(fields, 4))
}

/// Formats a count such as `1 call` or `3 calls`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn indent(text: &str, width: usize) -> String {
    let lines = Vec::from_iter(text.lines().map(|line| format!("{:width$}{line}\n", "")));
    lines.concat()
}
