//! The pod that proves that a node can start containers. It needs no registry, because its only program is generated here.

use serde_json::json;

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const IMAGE: &str = "localhost/bulkhead-upgrade-test:1";
pub(crate) const LABEL: &str = "bulkhead.io/upgrade-test";

/// Returns a pod that meets the restricted Pod Security Standard, and runs on cordoned and tainted nodes too.
pub(crate) fn manifest(name: &str, label: &str, node: &str) -> String {
    let security = json!({
        "runAsNonRoot": true, "runAsUser": 65534, "allowPrivilegeEscalation": false,
        "capabilities": { "drop": ["ALL"] }, "seccompProfile": { "type": "RuntimeDefault" },
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name, "namespace": NAMESPACE, "labels": { LABEL: label } },
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "automountServiceAccountToken": false,
            "tolerations": [{ "operator": "Exists" }],
            "containers": [{ "name": "test", "image": IMAGE, "imagePullPolicy": "Never", "command": ["/true"], "securityContext": security }],
        },
    });
    pod.to_string()
}

/// Returns a static executable that calls `exit(0)`, for the output of `uname -m`. elf(5) describes the fields.
pub(crate) fn program(machine: &str) -> Option<Vec<u8>> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 2 * 56;
    let (machine, code): (u16, Vec<u8>) = match machine {
        // xor edi, edi; mov eax, 60; syscall
        "x86_64" => (62, vec![0x31, 0xff, 0xb8, 60, 0, 0, 0, 0x0f, 0x05]),
        // mov x0, 0; mov x8, 93; svc 0
        "aarch64" => (
            183,
            [0xd280_0000, 0xd280_0ba8, 0xd400_0001]
                .map(u32::to_le_bytes)
                .concat(),
        ),
        _ => return None,
    };
    let size = HEADERS + code.len() as u64;
    let parts = [
        b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec(),
        // ET_EXEC, e_machine, e_version; e_entry, e_phoff, e_shoff; e_flags, and the sizes and counts of the headers
        [2, machine, 1, 0].map(u16::to_le_bytes).concat(),
        [BASE + HEADERS, 64, 0].map(u64::to_le_bytes).concat(),
        [0, 0, 64, 56, 2, 0, 0, 0].map(u16::to_le_bytes).concat(),
        // PT_LOAD: the whole file, readable and executable, aligned for pages of up to 64 KiB
        [1, 5].map(u32::to_le_bytes).concat(),
        [0, BASE, BASE, size, size, 0x1_0000]
            .map(u64::to_le_bytes)
            .concat(),
        // PT_GNU_STACK: the stack is not executable
        [0x6474_e551, 6].map(u32::to_le_bytes).concat(),
        vec![0; 48],
        code,
    ];
    Some(parts.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_is_valid() {
        model::read::manifests("", manifest("a", "b", "c").as_bytes()).unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn program_exits_with_zero() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(
            directory.path().join("bytes"),
            program(std::env::consts::ARCH).unwrap(),
        )
        .unwrap();
        // A child of another test may have inherited the open file, which makes it busy, so a copy is executed.
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", "install bytes true && ./true"])
            .current_dir(&directory);
        assert!(shell.status().unwrap().success());
    }
}
