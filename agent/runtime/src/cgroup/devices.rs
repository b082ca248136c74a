//! Device rules: one line per rule for v1, an eBPF program for v2. The last matching rule wins.

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, LinuxResources};
use sys::bpf::Instruction;

use super::CgroupError;

/// Largest major and minor device numbers (linux/kdev_t.h: 12 and 20 bits).
const MAJOR_MAX: i64 = (1 << 12) - 1;
const MINOR_MAX: i64 = (1 << 20) - 1;

/// Rejects rules that would be misinterpreted (a device number out of range, an unknown access letter) and limits that set no
/// value.
pub(crate) fn validate_resources(resources: &LinuxResources) -> Result<(), CgroupError> {
    for (index, rule) in resources.devices().iter().flatten().enumerate() {
        let refuse = |part: &str| {
            let what = format!("linux.resources.devices[{index}].{part}");
            Err(CgroupError::Unsupported { what })
        };
        // Negative means any, as in the kernel's own interface.
        if rule.major().is_some_and(|number| number > MAJOR_MAX) {
            return refuse("major");
        }
        if rule.minor().is_some_and(|number| number > MINOR_MAX) {
            return refuse("minor");
        }
        let access = rule.access().as_deref().unwrap_or_default();
        if !access.chars().all(|letter| matches!(letter, 'r' | 'w' | 'm')) {
            return refuse("access");
        }
    }
    let nothing = |field: String| {
        let what = format!("{field}: no value is set");
        Err(CgroupError::Unsupported { what })
    };
    // runtime-spec 1.2, config-linux.md, RDMA and Block IO: "You MUST specify at least one of".
    for (name, limit) in resources.rdma().iter().flatten() {
        if limit.hca_handles().is_none() && limit.hca_objects().is_none() {
            return nothing(format!("linux.resources.rdma.{name}"));
        }
    }
    let block = resources.block_io().as_ref();
    let weights = block.and_then(|block| block.weight_device().as_ref());
    for (index, one) in weights.into_iter().flatten().enumerate() {
        if one.weight().is_none() && one.leaf_weight().is_none() {
            return nothing(format!("linux.resources.blockIO.weightDevice[{index}]"));
        }
    }
    Ok(())
}

/// Formats a rule for the v1 files `devices.allow` and `devices.deny`.
pub(crate) fn format_v1_rule(rule: &LinuxDeviceCgroup) -> String {
    let kind = match rule.typ() {
        Some(LinuxDeviceType::B) => "b",
        Some(LinuxDeviceType::C | LinuxDeviceType::U) => "c",
        _ => "a",
    };
    let number = |number: Option<i64>| {
        number
            .filter(|n| *n >= 0)
            .map_or("*".to_owned(), |n| n.to_string())
    };
    let access = rule
        .access()
        .as_deref()
        .filter(|access| !access.is_empty())
        .unwrap_or("rwm");
    format!(
        "{kind} {}:{} {access}",
        number(rule.major()),
        number(rule.minor())
    )
}

// bpf(2) and linux/bpf.h: struct bpf_cgroup_dev_ctx { u32 access_type /* access << 16 | type */; u32 major; u32 minor; }
const LOAD_WORD: u8 = 0x61;
const MOVE: u8 = 0xbf;
const MOVE_IMMEDIATE: u8 = 0xb7;
const AND_IMMEDIATE: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const JUMP_NOT_EQUAL: u8 = 0x55;
const JUMP_EQUAL: u8 = 0x15;
const EXIT: u8 = 0x95;
const TYPE_BLOCK: i32 = 1;
const TYPE_CHAR: i32 = 2;
const ACCESS_ALL: i32 = 7;

fn instruction(code: u8, to: u8, from: u8, offset: i16, immediate: i32) -> Instruction {
    Instruction {
        code,
        registers: from << 4 | to,
        offset,
        immediate,
    }
}

/// Compiles the eBPF program for v2. The program returns 1 to allow the access and 0 to deny it.
pub(super) fn compile_program<'a>(
    rules: impl DoubleEndedIterator<Item = &'a LinuxDeviceCgroup>,
) -> Vec<Instruction> {
    // r2 type, r3 access, r4 major, r5 minor
    let mut program = vec![
        instruction(LOAD_WORD, 2, 1, 0, 0),
        instruction(MOVE, 3, 2, 0, 0),
        instruction(AND_IMMEDIATE, 2, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, 3, 0, 0, 16),
        instruction(LOAD_WORD, 4, 1, 4, 0),
        instruction(LOAD_WORD, 5, 1, 8, 0),
    ];
    // The last matching rule wins, so test the rules in reverse order.
    for rule in rules.rev() {
        let mut tests = Vec::new();
        match rule.typ() {
            Some(LinuxDeviceType::B) => tests.push((JUMP_NOT_EQUAL, 2, TYPE_BLOCK)),
            Some(LinuxDeviceType::C | LinuxDeviceType::U) => tests.push((JUMP_NOT_EQUAL, 2, TYPE_CHAR)),
            _ => {}
        }
        for (register, number) in [(4, rule.major()), (5, rule.minor())] {
            if let Some(number) = number.filter(|number| *number >= 0) {
                tests.push((JUMP_NOT_EQUAL, register, number as i32));
            }
        }
        let access = match rule.access().as_deref() {
            None | Some("") => ACCESS_ALL,
            Some(letters) => letters.chars().fold(0, |bits, letter| {
                bits | match letter {
                    'm' => 1,
                    'r' => 2,
                    'w' => 4,
                    _ => 0,
                }
            }),
        };
        let mut block = Vec::new();
        if access != ACCESS_ALL {
            // An allow rule matches only if it covers all requested access; a deny rule matches if it covers any.
            block.push(instruction(MOVE, 0, 3, 0, 0));
            block.push(instruction(
                AND_IMMEDIATE,
                0,
                0,
                0,
                if rule.allow() {
                    ACCESS_ALL & !access
                } else {
                    access
                },
            ));
            tests.push((if rule.allow() { JUMP_NOT_EQUAL } else { JUMP_EQUAL }, 0, 0));
        }
        // A failed test jumps over the rest of this rule: the later tests, the access instructions and the verdict.
        let simple = tests.len() - usize::from(access != ACCESS_ALL);
        let verdict = 2;
        let total = tests.len() + block.len() + verdict;
        let mut placed = 0;
        let mut lines = Vec::with_capacity(total);
        for (code, register, value) in &tests[..simple] {
            placed += 1;
            lines.push(instruction(*code, *register, 0, (total - placed) as i16, *value));
        }
        placed += block.len();
        lines.extend(block);
        for (code, register, value) in &tests[simple..] {
            placed += 1;
            lines.push(instruction(*code, *register, 0, (total - placed) as i16, *value));
        }
        lines.push(instruction(MOVE_IMMEDIATE, 0, 0, 0, i32::from(rule.allow())));
        lines.push(instruction(EXIT, 0, 0, 0, 0));
        program.extend(lines);
        if tests.is_empty() {
            // This rule matches everything, and the verifier rejects unreachable instructions.
            return program;
        }
    }
    // No rule matches: allow, as in a cgroup without a program.
    program.push(instruction(MOVE_IMMEDIATE, 0, 0, 0, 1));
    program.push(instruction(EXIT, 0, 0, 0, 0));
    program
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Interprets the instructions that `compile_program` emits.
    fn run(program: &[Instruction], kind: i32, access: i32, major: i32, minor: i32) -> bool {
        let mut registers = [0i64; 11];
        let mut at = 0usize;
        loop {
            let one = program[at];
            at += 1;
            let (to, from) = (usize::from(one.registers & 15), usize::from(one.registers >> 4));
            match one.code {
                LOAD_WORD => {
                    registers[to] = i64::from([access << 16 | kind, major, minor][one.offset as usize / 4]);
                }
                MOVE => registers[to] = registers[from],
                MOVE_IMMEDIATE => registers[to] = one.immediate.into(),
                AND_IMMEDIATE => registers[to] &= i64::from(one.immediate),
                SHIFT_RIGHT => registers[to] >>= one.immediate,
                JUMP_NOT_EQUAL if registers[to] != i64::from(one.immediate) => at += one.offset as usize,
                JUMP_EQUAL if registers[to] == i64::from(one.immediate) => at += one.offset as usize,
                JUMP_NOT_EQUAL | JUMP_EQUAL => {}
                EXIT => return registers[0] == 1,
                code => panic!("operation {code:#x}"),
            }
        }
    }

    #[test]
    fn last_matching_device_rule_wins() {
        let rules: Vec<LinuxDeviceCgroup> = serde_json::from_value(json!([
            {"allow": false, "access": "rwm"},
            {"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rw"},
            {"allow": true, "type": "b", "major": 254, "access": "r"},
            {"allow": false, "type": "b", "major": 254, "minor": 7, "access": "r"},
        ]))
        .unwrap();
        let program = compile_program(rules.iter());
        let (read, write, make) = (2, 4, 1);
        assert!(run(&program, TYPE_CHAR, read | write, 1, 3));
        assert!(!run(&program, TYPE_CHAR, make, 1, 3), "beyond the rule's access");
        assert!(!run(&program, TYPE_BLOCK, read, 1, 3), "another kind");
        assert!(run(&program, TYPE_BLOCK, read, 254, 0));
        assert!(!run(&program, TYPE_BLOCK, read | write, 254, 0));
        assert!(!run(&program, TYPE_BLOCK, read, 254, 7));
        assert!(!run(&program, TYPE_CHAR, read, 10, 200));
        // The kernel's verifier must accept the program too.
        match sys::bpf::load_device_program(&program) {
            Ok(_) => {}
            Err(error) if error.raw_os_error() == Some(nix::libc::EPERM) => {
                testkit::skip(
                    "last_matching_device_rule_wins",
                    "no permission to load eBPF programs",
                );
            }
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn out_of_range_device_rules_are_rejected() {
        let examine = |rule: serde_json::Value| {
            let resources: LinuxResources = serde_json::from_value(json!({ "devices": [rule] })).unwrap();
            validate_resources(&resources).is_ok()
        };
        assert!(examine(
            json!({"allow": true, "type": "c", "major": 4095, "minor": -1, "access": "rwm"})
        ));
        assert!(!examine(
            json!({"allow": true, "type": "c", "major": (1i64 << 32) + 1, "access": "rwm"})
        ));
        assert!(!examine(
            json!({"allow": true, "type": "c", "major": 1, "minor": 1 << 20})
        ));
        assert!(!examine(json!({"allow": true, "access": "rx"})));
    }

    #[test]
    fn device_rules_use_the_v1_line_format() {
        let rule = serde_json::from_value(json!({"allow": true, "type": "c", "major": 136, "access": "rw"}))
            .unwrap();
        assert_eq!(format_v1_rule(&rule), "c 136:* rw");
        let rule = serde_json::from_value(json!({"allow": false})).unwrap();
        assert_eq!(format_v1_rule(&rule), "a *:* rwm");
    }
}
