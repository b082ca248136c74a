//! Predicts how manifests or the objects of a Kubernetes cluster would behave on Bulkhead.
//!
//! Start at [`check`], which needs no cluster and does no I/O. It parses the input as `ctl apply` does, and admits the objects to a new
//! cluster in memory with the controller's own rules. [`kubernetes::export`] reads the input from a Kubernetes API server.
//! [`upgrade`] predicts the effect of an upgrade on the objects of a Bulkhead cluster.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cluster;
mod isolation;
pub mod kubernetes;
pub mod report;
pub mod upgrade;

use std::collections::BTreeMap;

use model::crd::Definitions;
use model::read::{self, Manifest, ManifestErrors, ObjectError, SurveyedObject};
use model::{Kind, default, object};

pub use cluster::ClusterError;
use cluster::OfflineCluster;
use report::{Finding, ObjectReport, Report, Severity};

/// The Service range of a cluster that was created without `--service-cidr`.
pub const DEFAULT_SERVICE_CIDR: &str = "10.96.0.0/16";

/// YAML or JSON text with any number of objects.
#[derive(Clone, Debug)]
pub struct Source {
    /// The name of the file. `None` for an object from a cluster, whose findings have no position.
    pub file: Option<String>,
    /// The content.
    pub bytes: Vec<u8>,
}

/// The assumptions about the target.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// The namespace of objects that specify none. `None`: `default`.
    pub namespace: Option<&'a str>,
    /// The cluster's range of Service addresses.
    pub service_cidr: &'a str,
}

/// Checks the objects of all sources together, as one apply to a new cluster.
pub fn check(sources: &[Source], options: Options<'_>) -> Result<Report, ClusterError> {
    let mut cluster = OfflineCluster::new(options.service_cidr)?;
    let mut report = Report::default();
    let parsed = parse(
        sources,
        options.namespace.unwrap_or(default::NAMESPACE),
        &mut report,
    );
    let parsed = remove_duplicates(parsed, &mut report);
    let manifests: Vec<&Manifest> = parsed.iter().map(|(_, manifest)| manifest).collect();
    report.assumed_namespaces = cluster.create_missing_namespaces(&manifests);
    let outcomes = cluster.apply(&manifests);
    for ((index, manifest), outcome) in parsed.iter().zip(outcomes) {
        let entry = &mut report.objects[*index];
        let mut add = |severity, (path, message): (String, String)| {
            entry.add(severity, manifest.error_at(&path, &message));
        };
        match outcome {
            Err(refusals) => refusals.into_iter().for_each(|it| add(Severity::Error, it)),
            Ok(stored) => {
                let warnings = cluster.warnings(&stored).into_iter();
                warnings.for_each(|it| add(Severity::Warning, it));
                let effects = isolation::analyze(cluster.state(), &manifest.object, &stored.object);
                let conflicts = effects.conflicts.into_iter();
                conflicts.for_each(|it| add(Severity::Isolation, it));
                entry.defaults = effects.defaults;
            }
        }
    }
    Ok(report)
}

/// Adds every object to the report. Returns the valid ones, each with its index in the report.
fn parse(sources: &[Source], namespace: &str, report: &mut Report) -> Vec<(usize, Manifest)> {
    let definitions = collect_definitions(sources);
    let mut parsed = Vec::new();
    for source in sources {
        let file = source.file.as_deref().unwrap_or_default();
        let survey = read::survey(file, &source.bytes, &definitions);
        if survey.has_other_content && survey.objects.is_empty() {
            report.other_files.push(file.to_owned());
        }
        for surveyed in survey.objects {
            let (entry, manifest) = to_report(source, surveyed, namespace);
            parsed.extend(manifest.map(|manifest| (report.objects.len(), manifest)));
            report.objects.push(entry);
        }
        if let Some(first) = survey.errors.errors.first() {
            let mut entry = ObjectReport::new(source.file.clone(), first.line);
            add_errors(&mut entry, survey.errors);
            report.objects.push(entry);
        }
    }
    parsed
}

fn collect_definitions(sources: &[Source]) -> Definitions {
    let mut definitions = Definitions::default();
    let word = Kind::CustomResourceDefinition.as_str().as_bytes();
    for Source { bytes, .. } in sources {
        // Only files that may have a CRD are parsed twice. The search cannot see into UTF-16, which has zero bytes.
        if bytes.contains(&0) || bytes.windows(word.len()).any(|part| part == word) {
            read::collect_definitions("", bytes, &mut definitions);
        }
    }
    definitions
}

fn to_report(source: &Source, surveyed: SurveyedObject, namespace: &str) -> (ObjectReport, Option<Manifest>) {
    let mut entry = ObjectReport {
        api_version: surveyed.api_version,
        kind: surveyed.kind,
        namespace: surveyed.namespace,
        name: surveyed.name,
        ..ObjectReport::new(source.file.clone(), surveyed.line)
    };
    match surveyed.result {
        Ok(mut manifest) => {
            let is_namespaced = object::kind(&manifest.object).namespaced();
            let meta = object::meta_mut(&mut manifest.object);
            if is_namespaced && meta.namespace.is_empty() {
                namespace.clone_into(&mut meta.namespace);
            }
            entry.namespace.clone_from(&meta.namespace);
            return (entry, Some(manifest));
        }
        Err(ObjectError::Fields(errors)) => add_errors(&mut entry, errors),
        Err(ObjectError::Kind(mut errors)) => {
            for error in &mut errors.errors {
                error
                    .message
                    .push_str(match error.message.starts_with("unknown kind") {
                        true => "; if it is a custom resource, check its CRD together with it",
                        false => "; remove the object",
                    });
            }
            add_errors(&mut entry, errors);
        }
    }
    (entry, None)
}

fn add_errors(entry: &mut ObjectReport, errors: ManifestErrors) {
    for error in errors.errors {
        entry.add(Severity::Error, error);
    }
    if errors.more > 0 {
        entry.findings.push(Finding {
            severity: Severity::Error,
            line: None,
            column: None,
            path: String::new(),
            message: format!("and {} more errors", errors.more),
        });
    }
}

/// Refuses every later definition of an object.
fn remove_duplicates(mut parsed: Vec<(usize, Manifest)>, report: &mut Report) -> Vec<(usize, Manifest)> {
    let mut first_places = BTreeMap::new();
    parsed.retain(|(index, manifest)| {
        let key = object::key(&manifest.object);
        if key.name.is_empty() {
            return true; // the name is generated
        }
        let first = first_places.entry((key.kind, key.namespace, key.name));
        let (first_index, place) =
            first.or_insert_with(|| (*index, format!("{}:{}", manifest.file, manifest.line)));
        let is_first = first_index == index;
        if !is_first {
            let message = format!("is also defined at {place}; check alternative versions separately");
            let error = manifest.error_at("metadata.name", &message);
            report.objects[*index].add(Severity::Error, error);
        }
        is_first
    });
    parsed
}

#[cfg(test)]
mod tests;
