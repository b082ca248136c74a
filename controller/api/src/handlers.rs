//! The table of all API calls, and their handlers, with one module for each group of calls.
//!
//! A row has one of these bodies:
//!
//! - `reads` or `writes` computes the required permissions, and `run` executes the authorized call. A call that `writes` is audited.
//! - `custom` receives the whole request and must call `Service::authorize` itself. It suits calls whose permissions depend on the state
//!   or on a streamed message, and calls that need the request's metadata.
//!
//! `#[large]` marks a unary call with large responses. It must have no side effects, because the guard may replace its finished response
//! with an error.
//!
//! To add a call, declare it in `api.proto`, add its module and its row here, and list the users who may call it in
//! `controller/src/tests/authorization/table.rs`.

mod apply;
pub(crate) mod backup;
mod bind;
mod ca_rotation;
mod change;
mod client_level;
mod cluster;
pub(crate) mod conversion;
mod cordon;
mod credentials;
mod delete;
mod diagnose;
mod dynamic_admission;
mod endpoints_watch;
mod event;
pub(crate) mod evict;
mod history;
mod images;
mod last_applied;
mod node_lease;
mod pod_calls;
mod proxy;
pub(crate) mod read;
pub(crate) mod review;
mod rollback;
mod rollout;
mod route_metrics;
mod scale;
pub(crate) mod simulate;
mod snapshots;
mod top;
pub(crate) mod volume_import;
mod watch;

use authorization::access;
use futures_util::stream::BoxStream;
use proto::v1::Object;
use rpc::v1::api_server::Api;
use rpc::v1::open::Call;
use rpc::v1::*;
use tonic::{Request, Response, Status, Streaming};

use crate::Service;
use crate::audited_call::{CallInfo, Requester};

type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// Implements `service Api` from the table below. The first line names the variables that the rows use.
macro_rules! api_calls {
    (
        $variables:tt
        $($(#[$size:ident])? $name:ident: $method:ident($input:ty) -> $output:ty $(as $stream:ident)? { $($body:tt)* })*
    ) => {
        /// The calls whose unread responses are charged to the caller.
        pub(crate) const LARGE_READS: &[&str] = &[$($(api_calls!(@$size $name),)?)*];

        host::grpc_service!(impl Api for Service {$(
            $(type $stream = $output;)?
            async fn $method(&self, request: Request<$input>) -> Result<Response<$output>, Status> {
                api_calls!(@body $variables (self, request) $name $($body)*)
            }
        )*});
    };
    (@large $name:ident) => { stringify!($name) };
    (@body ($api:ident, $request:ident, $call:ident) $values:tt $name:ident custom: $run:expr) => {{
        #[allow(unused_variables)]
        let ($api, $request) = $values;
        $run.map(Response::from)
    }};
    (@body ($api:ident, $request:ident, $call:ident) $values:tt $name:ident $effect:ident: $needs:expr, run: $run:expr,) => {{
        let ($api, request) = $values;
        let requester = Requester::from_extensions(request.extensions())?;
        #[allow(unused_variables)]
        let $request = request.into_inner();
        let needs = $needs;
        let $call = $api.authorize(CallInfo::$effect(stringify!($name)), requester, |_| Ok(needs)).await?;
        let response = $run;
        $call.finish(response).await.map(Response::new)
    }};
}

api_calls! {
    (api, request, call)

    // `create` or `patch` on each object or its subresource (`update` in mode REPLACE), `delete` on pruned objects, every permission that
    // a role or binding grants, and `approve` or `sign` on the signer of a CertificateSigningRequest.
    Apply: apply(ApplyRequest) -> ApplyResponse { custom: api.handle_apply(request).await }
    #[large] Get: get(GetRequest) -> Object { custom: api.handle_get(request).await }
    #[large] List: list(ListRequest) -> ListResponse { custom: api.handle_list(request).await }
    Watch: watch(WatchRequest) -> Stream<WatchEvent> as WatchStream { custom: api.handle_watch(request).await }
    Delete: delete(DeleteRequest) -> DeleteResponse { custom: api.handle_delete(request).await }
    Evict: evict(EvictRequest) -> EvictResponse { custom: api.handle_evict(request).await }
    BindPod: bind_pod(BindPodRequest) -> BindPodResponse { custom: api.handle_bind_pod(request).await }
    RecordEvent: record_event(RecordEventRequest) -> Object { custom: api.handle_record_event(request).await }
    Scale: scale(ScaleRequest) -> Object { custom: api.handle_scale(request).await }
    #[large] Top: top(TopRequest) -> TopResponse { custom: api.handle_top(request).await }
    SetSchedulable: set_schedulable(SetSchedulableRequest) -> ApplyResponse {
        writes: access::for_set_schedulable(&request),
        run: api.do_set_schedulable(&request, call.origin()).await,
    }
    Rollback: rollback(RollbackRequest) -> Object {
        writes: access::for_object("patch", request.key.as_ref())?,
        run: api.do_rollback(&request, call.origin()).await,
    }
    ControlRollout: control_rollout(ControlRolloutRequest) -> ControlRolloutResponse {
        custom: api.handle_control_rollout(request).await
    }
    RolloutLogs: rollout_logs(GetRequest) -> RolloutLogsResponse {
        reads: access::for_rollout_logs(request.key.as_ref())?,
        run: api.do_rollout_logs(request.key.as_ref()).await,
    }
    #[large] Why: why(GetRequest) -> WhyResponse {
        reads: access::for_object("get", request.key.as_ref())?,
        run: api.do_why(&call.who, &request).await,
    }
    #[large] History: history(HistoryRequest) -> HistoryResponse {
        reads: access::for_object("get", request.key.as_ref())?,
        run: api.do_history(&request).await,
    }
    // `get`, and the permissions for applying the earlier revision.
    Undo: undo(UndoRequest) -> UndoResponse { custom: api.handle_undo(request).await }
    // For manifests, the permissions of Apply; for anything else, `list` on nodes.
    #[large] Simulate: simulate(SimulateRequest) -> SimulateResponse { custom: api.handle_simulate(request).await }

    Logs: logs(LogsRequest) -> Stream<LogChunk> as LogsStream {
        reads: access::for_pod_call(&Call::Logs(request.clone()), request.pod.as_ref())?,
        run: api.do_logs(&call.who, request).await,
    }
    Exec: exec(Streaming<ExecInput>) -> Stream<ExecOutput> as ExecStream {
        custom: api.do_exec(Requester::from_extensions(request.extensions())?, request.into_inner()).await
    }
    PortForward: port_forward(Streaming<PortForwardInput>) -> Stream<PortForwardOutput> as PortForwardStream {
        custom: api.do_port_forward(Requester::from_extensions(request.extensions())?, request.into_inner()).await
    }
    // The verb of the HTTP method on the `proxy` subresource; for an aggregated API, the permission that its path implies.
    Proxy: proxy(Streaming<ProxyInput>) -> Stream<ProxyOutput> as ProxyStream {
        custom: api.do_proxy(Requester::from_extensions(request.extensions())?, request.into_inner()).await
    }
    // Like all discovery, it needs no permission.
    ListAggregatedApis: list_aggregated_apis(ListAggregatedApisRequest) -> ListAggregatedApisResponse {
        custom: Ok(ListAggregatedApisResponse { apis: api.aggregator.list_apis().await })
    }
    #[large] Inspect: inspect(PodRef) -> InspectResponse {
        reads: access::for_pod_call(&Call::Inspect(request.clone()), Some(&request))?,
        run: api.do_inspect(&call.who, request).await,
    }
    Diagnose: diagnose(DiagnoseRequest) -> Stream<Diagnosis> as DiagnoseStream {
        reads: access::for_pod_call(&Call::Diagnose(request.clone()), request.pod.as_ref())?,
        run: api.do_diagnose(&call.who, request).await,
    }
    #[large] Describe: describe(PodRef) -> DescribeResponse {
        reads: access::for_pod_call(&Call::Describe(request.clone()), Some(&request))?,
        run: api.do_describe(&call.who, request).await,
    }
    #[large] UsageHistory: usage_history(PodRef) -> UsageHistoryResponse {
        reads: access::for_pod_call(&Call::UsageHistory(request.clone()), Some(&request))?,
        run: api.do_usage_history(&call.who, request).await,
    }
    #[large] RouteMetrics: route_metrics(RouteMetricsRequest) -> RouteMetricsResponse {
        reads: access::for_route_metrics(&request)?,
        run: api.do_route_metrics(&call.who, &request).await,
    }

    ImportImage: import_image(Streaming<ImportInput>) -> Stream<ImportProgress> as ImportImageStream {
        writes: access::for_bulkhead_resource("create", "images", ""),
        run: api.do_import(&call.who, request).await,
    }
    ListImages: list_images(ListImagesRequest) -> ListImagesResponse {
        reads: access::for_bulkhead_resource("list", "images", ""),
        run: api.do_list_images(&call.who, request).await,
    }
    ListSnapshots: list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse {
        reads: access::for_collection("list", model::Kind::VolumeBackup.as_str(), &request.namespace, "")?,
        run: api.do_list_snapshots(&request).await,
    }
    ImportVolume: import_volume(Streaming<VolumeImportInput>) -> Stream<VolumeImportProgress> as ImportVolumeStream {
        custom: api.do_import_volume(Requester::from_extensions(request.extensions())?, request.into_inner()).await
    }

    CreateToken: create_token(CreateTokenRequest) -> CreateTokenResponse {
        writes: access::for_bulkhead_resource("create", "tokens", &request.role),
        run: api.do_create_token(&request, &call.author("token create")).await,
    }
    ListTokens: list_tokens(ListTokensRequest) -> ListTokensResponse {
        reads: access::for_bulkhead_resource("list", "tokens", ""),
        run: api.do_list_tokens().await,
    }
    RevokeToken: revoke_token(RevokeTokenRequest) -> RevokeTokenResponse {
        writes: access::for_bulkhead_resource("delete", "tokens", &request.id),
        run: api.do_revoke_token(request, &call.author("token revoke")).await,
    }
    CreateServiceAccountToken: create_service_account_token(CreateServiceAccountTokenRequest) -> CreateServiceAccountTokenResponse {
        writes: access::for_account_token(&request)?,
        run: match api.review_token_request(call.origin(), &request).await {
            Ok(()) => api.do_create_account_token(&request).await,
            Err(denied) => Err(denied),
        },
    }
    Members: members(MembersRequest) -> MembersResponse { custom: api.handle_members(request).await }
    RemoveMember: remove_member(RemoveMemberRequest) -> RemoveMemberResponse {
        writes: access::for_bulkhead_resource("delete", "members", &request.name),
        run: api.do_remove_member(&request).await,
    }
    SetNodeLease: set_node_lease(SetNodeLeaseRequest) -> SetNodeLeaseResponse {
        writes: access::all_permissions(), // the lease decides when the pods of all namespaces are fenced and replaced
        run: api.do_set_node_lease(request.lease_ms, &call.author("cluster lease")).await,
    }
    Backup: backup(BackupRequest) -> Stream<BackupPart> as BackupStream {
        writes: access::all_permissions(), // a backup exposes all Secrets
        run: api.do_backup().await,
    }
    Restore: restore(Streaming<BackupPart>) -> RestoreResponse {
        writes: access::all_permissions(), // a restore replaces all roles
        run: api.do_restore(request, &call.author("cluster restore")).await,
    }
    // Open to every authenticated caller. With a certificate, it also works without a leader.
    Version: version(VersionRequest) -> VersionResponse {
        custom: Ok(VersionResponse { version: env!("CARGO_PKG_VERSION").to_owned(), schema_level: state::SCHEMA_LEVEL })
    }

    IssueCertificate: issue_certificate(IssueCertificateRequest) -> IssueCertificateResponse {
        writes: access::for_issue_certificate(&request),
        run: api.do_issue_certificate(&call.who, &request).await,
    }
    RevokeCertificates: revoke_certificates(RevokeCertificatesRequest) -> RevokeCertificatesResponse {
        writes: access::for_bulkhead_resource("delete", "certificates", &request.identity),
        run: api.do_revoke(&request, &call.author("auth revoke")).await,
    }
    ListRevocations: list_revocations(ListRevocationsRequest) -> ListRevocationsResponse {
        reads: access::for_bulkhead_resource("list", "certificates", ""),
        run: api.do_list_revocations().await,
    }
    // No permission if the expiry stays the same; `renew` on `certificates.bulkhead.io` to extend it.
    RenewCertificate: renew_certificate(RenewCertificateRequest) -> IssueCertificateResponse {
        custom: api.handle_renew_certificate(request).await
    }
    // All permissions, because the CA's key controls the whole cluster.
    RotateCa: rotate_ca(RotateCaRequest) -> RotateCaResponse { custom: api.handle_rotate_ca(request).await }
    ReviewAccess: review_access(ReviewAccessRequest) -> ReviewAccessResponse { custom: api.handle_review_access(request).await }
    ReviewRules: review_rules(ReviewRulesRequest) -> ReviewRulesResponse { custom: api.handle_review_rules(request).await }
    ReviewToken: review_token(ReviewTokenRequest) -> ReviewTokenResponse {
        reads: access::for_token_review(),
        run: api.do_review_token(request.token.as_bytes(), request.audiences).await,
    }
    // Open to every authenticated caller.
    WhoAmI: who_am_i(WhoAmIRequest) -> WhoAmIResponse {
        custom: Ok(Service::do_who_am_i(Requester::from_extensions(request.extensions())?.who, request.extensions()))
    }
}
