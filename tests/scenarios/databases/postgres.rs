//! PostgreSQL: its image, its StatefulSet and its clients.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tests::cluster::run;
use tests::{Cluster, ImageRoot, machine};

use super::writer::Writer;

/// The address of the primary: a node port on the first node.
pub(crate) const PRIMARY: &str = "host=10.89.0.11 port=30432";
/// The timeouts are needed because a powered-off machine closes no connection.
const CLIENT_OPTIONS: &str = "user=postgres connect_timeout=2 tcp_user_timeout=2000 keepalives_idle=1 keepalives_interval=1 \
                      keepalives_count=2";
/// The response timeout. A primary does not respond while its synchronous replica is down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first pod is the primary, and any other is its replica. Each container takes a file lock on its volume. A container that finds the
/// lock held shares the volume with another writer, and records that in the volume. The lock is released when the last database process
/// exits, not the first.
const STATEFUL_SET: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: REPLICAS
  serviceName: peers
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 5
      securityContext: {runAsUser: 999, runAsGroup: 999}
      containers:
        - name: main
          image: postgres:1
          env:
            - {name: ROUND, value: 'NUMBER'}
            - {name: TZ, value: UTC}
            - {name: PATH, value: 'PROGRAMS:/bin'}
            - {name: PGCONNECT_TIMEOUT, value: '2'}
          command:
            - sh
            - -ec
            - |
              exec 9>/data/lock
              flock -n 9 || { hostname >>/data/twice; sync -f /data; exit 1; }
              if [ ! -d /data/pg ]; then
                rm -rf /data/new
                if [ "$HOSTNAME" = db-0 ]; then
                  initdb -D /data/new -U postgres --auth=trust --no-sync --locale=C --encoding=UTF8
                  printf 'host %s all all trust\n' all replication >>/data/new/pg_hba.conf
                else
                  until pg_basebackup -D /data/new -h db-0.peers -U postgres -R -c fast --no-sync; do sleep 0.2; done
                fi
                sync -f /data
                mv /data/new /data/pg
                sync -f /data
              fi
              rm -f /data/pg/postmaster.pid # a cut can leave it empty, which PostgreSQL refuses
              exec postgres -D /data/pg -c 'listen_addresses=*' -c unix_socket_directories=/tmp -c jit=off \
                -c recovery_init_sync_method=syncfs -c 'synchronous_standby_names=STANDBYS' -c wal_keep_size=256MB \
                -c wal_retrieve_retry_interval=200ms -c wal_receiver_timeout=3s -c wal_sender_timeout=3s
          lifecycle: {preStop: {exec: {command: [pg_ctl, stop, -D, /data/pg, -m, fast, -W]}}}
          readinessProbe: {exec: {command: [pg_isready, -h, /tmp]}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 5432}]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  type: NodePort
  selector: {statefulset.kubernetes.io/pod-name: db-0}
  ports: [{port: 5432, nodePort: 30432}]
"#;

/// Returns the StatefulSet, with another template for each round. With a replica, a row is acknowledged once both servers have it.
pub(crate) fn stateful_set(replicas: usize, round: usize) -> String {
    with_programs(STATEFUL_SET)
        .replace("REPLICAS", &replicas.to_string())
        .replace("STANDBYS", if replicas > 1 { "*" } else { "" })
        .replace("NUMBER", &round.to_string())
}

/// Replaces `PROGRAMS` in a manifest with the directory of PostgreSQL's programs.
pub(crate) fn with_programs(manifest: &str) -> String {
    manifest.replace("PROGRAMS", &programs().display().to_string())
}

/// Returns whether PostgreSQL is installed. If not, `test` is recorded as skipped.
pub(crate) fn is_installed(test: &str) -> bool {
    find_installation().is_some() || machine::skip(test, "needs Debian's package postgresql")
}

/// Returns the directory of PostgreSQL's programs.
pub(crate) fn programs() -> PathBuf {
    find_installation().expect("PostgreSQL is installed")
}

/// Returns the program directory of the newest version that Debian's packages have installed.
fn find_installation() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    let found = versions.map(|version| version.path().join("bin"));
    found.filter(|path| path.join("initdb").is_file()).max()
}

/// Imports an image of this machine's PostgreSQL on every node.
pub(crate) fn import_image(cluster: &Cluster) {
    build_image(cluster).import(cluster, "postgres:1");
}

/// Creates a root file system with this machine's PostgreSQL.
pub(crate) fn build_image(cluster: &Cluster) -> ImageRoot {
    let programs = programs();
    let image = ImageRoot::new(cluster, "postgres-image");
    let version = programs.parent().expect("a directory for each version");
    let parts = [
        "bin/postgres",
        "bin/initdb",
        "bin/pg_ctl",
        "bin/pg_basebackup",
        "bin/pg_dump",
        "bin/pg_isready",
        "lib/libpqwalreceiver.so",
        "lib/plpgsql.so",
        "lib/dict_snowball.so",
    ];
    for part in parts.map(|part| version.join(part)) {
        image.add_program(&part, &part);
    }
    image.add_program(Path::new("/usr/bin/flock"), Path::new("/bin/flock"));
    let number = version.file_name().expect("a version");
    let shared = Path::new("/usr/share/postgresql").join(number);
    image.add(&shared, &shared);
    let zone = Path::new("/usr/share/zoneinfo/UTC");
    image.add(zone, zone);
    let users = image.path().join("etc/passwd");
    let mut users = std::fs::OpenOptions::new()
        .append(true)
        .open(users)
        .expect("the users");
    writeln!(users, "postgres:x:999:999::/tmp:/bin/sh").expect("the users");
    image
}

/// Returns a psql command that prints only rows and exits at the first error.
pub(crate) fn psql(server: &str) -> Command {
    let mut psql = Command::new(programs().join("psql"));
    psql.args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"]);
    psql.arg("-d").arg(format!("{server} {CLIENT_OPTIONS}"));
    psql
}

/// Returns a server's rows, or `None` if it does not respond.
pub(crate) fn rows(server: &str) -> Option<BTreeSet<u64>> {
    let answer = run(psql(server).args(["-c", "select n from rows"]));
    let rows = answer.stdout.lines().map(|line| line.parse().expect("a number"));
    (answer.code == 0).then(|| rows.collect())
}

/// Writes to the primary, and reconnects whenever the session closes.
pub(crate) fn start_writer() -> Writer {
    let mut session = None;
    Writer::start(move |row| {
        session = session.take().or_else(Session::open);
        let insert = format!("insert into rows values ({row}) returning n;");
        let Some(answer) = session.as_mut().and_then(|session| session.query(&insert)) else {
            session = None;
            return false;
        };
        assert_eq!(answer, row.to_string());
        true
    })
}

/// A database session that prints one line for each statement, or exits.
struct Session(Child, BufReader<UnixStream>);

impl Session {
    fn open() -> Option<Self> {
        let (answers, output) = UnixStream::pair().expect("a pair of sockets");
        answers
            .set_read_timeout(Some(RESPONSE_TIMEOUT))
            .expect("a time-out");
        let child = psql(PRIMARY)
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(output))
            .stderr(Stdio::null()) // connection errors are expected in these tests
            .spawn()
            .expect("psql");
        let mut session = Self(child, BufReader::new(answers));
        session.query("create table if not exists rows (n bigint primary key); select 'there';")?;
        Some(session)
    }

    fn query(&mut self, statement: &str) -> Option<String> {
        let input = self.0.stdin.as_mut().expect("its input");
        writeln!(input, "{statement}").ok()?;
        let mut line = String::new();
        self.1.read_line(&mut line).ok()?;
        line.strip_suffix('\n').map(str::to_owned)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // psql exits when its input closes, and may have exited already.
        drop(self.0.stdin.take());
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("psql: {error}");
        }
    }
}
