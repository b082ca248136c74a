//! Computes the replicas of each revision, so that a rollout stays within the bounds of its strategy.

use std::cmp::Reverse;

use proto::v1::{DeploymentSpec, PodTemplateSpec};
use state::int_or_percent::share;

use super::{Revision, Turn};

/// The bounds of a rolling update, in pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) desired: i32,
    /// The maximum number of pods.
    pub(super) most: i32,
    /// The minimum number of available pods.
    pub(super) least: i32,
}

impl Bounds {
    /// `maxSurge` rounds up and `maxUnavailable` down. If both are 0, one pod may be unavailable, or the rollout could not progress.
    pub(super) fn of(spec: &DeploymentSpec) -> Bounds {
        let desired = spec.replicas.unwrap_or(1).max(0);
        if recreates(spec) {
            // Recreate has no surge and no allowance for unavailable pods.
            return Bounds {
                desired,
                most: desired,
                least: desired,
            };
        }
        let rolling = spec
            .strategy
            .as_ref()
            .and_then(|strategy| strategy.rolling_update.as_ref());
        let surge = share(rolling.and_then(|r| r.max_surge.as_ref()), desired, true);
        let mut unavailable = share(rolling.and_then(|r| r.max_unavailable.as_ref()), desired, false);
        if surge == 0 && unavailable == 0 {
            unavailable = 1;
        }
        Bounds {
            desired,
            most: desired.saturating_add(surge),
            least: (desired - unavailable.min(desired)).max(0),
        }
    }
}

/// Whether the strategy is Recreate.
fn recreates(spec: &DeploymentSpec) -> bool {
    let strategy = spec.strategy.as_ref();
    strategy.is_some_and(|strategy| strategy.r#type == "Recreate")
}

impl Turn<'_> {
    /// Takes one step of the rollout. Returns the name of the ReplicaSet that it creates, if any.
    pub(super) fn rollout<'r>(
        &mut self,
        old: &mut [Revision<'r>],
        current: &mut Option<Revision<'r>>,
        template: &PodTemplateSpec,
    ) -> Option<String> {
        let bounds = Bounds::of(self.spec);
        let newest = old.iter().map(Revision::number).max().unwrap_or(0);
        if self.spec.paused {
            resize(old, current.as_mut(), bounds);
            self.commit_all(old, current.as_ref(), newest);
            return None;
        }
        if recreates(self.spec) {
            for revision in old.iter_mut() {
                revision.wanted = 0;
            }
            // All old pods, including terminating ones, must exit before the first new one starts.
            let running: i32 = old
                .iter()
                .map(|revision| revision.counts.running)
                .fold(0, i32::saturating_add);
            let free = running == 0;
            match current {
                Some(current) if free || current.asked > bounds.desired => current.wanted = bounds.desired,
                Some(_) => {}
                None if free => {
                    self.commit_all(old, None, newest);
                    return Some(self.start(template, bounds.desired, newest));
                }
                None => {}
            }
            self.commit_all(old, current.as_ref(), newest);
            let done = |current: &Revision| current.counts.available >= bounds.desired;
            if current.as_ref().is_some_and(done) {
                self.forget(old);
            }
            return None;
        }
        let Some(current) = current else {
            let room = bounds.most.saturating_sub(sum(old, |revision| revision.held()));
            let replicas = room.clamp(0, bounds.desired);
            // The old ReplicaSets shrink in the next reconcile, when the new one is counted.
            self.commit_all(old, None, newest);
            return Some(self.start(template, replicas, newest));
        };
        let asked = sum(old, |revision| revision.asked);
        // A rollout never has this few replicas, so the user has scaled up during it.
        let scaled_up = asked.saturating_add(current.asked) < bounds.least;
        if scaled_up && asked > 0 && current.asked > 0 {
            let room = room(old, current, bounds);
            share_out(old.iter_mut().chain([&mut *current]).collect(), room);
            current.wanted = current.wanted.min(bounds.desired);
        } else {
            grow(old, current, bounds);
            shrink(old, current, bounds);
        }
        self.commit_all(old, Some(current), newest);
        if current.counts.available >= bounds.desired {
            self.forget(old);
        }
        None
    }

    fn start(&mut self, template: &PodTemplateSpec, replicas: i32, newest: u64) -> String {
        let number = newest.saturating_add(1);
        let name = self.create(template, replicas, number);
        self.mark(number);
        name
    }

    fn commit_all(&mut self, old: &[Revision], current: Option<&Revision>, newest: u64) {
        // A template that is used again becomes the newest revision.
        let numbered = current.map(|current| {
            let number = current.number();
            (
                current,
                if number > newest {
                    number
                } else {
                    newest.saturating_add(1)
                },
            )
        });
        let all: Vec<&Revision> = old.iter().chain(current).collect();
        self.commit(&all, numbered);
        if let Some((_, number)) = numbered {
            self.mark(number);
        }
    }
}

/// Returns how many more pods `maxSurge` allows.
fn room(old: &[Revision], current: &Revision, bounds: Bounds) -> i32 {
    let held = sum(old, |revision| revision.held()).saturating_add(current.held());
    bounds.most.saturating_sub(held).max(0)
}

/// Distributes new pods in proportion to each revision's size, because the newest revision is not known to work yet.
fn share_out(mut revisions: Vec<&mut Revision>, room: i32) {
    let all: i64 = revisions.iter().map(|revision| i64::from(revision.asked)).sum();
    let share = |revision: &Revision| i64::from(room) * i64::from(revision.asked);
    let mut rest = room;
    for revision in &mut revisions {
        let more = i32::try_from(share(revision) / all.max(1)).unwrap_or(0);
        revision.wanted = revision.asked + more;
        rest -= more;
    }
    // The remainder goes to the revisions that lost most to rounding; ties go to the newest.
    revisions.reverse();
    revisions.sort_by_key(|revision| Reverse(share(revision) % all.max(1)));
    for revision in revisions.into_iter().take(usize::try_from(rest).unwrap_or(0)) {
        revision.wanted += 1;
    }
}

/// Scales the current revision up as far as `maxSurge` allows.
fn grow(old: &[Revision], current: &mut Revision, bounds: Bounds) {
    if current.asked >= bounds.desired {
        current.wanted = bounds.desired;
        return;
    }
    let room = room(old, current, bounds);
    current.wanted = current
        .asked
        .saturating_add(room.min(bounds.desired - current.asked));
}

/// Scales the old revisions down as far as `maxUnavailable` allows, unavailable pods first.
fn shrink(old: &mut [Revision], current: &Revision, bounds: Bounds) {
    let total = sum(old, |revision| revision.asked).saturating_add(current.wanted);
    let missing = current.wanted - current.counts.available.min(current.wanted);
    let mut broken = total.saturating_sub(bounds.least).saturating_sub(missing).max(0);
    for revision in old.iter_mut() {
        let idle = revision.asked - revision.counts.available.min(revision.asked);
        let less = idle.min(broken);
        revision.wanted -= less;
        broken -= less;
    }
    let available = sum(old, |revision| revision.available()).saturating_add(current.available());
    let mut spare = available.saturating_sub(bounds.least).max(0);
    for revision in old.iter_mut() {
        let less = revision.wanted.min(spare);
        revision.wanted -= less;
        spare -= less;
    }
}

/// Scales a paused Deployment without advancing its rollout. During a rollout it keeps its surge.
fn resize<'a>(old: &mut [Revision<'a>], current: Option<&mut Revision<'a>>, bounds: Bounds) {
    let mut all: Vec<&mut Revision> = old.iter_mut().chain(current).collect();
    let total = all
        .iter()
        .map(|revision| revision.asked)
        .fold(0, i32::saturating_add);
    let running = all.iter().filter(|revision| revision.asked > 0).count();
    let allowed = match running > 1 && bounds.desired > 0 {
        true => bounds.most,
        false => bounds.desired,
    };
    if total < bounds.desired {
        let held = all.iter().map(|revision| revision.held());
        let room = allowed.saturating_sub(held.fold(0, i32::saturating_add)).max(0);
        if running > 0 {
            share_out(all, room);
        } else if let Some(newest) = all.last_mut() {
            newest.wanted = room;
        }
        return;
    }
    let mut surplus = total.saturating_sub(allowed).max(0);
    // Remove unavailable pods first, and older revisions before newer ones.
    for available_too in [false, true] {
        for revision in &mut all {
            let kept = if available_too { 0 } else { revision.available() };
            let less = (revision.wanted - kept).min(surplus);
            revision.wanted -= less;
            surplus -= less;
        }
    }
}

fn sum(revisions: &[Revision], of: impl Fn(&Revision) -> i32) -> i32 {
    revisions.iter().map(of).fold(0, i32::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::int_or_string::Value;
    use proto::v1::{DeploymentStrategy, IntOrString, RollingUpdateDeployment};

    fn bounds(replicas: i32, surge: &str, unavailable: &str) -> (i32, i32) {
        let value = |text: &str| match text.parse() {
            Ok(number) => IntOrString {
                value: Some(Value::Number(number)),
            },
            Err(_) => IntOrString {
                value: Some(Value::Text(text.to_owned())),
            },
        };
        let spec = DeploymentSpec {
            replicas: Some(replicas),
            strategy: Some(DeploymentStrategy {
                rolling_update: Some(RollingUpdateDeployment {
                    max_surge: Some(value(surge)),
                    max_unavailable: Some(value(unavailable)),
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let bounds = Bounds::of(&spec);
        (bounds.most, bounds.least)
    }

    #[test]
    fn percentages_round_as_in_kubernetes() {
        assert_eq!(bounds(10, "25%", "25%"), (13, 8));
        assert_eq!(bounds(3, "25%", "25%"), (4, 3));
        assert_eq!(bounds(1, "25%", "25%"), (2, 1));
        assert_eq!(bounds(4, "1", "0"), (5, 4));
    }

    #[test]
    fn recreate_asks_for_all() {
        let spec = DeploymentSpec {
            replicas: Some(8),
            strategy: Some(DeploymentStrategy {
                r#type: "Recreate".to_owned(),
                rolling_update: None,
            }),
            ..Default::default()
        };
        let bounds = Bounds::of(&spec);
        assert_eq!((bounds.most, bounds.least), (8, 8));
    }

    #[test]
    fn something_can_always_move() {
        assert_eq!(bounds(4, "0", "0"), (4, 3));
        assert_eq!(bounds(1, "0", "10%"), (1, 0));
        assert_eq!(bounds(0, "0", "0"), (0, 0));
    }

    #[test]
    fn more_than_all_may_be_unavailable() {
        assert_eq!(bounds(2, "0", "5"), (2, 0));
        assert_eq!(bounds(2, "0", "500%"), (2, 0));
    }
}
