//! Runs the production guide with PostgreSQL, Pebble as the CA and SeaweedFS as the S3 server.

use std::path::Path;

use tests::s3::{ACCESS_KEY_ID, BUCKET_URL, S3Server, SECRET_ACCESS_KEY};
use tests::{Cluster, ImageRoot, can_run, machine};

use super::run_page;
use crate::databases::postgres;
use crate::networking::ingress::automatic_https::pebble::{Dns, EXTERNAL_ACCOUNT, Pebble};

const DOMAIN: &str = "guestbook.example.com";

/// Adds the flags that Pebble needs and Let's Encrypt does not.
const CTL_FOR_PEBBLE: &str = r#"
ctl() {
    if [[ $* == 'create acmeissuer '* ]]; then
        set -- "$@" --ca-bundle "$ACME_BUNDLE" --eab-key-id "$EAB_KEY_ID" --eab-key-file mac.key
    fi
    command ctl "$@"
}
"#;

#[test]
fn production_guide_restores_a_row_that_was_written_over_https() {
    let name = "production_guide_restores_a_row_that_was_written_over_https";
    let programs = ["ip", "nft", "openssl", "pebble", "pebble-challtestsrv"];
    if !can_run(name, &programs) || !S3Server::can_run(name) || !postgres::is_installed(name) {
        return;
    }
    let bucket = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up_with(1, 2, &[]);
    let (dns, ca) = (Dns::start(&cluster), Pebble::start(&cluster, 14000, 90 * 86_400));
    let _s3 = S3Server::start(bucket.path());
    import_images(&cluster);
    // The CA validates the domain at the first node, and curl connects to the second.
    dns.add(DOMAIN, "10.89.0.11");
    let curl_settings = format!(
        "noproxy = *\nresolve = {DOMAIN}:443:10.89.0.12\ncacert = {}\n",
        ca.save(&cluster, "roots").display()
    );
    cluster.write_file(".curlrc", &curl_settings);
    cluster.write_file("env.sh", CTL_FOR_PEBBLE);
    cluster.write_file("mac.key", EXTERNAL_ACCOUNT.1);

    let variables = [
        ("IMAGE", "guestbook:1"),
        ("DOMAIN", DOMAIN),
        ("EMAIL", "admin@example.com"),
        ("ACME", "https://127.0.0.1:14000/dir"),
        ("BUCKET", BUCKET_URL),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY),
        ("BASH_ENV", "./env.sh"),
        ("ACME_BUNDLE", ca.bundle.as_str()),
        ("EAB_KEY_ID", EXTERNAL_ACCOUNT.0),
    ];
    let output = run_page(&cluster, "docs/guides/production-application.md", &variables);

    let (live, restored) = output
        .split_once("is restored into pvc/drill")
        .unwrap_or_else(|| panic!("no restore in\n{output}"));
    for expected in ["Alice was here", "consistency Frozen", "verified"] {
        assert!(live.contains(expected), "no `{expected}` in\n{live}");
    }
    assert!(restored.contains("Alice was here"), "{output}");
}

/// Builds the guide's images from this machine's packages, because the test cannot reach Docker Hub.
fn import_images(cluster: &Cluster) {
    let (repository, programs) = (machine::root(), postgres::programs());
    let database = postgres::build_image(cluster);
    for client in ["psql", "pg_isready"] {
        database.add_program(&programs.join(client), &Path::new("/bin").join(client));
    }
    let entrypoint = repository.join("tests/scenarios/quickstart/manual/postgres-entrypoint");
    database.add(&entrypoint, Path::new("/bin/postgres"));
    database.import(cluster, "postgres:17");

    let guestbook = ImageRoot::new(cluster, "guestbook-image");
    guestbook.add_program(&programs.join("psql"), Path::new("/bin/psql"));
    let script = repository.join("deploy/guestbook-image/index.cgi");
    guestbook.add(&script, Path::new("/app/cgi-bin/index.cgi"));
    guestbook.import(cluster, "guestbook:1");
}
