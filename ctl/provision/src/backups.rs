//! The files of the systemd timer that backs up the cluster.

use crate::release::sha256;

const SCRIPT: &str = include_str!("host/backup.sh");

/// The `backups` section of a cluster file, with the content of the files that it names.
#[derive(Clone, Default)]
pub(crate) struct Backups {
    pub(crate) schedule: String,
    pub(crate) destination: String,
    pub(crate) key: String,
    /// The S3 credentials, as lines of an environment file.
    pub(crate) environment: String,
    pub(crate) keep: u32,
    pub(crate) includes_volumes: bool,
}

impl Backups {
    /// Returns the schedule, script, key and environment file, which are the arguments of the operation `schedule_backups`.
    pub(crate) fn arguments(&self) -> [String; 4] {
        let environment = format!(
            "BACKUP_TO={}\nBACKUP_KEEP={}\nBACKUP_VOLUMES={}\n{}\n",
            self.destination, self.keep, self.includes_volumes, self.environment
        );
        [
            self.schedule.clone(),
            SCRIPT.to_owned(),
            self.key.clone(),
            environment,
        ]
    }

    /// Returns a hash of the arguments. The host stores it after the first successful backup.
    pub(crate) fn fingerprint(&self) -> String {
        sha256(self.arguments().join("\0").as_bytes())
    }
}
