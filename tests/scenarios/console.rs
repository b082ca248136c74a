//! The web console in headless Chromium. The tests are JavaScript, in `ctl/console/tests`.

use std::sync::Mutex;

use tests::cluster::run;
use tests::{Cluster, browser};

/// These files drain nodes or kill controllers, so they run one at a time, after the others.
const DISRUPTIVE: [&str; 2] = ["nodes.test.js", "failover.test.js"];
/// The other files have their own namespaces and mostly wait, so this many run at once.
const CONCURRENT_FILES: usize = 3;

#[test]
fn every_page_works_in_chromium() {
    if !browser::can_run("console::every_page_works_in_chromium") {
        return;
    }
    let cluster = Cluster::up(3, 3);
    let entries = std::fs::read_dir(browser::directory()).expect("the tests");
    let names = entries.map(|entry| entry.expect("a test").file_name().to_string_lossy().into_owned());
    let mut files: Vec<String> = names
        .filter(|name| name.ends_with(".test.js") && !DISRUPTIVE.contains(&&**name))
        .collect();
    // The charts of a pod wait for their first sample, so that file starts first.
    files.sort_by_key(|name| (name != "pod.test.js", name.clone()));
    let (queue, failed) = (Mutex::new(files.iter()), Mutex::new(Vec::new()));
    let run_file = |file: &str| {
        let output = run(&mut browser::command(&cluster, file));
        println!("{file}\n{}{}", output.stdout, output.stderr);
        if output.code != 0 {
            failed.lock().expect("no panic").push(file.to_owned());
        }
    };
    let next_file = || queue.lock().expect("no panic").next();
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_FILES {
            scope.spawn(|| std::iter::from_fn(next_file).for_each(|file| run_file(file)));
        }
    });
    DISRUPTIVE.into_iter().for_each(run_file);
    let failed = failed.into_inner().expect("no panic");
    assert!(failed.is_empty(), "failed: {failed:?}");
}
