//! Releases memory that a process does not currently use.

use std::io;
use std::ops::Range;

use crate::cvt_int;

/// Largest allocation that is cached for reuse; larger ones return to the kernel when freed. This is glibc's initial threshold,
/// which glibc would otherwise raise, up to 32 MiB, whenever a larger allocation is freed.
const CACHED_BYTES_MAX: libc::c_int = 128 << 10;
/// Amount of stack below the caller to release. It exceeds the depth of decoding a specification and is far below any stack
/// limit.
const STACK_BYTES: usize = 128 << 10;
/// Maximum number of malloc arenas, which threads share.
const ARENAS_MAX: libc::c_int = 2;

/// Settings for programs that link jemalloc (jemalloc(3), "TUNING"). Without a background thread, jemalloc releases memory only
/// during allocator calls, and so not in the idle time after a burst of work.
// SAFETY: jemalloc defines a weak symbol with this name for programs to override. It must point to a NUL-terminated string.
#[unsafe(export_name = "malloc_conf")]
static JEMALLOC_SETTINGS: &[u8; 48] = b"background_thread:true,max_background_threads:1\0";

/// Keeps a long-lived process small between bursts of work: limits the arenas and returns freed memory to the kernel
/// (mallopt(3)). Call it before spawning threads.
pub fn tune_allocator() -> io::Result<()> {
    let settings = [
        (libc::M_ARENA_MAX, ARENAS_MAX),
        (libc::M_MMAP_THRESHOLD, CACHED_BYTES_MAX),
        (libc::M_TRIM_THRESHOLD, CACHED_BYTES_MAX),
    ];
    for (name, value) in settings {
        // SAFETY: mallopt takes two integers and changes how later allocations are served, not those that exist.
        if unsafe { libc::mallopt(name, value) } != 1 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
    }
    Ok(())
}

/// Returns the kernel's page size. On arm64, it is 4, 16 or 64 KiB, depending on the kernel's configuration.
fn page_bytes() -> usize {
    // SAFETY: the argument is an integer.
    unsafe { libc::getauxval(libc::AT_PAGESZ) as usize }
}

/// Returns the pages that lie entirely within `area`. madvise(2) rounds a length up, and would discard data beyond the area.
fn whole_pages(area: Range<usize>, page_bytes: usize) -> Range<usize> {
    area.start.next_multiple_of(page_bytes)..area.end / page_bytes * page_bytes
}

/// A read-only mapping of the executable, in whole pages.
#[derive(Clone, Copy, Debug, Default)]
struct Segment {
    start: usize,
    bytes: usize,
    code: bool,
}

/// Maximum read-only segments. A program has one for code and one or two for constants.
const SEGMENTS_MAX: usize = 4;

/// Returns the read-only segments of the executable (elf(5)). Unused array entries are empty.
fn readonly_segments() -> [Segment; SEGMENTS_MAX] {
    let mut segments = [Segment::default(); SEGMENTS_MAX];
    // SAFETY: the argument is an integer.
    let table = unsafe { libc::getauxval(libc::AT_PHDR) } as usize;
    // SAFETY: the argument is an integer.
    let count = unsafe { libc::getauxval(libc::AT_PHNUM) } as usize;
    if table == 0 {
        return segments;
    }
    // SAFETY: per getauxval(3), these are the address and count of the program headers. They are in the program's first segment,
    // which is read-only and stays mapped for the life of the process.
    let headers = unsafe { std::slice::from_raw_parts(table as *const libc::Elf64_Phdr, count) };
    // The load address, which is non-zero for a position-independent executable.
    let own = headers.iter().find(|header| header.p_type == libc::PT_PHDR);
    let base = own.map_or(0, |own| table - own.p_vaddr as usize);
    let unwritten = headers
        .iter()
        .filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0);
    let page_bytes = page_bytes();
    for (segment, header) in segments.iter_mut().zip(unwritten) {
        let start = (base + header.p_vaddr as usize) / page_bytes * page_bytes;
        let end = (base + header.p_vaddr as usize + header.p_memsz as usize).next_multiple_of(page_bytes);
        *segment = Segment {
            start,
            bytes: end - start,
            code: header.p_flags & libc::PF_X != 0,
        };
    }
    segments
}

fn drop_pages(segment: Segment) -> io::Result<()> {
    // SAFETY: the segment holds constants or code. It is a private mapping of the executable and is never written (it has no
    // relocations), so a dropped page has the same content when it is faulted in again.
    let ret = unsafe {
        libc::madvise(
            segment.start as *mut libc::c_void,
            segment.bytes,
            libc::MADV_DONTNEED,
        )
    };
    cvt_int(ret).map(drop)
}

/// Releases memory before a wait: the allocator's free memory, the unused stack, and the program's code. The kernel maps many
/// file pages around each fault, so a process that has started a container has most of its executable resident. Pages that are
/// needed again come from the page cache.
pub fn release_unused() -> io::Result<()> {
    release_heap_and_stack();
    for segment in readonly_segments() {
        drop_pages(segment)?;
    }
    Ok(())
}

/// Releases the allocator's free memory and the unused stack.
pub(crate) fn release_heap_and_stack() {
    // SAFETY: malloc_trim touches only free memory.
    unsafe { libc::malloc_trim(0) };
    release_stack();
}

/// Releases the stack pages that deeper calls have used. This is a separate function, so that its frame covers exactly that area.
#[inline(never)]
fn release_stack() {
    let mut below = std::mem::MaybeUninit::<[u8; STACK_BYTES]>::uninit();
    let start = below.as_mut_ptr().expose_provenance();
    let pages = whole_pages(start..start + STACK_BYTES, page_bytes());
    // SAFETY: the range consists of whole pages of `below`, which holds no data. On failure, the pages just stay resident.
    unsafe { libc::madvise(pages.start as *mut libc::c_void, pages.len(), libc::MADV_DONTNEED) };
}

/// Calls epoll_wait(2) after dropping the program's constants and code from memory, except for these instructions. Both syscalls
/// are inline, because calling libc's wrappers would fault in the code around them. Returns the result of epoll_wait.
#[inline(never)]
pub(crate) fn drop_code_and_wait(
    epoll: libc::c_int,
    events: &mut [libc::epoll_event],
    timeout_ms: i32,
) -> io::Result<usize> {
    let segments = readonly_segments();
    for segment in segments {
        if !segment.code {
            drop_pages(segment)?;
        }
    }
    let code = segments.into_iter().find(|segment| segment.code);
    let Segment { start, bytes, .. } = code.unwrap_or_default();
    let ret: isize;
    // SAFETY: madvise is safe as in `drop_pages`, and on failure the pages stay resident. The kernel writes at most
    // `events.len()` entries. A syscall clobbers rax, rcx and r11.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::asm!(
            "syscall",
            "mov eax, {epoll_wait}",
            "mov rdi, {epoll}",
            "mov rsi, {events}",
            "mov rdx, {count}",
            "syscall",
            epoll_wait = const libc::SYS_epoll_wait,
            epoll = in(reg) epoll as isize,
            events = in(reg) events.as_mut_ptr(),
            count = in(reg) events.len(),
            // Not `lateout`: the inputs above are read between the two syscalls, which clobber these registers.
            inout("rax") libc::SYS_madvise as isize => ret,
            inout("rdi") start => _,
            inout("rsi") bytes => _,
            inout("rdx") libc::MADV_DONTNEED as isize => _,
            in("r10") timeout_ms as isize, // fourth argument of epoll_wait; madvise ignores it
            out("rcx") _,
            out("r11") _,
            options(nostack),
        );
    }
    // SAFETY: as above. arm64 has only epoll_pwait, which equals epoll_wait if its signal mask is null. A syscall clobbers only x0.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        std::arch::asm!(
            "svc 0",
            "mov x8, {epoll_pwait}",
            "mov x0, {epoll}",
            "mov x1, {events}",
            "mov x2, {count}",
            "svc 0",
            epoll_pwait = const libc::SYS_epoll_pwait,
            epoll = in(reg) epoll as isize,
            events = in(reg) events.as_mut_ptr(),
            count = in(reg) events.len(),
            inout("x8") libc::SYS_madvise => _,
            inout("x0") start => ret,
            inout("x1") bytes => _,
            inout("x2") libc::MADV_DONTNEED as isize => _,
            // The timeout, the signal mask and its size; madvise ignores them.
            in("x3") timeout_ms as isize,
            in("x4") 0_usize,
            in("x5") 0_usize,
            options(nostack),
        );
    }
    usize::try_from(ret).map_err(|_| io::Error::from_raw_os_error(-ret as i32))
}

#[cfg(test)]
mod tests {
    /// Serializes the tests that drop the program's code, because one of them measures its resident size.
    static CODE: std::sync::Mutex<()> = std::sync::Mutex::new(());

    /// Returns the resident size of the executable's code mappings, in KiB.
    fn code_mapping_kib(key: &str) -> u64 {
        let own = std::fs::read_link("/proc/self/exe").unwrap();
        let text = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let (mut ours, mut sum) = (false, 0);
        for line in text.lines() {
            if line.contains('-') && line.split(' ').next().is_some_and(|word| word.contains('-')) {
                ours = line.ends_with(&own.display().to_string()) && line.contains(" r-xp ");
            } else if ours && line.starts_with(key) {
                sum += line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap();
            }
        }
        sum
    }

    #[test]
    fn released_code_pages_fault_back_in() {
        let _code = CODE.lock().unwrap();
        // Touches code in many pages.
        let sorted: Vec<String> = ["b", "a"].map(|text| format!("{text:?}")).into();
        let before = code_mapping_kib("Rss:");
        super::release_unused().unwrap();
        let after = code_mapping_kib("Rss:");
        assert!(after < before, "{before} KiB, then {after} KiB");
        assert_eq!(sorted.join(" "), "\"b\" \"a\"");
    }

    #[test]
    fn released_stack_pages_stay_within_the_frame_for_every_page_size() {
        for page in [4 << 10, 16 << 10, 64 << 10] {
            for start in (page..2 * page).step_by(16) {
                let end = start + super::STACK_BYTES;
                let pages = super::whole_pages(start..end, page);
                assert!(start <= pages.start && pages.end <= end, "{pages:?} from {start}");
                assert_eq!((pages.start % page, pages.end % page), (0, 0));
                assert!(pages.len() >= super::STACK_BYTES - page);
            }
        }
    }

    #[test]
    fn wait_without_code_returns_timeouts_events_and_errors() {
        use std::os::fd::AsRawFd;
        use std::time::{Duration, Instant};

        let _code = CODE.lock().unwrap();
        // SAFETY: the argument is an integer.
        let epoll = crate::into_owned_fd(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) }.into()).unwrap();
        let (reader, writer) = std::io::pipe().unwrap();
        let mut interest = libc::epoll_event { events: 0, u64: 7 };
        let (epoll, reader) = (epoll.as_raw_fd(), reader.as_raw_fd());
        // SAFETY: `interest` outlives the call.
        let added = unsafe { libc::epoll_ctl(epoll, libc::EPOLL_CTL_ADD, reader, &raw mut interest) };
        assert_eq!(added, 0);
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; 2];

        let began = Instant::now();
        assert_eq!(super::drop_code_and_wait(epoll, &mut events, 20).unwrap(), 0);
        assert!(began.elapsed() >= Duration::from_millis(20));
        drop(writer);
        assert_eq!(super::drop_code_and_wait(epoll, &mut events, -1).unwrap(), 1);
        assert_eq!({ events[0].u64 }, 7);
        let error = super::drop_code_and_wait(-1, &mut events, 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    }

    #[test]
    fn allocator_accepts_the_tuning() {
        super::tune_allocator().unwrap();
    }
}
