//! The type of caller that each service accepts. The table in `handlers` has the RBAC requirements for users.

use http::Extensions;
use identity::listen::identity_in;
use identity::principal::Identity;
use tonic::Status;

use super::wire;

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

/// Returns the accepted callers for a path such as `/bulkhead.rpc.v1.Api/Get`, or none for an unknown call.
pub(crate) fn caller_type(path: &str) -> Option<CallerType> {
    wire::method_info(path)?;
    let (service, _) = path.strip_prefix("/bulkhead.rpc.v1.")?.split_once('/')?;
    match service {
        "Api" => Some(CallerType::Users),
        "Join" => Some(CallerType::Anyone),
        "Node" => Some(CallerType::Nodes),
        "Raft" | "Relay" => Some(CallerType::Members),
        _ => None,
    }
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

    /// Returns the service and the path of every call in the schema.
    fn calls() -> Vec<(String, String)> {
        let mut calls = Vec::new();
        for service in DescriptorPool::decode(rpc::DESCRIPTORS).unwrap().services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                calls.push((service.name().to_owned(), path));
            }
        }
        calls
    }

    #[test]
    fn exactly_the_methods_of_the_schema_have_a_caller_type() {
        for (_, path) in calls() {
            assert!(caller_type(&path).is_some(), "{path}");
            assert_eq!(caller_type(&format!("{path}Twice")), None);
        }
    }

    #[test]
    fn each_caller_type_reaches_only_its_services() {
        let admin = Identity::User {
            name: "admin".to_owned(),
            groups: vec![identity::principal::ADMINS.to_owned()],
        };
        let user = Identity::User {
            name: "guest".to_owned(),
            groups: vec!["guests".to_owned()],
        };
        let node = Identity::Node("n1".to_owned());
        let member = Identity::Member(1);
        for (service, path) in calls() {
            let (service, callers) = (service.as_str(), caller_type(&path).unwrap());
            let may = |identity: &Identity| check_identity(&path, callers, identity).is_ok();
            assert_eq!(may(&admin), matches!(service, "Api" | "Join"), "{path}");
            assert_eq!(may(&node), matches!(service, "Node" | "Join"), "{path}");
            assert_eq!(
                may(&member),
                matches!(service, "Raft" | "Relay" | "Join"),
                "{path}"
            );
            // RBAC restricts users further.
            assert_eq!(may(&user), matches!(service, "Api" | "Join"), "{path}");
            assert_eq!(may(&Identity::Anonymous), service == "Join", "{path}");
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
