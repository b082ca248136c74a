//! The machine's preallocated huge pages (Linux, admin-guide/mm/hugetlbpage.rst), and the cgroup limits that hold each pod to its request
//! (admin-guide/cgroup-v1/hugetlb.rst, cgroup-v2.rst).

use std::{fs, io};

use model::pod_spec::huge_pages::{PageSize, SIZES};
use oci_spec::runtime::LinuxHugepageLimit;
use runtime::cgroup::Layout;

/// Returns the preallocated bytes of each page size that has any. They are unavailable as ordinary memory.
pub(crate) fn preallocated() -> Vec<(PageSize, u64)> {
    let all = SIZES.into_iter().filter_map(|size| {
        let bytes = size.bytes.unsigned_abs();
        let path = format!(
            "/sys/kernel/mm/hugepages/hugepages-{}kB/nr_hugepages",
            bytes >> 10
        );
        let count = fs::read_to_string(&path).and_then(|text| text.trim().parse().map_err(io::Error::other));
        let count: u64 = count.unwrap_or_else(|error| {
            // The file is missing if the kernel or the CPU does not support the size.
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path, "failed to read the number of huge pages; none are offered");
            }
            0
        });
        (count > 0).then_some((size, count.saturating_mul(bytes)))
    });
    all.collect()
}

/// Returns the huge pages that pods can request: none without the hugetlb cgroup controller.
pub(crate) fn allocatable() -> Vec<(PageSize, u64)> {
    let all = preallocated();
    match !all.is_empty() && has_hugetlb_controller() {
        true => all,
        false => Vec::new(),
    }
}

fn has_hugetlb_controller() -> bool {
    match Layout::detect() {
        Ok(Layout::V2 { mount }) => fs::read_to_string(mount.join("cgroup.controllers"))
            .is_ok_and(|all| all.split_whitespace().any(|name| name == "hugetlb")),
        Ok(layout) => layout.controller("hugetlb").is_some(),
        Err(_) => false, // no pod can start then, and each reports the cause
    }
}

/// Returns the limits of a cgroup that requests `requested` bytes of each size. An `offered` size that is not requested is limited to 0.
pub(crate) fn limits(
    offered: &[(PageSize, u64)],
    requested: impl Fn(PageSize) -> i64,
) -> Option<Vec<LinuxHugepageLimit>> {
    let is_held = |size: &PageSize| requested(*size) > 0 || offered.iter().any(|(there, _)| there == size);
    let limits = SIZES.into_iter().filter(is_held).map(|size| {
        let mut limit = LinuxHugepageLimit::default();
        // The kernel's name for 2Mi is 2MB.
        limit
            .set_page_size(size.as_str().replace('i', "B"))
            .set_limit(requested(size));
        limit
    });
    Some(limits.collect::<Vec<_>>()).filter(|limits| !limits.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_is_limited_to_its_request_and_zero_for_other_sizes() {
        let [small, large, ..] = SIZES;
        let held = |offered: &[(PageSize, u64)], bytes: i64| -> Vec<(String, i64)> {
            let all = limits(offered, |size| if size == small { bytes } else { 0 })
                .into_iter()
                .flatten();
            all.map(|limit| (limit.page_size().clone(), limit.limit()))
                .collect()
        };
        assert_eq!(held(&[], 0), []);
        assert_eq!(held(&[], 4 << 20), [("2MB".to_owned(), 4 << 20)]);
        assert_eq!(
            held(&[(large, 1 << 30)], 4 << 20),
            [("2MB".to_owned(), 4 << 20), ("1GB".to_owned(), 0)]
        );
    }
}
