//! The first member of a cluster, and its first administrator.

use std::path::{Path, PathBuf};

use host::clock::unix_now;
use host::new_uuid;
use identity::authorities::Authorities;
use identity::ca::{Authority, Subject};
use identity::config_file::write;
use identity::member_certificate::ReloadableCertificate;
use proto::state::v1::{
    ClusterSettings, Command, Operation, RaiseLevel, Transaction, command, command_reply,
};
use raft::{Member, Node, NodeConfig, StartError};
use state::{LEASE_MS, SCHEMA_LEVEL};

use super::{
    MemberIdentity, MemberPaths, NODE_PREFIX, NewCluster, RecoveryState, SetupError, SetupFuture,
    member_subject,
};
use crate::runtime_thread::RuntimeThread;

/// Creates a cluster with one member: CA, log, settings and administrator. Returns the path of the client configuration.
pub fn init<'a>(paths: &'a MemberPaths, new: &'a NewCluster) -> SetupFuture<'a, PathBuf> {
    Box::pin(async move {
        paths.create_directories()?;
        let done = create_cluster(paths, new).await;
        if done.is_err() {
            paths.remove_stores();
        }
        done
    })
}

async fn create_cluster(paths: &MemberPaths, new: &NewCluster) -> Result<PathBuf, SetupError> {
    let cluster_id = new_uuid();
    let settings = ClusterSettings {
        cluster_id: cluster_id.clone(),
        pod_cidr: new.pod_cidr.clone(),
        service_cidr: new.service_cidr.clone(),
        cluster_domain: new.cluster_domain.clone(),
        node_prefix: NODE_PREFIX,
        // The default is stored as 0, so that older controllers can read the settings.
        lease_ms: if new.lease_ms == LEASE_MS { 0 } else { new.lease_ms },
        ..ClusterSettings::default()
    };
    state::kinds::services::validate_service_cidr(&settings)
        .map_err(|cause| SetupError::Settings(cause.into()))?;
    let ca = Authority::generate(&cluster_id, unix_now())?;
    let authorities = Authorities::from_pem(ca.certificate(), ca.key(), &paths.config)?;
    let identity = MemberIdentity {
        cluster_id,
        id: 1,
        name: new.name.clone(),
        address: new.address.clone(),
        peer_address: new.peer_address.clone(),
        began: true,
        standing: RecoveryState::Member,
        former_ids: Vec::new(),
    };
    let live = ReloadableCertificate::new(&ca.issue(&member_subject(&identity), unix_now())?)?;
    authorities.write()?;
    let keys = paths.storage_keys()?;

    let (log, snapshots) = paths.open_store()?;
    let tls = live.client_config(authorities.trust());
    let (config, me) = (NodeConfig::new(identity.id, keys), identity.member());
    let failed = |cause: &dyn std::error::Error| StartError::Consensus(cause.to_string());
    // Tasks can keep the directories locked after Raft stops. They end with this thread, so the member can run immediately.
    let consensus = RuntimeThread::start("consensus").map_err(|cause| failed(&cause))?;
    let written = consensus.spawn(async move {
        let node = Node::start(config, log, snapshots, tls).await?;
        let written = write_first_entries(&node, me, settings).await;
        node.shutdown().await;
        written
    });
    written.await.map_err(|cause| failed(&cause))??;
    drop(consensus);
    let file = paths.admin_file();
    write_admin(&authorities, &identity.address, "admin", &file)?;
    paths.write_identity(&identity)?;
    Ok(file)
}

async fn write_first_entries(node: &Node, me: Member, settings: ClusterSettings) -> Result<(), SetupError> {
    node.initialize(me).await?;
    let encryption = Transaction {
        operations: vec![Operation {
            operation: Some(reconcile::offer_encryption(host::clock::now_ms())),
        }],
        ..Default::default()
    };
    for kind in [
        // The level is raised without a query, as there is no other member. It precedes the settings, whose default objects depend on it.
        command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL }),
        command::Kind::Settings(settings),
        command::Kind::Transaction(encryption),
    ] {
        let command = Command {
            request_id: new_uuid(),
            time: Some(proto::Timestamp {
                seconds: unix_now() as i64,
                nanos: 0,
            }),
            kind: Some(kind),
            ..Default::default()
        };
        if let Some(command_reply::Reply::Refused(refused)) = node.propose(command).await?.reply {
            return Err(SetupError::Settings(refused.message));
        }
    }
    Ok(())
}

/// Issues an administrator's certificate from this member's CA files, for a cluster without any valid administrator certificate.
pub fn issue_admin(paths: &MemberPaths, name: &str, file: &Path) -> Result<(), SetupError> {
    if file.exists() {
        return Err(SetupError::OutputExists {
            path: file.to_owned(),
        });
    }
    write_admin(&paths.authorities()?, &paths.identity()?.address, name, file)
}

fn write_admin(authorities: &Authorities, address: &str, name: &str, file: &Path) -> Result<(), SetupError> {
    let subject = Subject::Admin {
        name: name.to_owned(),
    };
    // The phase of a CA rotation is unknown here. The newest CA, with trust in both, works before and after the rotation finishes.
    let admin = authorities.newest().issue(&subject, unix_now())?;
    let config = client_config(
        address,
        &authorities.certificates(),
        &admin.certificate,
        &admin.key,
    );
    Ok(write(file, config.as_bytes())?)
}

/// A client configuration, as `ctl` reads it.
fn client_config(address: &str, ca: &str, certificate: &str, key: &str) -> String {
    let block = |pem: &str| {
        pem.lines()
            .map(|line| format!("      {line}\n"))
            .collect::<String>()
    };
    format!(
        "current-context: bulkhead\ncontexts:\n  - name: bulkhead\n    endpoints:\n      - \"{address}\"\n    ca: |\n{}    \
         cert: |\n{}    key: |\n{}",
        block(ca),
        block(certificate),
        block(key)
    )
}
