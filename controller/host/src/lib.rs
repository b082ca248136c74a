//! The controller's access to its machine: the clock, random ids and blocking threads. The deterministic simulation replaces them through
//! [`simulation`], so the controller's crates must not use the operating system for them.

pub mod clock;
mod grpc_service;
pub mod simulation;

use futures_util::future::Either;
use tokio::sync::watch;
use tokio::task::JoinError;

/// A random UUID: request ids, uids, the cluster's id.
pub fn new_uuid() -> String {
    let random = random_bytes();
    uuid::Builder::from_random_bytes(random).into_uuid().to_string()
}

/// Random bytes for values that are not secret. Each write needs an id, so the bytes are fetched from the kernel in batches.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    /// The most that getrandom(2) returns without interruption.
    const STOCK_BYTES: usize = 256;
    thread_local!(static STOCK: std::cell::RefCell<Vec<u8>> = const { std::cell::RefCell::new(Vec::new()) });
    if let Some(simulation) = simulation::current() {
        let mut bytes = [0; N];
        (simulation.fill_random)(&mut bytes);
        return bytes;
    }
    STOCK.with_borrow_mut(|stock| {
        if stock.len() < N {
            stock.resize(STOCK_BYTES.max(N), 0);
            getrandom::fill(stock).expect("the kernel has random bytes once it has booted");
        }
        std::array::from_fn(|_| stock.pop().expect("it was filled"))
    })
}

/// Runs CPU-intensive work off the threads that serve connections.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    match simulation::current() {
        None => Either::Left(tokio::task::spawn_blocking(work)),
        Some(simulation) => Either::Right(Box::pin(async move {
            (simulation.delay_blocking_work)().await;
            Ok(work())
        })),
    }
}

/// Completes when this member stops.
pub async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    if stopped.wait_for(|stopped| *stopped).await.is_err() {
        tracing::debug!("the sender of the stop signal was dropped");
    }
}
