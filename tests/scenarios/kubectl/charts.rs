//! Installs, upgrades, rolls back and uninstalls the charts in `tests/charts`, and checks that they work after each step.

use std::path::Path;
use std::process::Command;

use tests::cluster::{run, string_at};
use tests::{Cluster, ImageRoot, Release, Tools, can_run, machine, patient_seconds, timeout_flag, wait_for};

use super::MINUTE;

/// A Helm release of a chart, in the namespace of the same name.
struct Chart<'a> {
    tools: &'a Tools,
    name: &'static str,
}

impl Chart<'_> {
    fn helm_arguments(&self, verb: &str, more: &str) -> String {
        format!(
            "{verb} {0} {more} --namespace {0} {1}",
            self.name,
            timeout_flag(80)
        )
    }

    fn path(&self) -> String {
        format!(
            "'{}'",
            machine::root().join("tests/charts").join(self.name).display()
        )
    }

    fn install(&self) {
        let more = format!("{} --create-namespace --wait", self.path());
        self.tools.helm(&self.helm_arguments("install", &more));
    }

    fn upgrade(&self, values: &str) {
        let more = format!("{} --set {values} --wait", self.path());
        self.tools.helm(&self.helm_arguments("upgrade", &more));
    }

    fn roll_back(&self) {
        self.tools.helm(&self.helm_arguments("rollback", "1 --wait"));
    }

    /// Uninstalls the release, and waits until all its objects are deleted.
    fn uninstall(&self) {
        self.tools.helm(&self.helm_arguments("uninstall", "--wait"));
        let kinds = "all,secrets,configmaps,serviceaccounts,ingresses,networkpolicies,pdb,roles,rolebindings";
        wait_for("the deletion of the release's objects", MINUTE, || {
            let left = self.kubectl(&format!("get {kinds} -l app.kubernetes.io/instance -o name"));
            left.is_empty().then_some(())
        });
    }

    #[track_caller]
    fn kubectl(&self, words: &str) -> String {
        self.tools.kubectl(&format!("--namespace {} {words}", self.name))
    }
}

fn check_all_charts(test: &str, release: Release) {
    if !can_run(test, &["ip", "nft", "python3", "curl"]) || !release.ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let tools = Tools::new(&cluster, release);
    let chart = |name| Chart { tools: &tools, name };
    // Run the charts in parallel, because they mostly wait for helm.
    std::thread::scope(|scope| {
        scope.spawn(|| check_database_chart(&chart("database")));
        scope.spawn(|| check_web_chart(&chart("web")));
        let image = ImageRoot::new(&cluster, "operator-image");
        image.add(&release.programs().join("kubectl"), Path::new("/bin/kubectl"));
        image.import(&cluster, "operator:1");
        check_operator_chart(&chart("operator"));
    });
}

#[test]
fn helm_3_installs_upgrades_rolls_back_and_uninstalls_charts() {
    check_all_charts(
        "helm_3_installs_upgrades_rolls_back_and_uninstalls_charts",
        Release::Middle,
    );
}

#[test]
fn helm_4_installs_upgrades_rolls_back_and_uninstalls_charts() {
    check_all_charts(
        "helm_4_installs_upgrades_rolls_back_and_uninstalls_charts",
        Release::New,
    );
}

/// The volume and the password must survive every step. `helm --wait` alone must guarantee that every pod has been updated.
fn check_database_chart(chart: &Chart) {
    chart.install();
    chart.upgrade("connections=200,replicas=2");
    assert_eq!(
        chart.kubectl("get statefulset database -o jsonpath={.status.readyReplicas}"),
        "2"
    );
    chart.roll_back();
    let starts = chart.kubectl("exec database-0 -- cat /data/starts");
    let password = starts.split(' ').next().expect("a word");
    let wanted = [100, 200, 100].map(|count| format!("{password} connections = {count}\n"));
    assert_eq!((password.len(), &starts), (16, &wanted.concat()));
    chart.uninstall();
    assert_eq!(
        chart.kubectl("get pvc -o name").lines().count(),
        2,
        "the claims must be retained"
    );
}

fn check_web_chart(chart: &Chart) {
    let serves = |page: &str| {
        wait_for(&format!("the page `{page}`"), MINUTE, || {
            let node = chart.kubectl("get ingress web -o jsonpath={.status.loadBalancer.ingress[0].ip}");
            let mut curl = Command::new("curl");
            curl.args(["-sS", "--max-time", &patient_seconds(10), "--resolve"]);
            curl.args([&format!("shop.example.com:80:{node}"), "http://shop.example.com/"]);
            (!node.is_empty() && run(&mut curl).stdout == page).then_some(())
        });
    };
    chart.install();
    serves("hello");
    let tested = chart.tools.helm(&chart.helm_arguments("test", "--logs"));
    assert!(
        tested.contains("Succeeded") && tested.contains("hello"),
        "{tested}"
    );
    // The hook fails, and no other object is changed.
    let broken = chart.helm_arguments("upgrade", &format!("{} --set greeting=broken", chart.path()));
    let broken = run(&mut chart.tools.command("helm", &broken));
    assert!(
        broken.code == 1 && broken.stderr.contains("pre-upgrade hooks failed"),
        "{broken:?}"
    );
    chart.upgrade("greeting=welcome,autoscaling=true");
    serves("welcome");
    assert_eq!(
        chart.kubectl("get hpa,jobs -o name"),
        "horizontalpodautoscaler.autoscaling/web\n"
    );
    chart.roll_back();
    serves("hello");
    assert_eq!(chart.kubectl("get hpa -o name"), "");
    chart.uninstall();
}

fn check_operator_chart(chart: &Chart) {
    // The operator that reconciled the object holds the Lease, which was free or belonged to a deleted pod.
    let greets = |words: &str| {
        chart.kubectl(&format!(
            "wait greeting/ann '--for=jsonpath={{.status.text}}={words}' {}",
            timeout_flag(60)
        ));
        assert_eq!(chart.kubectl("get configmap ann -o jsonpath={.data.text}"), words);
        let by = string_at(&chart.tools.get("greeting ann -n operator"), "/status/by");
        assert_eq!(
            chart.kubectl("get lease operator -o jsonpath={.spec.holderIdentity}"),
            by
        );
        by
    };
    chart.install();
    let greeting = "apiVersion: example.com/v1\nkind: Greeting\nmetadata: {name: ann}\nspec: {who: Ann}\n";
    chart.tools.kubectl_with_input("apply -n operator -f -", greeting);
    let first = greets("Hello, Ann");
    chart.upgrade("salute=Welcome");
    assert_ne!(greets("Welcome, Ann"), first);
    chart.roll_back();
    greets("Hello, Ann");
    chart.uninstall();
    chart.tools.assert_fails("get clusterrole operator", "NotFound");
    // helm keeps CRDs. Deleting the CRD deletes its objects and their dependents.
    chart.kubectl("delete crd greetings.example.com");
    chart.kubectl(&format!("wait --for=delete configmap/ann {}", timeout_flag(60)));
}
