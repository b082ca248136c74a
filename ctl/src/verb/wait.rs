//! `ctl wait KIND/NAME --for CONDITION`.

use model::jsonpath::Template;
use model::object;
use model::rules::{self, Progress};
use proto::v1::Object;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::selected::Selected;
use crate::{target, waiting};

#[derive(clap::Args)]
pub(crate) struct Wait {
    /// Objects to wait for: KIND/NAME..., or a kind with -l or --all
    #[arg(required = true, value_name = "KIND/NAME")]
    targets: Vec<String>,
    /// Condition to wait for: `ready`, `create`, `delete`, `condition=NAME[=STATUS]`, `phase=PHASE` or `jsonpath=PATH[=VALUE]`
    #[arg(long = "for", value_name = "WHAT", default_value = "ready")]
    what: String,
    #[command(flatten)]
    selected: Selected,
    /// How long to wait in total
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::age::parse)]
    timeout: u64,
}

enum Goal {
    Ready,
    There,
    Gone,
    Condition {
        name: String,
        status: String,
    },
    /// The JSONPath has this value, or any value if `value` is empty.
    Value {
        path: Template,
        value: String,
    },
}

fn goal(text: &str) -> Result<Goal, CtlError> {
    let refused = || {
        CtlError::Usage(format!(
            "--for {text}: expected ready, create, delete, condition=NAME[=STATUS], phase=PHASE or jsonpath=PATH[=VALUE]"
        ))
    };
    match text.split_once('=') {
        None if text == "ready" => Ok(Goal::Ready),
        None if text == "create" => Ok(Goal::There),
        None if text == "delete" => Ok(Goal::Gone),
        Some(("condition", rest)) => {
            let (name, status) = rest.split_once('=').unwrap_or((rest, "True"));
            Ok(Goal::Condition {
                name: name.to_owned(),
                status: status.to_owned(),
            })
        }
        // The syntax is kubectl's: --for=jsonpath='{.status.phase}'=Running
        Some(("jsonpath", rest)) => {
            let end = rest.rfind('}').ok_or_else(refused)?;
            let (path, value) = rest.split_at(end + 1);
            Ok(Goal::Value {
                path: template(path.trim_start_matches(['\'', '"']))?,
                value: value.trim_matches(['\'', '"', '=']).to_owned(),
            })
        }
        Some(("phase", phase)) => Ok(Goal::Value {
            path: template("{.status.phase}")?,
            value: phase.to_owned(),
        }),
        _ => Err(refused()),
    }
}

fn template(text: &str) -> Result<Template, CtlError> {
    text.parse::<Template>()
        .map_err(|error| CtlError::Usage(format!("--for jsonpath: {error}")))
}

/// Evaluates a predicate on an object. A missing object fails the wait.
fn judge(object: Option<&Object>, holds: impl FnOnce(&Object) -> bool) -> Progress {
    match object {
        None => Progress::Failed("not found".to_owned()),
        Some(object) if holds(object) => Progress::Reached,
        Some(_) => Progress::Waiting(String::new()),
    }
}

/// Waits for each object in turn, with one shared timeout.
pub(crate) async fn run(args: Wait, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let goal = goal(&args.what)?;
    let began = tokio::time::Instant::now();
    let keys = args.selected.keys(&args.targets, cluster).await?;
    if keys.is_empty() && !matches!(goal, Goal::Gone) {
        return Err(CtlError::refused("no matching objects found"));
    }
    for key in keys {
        let left = args.timeout.saturating_sub(began.elapsed().as_secs());
        match &goal {
            Goal::Ready => waiting::until_ready(cluster, &key, left, out).await?,
            Goal::Gone => {
                let uid = cluster
                    .find(key.clone())
                    .await?
                    .map(|object| object::meta(&object).uid.clone());
                if let Some(uid) = uid {
                    waiting::until_gone(cluster, &key, &uid, left, out).await?;
                }
            }
            Goal::There => {
                waiting::until(cluster, &key, "to be created", left, out, |object| match object {
                    Some(_) => Progress::Reached,
                    None => Progress::Waiting(String::new()),
                })
                .await?;
            }
            Goal::Condition { name, status } => {
                waiting::until(cluster, &key, &args.what, left, out, |object| {
                    judge(object, |object| {
                        rules::holds(object::conditions(object), name, status)
                    })
                })
                .await?;
            }
            Goal::Value { path, value } => {
                waiting::until(cluster, &key, &args.what, left, out, |object| {
                    judge(object, |object| {
                        // A missing value may appear later.
                        let found = path.fill(&model::write::json(object)).unwrap_or_default();
                        !found.is_empty() && (value.is_empty() || found == *value)
                    })
                })
                .await?;
            }
        }
        let word = if matches!(goal, Goal::Gone) {
            "gone"
        } else {
            "condition met"
        };
        out.line(format_args!("{} {word}", target::shown(&key)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_there_comes_to_nothing() {
        assert!(matches!(judge(None, |_| true), Progress::Failed(why) if why == "not found"));
        let pod = object::named(model::Kind::Pod, "default", "a");
        assert!(matches!(judge(Some(&pod), |_| false), Progress::Waiting(_)));
    }

    #[test]
    fn a_goal_is_read_as_kubectl_reads_it() {
        for (text, at, wanted) in [
            ("phase=Running", "Running", "Running"),
            ("jsonpath={.status.phase}=Running", "Running", "Running"),
            ("jsonpath='{.status.phase}'=Running", "Running", "Running"),
            ("jsonpath={.status.phase}", "Running", ""),
        ] {
            let Ok(Goal::Value { path, value }) = goal(text) else {
                panic!("{text} was not parsed as a JSONPath goal")
            };
            let filled = path.fill(&serde_json::json!({"status": {"phase": "Running"}}));
            assert_eq!((filled.unwrap().as_str(), value.as_str()), (at, wanted), "{text}");
        }
        assert!(matches!(goal("create"), Ok(Goal::There)));
        assert!(goal("jsonpath=.status.phase=Running").is_err());
    }
}
