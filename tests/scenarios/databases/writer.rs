//! A client that continuously writes numbered rows and records the acknowledged ones.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tests::wait_for;

use super::TIMEOUT;

/// The pause between two rows, which leaves CPU time for the cluster.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The pause after an unacknowledged row.
const BACK_OFF: Duration = Duration::from_millis(100);

/// Writes until it is dropped.
pub(crate) struct Writer {
    acknowledged: Arc<Mutex<BTreeSet<u64>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// `write` returns whether a row was acknowledged. An unacknowledged row may have been stored, so it is not written again.
    pub(crate) fn start(mut write: impl FnMut(u64) -> bool + Send + 'static) -> Self {
        let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let (rows, stopped) = (acknowledged.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            for row in (1..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let is_written = write(row);
                if is_written {
                    rows.lock().expect("the rows").insert(row);
                }
                std::thread::sleep(if is_written { WRITE_INTERVAL } else { BACK_OFF });
            }
        });
        Self {
            acknowledged,
            stop,
            thread: Some(thread),
        }
    }

    /// Waits for the acknowledgement of a row that is sent after this call.
    #[track_caller]
    pub(crate) fn wait_for_progress(&self, when: &str) {
        let count = || self.acknowledged.lock().expect("the rows").len();
        let sent = count() + 1;
        wait_for(&format!("a row {when}"), 2 * TIMEOUT, || {
            (count() > sent).then_some(())
        });
    }

    /// Returns the rows that have been acknowledged so far.
    pub(crate) fn acknowledged(&self) -> BTreeSet<u64> {
        self.acknowledged.lock().expect("the rows").clone()
    }

    /// Stops the writer and returns all acknowledged rows.
    pub(crate) fn finish(self) -> BTreeSet<u64> {
        let rows = self.acknowledged.clone();
        drop(self);
        let rows = rows.lock().expect("the rows").clone();
        println!("{} rows were acknowledged", rows.len());
        rows
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let has_failed = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_failed || std::thread::panicking(), "the writer has failed");
    }
}

/// Waits until a server has all these rows, because a replica may still replay its log. `rows` returns `None` while it does not respond.
#[track_caller]
pub(crate) fn wait_for_all_rows(
    server: &str,
    acknowledged: &BTreeSet<u64>,
    rows: impl Fn() -> Option<BTreeSet<u64>>,
) {
    let mut last_reported = None;
    wait_for(&format!("{server} has every acknowledged row"), TIMEOUT, || {
        let lost = acknowledged - &rows()?;
        if !lost.is_empty() && last_reported.replace(lost.len()) != Some(lost.len()) {
            println!("{server} lacks {} rows, first {:?}", lost.len(), lost.first());
        }
        lost.is_empty().then_some(())
    });
}
