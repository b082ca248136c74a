//! `ctl taint nodes NODE... KEY=VALUE:EFFECT KEY-`: adds and removes node taints.

use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Object, Taint};

use crate::change;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::selected::Selected;
use crate::target;

#[derive(clap::Args)]
pub(crate) struct Taints {
    /// Nodes as `nodes NODE...` or `node/NODE...`, followed by KEY=VALUE:EFFECT or KEY:EFFECT to add a taint, or KEY:EFFECT- or KEY- to
    /// remove one. EFFECT is NoSchedule, PreferNoSchedule or NoExecute
    #[arg(required = true, value_name = "node/NODE KEY=VALUE:EFFECT|KEY-")]
    words: Vec<String>,
    /// Allow replacing the value of an existing taint
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    selected: Selected,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// The change to one taint.
#[derive(Debug, PartialEq)]
enum Step {
    Set(Taint),
    /// An empty `effect` removes the key's taints of all effects.
    Remove {
        key: String,
        effect: String,
    },
}

/// Sets and removes taints.
pub(crate) async fn run(args: Taints, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (resources, steps) = split(&args.words)?;
    if steps.is_empty() {
        let message = "specify at least one taint: KEY=VALUE:EFFECT, or KEY- to remove it";
        return Err(CtlError::Usage(message.to_owned()));
    }
    let dry_run = args.dry_run == "server";
    let suffix = if dry_run { " (server dry run)" } else { "" };
    // The output uses kubectl's wording.
    let is_set = |step: &Step| matches!(step, Step::Set(_));
    let word = match (steps.iter().any(is_set), steps.iter().all(is_set)) {
        (true, true) => "tainted",
        (false, _) => "untainted",
        (true, false) => "modified",
    };
    for key in args.selected.keys(&resources, cluster).await? {
        let shown = target::shown(&key);
        if key.kind != Kind::Node.as_str() {
            return Err(CtlError::Usage(format!("only nodes have taints, not {shown}")));
        }
        let carry_out = |object: &mut Object| carry_out(object, &steps, args.overwrite);
        match change::one(cluster, &key, "taint", dry_run, carry_out).await? {
            true => out.line(format_args!("{shown} {word}{suffix}"))?,
            false => out.line(format_args!("{shown} already {word}"))?,
        }
    }
    Ok(())
}

fn carry_out(object: &mut Object, steps: &[Step], overwrite: bool) -> Result<(), CtlError> {
    let shown = object::display(object);
    let Some(Any::Node(node)) = &mut object.object else {
        return Err(CtlError::refused(
            "the cluster returned an object of an unexpected kind",
        ));
    };
    let taints = &mut node.spec.get_or_insert_default().taints;
    for step in steps {
        match step {
            Step::Set(new) => {
                let same = |there: &&mut Taint| there.key == new.key && there.effect == new.effect;
                match taints.iter_mut().find(same) {
                    None => taints.push(new.clone()),
                    Some(there) if there.value == new.value => {}
                    Some(there) if overwrite => there.value.clone_from(&new.value),
                    Some(there) => {
                        return Err(CtlError::refused(format!(
                            "{shown} has the taint {}={}:{} already, and --overwrite is not given",
                            there.key, there.value, there.effect
                        )));
                    }
                }
            }
            Step::Remove { key, effect } => {
                let before = taints.len();
                taints.retain(|there| there.key != *key || !(effect.is_empty() || there.effect == *effect));
                if taints.len() == before {
                    return Err(CtlError::refused(format!("{shown} has no taint `{key}`")));
                }
            }
        }
    }
    Ok(())
}

/// Splits the arguments into node references and changes, at the first taint.
fn split(words: &[String]) -> Result<(Vec<String>, Vec<Step>), CtlError> {
    let is_step = |word: &String| word.contains([':', '=']) || word.ends_with('-');
    let first = words.iter().position(is_step).unwrap_or(words.len());
    let (resources, steps) = words.split_at(first);
    let steps = steps.iter().map(|word| step(word));
    Ok((resources.to_vec(), steps.collect::<Result<_, _>>()?))
}

fn step(word: &str) -> Result<Step, CtlError> {
    let wrong = || {
        let message = format!("`{word}` is not KEY=VALUE:EFFECT, KEY:EFFECT, KEY:EFFECT- or KEY-");
        CtlError::Usage(message)
    };
    let (said, removes) = match word.strip_suffix('-') {
        Some(said) => (said, true),
        None => (word, false),
    };
    let (name, effect) = said.split_once(':').unwrap_or((said, ""));
    // The cluster validates the effect, and lists the valid ones in its error.
    let (key, value) = name.split_once('=').unwrap_or((name, ""));
    match (key, removes) {
        ("", _) => Err(wrong()),
        (_, false) if effect.is_empty() => Err(wrong()),
        (key, true) => Ok(Step::Remove {
            key: key.to_owned(),
            effect: effect.to_owned(),
        }),
        (key, false) => Ok(Step::Set(Taint {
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

    fn steps(text: &str) -> Vec<Step> {
        let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
        split(&words).unwrap().1
    }

    fn shown(object: &Object) -> Vec<String> {
        let spec = object::of::<proto::v1::Node>(object).unwrap().spec.as_ref();
        let taints = spec.into_iter().flat_map(|spec| &spec.taints);
        taints
            .map(|taint| format!("{}={}:{}", taint.key, taint.value, taint.effect))
            .collect()
    }

    #[test]
    fn taints_are_set_changed_when_asked_and_removed() {
        let mut node = object::named(Kind::Node, "", "n1");
        let mut run = |text: &str, overwrite| {
            let done = carry_out(&mut node, &steps(text), overwrite);
            done.map(|()| shown(&node)).map_err(|error| error.to_string())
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
            assert!(step(wrong).is_err(), "{wrong}");
        }
    }
}
