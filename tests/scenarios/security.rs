//! Scenarios of authentication, authorization, Secrets, container isolation and API limits.

mod ca_rotation;
mod grpc_limits;
mod isolation;
mod join_tokens;
mod rbac;
mod secrets;
mod service_accounts;
