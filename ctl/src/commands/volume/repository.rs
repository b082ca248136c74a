//! `ctl volume repository`: creates a BackupRepository together with its Secret.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use model::kinds::volume_operations::{
    ACCESS_KEY_ENTRY, CLIENT_CERTIFICATE_ENTRY, PASSWORD_ENTRY, SECRET_KEY_ENTRY, uses_keys,
};
use model::object;
use proto::v1::backup_repository_spec::Location;
use proto::v1::{
    BackupBucket, BackupRepository, BackupRepositorySpec, BackupRetention, Object, ObjectMeta, Secret,
};

use crate::backup::credentials::{AccessKey, role_from_environment};
use crate::backup::s3::{SESSION_TOKEN, parse_location};
use crate::cluster::Cluster;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::manifest_files;
use crate::output::Output;

#[derive(clap::Args)]
pub(super) struct RepositoryArgs {
    /// Name of the BackupRepository. In the namespace kube-system, it serves all namespaces
    name: String,
    /// s3:https://HOST/BUCKET[/PREFIX] with the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a directory on the nodes
    location: String,
    /// File with the password that encrypts the backups. Keep it outside the cluster too
    #[arg(long, value_name = "FILE")]
    password_file: PathBuf,
    /// Region of the S3 bucket [default: us-east-1]
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// PEM certificates that verify the S3 server, instead of the nodes' root certificates
    #[arg(long, value_name = "FILE")]
    ca_bundle: Option<PathBuf>,
    /// PEM file with a client certificate for the S3 server, and its key
    #[arg(long, value_name = "FILE")]
    tls_client_cert: Option<PathBuf>,
    /// Place of the bucket's name in requests: DNS for virtual-hosted URLs [default: Auto]
    #[arg(long, value_name = "STYLE", value_parser = ["Auto", "DNS", "Path"])]
    bucket_lookup: Option<String>,
    /// Source of the S3 credentials. InstanceRole is allowed only in kube-system [default: Keys]
    #[arg(long, value_name = "SOURCE", value_parser = ["Keys", "Anonymous", "InstanceRole"])]
    authentication: Option<String>,
    /// Back up all claims at these times, in cron format and UTC
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Keep this number of the newest snapshots of each claim and tag [default without --keep flags: keep all]
    #[arg(long, value_name = "N")]
    keep_last: Option<u16>,
    /// Keep one snapshot for each of this number of hours
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u16>,
    /// Keep one snapshot for each of this number of days
    #[arg(long, value_name = "N")]
    keep_daily: Option<u16>,
    /// Keep one snapshot for each of this number of weeks
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u16>,
    /// Keep one snapshot for each of this number of months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u16>,
    #[command(flatten)]
    options: CreateOptions,
}

pub(super) async fn run(args: RepositoryArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (objects, namespace) = (args.build()?, Some(cluster.namespace.as_str()));
    let open = || Ok(cluster.clone());
    args.options
        .create("create", objects, open, namespace, out)
        .await?;
    Ok(())
}

impl RepositoryArgs {
    fn build(&self) -> Result<Vec<Object>, CtlError> {
        let password = read(&self.password_file)?;
        if str::from_utf8(&password).is_ok_and(|text| text.trim().is_empty()) {
            let path = self.password_file.display();
            return Err(CtlError::rejected(format!(
                "{path} must contain a password as text, such as the output of `openssl rand -base64 32`"
            )));
        }
        let mut data = BTreeMap::from([(PASSWORD_ENTRY.to_owned(), password)]);
        let location = self.location()?;
        if let Some(path) = &self.tls_client_cert {
            data.insert(CLIENT_CERTIFICATE_ENTRY.to_owned(), read(path)?);
        }
        if matches!(&location, Location::S3(bucket) if uses_keys(bucket)) {
            let key = AccessKey::from_environment()?;
            data.insert(ACCESS_KEY_ENTRY.to_owned(), key.id.into_bytes());
            data.insert(SECRET_KEY_ENTRY.to_owned(), key.secret.into_bytes());
            let token = Some(key.session_token).filter(|token| !token.is_empty());
            data.extend(token.map(|token| (SESSION_TOKEN.to_owned(), token.into_bytes())));
        }
        let secret_name = format!("backup-{}", self.name);
        let named = |name: &str| ObjectMeta {
            name: name.to_owned(),
            ..ObjectMeta::default()
        };
        let secret = Secret {
            metadata: Some(named(&secret_name)),
            data,
            ..Secret::default()
        };
        let repository = BackupRepository {
            metadata: Some(named(&self.name)),
            spec: Some(BackupRepositorySpec {
                location: Some(location),
                secret_name,
                schedule: self.schedule.clone().unwrap_or_default(),
                retention: self.retention(),
                ..BackupRepositorySpec::default()
            }),
            ..BackupRepository::default()
        };
        Ok(vec![object::from(secret), object::from(repository)])
    }

    fn location(&self) -> Result<Location, CtlError> {
        let usage = |message: &str| Err(CtlError::Usage(message.to_owned()));
        match parse_location(&self.location) {
            Some(url) => Ok(Location::S3(BackupBucket {
                url,
                region: self.region.clone().unwrap_or_default(),
                ca_bundle: self
                    .ca_bundle
                    .as_deref()
                    .map(read)
                    .transpose()?
                    .unwrap_or_default(),
                assume_role: role_from_environment(),
                bucket_lookup: self.bucket_lookup.clone().unwrap_or_default(),
                authentication: self.authentication.clone().unwrap_or_default(),
            })),
            None if !self.location.starts_with('/') => {
                usage("the location must be s3:https://HOST/BUCKET[/PREFIX] or an absolute path")
            }
            None if self.region.is_some() || self.ca_bundle.is_some() => {
                usage("--region and --ca-bundle apply only to an S3 location")
            }
            None if self.tls_client_cert.is_some()
                || self.bucket_lookup.is_some()
                || self.authentication.is_some() =>
            {
                usage("--tls-client-cert, --bucket-lookup and --authentication apply only to an S3 location")
            }
            None => Ok(Location::Directory(self.location.clone())),
        }
    }

    fn retention(&self) -> Option<BackupRetention> {
        let rules = [
            self.keep_last,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
            self.keep_monthly,
        ];
        let [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly] =
            rules.map(|rule| rule.map_or(0, i32::from));
        rules.iter().any(Option::is_some).then_some(BackupRetention {
            keep_last,
            keep_hourly,
            keep_daily,
            keep_weekly,
            keep_monthly,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CtlError> {
    manifest_files::load(path).map(|(_, content)| content)
}
