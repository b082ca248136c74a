//! Computes the replicas of each revision, so that a rollout stays within the bounds of its strategy.

use std::cmp::Reverse;

use proto::v1::{DeploymentSpec, PodTemplateSpec};
use state::fields::int_or_percent::resolve_count;

use super::{DeploymentSync, Revision};

/// The bounds of a rolling update, in pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RolloutBounds {
    pub(super) desired: i32,
    /// The maximum number of pods.
    pub(super) max_pods: i32,
    /// The minimum number of available pods.
    pub(super) min_available: i32,
}

impl RolloutBounds {
    /// Resolves the bounds of a strategy. `maxSurge` rounds up and `maxUnavailable` rounds down. If both are 0, one pod may be unavailable;
    /// otherwise the rollout could not progress.
    pub(super) fn from_spec(spec: &DeploymentSpec) -> RolloutBounds {
        let desired = spec.replicas.unwrap_or(1).max(0);
        if is_recreate(spec) {
            // Recreate has no surge and no allowance for unavailable pods.
            return RolloutBounds {
                desired,
                max_pods: desired,
                min_available: desired,
            };
        }
        let rolling = spec
            .strategy
            .as_ref()
            .and_then(|strategy| strategy.rolling_update.as_ref());
        let surge = resolve_count(rolling.and_then(|r| r.max_surge.as_ref()), desired, true);
        let mut unavailable = resolve_count(rolling.and_then(|r| r.max_unavailable.as_ref()), desired, false);
        if surge == 0 && unavailable == 0 {
            unavailable = 1;
        }
        RolloutBounds {
            desired,
            max_pods: desired.saturating_add(surge),
            min_available: (desired - unavailable.min(desired)).max(0),
        }
    }
}

/// Whether the strategy is Recreate.
pub(super) fn is_recreate(spec: &DeploymentSpec) -> bool {
    let strategy = spec.strategy.as_ref();
    strategy.is_some_and(|strategy| strategy.r#type == "Recreate")
}

impl DeploymentSync<'_> {
    /// Takes one step of the rollout. Returns the name of the ReplicaSet that it creates, if any.
    pub(super) fn rollout<'r>(
        &mut self,
        old: &mut [Revision<'r>],
        current: &mut Option<Revision<'r>>,
        template: &PodTemplateSpec,
    ) -> Option<String> {
        let bounds = RolloutBounds::from_spec(self.spec);
        let newest = old.iter().map(Revision::number).max().unwrap_or(0);
        if self.spec.paused {
            scale_paused(old, current.as_mut(), bounds);
            self.commit_all(old, current.as_ref(), newest);
            return None;
        }
        if is_recreate(self.spec) {
            for revision in old.iter_mut() {
                revision.target_replicas = 0;
            }
            // All old pods, including terminating ones, must exit before the first new one starts.
            let running: i32 = old
                .iter()
                .map(|revision| revision.counts.running)
                .fold(0, i32::saturating_add);
            let free = running == 0;
            match current {
                Some(current) if free || current.current_replicas > bounds.desired => {
                    current.target_replicas = bounds.desired
                }
                Some(_) => {}
                None if free => {
                    self.commit_all(old, None, newest);
                    return Some(self.start_revision(template, bounds.desired, newest));
                }
                None => {}
            }
            self.commit_all(old, current.as_ref(), newest);
            let done = |current: &Revision| current.counts.available >= bounds.desired;
            if current.as_ref().is_some_and(done) {
                self.prune_history(old);
            }
            return None;
        }
        let Some(current) = current else {
            let capacity = bounds
                .max_pods
                .saturating_sub(sum(old, |revision| revision.surge_count()));
            let replicas = capacity.clamp(0, bounds.desired);
            // The old ReplicaSets shrink in the next reconcile, when the new one is counted.
            self.commit_all(old, None, newest);
            return Some(self.start_revision(template, replicas, newest));
        };
        let old_replicas = sum(old, |revision| revision.current_replicas);
        // A rollout never takes the total below `min_available`, so a lower total means that the user has scaled up during the rollout.
        let scaled_up = old_replicas.saturating_add(current.current_replicas) < bounds.min_available;
        if scaled_up && old_replicas > 0 && current.current_replicas > 0 {
            let capacity = surge_capacity(old, current, bounds);
            distribute_proportionally(old.iter_mut().chain([&mut *current]).collect(), capacity);
            current.target_replicas = current.target_replicas.min(bounds.desired);
        } else {
            scale_up_current(old, current, bounds);
            scale_down_old(old, current, bounds);
        }
        self.commit_all(old, Some(current), newest);
        if current.counts.available >= bounds.desired {
            self.prune_history(old);
        }
        None
    }

    pub(super) fn start_revision(
        &mut self,
        template: &PodTemplateSpec,
        replicas: i32,
        newest: u64,
    ) -> String {
        let number = newest.saturating_add(1);
        let name = self.create(template, replicas, number);
        self.annotate_revision(number);
        name
    }

    pub(super) fn commit_all(&mut self, old: &[Revision], current: Option<&Revision>, newest: u64) {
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
            self.annotate_revision(number);
        }
    }
}

/// Returns how many more pods `maxSurge` allows.
fn surge_capacity(old: &[Revision], current: &Revision, bounds: RolloutBounds) -> i32 {
    let held = sum(old, |revision| revision.surge_count()).saturating_add(current.surge_count());
    bounds.max_pods.saturating_sub(held).max(0)
}

/// Distributes new pods in proportion to each revision's size, because the newest revision is not known to work yet.
fn distribute_proportionally(mut revisions: Vec<&mut Revision>, capacity: i32) {
    let all: i64 = revisions
        .iter()
        .map(|revision| i64::from(revision.current_replicas))
        .sum();
    let share = |revision: &Revision| i64::from(capacity) * i64::from(revision.current_replicas);
    let mut rest = capacity;
    for revision in &mut revisions {
        let more = i32::try_from(share(revision) / all.max(1)).unwrap_or(0);
        revision.target_replicas = revision.current_replicas + more;
        rest -= more;
    }
    // The remainder goes to the revisions that lost most to rounding; ties go to the newest.
    revisions.reverse();
    revisions.sort_by_key(|revision| Reverse(share(revision) % all.max(1)));
    for revision in revisions.into_iter().take(usize::try_from(rest).unwrap_or(0)) {
        revision.target_replicas += 1;
    }
}

/// Scales the current revision up as far as `maxSurge` allows.
fn scale_up_current(old: &[Revision], current: &mut Revision, bounds: RolloutBounds) {
    if current.current_replicas >= bounds.desired {
        current.target_replicas = bounds.desired;
        return;
    }
    let capacity = surge_capacity(old, current, bounds);
    current.target_replicas = current
        .current_replicas
        .saturating_add(capacity.min(bounds.desired - current.current_replicas));
}

/// Scales the old revisions down as far as `maxUnavailable` allows, unavailable pods first.
fn scale_down_old(old: &mut [Revision], current: &Revision, bounds: RolloutBounds) {
    let total = sum(old, |revision| revision.current_replicas).saturating_add(current.target_replicas);
    let missing = current.target_replicas - current.counts.available.min(current.target_replicas);
    let mut broken = total
        .saturating_sub(bounds.min_available)
        .saturating_sub(missing)
        .max(0);
    for revision in old.iter_mut() {
        let idle = revision.current_replicas - revision.counts.available.min(revision.current_replicas);
        let less = idle.min(broken);
        revision.target_replicas -= less;
        broken -= less;
    }
    let available = sum(old, |revision| revision.available()).saturating_add(current.available());
    let mut spare = available.saturating_sub(bounds.min_available).max(0);
    for revision in old.iter_mut() {
        let less = revision.target_replicas.min(spare);
        revision.target_replicas -= less;
        spare -= less;
    }
}

/// Scales a paused Deployment without advancing its rollout. During a rollout it keeps its surge.
fn scale_paused<'a>(old: &mut [Revision<'a>], current: Option<&mut Revision<'a>>, bounds: RolloutBounds) {
    let mut all: Vec<&mut Revision> = old.iter_mut().chain(current).collect();
    let total = all
        .iter()
        .map(|revision| revision.current_replicas)
        .fold(0, i32::saturating_add);
    let running = all
        .iter()
        .filter(|revision| revision.current_replicas > 0)
        .count();
    let allowed = match running > 1 && bounds.desired > 0 {
        true => bounds.max_pods,
        false => bounds.desired,
    };
    if total < bounds.desired {
        let held = all.iter().map(|revision| revision.surge_count());
        let capacity = allowed.saturating_sub(held.fold(0, i32::saturating_add)).max(0);
        if running > 0 {
            distribute_proportionally(all, capacity);
        } else if let Some(newest) = all.last_mut() {
            newest.target_replicas = capacity;
        }
        return;
    }
    let mut surplus = total.saturating_sub(allowed).max(0);
    // Remove unavailable pods first, and older revisions before newer ones.
    for available_too in [false, true] {
        for revision in &mut all {
            let kept = if available_too { 0 } else { revision.available() };
            let less = (revision.target_replicas - kept).min(surplus);
            revision.target_replicas -= less;
            surplus -= less;
        }
    }
}

pub(super) fn sum(revisions: &[Revision], of: impl Fn(&Revision) -> i32) -> i32 {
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
        let bounds = RolloutBounds::from_spec(&spec);
        (bounds.max_pods, bounds.min_available)
    }

    #[test]
    fn percentages_round_as_in_kubernetes() {
        assert_eq!(bounds(10, "25%", "25%"), (13, 8));
        assert_eq!(bounds(3, "25%", "25%"), (4, 3));
        assert_eq!(bounds(1, "25%", "25%"), (2, 1));
        assert_eq!(bounds(4, "1", "0"), (5, 4));
    }

    #[test]
    fn recreate_has_no_surge_or_unavailability() {
        let spec = DeploymentSpec {
            replicas: Some(8),
            strategy: Some(DeploymentStrategy {
                r#type: "Recreate".to_owned(),
                rolling_update: None,
            }),
            ..Default::default()
        };
        let bounds = RolloutBounds::from_spec(&spec);
        assert_eq!((bounds.max_pods, bounds.min_available), (8, 8));
    }

    #[test]
    fn zero_surge_and_unavailable_allow_one_unavailable() {
        assert_eq!(bounds(4, "0", "0"), (4, 3));
        assert_eq!(bounds(1, "0", "10%"), (1, 0));
        assert_eq!(bounds(0, "0", "0"), (0, 0));
    }

    #[test]
    fn max_unavailable_is_capped_at_replicas() {
        assert_eq!(bounds(2, "0", "5"), (2, 0));
        assert_eq!(bounds(2, "0", "500%"), (2, 0));
    }
}
