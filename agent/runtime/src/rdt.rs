//! Intel RDT: a container's class of service (CLOS), which is a directory in the resctrl file system. This module uses the files
//! described in the kernel's Documentation/arch/x86/resctrl.rst.
//!
//! `ServiceClass::find` resolves the class, `create` creates missing directories, `add_process` adds a process, and `remove` undoes `create`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use oci_spec::runtime::LinuxIntelRdt;
use serde::{Deserialize, Serialize};

use crate::inspect::parse_mountinfo;

/// An error from setting up a class of service.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RdtError {
    /// The configuration is invalid.
    #[error("linux.intelRdt.{field}: {reason}")]
    Invalid {
        /// The invalid field.
        field: &'static str,
        /// The reason why the value is invalid.
        reason: String,
    },
    /// No resctrl file system is mounted.
    #[error("linux.intelRdt: no resctrl file system is mounted here")]
    NotMounted,
    /// An operation on a resctrl file failed.
    #[error("failed to {action} {}{detail}", .path.display())]
    File {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// resctrl's own error message with a leading separator, or empty.
        detail: String,
        /// The OS error.
        source: io::Error,
    },
}

fn invalid(field: &'static str, reason: impl Into<String>) -> RdtError {
    RdtError::Invalid {
        field,
        reason: reason.into(),
    }
}

/// A container's class of service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceClass {
    /// The directory of the class.
    directory: PathBuf,
    /// The class did not exist before, so the runtime must remove it.
    made: bool,
    /// The directory of the container's monitoring group.
    monitoring: Option<PathBuf>,
}

/// Rejects a configuration that is invalid on any host.
pub fn validate(rdt: &LinuxIntelRdt) -> Result<(), RdtError> {
    if let Some(name) = rdt.clos_id() {
        check_name("closID", name)?;
    }
    schemata_lines(rdt).map(drop)
}

/// Validates a resctrl directory name. `info`, `mon_data` and `mon_groups` are reserved.
fn check_name(field: &'static str, name: &str) -> Result<(), RdtError> {
    let own = matches!(name, "" | "." | ".." | "info" | "mon_data" | "mon_groups");
    if own || name.contains(['/', '\n', '\0']) {
        return Err(invalid(
            field,
            format!("{name:?} is not a valid class of service name"),
        ));
    }
    Ok(())
}

/// Returns the lines for `schemata` in write order. An empty list leaves the file unchanged.
fn schemata_lines(rdt: &LinuxIntelRdt) -> Result<Vec<String>, RdtError> {
    let bandwidth = rdt.mem_bw_schema().as_deref();
    // runtime-spec 1.2, config-linux.md, IntelRdt: `memBwSchema` "MUST start with `MB:` and MUST NOT contain newlines".
    if bandwidth.is_some_and(|text| !text.starts_with("MB:") || text.contains('\n')) {
        return Err(invalid(
            "memBwSchema",
            "must be one line that starts with \"MB:\"",
        ));
    }
    let mut lines = Vec::new();
    for line in rdt.l3_cache_schema().iter().flat_map(|text| text.lines()) {
        // "the value written to `schemata` file MUST be the non-`MB:` line(s) from `l3CacheSchema` and the line from
        // `memBWSchema`".
        let replaced = bandwidth.is_some() && line.trim_start().starts_with("MB:");
        if !line.trim().is_empty() && !replaced {
            lines.push(line.to_owned());
        }
    }
    lines.extend(bandwidth.map(str::to_owned));
    // The `schemata` field (since 1.3) is written last, as specified. Of two values for one cache, the later one wins.
    lines.extend(rdt.schemata().iter().flatten().cloned());
    for line in &lines {
        if line.contains('\n') || parse_schemata_line(line).is_none() {
            return Err(invalid(
                "schemata",
                format!("{line:?} is not RESOURCE:ID=VALUE;..."),
            ));
        }
    }
    Ok(lines)
}

/// Parses a `schemata` line into the resource and the value per cache or domain. Masks are hexadecimal, and bandwidth percentages
/// and rates are decimal. The kernel pads both.
fn parse_schemata_line(line: &str) -> Option<(String, BTreeMap<u32, u64>)> {
    let (resource, list) = line.split_once(':')?;
    let radix = if resource.trim() == "MB" || resource.trim() == "SMBA" {
        10
    } else {
        16
    };
    let values = list.split(';').map(|one| {
        let (id, value) = one.split_once('=')?;
        let value = value.trim();
        Some((
            id.trim().parse().ok()?,
            u64::from_str_radix(value.strip_prefix("0x").unwrap_or(value), radix).ok()?,
        ))
    });
    Some((resource.trim().to_owned(), values.collect::<Option<_>>()?))
}

/// Returns the first wanted line that differs from the current schemata, if any.
fn first_mismatch<'a>(wanted: &'a [String], holds: &str) -> Option<&'a String> {
    let mut now: BTreeMap<(String, u32), u64> = BTreeMap::new();
    for (resource, values) in holds.lines().filter_map(parse_schemata_line) {
        now.extend(
            values
                .into_iter()
                .map(|(id, value)| ((resource.clone(), id), value)),
        );
    }
    wanted.iter().find(|line| {
        let Some((resource, values)) = parse_schemata_line(line) else {
            return true;
        };
        let same = |(id, value): (&u32, &u64)| now.get(&(resource.clone(), *id)) == Some(value);
        !values.iter().all(same)
    })
}

/// Finds the resctrl mount point in the content of a mountinfo file.
fn find_resctrl_mount(mountinfo: &str) -> Option<PathBuf> {
    let lines = parse_mountinfo(mountinfo);
    lines
        .into_iter()
        .find(|line| line.fstype == "resctrl")
        .map(|line| line.point)
}

impl ServiceClass {
    /// Resolves the configured class for the container `id`. Creates nothing.
    pub fn find(rdt: &LinuxIntelRdt, id: &str) -> Result<ServiceClass, RdtError> {
        let path = Path::new("/proc/self/mountinfo");
        let text = fs::read_to_string(path).map_err(file_error("read", path))?;
        // "If no mounted `resctrl` pseudo-filesystem is available [...] the runtime MUST generate an error".
        Self::resolve_in(&find_resctrl_mount(&text).ok_or(RdtError::NotMounted)?, rdt, id)
    }

    fn resolve_in(root: &Path, rdt: &LinuxIntelRdt, id: &str) -> Result<ServiceClass, RdtError> {
        validate(rdt)?;
        let name = match rdt.clos_id() {
            Some(name) => name,
            // "If `closID` is not set, runtimes MUST use the container ID".
            None => {
                check_name("closID", id)?;
                id
            }
        };
        let directory = root.join(name);
        let there = match fs::metadata(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            found => found.map_err(file_error("stat", &directory))?.is_dir(),
        };
        match (rdt.clos_id(), there) {
            // "MUST assign container to this `closID` and generate an error if directory does not exist".
            (Some(name), false) if schemata_lines(rdt)?.is_empty() => {
                return Err(invalid(
                    "closID",
                    format!("class {name:?} does not exist, and no schema is given to create it"),
                ));
            }
            (None, true) => {
                return Err(invalid(
                    "closID",
                    format!("class {id:?} already exists and belongs to another owner"),
                ));
            }
            _ => {}
        }
        let monitored = rdt.enable_monitoring() == &Some(true);
        Ok(ServiceClass {
            monitoring: monitored.then(|| directory.join("mon_groups").join(id)),
            directory,
            made: !there,
        })
    }

    /// Creates the directories that `find` found missing. On error, the caller must call `remove`.
    pub fn create(&self, rdt: &LinuxIntelRdt) -> Result<(), RdtError> {
        let lines = schemata_lines(rdt)?;
        let schemata = self.directory.join("schemata");
        if self.made {
            fs::create_dir(&self.directory).map_err(file_error("create", &self.directory))?;
            self.write_schemata(&lines)?;
        } else if !lines.is_empty() {
            // "MUST compare `l3CacheSchema` and/or `memBwSchema` value with `schemata` file, and generate an error if
            // doesn't match".
            let holds = fs::read_to_string(&schemata).map_err(file_error("read", &schemata))?;
            if let Some(line) = first_mismatch(&lines, &holds) {
                let reason = format!("{} does not match {line:?}", schemata.display());
                return Err(invalid("closID", reason));
            }
        }
        if let Some(path) = &self.monitoring {
            // This fails if the file system has no monitoring support, because the class then has no `mon_groups` directory.
            fs::create_dir(path).map_err(file_error("create", path))?;
        }
        Ok(())
    }

    /// Writes the lines to `schemata`. Does nothing if there are none.
    fn write_schemata(&self, lines: &[String]) -> Result<(), RdtError> {
        if lines.is_empty() {
            return Ok(());
        }
        let path = self.directory.join("schemata");
        // The kernel accepts only newline-terminated lines, all in one write.
        let text = format!("{}\n", lines.join("\n"));
        fs::write(&path, text).map_err(|source| RdtError::File {
            action: "write",
            detail: self.last_command_status(),
            path,
            source,
        })
    }

    /// Changes a container's schemata.
    pub fn update(&self, rdt: &LinuxIntelRdt) -> Result<(), RdtError> {
        self.write_schemata(&schemata_lines(rdt)?)
    }

    /// Adds a process to the class. Its future children inherit the class.
    pub fn add_process(&self, pid: i32) -> Result<(), RdtError> {
        for directory in [Some(&self.directory), self.monitoring.as_ref()]
            .into_iter()
            .flatten()
        {
            let path = directory.join("tasks");
            fs::write(&path, pid.to_string()).map_err(|source| RdtError::File {
                action: "write",
                detail: self.last_command_status(),
                path,
                source,
            })?;
        }
        Ok(())
    }

    /// Removes the directories that `create` created, if they exist. Keeps a named class that other processes have joined.
    pub fn remove(&self) -> Result<(), RdtError> {
        if let Some(path) = &self.monitoring {
            remove_dir(path)?;
        }
        if !self.made {
            return Ok(());
        }
        let tasks = self.directory.join("tasks");
        let others = match fs::read_to_string(&tasks) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            text => !text.map_err(file_error("read", &tasks))?.trim().is_empty(),
        };
        if others {
            return Ok(());
        }
        remove_dir(&self.directory)
    }

    /// Returns resctrl's description of the last error, from `info/last_cmd_status`.
    fn last_command_status(&self) -> String {
        let root = self.directory.parent().unwrap_or(&self.directory);
        let text = fs::read_to_string(root.join("info/last_cmd_status"));
        match text.as_deref().map(str::trim) {
            Ok("" | "ok") | Err(_) => String::new(), // older kernels lack the file
            Ok(text) => format!(" ({text})"),
        }
    }
}

fn remove_dir(path: &Path) -> Result<(), RdtError> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(file_error("remove", path)),
    }
}

fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> RdtError + use<'a> {
    move |source| RdtError::File {
        action,
        path: path.to_owned(),
        detail: String::new(),
        source,
    }
}

#[cfg(test)]
mod tests;
