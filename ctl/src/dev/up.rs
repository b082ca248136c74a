//! `ctl dev up`: starts the first controller, then the other controllers, then the nodes, and waits for each step. After a reboot,
//! all processes resume with their existing data.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use proto::v1::object::Object as Kind;
use rpc::v1::{CreateTokenRequest, Member, MembersRequest};

use super::addresses::{self, Addresses, DEFAULT_SUBNET, ExistingRoute, PODS_PREFIX};
use super::deadline::Deadline;
use super::down::stop_cluster;
use super::layout::{ClusterRecord as Record, Layout, Process};
use super::{UpArgs, network, process};
use crate::cluster::{Cluster, Query};
use crate::config::{Config, Context};
use crate::error::CtlError;
use crate::output::Output;

/// The API port of the first controller. Each further controller adds `PORT_STEP` to all its ports.
const API_PORT: u16 = 7443;
const PEER_PORT: u16 = 7444;
/// The Kubernetes API always listens 1000 ports below the native API.
const KUBE_PORT: u16 = 6443;
const METRICS_PORT: u16 = 7480;
const PORT_STEP: u16 = 10;
/// The last byte of the first node's address.
const FIRST_NODE: u8 = 11;
/// The lifetime of the join token, which only this run uses.
const TOKEN_SECONDS: u32 = 600;

/// The state of one `up`.
struct Startup<'a> {
    layout: &'a Layout,
    args: &'a UpArgs,
    bin: PathBuf,
    record: Record,
    deadline: Deadline,
}

pub(super) async fn up(
    layout: &Layout,
    args: &UpArgs,
    config: &Path,
    out: &mut Output,
) -> Result<(), CtlError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CtlError::rejected(
            "`ctl dev up` creates namespaces and cgroups: run it as root",
        ));
    }
    if let Some(record) = Record::read(layout)? {
        if record.processes.len() == (record.controllers + record.nodes) as usize {
            return restart_exited(layout, &record, args, config, out).await;
        }
        // An earlier start was interrupted. Start again with the existing data.
        let problems = stop_cluster(layout).await;
        if !problems.is_empty() {
            return Err(CtlError::Rejected(problems));
        }
    }
    let mut run = Startup {
        layout,
        args,
        bin: find_binary_directory(args)?,
        record: Record {
            name: layout.name.clone(),
            subnet: args.subnet,
            controllers: args.controllers,
            nodes: args.nodes,
            processes: Vec::new(),
        },
        deadline: Deadline::from_args(args),
    };
    match run.start(config, out).await {
        Ok(()) => Ok(()),
        Err(error) => {
            out.note(format_args!(
                "logs are in {}; run `ctl dev down` to clean up",
                layout.log.display()
            ));
            Err(error)
        }
    }
}

/// Handles `up` for an existing cluster: restarts the processes that have exited, and waits for a leader. It does not wait for nodes,
/// because a test may have partitioned one on purpose.
async fn restart_exited(
    layout: &Layout,
    record: &Record,
    args: &UpArgs,
    config: &Path,
    out: &mut Output,
) -> Result<(), CtlError> {
    let time = Deadline::from_args(args);
    if (record.controllers, record.nodes) != (args.controllers, args.nodes) {
        return Err(CtlError::rejected(format!(
            "cluster {} is up with {} controllers and {} nodes; to change its size, run `ctl dev down` first",
            layout.name, record.controllers, record.nodes
        )));
    }
    if args.bin_dir.is_some() {
        out.note(format_args!(
            "cluster {} exists and keeps its programs; --bin-dir applies only to a new cluster",
            layout.name
        ));
    }
    let mut record = Record {
        processes: record.processes.clone(),
        name: record.name.clone(),
        ..*record
    };
    let mut started = 0;
    for entry in &mut record.processes {
        if !process::is_running(entry) {
            let host = addresses::controller_address(record.subnet);
            entry.pid = process::start(entry, host)?;
            entry.started = started_at(entry.pid, &entry.name)?;
            started += 1;
        }
    }
    record.write(layout)?;
    let client_config = Config::read(config)?;
    let cluster = Cluster::connect(client_config.context(Some(&layout.name), config)?, None)?;
    time.wait_until(&record, "a leader to be elected", async || {
        has_leader(&cluster).await
    })
    .await?;
    // A first `up` that was interrupted while it waited for the nodes has added no routes.
    add_pod_routes(layout, &cluster, record.subnet, out).await?;
    out.note(format_args!(
        "cluster {} is up ({started} processes started again)",
        layout.name
    ));
    Ok(())
}

impl Startup<'_> {
    async fn start(&mut self, config: &Path, out: &mut Output) -> Result<(), CtlError> {
        // A reboot removes the record, which is in a tmpfs. Existing members still have their data and resume from it.
        let wanted = self.args.controllers;
        let kept = (1..=wanted).take_while(|number| self.is_set_up(*number)).last();
        let mut members = kept.unwrap_or(0);
        if self.is_set_up(wanted + 1) {
            return Err(CtlError::rejected(format!(
                "cluster {} had more than {wanted} controllers before the reboot; to change its size, run `ctl dev down` first",
                self.layout.name
            )));
        }
        let routes = network::existing_routes(&self.layout.bridge).await?;
        let before = self.select_subnet(members > 0, &routes)?;
        for directory in [
            &self.layout.data,
            &self.layout.log,
            &self.layout.run.join("netns"),
        ] {
            std::fs::create_dir_all(directory)
                .map_err(CtlError::io(format!("failed to create {}", directory.display())))?;
        }
        self.layout.allow_traversal()?;
        self.record.write(self.layout)?;
        let pods = self.add_bridge(before, &routes).await?;
        if members == 0 {
            self.init_first_controller(pods)?;
            members = 1;
        }
        // Start all members before waiting, because a leader needs a quorum.
        for number in 1..=members {
            self.run_controller(number)?;
        }
        let client_config = Config::read(config)?;
        let context = match client_config.context(Some(&self.layout.name), config) {
            // Keep the user's existing context, because its certificate may have been renewed since `init`.
            Ok(context) if kept.is_some() => context.clone(),
            _ => self.admin_context()?,
        };
        let cluster = Cluster::connect(&context, None)?;
        self.wait_until("a leader to be elected", async || has_leader(&cluster).await)
            .await?;
        for number in members + 1..=wanted {
            self.join_controller(&cluster, number).await?;
        }
        let context = self.with_all_endpoints(context);
        let mut client_config = Config::read(config)?;
        client_config.set_current_context(context);
        client_config.write(config)?;
        out.note(format_args!("{} controllers are up", self.args.controllers));
        for number in 1..=self.args.nodes {
            self.start_node(&cluster, number).await?;
        }
        self.wait_for_nodes(&cluster, out).await?;
        out.note(format_args!(
            "{} nodes are ready; context {} is current",
            self.args.nodes, self.layout.name
        ));
        Ok(())
    }

    /// Selects the subnet. An existing cluster keeps all its addresses; a new one uses the requested subnet.
    fn select_subnet(&mut self, kept: bool, routes: &[ExistingRoute]) -> Result<Option<Addresses>, CtlError> {
        let given = self.args.subnet;
        let before = match kept {
            true => Some(Addresses::load(self.layout, given)?),
            false => None,
        };
        self.record.subnet = before.map_or(given, |before| before.subnet);
        addresses::check_subnet_is_free(self.record.subnet, routes)?;
        Ok(before)
    }

    /// Creates the bridge, and reserves the cluster's previous pod CIDR or a free one.
    async fn add_bridge(
        &self,
        before: Option<Addresses>,
        routes: &[ExistingRoute],
    ) -> Result<Ipv4Addr, CtlError> {
        let (bridge, subnet) = (&self.layout.bridge, self.record.subnet);
        network::add_bridge(bridge, self.host()).await?;
        for number in 1..=self.args.controllers {
            let ports = [API_PORT, PEER_PORT, KUBE_PORT].map(|first| controller_port(first, number));
            network::check_ports(self.host(), &ports)?;
        }
        if let Some(Addresses { pods, .. }) = before {
            // Another cluster may have taken the CIDR meanwhile. `add_pod_routes` reports that.
            network::reserve_pod_cidr(bridge, pods).await?;
            return Ok(pods);
        }
        for pods in addresses::free_pod_cidrs(subnet, routes) {
            if network::reserve_pod_cidr(bridge, pods).await? {
                Addresses { subnet, pods }.write(self.layout)?;
                return Ok(pods);
            }
        }
        Err(CtlError::rejected(
            "no free pod CIDR: every candidate range conflicts with a route on this machine",
        ))
    }

    /// Returns the controllers' address.
    fn host(&self) -> Ipv4Addr {
        addresses::controller_address(self.record.subnet)
    }

    fn api_address(&self, number: u32) -> String {
        format!("{}:{}", self.host(), controller_port(API_PORT, number))
    }

    fn program_path(&self, name: &str) -> String {
        self.bin.join(name).display().to_string()
    }

    /// Returns `--data-dir` and `--config-dir` for a process.
    fn directory_flags(&self, name: &str) -> Vec<String> {
        let data = self.layout.data.join(name);
        let pair = |flag: &str, path: PathBuf| [flag.to_owned(), path.display().to_string()];
        [
            pair("--data-dir", data.join("data")),
            pair("--config-dir", data.join("config")),
        ]
        .concat()
    }

    fn controller_flags(&self, number: u32) -> Vec<String> {
        let text = |text: &str| text.to_owned();
        vec![
            text("--name"),
            format!("controller-{number}"),
            text("--address"),
            self.host().to_string(),
            text("--port"),
            controller_port(API_PORT, number).to_string(),
            text("--peer-port"),
            controller_port(PEER_PORT, number).to_string(),
        ]
    }

    /// Returns whether `init` or `join` has completed for a controller. They write this file last.
    fn is_set_up(&self, number: u32) -> bool {
        let member = format!("controller-{number}/data/member.json");
        self.layout.data.join(member).exists()
    }

    /// Initializes the cluster with the first controller.
    fn init_first_controller(&self, pods: Ipv4Addr) -> Result<(), CtlError> {
        let mut init = vec![self.program_path("bulkhead-controller"), "init".to_owned()];
        init.extend(self.controller_flags(1));
        init.extend(self.directory_flags("controller-1"));
        if std::env::var_os("BULKHEAD_POD_CIDR").is_none() {
            init.extend(["--pod-cidr".to_owned(), format!("{pods}/{PODS_PREFIX}")]);
        }
        process::run_to_completion(&init)
    }

    /// Returns the administrator's context that `init` has written.
    fn admin_context(&self) -> Result<Context, CtlError> {
        let path = self.layout.data.join("controller-1/config/admin.yaml");
        let written = Config::read(&path)?;
        let context = written.context(None, &path)?;
        Ok(Context {
            name: self.layout.name.clone(),
            endpoints: vec![self.api_address(1)],
            ..context.clone()
        })
    }

    fn run_controller(&mut self, number: u32) -> Result<(), CtlError> {
        let name = format!("controller-{number}");
        let mut command = vec![self.program_path("bulkhead-controller"), "run".to_owned()];
        command.extend(self.directory_flags(&name));
        command.extend([
            "--run-dir".to_owned(),
            self.layout.run.join(&name).display().to_string(),
        ]);
        // The cluster on the default subnet serves metrics on localhost. Other clusters serve them on their API address.
        let metrics = match self.record.subnet.to_string() == DEFAULT_SUBNET {
            true => Ipv4Addr::LOCALHOST,
            false => self.host(),
        };
        command.extend([
            "--metrics-address".to_owned(),
            format!("{metrics}:{}", controller_port(METRICS_PORT, number)),
        ]);
        command.extend(self.args.controller_arg.iter().cloned());
        self.launch(Process {
            address: self.api_address(number),
            log: self.layout.log.join(format!("{name}.log")),
            name,
            role: "controller".to_owned(),
            pid: 0,
            started: 0,
            command,
            netns: None,
            cgroup: None,
        })
    }

    async fn join_controller(&mut self, cluster: &Cluster, number: u32) -> Result<(), CtlError> {
        let name = format!("controller-{number}");
        let token = self.create_join_token(cluster, "member", &name).await?;
        let mut join = vec![self.program_path("bulkhead-controller"), "join".to_owned()];
        join.extend([
            "--server".to_owned(),
            self.api_address(1),
            "--token".to_owned(),
            token,
        ]);
        join.extend(self.controller_flags(number));
        join.extend(self.directory_flags(&name));
        process::run_to_completion(&join)?;
        self.run_controller(number)?;
        self.wait_until(&format!("{name} to become a voting member"), async || {
            Ok(members(cluster)
                .await?
                .iter()
                .any(|member| member.name == name && matches!(&*member.role, "follower" | "leader")))
        })
        .await
    }

    async fn start_node(&mut self, cluster: &Cluster, number: u32) -> Result<(), CtlError> {
        let name = format!("node-{number}");
        let address = node_address(self.record.subnet, number);
        let netns = self.layout.netns(&name);
        network::add_node(&self.layout.bridge, &netns, number, address).await?;
        let token = self.create_join_token(cluster, "node", &name).await?;
        let servers: Vec<String> = (1..=self.args.controllers)
            .map(|number| self.api_address(number))
            .collect();
        let mut join = vec![self.program_path("bulkhead-agent"), "join".to_owned()];
        join.extend([
            "--server".to_owned(),
            servers.join(","),
            "--token".to_owned(),
            token,
        ]);
        join.extend(["--name".to_owned(), name.clone()]);
        join.extend(self.directory_flags(&name));
        process::run_to_completion(&join)?;
        let mut command = vec![self.program_path("bulkhead-agent"), "run".to_owned()];
        command.extend(self.directory_flags(&name));
        let mut flag = |name: &str, value: String| command.extend([name.to_owned(), value]);
        flag("--run-dir", self.layout.run.join(&name).display().to_string());
        flag("--log-dir", self.layout.log.join(&name).display().to_string());
        flag("--cgroup-parent", self.layout.node_cgroup(&name));
        flag("--node-address", address.to_string());
        flag("--runtime", self.program_path("bulkhead-runtime"));
        command.extend(self.args.agent_arg.iter().cloned());
        self.launch(Process {
            log: self.layout.log.join(format!("{name}.log")),
            cgroup: Some(self.layout.node_cgroup(&name)),
            name,
            role: "agent".to_owned(),
            pid: 0,
            started: 0,
            address: address.to_string(),
            command,
            netns: Some(netns),
        })
    }

    async fn create_join_token(&self, cluster: &Cluster, role: &str, name: &str) -> Result<String, CtlError> {
        let request = CreateTokenRequest {
            role: role.to_owned(),
            name: name.to_owned(),
            ttl_seconds: TOKEN_SECONDS,
            uses: 1,
        };
        let response = cluster
            .api()
            .create_token(request)
            .await
            .map_err(|status| cluster.convert_status(status))?;
        Ok(response.into_inner().token)
    }

    /// Waits until all nodes are ready, and adds the routes to their pods.
    async fn wait_for_nodes(&self, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
        let query = Query {
            kind: "Node".to_owned(),
            ..Query::default()
        };
        let wanted = self.args.nodes as usize;
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        self.wait_until("all nodes to be ready", async || {
            let nodes = cluster.list(&query).await?.items;
            Ok(nodes
                .iter()
                .filter(|node| is_node_ready(node, boot.trim()))
                .count()
                == wanted)
        })
        .await?;
        add_pod_routes(self.layout, cluster, self.record.subnet, out).await
    }

    fn with_all_endpoints(&self, context: Context) -> Context {
        Context {
            endpoints: (1..=self.args.controllers)
                .map(|number| self.api_address(number))
                .collect(),
            ..context
        }
    }

    /// Starts a process and records it immediately.
    fn launch(&mut self, mut entry: Process) -> Result<(), CtlError> {
        entry.pid = process::start(&entry, self.host())?;
        entry.started = started_at(entry.pid, &entry.name)?;
        self.record.processes.push(entry);
        self.record.write(self.layout)
    }

    async fn wait_until(
        &self,
        what: &str,
        condition: impl AsyncFnMut() -> Result<bool, CtlError>,
    ) -> Result<(), CtlError> {
        self.deadline.wait_until(&self.record, what, condition).await
    }
}

fn node_address(subnet: Ipv4Addr, number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(subnet.to_bits() + u32::from(FIRST_NODE) + number - 1)
}

/// Adds a route to the pod CIDR of each node that has one, unless it conflicts with an existing route.
async fn add_pod_routes(
    layout: &Layout,
    cluster: &Cluster,
    subnet: Ipv4Addr,
    out: &mut Output,
) -> Result<(), CtlError> {
    let routes = network::existing_routes(&layout.bridge).await?;
    let query = Query {
        kind: "Node".to_owned(),
        ..Query::default()
    };
    for node in cluster.list(&query).await?.items {
        let Some(Kind::Node(node)) = node.object else {
            continue;
        };
        let (Some(spec), Some(meta)) = (node.spec, node.metadata) else {
            continue;
        };
        let range = spec
            .pod_cidr
            .split_once('/')
            .and_then(|(range, prefix)| Some((range.parse().ok()?, prefix.parse().ok()?)));
        let number = meta
            .name
            .strip_prefix("node-")
            .and_then(|number| number.parse().ok());
        if let (Some((range, prefix)), Some(number)) = (range, number) {
            if let Some(other) = addresses::conflicting_route(range, prefix, &routes) {
                out.note(format_args!(
                    "this machine cannot reach the pods of {}: {range}/{prefix} is already routed to {}",
                    meta.name,
                    other.link.as_deref().unwrap_or("a reject route")
                ));
                continue;
            }
            network::add_pod_route(range, prefix, node_address(subnet, number)).await?;
        }
    }
    Ok(())
}

async fn members(cluster: &Cluster) -> Result<Vec<Member>, CtlError> {
    let response = cluster.api().members(MembersRequest {}).await;
    Ok(response
        .map_err(|status| cluster.convert_status(status))?
        .into_inner()
        .members)
}

async fn has_leader(cluster: &Cluster) -> Result<bool, CtlError> {
    let members = members(cluster).await?;
    Ok(members.iter().any(|member| member.role == "leader"))
}

fn controller_port(first: u16, number: u32) -> u16 {
    first + PORT_STEP * u16::try_from(number - 1).unwrap_or_default()
}

fn started_at(pid: i32, name: &str) -> Result<u64, CtlError> {
    process::start_time(pid)
        .ok_or_else(|| CtlError::rejected(format!("{name} exited immediately; see its log")))
}

/// Returns whether a node is ready and its agent has reported the boot id `boot`. After a reboot, nodes appear ready until their
/// leases expire.
fn is_node_ready(object: &proto::v1::Object, boot: &str) -> bool {
    let Some(Kind::Node(node)) = &object.object else {
        return false;
    };
    node.status.as_ref().is_some_and(|status| {
        let has_current_boot_id = status.node_info.as_ref().is_some_and(|info| info.boot_id == boot);
        let mut conditions = status.conditions.iter();
        has_current_boot_id
            && conditions.any(|condition| condition.r#type == "Ready" && condition.status == "True")
    })
}

fn find_binary_directory(args: &UpArgs) -> Result<PathBuf, CtlError> {
    let directory = match &args.bin_dir {
        Some(directory) => directory
            .canonicalize()
            .map_err(CtlError::io(format!("{}", directory.display())))?,
        None => {
            let own = std::env::current_exe().map_err(CtlError::io("failed to find ctl's own path"))?;
            own.parent().map(Path::to_owned).unwrap_or_default()
        }
    };
    for name in ["bulkhead-controller", "bulkhead-agent", "bulkhead-runtime"] {
        if !directory.join(name).is_file() {
            return Err(CtlError::rejected(format!(
                "{name} is not in {}; build it, or give --bin-dir DIR",
                directory.display()
            )));
        }
    }
    Ok(directory)
}
