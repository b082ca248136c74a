//! A timer whose deadline is cheap to postpone.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};

/// Waits for a deadline that changes often.
///
/// Every request postpones the deadline of its connection. The timer stays registered for the earlier time, and registers again only when
/// that time has come, so a busy connection touches the runtime's timer wheel about once a minute.
#[derive(Default)]
pub(crate) struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Is ready once `deadline` has passed.
    pub(crate) fn poll_until(&mut self, context: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        let sleep = self.0.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if deadline < sleep.deadline() {
            sleep.as_mut().reset(deadline);
        }
        loop {
            // A peer that sends without pause uses up the task's budget in every poll. That must not hide the deadline.
            ready!(pin!(unconstrained(sleep.as_mut())).poll(context));
            if sleep.deadline() == deadline {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_last_deadline_counts() {
        for (first, last) in [(10, 30), (30, 10)] {
            let (mut timer, start) = (Timer::default(), Instant::now());
            let [first, last] = [first, last].map(|seconds| start + Duration::from_secs(seconds));
            let polled = timer.poll_until(&mut Context::from_waker(Waker::noop()), first);
            assert!(polled.is_pending());
            poll_fn(|context| timer.poll_until(context, last)).await;
            assert_eq!(Instant::now(), last);
        }
    }
}
