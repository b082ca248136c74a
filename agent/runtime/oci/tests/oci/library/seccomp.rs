//! Tests the default profile as the kernel holds it: dumps the filter of a running container and evaluates it for every syscall
//! number.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use oci_spec::runtime::Capability;
use runtime::capability;
use runtime::container::{self, Stdio};
use runtime::seccomp::{default_profile, prepare};
use serde_json::json;
use sys::seccomp::Instruction;
use testkit::assert_faster_than;

use crate::support::filter::{self, AARCH64, COMPAT, Data, I386, NATIVE, X86_64, number, run};
use crate::support::sandbox::SandboxFixture;

const X32_BIT: u32 = 0x4000_0000;
const ALLOW: u32 = 0x7fff_0000;
const ERRNO: u32 = 0x0005_0000;

fn evaluate_syscall(program: &[Instruction], name: &str, arguments: [u64; 6]) -> Option<u32> {
    Some(run(
        program,
        &Data {
            number: number(name)?,
            arch: NATIVE,
            arguments,
        },
    ))
}

/// The syscalls that Docker's default profile denies ("Significant syscalls blocked by the default profile"), except those that
/// it now allows: ptrace and related calls, and reading the clock's state.
const DENIED_BY_DOCKER: [&str; 43] = [
    "acct",
    "add_key",
    "bpf",
    "clock_settime",
    "create_module",
    "delete_module",
    "finit_module",
    "get_kernel_syms",
    "get_mempolicy",
    "init_module",
    "ioperm",
    "iopl",
    "kcmp",
    "kexec_file_load",
    "kexec_load",
    "keyctl",
    "lookup_dcookie",
    "mbind",
    "mount",
    "move_pages",
    "nfsservctl",
    "open_by_handle_at",
    "perf_event_open",
    "pivot_root",
    "pidfd_getfd",
    "query_module",
    "quotactl",
    "reboot",
    "request_key",
    "set_mempolicy",
    "setns",
    "settimeofday",
    "swapon",
    "swapoff",
    "sysfs",
    "_sysctl",
    "umount2",
    "unshare",
    "uselib",
    "userfaultfd",
    "ustat",
    "io_uring_setup",
    "vhangup",
];

#[test]
fn loaded_filter_denies_dangerous_and_unknown_syscalls() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let spec = fixture.container("web", "exec sleep 1000");
    let running = container::start(
        &spec,
        Some(&sandbox),
        &cgroup,
        Stdio::null().unwrap(),
        &fixture.options(),
    )
    .unwrap();
    sys::seccomp::ptrace_seize(running.pid).unwrap();
    sys::seccomp::ptrace_interrupt(running.pid).unwrap();
    let program = sys::seccomp::get_filter(running.pid, 0).unwrap();
    assert!(sys::seccomp::get_filter(running.pid, 1).is_err(), "one filter");
    cgroup.kill().unwrap();
    sys::process::wait(running.pidfd.as_fd()).unwrap();
    sandbox.destroy().unwrap();

    filter::check(&program).unwrap();
    let (compiled, _) = prepare(&default_profile(&capability::DEFAULT), None).unwrap();
    assert_eq!(program, compiled, "what runs is what was compiled");
    for name in DENIED_BY_DOCKER {
        if let Some(verdict) = evaluate_syscall(&program, name, [0; 6]) {
            assert_eq!(verdict & 0xffff_0000, ERRNO, "{name}");
        }
    }
    // For every number and ABI, the filter allows or returns an errno, and never kills. Unknown newer syscalls get ENOSYS.
    let mut allowed = 0;
    let x32 = (NATIVE == X86_64).then_some((X86_64, X32_BIT));
    for number in 0..=1023 {
        for (arch, bit) in [(NATIVE, 0), (COMPAT, 0)].into_iter().chain(x32) {
            let verdict = run(
                &program,
                &Data {
                    number: number | bit,
                    arch,
                    ..Data::default()
                },
            );
            assert!(
                verdict == ALLOW || verdict & 0xffff_0000 == ERRNO,
                "{number} {arch:#x}: {verdict:#x}"
            );
            allowed += u32::from(verdict == ALLOW);
            if number > 600 && !(bit == X32_BIT && (512..=547).contains(&number)) {
                assert_eq!(verdict, ERRNO | 38, "{number} {arch:#x}");
            }
        }
    }
    assert!(allowed > if x32.is_some() { 600 } else { 500 }, "{allowed}");
    // Another architecture's numbers refer to different syscalls.
    let foreign = run(
        &program,
        &Data {
            number: 1,
            arch: if NATIVE == X86_64 { AARCH64 } else { X86_64 },
            ..Data::default()
        },
    );
    assert_ne!(foreign, ALLOW);
    // On both i386 and ARM: mount 21, socketcall 102, stime 25, umount 22.
    let unshare = if COMPAT == I386 { 310 } else { 337 };
    for number in [21, unshare, 102, 25, 22] {
        assert_ne!(
            run(
                &program,
                &Data {
                    number,
                    arch: COMPAT,
                    ..Data::default()
                }
            ),
            ALLOW,
            "32-bit {number}"
        );
    }
}

#[test]
fn clone_personality_and_socket_are_filtered_by_argument() {
    let (program, _) = prepare(&default_profile(&capability::DEFAULT), None).unwrap();
    let first = |name, value| evaluate_syscall(&program, name, [value, 0, 0, 0, 0, 0]).unwrap();
    assert_eq!(first("clone", 0x0120_0011), ALLOW, "fork");
    assert_eq!(first("clone", 0x003d_0f00), ALLOW, "a thread");
    for namespace in [
        0x2_0000,
        0x200_0000,
        0x400_0000,
        0x800_0000,
        0x1000_0000,
        0x2000_0000,
        0x4000_0000,
    ] {
        assert_ne!(first("clone", namespace | 17), ALLOW, "{namespace:#x}");
    }
    assert_eq!(first("clone3", 0), ERRNO | 38, "libc then falls back to clone");
    for persona in [0, 8, 0x20000, 0x20008, 0xffff_ffff] {
        assert_eq!(first("personality", persona), ALLOW);
    }
    assert_ne!(
        first("personality", 0x0040_0000),
        ALLOW,
        "ADDR_NO_RANDOMIZE and its kin"
    );
    for (family, allowed) in [
        (1, true),
        (2, true),
        (10, true),
        (16, true),
        (38, false),
        (40, false),
        (44, false),
    ] {
        assert_eq!(first("socket", family) == ALLOW, allowed, "{family}");
    }
}

#[test]
fn capabilities_allow_only_their_own_syscalls() {
    let all: Vec<Capability> = capability::ALL
        .iter()
        .map(|(capability, _)| *capability)
        .collect();
    let (program, _) = prepare(&default_profile(&all), None).unwrap();
    for name in [
        "mount",
        "unshare",
        "setns",
        "pidfd_getfd",
        "bpf",
        "init_module",
        "reboot",
        "perf_event_open",
        "clock_settime",
        "settimeofday",
    ] {
        assert_eq!(evaluate_syscall(&program, name, [0; 6]), Some(ALLOW), "{name}");
    }
    for name in [
        "create_module",
        "kexec_load",
        "kexec_file_load",
        "add_key",
        "keyctl",
        "userfaultfd",
        "swapon",
    ] {
        assert_ne!(
            evaluate_syscall(&program, name, [0; 6]),
            Some(ALLOW),
            "{name} even so"
        );
    }
    let (program, _) = prepare(&default_profile(&[Capability::SysPtrace]), None).unwrap();
    assert_eq!(evaluate_syscall(&program, "pidfd_getfd", [0; 6]), Some(ALLOW));
    assert_ne!(evaluate_syscall(&program, "mount", [0; 6]), Some(ALLOW));
}

#[test]
fn profiles_that_cannot_be_enforced_are_refused() {
    for profile in [
        json!({"defaultAction": "SCMP_ACT_NOTIFY"}),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["read"], "action": "SCMP_ACT_NOTIFY"}]}),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "listenerPath": "/x",
            "syscalls": [{"names": ["sendmsg"], "action": "SCMP_ACT_NOTIFY"}]}),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "flags": ["SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"]}),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["read"], "action": "SCMP_ACT_ERRNO",
            "args": [{"index": 6, "value": 0, "op": "SCMP_CMP_EQ"}]}]}),
        json!({"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 65536}),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["read"], "action": "SCMP_ACT_ERRNO",
            "errnoRet": 4096}]}),
    ] {
        let profile = serde_json::from_value(profile).unwrap();
        assert!(prepare(&profile, None).is_err());
    }
}

/// As in runc, return ENOSYS, which is nearly the only error on which programs fall back.
#[test]
fn syscalls_newer_than_the_profile_return_enosys() {
    const X86_LAST_MULTIPLEXED: u32 = 402;
    let compiled = |default: &str, named: &str| {
        let profile = json!({
            "defaultAction": default,
            "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32", "SCMP_ARCH_AARCH64"],
            "syscalls": [{"names": ["read", named, "no_such_call"], "action": "SCMP_ACT_ALLOW"}],
        });
        let (program, _) = prepare(&serde_json::from_value(profile).unwrap(), None).unwrap();
        filter::check(&program).unwrap();
        program
    };
    let answer = |program: &[Instruction], arch, number| {
        let data = Data {
            number,
            arch,
            ..Data::default()
        };
        run(program, &data)
    };
    let program = compiled("SCMP_ACT_ERRNO", "openat2");
    for arch in [X86_64, I386, AARCH64] {
        for (number, verdict) in [
            (436, ERRNO | 1),
            (437, ALLOW),
            (438, ERRNO | 38),
            (1000, ERRNO | 38),
        ] {
            assert_eq!(answer(&program, arch, number), verdict, "{number} {arch:#x}");
        }
    }
    assert_eq!(answer(&program, X86_64, 1000 | X32_BIT), ERRNO | 1, "x32");
    // On i386, socket is reachable through socketcall and also has its own number, which is above those of older syscalls.
    let program = compiled("SCMP_ACT_ERRNO", "socket");
    assert_eq!(answer(&program, I386, 359), ALLOW);
    assert_eq!(answer(&program, I386, X86_LAST_MULTIPLEXED + 1), ERRNO | 38);
    // Other default actions: kill also yields ENOSYS, and trace is unchanged.
    assert_eq!(
        answer(&compiled("SCMP_ACT_KILL", "openat2"), X86_64, 1000),
        ERRNO | 38
    );
    let traced = answer(&compiled("SCMP_ACT_TRACE", "openat2"), X86_64, 1000);
    assert_eq!(traced, 0x7ff0_0001);
}

#[test]
fn ptrace_and_adjtimex_are_allowed_as_in_docker() {
    let (program, _) = prepare(&default_profile(&capability::DEFAULT), None).unwrap();
    for name in ["adjtimex", "clock_adjtime", "ptrace", "process_vm_readv"] {
        assert_eq!(evaluate_syscall(&program, name, [0; 6]), Some(ALLOW), "{name}");
    }
}

#[test]
fn seccomp_docs_match_the_default_profile() {
    let page = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/seccomp.md");
    if std::env::var_os("BULKHEAD_WRITE_DOCS").is_some() {
        std::fs::write(&page, runtime::seccomp::render_docs()).unwrap();
    }
    let written = std::fs::read_to_string(&page).unwrap();
    let told = "run this test with BULKHEAD_WRITE_DOCS=1 to write docs/reference/seccomp.md again";
    assert!(written == runtime::seccomp::render_docs(), "{told}");
    // Every syscall with a rule has a row in the documentation.
    let profile = default_profile(&[]);
    for rule in profile.syscalls().iter().flatten() {
        for name in rule.names() {
            assert!(written.contains(&format!("| {name} | ")), "{name}");
        }
    }
}

/// libseccomp 2.5 did not compile the first four cases within a minute.
#[test]
fn profiles_too_complex_to_compile_are_rejected() {
    let operators = [
        "SCMP_CMP_GT",
        "SCMP_CMP_NE",
        "SCMP_CMP_LE",
        "SCMP_CMP_LT",
        "SCMP_CMP_GE",
        "SCMP_CMP_NE",
    ];
    let rules = |count: u64, arguments: usize| -> Vec<serde_json::Value> {
        let argument = |rule: u64, (index, op)| json!({"index": index, "value": rule * (2 * index as u64 + 1), "op": op});
        (0..count)
            .map(|rule| {
                let args: Vec<_> = operators[..arguments]
                    .iter()
                    .enumerate()
                    .map(|one| argument(rule, one))
                    .collect();
                json!({"names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": args})
            })
            .collect()
    };
    let prepared = |rules: Vec<serde_json::Value>| {
        let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": rules});
        prepare(&serde_json::from_value(profile).unwrap(), None)
    };
    for (count, arguments) in [(25, 3), (12, 3), (6, 6), (4, 6), (100, 2), (5000, 1)] {
        let refused = prepared(rules(count, arguments));
        assert!(refused.is_err(), "{count} rules of {arguments} arguments");
    }
    for (count, arguments) in [(1, 6), (8, 3), (4, 4), (20, 2), (500, 1)] {
        let begin = Instant::now();
        prepared(rules(count, arguments)).unwrap();
        let what = format!("compiling {count} rules of {arguments} arguments");
        assert_faster_than(&what, begin.elapsed(), Duration::from_secs(20));
    }
}
