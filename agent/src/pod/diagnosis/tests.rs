//! Tests that findings appear only with evidence. The scenarios in `tests/scenarios/security/diagnosis.rs` use real programs.

use oci_spec::runtime::Root;
use proto::v1::PodSpec;
use runtime::cgroup::CpuThrottling;
use runtime::defaults;
use runtime::monitor::protocol::DeniedSyscall;
use runtime::spec::Rootfs;

use super::*;

/// Returns the findings about a container with the default capabilities and without a user namespace.
fn findings(is_read_only: bool, evidence: Evidence) -> Vec<Finding> {
    let mut config = defaults::spec_with_seccomp(None);
    let mut root = Root::default();
    root.set_readonly(Some(is_read_only));
    config.set_root(Some(root));
    let container = Container {
        name: "app".to_owned(),
        ..Container::default()
    };
    let inputs = RunInputs {
        pod: Arc::new(Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                ..PodSpec::default()
            }),
            ..Pod::default()
        }),
        container: "app".to_owned(),
        spec: Arc::new(ContainerSpec {
            id: "app-0".to_owned(),
            config,
            rootfs: Rootfs::Bundle,
            log: None,
            stdin: false,
            stop_signal: None,
            default_seccomp: true,
        }),
        sandbox: None,
        evidence,
        log: None,
    };
    inputs.diagnose_exited(true).unwrap_or_default().findings
}

fn printing(line: &str) -> Evidence {
    Evidence {
        exec_error: Some(line.to_owned()),
        ..Evidence::default()
    }
}

#[test]
fn error_message_without_confirmation_yields_no_finding() {
    for (is_read_only, line) in [
        (false, "touch: /var/cache/a: Read-only file system"),
        (true, "sh: can't create /sys/kernel/a: Read-only file system"),
        (true, "/run.sh: line 3: can't create a: Read-only file system"),
        (false, "chown: changing ownership of 'a': Invalid argument"),
        (false, "chown: changing ownership of 'a': Operation not permitted"),
        (false, "kill: (1): Operation not permitted"),
    ] {
        assert_eq!(findings(is_read_only, printing(line)), [], "{line}");
    }
}

#[test]
fn empty_dir_is_proposed_only_where_it_hides_no_system_files() {
    let patch = |line| findings(true, printing(line)).remove(0).patch;
    let nginx = "nginx: [emerg] mkdir() \"/var/cache/nginx/client_temp\" failed (30: Read-only file system)";
    assert!(patch(nginx).contains("{name: writable-var-cache-nginx, mountPath: /var/cache/nginx}"));
    let python = "OSError: [Errno 30] Read-only file system: '/etc/app.conf'";
    assert!(patch(python).contains("readOnlyRootFilesystem: false"));
}

#[test]
fn feature_test_is_harmless_unless_the_program_complains() {
    let severity = |line| {
        let denied = DeniedSyscall {
            name: "io_uring_setup".to_owned(),
            errno: libc::ENOSYS,
            count: 1,
            first_argument: 0,
        };
        let evidence = Evidence {
            denied: vec![denied],
            ..printing(line)
        };
        findings(false, evidence)
            .remove(0)
            .into_api("app", "", true)
            .severity
    };
    assert_eq!(severity("cannot reach the database"), "info");
    assert_eq!(severity("io_uring: Function not implemented"), "error");
}

#[test]
fn short_or_rare_throttling_is_not_reported() {
    for (throttled_periods, periods, expected) in [(5, 5, 0), (24, 100, 0), (25, 100, 1)] {
        let cpu = Some(CpuThrottling {
            periods,
            throttled_periods,
            limit_millis: 100,
        });
        let evidence = Evidence {
            cpu,
            ..Evidence::default()
        };
        assert_eq!(
            findings(false, evidence).len(),
            expected,
            "{throttled_periods} of {periods}"
        );
    }
}
