//! `cgroup-limits PID` prints the CPU, memory and pids limits of a process as cgroups-rs reads them, on cgroup v1 and v2.

use std::error::Error;

use cgroups_rs::fs::cgroup::get_cgroups_relative_paths_by_pid;
use cgroups_rs::fs::cpu::CpuController;
use cgroups_rs::fs::memory::MemController;
use cgroups_rs::fs::pid::PidController;
use cgroups_rs::fs::{Cgroup, hierarchies};

fn main() -> Result<(), Box<dyn Error>> {
    let pid = std::env::args()
        .nth(1)
        .ok_or("usage: cgroup-limits PID")?
        .parse()?;
    let (cpu, memory, pids) = (load(pid, "cpu")?, load(pid, "memory")?, load(pid, "pids")?);
    let cpu: &CpuController = cpu.controller_of().ok_or("no cpu controller")?;
    let memory: &MemController = memory.controller_of().ok_or("no memory controller")?;
    let pids: &PidController = pids.controller_of().ok_or("no pids controller")?;
    println!(
        "cpu={}/{} memory={} pids={}",
        cpu.cfs_quota()?,
        cpu.cfs_period()?,
        memory.memory_stat().limit_in_bytes,
        pids.get_pid_max()?
    );
    Ok(())
}

/// Loads the process's cgroup for one controller. With cgroup v1, each controller can have a different path.
fn load(pid: u32, controller: &str) -> Result<Cgroup, Box<dyn Error>> {
    let hierarchy = hierarchies::auto();
    let paths = get_cgroups_relative_paths_by_pid(pid)?;
    // The cgroup v2 line of /proc/PID/cgroup names no controller.
    let key = if hierarchy.v2() { "" } else { controller };
    let path = paths
        .get(key)
        .ok_or_else(|| format!("process {pid} has no {controller} cgroup"))?;
    Ok(Cgroup::load(hierarchy, path.trim_start_matches('/')))
}
