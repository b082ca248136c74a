//! A cluster backup that is an object on an S3 server: `s3:https://HOST/BUCKET/KEY`. `ctl` works on a temporary local copy.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use backup::atomic_file::AtomicFile;
use model::kinds::volume_operations::CLIENT_CERTIFICATE_ENTRY;
use s3_client::{Authentication, BucketLookup, Client, Config, ProxySettings, Role};

use super::credentials::{AccessKey, role_from_environment};
use crate::error::CtlError;

/// The prefix of an S3 location, as in restic.
pub(crate) const SCHEME: &str = "s3:";
/// The environment variable, and the entry of a Secret, with the token of temporary credentials.
pub(crate) const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
/// The largest download: the largest state that a cluster restores, with the overhead of the file format.
const BYTES_MAX: u64 = state::RESTORE_BYTES_MAX as u64 + (64 << 20);

/// The object of a backup.
pub(crate) struct S3Object {
    client: Client,
    key: String,
    location: String,
}

/// A backup that can be read from a local path.
pub(crate) enum LocalCopy<'a> {
    /// The backup is a local file.
    Original(&'a Path),
    /// The backup was downloaded into this temporary file.
    Downloaded(AtomicFile),
}

impl S3Object {
    /// Returns `None` if `file` is a local path. The credentials come from the environment, as in restic.
    pub(crate) fn parse(file: &Path) -> Result<Option<Self>, CtlError> {
        let Some(url) = file.to_str().and_then(|text| text.strip_prefix(SCHEME)) else {
            return Ok(None);
        };
        // The bucket's URL has at least three slashes.
        let parts = url.rsplit_once('/');
        let Some((bucket, key)) =
            parts.filter(|(bucket, key)| bucket.matches('/').count() >= 3 && !key.is_empty())
        else {
            let message = format!("{SCHEME}{url} is not an S3 object; expected s3:https://HOST/BUCKET/KEY");
            return Err(CtlError::Usage(message));
        };
        let (keys, role) = (AccessKey::from_environment()?, role_from_environment());
        let client = Client::new(&Config {
            url: bucket,
            region: &std::env::var("AWS_DEFAULT_REGION").unwrap_or_default(),
            ca_bundle: &read_optional_file("AWS_CA_BUNDLE")?,
            client_certificate: &read_optional_file(CLIENT_CERTIFICATE_ENTRY)?,
            authentication: Authentication::Keys {
                id: &keys.id,
                secret: &keys.secret,
                session_token: &keys.session_token,
            },
            role: role.as_ref().map(|role| Role {
                arn: &role.arn,
                session_name: &role.session_name,
                external_id: &role.external_id,
                policy: &role.policy,
                region: &role.region,
                endpoint: &role.sts_endpoint,
            }),
            lookup: match std::env::var("AWS_S3_ADDRESSING_STYLE").as_deref() {
                Ok("virtual") => BucketLookup::Dns,
                Ok("path") => BucketLookup::Path,
                _ => BucketLookup::Auto,
            },
            proxy: ProxySettings::from_environment(),
        });
        Ok(Some(Self {
            client: client.map_err(convert)?,
            key: key.to_owned(),
            location: format!("{SCHEME}{url}"),
        }))
    }

    pub(crate) fn exists(&self) -> Result<bool, CtlError> {
        Ok(self.client.get_range(&self.key, 0..1).map_err(convert)?.is_some())
    }

    /// Stores a file atomically, and reads it back.
    pub(crate) fn upload(&self, path: &Path) -> Result<(), CtlError> {
        let content = fs::read(path).map_err(CtlError::io(format!("failed to read {}", path.display())))?;
        self.client.put(&self.key, &content).map_err(convert)?;
        match self.download()? == content {
            true => Ok(()),
            false => Err(CtlError::rejected(format!(
                "{} differs from the uploaded backup: check the server, and run the backup again",
                self.location
            ))),
        }
    }

    fn download(&self) -> Result<Vec<u8>, CtlError> {
        let content = self.client.get(&self.key, BYTES_MAX).map_err(convert)?;
        content.ok_or_else(|| CtlError::rejected(format!("{} does not exist", self.location)))
    }

    /// Returns the path beside which the temporary copy is created.
    pub(crate) fn local_path(&self) -> PathBuf {
        std::env::temp_dir().join(&self.key)
    }
}

impl<'a> LocalCopy<'a> {
    /// Downloads `file` if it is an S3 object.
    pub(crate) fn fetch(file: &'a Path) -> Result<Self, CtlError> {
        let Some(object) = S3Object::parse(file)? else {
            return Ok(Self::Original(file));
        };
        let (content, path) = (object.download()?, object.local_path());
        let written =
            AtomicFile::create(&path).and_then(|(copy, mut file)| file.write_all(&content).map(|()| copy));
        let failed = CtlError::io(format!("failed to write a temporary copy of {}", object.location));
        written.map(Self::Downloaded).map_err(failed)
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Original(path) => path,
            Self::Downloaded(copy) => copy.temporary(),
        }
    }
}

/// Returns the URL in an S3 location. `s3:HOST/BUCKET` and `s3://HOST/BUCKET` mean HTTPS (restic, internal/backend/s3/config.go).
pub(crate) fn parse_location(location: &str) -> Option<String> {
    let url = location.strip_prefix(SCHEME)?;
    Some(match url.contains("://") {
        true => url.to_owned(),
        // restic does not decode these forms.
        false => {
            let literal = url.trim_start_matches("//").replace('%', "%25");
            format!("https://{}", literal.replace('?', "%3F").replace('#', "%23"))
        }
    })
}

/// Returns the content of the file that an environment variable names, or nothing if the variable is unset.
fn read_optional_file(variable: &str) -> Result<Vec<u8>, CtlError> {
    let content = std::env::var_os(variable)
        .filter(|path| !path.is_empty())
        .map_or(Ok(Vec::new()), fs::read);
    content.map_err(CtlError::io(format!("failed to read the file in {variable}")))
}

fn convert(error: s3_client::Error) -> CtlError {
    CtlError::rejected(error.to_string())
}
