//! The pruning flags of `apply` and `diff`: they delete the objects of a set that the manifests no longer contain.

use model::object;
use model::read::Manifest;
use rpc::v1::Prune;

use crate::error::CtlError;

/// The label that identifies the objects of a named set.
const APPLYSET_LABEL: &str = "bulkhead.io/applyset";

/// Selects the set of objects to prune.
#[derive(clap::Args)]
pub(crate) struct PruneArgs {
    /// Delete objects that this field manager applied earlier and that the manifests omit; requires -l or --applyset
    #[arg(long)]
    prune: bool,
    /// Label selector of the objects that --prune may delete; the manifests must have these labels
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// Name of the set that --prune applies to; sets the label bulkhead.io/applyset on every object
    #[arg(long, value_name = "NAME", conflicts_with = "selector")]
    applyset: Option<String>,
}

impl PruneArgs {
    /// Builds the prune options of the request. For a named set, also adds its label to the manifests.
    pub(crate) fn build_request(&self, manifests: &mut [Manifest]) -> Result<Option<Prune>, CtlError> {
        let given = self.selector.is_some() || self.applyset.is_some();
        if self.prune != given {
            let words = match self.prune {
                true => {
                    "--prune needs -l SELECTOR or --applyset NAME: it deletes the matching objects that are in no manifest"
                }
                false => "-l and --applyset only select the objects to prune: add --prune",
            };
            return Err(CtlError::Usage(words.to_owned()));
        }
        let label_selector = match (&self.selector, &self.applyset) {
            (Some(selector), _) => selector.clone(),
            (None, Some(name)) => {
                for manifest in manifests {
                    let labels = &mut object::meta_mut(&mut manifest.object).labels;
                    labels.insert(APPLYSET_LABEL.to_owned(), name.clone());
                }
                format!("{APPLYSET_LABEL}={name}")
            }
            (None, None) => return Ok(None),
        };
        Ok(Some(Prune {
            label_selector,
            namespaces: Vec::new(),
        }))
    }
}
