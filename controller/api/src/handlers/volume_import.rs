//! `ImportVolume`: fills a PersistentVolumeClaim from a tar archive. The crate `volume-operations` has the steps.

use admission::refusal::{from_state_machine, rejection_status};
use authorization::access;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use host::{clock, new_uuid};
use model::default;
use nodes::node_calls::Call;
use proto::state::v1::Transaction;
use proto::state::v1::command::Kind as Body;
use rpc::v1::volume_import_input::Input;
use rpc::v1::{VolumeImportInput, VolumeImportProgress, open};
use state::State;
use state::rbac::RbacUser;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use volume_operations::{Import, ImportHost, NodeCall};

use super::pod_calls::START_TIMEOUT;
use crate::audited_call::{CallInfo, Requester};
use crate::{Author, Service};

/// Concurrent imports on one member. Each buffers a few MiB, and may have its own connection to another member.
pub(crate) const IMPORTS_MAX: usize = 16;
/// Progress messages that are queued for the client.
const QUEUED_PROGRESS_MAX: usize = 4;

/// This member, acting for the user who imports.
struct Host {
    service: Service,
    who: RbacUser,
    _permit: OwnedSemaphorePermit,
}

impl Service {
    pub(crate) async fn do_import_volume(
        &self,
        requester: Requester,
        mut input: Streaming<VolumeImportInput>,
    ) -> Result<BoxStream<'static, Result<VolumeImportProgress, Status>>, Status> {
        let first = tokio::time::timeout(START_TIMEOUT, input.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the `start` message of the import")
        })??;
        let Some(Input::Start(mut start)) = first.and_then(|first| first.input) else {
            return Err(Status::invalid_argument(
                "the first message of an import must be `start`",
            ));
        };
        if start.namespace.is_empty() {
            default::NAMESPACE.clone_into(&mut start.namespace);
        }
        let needs = access::for_volume_import(&start.namespace, &start.claim)?;
        let authorized = self
            .authorize(CallInfo::writes("ImportVolume"), requester, |_| Ok(needs))
            .await?;
        let begun = match self.imports.clone().try_acquire_owned() {
            Ok(permit) => {
                let host = Host {
                    service: self.clone(),
                    who: authorized.who.clone(),
                    _permit: permit,
                };
                Import::begin(Box::new(host), &start, new_uuid()).await
            }
            Err(_) => Err(Status::resource_exhausted(format!(
                "{IMPORTS_MAX} imports are already running on this controller; try again when one has finished"
            ))),
        };
        let (import, call) = authorized.finish(begun).await?;
        let (responses, progress) = mpsc::channel(QUEUED_PROGRESS_MAX);
        tokio::spawn(import.run(call, input.boxed(), responses));
        Ok(ReceiverStream::new(progress).boxed())
    }
}

impl ImportHost for Host {
    fn read(&self) -> BoxFuture<'_, Result<State, Status>> {
        self.service.state().boxed()
    }

    fn now_ms(&self) -> i64 {
        clock::now_ms()
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let by = Author::new(&self.who, "import");
            let reply = self
                .service
                .propose(&by, new_uuid(), Body::Transaction(transaction))
                .await?;
            let rejected = |refused| rejection_status(vec![from_state_machine(0, &refused)]);
            reply.map(drop).map_err(rejected)
        })
    }

    fn call<'a>(&'a self, node: &'a str, call: open::Call) -> BoxFuture<'a, Result<NodeCall, Status>> {
        Box::pin(async move {
            let Call { up, down } = self.service.calls.open(&self.who, node, call, "").await?;
            Ok(NodeCall { up, down })
        })
    }
}
