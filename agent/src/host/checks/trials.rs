//! Detects kernel features by using them. A trial runs in a short-lived thread or process with its own namespaces, which the kernel
//! removes together with their mounts, interfaces and rules.

use std::io;
use std::path::Path;
use std::process::Command;

use netlink_packet_route::link::LinkMessage;
use rtnetlink::{LinkBridge, LinkVeth, LinkVxlan};
use sys::process::{self, CloneArgs};
use sys::seccomp::Instruction;

use super::facts::Outcome;
use crate::host::files::{create_missing_dirs, remove_tree};

/// The errors with which the kernel refuses a feature that it lacks or forbids.
const REFUSALS: [i32; 5] = [
    libc::EINVAL,
    libc::ENODEV,
    libc::ENOSYS,
    libc::EOPNOTSUPP,
    libc::EPERM,
];
/// A table with the chain type and the main expressions of the agent's rules.
const NFT_RULES: &str =
    "table ip trial { chain nat { type nat hook postrouting priority 100; ct state new masquerade; }; }";

/// Whether the sysctl forbids user namespaces. clone(2) then returns ENOSPC, as it does during a temporary shortage.
pub(super) fn are_user_namespaces_disabled() -> bool {
    std::fs::read_to_string("/proc/sys/user/max_user_namespaces").is_ok_and(|limit| limit.trim() == "0")
}

pub(super) fn user_namespaces() -> Outcome {
    if are_user_namespaces_disabled() {
        return Outcome::Refused("user.max_user_namespaces is 0".to_owned());
    }
    let args = CloneArgs {
        flags: libc::CLONE_NEWUSER as u64,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    classify(process::spawn(args, || 0).and_then(process::wait_pid).map(drop))
}

pub(super) fn seccomp() -> Outcome {
    let allow = Instruction {
        code: (libc::BPF_RET | libc::BPF_K) as u16,
        jt: 0,
        jf: 0,
        k: libc::SECCOMP_RET_ALLOW,
    };
    in_thread(0, || Ok(classify(sys::seccomp::load(&[allow], 0))))
}

/// Mounts an overlay whose layers are in the new directory `scratch`. ZFS before 2.2, NFS and overlayfs cannot hold an upper layer.
pub(super) fn overlay(scratch: &Path) -> Outcome {
    let outcome = in_thread(libc::CLONE_NEWNS | libc::CLONE_FS, || {
        sys::mount::mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
        // The kernel would refuse the work directory of a trial that was killed.
        if scratch.exists() {
            remove_tree(scratch).map_err(|error| error.source)?;
        }
        for name in ["lower", "upper", "work", "root"] {
            create_missing_dirs(&scratch.join(name), 0o700).map_err(|error| error.source)?;
        }
        // Relative paths need no escaping. After CLONE_FS, only this thread changes its directory.
        std::env::set_current_dir(scratch)?;
        // Without `volatile`, which the runtime also uses, the unmount would sync the whole disk.
        let options = c"lowerdir=lower,upperdir=upper,workdir=work,volatile";
        let mounted = sys::mount::mount(Some(c"bulkhead"), c"root", Some(c"overlay"), 0, Some(options));
        if mounted.is_ok() {
            sys::mount::detach(c"root")?;
        }
        Ok(classify(mounted))
    });
    if scratch.exists()
        && let Err(error) = remove_tree(scratch)
    {
        tracing::warn!(
            cause = base::error_chain(&error),
            "failed to clean up after a host check"
        );
    }
    outcome
}

pub(super) fn veth() -> Outcome {
    create_link(LinkVeth::new("trial0", "trial1").build())
}

pub(super) fn bridge() -> Outcome {
    create_link(LinkBridge::new("trial0").build())
}

pub(super) fn vxlan() -> Outcome {
    create_link(LinkVxlan::new("trial0", 1).build())
}

pub(super) fn nftables(nft: &Path) -> Outcome {
    in_thread(libc::CLONE_NEWNET, || {
        let output = Command::new(nft).arg(NFT_RULES).env("LC_ALL", "C").output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0) => Ok(Outcome::Works),
            Some(_) => Ok(Outcome::Refused(
                stderr.lines().next().unwrap_or("nft failed").to_owned(),
            )),
            None => Err(io::Error::other(format!("nft exited with {}", output.status))),
        }
    })
}

fn create_link(link: LinkMessage) -> Outcome {
    in_thread(libc::CLONE_NEWNET, || {
        let executor = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        executor.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            match handle.link().add(link).execute().await {
                Ok(()) => Ok(Outcome::Works),
                Err(rtnetlink::Error::NetlinkError(error)) => Ok(classify(Err(error.to_io()))),
                Err(error) => Err(io::Error::other(error.to_string())),
            }
        })
    })
}

/// Runs a trial in a new thread, after unshare(2) with these flags. An error means that the trial could not be prepared.
fn in_thread(flags: i32, trial: impl FnOnce() -> io::Result<Outcome> + Send) -> Outcome {
    let result = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .spawn_scoped(scope, || process::unshare(flags).and_then(|()| trial()))?;
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the trial panicked")))
    });
    result.unwrap_or_else(|error| Outcome::Inconclusive(error.to_string()))
}

fn classify(result: io::Result<()>) -> Outcome {
    match result {
        Ok(()) => Outcome::Works,
        Err(error) if error.raw_os_error().is_some_and(|code| REFUSALS.contains(&code)) => {
            Outcome::Refused(error.to_string())
        }
        Err(error) => Outcome::Inconclusive(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo};

    use super::*;

    #[test]
    fn shortage_of_resources_is_not_a_refusal() {
        for code in [libc::ENOMEM, libc::ENOSPC, libc::EAGAIN, libc::EMFILE] {
            let outcome = classify(Err(io::Error::from_raw_os_error(code)));
            assert!(matches!(outcome, Outcome::Inconclusive(_)), "{outcome:?}");
        }
    }

    #[test]
    fn interface_type_without_a_driver_is_refused() {
        let mut link = LinkMessage::default();
        let kind = LinkInfo::Kind(InfoKind::Other("no-driver".to_owned()));
        link.attributes.push(LinkAttribute::LinkInfo(vec![kind]));
        let outcome = create_link(link);
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        assert_eq!(veth(), Outcome::Works);
    }

    #[test]
    fn seccomp_is_refused_under_a_filter_that_forbids_it() {
        let instruction = |code: u32, jf, k| Instruction {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        let filter = [
            instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_seccomp as u32),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let outcome = in_thread(0, || sys::seccomp::load(&filter, 0).map(|()| seccomp()));
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        assert_eq!(seccomp(), Outcome::Works);
    }

    #[test]
    fn overlay_trial_removes_the_files_of_a_killed_trial() {
        let directory = tempfile::tempdir().unwrap();
        let scratch = directory.path().join("a,b:c");
        std::fs::create_dir_all(scratch.join("work/work/incompat/volatile/dirty")).unwrap();
        assert_eq!(overlay(&scratch), Outcome::Works);
        assert!(!scratch.exists());
    }
}
