//! What the leader keeps beside the state, so that deciding costs what has changed and not what there is: the sums of pods by
//! class, the room of each node, and which objects are to be looked at when. Pure, made of the state alone, and in no snapshot.
//!
//! ```text
//! Board::of(state)          a new leader: everything is due
//! follow(change)            moves sums, notes whom it may concern
//! hear(world)               likewise, of leases
//! next(state, now)          what the loops say of the objects that are due, and where pods go; in turn
//! refused(batch, now)       its objects are due again later, twice as long each time
//! due()                     when to ask next
//! ```
//!
//! What always holds (`tests/state/board.rs`): a board that followed is the one that would be made anew, and where nothing is due
//! a look at everything says nothing. So who missed a change makes the board anew, and nobody repairs one.

mod batch;
mod births;
pub(crate) mod classes;
mod news;
mod places;
mod preempt;
mod queue;
pub(crate) mod relations;

pub use batch::Batch;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use model::Kind;
use smol_str::SmolStr;

use self::batch::Batches;
use self::classes::{Classes, Fixed};
use self::news::News;
use self::places::Places;
use self::queue::Queue;
use crate::key::ObjectKey;
use crate::loops::{self, LOOPS, Lease, Look, Replacement, View};
use crate::place::Fleet;
use crate::place::preempt::Loads;
use crate::record::Record;
use crate::store::State;

/// What was refused is looked at again after this time, twice as long each time: what is out of date passes, what isn't must not
/// spin.
const REFUSED_MS: i64 = 10;
/// Longest such wait.
const REFUSED_MS_MAX: i64 = 1_000;
/// Who said something of an object that long ago waits until then where only counts have changed: of hundreds of pods that become
/// ready, one status says it.
const GATHER_MS: i64 = 100;

/// What the leader knows beside the state.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// Leases by node. Of a node that is not in here nothing is known yet, and nothing is decided.
    pub leases: BTreeMap<String, Lease>,
    /// The revision that all nodes with a lease have reached: what they are told of Services up to there is in force.
    pub settled: u64,
}

impl World {
    /// Names of the nodes that it is to speak of: those that there are, and those that were deleted and have pods left.
    pub fn nodes(state: &State) -> impl Iterator<Item = &str> {
        let there = state.entries(Kind::Node, None, None).map(|(key, _)| key.name());
        let deleted = state.by_node.keys().map(SmolStr::as_str);
        there.chain(deleted.filter(|name| state.node(name).is_none()))
    }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Board {
    /// Of the last change that it followed.
    revision: u64,
    /// The level of the state, and whether it has settings, when everything was due last.
    basis: Option<(u32, bool)>,
    now: i64,
    queue: Queue,
    classes: Classes,
    nodes: Fleet,
    leases: BTreeMap<String, Lease>,
    is_any_lost: bool,
    settled: u64,
    /// What waits for nodes to reach a revision.
    unsettled: BTreeSet<(u64, ObjectKey)>,
    /// What has fewer pods than it is to have, for want of room in a quota.
    short: BTreeSet<ObjectKey>,
    replacement: Replacement,
    news: News,
    places: Places,
    /// Pods that wait for room that others give up for them.
    nominated: BTreeSet<ObjectKey>,
    /// What pods ask of nodes by their importance, as long as some may have to end for others.
    loads: Option<Loads>,
    /// How often in a row steps of an object were refused.
    refused: BTreeMap<ObjectKey, u32>,
    /// When something was said of an object, as long as that matters.
    lately: HashMap<ObjectKey, i64, Fixed>,
    /// Pods that wait for a node have the next turn.
    is_placing_next: bool,
}

impl Board {
    /// Of a state, with everything due.
    pub fn of(state: &State) -> Board {
        let mut board = Board {
            revision: state.revision(),
            ..Board::default()
        };
        let classes = Classes::count(state);
        for (_, key) in classes.iter().flat_map(|(_, class)| &class.waiting) {
            let pod = state.records.get(key).and_then(Record::pod);
            board.note_nominated(key, None, pod.map(AsRef::as_ref));
        }
        board.classes = classes;
        board.news.is_node_new = true;
        board
    }

    /// Of the last change that is in here.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The schema level that it decides for; `None` before it decides first.
    pub fn level(&self) -> Option<u32> {
        self.basis.map(|(level, _)| level)
    }

    /// Whether nodes came or went since somebody last said which of them are heard.
    pub fn asks_for_leases(&self) -> bool {
        self.news.is_node_new
    }

    /// What it was told of leases last.
    pub fn world(&self) -> World {
        World {
            leases: self.leases.clone(),
            settled: self.settled,
        }
    }

    /// All nodes with a lease have reached this revision.
    pub fn settle(&mut self, revision: u64) {
        self.settled = revision;
        while self
            .unsettled
            .first()
            .is_some_and(|(until, _)| *until <= revision)
            && let Some((_, key)) = self.unsettled.pop_first()
        {
            self.news.keys.insert(key);
        }
    }

    /// Which nodes are heard, from now on.
    pub fn hear(&mut self, world: World) {
        self.settle(world.settled);
        let is_live = |lease: Option<&Lease>| lease.map(|lease| *lease == Lease::Live);
        let (old, new) = (&self.leases, &world.leases);
        let gone = old.keys().filter(|name| !new.contains_key(*name));
        let other = new
            .iter()
            .filter(|(name, lease)| is_live(old.get(*name)) != is_live(Some(*lease)));
        for name in gone.chain(other.map(|(name, _)| name)) {
            self.news.keys.insert(ObjectKey::new(Kind::Node, "", name));
        }
        self.leases = world.leases;
        self.is_any_lost = self.leases.values().any(|lease| *lease != Lease::Live);
        self.news.is_node_new = false;
        self.news.is_verdict_due |= self.is_any_lost || self.replacement != Replacement::Goes;
    }

    /// When there is something to decide next, in milliseconds since 1970; long ago: at once. `None`: nothing is due until
    /// something changes.
    pub fn due(&self) -> Option<i64> {
        if self.basis.is_none() || !self.news.is_empty() {
            return Some(i64::MIN);
        }
        self.queue.next().into_iter().chain(self.places.due()).min()
    }

    /// What follows, in the order in which it is to be proposed: from what the loops say, or where pods go, in turn, since each
    /// counts on what the other said. The state has the revision of this board. Where this says nothing, nothing is due.
    pub fn next(&mut self, state: &State, now: i64) -> Vec<Batch> {
        for _ in 0..2 {
            let is_placing = self.is_placing_next;
            self.is_placing_next = !is_placing;
            let batches = match is_placing {
                true => self.place(state, now),
                false => self.plan(state, now),
            };
            if !batches.is_empty() {
                return batches;
            }
        }
        self.is_placing_next = false; // a node is called ready before pods are told that it isn't
        Vec::new()
    }

    /// What the loops say of the objects that are due. New pods may have their nodes (`births`).
    pub fn plan(&mut self, state: &State, now: i64) -> Vec<Batch> {
        self.take_in(state, now);
        let due = self.queue.take(now);
        let mut steps = Vec::new();
        let view = View {
            state,
            classes: &self.classes,
            nodes: &self.nodes,
            leases: &self.leases,
            refused: &self.refused,
            settled: self.settled,
            replacement: &self.replacement,
            now,
        };
        // What the steps of this turn change: who looks at it, or changes it too, has to wait for that.
        let mut changed: HashSet<ObjectKey, Fixed> = HashSet::default();
        let (mut again, mut unsettled, mut short) = (Vec::new(), Vec::new(), Vec::new());
        for one in LOOPS {
            for key in due.iter().filter(|key| one.looks_at(key.kind)) {
                if changed.contains(key) {
                    again.push((key, now));
                    continue;
                }
                let look: Look = (one.look)(&view, key);
                again.extend(look.again.map(|time| (key, time)));
                unsettled.extend(look.settles.map(|revision| (revision, key.clone())));
                short.extend(look.is_short.then(|| key.clone()));
                if look.steps.is_empty() {
                    continue;
                }
                if look.changed.iter().any(|other| changed.contains(other)) {
                    again.push((key, now));
                    continue;
                }
                changed.insert(key.clone());
                changed.extend(look.changed);
                steps.extend(look.steps.into_iter().map(|step| (key, step)));
            }
        }
        self.unsettled.extend(unsettled);
        self.short.extend(short);
        for (key, time) in again {
            self.queue.add(key.clone(), time);
        }
        // Whatever has become of the pod that stood for them: others were to get nodes with it, or found that room taken.
        let is_refused_pod = |key: &ObjectKey| key.kind == Kind::Pod && self.refused.contains_key(key);
        if due.iter().any(is_refused_pod) {
            self.places.add(self.classes.waiting());
        }
        self.place_new(state, &mut steps);
        let mut batches = Batches::new(now, &self.refused);
        steps.into_iter().for_each(|(key, step)| batches.add(key, step));
        let batches = batches.done();
        for key in due {
            if changed.contains(&key) {
                self.lately.insert(key, now);
            } else {
                self.refused.remove(&key);
            }
        }
        batches
    }

    /// The steps of a batch were not carried out: what they came of is looked at again.
    pub fn refused(&mut self, batch: &Batch, now: i64) {
        for key in &batch.keys {
            let times = self.refused.entry(key.clone()).or_default();
            let pause = REFUSED_MS.saturating_mul(1 << (*times).min(16));
            *times = times.saturating_add(1);
            self.queue
                .add(key.clone(), now.saturating_add(pause.min(REFUSED_MS_MAX)));
        }
    }

    /// What differs from a board of this state made anew; `None`: nothing does.
    pub fn differs(&self, state: &State) -> Option<&'static str> {
        let [one, other] = [self.clone(), Board::of(state)].map(|mut board| {
            board.take_in(state, self.now);
            board
        });
        let same = [
            ("revision", one.revision == other.revision),
            ("classes", one.classes == other.classes),
            ("nodes", one.nodes == other.nodes),
            ("nominated", one.nominated == other.nominated),
            (
                "loads",
                one.loads
                    .as_ref()
                    .is_none_or(|loads| *loads == Loads::of(&other.classes)),
            ),
        ];
        same.iter().find(|(_, same)| !same).map(|(part, _)| *part)
    }

    /// Turns what was told since into objects that are due.
    fn take_in(&mut self, state: &State, now: i64) {
        if now < self.now {
            // The clock was set back: nobody waits for a time that was to come before.
            self.queue.hasten(now);
            self.places.hasten(now);
            self.lately.clear();
        }
        self.now = now;
        self.lately
            .retain(|_, said| *said > now.saturating_sub(GATHER_MS));
        let basis = Some((state.level(), state.settings().is_some()));
        if self.basis != basis {
            self.basis = basis;
            self.everything(state);
        }
        self.take_news(state);
    }

    /// Every object is due that anything could follow from.
    fn everything(&mut self, state: &State) {
        let watched = Kind::ALL.into_iter().filter(|kind| loops::is_watched(*kind));
        let watched = watched.flat_map(|kind| state.entries(kind, None, None));
        let left = state.ownerless.iter().flat_map(|uid| state.owned(uid));
        let keys = watched.chain(left).map(|(key, _)| key.clone());
        let keys = keys.chain(state.deleting.iter().cloned());
        self.news.keys.extend(keys.chain(loops::default_keys(state)));
        self.news.nodes.extend(state.by_node.keys().cloned());
        let nodes = state.entries(Kind::Node, None, None);
        self.news.nodes.extend(nodes.map(|(key, _)| key.name().into()));
        self.places.add(self.classes.waiting());
    }

    /// Due now, or a little later if something was said of it a moment ago and this only adds to it.
    fn soon(&mut self, key: ObjectKey, at_once: bool) {
        let said = self.lately.get(&key).filter(|_| !at_once);
        let due = said.map_or(self.now, |said| said.saturating_add(GATHER_MS));
        self.queue.add(key, due);
    }
}
