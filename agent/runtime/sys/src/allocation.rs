//! A test allocator that verifies that no code allocates between clone and exec. It aborts a child that does.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::{fd, process};

/// The system allocator, except that any call in a child of `process::spawn` aborts with SIGABRT. In such a child, the
/// allocator's lock may be held by a parent thread that does not exist there, which would deadlock.
///
/// Use it as the `#[global_allocator]` of a test binary to check every container that the tests start.
#[derive(Debug)]
pub struct ChildCheckingAllocator;

fn abort_if_in_child() {
    if process::is_spawned() {
        fd::write_stderr(b"a child of process::spawn allocated or freed memory\n");
        process::abort();
    }
}

// SAFETY: every call forwards its arguments unchanged to the system allocator. The preceding check does not allocate, and either
// returns or aborts.
unsafe impl GlobalAlloc for ChildCheckingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        abort_if_in_child();
        // SAFETY: the caller upholds the same contract that the system allocator requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        abort_if_in_child();
        // SAFETY: as above; the pointer came from `System`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        abort_if_in_child();
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        abort_if_in_child();
        // SAFETY: as above.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::ChildCheckingAllocator;
    use crate::process::{self, CloneArgs, Termination};

    #[global_allocator]
    static ALLOCATOR: ChildCheckingAllocator = ChildCheckingAllocator;

    fn run_in_child(body: impl FnOnce() -> i32) -> Termination {
        let args = CloneArgs {
            exit_signal: libc::SIGCHLD,
            ..CloneArgs::default()
        };
        let pid = process::spawn(args, body).unwrap();
        process::wait_pid(pid).unwrap()
    }

    #[test]
    fn child_that_allocates_or_frees_is_aborted() {
        let kept = String::from("of the parent");
        assert_eq!(run_in_child(|| 0), Termination::Exited(0));
        assert_eq!(
            run_in_child(|| i32::from(std::hint::black_box(vec![0u8; 10]).is_empty())),
            Termination::Signaled(libc::SIGABRT)
        );
        let freed = kept.clone();
        assert_eq!(
            run_in_child(move || {
                drop(freed);
                0
            }),
            Termination::Signaled(libc::SIGABRT)
        );
        assert_eq!(kept.len(), 13);
    }
}
