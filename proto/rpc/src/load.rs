//! Keeps expensive requests from exhausting a server or delaying other requests.
//!
//! A server wraps each request in [`run`]. The request starts on the thread that serves connections. Before an expensive step, it calls
//! [`reserve`] with an estimate of the memory for that step. Above [`LIGHT_BYTES_MAX`] it waits for its share of the server's [`Quota`],
//! and then continues on the blocking thread pool. The Kubernetes endpoint calls the gRPC API within the same [`run`], so one request
//! reserves only once.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;
use tonic::Status;

/// The largest estimate for which a request stays on the serving thread: it needs about a millisecond of CPU.
pub const LIGHT_BYTES_MAX: usize = 512 << 10;
/// The limit on the total memory estimate of one user's running requests. A request with a larger estimate runs alone.
pub const USER_BYTES_MAX: usize = 16 << 20;
/// The limit on the total memory estimate of the running requests of all users.
pub const ALL_BYTES_MAX: usize = 3 * USER_BYTES_MAX;
/// Memory for each byte of a request: its strings are copied by parsing, defaulting, merging and encoding.
pub const COST_PER_REQUEST_BYTE: usize = 6;
/// Memory for each encoded byte of a stored object that a request changes. The object may consist of many small values.
pub const COST_PER_STORED_BYTE: usize = 16;
/// The longest wait for a share of a quota, half of kube-apiserver's default request timeout.
const WAIT_MAX: Duration = Duration::from_secs(30);

tokio::task_local! {
    static REQUEST: Arc<RequestState>;
}

/// A resource with one limit for each user and one for all users. Each user's requests queue separately, so a long queue of one user
/// does not delay the others. Clones share the resource.
#[derive(Clone, Debug)]
pub struct Quota {
    user_max: u32,
    all: Arc<Semaphore>,
    users: Arc<Mutex<HashMap<String, Weak<Semaphore>>>>,
}

/// A part of a [`Quota`], returned when it is dropped.
#[derive(Debug)]
pub struct Share {
    user_permit: OwnedSemaphorePermit,
    global_permit: Option<OwnedSemaphorePermit>,
}

/// The result of a function that runs on another thread.
pub type ThreadFuture<T> = Pin<Box<dyn Future<Output = Result<T, JoinError>> + Send>>;

/// Runs a function on another thread. The simulation substitutes its own implementation.
pub trait Threads {
    /// Returns the result of `work`, or an error if it panicked.
    fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ThreadFuture<T>;
}

impl Quota {
    /// Creates a quota with these limits.
    pub fn new(user_max: usize, all_max: usize) -> Self {
        Self {
            user_max: u32::try_from(user_max).unwrap_or(u32::MAX),
            all: Arc::new(Semaphore::new(all_max)),
            users: Arc::default(),
        }
    }

    /// Waits until `amount` is available, or the user's whole limit if that is less.
    pub async fn acquire(&self, user: &str, amount: usize) -> Share {
        let amount = u32::try_from(amount).unwrap_or(u32::MAX).min(self.user_max);
        let of_user = self.user_semaphore(user).acquire_many_owned(amount).await;
        let of_all = self.all.clone().acquire_many_owned(amount).await;
        Share {
            user_permit: of_user.expect("the semaphore is never closed"),
            global_permit: Some(of_all.expect("the semaphore is never closed")),
        }
    }

    /// Like [`Quota::acquire`], but fails with a status that clients retry if the wait is too long.
    pub async fn acquire_with_timeout(&self, user: &str, amount: usize) -> Result<Share, Status> {
        let share = tokio::time::timeout(WAIT_MAX, self.acquire(user, amount)).await;
        share.map_err(|_| {
            Status::resource_exhausted("too many expensive requests are waiting; try again later")
        })
    }

    /// Acquires one unit if it is available now.
    pub fn try_acquire_one(&self, user: &str) -> Option<Share> {
        Some(Share {
            user_permit: self.user_semaphore(user).try_acquire_owned().ok()?,
            global_permit: Some(self.all.clone().try_acquire_owned().ok()?),
        })
    }

    fn user_semaphore(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(semaphore) = users.get(user).and_then(Weak::upgrade) {
            return semaphore;
        }
        if users.len() == users.capacity() {
            users.retain(|_, semaphore| semaphore.strong_count() > 0);
        }
        let semaphore = Arc::new(Semaphore::new(self.user_max as usize));
        users.insert(user.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

impl Share {
    /// Returns whether the user's limit or the global limit is used up. This includes the case that another request is waiting, because a
    /// waiter takes all remaining permits of the semaphore.
    pub fn is_contended(&self) -> bool {
        let mut permits = std::iter::once(&self.user_permit).chain(&self.global_permit);
        permits.any(|permit| permit.semaphore().available_permits() == 0)
    }
}

/// Serves one request. If it reserved memory, the user's part of that reservation is returned too: the caller attaches it to the
/// response, so that a client which reads no responses cannot accumulate large ones.
pub async fn run<T: Threads, F>(request: Pin<Box<F>>) -> Result<(F::Output, Option<Share>), Status>
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    if REQUEST.try_with(|_| ()).is_ok() {
        return Ok((request.await, None));
    }
    let state = Arc::new(RequestState::default());
    let mut request = Box::pin(REQUEST.scope(state.clone(), request));
    let in_place = poll_fn(|context| match request.as_mut().poll(context) {
        Poll::Pending if !state.is_heavy.load(Ordering::Relaxed) => Poll::Pending,
        progress => Poll::Ready(progress),
    });
    let output = match in_place.await {
        Poll::Ready(output) => output,
        Poll::Pending => poll_on_threads::<T, _>(request).await?,
    };
    let mut share = state.share.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(share) = &mut share {
        share.global_permit = None;
    }
    Ok((output, share))
}

/// Sets the authenticated user of the current request, and the quota that [`reserve`] uses.
pub fn set_request_user(user: &str, quota: &Quota) {
    if let Some(state) = current() {
        state.account.get_or_init(|| (user.to_owned(), quota.clone()));
    }
}

/// Returns the user of the current request. It is empty before [`set_request_user`].
pub fn user() -> String {
    let user = current().and_then(|state| Some(state.account.get()?.0.clone()));
    user.unwrap_or_default()
}

/// Announces a step that needs about `bytes` of memory. A request reserves at most once: requests that waited while holding a
/// reservation could deadlock.
pub async fn reserve(bytes: usize) -> Result<(), Status> {
    let Some(state) = current().filter(|_| bytes > LIGHT_BYTES_MAX) else {
        return Ok(());
    };
    let share = || state.share.lock().unwrap_or_else(PoisonError::into_inner);
    let has_share = share().is_some();
    if let Some((user, quota)) = state.account.get().filter(|_| !has_share) {
        let acquired = quota.acquire_with_timeout(user, bytes).await?;
        *share() = Some(acquired);
    }
    leave_serving_thread().await;
    Ok(())
}

/// Moves the rest of the current request to the blocking thread pool, for work whose memory is already limited.
pub async fn leave_serving_thread() {
    if current().is_some_and(|state| !state.is_heavy.swap(true, Ordering::Relaxed)) {
        tokio::task::yield_now().await;
    }
}

/// Keeps a value alive until the current request is complete.
pub fn hold_until_done(value: impl Send + 'static) {
    if let Some(state) = current() {
        let mut held = state.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.push(Box::new(value));
    }
}

/// Keeps a value alive until the server has sent these bytes or dropped them.
pub fn hold_until_sent(bytes: impl AsRef<[u8]> + Send + 'static, value: impl Send + 'static) -> Bytes {
    struct Owner<B, V> {
        bytes: B,
        _value: V,
    }
    impl<B: AsRef<[u8]>, V> AsRef<[u8]> for Owner<B, V> {
        fn as_ref(&self) -> &[u8] {
            self.bytes.as_ref()
        }
    }
    Bytes::from_owner(Owner { bytes, _value: value })
}

#[derive(Default)]
struct RequestState {
    account: OnceLock<(String, Quota)>,
    share: Mutex<Option<Share>>,
    is_heavy: AtomicBool,
    held: Mutex<Vec<Box<dyn Send>>>,
}

fn current() -> Option<Arc<RequestState>> {
    REQUEST.try_with(Arc::clone).ok()
}

/// Polls a future on the blocking thread pool. It occupies no thread while it waits, and is cancelled like any other future.
async fn poll_on_threads<T: Threads, F>(mut future: Pin<Box<F>>) -> Result<F::Output, Status>
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    struct Wakeup(Notify);
    impl Wake for Wakeup {
        fn wake(self: Arc<Self>) {
            self.0.notify_one();
        }
    }
    let wakeup = Arc::new(Wakeup(Notify::new()));
    loop {
        let waker = Waker::from(wakeup.clone());
        let step = T::run(move || (future.as_mut().poll(&mut Context::from_waker(&waker)), future));
        match step.await {
            Ok((Poll::Ready(output), _)) => return Ok(output),
            Ok((Poll::Pending, unfinished)) => future = unfinished,
            Err(cause) => return Err(Status::internal(format!("the request failed: {cause}"))),
        }
        wakeup.0.notified().await;
    }
}

/// Tokio's blocking thread pool.
#[derive(Debug)]
pub struct BlockingPool;

impl Threads for BlockingPool {
    fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ThreadFuture<T> {
        Box::pin(tokio::task::spawn_blocking(work))
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use tonic::Code;

    use super::*;

    /// Returns the thread on which a request continues after its reservation.
    async fn request(
        quota: &Quota,
        user: &'static str,
        bytes: usize,
    ) -> (Result<ThreadId, Code>, Option<Share>) {
        let quota = quota.clone();
        let request = async move {
            set_request_user(user, &quota);
            reserve(bytes).await.map_err(|status| status.code())?;
            Ok(thread::current().id())
        };
        run::<BlockingPool, _>(Box::pin(request)).await.unwrap()
    }

    #[tokio::test]
    async fn only_expensive_requests_leave_the_serving_thread() {
        let quota = Quota::new(USER_BYTES_MAX, ALL_BYTES_MAX);
        let serving = thread::current().id();
        assert_eq!(request(&quota, "ann", LIGHT_BYTES_MAX).await.0, Ok(serving));
        assert_ne!(
            request(&quota, "ann", LIGHT_BYTES_MAX + 1).await.0.unwrap(),
            serving
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unread_response_delays_only_expensive_requests_of_the_same_user() {
        let quota = Quota::new(USER_BYTES_MAX, USER_BYTES_MAX);
        let (_, unread) = request(&quota, "ann", usize::MAX).await;
        assert_eq!(
            request(&quota, "ann", USER_BYTES_MAX).await.0,
            Err(Code::ResourceExhausted)
        );
        assert!(request(&quota, "ann", 1).await.0.is_ok());
        assert!(request(&quota, "bob", USER_BYTES_MAX).await.0.is_ok());
        drop(unread);
        assert!(request(&quota, "ann", USER_BYTES_MAX).await.0.is_ok());
    }

    #[test]
    fn quota_limits_each_user_and_all_users() {
        let quota = Quota::new(1, 2);
        let shares = ["ann", "ann", "bob", "cid"].map(|user| quota.try_acquire_one(user));
        assert_eq!(shares.each_ref().map(Option::is_some), [true, false, true, false]);
    }
}
