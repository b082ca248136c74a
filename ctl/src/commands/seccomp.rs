//! `ctl seccomp learn|audit|enforce KIND/NAME`: builds a least-privilege seccomp profile from the system calls of a workload's pods.
//!
//! Learning is audit mode with an incomplete profile: the nodes record every call that the profile does not list, and these commands add
//! the calls to the profile's ConfigMap.

mod profile;
mod recording;

use std::time::Duration;

use clap::Subcommand;
use client::rollout;
use model::pod_spec::seccomp::{LearnedProfile, Mode};
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::{age, target, update, watch_until};
use recording::{AuditedCalls, Recording};

#[derive(clap::Args)]
pub(crate) struct SeccompArgs {
    #[command(subcommand)]
    verb: SeccompCommand,
}

#[derive(Subcommand)]
enum SeccompCommand {
    /// Record the system calls of a workload into a profile; replaces its pods twice and leaves them in audit mode
    Learn(LearnArgs),
    /// List the system calls that pods in audit mode made and that their profile does not allow
    Audit {
        /// Pod or workload, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
        /// Add the system calls to the profile
        #[arg(long)]
        merge: bool,
    },
    /// Deny the system calls that a workload's profile does not allow; replaces its pods
    Enforce {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
        /// Enforce the profile even if audit mode has recorded calls that it does not allow
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args)]
struct LearnArgs {
    /// Deployment, StatefulSet or DaemonSet, such as deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// How long to record after the pods are ready; Ctrl-C stops earlier
    #[arg(long = "for", value_name = "DURATION", default_value = "1m", value_parser = age::parse_duration)]
    duration: u64,
    /// ConfigMap to create or extend; default: the workload's current profile, or NAME-seccomp
    #[arg(long, value_name = "CONFIGMAP")]
    profile: Option<String>,
    /// How long to wait for each rollout; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = age::parse_timeout)]
    timeout: u64,
}

/// Runs `ctl seccomp`.
pub(crate) async fn run(args: SeccompArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        SeccompCommand::Learn(args) => learn(args, cluster, out).await,
        SeccompCommand::Audit { target, merge } => {
            audit(
                &target::parse_single(&target, &cluster.namespace)?,
                merge,
                cluster,
                out,
            )
            .await
        }
        SeccompCommand::Enforce { target, force } => {
            enforce(&parse_workload(&target, cluster)?, force, cluster, out).await
        }
    }
}

fn parse_workload(arguments: &[String], cluster: &Cluster) -> Result<Key, CtlError> {
    let key = target::parse_single(arguments, &cluster.namespace)?;
    match Kind::from_name(&key.kind).is_some_and(Kind::rolls_out) {
        true => Ok(key),
        false => Err(CtlError::Usage(format!(
            "this command replaces pods, so it supports only a {}; for other kinds, set localhostProfile to \
             bulkhead.io/audit/CONFIGMAP in the manifest and use `ctl seccomp audit --merge`",
            Kind::list_matching(Kind::rolls_out)
        ))),
    }
}

async fn learn(args: LearnArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = parse_workload(&args.target, cluster)?;
    let (subject, mut workload) = (target::display_key(&key), cluster.get(key.clone()).await?);
    let name = args.profile.or_else(|| profile::referenced_name(&mut workload));
    let name = name.unwrap_or_else(|| format!("{}-seccomp", key.name));
    let reference = LearnedProfile {
        mode: Mode::Audit,
        config_map: &name,
    };
    // Fail before the first change if no container can use a profile, or if a controller or an agent is too old to record.
    profile::set_reference(&mut workload, reference)?;
    Recording::open(cluster, &workload, false).await?;
    profile::create_if_absent(cluster, &name).await?;
    set_reference(&key, reference, "seccomp learn", cluster).await?;
    out.note(format_args!("{subject} runs in audit mode with configmap/{name}"));
    watch_until::until_ready(cluster, &key, args.timeout, out).await?;

    out.note(format_args!(
        "recording for {} s: use the workload now; Ctrl-C stops earlier",
        args.duration
    ));
    wait_or_interrupt(Duration::from_secs(args.duration)).await?;
    let recording = Recording::open(cluster, &workload, true).await?;
    profile::merge(cluster, recording.require_calls(&subject)?).await?;

    out.note("replacing the pods to record their shutdown");
    apply::print_warnings(&[], &rollout::restart(cluster, &key).await?, out);
    watch_until::until_ready(cluster, &key, args.timeout, out).await?;
    profile::merge(cluster, &recording.finish(cluster, args.timeout).await?).await?;
    // A second start can differ from the first one, such as that of a database with existing data.
    profile::merge(cluster, Recording::open(cluster, &workload, false).await?.calls()).await?;

    for (container, syscalls) in profile::read(cluster, &name).await? {
        out.line(format_args!(
            "configmap/{name}: container {container}: {} system calls",
            syscalls.len()
        ))?;
    }
    out.advice(format_args!(
        "{subject} stays in audit mode: check it with `ctl seccomp audit {subject}`, then run `ctl seccomp enforce {subject}`"
    ))
}

/// Waits for a time or for Ctrl-C. A later Ctrl-C terminates the command as usual.
async fn wait_or_interrupt(duration: Duration) -> Result<(), CtlError> {
    /// The exit code of a process that SIGINT has terminated.
    const INTERRUPTED: i32 = 130;
    tokio::select! {
        () = tokio::time::sleep(duration) => {}
        received = tokio::signal::ctrl_c() => received.map_err(CtlError::io("failed to wait for signals"))?,
    }
    // Tokio never removes its signal handler.
    tokio::spawn(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(INTERRUPTED);
        }
    });
    Ok(())
}

async fn set_reference(
    key: &Key,
    reference: LearnedProfile<'_>,
    verb: &str,
    cluster: &Cluster,
) -> Result<(), CtlError> {
    let change = |object: &mut Object| profile::set_reference(object, reference).map(drop);
    update::update_object(cluster, key, verb, false, change)
        .await
        .map(drop)
}

async fn audit(key: &Key, merge: bool, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let subject = target::display_key(key);
    let recording = Recording::open(cluster, &cluster.get(key.clone()).await?, false).await?;
    let unlisted = profile::find_unlisted(cluster, recording.require_calls(&subject)?).await?;
    if unlisted.is_empty() {
        return out.line(format_args!(
            "the profile allows every system call that {subject} has made"
        ));
    }
    let mut table = Table::new(["PROFILE", "CONTAINER", "SYSCALL", "CALLS"]);
    for (list, counts) in &unlisted {
        for (syscall, count) in counts {
            table.row(vec![
                list.config_map.clone(),
                list.container.clone(),
                syscall.clone(),
                count.to_string(),
            ]);
        }
    }
    out.table(&table)?;
    if !merge {
        out.note(format_args!(
            "`ctl seccomp audit {subject} --merge` adds them to the profile"
        ));
        return Ok(());
    }
    profile::merge(cluster, &unlisted).await?;
    out.line("added to the profile")
}

async fn enforce(key: &Key, force: bool, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let mut workload = cluster.get(key.clone()).await?;
    let subject = object::display(&workload);
    let name = profile::referenced_name(&mut workload).ok_or_else(|| {
        CtlError::rejected(format!(
            "{subject} has no learned profile: run `ctl seccomp learn {subject}`"
        ))
    })?;
    let reference = LearnedProfile {
        mode: Mode::Enforce,
        config_map: &name,
    };
    let lists = profile::read(cluster, &name).await?;
    let containers = profile::set_reference(&mut workload, reference)?;
    if let Some(container) = containers
        .iter()
        .find(|container| !lists.contains_key(*container))
    {
        return Err(CtlError::rejected(format!(
            "configmap/{name} has no system calls for container {container}: run `ctl seccomp learn {subject}`"
        )));
    }
    if !force {
        let recording = Recording::open(cluster, &workload, false).await?;
        require_none_unlisted(
            &profile::find_unlisted(cluster, recording.calls()).await?,
            &subject,
        )?;
    }
    set_reference(key, reference, "seccomp enforce", cluster).await?;
    out.line(format_args!("{subject} enforces configmap/{name}"))?;
    out.note(format_args!(
        "add the ConfigMap to your manifests, and set seccompProfile: {{type: Localhost, localhostProfile: {reference}}}"
    ));
    Ok(())
}

fn require_none_unlisted(unlisted: &AuditedCalls, subject: &str) -> Result<(), CtlError> {
    let names = Vec::from_iter(
        unlisted
            .values()
            .flat_map(|counts| counts.keys().map(String::as_str)),
    );
    match names.is_empty() {
        true => Ok(()),
        false => Err(CtlError::rejected(format!(
            "{subject} has made system calls that its profile would deny ({}): add them with `ctl seccomp audit {subject} --merge`, or \
             use --force",
            names.join(", ")
        ))),
    }
}
