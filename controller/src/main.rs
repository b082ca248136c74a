//! The command line of `bulkhead-controller`: it creates, joins and runs a member, and repairs a stopped member.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use backup::key::{self, GeneratedKey};
use clap::{Args, CommandFactory, Parser, Subcommand};
use controller::directories::{create_owned_by, service_user};
use controller::run::{RunOptions, run};
use controller::setup::{
    MemberPaths, NewCluster, OfflineBackup, RecoveryMode, host_port, init, issue_admin, join, recover,
};
use controller::storage_keys;
use daemon::log::LogReloader;
use daemon::owner::run_as_owner;
use identity::renewal;
use model::kinds::address_pool::AddressRange;
use raft::{ELECTION_MS, SNAPSHOT_ENTRIES, heartbeat_ms};
use state::LEASE_MS;
use tokio::signal::unix::{SignalKind, signal};

/// docs/internals/control-plane.md explains the choice of jemalloc; `sys::memory` has its settings.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The directories that the systemd unit uses, and the defaults of `init` and `join`.
const DATA_DIR: &str = "/var/lib/bulkhead/controller";
const CONFIG_DIR: &str = "/etc/bulkhead/controller";
const UNIT: &str = "bulkhead-controller.service";
/// A documentation address (RFC 5737). Looking up the route to it yields the source address of the default route.
const ROUTE_PROBE_ADDRESS: &str = "192.0.2.1:7443";

/// The controller of a Bulkhead cluster
#[derive(Parser)]
#[command(name = "bulkhead-controller", version)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Create a cluster with this controller as its first member, and start the systemd service if it is installed
    Init(Init),
    /// Join this controller to a cluster, and start the systemd service if it is installed
    Join(Join),
    /// Run the controller
    Run(Run),
    /// Create a new key for encryption at rest; new files use it after the next restart
    RotateStorageKey(RotateStorageKey),
    /// Issue an administrator certificate on a controller's machine, for when no valid one is left
    IssueAdmin(IssueAdmin),
    /// Recover a cluster that has permanently lost its quorum, with this stopped controller as its only member
    Recover(Recover),
    /// Write a backup from the data directory of a stopped controller, for `ctl cluster restore`
    Backup(Backup),
    /// Print the reference of all commands and settings as Markdown
    #[command(hide = true)]
    Reference,
    /// Write the manual pages
    #[command(hide = true)]
    Manual {
        /// Output directory
        directory: PathBuf,
    },
}

#[derive(Args)]
struct Directories {
    /// Directory for this controller's Raft log, snapshots and identity
    #[arg(long, env = "BULKHEAD_DATA_DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Directory for keys and configuration
    #[arg(long, env = "BULKHEAD_CONFIG_DIR", default_value = CONFIG_DIR)]
    config_dir: PathBuf,
}

#[derive(Args)]
struct AdvertiseArgs {
    /// Name of this controller in the cluster [default: the machine's host name]
    #[arg(long, env = "BULKHEAD_NAME")]
    name: Option<String>,
    /// Host name or IP address that nodes, clients and other controllers connect to [default: the machine's outbound address]
    #[arg(long, env = "BULKHEAD_ADDRESS")]
    address: Option<String>,
    /// Port of the API
    #[arg(long, env = "BULKHEAD_PORT", default_value_t = 7443)]
    port: u16,
    /// Port for other controllers
    #[arg(long, env = "BULKHEAD_PEER_PORT", default_value_t = 7444)]
    peer_port: u16,
}

#[derive(Args)]
struct Init {
    #[command(flatten)]
    directories: Directories,
    #[command(flatten)]
    advertised: AdvertiseArgs,
    /// Address range for pods
    #[arg(long, env = "BULKHEAD_POD_CIDR", default_value = "10.244.0.0/16")]
    pod_cidr: String,
    /// Address range for Services
    #[arg(long, env = "BULKHEAD_SERVICE_CIDR", default_value = "10.96.0.0/16")]
    service_cidr: String,
    /// DNS domain of services and pods
    #[arg(long, env = "BULKHEAD_CLUSTER_DOMAIN", default_value = "cluster.local")]
    cluster_domain: String,
    /// How long a node counts as alive after its last heartbeat, in milliseconds; increase it for slow machines and networks
    #[arg(long, env = "BULKHEAD_LEASE_MS", default_value_t = LEASE_MS)]
    lease_ms: u32,
}

#[derive(Args)]
struct Join {
    #[command(flatten)]
    directories: Directories,
    #[command(flatten)]
    advertised: AdvertiseArgs,
    /// HOST:PORT of the API of a controller that is already in the cluster
    #[arg(long, env = "BULKHEAD_SERVER")]
    server: String,
    /// A token from `ctl token create --role member`
    #[arg(long, env = "BULKHEAD_TOKEN", hide_env_values = true)]
    token: String,
}

#[derive(Args)]
struct Run {
    #[command(flatten)]
    directories: Directories,
    /// Directory for runtime files
    #[arg(long, env = "BULKHEAD_RUN_DIR", default_value = "/run/bulkhead")]
    run_dir: PathBuf,
    /// Change the host name or IP address that this controller advertises [default: unchanged]
    #[arg(long, env = "BULKHEAD_ADDRESS")]
    address: Option<String>,
    /// Address to listen on; the ports are those given to `init` or `join`
    #[arg(long, env = "BULKHEAD_LISTEN", default_value_t = IpAddr::V6(Ipv6Addr::UNSPECIFIED))]
    listen: IpAddr,
    /// Address of the metrics and health endpoints
    #[arg(long, env = "BULKHEAD_METRICS_ADDRESS", default_value = "127.0.0.1:7480")]
    metrics_address: SocketAddr,
    /// Finished pods to keep in the cluster before the oldest are deleted; 0 keeps all
    #[arg(long, env = "BULKHEAD_TERMINATED_POD_GC_THRESHOLD", default_value_t = reconcile::TERMINATED_POD_GC_THRESHOLD)]
    terminated_pod_gc_threshold: usize,
    /// Serve the Kubernetes API for kubectl and other clients, on the API port minus 1000
    #[arg(long, env = "BULKHEAD_KUBE_API", default_value_t = true, action = clap::ArgAction::Set, value_name = "true|false")]
    kube_api: bool,
    /// Raft heartbeat interval in milliseconds [default: 320, less with a shorter election timeout]
    #[arg(long, env = "BULKHEAD_HEARTBEAT_MS")]
    heartbeat_ms: Option<u64>,
    /// Minimum Raft election timeout in milliseconds; followers wait twice this long for a silent leader
    #[arg(long, env = "BULKHEAD_ELECTION_MS", default_value_t = ELECTION_MS)]
    election_ms: u64,
    /// Log entries between snapshots; tests lower it
    #[arg(long, env = "BULKHEAD_SNAPSHOT_ENTRIES", default_value_t = SNAPSHOT_ENTRIES, hide = true,
        value_parser = clap::value_parser!(u64).range(1..=SNAPSHOT_ENTRIES))]
    snapshot_entries: u64,
    /// For how many days after its expiry a node's certificate can still be renewed; 0 disables that
    #[arg(long, env = "BULKHEAD_RENEW_EXPIRED_DAYS", default_value_t = renewal::WINDOW_DAYS, value_name = "DAYS",
        value_parser = clap::value_parser!(u64).range(..=renewal::WINDOW_DAYS_MAX))]
    renew_expired_days: u64,
}

#[derive(Args)]
struct Recover {
    #[command(flatten)]
    directories: Directories,
    /// Remove all other controllers from the cluster; writes that only they had are lost. Without this flag nothing is changed
    #[arg(long)]
    force_new_cluster: bool,
}

#[derive(Args)]
struct Backup {
    #[command(flatten)]
    directories: Directories,
    /// The file to write, which must not exist
    file: PathBuf,
    #[command(flatten)]
    key: BackupKey,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct BackupKey {
    /// Encrypt the backup with the key in this file: 32 random bytes, in hex or base64
    #[arg(long, value_name = "KEY")]
    key_file: Option<PathBuf>,
    /// Create a key in a new file of this name, and encrypt the backup with it
    #[arg(long, value_name = "KEY")]
    new_key_file: Option<PathBuf>,
}

#[derive(Args)]
struct RotateStorageKey {
    /// Directory for keys and configuration
    #[arg(long, env = "BULKHEAD_CONFIG_DIR", default_value = CONFIG_DIR)]
    config_dir: PathBuf,
}

#[derive(Args)]
struct IssueAdmin {
    #[command(flatten)]
    directories: Directories,
    /// The administrator's name
    #[arg(long, default_value = "admin")]
    name: String,
    /// The client configuration file to write, which must not exist
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
}

impl Directories {
    fn into_paths(self) -> MemberPaths {
        MemberPaths {
            data: self.data_dir,
            config: self.config_dir,
        }
    }
}

/// The name and addresses that this controller advertises.
struct AdvertisedIdentity {
    name: String,
    address: String,
    peer_address: String,
}

impl AdvertiseArgs {
    /// Defaults to the host name and to the local address that routes to `peer` (HOST:PORT).
    fn resolve(self, peer: &str) -> anyhow::Result<AdvertisedIdentity> {
        let name = match self.name {
            Some(name) => name,
            None => {
                daemon::machine::hostname().context("failed to read the machine's host name; give --name")?
            }
        };
        let host = match self.address {
            Some(address) => address,
            None => daemon::machine::address_toward(peer)
                .context("failed to find this machine's own address; give --address")?
                .to_string(),
        };
        Ok(AdvertisedIdentity {
            name,
            address: host_port(&host, self.port),
            peer_address: host_port(&host, self.peer_port),
        })
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    // openraft warns at each heartbeat to an unreachable member, and h2 at each connection on which a client cancels calls. Both are
    // silenced, so that remote peers cannot flood the log. The controller logs leader changes itself.
    let log = daemon::log::init("info,openraft=error,h2=error");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // Schedule tasks in FIFO order. With the LIFO slot, each response wakes its connection and is written alone, ahead of other responses
    // that are ready.
    #[cfg(tokio_unstable)]
    runtime.disable_lifo_slot();
    let runtime = runtime.worker_threads(2).enable_all().build();
    let done = runtime
        .context("failed to start the runtime")
        .and_then(|runtime| runtime.block_on(run_command(cli.verb, log)));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(cause) => {
            eprintln!("error: {cause:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_command(verb: Verb, log: LogReloader) -> anyhow::Result<()> {
    match verb {
        Verb::Init(Init {
            directories,
            advertised,
            pod_cidr,
            service_cidr,
            cluster_domain,
            lease_ms,
        }) => {
            let member = advertised.resolve(ROUTE_PROBE_ADDRESS)?;
            println!("{} creates a cluster at {}", member.name, member.address);
            let new = NewCluster {
                name: member.name,
                address: member.address,
                peer_address: member.peer_address,
                pod_cidr,
                service_cidr,
                cluster_domain,
                lease_ms,
            };
            warn_about_overlaps(&new);
            let paths = directories.into_paths();
            recreate_directories(&paths)?;
            let admin = run_as_owner(&paths.config, init(&paths, &new)).await??;
            println!("client configuration of its administrator: {}", admin.display());
            start_service(&paths)
        }
        Verb::Join(Join {
            directories,
            advertised,
            server,
            token,
        }) => {
            let member = advertised.resolve(&server)?;
            let paths = directories.into_paths();
            recreate_directories(&paths)?;
            let joining = join(
                &paths,
                &server,
                &token,
                &member.name,
                &member.address,
                &member.peer_address,
            );
            let identity = run_as_owner(&paths.config, joining).await??;
            println!("joined as controller {} ({})", identity.name, identity.id);
            start_service(&paths)
        }
        Verb::Run(options) => {
            daemon::settings::warn_about_unknown(&Cli::command());
            run_member(options, log).await
        }
        Verb::RotateStorageKey(RotateStorageKey { config_dir }) => {
            let id = run_as_owner(&config_dir, async { storage_keys::rotate(&config_dir) }).await??;
            println!("new files are encrypted with key {id} after this controller restarts");
            Ok(())
        }
        Verb::IssueAdmin(IssueAdmin {
            directories,
            name,
            output,
        }) => {
            issue_admin(&directories.into_paths(), &name, &output)?;
            println!(
                "client configuration of administrator {name}: {}",
                output.display()
            );
            Ok(())
        }
        Verb::Recover(options) => recover_member(options).await,
        Verb::Backup(options) => back_up(options).await,
        Verb::Reference => {
            print!("{}", daemon::markdown::render(Cli::command()));
            Ok(())
        }
        Verb::Manual { directory } => daemon::man_pages::write(Cli::command(), &directory)
            .with_context(|| format!("failed to write to {}", directory.display())),
    }
}

/// This is not an error, because a cluster works until it allocates one of the addresses that machines have.
fn warn_about_overlaps(new: &NewCluster) {
    for (flag, cidr) in [
        ("--pod-cidr", &new.pod_cidr),
        ("--service-cidr", &new.service_cidr),
    ] {
        if let (Ok(SocketAddr::V4(own)), Ok(range)) = (new.address.parse(), AddressRange::parse(cidr))
            && range.contains(*own.ip())
        {
            eprintln!(
                "warning: {flag} {cidr} contains this machine's address, so nodes can take the addresses of other machines; \
                 before a node joins, recreate the cluster with an unused network"
            );
        }
    }
}

async fn recover_member(options: Recover) -> anyhow::Result<()> {
    let paths = options.directories.into_paths();
    let mode = match options.force_new_cluster {
        true => RecoveryMode::ForceNewCluster,
        false => RecoveryMode::DryRun,
    };
    let survivor = run_as_owner(&paths.config, recover(&paths, mode)).await??;
    println!(
        "{} has revision {}; its log ends at term {}, index {}",
        survivor.name, survivor.revision, survivor.term, survivor.index
    );
    let removed = match survivor.removed.is_empty() {
        true => "no other controller".to_owned(),
        false => survivor.removed.join(", "),
    };
    match mode {
        RecoveryMode::DryRun => println!("nothing was changed; --force-new-cluster would remove {removed}"),
        RecoveryMode::ForceNewCluster => {
            println!(
                "removed {removed}; start {}, then join new controllers",
                survivor.name
            );
            if survivor.holds_csi_volumes {
                println!(
                    "new mounts of single-node CSI volumes are held: {}, and delete the pods of those volumes",
                    model::csi::restore_hold_instructions()
                );
            }
        }
    }
    Ok(())
}

async fn back_up(options: Backup) -> anyhow::Result<()> {
    let (paths, file) = (options.directories.into_paths(), options.file);
    anyhow::ensure!(!file.exists(), "{} exists; name another file", file.display());
    let backup = run_as_owner(&paths.config, OfflineBackup::read(&paths)).await??;
    let key = match (options.key.key_file, options.key.new_key_file) {
        (Some(path), _) => key::read(&path, |warning| eprintln!("warning: {warning}"))?,
        (None, Some(path)) => {
            let fresh = GeneratedKey::generate();
            fresh.write(&path)?;
            eprintln!(
                "the key is in {}: store it separately from the backup",
                path.display()
            );
            fresh.key()
        }
        (None, None) => anyhow::bail!("specify --key-file or --new-key-file"),
    };
    let start = backup.write(&file, &key)?;
    println!(
        "cluster {} at revision {} is in {}",
        start.cluster_id,
        start.revision,
        file.display()
    );
    Ok(())
}

/// Whether these are the directories that the systemd unit uses.
fn uses_default_directories(paths: &MemberPaths) -> bool {
    paths.data == Path::new(DATA_DIR) && paths.config == Path::new(CONFIG_DIR)
}

/// Recreates the service's directories if an operator deleted them to start over. The service's user cannot create them, and root would
/// otherwise own them.
fn recreate_directories(paths: &MemberPaths) -> anyhow::Result<()> {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let Some(owner) = service_user(&users).filter(|_| uses_default_directories(paths)) else {
        return Ok(());
    };
    for directory in [&paths.data, &paths.config] {
        create_owned_by(owner, directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
    }
    Ok(())
}

/// Starts the systemd service if it is installed.
fn start_service(paths: &MemberPaths) -> anyhow::Result<()> {
    if uses_default_directories(paths) && daemon::systemd::enable_and_restart(UNIT)? {
        println!("{UNIT} runs, and starts at each boot");
    } else {
        println!("now run it: bulkhead-controller run");
    }
    Ok(())
}

async fn run_member(options: Run, log: LogReloader) -> anyhow::Result<()> {
    std::fs::create_dir_all(&options.run_dir)
        .with_context(|| format!("failed to create {}", options.run_dir.display()))?;
    let places = options.directories.into_paths();
    if let Some(host) = options.address.filter(|host| !host.is_empty()) {
        places.set_advertised_host(&host)?;
    }
    let identity = places.identity()?;
    let port = |address: &str| -> anyhow::Result<u16> {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        port.with_context(|| format!("`{address}` in member.json is not HOST:PORT"))
    };
    let election = Duration::from_millis(options.election_ms);
    let heartbeat = options.heartbeat_ms.unwrap_or(heartbeat_ms(options.election_ms));
    let run_options = RunOptions {
        api: SocketAddr::new(options.listen, port(&identity.address)?),
        peers: SocketAddr::new(options.listen, port(&identity.peer_address)?),
        metrics: options.metrics_address,
        terminated_pod_gc_threshold: options.terminated_pod_gc_threshold,
        serve_kube_api: options.kube_api,
        heartbeat: Duration::from_millis(heartbeat),
        election: (election, 2 * election),
        snapshot_entries: options.snapshot_entries,
        renewal_window: renewal::window(options.renew_expired_days),
        paths: places,
    };
    let mut terminate = signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    tokio::select! {
        done = run(run_options, stop) => Ok(done?),
        failed = log.reload_on_sighup() => failed.map(|never| match never {}).context("failed to listen for SIGHUP"),
    }
}
