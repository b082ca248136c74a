//! Diagnoses a run when it exits, while its specification, its log and its image still exist.

use std::sync::Arc;

use runtime::monitor::protocol::Evidence;

use super::execute::blocking;
use crate::pod::actor::{Actor, StepError};
use crate::pod::diagnosis::{self, RunInputs};
use crate::pod::oci::container;
use crate::pod::state::record::Termination;

impl Actor {
    /// Adds the diagnosis to a run's termination, and its audited system calls to the container's record.
    pub(super) async fn diagnose_termination(
        &mut self,
        name: &str,
        end: &mut Termination,
        evidence: Option<Evidence>,
    ) -> Result<(), StepError> {
        let has_failed = end.code != 0;
        let spec = self.live.get(name).and_then(|live| live.spec.clone());
        let audited = evidence.as_ref().and_then(|evidence| evidence.audited.clone());
        // The usual successful run costs nothing.
        if let (Some(pod), Some(spec)) = (&self.pod, spec)
            && (has_failed || evidence.is_some())
        {
            let logs = container::log_dir(&self.node.settings, pod, &self.uid, name);
            let inputs = RunInputs {
                pod: Arc::clone(pod),
                container: name.to_owned(),
                spec,
                sandbox: self.sandbox.clone(),
                evidence: evidence.unwrap_or_default(),
                log: Some(logs.join(format!("{}.log", end.number))),
            };
            end.diagnosis = blocking(move || inputs.diagnose_exited(has_failed)).await?;
        }
        // This comes last, because the step is repeated after an error.
        if let Some(counts) = audited {
            diagnosis::add_counts(
                self.record.container(name).audited.get_or_insert_default(),
                &counts,
            );
        }
        Ok(())
    }
}
