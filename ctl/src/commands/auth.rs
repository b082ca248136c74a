//! `ctl auth issue|renew|revoke|revocations|rotate-ca|can-i|whoami`: user certificates and permissions.

mod rotate;
mod rules;

use std::path::PathBuf;

use clap::Subcommand;
use rcgen::{CertificateParams, KeyPair};
use rpc::v1::{
    IssueCertificateRequest, ListRevocationsRequest, RenewCertificateRequest, ReviewAccessRequest,
    RevokeCertificatesRequest, WhoAmIRequest,
};
use state::rbac;

use crate::age;
use crate::cluster::Cluster;
use crate::config::{Config, Context};
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::target;

/// The prefix of a node's identity in its certificate.
const NODE_IDENTITY_PREFIX: &str = "system:node:";

#[derive(clap::Args)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    verb: AuthCommand,
}

#[derive(Subcommand)]
enum AuthCommand {
    /// Generate a key and a client certificate for a user, and write them to a configuration file
    Issue(IssueArgs),
    /// Replace the key and certificate of your context, and update its CA
    Renew,
    /// Replace the cluster's CA without downtime
    RotateCa(rotate::RotateCaArgs),
    /// Revoke all certificates or tokens issued so far to a user, node or ServiceAccount
    Revoke(RevokeArgs),
    /// List the identities whose certificates or tokens are revoked
    Revocations,
    /// Check whether RBAC allows an action
    CanI(CanIArgs),
    /// Show your user name, groups and credential expiry
    Whoami,
}

#[derive(clap::Args)]
struct IssueArgs {
    /// User name: letters, digits and `-._@:+/`
    name: String,
    /// Group of the user; may be repeated
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Lifetime of the certificate, at most one year
    #[arg(long, default_value = "30d", value_name = "DURATION", value_parser = age::parse_duration)]
    ttl: u64,
    /// Configuration file to create; it must not exist [default: NAME.yaml]
    #[arg(short = 'f', long, value_name = "FILE", conflicts_with = "add_context")]
    file: Option<PathBuf>,
    /// Add the credentials to your own configuration as this context, instead of writing a file
    #[arg(long, value_name = "CONTEXT")]
    add_context: Option<String>,
}

#[derive(clap::Args)]
struct RevokeArgs {
    /// The identity to revoke. A ServiceAccount is looked up in the selected namespace
    #[arg(value_name = "USER | node/NAME | serviceaccount/NAME")]
    whose: String,
}

#[derive(clap::Args)]
struct CanIArgs {
    /// RBAC verb, such as get, list, create or delete
    #[arg(required_unless_present = "list")]
    verb: Option<String>,
    /// Resource, such as pods, secrets/db or deployments.apps; `*` for all
    #[arg(required_unless_present = "list", value_name = "RESOURCE[/NAME]")]
    resource: Option<String>,
    /// List all permissions in the namespace
    #[arg(long, conflicts_with_all = ["verb", "resource", "subresource", "all_namespaces", "quiet"])]
    list: bool,
    /// Subresource, such as log, exec or scale
    #[arg(
        long,
        value_name = "SUBRESOURCE",
        default_value = "",
        hide_default_value = true
    )]
    subresource: String,
    /// Check the action in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Check for this user instead of yourself; requires permission to impersonate the user
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
    /// Group of the --as user; may be repeated
    #[arg(long = "as-group", value_name = "GROUP", requires = "user")]
    groups: Vec<String>,
    /// Print nothing; exit with 0 if the action is allowed and with 1 if not
    #[arg(short, long)]
    quiet: bool,
}

/// Runs `ctl auth`. `config` is the user's own configuration file, and `used` is the file that `cluster` was loaded from.
pub(crate) async fn run(
    args: AuthArgs,
    cluster: &Cluster,
    config: &std::path::Path,
    used: &std::path::Path,
    out: &mut Output,
) -> Result<(), CtlError> {
    match args.verb {
        AuthCommand::Issue(args) => issue(args, cluster, config, out).await,
        AuthCommand::Renew => renew(cluster, used, out).await,
        AuthCommand::RotateCa(args) => rotate::run(args, cluster, out).await,
        AuthCommand::Revoke(args) => revoke(args, cluster, out).await,
        AuthCommand::Revocations => list_revocations(cluster, out).await,
        AuthCommand::CanI(args) => can_i(args, cluster, out).await,
        AuthCommand::Whoami => whoami(cluster, out).await,
    }
}

async fn issue(
    args: IssueArgs,
    cluster: &Cluster,
    config: &std::path::Path,
    out: &mut Output,
) -> Result<(), CtlError> {
    let file = args.file.unwrap_or_else(|| PathBuf::from(file_name(&args.name)));
    // Checked first, so that no certificate is issued that cannot be saved.
    if args.add_context.is_none() && file.exists() {
        return Err(CtlError::rejected(format!(
            "{} exists; choose another file with -f",
            file.display()
        )));
    }
    let (key, csr) = generate_key_and_csr()?;
    let request = IssueCertificateRequest {
        csr,
        name: args.name.clone(),
        groups: args.groups,
        ttl_seconds: u32::try_from(args.ttl).unwrap_or(u32::MAX),
    };
    let response = cluster
        .call_once(request, async |mut api, request| {
            api.issue_certificate(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let expires = response
        .expires
        .as_ref()
        .map(age::format_timestamp)
        .unwrap_or_default();
    let context = |name: String| Context {
        name,
        endpoints: response.endpoints.clone(),
        ca: response.ca.clone(),
        cert: response.certificate.clone(),
        key: key.clone(),
        ..Context::default()
    };
    if let Some(name) = args.add_context {
        let mut own_config = Config::read(config)?;
        if own_config.contexts.iter().any(|known| known.name == name) {
            return Err(CtlError::rejected(format!(
                "context {name} already exists; delete it with `ctl config delete-context {}`",
                model::suggestion::target(&name, "")
            )));
        }
        own_config.contexts.push(context(name.clone()));
        own_config.write(config)?;
        return out.advice(format_args!(
            "context {name} is user {}, until {expires}; `ctl config use-context {}` makes it current",
            args.name,
            model::suggestion::target(&name, "")
        ));
    }
    let mut user_config = Config::default();
    user_config.set_current_context(context(args.name.clone()));
    user_config.write(&file)?;
    out.line(format_args!(
        "{} is for user {}, until {expires}: send it over a secure channel, and load it with `ctl config import`",
        file.display(),
        args.name
    ))
}

/// Generates a private key (PEM) and a certificate signing request (DER). The private key never leaves this machine.
fn generate_key_and_csr() -> Result<(String, Vec<u8>), CtlError> {
    let failed = |cause: rcgen::Error| CtlError::rejected(format!("failed to generate a key: {cause}"));
    let key = KeyPair::generate().map_err(failed)?;
    let csr = CertificateParams::default().serialize_request(&key);
    Ok((key.serialize_pem(), csr.map_err(failed)?.der().to_vec()))
}

async fn renew(cluster: &Cluster, config: &std::path::Path, out: &mut Output) -> Result<(), CtlError> {
    let (key, csr) = generate_key_and_csr()?;
    let request = RenewCertificateRequest { csr };
    let response = cluster
        .call(request, async |mut api, request| {
            api.renew_certificate(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut own_config = Config::read(config)?;
    let name = &cluster.context;
    let Some(context) = own_config.contexts.iter_mut().find(|known| known.name == *name) else {
        return Err(CtlError::rejected(format!(
            "context {name} is no longer in {}",
            config.display()
        )));
    };
    context.ca = response.ca;
    context.cert = response.certificate;
    context.key = key;
    own_config.write(config)?;
    let expires = response
        .expires
        .as_ref()
        .map(age::format_timestamp)
        .unwrap_or_default();
    out.line(format_args!("context {name} is renewed, until {expires}"))
}

/// Returns the default file name for a user. A user name may contain a slash, which must not become a directory.
fn file_name(user: &str) -> String {
    format!("{}.yaml", user.replace(['/', ':'], "-"))
}

async fn revoke(args: RevokeArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let whose = &args.whose;
    let (identity, what, back) = match whose.split_once('/') {
        Some(("node", node)) => (
            format!("{NODE_IDENTITY_PREFIX}{node}"),
            "certificates",
            format!("to let it join again: ctl token create --name {node}"),
        ),
        Some(("serviceaccount", name)) => {
            let namespace = &cluster.namespace;
            (
                rbac::account_user(namespace, name),
                "tokens",
                format!("for a new one: ctl create token {name} -n {namespace}"),
            )
        }
        _ => (
            whose.clone(),
            "certificates",
            format!("for a new one: ctl auth issue {whose}"),
        ),
    };
    let request = RevokeCertificatesRequest { identity };
    cluster
        .call(request, async |mut api, request| {
            api.revoke_certificates(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.line(format_args!(
        "the {what} of {whose} are refused from now on; {back}"
    ))
}

async fn list_revocations(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = cluster
        .call(ListRevocationsRequest {}, async |mut api, request| {
            api.list_revocations(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut table = Table::new(["WHOSE", "ISSUED-UNTIL", "KEPT-UNTIL"]);
    for revocation in response.revocations {
        let identity = &revocation.identity;
        let whose = identity
            .strip_prefix(NODE_IDENTITY_PREFIX)
            .map_or_else(|| identity.clone(), |node| format!("node/{node}"));
        let stamp = |time: Option<&_>| time.map(age::format_timestamp).unwrap_or_default();
        table.row(vec![
            whose,
            stamp(revocation.issued_until.as_ref()),
            stamp(revocation.expires.as_ref()),
        ]);
    }
    out.table(&table)
}

async fn can_i(args: CanIArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (Some(verb), Some(resource)) = (args.verb, args.resource) else {
        return rules::list(args.user, args.groups, cluster, out).await;
    };
    let (resource, name) = resource.split_once('/').unwrap_or((&resource, ""));
    let parsed = target::parse_rbac_resource(resource);
    let part = match args.subresource.as_str() {
        "" => String::new(),
        part => format!("/{part}"),
    };
    let request = ReviewAccessRequest {
        verb,
        group: parsed.group,
        resource: format!("{}{part}", parsed.resource),
        namespace: match args.all_namespaces || !parsed.namespaced {
            true => String::new(),
            false => cluster.namespace.clone(),
        },
        name: name.to_owned(),
        user: args.user.unwrap_or_default(),
        groups: args.groups,
    };
    let response = cluster
        .call(request, async |mut api, request| api.review_access(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    // As in kubectl, the output is `yes` or `no`, and the exit code matches it.
    if response.allowed {
        return match args.quiet {
            true => Ok(()),
            false => out.line(format_args!("yes - {}", response.reason)),
        };
    }
    if !args.quiet {
        out.line(format_args!("no - {}", response.reason))?;
    }
    Err(CtlError::Exited(1))
}

async fn whoami(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = cluster
        .call(WhoAmIRequest {}, async |mut api, request| {
            api.who_am_i(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut table = Table::new(["ATTRIBUTE", "VALUE"]);
    let expires = response
        .expires
        .as_ref()
        .map(age::format_timestamp)
        .unwrap_or_default();
    for (attribute, value) in [
        ("Username", response.name),
        ("Groups", response.groups.join(", ")),
        ("Good until", expires),
    ] {
        table.row(vec![attribute.to_owned(), value]);
    }
    out.table(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_file_name_has_no_slash() {
        assert_eq!(file_name("team/ann@example.com"), "team-ann@example.com.yaml");
    }
}
