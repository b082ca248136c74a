//! Shortens a filter by comparing ranges of syscall numbers instead of individual numbers.
//!
//! libseccomp emits a comparison for every syscall in a profile, and the kernel translates and compiles all of them at each
//! container start. Adjacent numbers usually have the same action. This module runs the filter once for each range of numbers
//! that take the same path, until the filter returns or loads something other than the architecture or number. The instructions
//! from that point on are copied unchanged.

use std::collections::{BTreeMap, BTreeSet};

use sys::seccomp::Instruction;

use super::code::{AND, ARCH, IF_ABOVE, IF_AT_LEAST, IF_EQUAL, JUMP, LOAD, NUMBER, RETURN};

/// Up to this many ranges are tested linearly; longer lists are bisected first. The kernel turns a comparison with two jump
/// targets, such as every tree leaf, into two instructions (net/core/filter.c, `bpf_convert_filter`). A single syscall between
/// two ranges with the same action also needs one comparison in a list, but usually two in a tree.
const IN_A_ROW_MAX: usize = 20;

/// The filter's outcome for a syscall.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Answer(u32),
    /// The filter continues at this instruction, which loads an argument.
    From(usize),
}

/// Each entry holds the first value of a range, which extends to the next entry.
type Ranges<T> = Vec<(u32, T)>;

/// Returns an equivalent filter, shorter if possible. A filter with an instruction that libseccomp is not known to emit stays
/// unchanged.
pub(super) fn shortened(program: Vec<Instruction>) -> Vec<Instruction> {
    let made = fates(&program).and_then(|fates| Writer::default().all(&program, &fates));
    made.filter(|made| made.len() < program.len()).unwrap_or(program)
}

/// Returns the outcomes by architecture and syscall number.
fn fates(program: &[Instruction]) -> Option<Ranges<Ranges<Fate>>> {
    ranges(|arch| ranges(|number| fate(program, arch, number)))
}

/// A test value, and the highest value for which all comparisons so far have the same result.
struct Probe {
    value: u32,
    last: u32,
}

impl Probe {
    fn is(&mut self, comparison: u16, with: u32) -> bool {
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

fn ranges<T: PartialEq>(mut look: impl FnMut(&mut Probe) -> Option<T>) -> Option<Ranges<T>> {
    let (mut all, mut next) = (Ranges::new(), Some(0));
    while let Some(value) = next {
        let mut probe = Probe {
            value,
            last: u32::MAX,
        };
        let found = look(&mut probe)?;
        if all.last().is_none_or(|(_, before)| *before != found) {
            all.push((value, found));
        }
        next = probe.last.checked_add(1);
    }
    Some(all)
}

fn fate(program: &[Instruction], arch: &mut Probe, number: &mut Probe) -> Option<Fate> {
    let (mut at, mut loaded) = (0, None);
    loop {
        let one = program.get(at)?;
        let [mut next, otherwise] = successors(at, one)?;
        match (one.code, one.k) {
            (RETURN, answer) => return Some(Fate::Answer(answer)),
            (LOAD, ARCH | NUMBER) => loaded = Some(one.k),
            (LOAD, _) => return Some(Fate::From(at)),
            (JUMP, _) => {}
            (AND, _) => return None,
            (comparison, with) => {
                let probe = if loaded? == ARCH { &mut *arch } else { &mut *number };
                if !probe.is(comparison, with) {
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
type Place = usize;

/// Writes a filter backwards, because BPF can only jump forward.
#[derive(Default)]
struct Writer {
    backwards: Vec<Instruction>,
    places: BTreeMap<Fate, Place>,
    /// For each target that is out of a comparison's jump range, the latest unconditional jump to it.
    detours: BTreeMap<Place, Place>,
}

impl Writer {
    fn all(mut self, program: &[Instruction], fates: &Ranges<Ranges<Fate>>) -> Option<Vec<Instruction>> {
        let mut by_arch = Ranges::new();
        for (arch, calls) in fates {
            let placed = calls
                .iter()
                .map(|(first, fate)| Some((*first, self.fate(program, *fate)?)));
            let placed = placed.collect::<Option<Ranges<Place>>>()?;
            by_arch.push((*arch, self.choice(NUMBER, &placed)));
        }
        let begin = self.choice(ARCH, &by_arch);
        self.go_on_at(begin);
        self.backwards.reverse();
        Some(self.backwards)
    }

    fn fate(&mut self, program: &[Instruction], fate: Fate) -> Option<Place> {
        match fate {
            _ if self.places.contains_key(&fate) => {}
            Fate::Answer(answer) => {
                let place = self.push(RETURN, [0, 0], answer);
                self.places.insert(fate, place);
            }
            Fate::From(begin) => self.keep(program, begin)?,
        }
        self.places.get(&fate).copied()
    }

    /// Copies the instructions that are reachable from `begin` and not yet written.
    fn keep(&mut self, program: &[Instruction], begin: usize) -> Option<()> {
        let (mut reached, mut open) = (BTreeSet::new(), vec![begin]);
        while let Some(at) = open.pop() {
            if !self.places.contains_key(&Fate::From(at)) && reached.insert(at) {
                open.extend(successors(at, program.get(at)?)?);
            }
        }
        for at in reached.into_iter().rev() {
            let one = &program[at];
            let [yes, no] = successors(at, one)?.map(|next| self.places.get(&Fate::From(next)).copied());
            let place = match one.code {
                RETURN => self.fate(program, Fate::Answer(one.k))?,
                JUMP => yes?,
                LOAD | AND => {
                    self.go_on_at(yes?);
                    self.push(one.code, [0, 0], one.k)
                }
                comparison => self.compare(comparison, one.k, [yes?, no?]),
            };
            self.places.insert(Fate::From(at), place);
        }
        Some(())
    }

    fn choice(&mut self, word: u32, ranges: &[(u32, Place)]) -> Place {
        match self.tree(ranges) {
            only if ranges.len() == 1 => only,
            _ => self.push(LOAD, [0, 0], word),
        }
    }

    fn tree(&mut self, ranges: &[(u32, Place)]) -> Place {
        let is_few = ranges.len() <= IN_A_ROW_MAX;
        match *ranges {
            [(_, only)] => only,
            [.., (_, around), (one, own), (next, again)] if is_few && around == again && one + 1 == next => {
                let others = self.tree(&ranges[..ranges.len() - 2]);
                self.compare(IF_EQUAL, one, [own, others])
            }
            _ => {
                let (lower, upper) = ranges.split_at(if is_few {
                    ranges.len() - 1
                } else {
                    ranges.len() / 2
                });
                let ways = [self.tree(upper), self.tree(lower)];
                self.compare(IF_AT_LEAST, upper[0].0, ways)
            }
        }
    }

    fn compare(&mut self, comparison: u16, with: u32, ways: [Place; 2]) -> Place {
        let near = ways.map(|place| {
            let nearest = self.detours.get(&place).copied().unwrap_or(place);
            // Leave space for a jump that the other branch may need.
            if self.distance(nearest) < usize::from(u8::MAX) {
                return nearest;
            }
            let detour = self.jump(place);
            self.detours.insert(place, detour);
            detour
        });
        let by = near
            .map(|place| u8::try_from(self.distance(place)).expect("the target is within the jump range"));
        self.push(comparison, by, with)
    }

    /// Makes the next written instruction continue at `place`.
    fn go_on_at(&mut self, place: Place) {
        if self.distance(place) > 0 {
            self.jump(place);
        }
    }

    fn jump(&mut self, to: Place) -> Place {
        self.push(JUMP, [0, 0], self.distance(to) as u32)
    }

    /// Returns the number of instructions between the next written instruction and `to`.
    fn distance(&self, to: Place) -> usize {
        self.backwards.len() - 1 - to
    }

    fn push(&mut self, code: u16, [jt, jf]: [u8; 2], k: u32) -> Place {
        self.backwards.push(Instruction { code, jt, jf, k });
        self.backwards.len() - 1
    }
}

#[cfg(test)]
#[path = "ranges_test.rs"]
mod tests;
