//! Selects the objects for a subcommand: by name, by label selector, or all of a kind.

use model::{Kind, object};
use proto::state::v1::Key;

use crate::cluster::{Cluster, Query};
use crate::custom_resources;
use crate::error::CtlError;
use crate::target::{self, Targets};

/// The flags that select objects instead of names.
#[derive(clap::Args)]
pub(crate) struct SelectionArgs {
    /// Select objects by label, such as app=web,tier!=db
    #[arg(
        short = 'l',
        long,
        value_name = "SELECTOR",
        default_value = "",
        hide_default_value = true
    )]
    selector: String,
    /// Select all objects of the kind in the namespace
    #[arg(long)]
    all: bool,
}

impl SelectionArgs {
    /// Returns whether `-l` or `--all` is set.
    pub(crate) fn is_set(&self) -> bool {
        self.all || !self.selector.is_empty()
    }

    /// Returns the keys of the named objects, or of the objects of the named kinds that the flags select.
    pub(crate) async fn resolve_keys(
        &self,
        arguments: &[String],
        cluster: &Cluster,
    ) -> Result<Vec<Key>, CtlError> {
        let chosen = self.is_set();
        custom_resources::fetch_crds_if_needed(arguments, cluster).await?;
        let kinds = match target::parse(arguments)? {
            Targets::Named(_) if chosen => {
                let message = "name objects, or give -l SELECTOR or --all, not both";
                return Err(CtlError::Usage(message.to_owned()));
            }
            Targets::Named(named) => {
                let key = |(kind, name)| target::key(kind, &cluster.namespace, name);
                return Ok(named.into_iter().map(key).collect());
            }
            Targets::Kinds(kinds) => kinds,
        };
        if !chosen {
            let message = "name objects, or give -l SELECTOR or --all";
            return Err(CtlError::Usage(message.to_owned()));
        }
        let mut keys = Vec::new();
        for kind in kinds {
            if *kind == Kind::Event {
                let message =
                    "events cannot be selected: the cluster creates them, and they expire automatically";
                return Err(CtlError::Usage(message.to_owned()));
            }
            let query = Query {
                kind: kind.as_str().to_owned(),
                namespace: match kind.namespaced() {
                    true => cluster.namespace.clone(),
                    false => String::new(),
                },
                labels: self.selector.clone(),
                fields: kind.field_selector(""),
            };
            keys.extend(cluster.list(&query).await?.items.iter().map(object::key));
        }
        Ok(keys)
    }
}
