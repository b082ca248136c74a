//! Matches node taints against pod tolerations (Kubernetes, "Taints and Tolerations").

use proto::v1::{Taint, Toleration};

/// The effect that prevents the scheduling of new pods.
pub const NO_SCHEDULE: &str = "NoSchedule";
/// The effect that makes the scheduler prefer other nodes.
pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";
/// The effect that also evicts running pods.
pub const NO_EXECUTE: &str = "NoExecute";
/// Pods that tolerate this taint can be scheduled on cordoned nodes.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Pods that tolerate this taint stay on an unreachable node.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// How long a pod may stay on a node with a `NoExecute` taint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TolerationPeriod {
    /// The pod is evicted immediately.
    Untolerated,
    /// The pod is evicted after this many seconds.
    Seconds(i32),
    /// The pod is never evicted.
    Forever,
}

/// Builds a system taint, which has no value.
pub fn system_taint(key: &str, effect: &str) -> Taint {
    Taint {
        key: key.to_owned(),
        effect: effect.to_owned(),
        ..Taint::default()
    }
}

fn matches(toleration: &Toleration, taint: &Taint) -> bool {
    let is = |wanted: &str, there: &str| wanted.is_empty() || wanted == there;
    is(&toleration.key, &taint.key)
        && is(&toleration.effect, &taint.effect)
        && (toleration.operator == "Exists" || toleration.value == taint.value)
}

/// Whether any of the tolerations matches the taint.
pub fn is_tolerated(taint: &Taint, tolerations: &[Toleration]) -> bool {
    tolerations.iter().any(|one| matches(one, taint))
}

/// Returns how long a pod may stay despite a taint. As in Kubernetes, the first matching toleration decides.
pub fn toleration_period(taint: &Taint, tolerations: &[Toleration]) -> TolerationPeriod {
    match tolerations.iter().find(|one| matches(one, taint)) {
        None => TolerationPeriod::Untolerated,
        Some(one) => one
            .toleration_seconds
            .map_or(TolerationPeriod::Forever, TolerationPeriod::Seconds),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn toleration(key: &str, operator: &str, value: &str, effect: &str) -> Toleration {
        Toleration {
            key: key.to_owned(),
            operator: operator.to_owned(),
            value: value.to_owned(),
            effect: effect.to_owned(),
            toleration_seconds: None,
        }
    }

    #[test]
    fn toleration_matches_on_the_fields_that_it_sets() {
        let taint = Taint {
            value: "a".to_owned(),
            ..system_taint("gpu", NO_SCHEDULE)
        };
        for (fits, key, operator, value, effect) in [
            (true, "gpu", "Equal", "a", NO_SCHEDULE),
            (true, "gpu", "", "a", ""),
            (true, "gpu", "Exists", "", ""),
            (true, "", "Exists", "", ""),
            (false, "gpu", "Equal", "b", ""),
            (false, "gpu", "Equal", "", ""),
            (false, "disk", "Exists", "", ""),
            (false, "gpu", "Exists", "", NO_EXECUTE),
        ] {
            let one = toleration(key, operator, value, effect);
            assert_eq!(is_tolerated(&taint, std::slice::from_ref(&one)), fits, "{one:?}");
        }
    }

    #[test]
    fn toleration_without_seconds_lasts_forever() {
        let taint = system_taint("gpu", NO_EXECUTE);
        let mut short = toleration("gpu", "Exists", "", "");
        assert_eq!(toleration_period(&taint, &[]), TolerationPeriod::Untolerated);
        assert_eq!(
            toleration_period(&taint, std::slice::from_ref(&short)),
            TolerationPeriod::Forever
        );
        short.toleration_seconds = Some(5);
        assert_eq!(toleration_period(&taint, &[short]), TolerationPeriod::Seconds(5));
    }
}
