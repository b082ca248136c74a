//! Gives the crate `kube-api`, which translates the requests of the Kubernetes API, access to this member's state.

use host::clock;
use identity::account_token;
use identity::authorities::Authorities;
use identity::principal::Identity;
use kube_api::{ByteCharge, Channel, KubeEndpoint, NoLeader};
use model::crd::Definitions;
use raft::Node;
use state::rbac::{self, Access, RbacUser};

use crate::guard::buffer_quota::BufferQuota;

/// The only group of a client without credentials.
const UNAUTHENTICATED: &str = "system:unauthenticated";

/// Creates the Kubernetes endpoint on top of the gRPC API.
pub fn new_endpoint(node: Node, authorities: Authorities, api: Channel) -> KubeEndpoint {
    let intake = BufferQuota::default();
    let process = Process {
        node,
        authorities,
        intake,
    };
    KubeEndpoint::new(api, process)
}

struct Process {
    node: Node,
    authorities: Authorities,
    intake: BufferQuota,
}

impl kube_api::Process for Process {
    fn ready(&self) -> Result<(), NoLeader> {
        match self.node.leadership().borrow().leader {
            Some(_) => Ok(()),
            None => Err(NoLeader),
        }
    }

    fn now(&self) -> i64 {
        clock::now_ms() / 1000
    }

    fn definitions(&self) -> Definitions {
        self.node.local_state().definitions().clone()
    }

    fn token_issuer(&self) -> Option<kube_api::TokenIssuer> {
        Some(kube_api::TokenIssuer {
            url: account_token::issuer_url(&self.node.local_state())?,
            algorithm: account_token::ALGORITHM,
            keys: self.authorities.token_keys(),
        })
    }

    fn is_public(&self, path: &str) -> bool {
        let anonymous = RbacUser {
            name: Identity::Anonymous.to_string(),
            groups: vec![UNAUTHENTICATED.to_owned()],
            uid: String::new(),
            extra: Default::default(),
        };
        let access = Access {
            verb: "get".to_owned(),
            resource: path.to_owned(),
            ..Access::default()
        };
        rbac::authorize(&self.node.local_state(), &anonymous, &access).is_some()
    }

    fn token_seconds_max(&self) -> u32 {
        account_token::LIFETIME_SECONDS_MAX
    }

    fn is_compatibility_mode(&self) -> bool {
        self.node.local_state().is_compatibility_mode()
    }

    fn is_aggregated(&self, group: &str, version: &str) -> bool {
        extensions::aggregator::find_remote(&self.node.local_state(), group, version).is_some()
    }

    fn start_charge(&self, user: &str) -> ByteCharge {
        let mut held = self.intake.start_charge(user.to_owned());
        Box::new(move |bytes| held.add(bytes))
    }
}
