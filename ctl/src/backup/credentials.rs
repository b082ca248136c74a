//! Finds S3 credentials in the order of restic (internal/backend/s3/s3.go): AWS variables, MinIO variables, the shared credentials file.

use std::collections::BTreeMap;
use std::{fs, io};

use model::kinds::volume_operations::{ACCESS_KEY_ENTRY, SECRET_KEY_ENTRY};
use proto::v1::BackupRole;

use super::s3::SESSION_TOKEN;
use crate::error::CtlError;

/// An access key.
pub(crate) struct AccessKey {
    pub(crate) id: String,
    pub(crate) secret: String,
    /// Empty unless the key is temporary.
    pub(crate) session_token: String,
}

impl AccessKey {
    pub(crate) fn from_environment() -> Result<Self, CtlError> {
        Self::find(&read_variable)
    }

    fn find(variable: &dyn Fn(&str) -> Option<String>) -> Result<Self, CtlError> {
        let missing =
            |name: &str| CtlError::Usage(format!("an S3 location needs the environment variable {name}"));
        if let Some(id) = variable(ACCESS_KEY_ENTRY) {
            let secret = variable(SECRET_KEY_ENTRY).ok_or_else(|| missing(SECRET_KEY_ENTRY))?;
            return Ok(Self {
                id,
                secret,
                session_token: variable(SESSION_TOKEN).unwrap_or_default(),
            });
        }
        if variable(SECRET_KEY_ENTRY).is_some() {
            return Err(missing(ACCESS_KEY_ENTRY));
        }
        if let Some((id, secret)) = variable("MINIO_ACCESS_KEY").zip(variable("MINIO_SECRET_KEY")) {
            return Ok(Self {
                id,
                secret,
                session_token: String::new(),
            });
        }
        let path =
            variable("AWS_SHARED_CREDENTIALS_FILE").or_else(|| Some(variable("HOME")? + "/.aws/credentials"));
        let path = path.ok_or_else(|| missing(ACCESS_KEY_ENTRY))?;
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(CtlError::io(format!("failed to read {path}")))?,
        };
        let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        Self::parse_profile(&text, &profile).ok_or_else(|| {
            missing(&format!(
                "{ACCESS_KEY_ENTRY}, or keys in the profile `{profile}` of {path}"
            ))
        })
    }

    fn parse_profile(text: &str, profile: &str) -> Option<Self> {
        let (mut section, mut entries) = ("", BTreeMap::new());
        for line in text.trim_start_matches('\u{feff}').split(['\n', '\r']) {
            let line = line.split(['#', ';']).next().unwrap_or_default().trim();
            if let Some(header) = line.strip_prefix('[') {
                section = header.trim_end_matches(']').trim();
            } else if let Some((name, value)) = line.split_once(['=', ':']).filter(|_| section == profile) {
                entries.insert(
                    name.trim().to_ascii_uppercase(),
                    value.trim().trim_matches(['"', '\'']).to_owned(),
                );
            }
        }
        entries.retain(|_, value| !value.is_empty());
        Some(Self {
            id: entries.remove(ACCESS_KEY_ENTRY)?,
            secret: entries.remove(SECRET_KEY_ENTRY)?,
            session_token: entries.remove(SESSION_TOKEN).unwrap_or_default(),
        })
    }
}

/// Returns the role in restic's environment variables.
pub(crate) fn role_from_environment() -> Option<BackupRole> {
    let read = |suffix: &str| read_variable(&format!("RESTIC_AWS_ASSUME_ROLE_{suffix}"));
    Some(BackupRole {
        arn: read("ARN")?,
        session_name: read("SESSION_NAME").unwrap_or_default(),
        external_id: read("EXTERNAL_ID").unwrap_or_default(),
        policy: read("POLICY").unwrap_or_default(),
        region: read("REGION").unwrap_or_default(),
        sts_endpoint: read("STS_ENDPOINT").unwrap_or_default(),
    })
}

fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_used_unless_the_variables_have_a_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}[default]\r\naws_access_key_id=a\r\naws_secret_access_key=b\r\n[work] # note\naws_access_key_id = c\n\
                    aws_secret_access_key = d ; note\naws_session_token = e==\n[half]\naws_secret_access_key = private";
        fs::write(file.path(), text).unwrap();
        let find = |set: &[(&str, &str)]| {
            let variable = |name: &str| match name {
                "AWS_SHARED_CREDENTIALS_FILE" => Some(file.path().display().to_string()),
                _ => set
                    .iter()
                    .find(|pair| pair.0 == name)
                    .map(|pair| pair.1.to_owned()),
            };
            AccessKey::find(&variable).map(|key| [key.id, key.secret, key.session_token])
        };
        assert_eq!(find(&[]).unwrap(), ["a", "b", ""]);
        assert_eq!(find(&[("AWS_PROFILE", "work")]).unwrap(), ["c", "d", "e=="]);
        assert_eq!(
            find(&[(ACCESS_KEY_ENTRY, "x"), (SECRET_KEY_ENTRY, "y")]).unwrap(),
            ["x", "y", ""]
        );
        let error = find(&[("AWS_PROFILE", "half")]).unwrap_err().to_string();
        assert!(error.contains("`half`") && !error.contains("private"), "{error}");
    }
}
