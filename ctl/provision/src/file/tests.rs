//! Valid and invalid cluster files.

use super::*;

const HEAD: &str =
    "name: prod\nrelease: {from: release, unsigned: true}\nhosts:\n- {ssh: a, roles: [controller]}\n";

fn parse(text: &str) -> Result<ClusterFile, String> {
    parse::parse(Path::new("c.yaml"), text.as_bytes()).map_err(|errors| errors.join("\n"))
}

#[test]
fn host_settings_override_shared_ones_in_a_file_from_windows() {
    let more = "- {ssh: b, roles: [agent], address: 192.0.2.2, settings: {agent: {A: 2}}}\nsettings: {agent: {A: 1, B: true, C: $(x) y}}\n";
    let file = parse(&format!("\u{feff}{HEAD}{more}").replace('\n', "\r\n")).unwrap();
    let expected =
        serde_json::json!({ "A": "2", "B": "true", "BULKHEAD_NODE_ADDRESS": "192.0.2.2", "C": "$(x) y" });
    assert_eq!(serde_json::json!(file.hosts[1].roles[&Role::Agent]), expected);
}

#[test]
fn errors_have_a_position_and_quote_no_secret() {
    let mut failures = Vec::new();
    for (line, expected) in [
        ("hots: []", "5:1: unknown field; expected one of name"),
        ("name: again", "5:1: duplicate key"),
        ("- {ssh: a, roles: []}", "5:9: hosts[1].ssh: an earlier host"),
        ("- {ssh: b}", "5:9: hosts[1].roles: expected a list"),
        ("- {ssh: b, roles: }", "5:9: hosts[1].roles: expected a list"),
        (
            "- {ssh: b, roles: [worker]}",
            "5:20: hosts[1].roles: expected `controller`",
        ),
        ("- {name: -x, ssh: b, roles: []}", "5:10: hosts[1].name:"),
        ("- {address: b, ssh: b, roles: []}", "5:13: hosts[1].address:"),
        ("init: {podCIDR: 10.0.0.1/8}", "5:17: init.podCIDR: expected"),
        (
            "init: {podCIDR: 10.0.0.0/8}",
            "5:17: init: the podCIDR 10.0.0.0/8 overlaps",
        ),
        ("leaseMs: 6", "5:10: leaseMs: must be from 3000"),
        ("settings: {agent: {A: 1}}", "5:23: settings.agent: has no effect"),
        (
            "- {settings: {controller: {A: secret}}, ssh: b, roles: [agent]}",
            "5:31: hosts[1].settings.controller: has no effect",
        ),
        (
            "settings: {agent: {A: \"secret\\nB=1\"}}",
            "5:23: settings.agent.A: must not",
        ),
        (
            "settings: {agent: {A=secret: 1}}",
            "5:30: settings.agent.A: expected",
        ),
        ("settings: {controller: {BULKHEAD_LEASE_MS: 1}}", "set `leaseMs`"),
        ("settings: {agent: {BULKHEAD_LABEL: a=b}}", "`ctl label node/NAME"),
        (
            "addressPools: {lan: {addresses: [x]}}",
            "5:33: addressPools.lan.addresses",
        ),
        ("acmeIssuers: {ca: {directry: x}}", "did you mean `directory`"),
        (
            "backups: {schedule: \"a\\nb\", to: /b, keyFile: k}",
            "5:21: backups.schedule:",
        ),
        (
            "backups: {to: b, schedule: daily, keyFile: k}",
            "5:15: backups.to:",
        ),
        (
            "backups: {keyFile: k, to: /b, schedule: daily}",
            "5:20: backups.keyFile: cannot read k",
        ),
        (
            "backups: {keep: 0, keyFile: k, to: /b, schedule: daily}",
            "5:17: backups.keep:",
        ),
    ] {
        let error = parse(&format!("{HEAD}{line}\n")).err().unwrap_or_default();
        if !error.starts_with("c.yaml:") || !error.contains(expected) || error.contains("secret") {
            failures.push((line, error));
        }
    }
    assert_eq!(failures, []);
}

#[test]
fn controller_and_decision_on_the_signature_are_required() {
    let error = parse(&HEAD.replace("controller", "agent").replace("true", "false"))
        .err()
        .unwrap();
    assert!(
        error.contains("`keyFile`") && error.contains("at least one host"),
        "{error}"
    );
    assert!(parse("").is_err());
}

#[test]
fn unknown_upgrade_mode_is_refused() {
    let parse_mode = |mode| {
        parse(&HEAD.replace("true", &format!("true, upgrade: {mode}"))).map(|file| file.release.upgrade)
    };
    assert_eq!(parse_mode("hold"), Ok(UpgradeMode::Hold));
    assert!(
        parse_mode("later")
            .unwrap_err()
            .contains("2:51: release.upgrade: expected")
    );
}

#[test]
fn destinations_cannot_be_options_or_shell_syntax() {
    let accepts = |ssh| parse(&format!("{HEAD}- {{ssh: '{ssh}', roles: []}}")).is_ok();
    for ssh in [
        "web_1",
        "me@corp@h.example.com",
        "root@2001:db8::1",
        "ssh://me@h:2222",
    ] {
        assert!(accepts(ssh), "{ssh}");
    }
    for ssh in [
        "",
        "-v",
        "me@-v",
        "a b",
        "a;b",
        "$(a)",
        "`a`@h",
        "h:22",
        "ssh://h:x",
        "ssh://%2d@h",
        "@h",
    ] {
        assert!(!accepts(ssh), "{ssh}");
    }
}

#[test]
fn size_and_hosts_are_limited() {
    let with_hosts = |count| {
        parse(&(1..count).fold(HEAD.to_owned(), |text, n| {
            format!("{text}- {{ssh: h{n}, roles: []}}\n")
        }))
    };
    assert!(with_hosts(HOSTS_MAX).is_ok());
    assert!(with_hosts(HOSTS_MAX + 1).err().unwrap().contains("the limit is"));
    let error = ClusterFile::read(Path::new("/dev/zero"))
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("larger than"), "{error}");
}

#[test]
fn init_defaults_are_those_of_the_controller() {
    let (page, init) = (
        include_str!("../../../../docs/reference/bulkhead-controller.md"),
        InitSettings::default(),
    );
    for value in [init.pod_cidr, init.service_cidr, init.cluster_domain] {
        assert!(page.contains(&format!("Default: `{value}`")), "{value}");
    }
}

#[test]
fn example_in_the_reference_is_valid() {
    let page = include_str!("../../../../docs/reference/configuration.md");
    let example = page
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"))
        .unwrap();
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in [
        ("release.pub", "ssh-ed25519 AAAA"),
        ("backup.key", &"0".repeat(64)),
        ("s3.env", ""),
    ] {
        std::fs::write(directory.path().join(name), content).unwrap();
    }
    assert_eq!(
        parse::parse(&directory.path().join("c.yaml"), example.as_bytes()).err(),
        None
    );
}
