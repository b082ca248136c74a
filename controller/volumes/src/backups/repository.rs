//! Resolves the name of a BackupRepository, and builds its location and credentials for a node. Pure.

use std::collections::BTreeSet;

use model::kinds::volume_operations::{
    ACCESS_KEY_ENTRY, CLIENT_CERTIFICATE_ENTRY, PASSWORD_ENTRY, SECRET_KEY_ENTRY, SHARED_NAMESPACE,
    uses_keys, validate_authentication,
};
use model::{Kind, object};
use proto::v1::backup_repository_spec::Location;
use proto::v1::{BackupRepository, BackupRepositorySpec, Object, Secret, VolumeBackup};
use rpc::v1::{ResticBucket, ResticRepository};
use state::State;
use state::key::ObjectKey;
use state::record::millis;

use super::job::Worker;
use crate::queue;

/// The optional entry of the Secret for temporary credentials.
const SESSION_TOKEN_ENTRY: &str = "AWS_SESSION_TOKEN";

/// A stored BackupRepository.
#[derive(Clone, Copy)]
pub(super) struct Repository<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) spec: &'a BackupRepositorySpec,
}

/// The location and the credentials of a restic repository, before a node is chosen to receive them.
pub(super) struct Access {
    repository: ResticRepository,
    /// The BackupRepository.
    pub(super) owner: ObjectKey,
    excluded_nodes: Vec<String>,
}

impl Access {
    pub(super) fn excludes(&self, node: &str) -> bool {
        self.excluded_nodes.iter().any(|excluded| excluded == node)
    }

    pub(super) fn is_directory(&self) -> bool {
        self.repository.s3.is_none()
    }

    /// Returns the nodes that have written the snapshots of the stored VolumeBackups to this BackupRepository.
    pub(super) fn earlier_recipients<'a>(&self, state: &'a State) -> BTreeSet<&'a str> {
        let nodes = queue::operations(state).filter_map(|(_, stored)| {
            let backup = object::of::<VolumeBackup>(stored)?;
            let (spec, status) = (backup.spec.as_ref()?, backup.status.as_ref()?);
            let used = Repository::used_by(state, stored, &spec.repository)?;
            (*used.key == self.owner && !status.snapshot.is_empty()).then_some(status.node.as_str())
        });
        nodes.collect()
    }

    /// Returns the worker for the jobs on a node, or the reason why that node must not receive them.
    pub(super) fn grant(self, state: &State, node: String) -> Result<Worker, String> {
        let repository = self.repository;
        if self.excluded_nodes.contains(&node) {
            return Err(format!(
                "the BackupRepository lists node {node} in spec.excludedNodes: use another node or repository"
            ));
        }
        let has_new_settings = repository.s3.as_ref().is_some_and(|bucket| {
            bucket.access_key_id.is_empty()
                || bucket.assume_role.is_some()
                || bucket.bucket_lookup == "DNS"
                || !bucket.client_certificate.is_empty()
        });
        if has_new_settings && !super::placement::supports_lineages(state, &node) {
            return Err(format!(
                "the agent of node {node} does not support the S3 settings of the BackupRepository: upgrade it"
            ));
        }
        Ok(Worker {
            node,
            repository,
            published: None,
        })
    }
}

impl<'a> Repository<'a> {
    /// Returns the repository that a name refers to in a namespace. An empty name refers to the only repository.
    pub(super) fn resolve(state: &'a State, namespace: &'a str, name: &str) -> Result<Self, String> {
        for home in [namespace, SHARED_NAMESPACE]
            .into_iter()
            .filter(|it| !it.is_empty())
        {
            let stored = state.entries(Kind::BackupRepository, Some(home), None);
            let named = stored.filter(|(key, _)| name.is_empty() || key.name() == name);
            let mut matching = named.filter_map(|(key, record)| {
                let spec = record.typed::<BackupRepository>()?.spec.as_ref()?;
                Some(Self { key, spec })
            });
            match (matching.next(), matching.next()) {
                (Some(only), None) => return Ok(only),
                (Some(first), Some(second)) => {
                    let (first, second) = (first.key.name(), second.key.name());
                    return Err(format!(
                        "namespace {home} has several BackupRepositories, including {first} and {second}: select one with --repository"
                    ));
                }
                (None, _) => {}
            }
        }
        let named = if name.is_empty() {
            String::new()
        } else {
            format!(" {name}")
        };
        let places = match namespace {
            "" | SHARED_NAMESPACE => SHARED_NAMESPACE.to_owned(),
            _ => format!("{namespace} or {SHARED_NAMESPACE}"),
        };
        Err(format!(
            "there is no BackupRepository{named} in namespace {places}: an administrator creates one with `ctl volume repository`"
        ))
    }

    /// Returns the repository that a finished operation has used. A newer one may have taken over its name.
    pub(super) fn used_by(state: &'a State, operation: &'a Object, name: &str) -> Option<Self> {
        let homes = [object::meta(operation).namespace.as_str(), SHARED_NAMESPACE];
        homes
            .into_iter()
            .filter_map(|home| Self::resolve(state, home, name).ok())
            .find(|found| {
                let created = state.records().get(found.key).and_then(|record| record.created());
                millis(created.as_ref()) <= queue::finished_ms(operation)
            })
    }

    /// Returns the location and credentials for a path below the repository. The path is the only separation between namespaces, so it
    /// must consist of validated names.
    pub(super) fn access(&self, state: &State, path: String) -> Result<Access, String> {
        let (namespace, name) = (self.key.namespace(), &self.spec.secret_name);
        let secret = state.find_typed::<Secret>(namespace, name);
        let owner = format!(
            "the Secret {namespace}/{name} of BackupRepository {}",
            self.key.name()
        );
        let secret = secret.ok_or_else(|| format!("{owner} does not exist: create it"))?;
        let entry = |entry: &str| {
            let text = secret
                .data
                .get(entry)
                .and_then(|value| str::from_utf8(value).ok());
            // As in restic's `--password-file`, a trailing newline is not part of the value.
            let text = text.map(str::trim).filter(|text| !text.is_empty());
            text.map(str::to_owned)
                .ok_or_else(|| format!("{owner} needs the entry {entry}: add it"))
        };
        let password_file = secret.data.get(PASSWORD_ENTRY).cloned().unwrap_or_default();
        let password = match str::from_utf8(&password_file) {
            Ok(_) => entry(PASSWORD_ENTRY)?,
            // An agent that does not know `password_file` refuses the job.
            Err(_) => String::new(),
        };
        let mut access = ResticRepository {
            path,
            password,
            password_file,
            ..ResticRepository::default()
        };
        match &self.spec.location {
            Some(Location::S3(bucket)) => {
                validate_authentication(bucket, namespace)?;
                let key = |name| {
                    if uses_keys(bucket) {
                        entry(name)
                    } else {
                        Ok(String::new())
                    }
                };
                access.s3 = Some(ResticBucket {
                    url: bucket.url.clone(),
                    region: bucket.region.clone(),
                    ca_bundle: bucket.ca_bundle.clone(),
                    access_key_id: key(ACCESS_KEY_ENTRY)?,
                    secret_access_key: key(SECRET_KEY_ENTRY)?,
                    session_token: key(SESSION_TOKEN_ENTRY).unwrap_or_default(),
                    assume_role: bucket.assume_role.clone(),
                    bucket_lookup: bucket.bucket_lookup.clone(),
                    authentication: bucket.authentication.clone(),
                    client_certificate: secret
                        .data
                        .get(CLIENT_CERTIFICATE_ENTRY)
                        .cloned()
                        .unwrap_or_default(),
                });
            }
            Some(Location::Directory(directory)) => access.directory.clone_from(directory),
            None => return Err(format!("{} has no location", self.key)),
        }
        Ok(Access {
            repository: access,
            owner: self.key.clone(),
            excluded_nodes: self.spec.excluded_nodes.clone(),
        })
    }
}
