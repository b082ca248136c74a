//! Sends the same requests to Bulkhead and to kube-apiserver, and compares the responses.
//!
//! The requests and the accepted differences are YAML files in `tests/differential`. docs/internals/differential-tests.md describes them.

mod check;
mod compare;
mod exchange;
mod kube_scheduler;
mod least_privilege;
mod random;
mod report;
mod requests;
mod rules;

use std::collections::BTreeSet;

use regex::Regex;
use tests::kubernetes::Kubernetes;
use tests::rest::KubeClient;
use tests::{Cluster, can_run, machine};

use exchange::{AfterDifference, Servers};
use report::Report;
use requests::{Resource, Sequence};
use rules::Rules;

/// The number of random sequences, unless `BULKHEAD_SEQUENCES` sets it.
const SEQUENCES: u64 = 100;
/// The number of failed random sequences that are shrunk. Shrinking repeats a sequence once per step.
const SHRUNK_MAX: usize = 8;
/// Enables the API versions that Bulkhead serves and Kubernetes 1.34 disables by default.
const KUBE_APISERVER_ARGUMENTS: [&str; 2] = [
    "--feature-gates=MutatingAdmissionPolicy=true",
    "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
];

#[test]
fn scripted_requests_get_the_responses_of_kube_apiserver() {
    let test = "scripted_requests_get_the_responses_of_kube_apiserver";
    let (resources, rules) = (requests::resources(), Rules::load());
    let filter = filter();
    let is_selected = |sequence: &Sequence| filter.as_ref().is_none_or(|only| only.is_match(&sequence.name));
    let scripts = Vec::from_iter(requests::scripts().into_iter().filter(is_selected));
    let sequences = Vec::from_iter(resources.iter().flat_map(Resource::sequences).filter(is_selected));
    compare_servers(test, |servers| {
        let mut report = Report::default();
        // A script may read cluster-wide state, such as discovery, so it runs alone.
        for script in scripts.iter().chain([&requests::setup(&resources)]) {
            report.add(script, servers.run(script, &rules, AfterDifference::Continue));
        }
        for (sequence, outcome) in
            sequences
                .iter()
                .zip(servers.run_all(&sequences, &rules, AfterDifference::Continue))
        {
            report.add(sequence, outcome);
        }
        if filter.is_none() {
            report.notes.extend(untested_resources(servers, &resources));
            report.notes.extend(rules.unused());
        }
        report
    });
}

#[test]
fn random_sequences_get_the_responses_of_kube_apiserver() {
    let test = "random_sequences_get_the_responses_of_kube_apiserver";
    let (mut resources, rules, filter) = (requests::resources(), Rules::load(), filter());
    resources.retain(|resource| filter.as_ref().is_none_or(|only| only.is_match(resource.name())));
    let seeds = seeds();
    compare_servers(test, |servers| {
        let mut report = Report::default();
        let setup = requests::setup(&resources);
        report.add(&setup, servers.run(&setup, &rules, AfterDifference::Continue));
        let sequences = Vec::from_iter(seeds.iter().map(|seed| random::sequence(&resources, *seed)));
        let outcomes = servers.run_all(&sequences, &rules, AfterDifference::Stop);
        let failed = seeds
            .iter()
            .zip(&outcomes)
            .filter(|(_, outcome)| !outcome.findings.is_empty());
        let failed = Vec::from_iter(failed.map(|(seed, _)| seed.to_string()));
        for (mut sequence, outcome) in sequences.into_iter().zip(outcomes) {
            sequence.steps.truncate(outcome.steps);
            if report.add(&sequence, outcome) && report.notes.len() < SHRUNK_MAX {
                report.notes.push(shrink(servers, &rules, sequence).to_script());
            }
        }
        if !failed.is_empty() {
            report
                .notes
                .push(format!("replay with BULKHEAD_SEED={}", failed.join(",")));
        }
        report
    });
}

#[test]
fn every_accepted_difference_quotes_the_manual() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let pages = std::fs::read_dir(machine::root().join("docs/reference")).expect("the manual");
    let pages = pages.map(|entry| entry.expect("a page"));
    let pages = pages.filter(|page| page.file_name().to_string_lossy().starts_with("kubernetes"));
    let manual: String = pages
        .map(|page| words(&std::fs::read_to_string(page.path()).expect("a page")))
        .collect();
    let rules = Rules::load();
    let missing = rules.quotes().filter(|quote| !manual.contains(&words(quote)));
    let missing: BTreeSet<&str> = missing.collect();
    assert!(
        missing.is_empty(),
        "not in docs/reference/kubernetes*.md: {missing:#?}"
    );
}

/// Returns the seeds of the random sequences: `BULKHEAD_SEQUENCES` of them from each of the comma-separated seeds in `BULKHEAD_SEED`.
fn seeds() -> Vec<u64> {
    let number = |text: &str| {
        text.parse::<u64>()
            .unwrap_or_else(|cause| panic!("`{text}`: {cause}"))
    };
    let count = std::env::var("BULKHEAD_SEQUENCES").ok().map(|text| number(&text));
    let Ok(listed) = std::env::var("BULKHEAD_SEED") else {
        return Vec::from_iter(0..count.unwrap_or(SEQUENCES));
    };
    let firsts = listed.split(',').map(number);
    firsts
        .flat_map(|first| first..first + count.unwrap_or(1))
        .collect()
}

/// Returns the pattern in `BULKHEAD_ONLY`, which selects scripts and resources by name.
fn filter() -> Option<Regex> {
    let pattern = std::env::var("BULKHEAD_ONLY").ok()?;
    Some(Regex::new(&pattern).expect("BULKHEAD_ONLY is a regular expression"))
}

/// Starts both servers, and fails if the report has any content. No pod runs, because the only node has a taint.
fn compare_servers(test: &str, run: impl FnOnce(&Servers) -> Report) {
    if !can_run(test, &["ip", "nft"]) || !Kubernetes::ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.ctl_ok(&["taint", "nodes", "node-1", "unused:NoSchedule"]);
    let kubernetes = Kubernetes::up(&cluster, &KUBE_APISERVER_ARGUMENTS);
    let report = run(&Servers::new(KubeClient::admin(&cluster), kubernetes.client()));
    // The servers' logs would bury the report, and they are printed only during a panic.
    drop((kubernetes, cluster));
    println!("{}", report.summary());
    assert!(report.is_empty(), "{report}");
}

/// Returns a note for each built-in resource that both servers have and `tests/differential/kinds` lacks. A resource that only one server
/// has is a difference in discovery.
fn untested_resources(servers: &Servers, resources: &[Resource]) -> Vec<String> {
    let bulkhead = &servers.bulkhead;
    let groups = bulkhead.get("/apis").ok();
    let groups = groups["groups"].as_array().expect("groups").iter();
    let versions = groups.flat_map(|group| group["versions"].as_array().expect("versions"));
    let versions = versions.map(|version| version["groupVersion"].as_str().expect("a version"));
    let versions = versions.filter(|version| !version.contains("example.com/"));
    let prefixes = versions.map(|version| format!("/apis/{version}"));
    let mut notes = Vec::new();
    for prefix in prefixes.chain(["/api/v1".to_owned()]) {
        let list = bulkhead.get(&prefix).ok();
        for served in list["resources"].as_array().expect("resources") {
            let plural = served["name"].as_str().expect("a name");
            let verbs = served["verbs"].as_array().expect("verbs");
            let is_tested = |resource: &Resource| resource.is_served_at(&prefix, plural);
            if verbs.iter().any(|verb| verb == "watch")
                && !resources.iter().any(is_tested)
                && servers.kubernetes.get(&format!("{prefix}/{plural}")).code == 200
            {
                notes.push(format!("add {prefix}/{plural} to tests/differential/kinds"));
            }
        }
    }
    notes
}

/// Removes each step without which the sequence still has an undocumented difference.
fn shrink(servers: &Servers, rules: &Rules, mut sequence: Sequence) -> Sequence {
    for index in (0..sequence.steps.len()).rev() {
        let mut shorter = sequence.clone();
        shorter.steps.remove(index);
        if !servers
            .run(&shorter, rules, AfterDifference::Stop)
            .findings
            .is_empty()
        {
            sequence = shorter;
        }
    }
    sequence
}
