//! A thread with its own Tokio runtime, for work that must not wait while pods keep the main runtime busy.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::sync::oneshot;

/// Threads for blocking work, such as sequential writes to the ledger.
const BLOCKING_THREADS_MAX: usize = 4;
/// How long an idle blocking thread is kept.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_secs(2);

/// The handle of a thread that has its own Tokio runtime. Dropping the handle cancels the work.
#[derive(Debug)]
pub struct RuntimeThread {
    _stop: oneshot::Sender<Infallible>,
    ended: oneshot::Receiver<Infallible>,
}

impl RuntimeThread {
    /// Starts a thread that runs `work`.
    pub fn start<F>(name: &str, work: impl FnOnce() -> F + Send + 'static) -> io::Result<Self>
    where
        F: Future<Output = ()>,
    {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_keep_alive(BLOCKING_THREAD_IDLE)
            .enable_all()
            .build()?;
        let (stop, stopped) = oneshot::channel::<Infallible>();
        let (alive, ended) = oneshot::channel();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _alive: oneshot::Sender<Infallible> = alive; // dropped with a panic, too
            runtime.block_on(async {
                tokio::select! {
                    () = work() => {}
                    _ = stopped => {}
                }
            });
            runtime.shutdown_background();
        })?;
        Ok(Self { _stop: stop, ended })
    }

    /// Resolves when the work has returned or panicked.
    pub async fn finished(&mut self) {
        // The receive fails once the thread has dropped the sender.
        if let Ok(never) = (&mut self.ended).await {
            match never {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn work_runs_concurrently_until_the_handle_is_dropped() {
        let (sender, receiver) = mpsc::channel();
        let work = move || async move {
            while sender.send(()).is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let thread = RuntimeThread::start("beside", work).unwrap();
        // This loop blocks the current thread.
        for _ in 0..5 {
            receiver.recv().unwrap();
        }
        drop(thread);
        while receiver.recv().is_ok() {}
    }

    #[tokio::test]
    async fn finished_resolves_after_return_or_panic() {
        let mut thread = RuntimeThread::start("short", || async {}).unwrap();
        thread.finished().await;
        let mut thread = RuntimeThread::start("broken", || async { panic!("on purpose") }).unwrap();
        thread.finished().await;
    }
}
