//! Rolls back a dry run, or a command that is rejected after its first change.

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// An undo log for one command. A clone of the state would be simpler, but every command would then copy the parts that it changes.
pub(super) struct Savepoint {
    /// The state without the objects and their indices.
    rest: State,
    /// The previous record of each written key, in order.
    records: Vec<(ObjectKey, Option<Record>)>,
}

impl Savepoint {
    pub(super) fn new(state: &State) -> Savepoint {
        let mut rest = state.clone();
        rest.swap_objects(&mut State::new());
        Savepoint {
            rest,
            records: Vec::new(),
        }
    }

    /// Records a write.
    pub(super) fn record_write(&mut self, key: &ObjectKey, before: Option<&Record>) {
        self.records.push((key.clone(), before.cloned()));
    }

    /// Rolls the state back.
    pub(super) fn roll_back(self, state: &mut State) {
        for (key, record) in self.records.into_iter().rev() {
            state.replace_record(&key, record);
        }
        let mut before = self.rest;
        before.swap_objects(state);
        *state = before;
    }
}
