//! AcmeIssuer: an account at an ACME server.

use proto::v1::{AcmeIssuer, AcmeIssuerSpec, AcmeIssuerStatus, Condition};

use super::{API_VERSION, HTTP_01, READY, TLS_ALPN_01};
use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, wide_cell,
};
use crate::validate::Errors;

/// The longest directory URL. Some CAs put a customer ID into the path.
const DIRECTORY_BYTES_MAX: usize = 2048;
/// The longest email address (RFC 5321, section 4.5.3.1.3).
const EMAIL_BYTES_MAX: usize = 254;

impl KindRules for AcmeIssuer {
    const INFO: KindInfo = KindInfo {
        api_version: API_VERSION,
        plural: "acmeissuers",
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_label,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = self.spec.as_mut().filter(|spec| spec.challenges.is_empty()) {
            spec.challenges = vec![HTTP_01.to_owned(), TLS_ALPN_01.to_owned()];
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        if !spec.directory.is_empty() {
            errors.check("spec.directory", validate_directory(&spec.directory));
        }
        if !spec.email.is_empty() {
            errors.check("spec.email", validate_email(&spec.email));
        }
        if !spec.agree_to_terms {
            let message = "must be true: read the CA's terms of service, and agree to them";
            errors.add_required("spec.agreeToTerms", message);
        }
        validate_credentials(spec, errors);
        for (index, challenge) in spec.challenges.iter().enumerate().skip(1) {
            if spec.challenges[..index].contains(challenge) {
                return errors.add_duplicate(format!("spec.challenges[{index}]"), "is listed twice");
            }
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        let generation = self.metadata.as_ref().map_or(0, |meta| meta.generation);
        match readiness(self).filter(|ready| ready.observed_generation == generation) {
            Some(ready) if ready.status == "True" => Progress::Reached,
            Some(ready) => Progress::Waiting(ready.message.clone()),
            None => Progress::Waiting("the account is not registered yet".to_owned()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        vec![
            rules::name_cell(self),
            cell("READY", readiness(self).map_or("Unknown", |ready| &ready.status)),
            cell("DIRECTORY", spec.map_or("", |spec| &spec.directory)),
            rules::age_cell(self, now),
            wide_cell("EMAIL", spec.map_or("", |spec| &spec.email)),
        ]
    }
}

rules::status_with_conditions!(AcmeIssuerStatus);

fn readiness(issuer: &AcmeIssuer) -> Option<&Condition> {
    let mut conditions = issuer.status.iter().flat_map(|status| &status.conditions);
    conditions.find(|condition| condition.r#type == READY)
}

/// RFC 8555, section 6.1: ACME requires HTTPS.
fn validate_directory(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").unwrap_or_default();
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    if authority.is_empty() || authority.contains('@') || !is_plain {
        return Err("must be an HTTPS URL such as https://ca.example.com/directory".to_owned());
    }
    match url.len() > DIRECTORY_BYTES_MAX {
        true => Err(format!("must have at most {DIRECTORY_BYTES_MAX} characters")),
        false => Ok(()),
    }
}

/// RFC 8555, section 7.3: a `mailto` contact has one address and no header fields.
fn validate_email(email: &str) -> Result<(), String> {
    let (user, domain) = email.split_once('@').unwrap_or_default();
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b",?".contains(&byte);
    let is_valid = !user.is_empty()
        && user.bytes().all(is_plain)
        && email.len() <= EMAIL_BYTES_MAX
        && name::validate_dns1123_subdomain(&domain.to_ascii_lowercase()).is_ok();
    match is_valid {
        true => Ok(()),
        false => Err("must be one email address such as admin@example.com".to_owned()),
    }
}

fn validate_credentials(spec: &AcmeIssuerSpec, errors: &mut Errors) {
    let bundle = String::from_utf8_lossy(&spec.ca_bundle);
    if !bundle.is_empty() && !bundle.contains("-----BEGIN CERTIFICATE-----") {
        errors.add("spec.caBundle", "must contain certificates in PEM format");
    }
    if bundle.contains("PRIVATE KEY-----") {
        errors.add("spec.caBundle", "must not contain a private key");
    }
    let binding = spec.external_account_binding.as_ref();
    if let Some(binding) = binding.filter(|binding| !binding.secret_name.is_empty()) {
        let name = name::validate_dns1123_subdomain(&binding.secret_name);
        errors.check("spec.externalAccountBinding.secretName", name);
    }
}
