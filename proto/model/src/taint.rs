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
pub enum Stay {
    /// The pod is evicted immediately.
    No,
    /// The pod is evicted after this many seconds.
    For(i32),
    /// The pod is never evicted.
    Always,
}

/// Builds a system taint, which has no value.
pub fn own(key: &str, effect: &str) -> Taint {
    Taint {
        key: key.to_owned(),
        effect: effect.to_owned(),
        ..Taint::default()
    }
}

fn matches(toleration: &Toleration, taint: &Taint) -> bool {
    let is = |asked: &str, there: &str| asked.is_empty() || asked == there;
    is(&toleration.key, &taint.key)
        && is(&toleration.effect, &taint.effect)
        && (toleration.operator == "Exists" || toleration.value == taint.value)
}

/// Whether any of the tolerations matches the taint.
pub fn is_tolerated(taint: &Taint, tolerations: &[Toleration]) -> bool {
    tolerations.iter().any(|one| matches(one, taint))
}

/// Returns how long a pod may stay despite a taint. As in Kubernetes, the first matching toleration decides.
pub fn stay(taint: &Taint, tolerations: &[Toleration]) -> Stay {
    match tolerations.iter().find(|one| matches(one, taint)) {
        None => Stay::No,
        Some(one) => one.toleration_seconds.map_or(Stay::Always, Stay::For),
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
    fn key_value_and_effect_have_to_fit_where_they_are_said() {
        let taint = Taint {
            value: "a".to_owned(),
            ..own("gpu", NO_SCHEDULE)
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
    fn who_says_no_seconds_stays() {
        let taint = own("gpu", NO_EXECUTE);
        let mut short = toleration("gpu", "Exists", "", "");
        assert_eq!(stay(&taint, &[]), Stay::No);
        assert_eq!(stay(&taint, std::slice::from_ref(&short)), Stay::Always);
        short.toleration_seconds = Some(5);
        assert_eq!(stay(&taint, &[short]), Stay::For(5));
    }
}
