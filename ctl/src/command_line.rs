//! Parses the command line with kubectl compatibility: boolean flags accept `=true` and `=false`, and an unsupported kubectl command or
//! flag produces a hint with its equivalent.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::{ArgAction, Args, Command, FromArgMatches, Subcommand};
use model::{Kind, KindError};

use crate::{Cli, CtlCommand, GlobalArgs, SUBCOMMANDS};

const KUSTOMIZE_HINT: &str = "run `kustomize build DIR | ctl apply -f -`";
const SELECTOR_HINT: &str = "name one pod or workload, such as `ctl logs deploy/NAME`";
/// Unsupported kubectl commands and flags, as (parent command or empty for any, command or flag, hint).
const KUBECTL_HINTS: &[(&str, &str, &str)] = &[
    ("", "-k", KUSTOMIZE_HINT),
    ("", "--kustomize", KUSTOMIZE_HINT),
    ("", "kustomize", KUSTOMIZE_HINT),
    (
        "",
        "api-versions",
        "`ctl api-resources` shows the API version of each kind",
    ),
    (
        "",
        "proxy",
        "ctl uses gRPC; for the Kubernetes API, export credentials with `ctl config kubeconfig`",
    ),
    ("", "replace", "use `ctl apply -f FILE`"),
    (
        "config",
        "set-context",
        "contexts have no default namespace; select one for each command with -n",
    ),
    ("config", "set-cluster", "use `ctl config import FILE`"),
    ("logs", "-l", SELECTOR_HINT),
    ("logs", "--selector", SELECTOR_HINT),
    (
        "",
        "--server-side",
        "every apply is already server-side; omit the flag",
    ),
    (
        "",
        "--sort-by",
        "`ctl events` lists the newest last; to sort other rows, run `ctl get KIND --no-headers | sort -k COLUMN`",
    ),
    (
        "",
        "cluster-info",
        "use `ctl cluster members` and `ctl get nodes -o wide`",
    ),
    ("", "help", "use `ctl --help` or `ctl COMMAND --help`"),
    ("config", "view", "use `ctl config get-contexts`"),
    ("create", "pod", "use `ctl run NAME --image IMAGE`"),
    ("events", "--for", "use `ctl events KIND/NAME`"),
];

/// Parses a command line. The first element is the program name.
pub(crate) fn parse(argv: &[OsString]) -> Result<Cli, Error> {
    let by = |command| Cli::from_arg_matches(&allow_boolean_values(command).try_get_matches_from(argv)?);
    // Help and errors need the command definition with all subcommands.
    let read = by(minimal_command(argv)).or_else(|_| by(crate::full_command()));
    read.or_else(|error| match error.kind() {
        // Help shows plain flags, without the `=true` form.
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Cli::from_arg_matches(&crate::full_command().try_get_matches_from(argv)?)
        }
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => {
            Err(kubectl_hint(&error, argv).unwrap_or(error))
        }
        _ => Err(error),
    })
}

/// Builds a command with only the subcommands that the arguments name. Building all of them takes as long as an API call.
fn minimal_command(argv: &[OsString]) -> Command {
    let argv = argv.iter().filter_map(|word| word.to_str());
    let named: BTreeSet<&str> = argv.filter(|word| CtlCommand::has_subcommand(word)).collect();
    let verbs = named.into_iter().filter_map(|word| {
        let case = word.replace('-', "");
        let (_, arguments) = SUBCOMMANDS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(&case))?;
        Some(arguments(Command::new(&*word.to_owned().leak())))
    });
    GlobalArgs::augment_args(Command::new("ctl"))
        .disable_help_subcommand(true)
        .subcommands(verbs)
}

/// Lets each boolean flag take a value. The value requires `=`, so `-it` and `--wait pod/web` keep their meaning.
fn allow_boolean_values(command: Command) -> Command {
    let command = command.mut_args(|argument| {
        if matches!(argument.get_action(), ArgAction::SetTrue) {
            argument
                .num_args(0..=1)
                .require_equals(true)
                .value_name("true|false")
        } else {
            argument
        }
    });
    command.mut_subcommands(allow_boolean_values)
}

/// Replaces clap's error for an unknown argument with a hint, if the argument is an unsupported kubectl command, flag or kind.
fn kubectl_hint(error: &Error, argv: &[OsString]) -> Option<Error> {
    let unknown = error
        .get(ContextKind::InvalidArg)
        .or_else(|| error.get(ContextKind::InvalidSubcommand))?;
    let ContextValue::String(unknown) = unknown else {
        return None;
    };
    let flag = error.kind() == ErrorKind::UnknownArgument;
    let creates = argv.iter().any(|word| word == "create");
    if let (false, true, Err(known @ KindError::Unsupported { .. })) = (flag, creates, Kind::parse(unknown)) {
        return Some(Error::raw(error.kind(), format!("{known}\n")));
    }
    let (_, word, hint) = KUBECTL_HINTS.iter().find(|(verb, word, _)| {
        word == unknown
            && word.starts_with('-') == flag
            && (verb.is_empty() || argv.iter().any(|given| given.to_str() == Some(*verb)))
    })?;
    let message = format!("`{word}` is not supported: {hint}\n");
    Some(Error::raw(error.kind(), message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_line(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn boolean_flags_accept_optional_true_or_false() {
        allow_boolean_values(crate::full_command()).debug_assert();
        let flag = |line: &str, name: &str| {
            let matches = allow_boolean_values(crate::full_command()).try_get_matches_from(split_line(line));
            let matches = matches.unwrap_or_else(|error| panic!("{line}: {error}"));
            let (_, verb) = matches.subcommand().unwrap();
            verb.get_flag(name)
        };
        assert!(flag("ctl get pods --no-headers", "no_headers"));
        assert!(flag("ctl get pods --no-headers=true", "no_headers"));
        assert!(!flag("ctl get pods --no-headers=false", "no_headers"));
        assert!(!flag("ctl get pods", "no_headers"));
        assert!(!flag("ctl delete --wait=false pod web", "wait"));
        assert!(flag("ctl delete --wait pod web", "wait"));
        for name in ["stdin", "tty"] {
            assert!(flag("ctl exec -it web -- sh", name), "{name}");
        }
    }

    #[test]
    fn no_hint_names_an_existing_subcommand() {
        let command = crate::full_command();
        for (verb, word, _) in KUBECTL_HINTS.iter().filter(|(_, word, _)| !word.starts_with('-')) {
            let place = match *verb {
                "" => Some(&command),
                verb => command.find_subcommand(verb),
            };
            let found = place.and_then(|place| place.find_subcommand(word));
            assert!(found.is_none(), "{verb} {word}");
        }
    }

    #[test]
    fn unsupported_kubectl_usage_produces_a_hint() {
        for (line, answer) in [
            ("ctl apply -k dir", "kustomize build"),
            ("ctl replace -f web.yaml", "ctl apply -f FILE"),
            ("ctl config set-context --current --namespace=shop", "with -n"),
            ("ctl logs -l app=web", "deploy/NAME"),
            ("ctl help apply", "ctl COMMAND --help"),
            ("ctl get events --sort-by=.lastTimestamp", "newest last"),
        ] {
            let Err(error) = parse(&split_line(line)) else {
                panic!("`{line}` was accepted")
            };
            assert!(error.to_string().contains(answer), "{line}: {error}");
            assert!(error.use_stderr(), "{line}");
        }
        let Err(help) = parse(&split_line("ctl get --help")) else {
            panic!("--help was parsed as a command")
        };
        assert!(!help.to_string().contains("true|false"), "{help}");
    }

    #[test]
    fn minimal_command_matches_the_full_definition() {
        let shape = |verb: &Command| {
            verb.clone()
                .about(None)
                .long_about(None)
                .after_help(None)
                .render_long_help()
                .to_string()
        };
        for verb in crate::full_command().get_subcommands() {
            let alone = minimal_command(&split_line(&format!("ctl -n shop {0} {0}", verb.get_name())));
            let alone: Vec<_> = alone.get_subcommands().map(shape).collect();
            assert_eq!(alone, [shape(verb)]);
        }
    }
}
