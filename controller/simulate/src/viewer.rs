//! Decides which objects the reader of a report may see.

use std::cell::RefCell;
use std::collections::BTreeMap;

use model::Kind;
use state::State;
use state::key::ObjectKey;
use state::rbac::{self, Access, RbacUser};

pub(crate) struct Viewer<'a> {
    state: &'a State,
    user: &'a RbacUser,
    /// Cached results of `may_list`, by a key without a name.
    lists: RefCell<BTreeMap<ObjectKey, bool>>,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(state: &'a State, user: &'a RbacUser) -> Self {
        Self {
            state,
            user,
            lists: RefCell::default(),
        }
    }

    /// Whether the user may list a kind in a namespace, or in the whole cluster if the namespace is empty.
    pub(crate) fn may_list(&self, kind: Kind, namespace: &str) -> bool {
        let key = ObjectKey::new(kind, namespace, "");
        let mut lists = self.lists.borrow_mut();
        *lists.entry(key).or_insert_with_key(|key| self.may("list", key))
    }

    pub(crate) fn may_read(&self, key: &ObjectKey) -> bool {
        self.may_list(key.kind, key.namespace()) || self.may("get", key)
    }

    /// Returns a node's name, or an empty string if the user may not list nodes.
    pub(crate) fn node_name(&self, node: &str) -> String {
        match self.may_list(Kind::Node, "") {
            true => node.to_owned(),
            false => String::new(),
        }
    }

    /// Whether the user may list these kinds in all namespaces.
    pub(crate) fn may_list_all(&self, kinds: &[Kind]) -> bool {
        kinds.iter().all(|kind| self.may_list(*kind, ""))
    }

    /// Whether the user may see the scheduler's messages, which name nodes, volumes, and the workloads of any namespace.
    pub(crate) fn may_see_scheduler_messages(&self) -> bool {
        self.may_list_all(&[Kind::Node, Kind::Pod, Kind::PersistentVolumeClaim])
    }

    fn may(&self, verb: &str, key: &ObjectKey) -> bool {
        let access = Access::for_object(verb, key.kind, key.namespace(), key.name());
        rbac::authorize(self.state, self.user, &access).is_some()
    }
}
