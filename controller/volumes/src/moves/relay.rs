//! Relays one pass of a copy between the agents of two nodes.
//!
//! The relay holds one frame per direction and reads the next only after it has passed that one on, so HTTP/2 flow control slows the
//! sender to the receiver's speed. Each call has its own connection, from the agent and between members, so the data never queues in front of a
//! heartbeat.

use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join;
use rpc::v1::transfer_input::Input;
use rpc::v1::transfer_output::Output;
use rpc::v1::{CarryDown, CarryUp, TransferInput, TransferProgress, carry_down, carry_up, open};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Meter;
use super::plan::Pass;
use crate::cluster::NodeCall;
use crate::operation::{Failure, Operation};

/// The longest silence of a node during a pass. A working node reports its progress every second.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The most live passes, and separately the most final passes, that run at once. A pass opens up to two connections to each member, and
/// at least half of a member's 256 connections must remain for Raft.
const PASSES_MAX: usize = 32;

static LIVE_PASSES: Semaphore = Semaphore::const_new(PASSES_MAX);
static FINAL_PASSES: Semaphore = Semaphore::const_new(PASSES_MAX);

/// Runs a pass, and returns the number of changed bytes. Only the target's confirmation completes it.
pub(super) async fn run(operation: &Operation, pass: &Pass, meter: &Meter) -> Result<u64, Failure> {
    let permits = if pass.send.final_pass {
        &FINAL_PASSES
    } else {
        &LIVE_PASSES
    };
    let _permit = permits
        .acquire()
        .await
        .map_err(|closed| Failure::Transient(closed.to_string()))?;
    let (mut source, mut target) = try_join(
        call(operation, &pass.source, open::Call::SendVolume(pass.send.clone())),
        call(
            operation,
            &pass.target,
            open::Call::ReceiveVolume(pass.receive.clone()),
        ),
    )
    .await?;
    // The directions are independent: each agent may block on writing until the other has read.
    let forward = async {
        forward_frames(&pass.source, &mut source.up, &target.down, Some(meter)).await?;
        pending().await
    };
    let done: Result<TransferProgress, Failure> = tokio::select! {
        biased;
        done = forward_frames(&pass.target, &mut target.up, &source.down, None) => done,
        failed = forward => failed,
    };
    Ok(done?.changed_bytes)
}

async fn call(operation: &Operation, node: &str, call: open::Call) -> Result<NodeCall, Failure> {
    let opened = operation.cluster.call(node, call).await;
    opened.map_err(|status| node_failure(node, &status))
}

/// Passes the data of `node` to the other node, until `node` reports the end of its part.
async fn forward_frames(
    node: &str,
    from: &mut Receiver<Result<CarryUp, Status>>,
    to: &Sender<CarryDown>,
    meter: Option<&Meter>,
) -> Result<TransferProgress, Failure> {
    loop {
        match next_output(from)
            .await
            .map_err(|status| node_failure(node, &status))?
        {
            Output::Data(data) => {
                let input = Some(Input::Data(data));
                let frame = Some(carry_down::Frame::Transfer(TransferInput { input }));
                if to.send(CarryDown { frame }).await.is_err() {
                    return pending().await; // the other call has ended, and the other direction reports its result
                }
            }
            Output::Progress(progress) => {
                if let Some(meter) = meter {
                    meter.done.store(progress.bytes, Ordering::Relaxed);
                    // The total is the last measurement, which the volume may have outgrown.
                    let total = (progress.total_bytes > 0).then(|| progress.total_bytes.max(progress.bytes));
                    meter.total.store(total.unwrap_or(0), Ordering::Relaxed);
                }
            }
            Output::Done(progress) => return Ok(progress),
        }
    }
}

async fn next_output(from: &mut Receiver<Result<CarryUp, Status>>) -> Result<Output, Status> {
    let silent = |_| Status::unavailable(format!("it sent nothing for {} s", SILENCE_MAX.as_secs()));
    let received = timeout(SILENCE_MAX, from.recv()).await.map_err(silent)?;
    let received =
        received.ok_or_else(|| Status::unavailable("it closed the call before the copy was complete"))?;
    let output = match received?.frame {
        Some(carry_up::Frame::Transfer(transfer)) => transfer.output,
        _ => None,
    };
    output.ok_or_else(|| Status::failed_precondition("it sent a frame that does not belong to a copy"))
}

fn node_failure(node: &str, status: &Status) -> Failure {
    let message = format!("node {node}: {}", status.message());
    match status.code() {
        // After a failed verification, the next pass reads the target again and repairs it. A broken HTTP/2 stream is INTERNAL.
        Code::DataLoss | Code::Internal => Failure::Transient(message),
        code => Status::new(code, message).into(),
    }
}
