//! The commands and flags of `bulkhead-agent`, and their conversion to settings.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent::auth::join::parse_label;
use agent::network::{Backend, MTU_MIN, Nat, Underlay};
use agent::pressure::Thresholds;
use agent::run::RunOptions;
use agent::settings::Settings;
use agent_plugin::KubeletDir;
use anyhow::Context;
use clap::error::ContextKind;
use clap::{Args, FromArgMatches, Parser, Subcommand, ValueEnum};
use daemon::log::find_setting;

/// The directories that the systemd unit uses, and into which `join` writes by default.
pub(crate) const DATA_DIR: &str = "/var/lib/bulkhead/agent";
pub(crate) const CONFIG_DIR: &str = "/etc/bulkhead";

/// The agent of a Bulkhead node
#[derive(Parser)]
#[command(name = "bulkhead-agent", version)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) verb: AgentCommand,
}

#[derive(Subcommand)]
pub(crate) enum AgentCommand {
    /// Join this machine to a cluster as a node, and start the agent if its systemd service is installed
    Join(JoinArgs),
    /// Run the agent
    Run(Box<RunArgs>),
    /// Check that this machine can run pods with the settings in agent.env; exits with 1 if it finds an error
    Doctor(DoctorArgs),
    /// Run the ingress proxy (started by the agent)
    #[command(hide = true)]
    Ingress {
        /// Directory of its control socket; identifies the node in process listings
        directory: PathBuf,
    },
    /// Run the DNS server for the node's pods (started by the agent)
    #[command(hide = true)]
    Dns {
        /// Directory of its control socket
        directory: PathBuf,
    },
    /// Run the server of the kubelet's port (started by the agent)
    #[command(hide = true)]
    Metrics {
        /// Identifies the node in process listings
        directory: PathBuf,
    },
    /// Run one job on a backup repository (started by the agent)
    #[command(hide = true)]
    Backup,
    /// Mount an NFS export (started by the agent)
    #[command(hide = true)]
    Share {
        /// Mount point
        target: PathBuf,
        /// Host name or address of the NFS server
        server: String,
        /// Exported path on the server
        path: String,
        /// Mount options
        #[arg(last = true)]
        options: Vec<String>,
    },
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
pub(crate) struct Directories {
    /// Directory for this node's ledger, images and volumes
    #[arg(long, env = "BULKHEAD_DATA_DIR", default_value = DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Directory for this node's certificate and registry settings
    #[arg(long, env = "BULKHEAD_CONFIG_DIR", default_value = CONFIG_DIR)]
    pub(crate) config_dir: PathBuf,
}

#[derive(Args)]
pub(crate) struct JoinArgs {
    #[command(flatten)]
    pub(crate) directories: Directories,
    /// API addresses of the controllers as HOST:PORT, separated by commas
    #[arg(long, env = "BULKHEAD_SERVER", value_delimiter = ',', required = true)]
    pub(crate) server: Vec<String>,
    /// Join token from `ctl token create --role node`
    #[arg(long, env = "BULKHEAD_TOKEN", hide_env_values = true)]
    pub(crate) token: String,
    /// Name of this node in the cluster [default: the machine's host name]
    #[arg(long, env = "BULKHEAD_NAME")]
    pub(crate) name: Option<String>,
    /// Label for this node; can be repeated
    #[arg(long, env = "BULKHEAD_LABEL", value_name = "KEY=VALUE", value_parser = parse_label, value_delimiter = ',')]
    pub(crate) label: Vec<(String, String)>,
}

#[derive(Args)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    pub(crate) directories: Directories,
    /// Output format
    #[arg(short, long, env = "BULKHEAD_OUTPUT", value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

#[derive(Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) directories: Directories,
    /// Directory for sockets and other runtime files
    #[arg(long, env = "BULKHEAD_RUN_DIR", default_value = "/run/bulkhead")]
    run_dir: PathBuf,
    /// Directory for pod logs
    #[arg(long, env = "BULKHEAD_LOG_DIR", default_value = "/var/log/bulkhead")]
    log_dir: PathBuf,
    /// Directory in which `pods` and `containers` show the pod logs to log shippers; the systemd unit sets /var/log [default: --log-dir]
    #[arg(long, env = "BULKHEAD_KUBELET_LOG_DIR")]
    kubelet_log_dir: Option<PathBuf>,
    /// Directory for CSI drivers and device plugins, which pods see as the hostPath /var/lib/kubelet [default: that path, or DATA_DIR/kubelet beside a kubelet]
    #[arg(long, env = "BULKHEAD_KUBELET_DIR")]
    pub(crate) kubelet_dir: Option<PathBuf>,
    /// Directories of Container Device Interface (CDI) files, separated by commas; later ones take precedence
    #[arg(
        long,
        env = "BULKHEAD_CDI_DIRS",
        value_delimiter = ',',
        default_value = "/etc/cdi,/var/run/cdi"
    )]
    cdi_dirs: Vec<PathBuf>,
    /// Parent cgroup of all pods, in every hierarchy
    #[arg(long, env = "BULKHEAD_CGROUP_PARENT", default_value = "/bulkhead", value_parser = parse_cgroup)]
    cgroup_parent: PathBuf,
    /// IPv4 address at which other nodes reach this node; behind NAT, its public address [default: the source address of connections to the controllers]
    #[arg(long, env = "BULKHEAD_NODE_ADDRESS", value_parser = parse_address)]
    node_address: Option<MaybeAddress>,
    /// Assume NAT between this node and all others: accept a --node-address that no interface has, and send WireGuard keepalives [default: assume NAT only between private and public addresses]
    #[arg(long, env = "BULKHEAD_BEHIND_NAT", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    behind_nat: Option<bool>,
    /// MTU of the network between the nodes, if it is lower than the interface's; pods get this MTU minus the tunnel's headers [default: the interface's MTU]
    #[arg(long, env = "BULKHEAD_MTU", value_name = "BYTES", value_parser = clap::value_parser!(u16).range(i64::from(MTU_MIN)..))]
    mtu: Option<u16>,
    /// Path of bulkhead-runtime [default: in the directory of this program]
    #[arg(long, env = "BULKHEAD_RUNTIME")]
    runtime: Option<PathBuf>,
    /// Name of the pod network's bridge
    #[arg(long, env = "BULKHEAD_BRIDGE", default_value = "bulkhead0", value_parser = parse_interface)]
    bridge: String,
    /// Transport for pod traffic between nodes
    #[arg(long, env = "BULKHEAD_BACKEND", value_enum, default_value_t = BackendArg::Vxlan)]
    backend: BackendArg,
    /// Listen address for metrics and health checks
    #[arg(long, env = "BULKHEAD_METRICS_ADDRESS", default_value = "127.0.0.1:7481")]
    metrics_address: SocketAddr,
    /// Port of the kubelet's metrics endpoints, for the cluster's pods and nodes; 0 disables it
    #[arg(long, env = "BULKHEAD_KUBELET_PORT", value_name = "PORT", default_value_t = agent_metrics::PORT)]
    kubelet_port: u16,
    /// Watchdog device, such as /dev/watchdog, that resets this machine if it keeps a ReadWriteOnce CSI volume without a lease or an agent,
    /// so that the volume can fail over
    #[arg(long, env = "BULKHEAD_WATCHDOG", value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// Extended resource that this node offers, such as example.com/gpu=2; can be repeated
    #[arg(long, env = "BULKHEAD_RESOURCE", value_name = "NAME=COUNT", value_parser = parse_resource, value_delimiter = ',')]
    resource: Vec<(String, u32)>,
    /// Hard eviction thresholds: below them the node accepts no new pods and evicts running ones; omitted signals are not checked
    #[arg(long, env = "BULKHEAD_EVICTION_HARD", value_name = "SIGNAL<AMOUNT,...", default_value = Thresholds::DEFAULT)]
    eviction_hard: Thresholds,
    /// How long the node keeps refusing new pods after memory or disk pressure has ended
    #[arg(
        long,
        env = "BULKHEAD_PRESSURE_SECONDS",
        value_name = "SECONDS",
        default_value_t = 60
    )]
    pressure_seconds: u32,
    /// Highest limit of processes and threads per container that a pod may set with the annotation bulkhead.io/pids-limit
    #[arg(
        long,
        env = "BULKHEAD_PIDS_LIMIT_MAX",
        value_name = "COUNT",
        default_value_t = 16_384,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pids_limit_max: u32,
}

#[derive(Clone, Copy, ValueEnum)]
enum BackendArg {
    /// VXLAN tunnels over UDP
    Vxlan,
    /// Plain routes; all nodes must be on one layer 2 network
    HostGw,
}

/// An address, or an empty setting in the unit's EnvironmentFile.
#[derive(Clone, Copy)]
struct MaybeAddress(Option<Ipv4Addr>);

/// Returns the options of `run` with the variables of an EnvironmentFile. This process's own flags and variables take precedence.
pub(crate) fn service_options(directories: &Directories, file: &str) -> anyhow::Result<RunOptions> {
    let command = RunArgs::augment_args(clap::Command::new("run").no_binary_name(true));
    let flags = Vec::from_iter(command.get_arguments().filter_map(|argument| {
        let variable = argument
            .get_env()
            .filter(|name| std::env::var_os(name).is_none())?;
        let (flag, value) = (argument.get_long()?, find_setting(file, variable.to_str()?)?);
        argument
            .get_action()
            .takes_values()
            .then(|| format!("--{flag}={value}"))
    }));
    // The message omits the value, because findings are copied into support bundles.
    let matches = command.try_get_matches_from(flags).map_err(|error| {
        let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        anyhow::anyhow!(
            "the value for {} is invalid",
            flag.as_deref().unwrap_or("a setting")
        )
    })?;
    let mut args = RunArgs::from_arg_matches(&matches)?;
    if directories.data_dir != Path::new(DATA_DIR) {
        args.directories.data_dir.clone_from(&directories.data_dir);
    }
    if directories.config_dir != Path::new(CONFIG_DIR) {
        args.directories.config_dir.clone_from(&directories.config_dir);
    }
    run_options(args)
}

pub(crate) fn run_options(args: RunArgs) -> anyhow::Result<RunOptions> {
    let runtime = match args.runtime {
        Some(path) => path,
        None => {
            let own = std::env::current_exe().context("failed to find the agent's own path")?;
            own.with_file_name("bulkhead-runtime")
        }
    };
    let address = args.node_address.and_then(|address| address.0);
    let kubelet_dir = match args.kubelet_dir {
        Some(path) => KubeletDir::new(path),
        None => KubeletDir::choose(
            Path::new(KubeletDir::STANDARD),
            args.directories.data_dir.join("kubelet"),
        ),
    };
    let settings = Settings {
        data_dir: args.directories.data_dir,
        config_dir: args.directories.config_dir,
        run_dir: args.run_dir,
        log_dir: args.log_dir,
        kubelet_log_dir: args.kubelet_log_dir,
        kubelet_dir,
        cdi_dirs: args.cdi_dirs,
        cgroup_parent: args.cgroup_parent,
        runtime,
        node_address: address.unwrap_or(Ipv4Addr::UNSPECIFIED),
        underlay: Underlay {
            local_address: None,
            mtu: args.mtu,
            nat: match args.behind_nat {
                Some(true) => Nat::Declared,
                Some(false) | None => Nat::Inferred,
            },
        },
        bridge: args.bridge,
        backend: match args.backend {
            BackendArg::Vxlan => Backend::Vxlan,
            BackendArg::HostGw => Backend::HostGateway,
        },
        metrics_address: args.metrics_address,
        resources: validate_resources(args.resource)?,
        pids_limit_max: args.pids_limit_max,
        thresholds: args
            .eviction_hard
            .with_transition_period(Duration::from_secs(args.pressure_seconds.into())),
    };
    Ok(RunOptions {
        settings,
        address_given: address.is_some(),
        kubelet_port: args.kubelet_port,
        watchdog: args.watchdog,
    })
}

fn parse_address(text: &str) -> Result<MaybeAddress, String> {
    match text.trim() {
        "" => Ok(MaybeAddress(None)),
        text => text
            .parse()
            .map(|address| MaybeAddress(Some(address)))
            .map_err(|error| error.to_string()),
    }
}

fn parse_resource(text: &str) -> Result<(String, u32), String> {
    let (name, count) = text
        .split_once('=')
        .ok_or("expected NAME=COUNT, such as example.com/gpu=2")?;
    model::pod_spec::extended_resources::validate_name(name).map_err(|why| format!("the name {why}"))?;
    let count = count
        .parse()
        .map_err(|_| format!("`{count}` is not an integer from 0 to {}", u32::MAX))?;
    Ok((name.to_owned(), count))
}

/// Collects the `--resource` flags. Fails on a duplicate name or too many resources.
fn validate_resources(given: Vec<(String, u32)>) -> anyhow::Result<BTreeMap<String, u32>> {
    let most = model::pod_spec::extended_resources::KINDS_MAX;
    anyhow::ensure!(
        given.len() <= most,
        "--resource: at most {most} resources are allowed"
    );
    let mut all = BTreeMap::new();
    for (name, count) in given {
        anyhow::ensure!(!all.contains_key(&name), "--resource: {name} is given twice");
        all.insert(name, count);
    }
    Ok(all)
}

fn parse_cgroup(text: &str) -> Result<PathBuf, String> {
    let good = text.starts_with('/')
        && text.len() > 1
        && text
            .split('/')
            .skip(1)
            .all(|part| !matches!(part, "" | "." | ".."));
    if good {
        Ok(text.into())
    } else {
        Err("expected an absolute path such as /bulkhead".to_owned())
    }
}

/// Validates a bridge name. Interface names have at most 15 characters, and tunnel names append three to the bridge's.
fn parse_interface(text: &str) -> Result<String, String> {
    let good = (1..=12).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    if good {
        Ok(text.to_owned())
    } else {
        Err("expected up to 12 letters, digits, - _ or .".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn resource_flag_needs_a_domain_a_count_and_a_unique_name() {
        let gpu = parse_resource("example.com/gpu=2").expect("a resource");
        assert_eq!(gpu, ("example.com/gpu".to_owned(), 2));
        for bad in [
            "gpu=2",
            "example.com/gpu",
            "example.com/gpu=0.5",
            "kubernetes.io/gpu=1",
        ] {
            assert!(parse_resource(bad).is_err(), "{bad}");
        }
        assert!(validate_resources(vec![gpu.clone(), gpu]).is_err());
        let many = |count: usize| (0..count).map(|number| (format!("a.b/c{number}"), 1)).collect();
        let most = model::pod_spec::extended_resources::KINDS_MAX;
        assert!(validate_resources(many(most)).is_ok() && validate_resources(many(most + 1)).is_err());
    }

    #[test]
    fn every_flag_has_an_environment_variable() {
        let command = Cli::command();
        command.clone().debug_assert();
        for subcommand in command.get_subcommands() {
            for argument in subcommand
                .get_arguments()
                .filter(|argument| argument.get_long().is_some())
            {
                let name = argument.get_long().unwrap_or_default();
                if matches!(name, "help" | "version") {
                    continue;
                }
                let expected = format!("BULKHEAD_{}", name.replace('-', "_").to_uppercase());
                let variable = argument.get_env().map(|name| name.to_string_lossy().into_owned());
                assert_eq!(variable, Some(expected), "--{name}");
            }
        }
    }

    #[test]
    fn empty_node_address_means_unset() {
        assert!(parse_address("").is_ok_and(|address| address.0.is_none()));
        assert!(parse_address("10.0.0.1").is_ok_and(|address| address.0.is_some()));
        assert!(parse_address("host").is_err());
    }

    #[test]
    fn cgroup_and_bridge_names_are_validated() {
        assert!(parse_cgroup("/bulkhead-x/node-1").is_ok());
        for bad in ["", "/", "bulkhead", "/a/../b", "/a//b", "/a/"] {
            assert!(parse_cgroup(bad).is_err(), "{bad}");
        }
        assert!(parse_interface("bulkhead0").is_ok());
        assert!(parse_interface("a-name-too-long").is_err() && parse_interface("a/b").is_err());
    }
}
