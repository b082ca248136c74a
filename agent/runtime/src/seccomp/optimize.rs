//! Shortens a filter by comparing ranges of syscall numbers instead of individual numbers.
//!
//! libseccomp emits a comparison for every syscall in a profile, and the kernel translates and compiles all of them at each
//! container start. Adjacent numbers usually have the same action. This module runs the filter once for each range of numbers
//! that take the same path, until the filter returns or loads something other than the architecture or number. The instructions
//! from that point on are copied unchanged.

use std::collections::{BTreeMap, BTreeSet};

use sys::seccomp::Instruction;

use super::opcodes::{AND, ARCH, IF_ABOVE, IF_AT_LEAST, IF_EQUAL, JUMP, LOAD, NUMBER, RETURN};

/// Up to this many ranges are tested linearly; longer lists are bisected first. The kernel turns a comparison with two jump
/// targets, such as every tree leaf, into two instructions (net/core/filter.c, `bpf_convert_filter`). A single syscall between
/// two ranges with the same action also needs one comparison in a list, but usually two in a tree.
const LINEAR_SEARCH_MAX: usize = 20;

/// `SECCOMP_RET_KILL_THREAD`, libseccomp's result for an architecture that a profile does not list.
const KILL_THREAD: u32 = 0;

/// The filter's outcome for a syscall.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Return(u32),
    /// The filter continues at this instruction, which loads an argument.
    ContinueAt(usize),
}

/// Each entry holds the first value of a range, which extends to the next entry.
type Ranges<T> = Vec<(u32, T)>;

/// Returns an equivalent filter, shorter if possible. A filter with an instruction that libseccomp is not known to emit stays
/// unchanged.
pub(super) fn optimize(program: Vec<Instruction>) -> Vec<Instruction> {
    let optimized = outcomes(&program).and_then(|fates| Writer::default().emit_program(&program, &fates));
    optimized
        .filter(|optimized| optimized.len() < program.len())
        .unwrap_or(program)
}

/// Overrides a filter's result for one syscall if a flag is set in an argument.
#[derive(Clone, Copy)]
pub(super) struct FlagGuard {
    pub(super) arch: u32,
    pub(super) number: u32,
    /// The offset of the argument's word in `struct seccomp_data`.
    pub(super) word: u32,
    pub(super) flag: u32,
    pub(super) result: u32,
}

/// Returns the filter with guards, or `None` if it cannot be analysed. A guard follows the search for the syscall's range, so it lengthens
/// only the paths of that range.
pub(super) fn with_guards(program: &[Instruction], guards: &[FlagGuard]) -> Option<Vec<Instruction>> {
    let writer = Writer {
        guards: guards.to_vec(),
        ..Writer::default()
    };
    writer.emit_program(program, &outcomes(program)?)
}

/// Returns the index of the range that contains `value`.
fn range_of<T>(ranges: &[(u32, T)], value: u32) -> usize {
    ranges.partition_point(|(first, _)| *first <= value) - 1 // the first range starts at 0
}

/// Returns the outcomes by architecture and syscall number.
fn outcomes(program: &[Instruction]) -> Option<Ranges<Ranges<Outcome>>> {
    collect_ranges(|arch| collect_ranges(|number| evaluate(program, arch, number)))
}

/// A test value, and the highest value for which all comparisons so far have the same result.
struct Probe {
    value: u32,
    last: u32,
}

impl Probe {
    fn compare(&mut self, comparison: u16, with: u32) -> bool {
        if self.value <= with {
            self.last = self.last.min(self.value.max(with.saturating_sub(1)));
        }
        match comparison {
            IF_EQUAL => self.value == with,
            IF_ABOVE => self.value > with,
            _ => self.value >= with,
        }
    }
}

fn collect_ranges<T: PartialEq>(mut classify: impl FnMut(&mut Probe) -> Option<T>) -> Option<Ranges<T>> {
    let (mut all, mut next) = (Ranges::new(), Some(0));
    while let Some(value) = next {
        let mut probe = Probe {
            value,
            last: u32::MAX,
        };
        let found = classify(&mut probe)?;
        if all.last().is_none_or(|(_, before)| *before != found) {
            all.push((value, found));
        }
        next = probe.last.checked_add(1);
    }
    Some(all)
}

fn evaluate(program: &[Instruction], arch: &mut Probe, number: &mut Probe) -> Option<Outcome> {
    let (mut at, mut loaded) = (0, None);
    loop {
        let one = program.get(at)?;
        let [mut next, otherwise] = successors(at, one)?;
        match (one.code, one.k) {
            (RETURN, answer) => return Some(Outcome::Return(answer)),
            (LOAD, ARCH | NUMBER) => loaded = Some(one.k),
            (LOAD, _) => return Some(Outcome::ContinueAt(at)),
            (JUMP, _) => {}
            (AND, _) => return None,
            (comparison, with) => {
                let probe = if loaded? == ARCH { &mut *arch } else { &mut *number };
                if !probe.compare(comparison, with) {
                    next = otherwise;
                }
            }
        }
        at = next;
    }
}

/// Returns the next instruction for the true and false branches. A return instruction is its own successor.
fn successors(at: usize, one: &Instruction) -> Option<[usize; 2]> {
    match one.code {
        RETURN => Some([at; 2]),
        LOAD | AND => Some([at + 1; 2]),
        JUMP => Some([at + 1 + one.k as usize; 2]),
        IF_EQUAL | IF_ABOVE | IF_AT_LEAST => Some([one.jt, one.jf].map(|by| at + 1 + usize::from(by))),
        _ => None,
    }
}

/// An instruction index, counted from the end.
type Position = usize;

/// Writes a filter backwards, because BPF can only jump forward.
#[derive(Default)]
struct Writer {
    reversed: Vec<Instruction>,
    positions: BTreeMap<Outcome, Position>,
    /// For each target that is out of a comparison's jump range, the latest unconditional jump to it.
    trampolines: BTreeMap<Position, Position>,
    guards: Vec<FlagGuard>,
}

impl Writer {
    fn emit_program(
        mut self,
        program: &[Instruction],
        fates: &Ranges<Ranges<Outcome>>,
    ) -> Option<Vec<Instruction>> {
        let mut by_arch = Ranges::new();
        let guards = std::mem::take(&mut self.guards);
        for (index, (arch, calls)) in fates.iter().enumerate() {
            let placed = calls
                .iter()
                .map(|(first, fate)| Some((*first, self.emit_outcome(program, *fate)?)));
            let mut placed = placed.collect::<Option<Ranges<Position>>>()?;
            for guard in guards.iter().filter(|guard| range_of(fates, guard.arch) == index) {
                let range = range_of(calls, guard.number);
                if calls[range].1 != Outcome::Return(KILL_THREAD) {
                    placed[range].1 = self.emit_guard(guard, placed[range].1);
                }
            }
            by_arch.push((*arch, self.emit_dispatch(NUMBER, &placed)));
        }
        let begin = self.emit_dispatch(ARCH, &by_arch);
        self.continue_at(begin);
        self.reversed.reverse();
        Some(self.reversed)
    }

    fn emit_guard(&mut self, guard: &FlagGuard, otherwise: Position) -> Position {
        let denied = self.push(RETURN, [0, 0], guard.result);
        self.emit_comparison(IF_EQUAL, 0, [otherwise, denied]);
        self.push(AND, [0, 0], guard.flag);
        let check = self.push(LOAD, [0, 0], guard.word);
        self.emit_comparison(IF_EQUAL, guard.number, [check, otherwise]);
        self.push(LOAD, [0, 0], NUMBER)
    }

    fn emit_outcome(&mut self, program: &[Instruction], fate: Outcome) -> Option<Position> {
        match fate {
            _ if self.positions.contains_key(&fate) => {}
            Outcome::Return(answer) => {
                let place = self.push(RETURN, [0, 0], answer);
                self.positions.insert(fate, place);
            }
            Outcome::ContinueAt(begin) => self.copy_reachable(program, begin)?,
        }
        self.positions.get(&fate).copied()
    }

    /// Copies the instructions that are reachable from `begin` and not yet written.
    fn copy_reachable(&mut self, program: &[Instruction], begin: usize) -> Option<()> {
        let (mut reached, mut open) = (BTreeSet::new(), vec![begin]);
        while let Some(at) = open.pop() {
            if !self.positions.contains_key(&Outcome::ContinueAt(at)) && reached.insert(at) {
                open.extend(successors(at, program.get(at)?)?);
            }
        }
        for at in reached.into_iter().rev() {
            let one = &program[at];
            let [yes, no] =
                successors(at, one)?.map(|next| self.positions.get(&Outcome::ContinueAt(next)).copied());
            let place = match one.code {
                RETURN => self.emit_outcome(program, Outcome::Return(one.k))?,
                JUMP => yes?,
                LOAD | AND => {
                    self.continue_at(yes?);
                    self.push(one.code, [0, 0], one.k)
                }
                comparison => self.emit_comparison(comparison, one.k, [yes?, no?]),
            };
            self.positions.insert(Outcome::ContinueAt(at), place);
        }
        Some(())
    }

    fn emit_dispatch(&mut self, word: u32, ranges: &[(u32, Position)]) -> Position {
        match self.emit_search_tree(ranges) {
            only if ranges.len() == 1 => only,
            _ => self.push(LOAD, [0, 0], word),
        }
    }

    fn emit_search_tree(&mut self, ranges: &[(u32, Position)]) -> Position {
        let is_few = ranges.len() <= LINEAR_SEARCH_MAX;
        match *ranges {
            [(_, only)] => only,
            [.., (_, around), (one, own), (next, again)] if is_few && around == again && one + 1 == next => {
                let others = self.emit_search_tree(&ranges[..ranges.len() - 2]);
                self.emit_comparison(IF_EQUAL, one, [own, others])
            }
            _ => {
                let (lower, upper) = ranges.split_at(if is_few {
                    ranges.len() - 1
                } else {
                    ranges.len() / 2
                });
                let ways = [self.emit_search_tree(upper), self.emit_search_tree(lower)];
                self.emit_comparison(IF_AT_LEAST, upper[0].0, ways)
            }
        }
    }

    fn emit_comparison(&mut self, comparison: u16, with: u32, ways: [Position; 2]) -> Position {
        let near = ways.map(|place| {
            let nearest = self.trampolines.get(&place).copied().unwrap_or(place);
            // Leave space for a jump that the other branch may need.
            if self.distance(nearest) < usize::from(u8::MAX) {
                return nearest;
            }
            let detour = self.jump(place);
            self.trampolines.insert(place, detour);
            detour
        });
        let by = near
            .map(|place| u8::try_from(self.distance(place)).expect("the target is within the jump range"));
        self.push(comparison, by, with)
    }

    /// Makes the next written instruction continue at `place`.
    fn continue_at(&mut self, place: Position) {
        if self.distance(place) > 0 {
            self.jump(place);
        }
    }

    fn jump(&mut self, to: Position) -> Position {
        self.push(JUMP, [0, 0], self.distance(to) as u32)
    }

    /// Returns the number of instructions between the next written instruction and `to`.
    fn distance(&self, to: Position) -> usize {
        self.reversed.len() - 1 - to
    }

    fn push(&mut self, code: u16, [jt, jf]: [u8; 2], k: u32) -> Position {
        self.reversed.push(Instruction { code, jt, jf, k });
        self.reversed.len() - 1
    }
}

#[cfg(test)]
mod tests;
