//! Scenarios of authentication, authorization, Secrets, container isolation and API limits.

mod ca_rotation;
mod diagnosis;
mod grpc_limits;
mod helper_processes;
mod isolation;
mod join_tokens;
mod rbac;
mod seccomp_learning;
mod secrets;
mod service_accounts;
