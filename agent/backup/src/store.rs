//! The files of a location: objects in a bucket, or files in a directory.

mod directory;
mod links;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use rpc::v1::{ResticBucket, ResticRepository};
use s3_client::{Authentication, BucketLookup, Client, Config, Listing, ProxySettings, Role};

pub(crate) use self::directory::Directory;
use crate::error::Error;

/// The size limit of a file that is read whole. restic and rustic write index files of less than 50 MiB.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// The EC2 instance metadata service, unless `AWS_EC2_METADATA_SERVICE_ENDPOINT` names another. A job cannot choose it.
const METADATA_ENDPOINT: &str = "http://169.254.169.254";

/// A directory of a location. Names are relative to it.
#[derive(Clone)]
pub(crate) struct Store {
    location: Arc<Location>,
    /// The path below the location. It may be empty.
    pub(crate) path: String,
}

/// The storage that a location is on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Medium {
    Bucket,
    /// A file system that is mounted at the directory itself.
    MountPoint,
    /// The node's root file system, or that of its volumes.
    NodeDisk,
    /// Another file system, which is mounted above the directory.
    OtherDisk,
}

enum Location {
    S3(Box<Client>),
    Directory(Directory),
}

impl Store {
    /// `directory` is the location, if the caller has already opened it.
    pub(crate) fn open(repository: &ResticRepository, directory: Option<Directory>) -> Result<Self, Error> {
        let path = repository.path.clone();
        if !path.is_empty() && path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(Error::invalid(format!("`{path}` is not a plain relative path")));
        }
        let location = match (&repository.s3, directory) {
            (Some(bucket), _) => Location::S3(Box::new(connect(bucket)?)),
            (None, Some(directory)) => Location::Directory(directory),
            (None, None) => Location::Directory(Directory::open(repository.directory.as_ref())?.0),
        };
        let location = Arc::new(location);
        Ok(Self { location, path })
    }

    /// `scratch` is a directory on the disk of the node's volumes.
    pub(crate) fn find_medium(&self, scratch: &Path) -> Result<Medium, Error> {
        match &*self.location {
            Location::S3(_) => Ok(Medium::Bucket),
            Location::Directory(directory) => directory.find_medium(scratch),
        }
    }

    /// Identifies the location's directory. Empty if that is impossible.
    pub(crate) fn directory_id(&self) -> String {
        match &*self.location {
            Location::S3(_) => String::new(),
            Location::Directory(directory) => directory.id.clone(),
        }
    }

    /// Fails if a backup would be on the node's own disk by mistake.
    pub(crate) fn check_mounted(&self, medium: Medium, had_backups: bool) -> Result<(), Error> {
        match &*self.location {
            Location::S3(_) => Ok(()),
            Location::Directory(directory) => directory.check_mounted(medium, had_backups),
        }
    }

    /// Creates a missing bucket, as `restic init` does.
    pub(crate) fn create_missing_bucket(&self) -> Result<(), Error> {
        match &*self.location {
            Location::S3(client) => Ok(client.create_missing_bucket(&self.key("config"))?),
            Location::Directory(_) => Ok(()),
        }
    }

    /// Returns the subdirectories.
    pub(crate) fn children(&self) -> Result<Vec<Self>, Error> {
        let listing = match &*self.location {
            Location::S3(client) => client.list_directory(&self.path)?,
            Location::Directory(directory) => directory.list(&self.path)?,
        };
        let child = |name: &String| Self {
            location: self.location.clone(),
            path: self.key(name),
        };
        Ok(listing.directories.iter().map(child).collect())
    }

    /// Returns the names and sizes of the files in a directory and in its subdirectories.
    pub(crate) fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, Error> {
        let key = self.key(directory);
        let Listing { objects, .. } = match &*self.location {
            Location::S3(client) => client.list_recursively(&key)?,
            Location::Directory(directory) => directory.list_two_levels(&key)?,
        };
        let with_directory = |(name, size)| (format!("{directory}/{name}"), size);
        Ok(objects.into_iter().map(with_directory).collect())
    }

    /// Returns `None` if the file does not exist.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        match &*self.location {
            Location::S3(client) => Ok(client.get(&self.key(name), FILE_BYTES_MAX)?),
            Location::Directory(directory) => directory.read(&self.key(name), 0..FILE_BYTES_MAX),
        }
    }

    /// Returns the part of a file that lies in the range, or `None` if the file does not exist.
    pub(crate) fn read_range(&self, name: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, Error> {
        match &*self.location {
            Location::S3(client) => Ok(client.get_range(&self.key(name), range)?),
            Location::Directory(directory) => directory.read(&self.key(name), range),
        }
    }

    /// Writes a file atomically and durably.
    pub(crate) fn write(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        match &*self.location {
            Location::S3(client) => Ok(client.put(&self.key(name), content)?),
            Location::Directory(directory) => directory.write(&self.key(name), content),
        }
    }

    /// Removes a file, if it exists.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Error> {
        match &*self.location {
            Location::S3(client) => Ok(client.delete(&self.key(name))?),
            Location::Directory(directory) => directory.remove(&self.key(name)),
        }
    }

    /// Removes the files of interrupted writes. Without the exclusive lock, this can make a running write fail.
    pub(crate) fn remove_partial_files(&self) -> Result<(), Error> {
        if let Location::S3(_) = &*self.location {
            return Ok(());
        }
        for directory in ["data", "index", "snapshots"] {
            let files = self.list(directory)?;
            let mut partial = files
                .iter()
                .filter(|(name, _)| name.ends_with(directory::PARTIAL_SUFFIX));
            partial.try_for_each(|(name, _)| self.remove(name))?;
        }
        Ok(())
    }

    fn key(&self, name: &str) -> String {
        match self.path.as_str() {
            "" => name.to_owned(),
            path => format!("{path}/{name}"),
        }
    }
}

fn connect(bucket: &ResticBucket) -> Result<Client, s3_client::Error> {
    let endpoint = std::env::var("AWS_EC2_METADATA_SERVICE_ENDPOINT");
    Client::new(&Config {
        url: &bucket.url,
        region: &bucket.region,
        ca_bundle: &bucket.ca_bundle,
        client_certificate: &bucket.client_certificate,
        authentication: match bucket.authentication.as_str() {
            "Anonymous" => Authentication::Anonymous,
            "InstanceRole" => Authentication::InstanceRole {
                endpoint: endpoint.as_deref().unwrap_or(METADATA_ENDPOINT),
            },
            _ => Authentication::Keys {
                id: &bucket.access_key_id,
                secret: &bucket.secret_access_key,
                session_token: &bucket.session_token,
            },
        },
        role: bucket.assume_role.as_ref().map(|role| Role {
            arn: &role.arn,
            session_name: &role.session_name,
            external_id: &role.external_id,
            policy: &role.policy,
            region: &role.region,
            endpoint: &role.sts_endpoint,
        }),
        lookup: match bucket.bucket_lookup.as_str() {
            "DNS" => BucketLookup::Dns,
            "Path" => BucketLookup::Path,
            _ => BucketLookup::Auto,
        },
        proxy: ProxySettings::from_environment(),
    })
}
