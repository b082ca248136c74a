//! `ctl create quota`: a ResourceQuota for a namespace.

use std::collections::BTreeMap;

use model::object;
use proto::v1::{Object, Quantity, ResourceQuota, ResourceQuotaSpec};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;

#[derive(clap::Args)]
pub(super) struct QuotaArgs {
    /// Name of the ResourceQuota
    name: String,
    /// Limits, such as pods=10,requests.cpu=4,limits.memory=8Gi,count/deployments.apps=5
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',')]
    hard: Vec<String>,
    /// Count only pods that match all these scopes, such as BestEffort or NotTerminating
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scopes: Vec<String>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

impl QuotaArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        let mut hard = BTreeMap::new();
        for one in &self.hard {
            let Some((name, text)) = one.split_once('=') else {
                return Err(CtlError::Usage(format!(
                    "--hard {one}: expected NAME=AMOUNT, such as pods=10"
                )));
            };
            let text = text.trim().to_owned();
            if hard.insert(name.trim().to_owned(), Quantity { text }).is_some() {
                return Err(CtlError::Usage(format!("--hard sets {} twice", name.trim())));
            }
        }
        Ok(object::from(ResourceQuota {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(ResourceQuotaSpec {
                hard,
                scopes: self.scopes.clone(),
                ..ResourceQuotaSpec::default()
            }),
            ..ResourceQuota::default()
        }))
    }
}
