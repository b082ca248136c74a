//! `ctl create acmeissuer`: names the ACME server and the account for automatic HTTPS.

use std::path::{Path, PathBuf};

use model::kinds::acme::{HTTP_01, SECRET_ENTRY, SECRET_NAMESPACE, TLS_ALPN_01};
use model::object;
use proto::v1::{AcmeExternalAccountBinding, AcmeIssuer, AcmeIssuerSpec, Object, Secret};

use super::metadata_with_name;
use crate::cluster::Cluster;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::manifest_files;
use crate::output::Output;

#[derive(clap::Args)]
pub(super) struct AcmeIssuerArgs {
    /// Name of the issuer, which Ingresses and Gateways put into the annotation acme.bulkhead.io/issuer
    name: String,
    /// URL of the certificate authority's ACME directory
    #[arg(long, value_name = "URL")]
    directory: String,
    /// Address at which the certificate authority can contact you
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Agree to the certificate authority's terms of service
    #[arg(long, required = true)]
    agree_to_terms: bool,
    /// PEM certificates that verify the ACME server, instead of the controller's root certificates
    #[arg(long, value_name = "FILE")]
    ca_bundle: Option<PathBuf>,
    /// Key identifier of an external account binding
    #[arg(long, value_name = "ID", requires = "eab_key_file")]
    eab_key_id: Option<String>,
    /// File with the base64url MAC key of an external account binding
    #[arg(long, value_name = "FILE", requires = "eab_key_id")]
    eab_key_file: Option<PathBuf>,
    /// Challenge types in order of preference [default: HTTP-01,TLS-ALPN-01]
    #[arg(long, value_name = "TYPE", value_delimiter = ',', value_parser = [HTTP_01, TLS_ALPN_01])]
    challenge: Vec<String>,
    #[command(flatten)]
    made: CreateOptions,
}

impl AcmeIssuerArgs {
    /// Creates the issuer together with the Secret of its external account binding.
    pub(super) async fn run(
        self,
        open: impl FnOnce() -> Result<Cluster, CtlError>,
        out: &mut Output,
    ) -> Result<(), CtlError> {
        let open = || {
            let mut cluster = open()?;
            SECRET_NAMESPACE.clone_into(&mut cluster.namespace);
            Ok(cluster)
        };
        self.made
            .create("create", self.build()?, open, Some(SECRET_NAMESPACE), out)
            .await?;
        Ok(())
    }

    fn build(&self) -> Result<Vec<Object>, CtlError> {
        let secret_name = format!("acme-eab-{}", self.name);
        let mac_key = self.eab_key_file.as_deref().map(read).transpose()?;
        let secret = mac_key.map(|key| Secret {
            metadata: Some(metadata_with_name(&secret_name)),
            data: [(SECRET_ENTRY.to_owned(), key)].into(),
            ..Secret::default()
        });
        let binding = self
            .eab_key_id
            .clone()
            .map(|key_id| AcmeExternalAccountBinding { key_id, secret_name });
        let issuer = AcmeIssuer {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(AcmeIssuerSpec {
                directory: self.directory.clone(),
                email: self.email.clone().unwrap_or_default(),
                agree_to_terms: self.agree_to_terms,
                ca_bundle: self
                    .ca_bundle
                    .as_deref()
                    .map(read)
                    .transpose()?
                    .unwrap_or_default(),
                external_account_binding: binding,
                challenges: self.challenge.clone(),
            }),
            ..AcmeIssuer::default()
        };
        Ok(secret
            .map(object::from)
            .into_iter()
            .chain([object::from(issuer)])
            .collect())
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CtlError> {
    manifest_files::load(path).map(|(_, content)| content)
}
