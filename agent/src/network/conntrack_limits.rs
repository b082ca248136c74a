//! Raises the size of the conntrack table. An entry lasts two minutes beyond its connection, and a full table drops new connections.
//! The default depends on memory: a machine with 1 GiB has 8,192 entries, which 70 new connections per second fill.

use std::path::Path;
use std::{fs, io};

/// The same minimum as kube-proxy's `--conntrack-min`. Only existing entries use memory, about 300 bytes each.
const CONNECTIONS_MIN: u64 = 131_072;
/// Kernel settings (Documentation/networking/nf_conntrack-sysctl.rst) and their minimums. More buckets keep the hash chains short.
const SYSCTL_MINIMUMS: [(&str, u64); 3] = [
    // As in kube-proxy. With the default of 60 s, a client that has closed its sending side loses a late response from a Service.
    // This setting comes first, because only this one is writable in every network namespace.
    ("nf_conntrack_tcp_timeout_close_wait", 3_600),
    ("nf_conntrack_max", CONNECTIONS_MIN),
    ("nf_conntrack_buckets", CONNECTIONS_MIN / 2),
];

/// Raises the settings that are below their minimum. A failure is only logged; the node reports a nearly full table as a condition.
pub(super) fn raise_limits() {
    match raise_sysctls(Path::new("/proc/sys/net/netfilter")) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::info!(
                "leaving the conntrack limits unchanged: they can be set only in the host's network namespace"
            );
        }
        Err(error) => {
            tracing::warn!(%error, "failed to raise the conntrack limits")
        }
    }
}

fn raise_sysctls(settings: &Path) -> io::Result<()> {
    for (name, minimum) in SYSCTL_MINIMUMS {
        let path = settings.join(name);
        let now: u64 = fs::read_to_string(&path)?
            .trim()
            .parse()
            .map_err(io::Error::other)?;
        // Older kernels treat 0 as no limit.
        if (1..minimum).contains(&now) {
            fs::write(&path, minimum.to_string())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_limits_are_raised_and_high_limits_kept() {
        let settings = tempfile::tempdir().unwrap();
        let [timeout, max, buckets] = SYSCTL_MINIMUMS.map(|(name, _)| settings.path().join(name));
        fs::write(&timeout, "60\n").unwrap();
        fs::write(&max, "1000000\n").unwrap();
        fs::write(&buckets, "8192\n").unwrap();
        raise_sysctls(settings.path()).unwrap();
        assert_eq!(
            [timeout, max, buckets].map(|path| fs::read_to_string(path).unwrap()),
            ["3600", "1000000\n", "65536"]
        );
    }
}
