//! `ctl wait KIND/NAME --for CONDITION`.

use model::display::jsonpath::Template;
use model::object;
use model::rules::{self, Progress};
use proto::v1::Object;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::selection::SelectionArgs;
use crate::{target, watch_until};

#[derive(clap::Args)]
pub(crate) struct WaitArgs {
    /// Objects to wait for: KIND/NAME..., or a kind with -l or --all
    #[arg(required = true, value_name = "KIND/NAME")]
    targets: Vec<String>,
    /// Condition to wait for: `ready`, `create`, `delete`, `condition=NAME[=STATUS]`, `phase=PHASE` or `jsonpath=PATH[=VALUE]`
    #[arg(long = "for", value_name = "CONDITION", default_value = "ready")]
    what: String,
    #[command(flatten)]
    selected: SelectionArgs,
    /// How long to wait in total
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::age::parse_duration)]
    timeout: u64,
}

enum WaitCondition {
    Ready,
    Created,
    Deleted,
    Condition {
        name: String,
        status: String,
    },
    /// The JSONPath has this value, or any value if `value` is empty.
    JsonPath {
        path: Template,
        value: String,
    },
}

fn parse_condition(text: &str) -> Result<WaitCondition, CtlError> {
    let refused = || {
        CtlError::Usage(format!(
            "--for {text}: expected ready, create, delete, condition=NAME[=STATUS], phase=PHASE or jsonpath=PATH[=VALUE]"
        ))
    };
    match text.split_once('=') {
        None if text == "ready" => Ok(WaitCondition::Ready),
        None if text == "create" => Ok(WaitCondition::Created),
        None if text == "delete" => Ok(WaitCondition::Deleted),
        Some(("condition", rest)) => {
            let (name, status) = rest.split_once('=').unwrap_or((rest, "True"));
            Ok(WaitCondition::Condition {
                name: name.to_owned(),
                status: status.to_owned(),
            })
        }
        // The syntax is kubectl's: --for=jsonpath='{.status.phase}'=Running
        Some(("jsonpath", rest)) => {
            let end = rest.rfind('}').ok_or_else(refused)?;
            let (path, value) = rest.split_at(end + 1);
            Ok(WaitCondition::JsonPath {
                path: parse_template(path.trim_start_matches(['\'', '"']))?,
                value: value.trim_matches(['\'', '"', '=']).to_owned(),
            })
        }
        Some(("phase", phase)) => Ok(WaitCondition::JsonPath {
            path: parse_template("{.status.phase}")?,
            value: phase.to_owned(),
        }),
        _ => Err(refused()),
    }
}

fn parse_template(text: &str) -> Result<Template, CtlError> {
    text.parse::<Template>()
        .map_err(|error| CtlError::Usage(format!("--for jsonpath: {error}")))
}

/// Evaluates a predicate on an object. A missing object fails the wait.
fn evaluate(object: Option<&Object>, holds: impl FnOnce(&Object) -> bool) -> Progress {
    match object {
        None => Progress::Failed("not found".to_owned()),
        Some(object) if holds(object) => Progress::Reached,
        Some(_) => Progress::Waiting(String::new()),
    }
}

/// Waits for each object in turn, with one shared timeout.
pub(crate) async fn run(args: WaitArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let goal = parse_condition(&args.what)?;
    let began = tokio::time::Instant::now();
    let keys = args.selected.resolve_keys(&args.targets, cluster).await?;
    if keys.is_empty() && !matches!(goal, WaitCondition::Deleted) {
        return Err(CtlError::rejected("no matching objects found"));
    }
    for key in keys {
        let left = args.timeout.saturating_sub(began.elapsed().as_secs());
        match &goal {
            WaitCondition::Ready => watch_until::until_ready(cluster, &key, left, out).await?,
            WaitCondition::Deleted => {
                let uid = cluster
                    .find(key.clone())
                    .await?
                    .map(|object| object::meta(&object).uid.clone());
                if let Some(uid) = uid {
                    watch_until::until_deleted(cluster, &key, &uid, left, out).await?;
                }
            }
            WaitCondition::Created => {
                watch_until::until(cluster, &key, "to be created", left, out, |object| match object {
                    Some(_) => Progress::Reached,
                    None => Progress::Waiting(String::new()),
                })
                .await?;
            }
            WaitCondition::Condition { name, status } => {
                watch_until::until(cluster, &key, &args.what, left, out, |object| {
                    evaluate(object, |object| {
                        rules::has_condition(object::conditions(object), name, status)
                    })
                })
                .await?;
            }
            WaitCondition::JsonPath { path, value } => {
                watch_until::until(cluster, &key, &args.what, left, out, |object| {
                    evaluate(object, |object| {
                        // A missing value may appear later.
                        let found = path
                            .render(&crate::defaults::effective_json(object))
                            .unwrap_or_default();
                        !found.is_empty() && (value.is_empty() || found == *value)
                    })
                })
                .await?;
            }
        }
        let word = if matches!(goal, WaitCondition::Deleted) {
            "gone"
        } else {
            "condition met"
        };
        out.line(format_args!("{} {word}", target::display_key(&key)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_object_fails_the_wait() {
        assert!(matches!(evaluate(None, |_| true), Progress::Failed(why) if why == "not found"));
        let pod = object::with_key(model::Kind::Pod, "default", "a");
        assert!(matches!(evaluate(Some(&pod), |_| false), Progress::Waiting(_)));
    }

    #[test]
    fn condition_is_parsed_as_in_kubectl() {
        for (text, at, wanted) in [
            ("phase=Running", "Running", "Running"),
            ("jsonpath={.status.phase}=Running", "Running", "Running"),
            ("jsonpath='{.status.phase}'=Running", "Running", "Running"),
            ("jsonpath={.status.phase}", "Running", ""),
        ] {
            let Ok(WaitCondition::JsonPath { path, value }) = parse_condition(text) else {
                panic!("{text} was not parsed as a JSONPath goal")
            };
            let filled = path.render(&serde_json::json!({"status": {"phase": "Running"}}));
            assert_eq!((filled.unwrap().as_str(), value.as_str()), (at, wanted), "{text}");
        }
        assert!(matches!(parse_condition("create"), Ok(WaitCondition::Created)));
        assert!(parse_condition("jsonpath=.status.phase=Running").is_err());
    }
}
