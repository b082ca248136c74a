//! Waits for the objects of a cluster and for the output of `ctl`.

use std::time::Duration;

use serde_json::Value;
use testkit::{TIMEOUT, wait_for};

use super::{Cluster, Output, is_ready, string_at};

/// The time limit for a state that takes several steps, such as a rollback or the issuance of a certificate.
const LONG_TIMEOUT: Duration = Duration::from_secs(120);

impl Cluster {
    /// Waits until an object meets a condition, and returns it. The condition receives null while the object does not exist.
    #[track_caller]
    pub fn wait_for_object(&self, target: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("{target}: {what}"), TIMEOUT, || {
            Some(self.get(target)).filter(&condition)
        })
    }

    /// Waits until the string at a JSON pointer has this value, and returns the object.
    #[track_caller]
    pub fn wait_for_field(&self, target: &str, pointer: &str, expected: &str) -> Value {
        wait_for(
            &format!("{pointer} of {target} to be {expected}"),
            LONG_TIMEOUT,
            || Some(self.get(target)).filter(|object| string_at(object, pointer) == expected),
        )
    }

    /// Waits until a pod has succeeded or failed, and returns its phase.
    #[track_caller]
    pub fn wait_for_final_phase(&self, pod: &str) -> String {
        let phase = |pod: &Value| string_at(pod, "/status/phase");
        phase(
            &self.wait_for_object(&format!("pod/{pod}"), "a final phase", |pod| {
                matches!(phase(pod).as_str(), "Succeeded" | "Failed")
            }),
        )
    }

    /// Waits until a pod is ready and returns it.
    #[track_caller]
    pub fn wait_ready(&self, pod: &str) -> Value {
        self.wait_for_object(&format!("pod/{pod}"), "readiness", is_ready)
    }

    /// Waits until exactly `count` pods match the selector and all are ready and not terminating. Returns them.
    #[track_caller]
    pub fn wait_all_ready(&self, selector: &str, count: usize, limit: Duration) -> Vec<Value> {
        wait_for(&format!("{count} ready pods {selector}"), limit, || {
            let pods = self.list("pods", selector);
            let whole = pods.len() == count && pods.iter().all(is_ready);
            whole.then_some(pods)
        })
    }

    /// Repeats a `ctl` command until its standard output contains all parts. It logs each different output that lacks a part.
    #[track_caller]
    pub fn wait_for_output(&self, args: &[&str], parts: &[&str]) -> Output {
        let (command, mut logged) = (args.join(" "), String::new());
        wait_for(&format!("{parts:?} from ctl {command}"), LONG_TIMEOUT, || {
            let output = self.ctl(args);
            if parts.iter().all(|part| output.stdout.contains(part)) {
                return Some(output);
            }
            let text = format!("{}{}", output.stdout, output.stderr);
            if text != logged {
                eprintln!("--- ctl {command}\n{text}");
                logged = text;
            }
            None
        })
    }

    /// Waits until `ctl why` prints all parts for an object, and returns the diagnosis.
    #[track_caller]
    pub fn wait_for_diagnosis(&self, target: &str, parts: &[&str]) -> String {
        self.wait_for_output(&["why", target], parts).stdout
    }
}
