//! Tests the choice of a container's cgroup path.

use super::*;

#[test]
fn cgroup_path_is_literal_unless_systemd_manages_it() {
    let mut config = Spec::default();
    let mut path = |text: &str, words: &[&str]| {
        let mut linux = config.linux().clone().unwrap_or_default();
        linux.set_cgroups_path(Some(text.into()));
        config.set_linux(Some(linux));
        let arguments = Arguments::parse(words.iter().map(Into::into).collect()).unwrap();
        resolve_cgroup_path(&config, "id", &arguments)
    };
    let ours = ["create", "id"];
    for (text, expected) in [
        ("libpod/x", "/libpod/x"),
        ("/docker/x", "/docker/x"),
        ("system.slice:docker:abc", "/system.slice:docker:abc"),
        ("", "/bulkhead-oci-id"),
    ] {
        assert_eq!(path(text, &ours).unwrap(), (PathBuf::from(expected), None));
    }
    let systemds = ["--systemd-cgroup", "create", "id"];
    let (scope, unit) = path("system.slice:docker:abc", &systemds).unwrap();
    assert_eq!(scope, Path::new("/system.slice/docker-abc.scope"));
    assert_eq!(unit.unwrap().scope, "docker-abc.scope");
    let cruns = ["--cgroup-manager=systemd", "create", "id"];
    assert!(path("system.slice:docker:abc", &cruns).unwrap().1.is_some());
    let error = path("/docker/x", &systemds).unwrap_err().to_string();
    assert!(error.contains("slice:prefix:name"), "{error}");
}
