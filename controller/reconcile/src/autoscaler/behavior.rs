//! Applies an autoscaler's `behavior`: stabilization windows and scaling policies (Kubernetes, pkg/controller/podautoscaler/horizontal.go).

use std::collections::VecDeque;

use proto::v1::{HorizontalPodAutoscalerBehavior, HpaScalingPolicy, HpaScalingRules};

/// How long recommendations and changes are kept. Validation limits windows and periods to an hour.
const HISTORY_MS: i64 = 3_600_000;
/// The default stabilization window for scaling down.
const SCALE_DOWN_WINDOW_SECONDS: i32 = 300;
const PERCENT: &str = "Percent";

/// An autoscaler's recent recommendations and changes, with their times in milliseconds, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    recommendations: VecDeque<(i64, i32)>,
    /// Changes of the replica count.
    changes: VecDeque<(i64, i32)>,
}

/// The reason and message of the `ScalingLimited` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limit {
    pub(super) reason: &'static str,
    pub(super) message: &'static str,
}

/// A recommendation after stabilization and rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LimitedScale {
    pub(super) replicas: i32,
    /// Stabilization overrode the recommendation.
    pub(super) is_stabilized: bool,
    pub(super) limit: Option<Limit>,
}

/// The scaling rules of one direction.
struct ScalingRules {
    window_ms: i64,
    select: String,
    policies: Vec<HpaScalingPolicy>,
}

impl ScalingRules {
    fn with_defaults(
        configured: Option<&HpaScalingRules>,
        seconds: i32,
        policies: &[(&str, i32)],
    ) -> ScalingRules {
        let configured = configured.cloned().unwrap_or_default();
        let usual = policies.iter().map(|(kind, value)| HpaScalingPolicy {
            r#type: (*kind).to_owned(),
            value: *value,
            period_seconds: 15,
        });
        ScalingRules {
            window_ms: i64::from(configured.stabilization_window_seconds.unwrap_or(seconds)) * 1000,
            select: configured.select_policy,
            policies: match configured.policies.is_empty() {
                true => usual.collect(),
                false => configured.policies,
            },
        }
    }

    /// Applies `selectPolicy` to the policies' replica limits. `now` is the current replica count, `by` computes each policy's limit, and
    /// `most` returns the more permissive of two limits.
    fn select(&self, now: i32, by: impl Fn(&HpaScalingPolicy) -> i32, most: fn(i32, i32) -> i32) -> i32 {
        let all = self.policies.iter().map(by);
        match self.select.as_str() {
            "Disabled" => now,
            "Min" => all
                .reduce(|a, b| if most(a, b) == a { b } else { a })
                .unwrap_or(now),
            _ => all.reduce(most).unwrap_or(now),
        }
    }
}

impl History {
    /// Seeds an empty history with the current replica count.
    pub(super) fn initialize(&mut self, replicas: i32, now: i64) {
        // The clock was set back, so the recorded times are invalid.
        if self.recommendations.back().is_some_and(|(at, _)| *at > now) {
            *self = History::default();
        }
        if self.recommendations.is_empty() {
            self.recommendations.push_back((now, replicas));
        }
    }

    /// Records a recommendation and a change of the replica count.
    pub(super) fn record(&mut self, now: i64, recommendation: Option<i32>, change: i32) {
        self.recommendations
            .extend(recommendation.map(|recommendation| (now, recommendation)));
        if change != 0 {
            self.changes.push_back((now, change));
        }
        for kept in [&mut self.recommendations, &mut self.changes] {
            while kept.front().is_some_and(|(at, _)| *at < now - HISTORY_MS) {
                kept.pop_front();
            }
        }
    }

    /// Stabilizes and rate-limits a recommendation.
    pub(super) fn apply_behavior(
        &self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        (least, most): (i32, i32),
        current: i32,
        recommendation: i32,
        now: i64,
    ) -> LimitedScale {
        let behavior = behavior.cloned().unwrap_or_default();
        let up = ScalingRules::with_defaults(behavior.scale_up.as_ref(), 0, &[(PERCENT, 100), ("Pods", 4)]);
        let down = ScalingRules::with_defaults(
            behavior.scale_down.as_ref(),
            SCALE_DOWN_WINDOW_SECONDS,
            &[(PERCENT, 100)],
        );
        let recent = |window: i64| {
            let lately = self.recommendations.iter().rev();
            let lately = lately.take_while(move |(at, _)| *at > now - window);
            lately
                .map(|(_, recommendation)| *recommendation)
                .chain([recommendation])
        };
        let lowest = recent(up.window_ms).min().unwrap_or(recommendation);
        let highest = recent(down.window_ms).max().unwrap_or(recommendation);
        let held = current.max(lowest).min(highest);
        let (replicas, limit) = if held > current {
            self.limit_scale_up(&up, most, current, held, now)
        } else if held < current {
            self.limit_scale_down(&down, least, current, held, now)
        } else {
            (held, None)
        };
        LimitedScale {
            replicas,
            is_stabilized: held != recommendation,
            limit,
        }
    }

    fn limit_scale_up(
        &self,
        rules: &ScalingRules,
        most: i32,
        current: i32,
        recommendation: i32,
        now: i64,
    ) -> (i32, Option<Limit>) {
        let by = |policy: &HpaScalingPolicy| {
            let began = self.replicas_at_period_start(policy, current, now);
            match policy.r#type.as_str() {
                PERCENT => percent_of(began, 100 + i64::from(policy.value), 99),
                _ => began.saturating_add(policy.value),
            }
        };
        let allowed = rules.select(current, by, i32::max).max(current);
        let limit = if allowed < most {
            Limit {
                reason: "ScaleUpLimit",
                message: "the desired replica count is increasing faster than the maximum scale rate",
            }
        } else {
            Limit {
                reason: "TooManyReplicas",
                message: "the desired replica count is more than the maximum replica count",
            }
        };
        let allowed = allowed.min(most);
        (
            recommendation.min(allowed),
            (recommendation > allowed).then_some(limit),
        )
    }

    fn limit_scale_down(
        &self,
        rules: &ScalingRules,
        least: i32,
        current: i32,
        recommendation: i32,
        now: i64,
    ) -> (i32, Option<Limit>) {
        let by = |policy: &HpaScalingPolicy| {
            let began = self.replicas_at_period_start(policy, current, now);
            match policy.r#type.as_str() {
                PERCENT => percent_of(began, (100 - i64::from(policy.value)).max(0), 0),
                _ => began.saturating_sub(policy.value),
            }
        };
        let allowed = rules.select(current, by, i32::min).min(current);
        let limit = if allowed > least {
            Limit {
                reason: "ScaleDownLimit",
                message: "the desired replica count is decreasing faster than the maximum scale rate",
            }
        } else {
            Limit {
                reason: "TooFewReplicas",
                message: "the desired replica count is less than the minimum replica count",
            }
        };
        let allowed = allowed.max(least);
        (
            recommendation.max(allowed),
            (recommendation < allowed).then_some(limit),
        )
    }

    /// Returns the replica count at the start of a policy's period.
    fn replicas_at_period_start(&self, policy: &HpaScalingPolicy, current: i32, now: i64) -> i32 {
        let since = now - i64::from(policy.period_seconds) * 1000;
        let lately = self.changes.iter().rev().take_while(|(at, _)| *at > since);
        lately.fold(current, |count, (_, change)| count.saturating_sub(*change))
    }
}

/// Returns `percent` of `count`. `more` is 99 to round up, or 0 to round down.
fn percent_of(count: i32, percent: i64, more: i64) -> i32 {
    let share = (i64::from(count).saturating_mul(percent).saturating_add(more)) / 100;
    i32::try_from(share).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: i64 = 1000;

    fn rules(window: Option<i32>, select: &str, policies: &[(&str, i32, i32)]) -> HpaScalingRules {
        let policy = |(kind, value, seconds): &(&str, i32, i32)| HpaScalingPolicy {
            r#type: (*kind).to_owned(),
            value: *value,
            period_seconds: *seconds,
        };
        HpaScalingRules {
            stabilization_window_seconds: window,
            select_policy: select.to_owned(),
            policies: policies.iter().map(policy).collect(),
            tolerance: None,
        }
    }

    #[test]
    fn growth_at_most_doubles_or_adds_four_in_fifteen_seconds() {
        let mut history = History::default();
        history.initialize(3, 0);
        let pace = |history: &History, current, now| {
            history.apply_behavior(None, (1, 100), current, 50, now).replicas
        };
        assert_eq!(pace(&history, 3, 15 * S), 7);
        assert_eq!(pace(&history, 10, 15 * S), 20);
        history.record(15 * S, Some(50), 4);
        assert_eq!(pace(&history, 7, 16 * S), 7, "it is the same fifteen seconds");
        assert_eq!(pace(&history, 7, 31 * S), 14);
        let paced = history.apply_behavior(None, (1, 10), 7, 50, 31 * S);
        assert_eq!(
            (paced.replicas, paced.limit.unwrap().reason),
            (10, "TooManyReplicas")
        );
    }

    #[test]
    fn scale_down_uses_highest_recent_recommendation() {
        let mut history = History::default();
        history.initialize(10, 0);
        history.record(100 * S, Some(6), 0);
        let pace = |now: i64| history.apply_behavior(None, (1, 100), 10, 2, now);
        assert_eq!((pace(200 * S).replicas, pace(200 * S).is_stabilized), (10, true));
        assert_eq!(pace(301 * S).replicas, 6);
        assert_eq!(pace(401 * S).replicas, 2);
        let grows = history.apply_behavior(None, (1, 100), 10, 12, 200 * S);
        assert_eq!((grows.replicas, grows.is_stabilized), (12, false));
    }

    #[test]
    fn custom_behavior_limits_or_disables_scaling() {
        let mut history = History::default();
        history.initialize(10, 0);
        let slow = HorizontalPodAutoscalerBehavior {
            scale_up: Some(rules(Some(60), "Min", &[("Pods", 2, 60), ("Percent", 50, 60)])),
            scale_down: Some(rules(Some(0), "Disabled", &[])),
        };
        let pace = |history: &History, recommendation, now| {
            history
                .apply_behavior(Some(&slow), (1, 100), 10, recommendation, now)
                .replicas
        };
        assert_eq!(pace(&history, 30, 30 * S), 10, "a minute ago ten were enough");
        assert_eq!(pace(&history, 30, 61 * S), 12);
        assert_eq!(pace(&history, 1, 61 * S), 10);
        history.record(50 * S, None, 2);
        assert_eq!(
            pace(&history, 30, 61 * S),
            10,
            "this minute's two pods were already added"
        );
        let down = HorizontalPodAutoscalerBehavior {
            scale_down: Some(rules(Some(0), "", &[("Percent", 10, 60), ("Pods", 3, 60)])),
            ..HorizontalPodAutoscalerBehavior::default()
        };
        let fresh = History::default();
        assert_eq!(
            fresh
                .apply_behavior(Some(&down), (1, 100), 10, 1, 61 * S)
                .replicas,
            7
        );
    }
}
