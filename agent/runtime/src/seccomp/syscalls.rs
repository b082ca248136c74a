//! The system calls of the default profile, grouped by reason. `docs/reference/seccomp.md` is generated from these tables.

use oci_spec::runtime::Capability;

/// The reason for a rule, and its system calls separated by spaces.
pub(super) type Group = (&'static str, &'static str);

/// Allowed in every container.
pub(super) const ALLOWED: [Group; 14] = [
    (
        "process lifecycle and signals; the kernel checks permission to signal",
        "alarm execve execveat exit exit_group fork getcpu getpgid getpgrp getpid getppid getrusage getsid gettid \
         kill pause pidfd_open pidfd_send_signal process_mrelease restart_syscall rt_sigaction rt_sigpending \
         rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 \
         rt_tgsigqueueinfo setpgid setsid set_tid_address sigaltstack signalfd signalfd4 sigpending sigprocmask \
         sigreturn tgkill times tkill uretprobe vfork wait4 waitid waitpid",
    ),
    (
        "threads and futexes",
        "arch_prctl futex futex_requeue futex_time64 futex_wait futex_waitv futex_wake get_robust_list \
         get_thread_area membarrier modify_ldt rseq set_robust_list set_thread_area",
    ),
    (
        "process credentials; capabilities limit changes",
        "capget capset getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 getresgid \
         getresgid32 getresuid getresuid32 getuid getuid32 lsm_get_self_attr lsm_list_modules lsm_set_self_attr prctl setfsgid setfsgid32 setfsuid setfsuid32 setgid \
         setgid32 setgroups setgroups32 setregid setregid32 setresgid setresgid32 setresuid setresuid32 setreuid \
         setreuid32 setuid setuid32 umask",
    ),
    (
        "only drops privileges",
        "landlock_add_rule landlock_create_ruleset landlock_restrict_self seccomp",
    ),
    (
        "debuggers and crash reporters; the kernel permits tracing only processes of the same user with no additional privileges",
        "process_vm_readv process_vm_writev ptrace",
    ),
    (
        "memory of the calling process",
        "brk cachestat madvise map_shadow_stack memfd_create memfd_secret mincore mlock mlock2 mlockall mmap mmap2 \
         mprotect mremap mseal msync munlock munlockall munmap pkey_alloc pkey_free pkey_mprotect remap_file_pages",
    ),
    (
        "operations on existing sockets; the rule for `socket` limits the address families",
        "accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom recvmmsg \
         recvmmsg_time64 recvmsg send sendmmsg sendmsg sendto setsockopt shutdown socketpair",
    ),
    (
        "message queues, semaphores and shared memory in the container's IPC namespace",
        "ipc mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64 mq_timedsend \
         mq_timedsend_time64 mq_unlink msgctl msgget msgrcv msgsnd semctl semget semop semtimedop \
         semtimedop_time64 shmat shmctl shmdt shmget",
    ),
    (
        "reading clocks, sleeping and per-process timers",
        "clock_getres clock_getres_time64 clock_gettime clock_gettime64 clock_nanosleep clock_nanosleep_time64 \
         getitimer gettimeofday nanosleep setitimer time timer_create timer_delete timer_getoverrun timer_gettime \
         timer_gettime64 timer_settime timer_settime64 timerfd_create timerfd_gettime timerfd_gettime64 \
         timerfd_settime timerfd_settime64",
    ),
    (
        "reads the clock synchronization status; the kernel requires CAP_SYS_TIME for changes",
        "adjtimex clock_adjtime clock_adjtime64",
    ),
    (
        "scheduling and resource limits; capabilities limit changes",
        "getpriority getrlimit ioprio_get ioprio_set prlimit64 sched_getaffinity sched_getattr sched_getparam \
         sched_get_priority_max sched_get_priority_min sched_getscheduler sched_rr_get_interval \
         sched_rr_get_interval_time64 sched_setaffinity sched_setattr sched_setparam sched_setscheduler \
         sched_yield setpriority setrlimit ugetrlimit",
    ),
    (
        "polling and I/O on file descriptors",
        "close close_range copy_file_range dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old \
         epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 fanotify_mark fcntl fcntl64 \
         inotify_add_watch inotify_init inotify_init1 inotify_rm_watch io_cancel ioctl io_destroy io_getevents \
         io_pgetevents io_pgetevents_time64 io_setup io_submit _newselect pipe pipe2 poll ppoll ppoll_time64 \
         pselect6 pselect6_time64 select sendfile sendfile64 splice tee vmsplice",
    ),
    (
        "random numbers and general system information; exposes no other process",
        "getrandom sysinfo uname",
    ),
    (
        "file operations; file permissions and mounts control access",
        "access chdir chmod chown chown32 creat faccessat faccessat2 fadvise64 fadvise64_64 fallocate fchdir \
         fchmod fchmodat fchmodat2 fchown fchown32 fchownat fdatasync fgetxattr flistxattr flock fremovexattr \
         fsetxattr fstat fstat64 fstatat64 fstatfs fstatfs64 fsync ftruncate ftruncate64 futimesat getcwd \
         getdents getdents64 getxattr getxattrat lchown lchown32 lgetxattr link linkat listmount listxattr listxattrat \
         llistxattr _llseek \
         lremovexattr lseek lsetxattr lstat lstat64 mkdir mkdirat mknod mknodat name_to_handle_at newfstatat open \
         openat openat2 pread64 preadv preadv2 pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv \
         removexattr removexattrat rename renameat renameat2 rmdir setxattr setxattrat stat stat64 statfs statfs64 \
         statmount statx symlink symlinkat \
         sync sync_file_range syncfs truncate truncate64 unlink unlinkat utime utimensat utimensat_time64 utimes \
         write writev",
    ),
];

/// Denied with EPERM unless a capability allows them. Unlisted system calls return ENOSYS.
pub(super) const DENIED: [Group; 10] = [
    (
        "the system clock is shared with the host",
        "clock_settime clock_settime64 settimeofday stime",
    ),
    (
        "loads code into the kernel",
        "bpf create_module delete_module finit_module get_kernel_syms init_module kexec_file_load kexec_load \
         query_module",
    ),
    (
        "the runtime creates the namespaces and mounts; new ones expose a large kernel attack surface",
        "chroot mount pivot_root setns umount umount2 unshare",
    ),
    ("kernel keyrings are not namespaced", "add_key keyctl request_key"),
    (
        "gives more access to other processes than debuggers need",
        "kcmp pidfd_getfd process_madvise",
    ),
    (
        "opens a file by handle, which bypasses mounts and directory permissions",
        "open_by_handle_at",
    ),
    (
        "changes or exposes host-wide state",
        "acct fanotify_init lookup_dcookie perf_event_open quotactl quotactl_fd reboot setdomainname sethostname \
         swapoff swapon syslog vhangup",
    ),
    ("direct hardware access", "ioperm iopl vm86 vm86old"),
    (
        "NUMA memory placement, which the node controls",
        "get_mempolicy mbind move_pages set_mempolicy",
    ),
    (
        "obsolete, or mainly useful for exploits",
        "nfsservctl sysfs _sysctl uselib userfaultfd ustat",
    ),
];

/// Additionally allowed in a container that has the capability.
pub(super) const BY_CAPABILITY: [(Capability, &str); 14] = [
    (Capability::DacReadSearch, "open_by_handle_at"),
    (
        Capability::SysAdmin,
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie mount mount_setattr move_mount \
         open_tree perf_event_open pivot_root quotactl quotactl_fd setdomainname sethostname setns syslog umount umount2 \
         unshare",
    ),
    (Capability::SysBoot, "reboot"),
    (Capability::SysChroot, "chroot"),
    (Capability::SysPacct, "acct"),
    (Capability::SysModule, "delete_module finit_module init_module"),
    (Capability::SysPtrace, "kcmp pidfd_getfd process_madvise"),
    (Capability::SysRawio, "ioperm iopl"),
    (
        Capability::SysNice,
        "get_mempolicy mbind move_pages set_mempolicy set_mempolicy_home_node",
    ),
    (
        Capability::SysTime,
        "clock_settime clock_settime64 settimeofday stime",
    ),
    (Capability::SysTtyConfig, "vhangup"),
    (Capability::Syslog, "syslog"),
    (Capability::Perfmon, "perf_event_open"),
    (Capability::Bpf, "bpf"),
];

/// Cases in which the profiles of Docker (profiles/seccomp/default.json) and containerd (contrib/seccomp/seccomp_default.go) are
/// more permissive: the system call, and the reason for the difference.
pub(super) const DIFFERENCES: [Group; 3] = [
    (
        "socket",
        "They allow all address families except AF_VSOCK and AF_ALG. Bulkhead allows only Unix, IPv4, IPv6, netlink and packet \
         sockets. The kernel code for other families is rarely used, loads on demand, and has caused many container escapes.",
    ),
    (
        "socketcall",
        "They allow it. It passes the address family in memory, which a filter cannot read. 32-bit programs use it only if their \
         C library predates the separate socket system calls.",
    ),
    (
        "unlisted system calls",
        "They return EPERM for most of them, which programs treat as a missing permission. ENOSYS makes programs use a fallback.",
    ),
];
