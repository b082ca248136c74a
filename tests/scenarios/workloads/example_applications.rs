//! Runs the example applications of several Deployments with their NetworkPolicies. A client's request must reach the last tier.

use std::process::Command;
use std::time::Duration;

use tests::cluster::{run, string_at};
use tests::{Cluster, can_run, timeout_flag, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
const NODES: [&str; 2] = ["10.89.0.11", "10.89.0.12"];

/// Fetches a URL from inside a pod. Returns `None` without a response.
fn fetch(cluster: &Cluster, pod: &str, place: &str) -> Option<String> {
    let script = format!("timeout 5 wget -q -O - 'http://{place}'");
    let page = cluster.ctl(&["exec", pod, "--", "sh", "-c", &script]);
    (page.code == 0).then(|| page.stdout.trim().to_owned())
}

#[test]
fn guestbook_and_vote_examples_work_under_network_policies() {
    if !can_run(
        "guestbook_and_vote_examples_work_under_network_policies",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply_example("guestbook.yaml");
    cluster.apply_example("vote.yaml");
    for (app, count) in [
        ("guestbook", 2),
        ("guestbook-leader", 1),
        ("guestbook-follower", 2),
        ("vote", 2),
        ("queue", 1),
        ("worker", 2),
        ("tally", 1),
        ("result", 1),
    ] {
        cluster.wait_all_ready(&format!("app={app}"), count, MINUTE);
    }
    // The client is a pod of another application, and uses the node ports like an external client.
    let name = |app: &str| string_at(&cluster.list("pods", &format!("app={app}"))[0], "/metadata/name");
    let (visitor, guest) = (name("guestbook"), name("vote"));

    let [one, two] = NODES;
    let sign = |node: &str, text: &str| {
        let place = format!("{node}:30081/cgi-bin/sign?{text}");
        assert_eq!(fetch(&cluster, &guest, &place).as_deref(), Some("thank you"));
    };
    sign(one, "anna");
    sign(two, "bert");
    for node in NODES {
        wait_for("both entries in the guestbook", MINUTE, || {
            fetch(&cluster, &guest, &format!("{node}:30081/")).filter(|book| book == "anna\nbert")
        });
    }

    for (node, side) in [(one, "cats"), (two, "dogs"), (one, "cats")] {
        let place = format!("{node}:30082/cgi-bin/for?{side}");
        assert_eq!(fetch(&cluster, &visitor, &place).as_deref(), Some("taken"));
    }
    wait_for("each vote to be counted once", MINUTE, || {
        fetch(&cluster, &visitor, &format!("{two}:30083/")).filter(|result| result == "cats: 2\ndogs: 1")
    });

    for (pod, place) in [
        (&guest, "guestbook-leader/entries"),
        (&visitor, "tally/"),
        (&guest, "tally/"),
    ] {
        assert_eq!(fetch(&cluster, pod, place), None, "{pod} reaches {place}");
    }
}

/// The response of the store's front end when every component has reached its dependencies.
const STORE_PAGE: &str = "\
storefront
  catalog
  cart
    cart-store
  currency
  advice
    catalog
  checkout
    cart
      cart-store
    catalog
    currency
    payment
    shipping
    mail
";

#[test]
fn store_example_works_under_network_policies() {
    let name = "store_example_works_under_network_policies";
    if !can_run(name, &["ip", "nft", "curl"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply_example("store.yaml");
    for part in STORE_PAGE.split_whitespace() {
        cluster.ctl_ok(&[
            "rollout",
            "status",
            "-n",
            "store",
            &format!("deployment/{part}"),
            &timeout_flag(60),
        ]);
    }
    for node in NODES {
        let page = run(Command::new("curl").args([
            "-sS",
            "--noproxy",
            "*",
            "-m",
            "30",
            &format!("http://{node}:30084/"),
        ]));
        assert_eq!(page.stdout, STORE_PAGE, "{}", page.stderr);
    }
    let script = "timeout 1 wget -q -O - http://payment/ || echo nobody";
    let stranger = cluster.ctl_ok(&[
        "exec",
        "-n",
        "store",
        "deployment/storefront",
        "--",
        "sh",
        "-c",
        script,
    ]);
    assert_eq!(stranger, "nobody\n");
}
