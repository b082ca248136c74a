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
use state::SCHEMA_LEVEL;
use tonic::{Request, Response, Status, Streaming};

use super::Service;
use super::admit::{Asker, Call};
use crate::admission::access;
use crate::admission::request::By;

#[tonic::async_trait]
impl Api for Service {
    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ApplyResponse>, Status> {
        self.reserve_for_stored(&request.get_ref().items).await?;
        self.answer_apply(request).await.map(Response::new)
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<Object>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::object("get", request.key.as_ref())?;
        let admitted = self.admit(Call::reads("Get"), asker, |_| Ok(needs)).await?;
        admitted
            .done(self.do_get(&request).await)
            .await
            .map(Response::new)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let (kind, namespace, fields) = (&request.kind, &request.namespace, &request.field_selector);
        let needs = access::many("list", kind, namespace, fields)?;
        let admitted = self.admit(Call::reads("List"), asker, |_| Ok(needs)).await?;
        admitted
            .done(self.do_list(request).await)
            .await
            .map(Response::new)
    }

    type WatchStream = BoxStream<'static, Result<WatchEvent, Status>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.answer_watch(request).await.map(Response::new)
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        self.answer_delete(request).await.map(Response::new)
    }

    async fn evict(&self, request: Request<EvictRequest>) -> Result<Response<EvictResponse>, Status> {
        self.answer_evict(request).await.map(Response::new)
    }

    async fn record_event(&self, request: Request<RecordEventRequest>) -> Result<Response<Object>, Status> {
        self.answer_event(request).await.map(Response::new)
    }

    async fn scale(&self, request: Request<ScaleRequest>) -> Result<Response<Object>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let who = asker.who.clone();
        let needs = |state: &_| access::scale(state, &who, &request);
        let admitted = self.admit(Call::writes("Scale"), asker, needs).await?;
        let by = By::new(&admitted.who, "scale");
        admitted
            .done(self.do_scale(&request, &by).await)
            .await
            .map(Response::new)
    }

    async fn top(&self, request: Request<TopRequest>) -> Result<Response<TopResponse>, Status> {
        self.answer_top(request).await.map(Response::new)
    }

    async fn set_schedulable(
        &self,
        request: Request<SetSchedulableRequest>,
    ) -> Result<Response<ApplyResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::set_schedulable(&request);
        let admitted = self
            .admit(Call::writes("SetSchedulable"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_set_schedulable(&request, &admitted.who).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn rollback(&self, request: Request<RollbackRequest>) -> Result<Response<Object>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::rollback(&request)?;
        let admitted = self.admit(Call::writes("Rollback"), asker, |_| Ok(needs)).await?;
        let answer = self.do_rollback(&request, &admitted.who).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn why(&self, request: Request<GetRequest>) -> Result<Response<WhyResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::object("get", request.key.as_ref())?;
        let admitted = self.admit(Call::reads("Why"), asker, |_| Ok(needs)).await?;
        admitted
            .done(self.do_why(&request).await)
            .await
            .map(Response::new)
    }

    async fn history(&self, request: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::object("get", request.key.as_ref())?;
        let admitted = self.admit(Call::reads("History"), asker, |_| Ok(needs)).await?;
        admitted
            .done(self.do_history(&request).await)
            .await
            .map(Response::new)
    }

    async fn undo(&self, request: Request<UndoRequest>) -> Result<Response<UndoResponse>, Status> {
        self.answer_undo(request).await.map(Response::new)
    }

    type LogsStream = BoxStream<'static, Result<LogChunk, Status>>;

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::of_pod(&open::Call::Logs(request.clone()), request.pod.as_ref())?;
        let admitted = self.admit(Call::reads("Logs"), asker, |_| Ok(needs)).await?;
        let answer = self.do_logs(&admitted.who, request).await;
        admitted.done(answer).await.map(Response::new)
    }

    type ExecStream = BoxStream<'static, Result<ExecOutput, Status>>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let asker = Asker::of(request.extensions())?;
        self.do_exec(asker, request.into_inner()).await.map(Response::new)
    }

    type PortForwardStream = BoxStream<'static, Result<PortForwardOutput, Status>>;

    async fn port_forward(
        &self,
        request: Request<Streaming<PortForwardInput>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let asker = Asker::of(request.extensions())?;
        self.do_port_forward(asker, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn inspect(&self, request: Request<PodRef>) -> Result<Response<InspectResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::of_pod(&open::Call::Inspect(request.clone()), Some(&request))?;
        let admitted = self.admit(Call::reads("Inspect"), asker, |_| Ok(needs)).await?;
        let answer = self.do_inspect(&admitted.who, request).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn describe(&self, request: Request<PodRef>) -> Result<Response<DescribeResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::of_pod(&open::Call::Describe(request.clone()), Some(&request))?;
        let admitted = self.admit(Call::reads("Describe"), asker, |_| Ok(needs)).await?;
        let answer = self.do_describe(&admitted.who, request).await;
        admitted.done(answer).await.map(Response::new)
    }

    type ImportImageStream = BoxStream<'static, Result<ImportProgress, Status>>;

    async fn import_image(
        &self,
        request: Request<Streaming<ImportInput>>,
    ) -> Result<Response<Self::ImportImageStream>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::images("create");
        let admitted = self
            .admit(Call::writes("ImportImage"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_import(&admitted.who, request.into_inner()).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn list_images(
        &self,
        request: Request<ListImagesRequest>,
    ) -> Result<Response<ListImagesResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::images("list");
        let admitted = self
            .admit(Call::reads("ListImages"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_list_images(&admitted.who, request.into_inner()).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::create_token(&request);
        let admitted = self
            .admit(Call::writes("CreateToken"), asker, |_| Ok(needs))
            .await?;
        let by = By::new(&admitted.who, "token create");
        admitted
            .done(self.do_create_token(&request, &by).await)
            .await
            .map(Response::new)
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::tokens("list", "");
        let admitted = self
            .admit(Call::reads("ListTokens"), asker, |_| Ok(needs))
            .await?;
        admitted
            .done(self.do_list_tokens().await)
            .await
            .map(Response::new)
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::tokens("delete", &request.id);
        let admitted = self
            .admit(Call::writes("RevokeToken"), asker, |_| Ok(needs))
            .await?;
        let by = By::new(&admitted.who, "token revoke");
        admitted
            .done(self.do_revoke_token(request, &by).await)
            .await
            .map(Response::new)
    }

    async fn create_service_account_token(
        &self,
        request: Request<CreateServiceAccountTokenRequest>,
    ) -> Result<Response<CreateServiceAccountTokenResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::account_token(&request)?;
        let admitted = self
            .admit(Call::writes("CreateServiceAccountToken"), asker, |_| Ok(needs))
            .await?;
        admitted
            .done(self.do_create_account_token(&request).await)
            .await
            .map(Response::new)
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::members("delete", &request.name);
        let admitted = self
            .admit(Call::writes("RemoveMember"), asker, |_| Ok(needs))
            .await?;
        admitted
            .done(self.do_remove_member(&request).await)
            .await
            .map(Response::new)
    }

    async fn members(&self, request: Request<MembersRequest>) -> Result<Response<MembersResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::members("list", "");
        let admitted = self
            .admit_without_leader(Call::reads("Members"), asker, needs)
            .await?;
        admitted
            .done(Ok(self.do_members().await))
            .await
            .map(Response::new)
    }

    type BackupStream = BoxStream<'static, Result<BackupPart, Status>>;

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::everything();
        let admitted = self.admit(Call::writes("Backup"), asker, |_| Ok(needs)).await?;
        admitted.done(self.do_backup().await).await.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<Streaming<BackupPart>>,
    ) -> Result<Response<RestoreResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::everything();
        let admitted = self.admit(Call::writes("Restore"), asker, |_| Ok(needs)).await?;
        let by = By::new(&admitted.who, "cluster restore");
        let answer = self.do_restore(request.into_inner(), &by).await;
        admitted.done(answer).await.map(Response::new)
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
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::issue(&request);
        let admitted = self
            .admit(Call::writes("IssueCertificate"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_issue(&admitted.who, &request).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn revoke_certificates(
        &self,
        request: Request<RevokeCertificatesRequest>,
    ) -> Result<Response<RevokeCertificatesResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let needs = access::certificates("delete", &request.identity);
        let admitted = self
            .admit(Call::writes("RevokeCertificates"), asker, |_| Ok(needs))
            .await?;
        let by = By::new(&admitted.who, "auth revoke");
        let answer = self.do_revoke(&request, &by).await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn list_revocations(
        &self,
        request: Request<ListRevocationsRequest>,
    ) -> Result<Response<ListRevocationsResponse>, Status> {
        let asker = Asker::of(request.extensions())?;
        let needs = access::certificates("list", "");
        let admitted = self
            .admit(Call::reads("ListRevocations"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_list_revocations().await;
        admitted.done(answer).await.map(Response::new)
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        self.renew(request).await.map(Response::new)
    }

    async fn rotate_ca(
        &self,
        request: Request<RotateCaRequest>,
    ) -> Result<Response<RotateCaResponse>, Status> {
        self.rotate(request).await.map(Response::new)
    }

    async fn review_access(
        &self,
        request: Request<ReviewAccessRequest>,
    ) -> Result<Response<ReviewAccessResponse>, Status> {
        self.answer_review(request).await.map(Response::new)
    }

    async fn review_rules(
        &self,
        request: Request<ReviewRulesRequest>,
    ) -> Result<Response<ReviewRulesResponse>, Status> {
        self.answer_rules(request).await.map(Response::new)
    }

    async fn review_token(
        &self,
        request: Request<ReviewTokenRequest>,
    ) -> Result<Response<ReviewTokenResponse>, Status> {
        self.answer_token(request).await.map(Response::new)
    }

    /// Open to every authenticated caller.
    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Result<Response<WhoAmIResponse>, Status> {
        let Asker { who, .. } = Asker::of(request.extensions())?;
        Ok(Response::new(Self::do_who_am_i(who, request.extensions())))
    }
}
