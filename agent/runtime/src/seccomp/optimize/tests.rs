//! Tests that an optimized filter is equivalent to the original.

#[path = "../../../oci/tests/oci/support/filter.rs"]
#[expect(dead_code, reason = "only the integration tests use `number`")]
mod filter;

use proptest::prelude::*;

use self::filter::{COMPAT, Data, NATIVE};
use super::*;
use crate::capability;
use crate::seccomp::{compile, default_profile};

fn assert_equivalent(
    long: &[Instruction],
    short: &[Instruction],
    arches: &[u32],
    numbers: &[u32],
    arguments: &[u64],
) {
    filter::check(short).unwrap();
    for (&arch, &number) in arches
        .iter()
        .flat_map(|arch| numbers.iter().map(move |number| (arch, number)))
    {
        for &argument in arguments {
            let data = Data {
                number,
                arch,
                arguments: [argument; 6],
            };
            assert_eq!(
                filter::run(short, &data),
                filter::run(long, &data),
                "{arch:x} {number:x} {argument:x}"
            );
        }
    }
}

#[test]
fn optimized_default_profile_is_equivalent_and_4x_shorter() {
    const X32: u32 = 1 << 30;
    let numbers: Vec<u32> = (0..600)
        .chain(X32 - 2..X32 + 600)
        .chain([0xf_0000, u32::MAX - 1, u32::MAX])
        .collect();
    let arguments = [
        0,
        1,
        2,
        3,
        8,
        10,
        17,
        38,
        0x2_0000,
        0x1000_0000,
        0xffff_ffff,
        1 << 32,
        u64::MAX,
    ];
    // With EPERM as the default, syscalls that are newer than the profile get a separate result.
    for errno in [38, 1] {
        let mut profile = default_profile(&capability::DEFAULT);
        profile.set_default_errno_ret(Some(errno));
        let (long, short) = (
            compile::compile_unoptimized(&profile).unwrap(),
            compile::compile(&profile).unwrap(),
        );
        assert!(short.len() * 4 < long.len(), "{} of {}", short.len(), long.len());
        assert_equivalent(
            &long,
            &short,
            &[NATIVE, COMPAT, 0, NATIVE + 1, COMPAT - 1],
            &numbers,
            &arguments,
        );
    }
}

#[test]
fn filter_that_masks_the_syscall_number_is_unchanged() {
    let one = |code, k| Instruction {
        code,
        jt: 0,
        jf: 0,
        k,
    };
    let program = vec![one(LOAD, NUMBER), one(AND, 1), one(JUMP, 0), one(RETURN, 0)];
    assert_eq!(optimize(program.clone()), program);
}

/// Generates filters that are long enough to exceed the jump range of a comparison.
fn any_filter() -> impl Strategy<Value = Vec<Instruction>> {
    let by = || prop_oneof![30 => 0..2_u8, 1 => any::<u8>()];
    let word = prop_oneof![12 => Just(NUMBER), 2 => Just(ARCH), 1 => Just(16)];
    let compared = (
        prop::sample::select(&[IF_EQUAL, IF_ABOVE, IF_AT_LEAST][..]),
        prop_oneof![20 => 0..12_u32, 1 => Just(u32::MAX)],
    );
    let what = prop_oneof![40 => compared, 8 => (Just(LOAD), word), 1 => (Just(JUMP), 0..9_u32), 2 => (Just(RETURN), 0..9_u32)];
    prop::collection::vec((what, by(), by()), 0..900).prop_map(|middle| {
        let answers = (0..256).map(|answer| ((RETURN, answer), 0, 0));
        let all = [((LOAD, NUMBER), 0, 0)].into_iter().chain(middle).chain(answers);
        all.map(|((code, k), jt, jf)| Instruction { code, jt, jf, k })
            .collect()
    })
}

proptest! {
    #[test]
    fn optimization_preserves_any_filter(long in any_filter()) {
        let short = Writer::default().emit_program(&long, &outcomes(&long).unwrap()).unwrap();
        let values: Vec<u32> = (0..14).chain([u32::MAX - 1, u32::MAX]).collect();
        assert_equivalent(&long, &short, &values, &values, &[0, 5, 13]);
    }

    /// Uses more ranges than are tested linearly.
    #[test]
    fn optimization_preserves_a_long_syscall_list(answers in prop::collection::vec(0..3_u32, 1..300)) {
        let one = |code, jf, k| Instruction { code, jt: 0, jf, k };
        let calls = (0..).zip(&answers);
        let calls = calls.flat_map(|(number, answer)| [one(IF_EQUAL, 1, number), one(RETURN, 0, *answer)]);
        let long: Vec<_> = [one(LOAD, 0, NUMBER)].into_iter().chain(calls).chain([one(RETURN, 0, 0)]).collect();
        let numbers: Vec<u32> = (0..302).chain([u32::MAX]).collect();
        assert_equivalent(&long, &optimize(long.clone()), &[NATIVE], &numbers, &[0]);
    }
}
