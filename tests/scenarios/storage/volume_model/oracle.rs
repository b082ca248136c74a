//! The expected contents of the volume and of its snapshots. Pure.
//!
//! The oracle does not use the product's lineages. It records the snapshots from which each state of the data descends.

use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub(super) struct Data {
    /// The names, metadata and checksums of all entries. It is empty for an empty volume.
    pub(super) listing: String,
    /// The IDs of the snapshots in the history of this data, including a snapshot's own.
    history: BTreeSet<String>,
    /// Identifies the empty volume with which that history began.
    origin: usize,
    /// The position of the history's last restore among all restores.
    restore: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) id: String,
    pub(super) data: Data,
}

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) volume: Data,
    /// The retained snapshots, oldest first.
    pub(super) snapshots: Vec<Snapshot>,
    recreations: usize,
    restores: usize,
}

impl Snapshot {
    fn has_files(&self) -> bool {
        !self.data.listing.is_empty()
    }
}

impl Oracle {
    pub(super) fn recreate(&mut self) {
        self.recreations += 1;
        self.volume = Data {
            origin: self.recreations,
            ..Data::default()
        };
    }

    pub(super) fn back_up(&mut self, id: String) {
        self.volume.history.insert(id.clone());
        self.snapshots.push(Snapshot {
            id,
            data: self.volume.clone(),
        });
    }

    pub(super) fn restore(&mut self, id: &str) {
        self.restores += 1;
        self.volume = Data {
            restore: Some(self.restores),
            ..self.find(id).data.clone()
        };
    }

    /// Returns the snapshots that the retention may delete: the volume's ancestors, except the newest ones and the last one with files.
    fn superseded(&self, keep_last: usize) -> impl Iterator<Item = &Snapshot> {
        let ancestors = self
            .snapshots
            .iter()
            .rev()
            .filter(|it| self.volume.history.contains(&it.id));
        let last_good = ancestors.clone().find(|it| it.has_files());
        ancestors
            .skip(keep_last)
            .filter(move |it| last_good.is_none_or(|good| good.id != it.id))
    }

    /// Removes the snapshots that a backup has expired, and checks that they were superseded.
    pub(super) fn expire(&mut self, keep_last: usize, stored: &BTreeSet<String>) {
        for lost in self.snapshots.iter().filter(|it| !stored.contains(&it.id)) {
            let is_superseded = self.superseded(keep_last).any(|it| it.id == lost.id);
            assert!(
                is_superseded,
                "the retention deleted {}, which no snapshot supersedes",
                lost.id
            );
        }
        self.snapshots.retain(|it| stored.contains(&it.id));
    }

    /// Checks that the retention has run. It may keep the snapshots from before a restore.
    pub(super) fn check_retention_is_complete(&self, keep_last: usize) {
        let kept = self
            .superseded(keep_last)
            .find(|it| it.data.restore == self.volume.restore);
        assert_eq!(
            kept.map(|it| &it.id),
            None,
            "the retention kept an expired snapshot"
        );
    }

    /// Returns whether a restore may require the user to choose, because a volume was recreated or emptied.
    pub(super) fn is_ambiguous(&self) -> bool {
        let is_emptied = self.last_good().is_some_and(|good| {
            self.snapshots
                .iter()
                .any(|it| !it.has_files() && it.data.history.contains(&good.id))
        });
        is_emptied || self.has_unrelated_volumes()
    }

    fn last_good(&self) -> Option<&Snapshot> {
        self.snapshots.iter().rfind(|it| it.has_files())
    }

    fn has_unrelated_volumes(&self) -> bool {
        let filled = self.snapshots.iter().filter(|it| it.has_files());
        BTreeSet::from_iter(filled.map(|it| it.data.origin)).len() > 1
    }

    /// Checks the snapshot that a restore has chosen by default.
    pub(super) fn check_default(&self, id: &str) {
        let chosen = &self.find(id).data;
        if let Some(last_good) = self.last_good() {
            assert_eq!(id, last_good.id, "the default snapshot is stale or empty");
        }
        assert!(
            chosen.restore.is_some() || !self.has_unrelated_volumes(),
            "the default {id} is from a recreated volume"
        );
    }

    fn find(&self, id: &str) -> &Snapshot {
        let found = self.snapshots.iter().find(|it| it.id == id);
        found.unwrap_or_else(|| panic!("{id} is not a retained snapshot"))
    }
}
