use super::*;

fn layout(top: &Path, kubelet: &str) -> Layout {
    let logs = top.join("own/pods");
    fs::create_dir_all(&logs).unwrap();
    Layout {
        logs,
        pods: top.join(kubelet).join("pods"),
        containers: top.join(kubelet).join("containers"),
    }
}

fn write_log(layout: &Layout, path: &str) -> RunLog {
    let path = layout.logs.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "line\n").unwrap();
    RunLog::from_path(&path).unwrap()
}

fn reconcile(layout: &Layout, known: &[&str], after: Duration) -> BTreeSet<String> {
    let known = known.iter().map(|uid| (*uid).to_owned()).collect();
    let failures = layout.reconcile_links(&known, SystemTime::now() + after);
    assert!(failures.is_empty(), "{failures:?}");
    let entries = fs::read_dir(&layout.containers).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[test]
fn link_name_has_the_kubelets_form_and_keeps_its_id_when_truncated() {
    let mut log = RunLog::from_path(Path::new("/logs/shop_web-1_u1/main/2.log.20261124-100000")).unwrap();
    let id = container_id("u1", "main", 2);
    assert_eq!(id.len(), 64);
    assert_eq!(log.link_name(), format!("web-1_shop_main-{id}.log"));
    assert_eq!(log.path(), "shop_web-1_u1/main/2.log");
    log.pod = "p".repeat(200);
    assert_eq!(log.link_name().len(), NAME_BYTES_MAX);
    assert!(log.link_name().ends_with(&format!("p_shop_main-{id}.log")));
}

#[test]
fn links_follow_the_logs_of_known_pods() {
    let top = tempfile::tempdir().unwrap();
    let layout = layout(top.path(), "own");
    layout.prepare().unwrap();
    let old = write_log(&layout, "shop_web_u1/main/0.log");
    let rotating = write_log(&layout, "shop_web_u1/main/1.log.20261124-100000");
    write_log(&layout, "shop_deleted_u2/main/0.log");
    let both = BTreeSet::from([old.link_name(), rotating.link_name()]);
    assert_eq!(reconcile(&layout, &["u1"], Duration::ZERO), both);
    let link = layout.containers.join(old.link_name());
    assert_eq!(fs::read_to_string(link).unwrap(), "line\n");
    assert_eq!(reconcile(&layout, &["u1"], 2 * LINK_GRACE), both);

    fs::remove_file(layout.logs.join(old.path())).unwrap();
    let current = BTreeSet::from([rotating.link_name()]);
    assert_eq!(reconcile(&layout, &["u1"], 2 * LINK_GRACE), current);
    assert_eq!(reconcile(&layout, &[], Duration::ZERO), current);
    assert!(reconcile(&layout, &[], 2 * LINK_GRACE).is_empty());
}

#[test]
fn files_of_a_kubelet_are_neither_hidden_nor_removed() {
    let top = tempfile::tempdir().unwrap();
    let layout = layout(top.path(), "var-log");
    fs::create_dir_all(layout.pods.join("shop_old_u9/main")).unwrap();
    assert!(matches!(layout.prepare(), Err(PrepareError::Occupied { .. })));
    let foreign = format!("old_shop_main-{}.log", "a".repeat(64));
    let dangling = layout.pods.join("shop_old_u9/main/0.log");
    symlink(dangling, layout.containers.join(&foreign)).unwrap();
    fs::write(layout.containers.join("notes.log"), "").unwrap();

    let own = write_log(&layout, "shop_web_u1/main/0.log").link_name();
    let expected = BTreeSet::from([foreign, "notes.log".to_owned(), own.clone()]);
    assert_eq!(reconcile(&layout, &["u1"], 2 * LINK_GRACE), expected);
    assert_eq!(fs::read_to_string(layout.containers.join(own)).unwrap(), "line\n");
}

#[test]
fn link_with_an_outdated_base_is_replaced() {
    let top = tempfile::tempdir().unwrap();
    let layout = layout(top.path(), "own");
    layout.prepare().unwrap();
    let log = write_log(&layout, "shop_web_u1/main/0.log");
    let link = layout.containers.join(log.link_name());
    symlink(top.path().join("removed").join(log.path()), &link).unwrap();
    reconcile(&layout, &["u1"], Duration::ZERO);
    assert_eq!(fs::read_to_string(link).unwrap(), "line\n");
}
