//! The type of caller that each call of each service accepts. `crate::admission::access` has the RBAC requirements for users.

use http::Extensions;
use tonic::Status;

use crate::security::identity::Identity;
use crate::security::listen::identity_in;

/// The callers that a call accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerType {
    /// Any client. The call checks a token itself.
    Anyone,
    /// Users and ServiceAccounts, subject to RBAC.
    Users,
    /// Agents, each for its own node.
    Nodes,
    /// Controllers.
    Members,
}

impl CallerType {
    fn accepts(self, identity: &Identity) -> bool {
        match self {
            Self::Anyone => true,
            Self::Users => matches!(identity, Identity::User { .. }),
            Self::Nodes => matches!(identity, Identity::Node(_)),
            Self::Members => matches!(identity, Identity::Member(_)),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Anyone => "anyone",
            Self::Users => "users",
            Self::Nodes => "nodes",
            Self::Members => "controllers",
        }
    }
}

/// The service, method and accepted callers of every call.
const CALLER_TYPES: &[(&str, &str, CallerType)] = &[
    ("Api", "Apply", CallerType::Users),
    ("Api", "Get", CallerType::Users),
    ("Api", "List", CallerType::Users),
    ("Api", "Watch", CallerType::Users),
    ("Api", "Delete", CallerType::Users),
    ("Api", "Evict", CallerType::Users),
    ("Api", "BindPod", CallerType::Users),
    ("Api", "RecordEvent", CallerType::Users),
    ("Api", "Scale", CallerType::Users),
    ("Api", "Top", CallerType::Users),
    ("Api", "SetSchedulable", CallerType::Users),
    ("Api", "Rollback", CallerType::Users),
    ("Api", "ControlRollout", CallerType::Users),
    ("Api", "RolloutLogs", CallerType::Users),
    ("Api", "Why", CallerType::Users),
    ("Api", "History", CallerType::Users),
    ("Api", "Undo", CallerType::Users),
    ("Api", "Simulate", CallerType::Users),
    ("Api", "Logs", CallerType::Users),
    ("Api", "Exec", CallerType::Users),
    ("Api", "PortForward", CallerType::Users),
    ("Api", "Proxy", CallerType::Users),
    ("Api", "ListAggregatedApis", CallerType::Users),
    ("Api", "Inspect", CallerType::Users),
    ("Api", "Diagnose", CallerType::Users),
    ("Api", "Describe", CallerType::Users),
    ("Api", "UsageHistory", CallerType::Users),
    ("Api", "RouteMetrics", CallerType::Users),
    ("Api", "ImportImage", CallerType::Users),
    ("Api", "ListImages", CallerType::Users),
    ("Api", "ListSnapshots", CallerType::Users),
    ("Api", "ImportVolume", CallerType::Users),
    ("Api", "CreateToken", CallerType::Users),
    ("Api", "ListTokens", CallerType::Users),
    ("Api", "RevokeToken", CallerType::Users),
    ("Api", "CreateServiceAccountToken", CallerType::Users),
    ("Api", "Members", CallerType::Users),
    ("Api", "RemoveMember", CallerType::Users),
    ("Api", "Backup", CallerType::Users),
    ("Api", "Restore", CallerType::Users),
    ("Api", "Version", CallerType::Users),
    ("Api", "IssueCertificate", CallerType::Users),
    ("Api", "RevokeCertificates", CallerType::Users),
    ("Api", "ListRevocations", CallerType::Users),
    ("Api", "RenewCertificate", CallerType::Users),
    ("Api", "RotateCa", CallerType::Users),
    ("Api", "ReviewAccess", CallerType::Users),
    ("Api", "ReviewRules", CallerType::Users),
    ("Api", "ReviewToken", CallerType::Users),
    ("Api", "WhoAmI", CallerType::Users),
    ("Join", "JoinNode", CallerType::Anyone),
    ("Join", "JoinMember", CallerType::Anyone),
    ("Node", "Session", CallerType::Nodes),
    ("Node", "Carry", CallerType::Nodes),
    ("Node", "Renew", CallerType::Nodes),
    ("Node", "PodToken", CallerType::Nodes),
    ("Node", "ServingCertificate", CallerType::Nodes),
    ("Node", "ReviewScrape", CallerType::Nodes),
    ("Raft", "Append", CallerType::Members),
    ("Raft", "Vote", CallerType::Members),
    ("Raft", "PreVote", CallerType::Members),
    ("Raft", "Transfer", CallerType::Members),
    ("Raft", "Snapshot", CallerType::Members),
    ("Raft", "Propose", CallerType::Members),
    ("Raft", "ReadIndex", CallerType::Members),
    ("Raft", "ChangeMembers", CallerType::Members),
    ("Raft", "Progress", CallerType::Members),
    ("Relay", "RenewLeases", CallerType::Members),
    ("Relay", "Barrier", CallerType::Members),
    ("Relay", "Call", CallerType::Members),
    ("Relay", "RecordEvents", CallerType::Members),
    ("Relay", "Usage", CallerType::Members),
    ("Relay", "FetchCa", CallerType::Members),
];

/// Returns the accepted callers for a path such as `/bulkhead.rpc.v1.Api/Get`, or none for an unknown call.
pub(crate) fn caller_type(path: &str) -> Option<CallerType> {
    let (service, method) = path.strip_prefix("/bulkhead.rpc.v1.")?.split_once('/')?;
    CALLER_TYPES
        .iter()
        .find(|(its_service, its_method, _)| *its_service == service && *its_method == method)
        .map(|(_, _, callers)| *callers)
}

/// Returns the caller's identity if it may make this call. `extensions` are those of the HTTP request.
pub(crate) fn check(path: &str, extensions: &Extensions) -> Result<Identity, Status> {
    let Some(callers) = caller_type(path) else {
        return Err(Status::unimplemented(format!("unknown method {path}")));
    };
    let identity = identity_in(extensions)?;
    check_identity(path, callers, &identity)?;
    Ok(identity)
}

fn check_identity(path: &str, callers: CallerType, identity: &Identity) -> Result<(), Status> {
    if callers.accepts(identity) {
        return Ok(());
    }
    let call = path.rsplit('/').next().unwrap_or(path);
    if *identity == Identity::Anonymous {
        return Err(Status::unauthenticated(format!(
            "{call} needs a client certificate of this cluster or a bearer token, and the request has neither"
        )));
    }
    Err(Status::permission_denied(format!(
        "{identity} may not call {call}: only {} may",
        callers.describe()
    )))
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;
    use tonic::Code;

    use super::*;

    #[test]
    fn table_lists_exactly_the_methods_of_the_schema() {
        let pool = DescriptorPool::decode(rpc::DESCRIPTORS).unwrap();
        let mut count = 0;
        for service in pool.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                assert!(caller_type(&path).is_some(), "TABLE has no entry for {path}");
                count += 1;
            }
        }
        assert_eq!(count, CALLER_TYPES.len());
    }

    #[test]
    fn each_caller_type_reaches_only_its_services() {
        let admin = Identity::User {
            name: "admin".to_owned(),
            groups: vec![crate::security::identity::ADMINS.to_owned()],
        };
        let user = Identity::User {
            name: "guest".to_owned(),
            groups: vec!["guests".to_owned()],
        };
        let node = Identity::Node("n1".to_owned());
        let member = Identity::Member(1);
        for (service, method, callers) in CALLER_TYPES {
            let path = format!("/bulkhead.rpc.v1.{service}/{method}");
            let may = |identity: &Identity| check_identity(&path, *callers, identity).is_ok();
            assert_eq!(may(&admin), matches!(*service, "Api" | "Join"), "{path}");
            assert_eq!(may(&node), matches!(*service, "Node" | "Join"), "{path}");
            assert_eq!(
                may(&member),
                matches!(*service, "Raft" | "Relay" | "Join"),
                "{path}"
            );
            // RBAC restricts users further.
            assert_eq!(may(&user), matches!(*service, "Api" | "Join"), "{path}");
            assert_eq!(may(&Identity::Anonymous), *service == "Join", "{path}");
        }
    }

    #[test]
    fn anonymous_caller_gets_unauthenticated() {
        let refused = |identity| {
            check_identity("/bulkhead.rpc.v1.Api/Get", CallerType::Users, &identity)
                .unwrap_err()
                .code()
        };
        assert_eq!(refused(Identity::Anonymous), Code::Unauthenticated);
        assert_eq!(refused(Identity::Node("n1".to_owned())), Code::PermissionDenied);
    }

    #[test]
    fn request_without_connection_info_is_rejected() {
        let refused = check("/bulkhead.rpc.v1.Api/Get", &Extensions::new()).unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        let unknown = check("/bulkhead.rpc.v1.Api/Nothing", &Extensions::new()).unwrap_err();
        assert_eq!(unknown.code(), Code::Unimplemented);
    }
}
