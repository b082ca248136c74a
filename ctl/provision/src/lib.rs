//! `ctl cluster apply`: creates and changes a cluster over SSH, from a file that lists its hosts.
//!
//! [`Provisioner`] is the entry point. It observes the hosts, passes the facts to a pure planner, and executes the resulting [`Plan`].
//! The crate prints nothing and never connects to the cluster's API. docs/internals/cluster-apply.md explains the design.

mod backups;
mod contexts;
mod env_file;
mod error;
mod execute;
mod facts;
mod file;
mod journal;
mod observe;
mod plan;
mod release;
mod ssh;
mod test_pod;
#[cfg(test)]
mod tests;

use futures_util::{StreamExt, stream};

pub use contexts::{Contexts, certificate_expiry};
pub use error::ProvisionError;
pub use execute::CheckOptions;
pub use file::ClusterFile;
pub use plan::{Plan, Sequel, Step};
pub use ssh::SshOptions;

use crate::facts::Facts;
use crate::release::Release;
use crate::ssh::Session;

/// Hosts that are worked on at once. By default, the sshd of a jump host drops connections when ten are unauthenticated.
const PARALLEL_HOSTS_MAX: usize = 8;

/// A verified release, and a locked session with every host of a cluster file.
pub struct Provisioner {
    file: ClusterFile,
    contexts: Contexts,
    release: Release,
    /// In the order of the file's hosts.
    sessions: Vec<Session>,
}

/// A plan with the facts that it is based on.
pub struct Proposal {
    /// The steps to show to the user.
    pub plan: Plan,
    facts: Facts,
}

impl Provisioner {
    /// Verifies the release and locks the hosts. Every host must be reachable, because any of them may have the cluster's only data.
    pub async fn connect(
        file: ClusterFile,
        contexts: Contexts,
        ssh: &SshOptions,
    ) -> Result<Self, ProvisionError> {
        let release = Release::open(&file.release).await?;
        let mut results = in_parallel(file.hosts.iter().map(|host| Session::open(&host.ssh, ssh))).await;
        // Prompts of concurrent ssh processes would compete for the terminal, so these connections are opened one at a time.
        for (host, result) in file.hosts.iter().zip(&mut results) {
            if ssh.has_terminal && result.as_ref().is_err_and(ssh::needs_prompt) {
                *result = Session::open_with_prompts(&host.ssh, ssh).await;
            }
        }
        let sessions = error::collect(results)?;
        Ok(Self {
            file,
            contexts,
            release,
            sessions,
        })
    }

    /// Observes the hosts and the cluster, and returns the steps that would make them match the file.
    pub async fn plan(&self) -> Result<Proposal, ProvisionError> {
        let mut facts = observe::observe(&self.file, &self.sessions, &self.release).await?;
        // The file's objects and settings may need the new release, and must not block a rollback.
        if !plan::changes_release(&self.file, &facts) {
            observe::check_values(&self.file, &self.sessions, &facts).await?;
            if let Some(cluster) = &mut facts.cluster {
                observe::observe_configuration(&self.file, &self.sessions[cluster.observer], cluster).await?;
            }
        }
        (facts.context, facts.warnings) = self.contexts.observe(&self.file.name, facts.cluster.as_ref())?;
        let plan = plan::plan(&self.file, &facts).map_err(ProvisionError::Refused)?;
        Ok(Proposal { plan, facts })
    }

    /// Waits until the hosts have released their locks. Dropping the value also releases them, but slightly later.
    pub async fn close(self) {
        in_parallel(self.sessions.into_iter().map(Session::close)).await;
    }
}

/// Runs all futures to completion, a limited number at a time, and returns their results in order.
async fn in_parallel<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    stream::iter(futures).buffered(PARALLEL_HOSTS_MAX).collect().await
}
