//! Finds the spellings of each field while a message is serialized.

use proto::v1::Spelling;

/// The spellings whose paths start with the path of the current value.
#[derive(Clone, Copy, Default)]
pub(super) struct Overlay<'a> {
    /// Sorted by path.
    spellings: &'a [Spelling],
    /// The length of the common prefix.
    offset: usize,
}

impl<'a> Overlay<'a> {
    pub(super) fn new(spellings: &'a [Spelling]) -> Self {
        Self { spellings, offset: 0 }
    }

    pub(super) fn is_empty(self) -> bool {
        self.spellings.is_empty()
    }

    /// Extends the current path.
    pub(super) fn enter(self, step: &str) -> Self {
        if self.is_empty() {
            return self;
        }
        let start = self.spellings.partition_point(|it| self.rest(it) < step);
        let tail = &self.spellings[start..];
        Self {
            spellings: &tail[..tail.partition_point(|it| self.rest(it).starts_with(step))],
            offset: self.offset + step.len(),
        }
    }

    fn rest(self, spelling: &Spelling) -> &str {
        spelling.path.get(self.offset..).unwrap_or_default()
    }

    /// Enters an item of the current list.
    pub(super) fn enter_item(self, index: usize) -> Self {
        match self.is_empty() {
            true => self,
            false => self.enter(&format!("[{index}]")),
        }
    }

    /// Returns the spelling of the current path itself.
    pub(super) fn spelling(self) -> Option<&'a Spelling> {
        let first = self.spellings.first();
        first.filter(|spelling| spelling.path.len() == self.offset)
    }
}
