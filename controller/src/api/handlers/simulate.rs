//! The `Simulate` call.

use rpc::v1::{SimulateRequest, SimulateResponse};
use tonic::{Request, Status};

use crate::api::Service;

impl Service {
    pub(crate) async fn handle_simulate(
        &self,
        _request: Request<SimulateRequest>,
    ) -> Result<SimulateResponse, Status> {
        Err(Status::unimplemented("this controller cannot simulate"))
    }
}
