//! Tests the resolution of variables, commands and arguments.

use super::*;
use proto::v1::{
    ConfigMap, ConfigMapEnvSource, ConfigMapKeySelector, EnvFromSource, EnvVar, ObjectFieldSelector,
    ObjectMeta, Secret, SecretEnvSource, SecretKeySelector,
};

use crate::ledger::Change;

fn pod() -> Pod {
    Pod {
        metadata: Some(ObjectMeta {
            name: "web".into(),
            namespace: "shop".into(),
            uid: "u1".into(),
            labels: [("app".to_owned(), "front".to_owned())].into(),
            ..ObjectMeta::default()
        }),
        ..Pod::default()
    }
}

fn configs() -> Configs {
    let meta = |name: &str| {
        Some(ObjectMeta {
            name: name.into(),
            namespace: "shop".into(),
            ..ObjectMeta::default()
        })
    };
    let map = ConfigMap {
        metadata: meta("settings"),
        data: [("colour", "green"), ("bad=key", "x")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        ..ConfigMap::default()
    };
    let secret = Secret {
        metadata: meta("login"),
        data: [
            ("user", &b"admin"[..]),
            ("password", b"hunter2"),
            ("key", &[0xff, 0xfe]),
            ("nul", b"a\0b"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_vec()))
        .into(),
        ..Secret::default()
    };
    let change = Change {
        config_maps: vec![map],
        secrets: vec![secret],
        ..Change::default()
    };
    Configs::default().with_change(&change).unwrap()
}

fn plain(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: name.into(),
        value: value.into(),
        value_from: None,
    }
}

fn from(name: &str, source: Source) -> EnvVar {
    EnvVar {
        name: name.into(),
        value: String::new(),
        value_from: Some(EnvVarSource { source: Some(source) }),
    }
}

fn key(name: &str, key: &str, optional: bool) -> Source {
    Source::ConfigMapKeyRef(ConfigMapKeySelector {
        name: name.into(),
        key: key.into(),
        optional: Some(optional),
    })
}

fn field_ref(path: &str) -> Source {
    Source::FieldRef(ObjectFieldSelector {
        api_version: "v1".into(),
        field_path: path.into(),
    })
}

fn run(container: &Container, image: &ImageConfig) -> Result<(Vec<String>, Vec<String>), EnvError> {
    let (pod, configs) = (pod(), configs());
    let links =
        ["STOCK_PORT", "COLOUR", "CATALOG_SERVICE_HOST"].map(|name| (name.to_owned(), "link".to_owned()));
    let sources = EnvSources {
        pod: &pod,
        configs: &configs,
        files: Default::default(),
        service_variables: &links.into(),
        host_ip: "10.0.0.1".into(),
        pod_ip: "10.244.0.2".into(),
        node_name: "n1",
        allocatable: &ResourceAmounts::default,
    };
    build_command_and_env(container, image, "web", &sources).map(|(line, env)| (line, env.lines()))
}

#[test]
fn command_and_args_override_the_image_like_kubernetes() {
    let image = ImageConfig {
        entrypoint: Some(vec!["/entry".into()]),
        cmd: Some(vec!["default".into()]),
        ..ImageConfig::default()
    };
    for (command, args, line) in [
        (&[][..], &[][..], &["/entry", "default"][..]),
        (&[], &["a"], &["/entry", "a"]),
        (&["sh"], &[], &["sh"]),
        (&["sh"], &["-c", "$(X)"], &["sh", "-c", "$(X)"]),
    ] {
        let container = Container {
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            args: args.iter().map(|word| (*word).to_owned()).collect(),
            ..Container::default()
        };
        assert_eq!(run(&container, &image).unwrap().0, line);
    }
    let nothing = run(&Container::default(), &ImageConfig::default());
    assert_eq!(nothing.unwrap_err(), EnvError::NoCommand);
}

#[test]
fn variables_come_from_all_their_sources_and_later_ones_win() {
    let container = Container {
        command: vec!["echo".into(), "$(COLOUR)/$(GREETING)/$(NONE)".into()],
        env_from: vec![EnvFromSource {
            prefix: "P_".into(),
            source: Some(env_from_source::Source::ConfigMapRef(ConfigMapEnvSource {
                name: "settings".into(),
                optional: None,
            })),
        }],
        env: vec![
            from("COLOUR", key("settings", "colour", false)),
            plain("GREETING", "hello $(COLOUR) $(LATER) $$(COLOUR)"),
            plain("LATER", "x"),
            plain("PLACE", "http://$(CATALOG_SERVICE_HOST)/"),
            plain("PATH", "/only"),
            from("APP", field_ref("metadata.labels['app']")),
            from("IP", field_ref("status.podIP")),
            from("GONE", key("settings", "absent", true)),
        ],
        ..Container::default()
    };
    let image = ImageConfig {
        env: Some(vec![
            "PATH=/image".into(),
            "LANG=C".into(),
            "STOCK_PORT=image".into(),
        ]),
        ..ImageConfig::default()
    };
    let (line, env) = run(&container, &image).unwrap();
    assert_eq!(line[1], "green/hello green $(LATER) $(COLOUR)/$(NONE)");
    for expected in [
        "PATH=/only",
        "HOSTNAME=web",
        "LANG=C",
        "STOCK_PORT=link",
        "CATALOG_SERVICE_HOST=link",
        "PLACE=http://link/",
        "P_colour=green",
        "COLOUR=green",
        "GREETING=hello green $(LATER) $(COLOUR)",
        "APP=front",
        "IP=10.244.0.2",
    ] {
        assert!(env.iter().any(|line| line == expected), "{expected} in {env:?}");
    }
    assert!(!env.iter().any(|line| line.starts_with("GONE")));
    assert_eq!(env.iter().filter(|line| line.starts_with("PATH=")).count(), 1);
}

#[test]
fn error_names_the_missing_object_or_key() {
    let with = |selector| Container {
        command: vec!["x".into()],
        env: vec![from("A", selector)],
        ..Container::default()
    };
    let message = |selector| {
        run(&with(selector), &ImageConfig::default())
            .unwrap_err()
            .to_string()
    };
    assert_eq!(
        message(key("absent", "k", false)),
        "configmap \"absent\" not found"
    );
    assert_eq!(
        message(key("settings", "k", false)),
        "couldn't find key k in ConfigMap shop/settings"
    );
}

#[test]
fn expansion_matches_kubernetes() {
    let get = |name: &str| match name {
        "A" => Some("1"),
        "B" => Some("$(A)"),
        _ => None,
    };
    for (text, expanded) in [
        ("$(A)", "1"),
        ("$(B)", "$(A)"),
        ("$$(A)", "$(A)"),
        ("$$$(A)", "$1"),
        ("$(C)", "$(C)"),
        ("$A ${A} $", "$A ${A} $"),
        ("$(A", "$(A"),
        ("a$(A)b$(A)", "a1b1"),
    ] {
        assert_eq!(
            expand(text, &mut ExpansionBudget::default(), get).unwrap(),
            expanded,
            "{text}"
        );
    }
}

#[test]
fn only_text_secrets_become_variables() {
    let secret = |name: &str, key: &str, optional: bool| EnvVar {
        name: "X".into(),
        value_from: Some(EnvVarSource {
            source: Some(Source::SecretKeyRef(SecretKeySelector {
                name: name.into(),
                key: key.into(),
                optional: Some(optional),
            })),
        }),
        ..EnvVar::default()
    };
    let container = |env: Vec<EnvVar>| Container {
        command: vec!["sh".into(), "$(X)".into()],
        env,
        ..Container::default()
    };
    let image = ImageConfig::default();
    let (line, env) = run(&container(vec![secret("login", "password", false)]), &image).unwrap();
    assert_eq!(line, ["sh", "hunter2"]);
    assert!(env.contains(&"X=hunter2".to_owned()), "{env:?}");
    for (name, key, optional, told) in [
        ("nope", "user", false, "secret \"nope\" not found"),
        (
            "login",
            "nope",
            false,
            "couldn't find key nope in Secret shop/login",
        ),
        (
            "login",
            "key",
            true,
            "key key in Secret shop/login cannot be an environment variable: it is not UTF-8, or contains NUL",
        ),
        (
            "login",
            "nul",
            false,
            "key nul in Secret shop/login cannot be an environment variable: it is not UTF-8, or contains NUL",
        ),
    ] {
        let refused = run(&container(vec![secret(name, key, optional)]), &image).unwrap_err();
        assert_eq!(refused.to_string(), told);
    }
    for (name, key) in [("nope", "user"), ("login", "nope")] {
        let (_, env) = run(&container(vec![secret(name, key, true)]), &image).unwrap();
        assert!(!env.iter().any(|line| line.starts_with("X=")), "{env:?}");
    }
    let whole = Container {
        env_from: vec![EnvFromSource {
            prefix: "S_".into(),
            source: Some(env_from_source::Source::SecretRef(SecretEnvSource {
                name: "login".into(),
                optional: None,
            })),
        }],
        ..container(Vec::new())
    };
    let (_, env) = run(&whole, &image).unwrap();
    let ours: Vec<&String> = env.iter().filter(|line| line.starts_with("S_")).collect();
    assert_eq!(ours, ["S_password=hunter2", "S_user=admin"]);
}

#[test]
fn optional_secret_is_required_until_the_first_sync() {
    let container = Container {
        command: vec!["sh".into()],
        env_from: vec![EnvFromSource {
            source: Some(env_from_source::Source::SecretRef(SecretEnvSource {
                name: "nope".into(),
                optional: Some(true),
            })),
            ..EnvFromSource::default()
        }],
        ..Container::default()
    };
    let pod = pod();
    let line = |configs: &Configs| {
        let sources = EnvSources {
            pod: &pod,
            configs,
            files: Default::default(),
            service_variables: &BTreeMap::new(),
            host_ip: String::new(),
            pod_ip: String::new(),
            node_name: "n1",
            allocatable: &ResourceAmounts::default,
        };
        build_command_and_env(&container, &ImageConfig::default(), "web", &sources).map(|(line, _)| line)
    };
    let untold = Configs::default();
    let refused = line(&untold).unwrap_err();
    assert_eq!(refused.to_string(), "secret \"nope\" not found");
    assert_eq!(
        line(&untold.with_change(&Change::default()).unwrap()).unwrap(),
        ["sh"]
    );
}

#[test]
fn image_can_remove_the_entrypoint_and_a_variable_of_its_base() {
    let image = ImageConfig {
        entrypoint: Some(vec![String::new()]),
        cmd: Some(vec!["sh".into()]),
        env: Some(vec!["DEBUG=1".into(), "DEBUG".into()]),
        ..ImageConfig::default()
    };
    let (line, env) = run(&Container::default(), &image).unwrap();
    assert_eq!(line, ["sh"]);
    assert!(!env.iter().any(|line| line.starts_with("DEBUG")), "{env:?}");
}

#[test]
fn variables_that_double_each_other_are_limited() {
    for (doublings, words, error) in [
        (20, 6, None),
        (20, 7, Some(EnvError::TooLarge)),
        (24, 1, Some(EnvError::TooLarge)),
    ] {
        let container = Container {
            command: vec!["$(A)".into(); words],
            env: [vec![plain("A", "x")], vec![plain("A", "$(A)$(A)"); doublings]].concat(),
            ..Container::default()
        };
        assert_eq!(run(&container, &ImageConfig::default()).err(), error);
    }
}
