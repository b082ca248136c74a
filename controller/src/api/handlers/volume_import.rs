//! `ImportVolume`: fills a PersistentVolumeClaim from a tar archive.

use futures_util::stream::BoxStream;
use rpc::v1::volume_import_input::Input;
use rpc::v1::{VolumeImportInput, VolumeImportProgress};
use tonic::{Status, Streaming};

use super::pod_calls::START_TIMEOUT;
use crate::admission::access;
use crate::api::Service;
use crate::api::audited_call::{CallInfo, Requester};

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
        let Some(Input::Start(start)) = first.and_then(|first| first.input) else {
            return Err(Status::invalid_argument(
                "the first message of an import must be `start`",
            ));
        };
        let needs = access::for_volume_import(&start.namespace, &start.claim)?;
        let authorized = self
            .authorize(CallInfo::writes("ImportVolume"), requester, |_| Ok(needs))
            .await?;
        let refused = Status::unimplemented("this controller cannot import volumes");
        authorized.finish(Err(refused)).await
    }
}
