//! Parses a cluster file, and reports every invalid value with its position. Errors quote no setting, as it may contain a password.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use model::name::{validate_dns1123_label, validate_dns1123_subdomain};
use model::read::ERRORS_MAX;
use model::text::excerpt;
use proto::LEASE_RANGE_MS;
use serde::Deserialize;
use serde_json::{Value, json};
use serde_saphyr::Spanned;

use super::{
    ClusterFile, FILE_BYTES_MAX, HOSTS_MAX, Host, InitSettings, Location, OWNER_LABEL, ReleaseSource, Role,
    Settings, UpgradeMode,
};
use crate::backups::Backups;
use crate::error::read_file;

const DEFAULT_BACKUPS_KEPT: u32 = 14;
/// Variables that cannot be service settings, without `BULKHEAD_`, and the reason.
const RESERVED_SETTINGS: [(&[&str], &str); 5] = [
    (
        &["LABEL"],
        "label the node with `ctl label node/NAME KEY=VALUE` instead",
    ),
    (&["LEASE_MS"], "set `leaseMs` instead"),
    (
        &["POD_CIDR", "SERVICE_CIDR", "CLUSTER_DOMAIN"],
        "set it under `init`",
    ),
    (
        &["NAME", "ADDRESS", "NODE_ADDRESS"],
        "set the host's `name` or `address` instead",
    ),
    (
        &["DATA_DIR", "CONFIG_DIR"],
        "only the default directories are supported; mount a disk there",
    ),
];

type Text = Spanned<String>;
/// The `spec` of each object, by name.
type Specs = BTreeMap<String, Spanned<BTreeMap<String, Spanned<Value>>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawFile {
    name: Text,
    release: RawRelease,
    hosts: Spanned<Vec<RawHost>>,
    #[serde(default)]
    init: RawInit,
    lease_ms: Option<Spanned<u32>>,
    #[serde(default)]
    settings: RawSettings,
    #[serde(default)]
    address_pools: Specs,
    #[serde(default)]
    acme_issuers: Specs,
    backups: Option<RawBackups>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawRelease {
    from: Text,
    key_file: Option<Text>,
    #[serde(default)]
    unsigned: bool,
    upgrade: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHost {
    ssh: Text,
    /// Required. The `Option` distinguishes a forgotten value from the empty list, which retires the host.
    roles: Option<Vec<Text>>,
    name: Option<Text>,
    address: Option<Text>,
    #[serde(default)]
    settings: RawSettings,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawSettings {
    controller: BTreeMap<String, Text>,
    agent: BTreeMap<String, Text>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawInit {
    #[serde(rename = "podCIDR")]
    pod_cidr: Option<Text>,
    #[serde(rename = "serviceCIDR")]
    service_cidr: Option<Text>,
    cluster_domain: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawBackups {
    schedule: Text,
    to: Text,
    key_file: Text,
    environment_file: Option<Text>,
    keep: Option<Spanned<u32>>,
    #[serde(default)]
    volumes: bool,
}

pub(super) fn parse(path: &Path, bytes: &[u8]) -> Result<ClusterFile, Vec<String>> {
    let raw: RawFile = model::read::confidential::yaml(bytes).map_err(|error| {
        let message = error.to_string();
        vec![match message
            .strip_prefix("line ")
            .and_then(|rest| rest.split_once(", column "))
        {
            Some((line, rest)) => format!("{}:{line}:{rest}", path.display()),
            None => format!("{}: {message}", path.display()),
        }]
    })?;
    let mut validator = Validator {
        path,
        errors: Vec::new(),
    };
    validator.accept(&raw.name, "name", validate_dns1123_label(&raw.name.value));
    let kinds = [
        ("addressPools", "AddressPool", &raw.address_pools),
        ("acmeIssuers", "AcmeIssuer", &raw.acme_issuers),
    ];
    let objects = kinds.iter().flat_map(|(_, kind, specs)| {
        specs
            .keys()
            .map(move |name| format!("{}/{name}", kind.to_lowercase()))
    });
    let file = ClusterFile {
        name: raw.name.value.clone(),
        release: validator.convert_release(&raw.release),
        hosts: validator.convert_hosts(&raw.hosts, &raw.settings),
        init: validator.convert_init(&raw.init),
        lease_ms: raw.lease_ms.map(|lease| validator.convert_lease(&lease)),
        manifests: kinds
            .map(|(field, kind, specs)| validator.convert_objects(&raw.name.value, field, kind, specs))
            .concat(),
        objects: objects.collect(),
        backups: raw.backups.map(|backups| validator.convert_backups(backups)),
    };
    match validator.errors.is_empty() {
        true => Ok(file),
        false => Err(validator.errors),
    }
}

struct Validator<'a> {
    path: &'a Path,
    errors: Vec<String>,
}

impl Validator<'_> {
    fn reject<T>(&mut self, at: &Spanned<T>, field: &str, message: impl Display) {
        let (path, line, column) = (self.path.display(), at.referenced.line(), at.referenced.column());
        if self.errors.len() < ERRORS_MAX {
            self.errors
                .push(format!("{path}:{line}:{column}: {}: {message}", excerpt(field)));
        }
    }

    fn accept<T>(&mut self, at: &Text, field: &str, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.reject(at, field, error)).ok()
    }

    fn resolve(&self, path: &str) -> PathBuf {
        match (path.strip_prefix("~/"), std::env::home_dir()) {
            (Some(rest), Some(home)) => home.join(rest),
            _ => self.path.parent().unwrap_or(Path::new("")).join(path),
        }
    }

    fn read_text(&mut self, path: &Text, field: &str) -> Option<String> {
        let bytes = self.accept(path, field, read_file(&self.resolve(&path.value), FILE_BYTES_MAX))?;
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = self.accept(path, field, text.ok_or("the file is not UTF-8 text"))?;
        Some(text.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n"))
    }

    fn convert_release(&mut self, raw: &RawRelease) -> ReleaseSource {
        if raw.key_file.is_some() == raw.unsigned {
            self.reject(
                &raw.from,
                "release",
                "set either `keyFile` to the signer's public key, or `unsigned: true`",
            );
        }
        let key = raw.key_file.as_ref().and_then(|path| {
            let key = self.read_text(path, "release.keyFile")?;
            if key.is_empty() || !key.lines().all(|line| line.contains(" AAAA")) {
                self.reject(
                    path,
                    "release.keyFile",
                    "expected a file with one OpenSSH public key on each line",
                );
            }
            Some(key)
        });
        let from = &raw.from.value;
        let location = match from.split_once("://") {
            None => Location::Directory(self.resolve(from)),
            Some((scheme, _)) => {
                if !matches!(scheme, "http" | "https")
                    || from.contains(['@', '?', '#'])
                    || from.parse::<http::Uri>().is_err()
                {
                    self.reject(
                        &raw.from,
                        "release.from",
                        "expected a directory, or an HTTP or HTTPS URL without credentials or a query",
                    );
                }
                Location::Url(from.trim_end_matches('/').to_owned())
            }
        };
        let upgrade = raw.upgrade.as_ref().and_then(|text| {
            let mode = match text.value.as_str() {
                "finalize" => Ok(UpgradeMode::Finalize),
                "hold" => Ok(UpgradeMode::Hold),
                "rollback" => Ok(UpgradeMode::Rollback),
                _ => Err("expected `finalize`, `hold` or `rollback`"),
            };
            self.accept(text, "release.upgrade", mode)
        });
        ReleaseSource {
            location,
            key,
            upgrade: upgrade.unwrap_or_default(),
        }
    }

    fn convert_hosts(&mut self, raw: &Spanned<Vec<RawHost>>, raw_shared: &RawSettings) -> Vec<Host> {
        if raw.value.len() > HOSTS_MAX {
            self.reject(raw, "hosts", format_args!("the limit is {HOSTS_MAX} hosts"));
            return Vec::new();
        }
        let shared = self.convert_settings("settings", raw_shared);
        let (mut hosts, mut seen) = (Vec::new(), BTreeSet::new());
        for (index, host) in raw.value.iter().enumerate() {
            for (field, text) in [
                ("ssh", Some(&host.ssh)),
                ("name", host.name.as_ref()),
                ("address", host.address.as_ref()),
            ] {
                if let Some(text) = text.filter(|text| !seen.insert((field, &text.value))) {
                    self.reject(
                        text,
                        &format!("hosts[{index}].{field}"),
                        "an earlier host has the same value",
                    );
                }
            }
            hosts.push(self.convert_host(&format!("hosts[{index}]"), host, &shared));
        }
        if !hosts.iter().any(|host| host.has(Role::Controller)) {
            self.reject(raw, "hosts", "at least one host needs the role `controller`");
        }
        self.reject_unused_settings("settings", raw_shared, &hosts);
        hosts
    }

    fn convert_host(&mut self, field: &str, raw: &RawHost, shared: &[Settings; 2]) -> Host {
        if !is_ssh_destination(&raw.ssh.value) {
            self.reject(&raw.ssh, &format!("{field}.ssh"), "expected [USER@]HOST or ssh://[USER@]HOST:PORT; put other options into your ssh configuration");
        }
        if let Some(name) = &raw.name {
            self.accept(
                name,
                &format!("{field}.name"),
                validate_dns1123_subdomain(&name.value),
            );
        }
        if raw.roles.is_none() {
            self.reject(
                &raw.ssh,
                &format!("{field}.roles"),
                "expected a list such as [controller, agent]",
            );
        }
        let mut host = Host {
            ssh: raw.ssh.value.clone(),
            name: raw.name.as_ref().map(|name| name.value.clone()),
            address: raw
                .address
                .as_ref()
                .and_then(|text| self.accept(text, &format!("{field}.address"), parse_address(&text.value))),
            roles: BTreeMap::new(),
        };
        let own = self.convert_settings(&format!("{field}.settings"), &raw.settings);
        for text in raw.roles.iter().flatten() {
            let Some(role) = Role::ALL.into_iter().find(|role| role.as_str() == text.value) else {
                self.reject(
                    text,
                    &format!("{field}.roles"),
                    "expected `controller` or `agent`",
                );
                continue;
            };
            let mut settings = shared[role as usize].clone();
            settings.extend(own[role as usize].clone());
            if let (Role::Agent, Some(address)) = (role, host.address) {
                settings.insert("BULKHEAD_NODE_ADDRESS".to_owned(), address.to_string());
            }
            host.roles.insert(role, settings);
        }
        self.reject_unused_settings(
            &format!("{field}.settings"),
            &raw.settings,
            std::slice::from_ref(&host),
        );
        host
    }

    fn reject_unused_settings(&mut self, field: &str, raw: &RawSettings, hosts: &[Host]) {
        for (role, settings) in [(Role::Controller, &raw.controller), (Role::Agent, &raw.agent)] {
            if let Some(text) = settings.values().next()
                && !hosts.iter().any(|host| host.has(role))
            {
                self.reject(
                    text,
                    &format!("{field}.{role}"),
                    format_args!(
                        "has no effect without the role `{role}`; add the role, or delete the settings"
                    ),
                );
            }
        }
    }

    /// Returns the settings in the order of [`Role::ALL`].
    fn convert_settings(&mut self, field: &str, raw: &RawSettings) -> [Settings; 2] {
        [(Role::Controller, &raw.controller), (Role::Agent, &raw.agent)].map(|(role, settings)| {
            Settings::from_iter(settings.iter().map(|(name, text)| {
                let shown = name.split(['=', ':']).next().unwrap_or_default();
                self.accept(
                    text,
                    &format!("{field}.{role}.{shown}"),
                    validate_setting(name, &text.value),
                );
                (name.clone(), text.value.clone())
            }))
        })
    }

    fn convert_init(&mut self, raw: &RawInit) -> InitSettings {
        let mut init = InitSettings::default();
        let parse = |text: &str| {
            text.parse()
                .ok()
                .filter(|network: &Ipv4Net| *network == network.trunc())
        };
        for (field, text, value) in [
            ("init.podCIDR", &raw.pod_cidr, &mut init.pod_cidr),
            ("init.serviceCIDR", &raw.service_cidr, &mut init.service_cidr),
        ] {
            if let Some(text) = text {
                self.accept(
                    text,
                    field,
                    parse(&text.value).ok_or(format!("expected an IPv4 network such as {value}")),
                );
                value.clone_from(&text.value);
            }
        }
        if let Some((pods, services)) = parse(&init.pod_cidr).zip(parse(&init.service_cidr))
            && (pods.contains(&services) || services.contains(&pods))
            && let Some(text) = raw.service_cidr.as_ref().or(raw.pod_cidr.as_ref())
        {
            self.reject(
                text,
                "init",
                format_args!("the podCIDR {pods} overlaps the serviceCIDR {services}"),
            );
        }
        if let Some(domain) = &raw.cluster_domain {
            self.accept(
                domain,
                "init.clusterDomain",
                validate_dns1123_subdomain(&domain.value),
            );
            init.cluster_domain.clone_from(&domain.value);
        }
        init
    }

    fn convert_lease(&mut self, lease: &Spanned<u32>) -> u32 {
        if !LEASE_RANGE_MS.contains(&lease.value) {
            let (least, most) = LEASE_RANGE_MS.into_inner();
            self.reject(lease, "leaseMs", format_args!("must be from {least} to {most}"));
        }
        lease.value
    }

    /// Returns the manifests, after validating them as `ctl apply` does.
    fn convert_objects(&mut self, cluster: &str, field: &str, kind: &str, specs: &Specs) -> String {
        let mut manifests = String::new();
        for (name, spec) in specs {
            let metadata = json!({ "name": name, "labels": { OWNER_LABEL: cluster } });
            let object = json!({ "apiVersion": "networking.bulkhead.io/v1", "kind": kind, "metadata": metadata, "spec": spec });
            let manifest = format!("---\n{object}\n");
            for error in model::read::manifests("", manifest.as_bytes())
                .err()
                .into_iter()
                .flat_map(|all| all.errors)
            {
                let path = error.path.strip_prefix("spec").unwrap_or_default();
                let field = format!("{field}.{name}{path}");
                match path.split(['.', '[']).nth(1).and_then(|key| spec.value.get(key)) {
                    Some(value) => self.reject(value, &field, error.message),
                    None => self.reject(spec, &field, error.message),
                }
            }
            manifests += &manifest;
        }
        manifests
    }

    fn convert_backups(&mut self, raw: RawBackups) -> Backups {
        if !consists_of(&raw.schedule.value, " *,./:~_+-") {
            self.reject(
                &raw.schedule,
                "backups.schedule",
                "expected a systemd calendar event such as `daily` or `Mon 03:00`",
            );
        }
        let is_s3 = ["s3:https://", "s3:http://"]
            .iter()
            .any(|prefix| raw.to.value.starts_with(prefix));
        if !(is_s3 || raw.to.value.starts_with('/')) || !consists_of(&raw.to.value, "./:_-") {
            self.reject(&raw.to, "backups.to", "expected an absolute directory or s3:https://HOST/BUCKET, with only letters, digits and `./:_-`");
        }
        match &raw.keep {
            Some(keep) if is_s3 => self.reject(
                keep,
                "backups.keep",
                "applies only to a directory; give the bucket a lifecycle rule",
            ),
            Some(keep) if keep.value == 0 => self.reject(keep, "backups.keep", "must be at least 1"),
            _ => {}
        }
        let key = self.read_text(&raw.key_file, "backups.keyFile");
        let is_key = |key: &String| match key.len() {
            64 => hex::decode(key).is_ok(),
            length => length == 44 && consists_of(key, "+/="),
        };
        if !key.as_ref().is_none_or(is_key) {
            self.reject(
                &raw.key_file,
                "backups.keyFile",
                "expected a file with the output of `openssl rand -hex 32`",
            );
        }
        let environment = raw
            .environment_file
            .and_then(|path| self.read_text(&path, "backups.environmentFile"));
        Backups {
            schedule: raw.schedule.value,
            destination: raw.to.value,
            key: key.unwrap_or_default(),
            environment: environment.unwrap_or_default(),
            keep: raw.keep.map_or(DEFAULT_BACKUPS_KEPT, |keep| keep.value),
            includes_volumes: raw.volumes,
        }
    }
}

fn parse_address(text: &str) -> Result<Ipv4Addr, &'static str> {
    let is_usable =
        |it: &Ipv4Addr| !(it.is_loopback() || it.is_unspecified() || it.is_multicast() || it.is_broadcast());
    text.parse()
        .ok()
        .filter(is_usable)
        .ok_or("expected an IPv4 address at which other machines reach this host")
}

/// Whether `text` is not empty, and has only ASCII letters, digits and `punctuation`.
fn consists_of(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// ssh substitutes the user and the host into the shell command of a `ProxyCommand`, so both must be plain words.
fn is_ssh_destination(text: &str) -> bool {
    let is_word = |word: &str| consists_of(word, "._-") && !word.starts_with('-');
    let url = text.strip_prefix("ssh://");
    let mut parts = url.unwrap_or(text).rsplit('@');
    let host = parts.next().unwrap_or_default();
    let is_host = match (url, host.split_once(':')) {
        (Some(_), Some((host, port))) => is_word(host) && port.parse::<u16>().is_ok(),
        _ => is_word(host) || host.parse::<std::net::Ipv6Addr>().is_ok(),
    };
    is_host && parts.all(is_word)
}

/// Accepts the variables that systemd reads literally from an unquoted line (systemd.exec(5), `EnvironmentFile=`).
fn validate_setting(name: &str, value: &str) -> Result<(), &'static str> {
    if !consists_of(name, "_")
        || name != name.to_ascii_uppercase()
        || name.starts_with(|c: char| c.is_ascii_digit())
    {
        return Err("expected an environment variable in upper case, such as BULKHEAD_LOG");
    }
    let suffix = name.strip_prefix("BULKHEAD_").unwrap_or_default();
    if let Some((_, reason)) = RESERVED_SETTINGS
        .iter()
        .find(|(names, _)| names.contains(&suffix))
    {
        return Err(reason);
    }
    if value != value.trim() || value.contains(|c: char| c.is_control() || "\"'\\".contains(c)) {
        return Err(
            "must not contain quotes, backslashes or control characters, or start or end with a space",
        );
    }
    Ok(())
}
