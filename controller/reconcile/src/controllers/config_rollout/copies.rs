//! The immutable copies of a workload's ConfigMaps and Secrets.
//!
//! A copy is an ordinary object of its source's kind, so encryption at rest, RBAC, quotas and agents treat it like the source. It has none of
//! the source's labels and annotations, by which Helm and GitOps tools would claim it. Its version is not derived from its values: a hash
//! would let the readers of pods test guesses of a Secret.

use std::collections::{BTreeMap, BTreeSet};

use model::config_rollout::{SOURCE_ANNOTATION, SUPERSEDED_ANNOTATION, Source, has_same_values};
use model::name::SUFFIX_LEN;
use model::{Kind, default, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, Operation, Put, Transaction};
use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta};
use state::identity;
use state::key::ObjectKey;
use state::record::Record;

use crate::controllers::replica_set::{adopt_object, controller_reference};
use crate::controllers::{
    BATCH_MAX, ReconcileContext, ReconcileResult, delete, expect_absent, expect_version,
};

/// The label of every copy, for selectors.
const LABEL: &str = "bulkhead.io/config-copy";

/// The copies of one workload.
pub(super) struct Copies<'a> {
    view: &'a ReconcileContext<'a>,
    owner_key: &'a ObjectKey,
    owner: &'a ObjectMeta,
    /// The copies by source and version.
    all: BTreeMap<Source, BTreeMap<&'a str, &'a Object>>,
}

impl<'a> Copies<'a> {
    pub(super) fn new(
        view: &'a ReconcileContext<'a>,
        owner_key: &'a ObjectKey,
        owner: &'a ObjectMeta,
    ) -> Copies<'a> {
        let mut all: BTreeMap<Source, BTreeMap<&str, &Object>> = BTreeMap::new();
        for (_, record) in view.state.owned(&owner.uid) {
            if let Record::Whole(object) = record
                && let Some((source, version)) = identify(object)
            {
                all.entry(source).or_default().insert(version, object);
            }
        }
        Copies {
            view,
            owner_key,
            owner,
            all,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn contains(&self, source: &Source, version: &str) -> bool {
        self.all
            .get(source)
            .is_some_and(|versions| versions.contains_key(version))
    }

    /// Returns the copies of a source, with their versions.
    pub(super) fn list(&self, source: &Source) -> impl Iterator<Item = (&'a str, &'a Object)> {
        self.all
            .get(source)
            .into_iter()
            .flatten()
            .map(|(version, copy)| (*version, *copy))
    }

    /// Returns the versions whose values the nodes receive in place of another copy's.
    pub(super) fn superseding_versions(&self) -> impl Iterator<Item = (Source, String)> {
        self.all.iter().flat_map(|(source, versions)| {
            versions
                .values()
                .filter_map(|copy| Some((source.clone(), superseded_by(copy)?.to_owned())))
        })
    }

    /// Returns any ConfigMap or Secret of the workload's namespace.
    pub(super) fn stored(&self, kind: Kind, name: &str) -> Option<&'a Object> {
        match self.view.state.records().get(&self.key(kind, name))? {
            Record::Whole(object) => Some(object),
            Record::Pod(_) => None,
        }
    }

    /// Returns the version of a copy with the values of `shared`, and tries `preferred` first. A source that returns to earlier values
    /// thereby returns to the earlier revision.
    pub(super) fn find_equal(
        &self,
        source: &Source,
        shared: &Object,
        preferred: Option<&str>,
    ) -> Option<&'a str> {
        let versions = self.all.get(source)?;
        let preferred = preferred.and_then(|version| versions.get_key_value(version));
        let mut candidates = preferred.into_iter().chain(versions);
        let (version, _) = candidates.find(|(_, copy)| has_same_values(copy, shared))?;
        Some(*version)
    }

    /// Builds a copy of `shared` under a free name. A copy that a user has deleted gets its name back if its source is unchanged.
    pub(super) fn build(&self, source: &Source, shared: &Object) -> Object {
        let state = self.view.state;
        let origin = [
            self.owner.uid.as_str(),
            object::meta(shared).resource_version.as_str(),
        ]
        .join("/");
        let mut name = String::new();
        for counter in 0_u64.. {
            name = source.copy_name(&identity::name("", &[&origin, &counter.to_string()]));
            if self.stored(source.kind, &name).is_none() {
                break;
            }
        }
        let mut copy = shared.clone();
        *object::meta_mut(&mut copy) = ObjectMeta {
            namespace: self.owner.namespace.clone(),
            uid: identity::uid(&[&origin, &name, &state.revision().to_string()]),
            name,
            labels: [(LABEL.to_owned(), "true".to_owned())].into(),
            annotations: [(SOURCE_ANNOTATION.to_owned(), source.name.clone())].into(),
            owner_references: vec![controller_reference(self.owner_key.kind, self.owner)],
            ..ObjectMeta::default()
        };
        match &mut copy.object {
            Some(Any::ConfigMap(map)) => map.immutable = Some(true),
            Some(Any::Secret(secret)) => {
                secret.immutable = Some(true);
                // Pods ignore the type, and controllers that act on a type must not act on the copy.
                default::SECRET_TYPE.clone_into(&mut secret.r#type);
            }
            _ => {}
        }
        copy
    }

    /// Creates all of the copies, or returns the reason why the state would reject one, such as a quota. A step that is rejected every time
    /// would keep the workload's own controller from running.
    pub(super) fn create(&self, result: &mut ReconcileResult, copies: Vec<Object>) -> Result<(), String> {
        let put = |copy: Object| Op::Put(Box::new(Put { object: Some(copy) }));
        let operations = copies.iter().map(|copy| Operation {
            operation: Some(put(copy.clone())),
        });
        let trial = Command {
            kind: Some(Body::Transaction(Transaction {
                operations: operations.collect(),
                ..Transaction::default()
            })),
            ..Command::default()
        };
        let outcome = self.view.state.clone().apply_without_objects(&trial);
        if let Some(Reply::Refused(refused)) = outcome.reply.reply {
            return Err(refused.message);
        }
        // Each copy may have a MiB, so each gets a command of its own.
        for copy in copies {
            result.add_step(
                vec![expect_absent(object::key(&copy))],
                vec![put(copy)],
                Vec::new(),
            );
        }
        Ok(())
    }

    /// Adopts the copies among `used` that have no owner. They remain from a deletion that orphaned the workload's revisions.
    pub(super) fn adopt(&self, result: &mut ReconcileResult, used: &BTreeSet<(Source, String)>) {
        for (source, version) in used
            .iter()
            .filter(|(source, version)| !self.contains(source, version))
        {
            let name = source.copy_name(version);
            let is_orphan =
                |it: &&Object| object::meta(it).owner_references.is_empty() && identify(it).is_some();
            if let Some(orphan) = self.stored(source.kind, &name).filter(is_orphan) {
                let key = self.key(source.kind, &name);
                adopt_object(result, &key, orphan.clone(), self.owner_key.kind, self.owner);
            }
        }
    }

    /// Deletes the copies that are not among `used`.
    pub(super) fn delete_unused(&self, result: &mut ReconcileResult, used: &BTreeSet<(Source, String)>) {
        let mut deletions = Vec::new();
        for (source, versions) in &self.all {
            for (version, copy) in versions {
                if !used.contains(&(source.clone(), (*version).to_owned())) {
                    let meta = object::meta(copy);
                    deletions.push(delete(
                        &self.key(source.kind, &meta.name),
                        &meta.uid,
                        "Background",
                    ));
                }
            }
        }
        deletions.truncate(BATCH_MAX);
        if !deletions.is_empty() {
            // A change of a source also changes the workload, so the source cannot have returned to a deleted version meanwhile.
            let unchanged = expect_version(self.owner_key, &self.owner.resource_version);
            result.add_step(vec![unchanged], deletions, Vec::new());
        }
    }

    fn key(&self, kind: Kind, name: &str) -> ObjectKey {
        ObjectKey::new(kind, self.owner_key.namespace(), name)
    }
}

/// Returns the version that supersedes a copy.
pub(super) fn superseded_by(copy: &Object) -> Option<&str> {
    object::meta(copy)
        .annotations
        .get(SUPERSEDED_ANNOTATION)
        .map(String::as_str)
}

/// Returns the source and the version of a copy; `None` for any other object, and for a copy that is being deleted.
fn identify(object: &Object) -> Option<(Source, &str)> {
    let (kind, immutable) = match object.object.as_ref()? {
        Any::ConfigMap(map) => (Kind::ConfigMap, map.immutable),
        Any::Secret(secret) => (Kind::Secret, secret.immutable),
        _ => return None,
    };
    let meta = object::meta(object);
    let name = meta.annotations.get(SOURCE_ANNOTATION)?.clone();
    let source = Source { kind, name };
    let (_, version) = meta.name.rsplit_once('-')?;
    let is_copy =
        version.len() == SUFFIX_LEN && meta.name == source.copy_name(version) && immutable == Some(true);
    (is_copy && meta.deletion_timestamp.is_none()).then_some((source, version))
}
