//! Sets of completion indexes of an Indexed Job, in the format of its status and policies: `1,3-5,7`.

use std::fmt;

/// A set of non-negative integers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// Sorted inclusive ranges, with a gap between any two.
    ranges: Vec<(i32, i32)>,
}

impl Indexes {
    /// Parses user input: increasing numbers and ranges, all within `0..end`.
    pub(crate) fn parse(text: &str, end: i32) -> Result<Indexes, String> {
        let mut indexes = Indexes::default();
        let mut last = -1;
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, until) = part.split_once('-').unwrap_or((part, part));
            let number = |text: &str| {
                let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
                let number = text.parse::<i32>().ok().filter(|_| is_plain);
                number.ok_or_else(|| format!("`{text}` is not an index: use the format 1,3-5,7"))
            };
            let (first, until) = (number(first)?, number(until)?);
            if first <= last || until < first {
                return Err(format!("`{part}` is not in increasing order"));
            }
            if until >= end {
                return Err(format!("`{part}`: the last index is {}", end - 1));
            }
            indexes.push(first, until);
            last = until;
        }
        Ok(indexes)
    }

    /// Parses a value that the cluster wrote. Invalid input yields the empty set.
    pub fn parse_or_empty(text: &str) -> Indexes {
        Self::parse(text, i32::MAX).unwrap_or_default()
    }

    /// Appends a range that follows all existing ones.
    fn push(&mut self, first: i32, last: i32) {
        match self.ranges.last_mut() {
            Some((_, before)) if *before + 1 == first => *before = last,
            _ => self.ranges.push((first, last)),
        }
    }

    /// Adds an index. Returns true if it was not in the set.
    pub fn insert(&mut self, index: i32) -> bool {
        let at = self.ranges.partition_point(|(_, last)| *last < index);
        if self.ranges.get(at).is_some_and(|(first, _)| *first <= index) {
            return false;
        }
        let joins_before = at > 0 && self.ranges[at - 1].1 + 1 == index;
        let joins_after = self.ranges.get(at).is_some_and(|(first, _)| *first == index + 1);
        match (joins_before, joins_after) {
            (true, true) => {
                self.ranges[at - 1].1 = self.ranges[at].1;
                self.ranges.remove(at);
            }
            (true, false) => self.ranges[at - 1].1 = index,
            (false, true) => self.ranges[at].0 = index,
            (false, false) => self.ranges.insert(at, (index, index)),
        }
        true
    }

    /// Whether the set contains the index.
    pub fn contains(&self, index: i32) -> bool {
        let at = self.ranges.partition_point(|(_, last)| *last < index);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= index)
    }

    /// Returns the number of indexes.
    pub fn count(&self) -> i32 {
        let rows = self.ranges.iter().map(|(first, last)| last - first + 1);
        rows.fold(0, i32::saturating_add)
    }

    /// Keeps only the indexes below `end`.
    pub fn retain_below(mut self, end: i32) -> Indexes {
        self.ranges.retain(|(first, _)| *first < end);
        if let Some((_, last)) = self.ranges.last_mut() {
            *last = (*last).min(end - 1);
        }
        self
    }

    /// Returns the indexes in `0..end` that are not in the set, in order.
    pub fn missing(&self, end: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.ranges.iter().map(|(_, last)| last + 1));
        let ends = self.ranges.iter().map(|(first, _)| *first).chain([end]);
        starts
            .zip(ends)
            .flat_map(move |(start, until)| start..until.min(end))
    }
}

/// As in Kubernetes, two consecutive indexes are not written as a range.
impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        for (place, (first, last)) in self.ranges.iter().enumerate() {
            let comma = if place > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn indexes_behave_like_a_set(numbers in prop::collection::vec(0..40_i32, 0..40), end in 1..50_i32) {
            let (mut indexes, mut set) = (Indexes::default(), BTreeSet::new());
            for number in numbers {
                prop_assert_eq!(indexes.insert(number), set.insert(number));
            }
            prop_assert_eq!(indexes.count() as usize, set.len());
            prop_assert_eq!(&Indexes::parse_or_empty(&indexes.to_string()), &indexes);
            let missing: Vec<i32> = (0..end).filter(|number| !set.contains(number)).collect();
            prop_assert_eq!(indexes.missing(end).collect::<Vec<_>>(), missing);
            prop_assert!((0..50).all(|number| indexes.contains(number) == set.contains(&number)));
            let below = indexes.retain_below(end);
            prop_assert!((0..50).all(|number| below.contains(number) == (number < end && set.contains(&number))));
        }
    }

    #[test]
    fn indexes_use_the_kubernetes_format() {
        for text in ["", "0", "1,2", "1,3-5,7"] {
            assert_eq!(
                Indexes::parse(text, 8).map(|indexes| indexes.to_string()),
                Ok(text.to_owned())
            );
        }
        for text in ["1,1", "3-2", "a", "-1", "1,,2", "8", "0-8", "5,3", "1-2-3"] {
            assert!(Indexes::parse(text, 8).is_err(), "{text}");
        }
    }
}
