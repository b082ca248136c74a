//! Completes the commands that messages suggest, so that a pasted command acts on the object that the message is about.
//!
//! A message writes a command in backquotes, such as `` `ctl delete pvc/data` ``. The code that knows the object adds its namespace, and
//! the client adds the flags that select the cluster. A flag that a command already has is kept.

use std::borrow::Cow;

use crate::{Kind, default};

/// The commands that use no configuration file.
const LOCAL_VERBS: [&str; 2] = ["api-resources", "check"];
/// The commands that change the configuration file, and name their context in an operand.
const CONFIG_VERBS: [&str; 2] = ["config", "dev"];
/// The commands that are about nodes, controllers or credentials.
const CLUSTER_VERBS: [&str; 8] = [
    "auth", "cluster", "cordon", "drain", "image", "taint", "token", "uncordon",
];
/// The commands whose operand is the name of a pod, even if that is also the name of a kind.
const POD_VERBS: [&str; 3] = ["debug", "exec", "logs"];

/// The values of the global flags of `ctl` that suggested commands need.
#[derive(Clone, Debug, Default)]
pub struct CommandScope {
    /// The value of `-n`.
    pub namespace: Option<String>,
    /// The value of `--context`.
    pub context: Option<String>,
    /// The value of `--config`.
    pub config: Option<String>,
}

impl CommandScope {
    /// Adds the missing flags to each command in a message.
    pub fn complete(&self, message: &str) -> String {
        let (mut completed, mut rest) = (String::with_capacity(message.len()), message);
        while let Some((before, after)) = rest.split_once("`ctl ")
            && let Some((arguments, after)) = after.split_once('`')
        {
            // The words after `--` belong to the program in the container.
            let (own, program) = arguments.split_at(arguments.find(" -- ").unwrap_or(arguments.len()));
            completed.extend([before, "`ctl ", own, &self.missing_flags(own), program, "`"]);
            rest = after;
        }
        completed + rest
    }

    fn missing_flags(&self, arguments: &str) -> String {
        let words: Vec<&str> = arguments.split(' ').collect();
        // A single word names a command, and is not meant to be pasted.
        let [verb, _, ..] = words[..] else {
            return String::new();
        };
        if LOCAL_VERBS.contains(&verb) || words.contains(&"--help") {
            return String::new();
        }
        let contacts_cluster = !CONFIG_VERBS.contains(&verb);
        let is_namespaced = contacts_cluster
            && !CLUSTER_VERBS.contains(&verb)
            && !words.contains(&"-A")
            && !names_only_cluster_kinds(verb, &words[1..]);
        let namespace = self.namespace.as_ref();
        let namespace =
            namespace.filter(|name| is_namespaced && !name.is_empty() && *name != default::NAMESPACE);
        [
            ("-n", namespace),
            ("--context", self.context.as_ref().filter(|_| contacts_cluster)),
            ("--config", self.config.as_ref()),
        ]
        .into_iter()
        .filter(|(flag, _)| !words.contains(flag))
        .filter_map(|(flag, value)| Some(format!(" {flag} {}", quote(value?))))
        .collect()
    }
}

/// Adds a namespace to each command in a message.
pub fn in_namespace(message: &str, namespace: &str) -> String {
    let scope = CommandScope {
        namespace: Some(namespace.to_owned()),
        ..CommandScope::default()
    };
    scope.complete(message)
}

/// Returns the arguments that select an object, given as `KIND/NAME`, whatever the namespace of the reader's command was.
pub fn target(subject: &str, namespace: &str) -> String {
    match namespace {
        "" => quote(subject).into_owned(),
        _ => format!("{} -n {}", quote(subject), quote(namespace)),
    }
}

/// Quotes a word for a POSIX shell (Shell Command Language, 2.2.2). The names of roles and contexts may contain almost any character.
fn quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "%+,-./:@_".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    // A literal backquote would end the command within its message.
    let escaped = word
        .replace('\'', r"'\''")
        .replace('`', r#"'"$(printf '\140')"'"#);
    Cow::Owned(format!("'{escaped}'"))
}

/// Whether the operands, `KIND ...` or `KIND/NAME...`, have no namespace. An unknown kind may have one.
fn names_only_cluster_kinds(verb: &str, words: &[&str]) -> bool {
    if POD_VERBS.contains(&verb) {
        return false;
    }
    let others = words.iter().skip(1).take_while(|word| !word.starts_with('-'));
    let others = others.filter(|word| word.contains('/') && !word.contains('='));
    words.iter().take(1).chain(others).all(|operand| {
        let kind = operand.split_once('/').map_or(*operand, |(kind, _)| kind);
        Kind::parse(kind).is_ok_and(|kind| !kind.namespaced())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_get_exactly_the_flags_that_they_lack() {
        let scope = CommandScope {
            namespace: Some("shop".to_owned()),
            context: Some("eu 1".to_owned()),
            config: None,
        };
        for (command, flags) in [
            ("delete node/n1 pvc/data", " -n shop --context 'eu 1'"),
            ("logs web -c main", " -n shop --context 'eu 1'"),
            ("logs node -c main", " -n shop --context 'eu 1'"),
            ("rollout undo deployment/web", " -n shop --context 'eu 1'"),
            ("delete widget/a", " -n shop --context 'eu 1'"),
            ("why pdb/a -n other", " --context 'eu 1'"),
            ("label node/n1 example.com/disk=ssd", " --context 'eu 1'"),
            ("create namespace shop", " --context 'eu 1'"),
            ("get volumerestores -A", " --context 'eu 1'"),
            ("cluster remove c2", " --context 'eu 1'"),
            ("dev down", ""),
            ("scale", ""),
        ] {
            let completed = scope.complete(&format!("a ` b `ctl {command}`, `ctl {command}` `ctl c"));
            assert_eq!(
                completed,
                format!("a ` b `ctl {command}{flags}`, `ctl {command}{flags}` `ctl c")
            );
            assert_eq!(scope.complete(&completed), completed);
        }
        assert_eq!(
            in_namespace("`ctl exec a -- head -n 1`", "shop"),
            "`ctl exec a -n shop -- head -n 1`"
        );
        assert_eq!(in_namespace("`ctl logs a`", "default"), "`ctl logs a`");
    }

    #[test]
    fn a_shell_reads_any_name_as_one_word() {
        for subject in [
            "role/a b",
            "role/a;echo",
            "role/it's",
            "role/$HOME*",
            "role/`echo`",
            "role/\"\\",
        ] {
            let arguments = target(subject, "default");
            assert!(!arguments.contains('`'), "{arguments}");
            let mut shell = std::process::Command::new("sh");
            let output = shell
                .args(["-c", &format!("printf '%s|' {arguments}")])
                .output()
                .unwrap();
            assert_eq!(
                String::from_utf8(output.stdout).unwrap(),
                format!("{subject}|-n|default|")
            );
        }
    }

    #[test]
    fn context_is_deleted_from_the_file_that_the_message_is_about() {
        let scope = CommandScope {
            namespace: Some("shop".to_owned()),
            context: Some("eu".to_owned()),
            config: Some("lab.yaml".to_owned()),
        };
        assert_eq!(
            scope.complete("`ctl config delete-context ann`"),
            "`ctl config delete-context ann --config lab.yaml`"
        );
    }
}
