//! `ctl create poddisruptionbudget`: limits how many pods may be unavailable during a drain.

use model::object;
use model::selector::Labels;
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, LabelSelector, Object, PodDisruptionBudget, PodDisruptionBudgetSpec};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;

#[derive(clap::Args)]
pub(super) struct BudgetArgs {
    /// Name of the PodDisruptionBudget
    name: String,
    /// Labels of the protected pods, such as app=web
    #[arg(long, value_name = "LABELS")]
    selector: String,
    /// Pods that must stay ready, such as 2 or 50%
    #[arg(
        long,
        value_name = "N",
        required_unless_present = "max_unavailable",
        conflicts_with = "max_unavailable"
    )]
    min_available: Option<String>,
    /// Pods that may be unavailable, such as 1 or 25%
    #[arg(long, value_name = "N")]
    max_unavailable: Option<String>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

impl BudgetArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        Ok(object::from(PodDisruptionBudget {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(PodDisruptionBudgetSpec {
                selector: Some(parse_selector(&self.selector)?),
                min_available: self.min_available.as_deref().map(parse_int_or_percent),
                max_unavailable: self.max_unavailable.as_deref().map(parse_int_or_percent),
                ..PodDisruptionBudgetSpec::default()
            }),
            ..PodDisruptionBudget::default()
        }))
    }
}

/// Parses a number or a percentage. The server rejects any other string.
fn parse_int_or_percent(text: &str) -> IntOrString {
    let number = text.parse().map(Value::Number);
    IntOrString {
        value: Some(number.unwrap_or_else(|_| Value::Text(text.to_owned()))),
    }
}

/// Parses an equality-based selector. Other operators need a manifest.
fn parse_selector(text: &str) -> Result<LabelSelector, CtlError> {
    Labels::parse(text).map_err(|error| CtlError::Usage(format!("--selector {text}: {error}")))?;
    let pairs = text.split(',').map(|pair| {
        let (key, value) = pair.split_once('=')?;
        let value = value.trim_start_matches('=').trim();
        (!key.ends_with('!')).then(|| (key.trim().to_owned(), value.to_owned()))
    });
    let labels: Option<_> = pairs.collect();
    let match_labels = labels.ok_or_else(|| {
        let message = format!("--selector {text}: expected KEY=VALUE pairs, such as app=web,tier=a");
        CtlError::Usage(message)
    })?;
    Ok(LabelSelector {
        match_labels,
        ..LabelSelector::default()
    })
}
