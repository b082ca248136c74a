//! A host's durable record of an upgrade that is neither finalized nor rolled back.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::file::Role;

pub(crate) const JOURNAL_PATH: &str = "/var/lib/bulkhead/upgrade/journal.json";

/// It is created after the previous programs are saved, replaced atomically, and deleted before those programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Journal {
    /// The version of the new release.
    pub(crate) version: String,
    /// The checksums of the host's new packages.
    pub(crate) packages: BTreeSet<String>,
    /// The controller's previous version, which reveals a later upgrade by hand.
    pub(crate) previous_version: Option<String>,
    pub(crate) phase: Phase,
    /// An administrator had already held the schema level here, so a rollback keeps the hold.
    pub(crate) was_held: bool,
    /// The roles whose programs are replaced together: all roles for the tarball, and otherwise one. A unit is named after its first role.
    pub(crate) units: BTreeMap<Role, Unit>,
}

/// Hosts change their phase one after another, and the greatest phase applies to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// The new programs passed all checks, and the user postponed the finalization.
    Held,
    Upgrading,
    RollingBack,
    /// The schema level may have risen, so there is no way back.
    Finalizing,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unit {
    pub(crate) roles: BTreeSet<Role>,
    pub(crate) programs: Programs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Programs {
    Previous,
    /// A replacement has started, so files may be missing, damaged or of either release.
    Changing,
    /// The new programs passed their health checks.
    New,
}
