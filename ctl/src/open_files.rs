//! The limit of open files. The default of macOS, 256, is too low for `ctl cluster apply`, which keeps three pipes to each of up to 200 hosts.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The default of Linux. Child processes inherit the limit, and select(2) supports no more descriptors.
const OPEN_FILES_MIN: u64 = 1024;

/// Raises a low soft limit, as far as the hard limit allows.
pub(crate) fn raise_limit() -> rustix::io::Result<()> {
    let limit = plan_limit(getrlimit(Resource::Nofile));
    limit.map_or(Ok(()), |limit| setrlimit(Resource::Nofile, limit))
}

/// Returns the new limit, if it differs. In an `Rlimit`, `None` means unlimited.
fn plan_limit(limit: Rlimit) -> Option<Rlimit> {
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MIN);
    (limit.current? < wanted).then_some(Rlimit {
        current: Some(wanted),
        ..limit
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_soft_limit_is_raised() {
        let plan =
            |current, maximum| plan_limit(Rlimit { current, maximum }).map(|new| (new.current, new.maximum));
        assert_eq!(plan(Some(256), None), Some((Some(1024), None)));
        assert_eq!(plan(Some(256), Some(512)), Some((Some(512), Some(512))));
        assert_eq!(plan(Some(256), Some(256)), None);
        assert_eq!(plan(Some(4096), None), None);
        assert_eq!(plan(None, None), None);
    }
}
