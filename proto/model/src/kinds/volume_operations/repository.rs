//! BackupRepository: the location, schedule and retention of volume backups.

use proto::v1::backup_repository_spec::Location;
use proto::v1::{
    BackupBucket, BackupRepository, BackupRepositorySpec, BackupRepositoryStatus, BackupRetention,
};

use super::{operation_info, or_dash, validate_reference};
use crate::InvalidValue;
use crate::cron::{Schedule, time_zone};
use crate::display::age;
use crate::kinds::workload::validate_label_selector;
use crate::rules::{
    self, BuiltinRole, Cell, CreationOrder, KindInfo, KindRules, Progress, WorkloadFields, cell, wide_cell,
};
use crate::validate::Errors;

/// The namespace whose BackupRepositories serve all namespaces.
pub const SHARED_NAMESPACE: &str = "kube-system";
/// The entry of a repository's Secret with the password. The entries are named after restic's environment variables.
pub const PASSWORD_ENTRY: &str = "RESTIC_PASSWORD";
/// The entry with the ID of the S3 access key.
pub const ACCESS_KEY_ENTRY: &str = "AWS_ACCESS_KEY_ID";
/// The entry with the S3 secret key.
pub const SECRET_KEY_ENTRY: &str = "AWS_SECRET_ACCESS_KEY";
/// The optional entry with a client certificate and its key.
pub const CLIENT_CERTIFICATE_ENTRY: &str = "RESTIC_TLS_CLIENT_CERT";

/// The longest location. An S3 key has at most 1,024 bytes, and a namespace, a claim and restic's file names follow the prefix.
const LOCATION_BYTES_MAX: usize = 512;

impl KindRules for BackupRepository {
    // A repository directs root on the nodes to a directory or a network address, so tenants must not write it.
    const INFO: KindInfo = KindInfo {
        written_by: BuiltinRole::ClusterAdmin,
        rank: CreationOrder::Workload,
        ..operation_info("backuprepositories")
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        match &spec.location {
            Some(Location::S3(bucket)) => {
                validate_bucket(bucket, errors);
                if let Some(meta) = self.metadata.as_ref().filter(|meta| !meta.namespace.is_empty()) {
                    errors.check(
                        "spec.s3.authentication",
                        validate_authentication(bucket, &meta.namespace),
                    );
                }
            }
            Some(Location::Directory(path)) => errors.check("spec.directory", validate_directory(path)),
            None => errors.add_required("spec", "must have either `s3` or `directory`"),
        }
        validate_reference(errors, "spec.secretName", &spec.secret_name);
        for (index, namespace) in spec.recreated_namespaces.iter().enumerate() {
            errors.check(
                format!("spec.recreatedNamespaces[{index}]"),
                crate::name::validate_dns1123_label(namespace),
            );
        }
        for (index, node) in spec.excluded_nodes.iter().enumerate() {
            errors.check(
                format!("spec.excludedNodes[{index}]"),
                crate::name::validate_dns1123_subdomain(node),
            );
        }
        validate_schedule(spec, errors);
        if let Some(retention) = &spec.retention {
            validate_retention(retention, errors);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        match self.status.as_ref().map_or("", |status| &status.failure) {
            "" => Progress::Reached,
            failure => Progress::Failed(failure.to_owned()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let (spec, status) = (self.spec.as_ref(), self.status.as_ref());
        let location = match spec.and_then(|spec| spec.location.as_ref()) {
            Some(Location::S3(bucket)) => format!("s3:{}", bucket.url),
            Some(Location::Directory(path)) => path.clone(),
            None => String::new(),
        };
        let last = status.and_then(|status| status.last_schedule_time.as_ref());
        let last = last.map_or_else(String::new, |last| age::since(Some(last), now));
        let verified = status.and_then(|status| status.last_verification_time.as_ref());
        let verified = verified.map_or_else(String::new, |time| age::since(Some(time), now));
        let failure = status.map_or("", |status| &status.failure);
        vec![
            rules::name_cell(self),
            cell("LOCATION", location),
            cell("SCHEDULE", or_dash(spec.map_or("", |spec| &spec.schedule))),
            cell("LAST SCHEDULE", or_dash(&last)),
            cell("FAILING", if failure.is_empty() { "False" } else { "True" }),
            rules::age_cell(self, now),
            wide_cell("MESSAGE", or_dash(failure)),
            cell("LAST VERIFIED", or_dash(&verified)),
        ]
    }
}

rules::status_without_conditions!(BackupRepositoryStatus);

/// Whether the requests to a bucket are signed with the access key in the Secret.
pub fn uses_keys(bucket: &BackupBucket) -> bool {
    matches!(bucket.authentication.as_str(), "" | "Keys")
}

/// Checks that the BackupRepository of a tenant's namespace does not act with the identity of the nodes.
pub fn validate_authentication(bucket: &BackupBucket, namespace: &str) -> Result<(), InvalidValue> {
    match bucket.authentication == "InstanceRole" && namespace != SHARED_NAMESPACE {
        true => Err(InvalidValue(format!(
            "only a BackupRepository in {SHARED_NAMESPACE} may use InstanceRole"
        ))),
        false => Ok(()),
    }
}

/// Validates `http[s]://HOST[:PORT]/BUCKET[/PREFIX]`. The prefix is percent-decoded, as in restic.
fn validate_s3_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"));
    let (host, path) = rest.and_then(|rest| rest.split_once('/')).unwrap_or_default();
    let consists_of = |text: &str, others: &[u8]| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || others.contains(&byte);
        !text.is_empty() && text.bytes().all(is_allowed)
    };
    let mut segments = path.strip_suffix('/').unwrap_or(path).split('/');
    let is_bucket = segments
        .clone()
        .next()
        .is_some_and(|name| consists_of(name, b"-_.:"));
    let is_escape = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    let is_segment = |segment: &str| {
        !matches!(segment, "" | "." | "..")
            && !segment.contains(|one: char| one.is_control() || "?#".contains(one))
            && segment.split('%').skip(1).all(is_escape)
    };
    if !consists_of(host, b"-_.:[]") || !is_bucket || !segments.all(is_segment) {
        return Err("must be a URL such as https://s3.example.com/bucket/prefix, with `%`, `?` and `#` percent-encoded".to_owned());
    }
    validate_length(url)
}

fn validate_length(location: &str) -> Result<(), String> {
    match location.len() > LOCATION_BYTES_MAX {
        true => Err(format!("must have at most {LOCATION_BYTES_MAX} bytes")),
        false => Ok(()),
    }
}

fn validate_directory(path: &str) -> Result<(), String> {
    let is_valid = path.starts_with('/')
        && !path.trim_matches('/').is_empty()
        && !path.contains('\0')
        && path.split('/').all(|segment| !matches!(segment, "." | ".."));
    match is_valid {
        true => validate_length(path),
        false => Err("must be an absolute path such as /mnt/backups, without `.` and `..`".to_owned()),
    }
}

fn validate_bucket(bucket: &BackupBucket, errors: &mut Errors) {
    if !bucket.url.is_empty() {
        errors.check("spec.s3.url", validate_s3_url(&bucket.url));
    }
    if !bucket.region.is_empty() {
        errors.check(
            "spec.s3.region",
            crate::name::validate_label_value(&bucket.region),
        );
    }
    if let Some(role) = &bucket.assume_role {
        if bucket.authentication == "Anonymous" {
            errors.add(
                "spec.s3.assumeRole",
                "needs the authentication Keys or InstanceRole",
            );
        }
        if !role.region.is_empty() {
            errors.check(
                "spec.s3.assumeRole.region",
                crate::name::validate_label_value(&role.region),
            );
        }
        let endpoint = &role.sts_endpoint;
        let is_url = matches!(endpoint.split_once("://"), Some(("http" | "https", rest)) if !rest.is_empty() && !rest.contains(['@', '?', '#', ' ']));
        if !endpoint.is_empty() && !is_url {
            errors.add(
                "spec.s3.assumeRole.stsEndpoint",
                "must be a URL such as https://sts.example.com",
            );
        }
    }
    let bundle = String::from_utf8_lossy(&bucket.ca_bundle);
    let has_only_certificates =
        bundle.contains("-----BEGIN CERTIFICATE-----") && !bundle.contains("PRIVATE KEY");
    if !bundle.is_empty() && !has_only_certificates {
        errors.add(
            "spec.s3.caBundle",
            "must contain PEM certificates and no private key",
        );
    }
}

fn validate_schedule(spec: &BackupRepositorySpec, errors: &mut Errors) {
    if spec.schedule.is_empty() {
        if spec.selector.is_some() || !spec.time_zone.is_empty() {
            errors.add_required("spec.schedule", "is required with `selector` or `timeZone`");
        }
        return;
    }
    errors.check("spec.schedule", Schedule::parse(&spec.schedule).map(|_| ()));
    errors.check("spec.timeZone", time_zone(&spec.time_zone).map(|_| ()));
    if let Some(selector) = &spec.selector {
        validate_label_selector(errors, "spec.selector", selector);
    }
}

fn validate_retention(retention: &BackupRetention, errors: &mut Errors) {
    let rules = [
        ("keepLast", retention.keep_last),
        ("keepHourly", retention.keep_hourly),
        ("keepDaily", retention.keep_daily),
        ("keepWeekly", retention.keep_weekly),
        ("keepMonthly", retention.keep_monthly),
    ];
    for (field, count) in rules {
        errors.range(format!("spec.retention.{field}"), count, 0, i32::MAX);
    }
    if rules.iter().all(|(_, count)| *count == 0) {
        let message = "must keep at least one snapshot; omit `retention` to keep all";
        errors.add("spec.retention", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_may_have_any_character_that_a_url_can_express() {
        let is_valid = |path| validate_s3_url(&format!("https://s3.test/{path}")).is_ok();
        assert!(["b", "b/env=prod/ü +@", "b/%23%25/"].into_iter().all(is_valid));
        assert!(
            !["", "b b", "b/../c", "b/a?x", "b/100%", "b/\n"]
                .into_iter()
                .any(is_valid)
        );
    }

    #[test]
    fn only_a_shared_repository_may_use_the_instance_role() {
        let bucket = BackupBucket {
            authentication: "InstanceRole".to_owned(),
            ..BackupBucket::default()
        };
        assert!(validate_authentication(&bucket, SHARED_NAMESPACE).is_ok());
        assert!(validate_authentication(&bucket, "shop").is_err());
    }
}
