//! A single-pass command line parser. Flags may appear before and after the subcommand and the container ID.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::{OciError, invalid};

/// Flags with a value, in any command.
const VALUE_FLAGS: &[&str] = &[
    "root",
    "log",
    "log-format",
    "rootless",
    "criu",
    "bundle",
    "pid-file",
    "console-socket",
    "preserve-fds",
    "process",
    "format",
    "cwd",
    "env",
    "user",
    "apparmor",
    "process-label",
    "cap",
    "pidfd-socket",
    "resources",
    "interval",
    "additional-gids",
    "cgroup",
    "blkio-weight",
    "cpu-period",
    "cpu-quota",
    "cpu-burst",
    "cpu-share",
    "cpu-rt-period",
    "cpu-rt-runtime",
    "cpu-idle",
    "cpuset-cpus",
    "cpuset-mems",
    "memory",
    "memory-reservation",
    "memory-swap",
    "kernel-memory",
    "kernel-memory-tcp",
    "pids-limit",
    "l3-cache-schema",
    "mem-bw-schema",
    "image-path",
    "work-path",
    // crun-specific flags.
    "cgroup-manager",
    "config",
    "regex",
];
/// Flags without a value.
const SWITCHES: &[&str] = &[
    "debug",
    "systemd-cgroup",
    "version",
    "help",
    "no-pivot",
    "no-new-keyring",
    "no-subreaper",
    "keep",
    "detach",
    "tty",
    "force",
    "all",
    "quiet",
    "stats",
    "no-new-privs",
    "ignore-paused",
    "leave-running",
    "file-locks",
];
const SHORT_FLAGS: &[(&str, &str)] = &[
    ("b", "bundle"),
    ("p", "process"),
    ("d", "detach"),
    ("t", "tty"),
    ("f", "force"),
    ("a", "all"),
    ("q", "quiet"),
    ("e", "env"),
    ("u", "user"),
    ("g", "additional-gids"),
    ("c", "cap"),
    ("r", "resources"),
    ("v", "version"),
    ("h", "help"),
];

/// Returns the long name of a flag. The meaning of `-f` depends on the subcommand.
fn long_flag_name<'a>(name: &'a str, subcommand: Option<&str>) -> &'a str {
    match (name, subcommand) {
        ("f", Some("list" | "ps")) => return "format",
        ("f", Some("create" | "run")) => return "config",
        _ => {}
    }
    SHORT_FLAGS
        .iter()
        .find(|(short, _)| *short == name)
        .map_or(name, |(_, long)| long)
}

/// The parsed command line.
#[derive(Debug, Default)]
pub(super) struct Arguments {
    /// The subcommand, if any.
    pub(super) subcommand: Option<String>,
    /// The positional arguments.
    pub(super) positionals: Vec<String>,
    values: BTreeMap<String, Vec<String>>,
}

impl Arguments {
    pub(super) fn parse(arguments: Vec<OsString>) -> Result<Self, OciError> {
        let mut parsed = Arguments::default();
        let mut rest = arguments.into_iter().map(|argument| {
            argument
                .into_string()
                .map_err(|argument| invalid(format!("argument {argument:?} is not UTF-8")))
        });
        while let Some(argument) = rest.next() {
            let argument = argument?;
            // In `exec ID PROGRAM ...`, everything from the program on belongs to the program. `ps ID OPTIONS` is the same,
            // except for `--format`.
            let own =
                matches!(parsed.subcommand.as_deref(), Some("exec" | "ps")) && !parsed.positionals.is_empty();
            let options = parsed.subcommand.as_deref() == Some("ps") && !argument.starts_with("--");
            if argument == "--" {
                parsed.positionals.extend(rest.collect::<Result<Vec<_>, _>>()?);
                break;
            }
            let is_program = own && (!argument.starts_with('-') || options || parsed.positionals.len() > 1);
            if is_program {
                parsed.positionals.push(argument);
                parsed.positionals.extend(rest.collect::<Result<Vec<_>, _>>()?);
                break;
            }
            let Some(flag) = argument
                .strip_prefix("--")
                .or_else(|| argument.strip_prefix('-'))
                .filter(|f| !f.is_empty())
            else {
                match parsed.subcommand {
                    None => parsed.subcommand = Some(argument),
                    Some(_) => parsed.positionals.push(argument),
                }
                continue;
            };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            let long = long_flag_name(name, parsed.subcommand.as_deref());
            // The last argument of `kill` is a signal, which may look like a flag (`-9`).
            if parsed.subcommand.as_deref() == Some("kill") && name.bytes().all(|byte| byte.is_ascii_digit())
            {
                parsed.positionals.push(name.to_owned());
                continue;
            }
            // `--rootless` takes a value as a global flag, but is a switch for `spec`.
            let switch = long == "rootless" && parsed.subcommand.as_deref() == Some("spec");
            let value = if VALUE_FLAGS.contains(&long) && !switch {
                match value {
                    Some(value) => value,
                    None => rest
                        .next()
                        .ok_or_else(|| invalid(format!("flag needs an argument: --{long}")))??,
                }
            } else if SWITCHES.contains(&long) || switch {
                value.unwrap_or_else(|| "true".to_owned())
            } else {
                return Err(invalid(format!("flag provided but not defined: --{long}")));
            };
            parsed.values.entry(long.to_owned()).or_default().push(value);
        }
        Ok(parsed)
    }

    /// The last value of a flag.
    pub(super) fn value(&self, flag: &str) -> Option<&str> {
        self.values.get(flag)?.last().map(String::as_str)
    }

    /// Returns the last value of a flag. As in runc, an empty value counts as absent, because scripts pass unset variables.
    pub(super) fn non_empty_value(&self, flag: &str) -> Option<&str> {
        self.value(flag).filter(|text| !text.is_empty())
    }

    /// Every value of a flag.
    pub(super) fn values(&self, flag: &str) -> &[String] {
        self.values.get(flag).map_or(&[], Vec::as_slice)
    }

    /// Whether a switch is on.
    pub(super) fn is_enabled(&self, flag: &str) -> bool {
        matches!(self.value(flag), Some("true" | "t" | "T" | "TRUE" | "True" | "1"))
    }

    /// Parses a numeric flag.
    pub(super) fn number<T: std::str::FromStr>(&self, flag: &str) -> Result<Option<T>, OciError> {
        let parse = |text: &str| {
            text.parse()
                .map_err(|_| invalid(format!("invalid value {text:?} for flag --{flag}")))
        };
        self.non_empty_value(flag).map(parse).transpose()
    }

    /// Validates the number of positional arguments.
    pub(super) fn check_positional_count(&self, least: usize, most: usize) -> Result<(), OciError> {
        let subcommand = self.subcommand.as_deref().unwrap_or_default();
        match self.positionals.len() {
            count if count < least && least == 1 && most == 1 => Err(invalid(format!(
                "{subcommand:?} requires exactly 1 argument: container id cannot be empty"
            ))),
            count if count < least => Err(invalid(format!(
                "{subcommand:?} requires a minimum of {least} arguments"
            ))),
            count if count > most => Err(invalid(format!(
                "{subcommand:?} requires at most {most} arguments, not {count}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the validated container ID.
    pub(super) fn id(&self) -> Result<&str, OciError> {
        let Some(id) = self.positionals.first() else {
            return Err(invalid("container id cannot be empty"));
        };
        runtime::container_id::validate(id).map_err(|reason| {
            // Use crun's wording where it applies.
            match id
                .chars()
                .find(|letter| !letter.is_ascii_alphanumeric() && !"_+-.".contains(*letter))
            {
                Some(letter) => invalid(format!(
                    "invalid character `{letter}` in the ID {id:?}: it {reason}"
                )),
                None => invalid(format!("invalid container id {id:?}: it {reason}")),
            }
        })?;
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, OciError> {
        Arguments::parse(line.split_whitespace().map(OsString::from).collect())
    }

    #[test]
    fn flags_are_accepted_before_and_after_the_id() {
        for line in [
            "--root /r --log=l create --bundle /b --pid-file p ID",
            "--root=/r --log l create ID -b /b --pid-file=p",
        ] {
            let arguments = parse(line).unwrap();
            assert_eq!(arguments.subcommand.as_deref(), Some("create"));
            assert_eq!(arguments.id().unwrap(), "ID");
            assert_eq!(arguments.value("bundle"), Some("/b"));
            assert_eq!(
                (arguments.value("root"), arguments.value("log")),
                (Some("/r"), Some("l"))
            );
        }
    }

    #[test]
    fn arguments_after_the_exec_program_are_passed_through() {
        let arguments = parse("exec -t ID --env A=b ls -l --root x").unwrap();
        assert_eq!(arguments.positionals, ["ID", "ls", "-l", "--root", "x"]);
        assert_eq!(arguments.values("env"), ["A=b"]);
        assert!(arguments.is_enabled("tty") && arguments.value("root").is_none());
    }

    #[test]
    fn short_flag_meaning_depends_on_the_subcommand() {
        assert_eq!(parse("list -f json").unwrap().value("format"), Some("json"));
        assert!(parse("delete -f ID").unwrap().is_enabled("force"));
        assert_eq!(parse("run -f c.json ID").unwrap().value("config"), Some("c.json"));
        let ps = parse("ps ID -e -f").unwrap();
        assert_eq!(ps.positionals, ["ID", "-e", "-f"]);
        let ps = parse("ps ID --format json").unwrap();
        assert_eq!((ps.positionals.len(), ps.value("format")), (1, Some("json")));
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert!(parse("state a b").unwrap().check_positional_count(1, 1).is_err());
        assert!(parse("state").unwrap().check_positional_count(1, 1).is_err());
        assert!(
            parse("update --cpu-quota x ID")
                .unwrap()
                .number::<i64>("cpu-quota")
                .is_err()
        );
        assert!(parse("create --frobnicate ID").is_err());
        assert!(parse("create --bundle").is_err());
        assert_eq!(
            parse("create --pid-file= ID")
                .unwrap()
                .non_empty_value("pid-file"),
            None
        );
        assert!(parse("create ../x").unwrap().id().is_err());
        assert!(parse("create").unwrap().id().is_err());
        assert_eq!(parse("kill ID -9").unwrap().positionals, ["ID", "9"]);
    }
}
