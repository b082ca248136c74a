//! Every call of `service Api`: its authorization requirements and its handler.

use futures_util::stream::BoxStream;
use proto::v1::Object;
use rpc::v1::api_server::Api;
use rpc::v1::{
    ApplyRequest, ApplyResponse, BackupPart, BackupRequest, CreateServiceAccountTokenRequest,
    CreateServiceAccountTokenResponse, CreateTokenRequest, CreateTokenResponse, DeleteRequest,
    DeleteResponse, DescribeResponse, EvictRequest, EvictResponse, ExecInput, ExecOutput, GetRequest,
    HistoryRequest, HistoryResponse, ImportInput, ImportProgress, InspectResponse, IssueCertificateRequest,
    IssueCertificateResponse, ListImagesRequest, ListImagesResponse, ListRequest, ListResponse,
    ListRevocationsRequest, ListRevocationsResponse, ListTokensRequest, ListTokensResponse, LogChunk,
    LogsRequest, MembersRequest, MembersResponse, PodRef, PortForwardInput, PortForwardOutput,
    RecordEventRequest, RemoveMemberRequest, RemoveMemberResponse, RenewCertificateRequest, RestoreResponse,
    ReviewAccessRequest, ReviewAccessResponse, ReviewRulesRequest, ReviewRulesResponse, ReviewTokenRequest,
    ReviewTokenResponse, RevokeCertificatesRequest, RevokeCertificatesResponse, RevokeTokenRequest,
    RevokeTokenResponse, RollbackRequest, RotateCaRequest, RotateCaResponse, ScaleRequest,
    SetSchedulableRequest, TopRequest, TopResponse, UndoRequest, UndoResponse, VersionRequest,
    VersionResponse, WatchEvent, WatchRequest, WhoAmIRequest, WhoAmIResponse, WhyResponse, open,
};
use rpc::v1::{DiagnoseRequest, Diagnosis};
use rpc::v1::{ListAggregatedApisRequest, ListAggregatedApisResponse, ProxyInput, ProxyOutput};
use state::SCHEMA_LEVEL;
use tonic::{Request, Response, Status, Streaming};

use super::Service;
use super::audited_call::{CallInfo, Requester};
use super::handlers::conversion::ResponseVersion;
use crate::admission::access;
use crate::admission::request::Author;
use crate::grpc_service::grpc_service;

grpc_service!(
    /// The calls of clients.
    impl Api for Service {
        async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ApplyResponse>, Status> {
            self.reserve_for_stored(&request.get_ref().items).await?;
            self.handle_apply(request).await.map(Response::new)
        }

        async fn get(&self, request: Request<GetRequest>) -> Result<Response<Object>, Status> {
            let version = ResponseVersion::from_request(&request);
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_object("get", request.key.as_ref())?;
            let authorized = self
                .authorize(CallInfo::reads("Get"), requester, |_| Ok(needs))
                .await?;
            authorized
                .finish(self.get_converted(&request, version).await)
                .await
                .map(Response::new)
        }

        async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
            let slot = request.extensions().get::<kube_api::PageSlot>().cloned();
            let version = ResponseVersion::from_request(&request);
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let (kind, namespace, fields) = (&request.kind, &request.namespace, &request.field_selector);
            let needs = access::for_collection("list", kind, namespace, fields)?;
            let authorized = self
                .authorize(CallInfo::reads("List"), requester, |_| Ok(needs))
                .await?;
            let list = self.list_converted(request, version, slot.clone()).await;
            let mut response = Response::new(authorized.finish(list).await?);
            // The guard charges the objects in the slot to the caller.
            if let Some(slot) = slot {
                response.extensions_mut().insert(slot);
            }
            Ok(response)
        }

        type WatchStream = BoxStream<'static, Result<WatchEvent, Status>>;

        async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
            self.handle_watch(request).await.map(Response::new)
        }

        async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
            if self.deletes_events(request.get_ref()) {
                return self.handle_delete_events(request).await.map(Response::new);
            }
            self.handle_delete(request).await.map(Response::new)
        }

        async fn bind_pod(
            &self,
            request: Request<rpc::v1::BindPodRequest>,
        ) -> Result<Response<rpc::v1::BindPodResponse>, Status> {
            self.handle_bind_pod(request).await.map(Response::new)
        }

        async fn evict(&self, request: Request<EvictRequest>) -> Result<Response<EvictResponse>, Status> {
            self.handle_evict(request).await.map(Response::new)
        }

        async fn record_event(
            &self,
            request: Request<RecordEventRequest>,
        ) -> Result<Response<Object>, Status> {
            self.handle_record_event(request).await.map(Response::new)
        }

        async fn scale(&self, request: Request<ScaleRequest>) -> Result<Response<Object>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let mut request = request.into_inner();
            let who = requester.who.clone();
            let needs = |state: &_| access::for_scale(state, &who, &request);
            let authorized = self
                .authorize(CallInfo::writes("Scale"), requester, needs)
                .await?;
            let by = Author::new(&authorized.who, "scale");
            let response = match self.review_scale(authorized.origin(), &mut request).await {
                Ok(()) => self.do_scale(&request, &by).await,
                Err(denied) => Err(denied),
            };
            authorized.finish(response).await.map(Response::new)
        }

        async fn top(&self, request: Request<TopRequest>) -> Result<Response<TopResponse>, Status> {
            self.handle_top(request).await.map(Response::new)
        }

        async fn route_metrics(
            &self,
            request: Request<rpc::v1::RouteMetricsRequest>,
        ) -> Result<Response<rpc::v1::RouteMetricsResponse>, Status> {
            self.handle_route_metrics(request).await.map(Response::new)
        }

        async fn list_snapshots(
            &self,
            request: Request<rpc::v1::ListSnapshotsRequest>,
        ) -> Result<Response<rpc::v1::ListSnapshotsResponse>, Status> {
            self.handle_list_snapshots(request).await.map(Response::new)
        }

        async fn set_schedulable(
            &self,
            request: Request<SetSchedulableRequest>,
        ) -> Result<Response<ApplyResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_set_schedulable(&request);
            let authorized = self
                .authorize(CallInfo::writes("SetSchedulable"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_set_schedulable(&request, authorized.origin()).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn control_rollout(
            &self,
            request: Request<rpc::v1::ControlRolloutRequest>,
        ) -> Result<Response<rpc::v1::ControlRolloutResponse>, Status> {
            self.handle_control_rollout(request).await.map(Response::new)
        }

        async fn rollout_logs(
            &self,
            request: Request<GetRequest>,
        ) -> Result<Response<rpc::v1::RolloutLogsResponse>, Status> {
            self.handle_rollout_logs(request).await.map(Response::new)
        }

        async fn rollback(&self, request: Request<RollbackRequest>) -> Result<Response<Object>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_rollback(&request)?;
            let authorized = self
                .authorize(CallInfo::writes("Rollback"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_rollback(&request, authorized.origin()).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn why(&self, request: Request<GetRequest>) -> Result<Response<WhyResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_object("get", request.key.as_ref())?;
            let authorized = self
                .authorize(CallInfo::reads("Why"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_why(&authorized.who, &request).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn history(
            &self,
            request: Request<HistoryRequest>,
        ) -> Result<Response<HistoryResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_object("get", request.key.as_ref())?;
            let authorized = self
                .authorize(CallInfo::reads("History"), requester, |_| Ok(needs))
                .await?;
            authorized
                .finish(self.do_history(&request).await)
                .await
                .map(Response::new)
        }

        async fn undo(&self, request: Request<UndoRequest>) -> Result<Response<UndoResponse>, Status> {
            self.handle_undo(request).await.map(Response::new)
        }

        async fn simulate(
            &self,
            request: Request<rpc::v1::SimulateRequest>,
        ) -> Result<Response<rpc::v1::SimulateResponse>, Status> {
            self.handle_simulate(request).await.map(Response::new)
        }

        type LogsStream = BoxStream<'static, Result<LogChunk, Status>>;

        async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_pod_call(&open::Call::Logs(request.clone()), request.pod.as_ref())?;
            let authorized = self
                .authorize(CallInfo::reads("Logs"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_logs(&authorized.who, request).await;
            authorized.finish(response).await.map(Response::new)
        }

        type ExecStream = BoxStream<'static, Result<ExecOutput, Status>>;

        async fn exec(
            &self,
            request: Request<Streaming<ExecInput>>,
        ) -> Result<Response<Self::ExecStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            self.do_exec(requester, request.into_inner())
                .await
                .map(Response::new)
        }

        type PortForwardStream = BoxStream<'static, Result<PortForwardOutput, Status>>;

        async fn port_forward(
            &self,
            request: Request<Streaming<PortForwardInput>>,
        ) -> Result<Response<Self::PortForwardStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            self.do_port_forward(requester, request.into_inner())
                .await
                .map(Response::new)
        }

        type ProxyStream = BoxStream<'static, Result<ProxyOutput, Status>>;

        async fn proxy(
            &self,
            request: Request<Streaming<ProxyInput>>,
        ) -> Result<Response<Self::ProxyStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            self.do_proxy(requester, request.into_inner())
                .await
                .map(Response::new)
        }

        /// Like all discovery, it needs no permission.
        async fn list_aggregated_apis(
            &self,
            _: Request<ListAggregatedApisRequest>,
        ) -> Result<Response<ListAggregatedApisResponse>, Status> {
            Ok(Response::new(self.do_list_aggregated_apis().await))
        }

        async fn inspect(&self, request: Request<PodRef>) -> Result<Response<InspectResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_pod_call(&open::Call::Inspect(request.clone()), Some(&request))?;
            let authorized = self
                .authorize(CallInfo::reads("Inspect"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_inspect(&authorized.who, request).await;
            authorized.finish(response).await.map(Response::new)
        }

        type DiagnoseStream = BoxStream<'static, Result<Diagnosis, Status>>;

        async fn diagnose(
            &self,
            request: Request<DiagnoseRequest>,
        ) -> Result<Response<Self::DiagnoseStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_pod_call(&open::Call::Diagnose(request.clone()), request.pod.as_ref())?;
            let authorized = self
                .authorize(CallInfo::reads("Diagnose"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_diagnose(&authorized.who, request).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn describe(&self, request: Request<PodRef>) -> Result<Response<DescribeResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_pod_call(&open::Call::Describe(request.clone()), Some(&request))?;
            let authorized = self
                .authorize(CallInfo::reads("Describe"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_describe(&authorized.who, request).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn usage_history(
            &self,
            request: Request<PodRef>,
        ) -> Result<Response<rpc::v1::UsageHistoryResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_pod_call(&open::Call::UsageHistory(request.clone()), Some(&request))?;
            let authorized = self
                .authorize(CallInfo::reads("UsageHistory"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_usage_history(&authorized.who, request).await;
            authorized.finish(response).await.map(Response::new)
        }

        type ImportImageStream = BoxStream<'static, Result<ImportProgress, Status>>;

        async fn import_image(
            &self,
            request: Request<Streaming<ImportInput>>,
        ) -> Result<Response<Self::ImportImageStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::for_images("create");
            let authorized = self
                .authorize(CallInfo::writes("ImportImage"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_import(&authorized.who, request.into_inner()).await;
            authorized.finish(response).await.map(Response::new)
        }

        type ImportVolumeStream = BoxStream<'static, Result<rpc::v1::VolumeImportProgress, Status>>;

        async fn import_volume(
            &self,
            request: Request<Streaming<rpc::v1::VolumeImportInput>>,
        ) -> Result<Response<Self::ImportVolumeStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            self.do_import_volume(requester, request.into_inner())
                .await
                .map(Response::new)
        }

        async fn list_images(
            &self,
            request: Request<ListImagesRequest>,
        ) -> Result<Response<ListImagesResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::for_images("list");
            let authorized = self
                .authorize(CallInfo::reads("ListImages"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_list_images(&authorized.who, request.into_inner()).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn create_token(
            &self,
            request: Request<CreateTokenRequest>,
        ) -> Result<Response<CreateTokenResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_create_token(&request);
            let authorized = self
                .authorize(CallInfo::writes("CreateToken"), requester, |_| Ok(needs))
                .await?;
            let by = Author::new(&authorized.who, "token create");
            authorized
                .finish(self.do_create_token(&request, &by).await)
                .await
                .map(Response::new)
        }

        async fn list_tokens(
            &self,
            request: Request<ListTokensRequest>,
        ) -> Result<Response<ListTokensResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::for_tokens("list", "");
            let authorized = self
                .authorize(CallInfo::reads("ListTokens"), requester, |_| Ok(needs))
                .await?;
            authorized
                .finish(self.do_list_tokens().await)
                .await
                .map(Response::new)
        }

        async fn revoke_token(
            &self,
            request: Request<RevokeTokenRequest>,
        ) -> Result<Response<RevokeTokenResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_tokens("delete", &request.id);
            let authorized = self
                .authorize(CallInfo::writes("RevokeToken"), requester, |_| Ok(needs))
                .await?;
            let by = Author::new(&authorized.who, "token revoke");
            authorized
                .finish(self.do_revoke_token(request, &by).await)
                .await
                .map(Response::new)
        }

        async fn create_service_account_token(
            &self,
            request: Request<CreateServiceAccountTokenRequest>,
        ) -> Result<Response<CreateServiceAccountTokenResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_account_token(&request)?;
            let authorized = self
                .authorize(CallInfo::writes("CreateServiceAccountToken"), requester, |_| {
                    Ok(needs)
                })
                .await?;
            let response = match self.review_token_request(authorized.origin(), &request).await {
                Ok(()) => self.do_create_account_token(&request).await,
                Err(denied) => Err(denied),
            };
            authorized.finish(response).await.map(Response::new)
        }

        async fn remove_member(
            &self,
            request: Request<RemoveMemberRequest>,
        ) -> Result<Response<RemoveMemberResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_members("delete", &request.name);
            let authorized = self
                .authorize(CallInfo::writes("RemoveMember"), requester, |_| Ok(needs))
                .await?;
            authorized
                .finish(self.do_remove_member(&request).await)
                .await
                .map(Response::new)
        }

        async fn members(
            &self,
            request: Request<MembersRequest>,
        ) -> Result<Response<MembersResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::for_members("list", "");
            let authorized = self
                .authorize_without_leader(CallInfo::reads("Members"), requester, needs)
                .await?;
            authorized
                .finish(Ok(self.do_members().await))
                .await
                .map(Response::new)
        }

        type BackupStream = BoxStream<'static, Result<BackupPart, Status>>;

        async fn backup(
            &self,
            request: Request<BackupRequest>,
        ) -> Result<Response<Self::BackupStream>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::all_permissions();
            let authorized = self
                .authorize(CallInfo::writes("Backup"), requester, |_| Ok(needs))
                .await?;
            authorized.finish(self.do_backup().await).await.map(Response::new)
        }

        async fn restore(
            &self,
            request: Request<Streaming<BackupPart>>,
        ) -> Result<Response<RestoreResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::all_permissions();
            let authorized = self
                .authorize(CallInfo::writes("Restore"), requester, |_| Ok(needs))
                .await?;
            let by = Author::new(&authorized.who, "cluster restore");
            let response = self.do_restore(request.into_inner(), &by).await;
            authorized.finish(response).await.map(Response::new)
        }

        /// Open to every authenticated caller. With a certificate, it also works without a leader.
        async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionResponse>, Status> {
            Ok(Response::new(VersionResponse {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                schema_level: SCHEMA_LEVEL,
            }))
        }

        async fn issue_certificate(
            &self,
            request: Request<IssueCertificateRequest>,
        ) -> Result<Response<IssueCertificateResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_issue_certificate(&request);
            let authorized = self
                .authorize(CallInfo::writes("IssueCertificate"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_issue_certificate(&authorized.who, &request).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn revoke_certificates(
            &self,
            request: Request<RevokeCertificatesRequest>,
        ) -> Result<Response<RevokeCertificatesResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let request = request.into_inner();
            let needs = access::for_certificates("delete", &request.identity);
            let authorized = self
                .authorize(CallInfo::writes("RevokeCertificates"), requester, |_| Ok(needs))
                .await?;
            let by = Author::new(&authorized.who, "auth revoke");
            let response = self.do_revoke(&request, &by).await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn list_revocations(
            &self,
            request: Request<ListRevocationsRequest>,
        ) -> Result<Response<ListRevocationsResponse>, Status> {
            let requester = Requester::from_extensions(request.extensions())?;
            let needs = access::for_certificates("list", "");
            let authorized = self
                .authorize(CallInfo::reads("ListRevocations"), requester, |_| Ok(needs))
                .await?;
            let response = self.do_list_revocations().await;
            authorized.finish(response).await.map(Response::new)
        }

        async fn renew_certificate(
            &self,
            request: Request<RenewCertificateRequest>,
        ) -> Result<Response<IssueCertificateResponse>, Status> {
            self.handle_renew_certificate(request).await.map(Response::new)
        }

        async fn rotate_ca(
            &self,
            request: Request<RotateCaRequest>,
        ) -> Result<Response<RotateCaResponse>, Status> {
            self.handle_rotate_ca(request).await.map(Response::new)
        }

        async fn review_access(
            &self,
            request: Request<ReviewAccessRequest>,
        ) -> Result<Response<ReviewAccessResponse>, Status> {
            self.handle_review_access(request).await.map(Response::new)
        }

        async fn review_rules(
            &self,
            request: Request<ReviewRulesRequest>,
        ) -> Result<Response<ReviewRulesResponse>, Status> {
            self.handle_review_rules(request).await.map(Response::new)
        }

        async fn review_token(
            &self,
            request: Request<ReviewTokenRequest>,
        ) -> Result<Response<ReviewTokenResponse>, Status> {
            self.handle_review_token(request).await.map(Response::new)
        }

        /// Open to every authenticated caller.
        async fn who_am_i(
            &self,
            request: Request<WhoAmIRequest>,
        ) -> Result<Response<WhoAmIResponse>, Status> {
            let Requester { who, .. } = Requester::from_extensions(request.extensions())?;
            Ok(Response::new(Self::do_who_am_i(who, request.extensions())))
        }
    }
);
