//! Reads a release directory on the workstation, and verifies its signature and checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use client::error::CtlError;
use outbound::tls::{Roots, Trust, client_config};
use outbound::{HttpClient, HttpRequest, Routing};
use sha2::{Digest, Sha256};

use crate::error::{ProvisionError, read_file};
use crate::file::{Location, ReleaseSource};

/// The size limit of SHA256SUMS and its signature.
const INDEX_BYTES_MAX: u64 = 64 << 10;
/// Packages stay in memory, so that the uploaded bytes are the verified ones.
const PACKAGE_BYTES_MAX: u64 = 512 << 20;
/// The time that a server may take for the next part of a response.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Release {
    location: Location,
    /// The text of SHA256SUMS.
    pub(crate) index: String,
    /// By file name.
    pub(crate) checksums: BTreeMap<String, String>,
    pub(crate) version: String,
}

impl Release {
    pub(crate) async fn open(source: &ReleaseSource) -> Result<Self, ProvisionError> {
        let location = source.location.clone();
        let index = read(&location, "SHA256SUMS", INDEX_BYTES_MAX).await?;
        if let Some(key) = &source.key {
            verify_signature(
                key,
                &index,
                &read(&location, "SHA256SUMS.sig", INDEX_BYTES_MAX).await?,
            )
            .await?;
        }
        let index = String::from_utf8_lossy(&index).into_owned();
        let lines = index.lines().zip(1..).map(|(line, number)| {
            parse_line(line).ok_or_else(|| {
                ProvisionError::refused(format!(
                    "the release's SHA256SUMS:{number}: expected a checksum and a plain file name"
                ))
            })
        });
        let checksums: BTreeMap<_, _> = lines.collect::<Result<_, _>>()?;
        let versions = Vec::from_iter(BTreeSet::from_iter(
            checksums.keys().filter_map(|name| parse_version(name)),
        ));
        let [version] = <[String; 1]>::try_from(versions).map_err(|versions| {
            ProvisionError::refused(format!(
                "the release must have the packages of exactly one version, but SHA256SUMS lists {versions:?}"
            ))
        })?;
        Ok(Self {
            location,
            index,
            checksums,
            version,
        })
    }

    pub(crate) fn checksum(&self, name: &str) -> Result<&String, ProvisionError> {
        self.checksums
            .get(name)
            .ok_or_else(|| ProvisionError::refused(format!("the release's SHA256SUMS does not list {name}")))
    }

    /// Returns the verified content of a file.
    pub(crate) async fn fetch(&self, name: &str) -> Result<Vec<u8>, ProvisionError> {
        let expected = self.checksum(name)?;
        let content = read(&self.location, name, PACKAGE_BYTES_MAX).await?;
        match sha256(&content) {
            actual if actual == *expected => Ok(content),
            actual => Err(ProvisionError::refused(format!(
                "{name} has the checksum {actual}, but SHA256SUMS lists {expected}; get the release again"
            ))),
        }
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn parse_line(line: &str) -> Option<(String, String)> {
    let (checksum, name) = line.split_once(' ')?;
    let name = name.strip_prefix([' ', '*'])?;
    let is_plain = name.starts_with(char::is_alphanumeric)
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._+-".contains(c));
    (is_plain && hex::decode(checksum).ok()?.len() == 32)
        .then(|| (name.to_owned(), checksum.to_ascii_lowercase()))
}

/// Returns the version in the name of a controller's package or a server's tarball.
fn parse_version(name: &str) -> Option<String> {
    let between = |prefix, suffix| name.strip_prefix(prefix)?.strip_suffix(suffix);
    let deb = between("bulkhead-controller_", ".deb").and_then(|rest| rest.rsplit_once('_'));
    let other = between("bulkhead-controller-", ".rpm").or(between("bulkhead-", ".tar.xz"));
    let (version, _) = deb.or(other.and_then(|rest| rest.rsplit_once('-')))?;
    version
        .starts_with(|c: char| c.is_ascii_digit())
        .then(|| version.to_owned())
}

async fn read(location: &Location, name: &str, limit: u64) -> Result<Vec<u8>, ProvisionError> {
    let url = match location {
        Location::Directory(directory) => return Ok(read_file(&directory.join(name), limit)?),
        Location::Url(url) => format!("{url}/{name}"),
    };
    let download = async || -> Result<_, Box<dyn std::error::Error>> {
        let tls = client_config(Trust::Roots(Roots::system())).with_no_client_auth();
        let client = HttpClient::new(tls, Routing::PreferProxy, DOWNLOAD_TIMEOUT);
        let response = client
            .send(HttpRequest::new(http::Method::GET, url.parse()?))
            .await?;
        match response.response.status() {
            http::StatusCode::OK => Ok(client.read_body(response, limit).await?),
            status => Err(format!("the server responded with {status}").into()),
        }
    };
    download().await.map_err(|cause| {
        ProvisionError::refused(format!("cannot download {url}: {}", base::error_chain(&*cause)))
    })
}

async fn verify_signature(key: &str, index: &[u8], signature: &[u8]) -> Result<(), ProvisionError> {
    let verify = async || {
        let directory = tempfile::tempdir()?;
        let path = |name| directory.path().join(name);
        fs::write(
            path("signers"),
            String::from_iter(key.lines().map(|line| format!("release {line}\n"))),
        )?;
        fs::write(path("signature"), signature)?;
        fs::write(path("index"), index)?;
        let mut command = tokio::process::Command::new("ssh-keygen");
        command.args("-Y verify -n bulkhead-release -I release -f signers -s signature".split(' '));
        command
            .current_dir(&directory)
            .stdin(fs::File::open(path("index"))?)
            .output()
            .await
    };
    let output = verify()
        .await
        .map_err(CtlError::io("cannot run ssh-keygen to verify the release"))?;
    if output.status.success() {
        return Ok(());
    }
    let details = String::from_utf8_lossy(&output.stderr).replace('\r', "");
    Err(ProvisionError::refused(format!(
        "{details}the release's SHA256SUMS is not signed by the key in release.keyFile; check the key and the release's origin"
    )))
}
