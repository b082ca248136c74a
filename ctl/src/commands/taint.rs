//! `ctl taint nodes NODE... KEY=VALUE:EFFECT KEY-`: adds and removes node taints.

use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Object, Taint};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::selection::SelectionArgs;
use crate::target;
use crate::update;

#[derive(clap::Args)]
pub(crate) struct TaintArgs {
    /// Nodes as `nodes NODE...` or `node/NODE...`, followed by KEY=VALUE:EFFECT or KEY:EFFECT to add a taint, or KEY:EFFECT- or KEY- to
    /// remove one. EFFECT is NoSchedule, PreferNoSchedule or NoExecute
    #[arg(required = true, value_name = "node/NODE KEY=VALUE:EFFECT|KEY-")]
    words: Vec<String>,
    /// Allow replacing the value of an existing taint
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    selected: SelectionArgs,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// The change to one taint.
#[derive(Debug, PartialEq)]
enum TaintChange {
    Set(Taint),
    /// An empty `effect` removes the key's taints of all effects.
    Remove {
        key: String,
        effect: String,
    },
}

/// Sets and removes taints.
pub(crate) async fn run(args: TaintArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (resources, steps) = parse_arguments(&args.words)?;
    if steps.is_empty() {
        let message = "specify at least one taint: KEY=VALUE:EFFECT, or KEY- to remove it";
        return Err(CtlError::Usage(message.to_owned()));
    }
    let dry_run = args.dry_run == "server";
    let suffix = if dry_run { " (server dry run)" } else { "" };
    // The output uses kubectl's wording.
    let is_set = |step: &TaintChange| matches!(step, TaintChange::Set(_));
    let word = match (steps.iter().any(is_set), steps.iter().all(is_set)) {
        (true, true) => "tainted",
        (false, _) => "untainted",
        (true, false) => "modified",
    };
    for key in args.selected.resolve_keys(&resources, cluster).await? {
        let shown = target::display_key(&key);
        if key.kind != Kind::Node.as_str() {
            return Err(CtlError::Usage(format!("only nodes have taints, not {shown}")));
        }
        let modify = |object: &mut Object| apply_changes(object, &steps, args.overwrite);
        match update::update_object(cluster, &key, "taint", dry_run, modify).await? {
            true => out.line(format_args!("{shown} {word}{suffix}"))?,
            false => out.line(format_args!("{shown} already {word}"))?,
        }
    }
    Ok(())
}

fn apply_changes(object: &mut Object, steps: &[TaintChange], overwrite: bool) -> Result<(), CtlError> {
    let shown = object::display(object);
    let Some(Any::Node(node)) = &mut object.object else {
        return Err(CtlError::rejected(
            "the cluster returned an object of an unexpected kind",
        ));
    };
    let taints = &mut node.spec.get_or_insert_default().taints;
    for step in steps {
        match step {
            TaintChange::Set(new) => {
                let same = |existing: &&mut Taint| existing.key == new.key && existing.effect == new.effect;
                match taints.iter_mut().find(same) {
                    None => taints.push(new.clone()),
                    Some(existing) if existing.value == new.value => {}
                    Some(existing) if overwrite => existing.value.clone_from(&new.value),
                    Some(existing) => {
                        return Err(CtlError::rejected(format!(
                            "{shown} has the taint {}={}:{} already, and --overwrite is not given",
                            existing.key, existing.value, existing.effect
                        )));
                    }
                }
            }
            TaintChange::Remove { key, effect } => {
                let before = taints.len();
                taints.retain(|existing| {
                    existing.key != *key || !(effect.is_empty() || existing.effect == *effect)
                });
                if taints.len() == before {
                    return Err(CtlError::rejected(format!("{shown} has no taint `{key}`")));
                }
            }
        }
    }
    Ok(())
}

/// Splits the arguments into node references and changes, at the first taint.
fn parse_arguments(words: &[String]) -> Result<(Vec<String>, Vec<TaintChange>), CtlError> {
    let is_step = |word: &String| word.contains([':', '=']) || word.ends_with('-');
    let first = words.iter().position(is_step).unwrap_or(words.len());
    let (resources, steps) = words.split_at(first);
    let steps = steps.iter().map(|word| parse_change(word));
    Ok((resources.to_vec(), steps.collect::<Result<_, _>>()?))
}

fn parse_change(word: &str) -> Result<TaintChange, CtlError> {
    let wrong = || {
        let message = format!("`{word}` is not KEY=VALUE:EFFECT, KEY:EFFECT, KEY:EFFECT- or KEY-");
        CtlError::Usage(message)
    };
    let (spec, removes) = match word.strip_suffix('-') {
        Some(spec) => (spec, true),
        None => (word, false),
    };
    let (name, effect) = spec.split_once(':').unwrap_or((spec, ""));
    // The cluster validates the effect, and lists the valid ones in its error.
    let (key, value) = name.split_once('=').unwrap_or((name, ""));
    match (key, removes) {
        ("", _) => Err(wrong()),
        (_, false) if effect.is_empty() => Err(wrong()),
        (key, true) => Ok(TaintChange::Remove {
            key: key.to_owned(),
            effect: effect.to_owned(),
        }),
        (key, false) => Ok(TaintChange::Set(Taint {
            key: key.to_owned(),
            value: value.to_owned(),
            effect: effect.to_owned(),
            time_added: None,
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_taint_changes(text: &str) -> Vec<TaintChange> {
        let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
        parse_arguments(&words).unwrap().1
    }

    fn formatted_taints(object: &Object) -> Vec<String> {
        let spec = object::of::<proto::v1::Node>(object).unwrap().spec.as_ref();
        let taints = spec.into_iter().flat_map(|spec| &spec.taints);
        taints
            .map(|taint| format!("{}={}:{}", taint.key, taint.value, taint.effect))
            .collect()
    }

    #[test]
    fn taints_are_added_overwritten_and_removed() {
        let mut node = object::with_key(Kind::Node, "", "n1");
        let mut run = |text: &str, overwrite| {
            let done = apply_changes(&mut node, &parse_taint_changes(text), overwrite);
            done.map(|()| formatted_taints(&node))
                .map_err(|error| error.to_string())
        };
        let set = run("nodes n1 gpu=a:NoSchedule gpu:NoExecute old=:NoSchedule", false);
        assert_eq!(
            set.unwrap(),
            ["gpu=a:NoSchedule", "gpu=:NoExecute", "old=:NoSchedule"]
        );
        let refused = run("nodes n1 gpu=b:NoSchedule", false).unwrap_err();
        assert!(refused.contains("gpu=a:NoSchedule already"), "{refused}");
        let changed = run("nodes n1 gpu=b:NoSchedule old-", true);
        assert_eq!(changed.unwrap(), ["gpu=b:NoSchedule", "gpu=:NoExecute"]);
        assert_eq!(
            run("nodes n1 gpu:NoExecute-", false).unwrap(),
            ["gpu=b:NoSchedule"]
        );
        assert!(
            run("nodes n1 gone-", false)
                .unwrap_err()
                .contains("no taint `gone`")
        );
    }

    #[test]
    fn a_taint_needs_a_key_and_an_effect() {
        for wrong in ["gpu=a", "gpu:", ":NoSchedule", "-", "=a:NoSchedule"] {
            assert!(parse_change(wrong).is_err(), "{wrong}");
        }
    }
}
