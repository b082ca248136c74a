//! Shows the progress of a long operation on standard error: one line that is redrawn on a terminal, and a plain line every few seconds
//! otherwise. An operation that finishes quickly prints nothing.

pub(crate) mod pulls;

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::output::sanitize_cell;

/// Time until the first redraw on a terminal, and between redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Time until the first line in a pipe or file, and the minimum between lines.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The width of the bar between its brackets.
const BAR_COLUMNS: usize = 20;
/// The width of a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;
/// Moves the cursor to the first column and erases the line (ECMA-48, 8.3.41).
const ERASE_LINE: &str = "\r\x1b[K";

/// Whether the terminal's last line shows progress. The lock also keeps the meter from drawing into other output.
static IS_DRAWN: Mutex<bool> = Mutex::new(false);

/// Erases the progress line, and keeps it erased until the result is dropped.
pub(crate) fn suspend() -> MutexGuard<'static, bool> {
    let mut is_drawn = lock(&IS_DRAWN);
    if std::mem::take(&mut *is_drawn) {
        print(ERASE_LINE);
    }
    is_drawn
}

/// The state of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    /// The operation, such as `pulling nginx`.
    pub(crate) action: String,
    /// The finished work, such as `3 of 8 pods`.
    pub(crate) amount: String,
    /// The finished and the total work, if the total is known.
    pub(crate) ratio: Option<(u64, u64)>,
}

impl Status {
    fn percent(&self) -> Option<usize> {
        let (done, total) = self.ratio.filter(|(_, total)| *total > 0)?;
        usize::try_from(u128::from(done.min(total)) * 100 / u128::from(total)).ok()
    }

    /// Formats the status as `ACTION: AMOUNT (PERCENT%)`.
    pub(crate) fn to_line(&self) -> String {
        let percent = self.percent().map(|percent| format!(" ({percent}%)"));
        format!("{}: {}{}", self.action, self.amount, percent.unwrap_or_default())
    }

    /// Formats the status for a terminal. The line must not wrap, because only the last line can be erased. A narrow terminal loses the
    /// bar first, and then the end of the action.
    fn to_bar(&self, columns: usize) -> String {
        // Other characters may be two columns wide.
        let ascii = |text: &str| sanitize_cell(text).replace(|c: char| !c.is_ascii(), "?");
        let (mut action, amount) = (ascii(&self.action), ascii(&self.amount));
        let width = columns.saturating_sub(1);
        let bar = self.percent().map(|percent| {
            let filled = "=".repeat(percent * BAR_COLUMNS / 100);
            format!("{action} [{filled:BAR_COLUMNS$}] {percent:3}% {amount}")
        });
        if let Some(bar) = bar.filter(|bar| bar.len() <= width) {
            return bar;
        }
        action.truncate(width.saturating_sub(amount.len() + ": ".len()));
        let mut line = format!("{action}: {amount}");
        line.truncate(width);
        line
    }
}

/// Displays the latest [`Status`] until it is dropped. It draws from its own thread, because `ctl` has only one, and file I/O blocks it.
pub(crate) struct Meter {
    status: Arc<Mutex<Option<Status>>>,
    /// Dropping the sender stops the thread.
    painter: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Meter {
    /// Starts a meter without a status.
    pub(crate) fn start() -> Self {
        let status = Arc::new(Mutex::new(None));
        let (stop, stopped) = mpsc::channel();
        let shared = Arc::clone(&status);
        // Without a thread, the operation continues without progress.
        let thread = std::thread::Builder::new().spawn(move || paint(&shared, &stopped));
        let painter = thread.ok().map(|thread| (stop, thread));
        Self { status, painter }
    }

    /// Replaces the status. `None` hides it.
    pub(crate) fn set(&self, status: Option<Status>) {
        *lock(&self.status) = status;
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.painter.take() {
            drop(stop);
            thread.join().unwrap_or_default(); // a panic has already been printed
        }
        drop(suspend());
    }
}

/// Formats a transfer as `DONE of TOTAL`, or as `DONE` if the total is unknown.
pub(crate) fn format_transfer(done: u64, total: Option<u64>) -> String {
    let size = crate::commands::image::format_size;
    match total {
        Some(total) => format!("{} of {}", size(done), size(total)),
        None => size(done),
    }
}

fn paint(status: &Mutex<Option<Status>>, stopped: &mpsc::Receiver<()>) {
    let can_redraw = io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
    let interval = if can_redraw {
        REDRAW_INTERVAL
    } else {
        LINE_INTERVAL
    };
    let mut printed = None;
    while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        let Some(status) = lock(status).clone() else {
            drop(suspend());
            continue;
        };
        let mut is_drawn = lock(&IS_DRAWN);
        if can_redraw {
            print(&format!("{ERASE_LINE}{}", status.to_bar(terminal_columns())));
            *is_drawn = true;
        } else if printed.as_ref() != Some(&status) {
            print(&format!("{}\n", sanitize_cell(&status.to_line())));
            printed = Some(status);
        }
    }
}

fn terminal_columns() -> usize {
    let columns = rustix::termios::tcgetwinsize(io::stderr()).map(|size| usize::from(size.ws_col));
    columns
        .ok()
        .filter(|columns| *columns > 0)
        .unwrap_or(DEFAULT_COLUMNS)
}

fn print(text: &str) {
    // A closed standard error must not fail the operation.
    io::stderr().write_all(text.as_bytes()).unwrap_or_default();
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is one assignment, so a panic cannot leave the value inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(action: &str, ratio: Option<(u64, u64)>) -> Status {
        Status {
            action: action.to_owned(),
            amount: "1 of 4 pods".to_owned(),
            ratio,
        }
    }

    #[test]
    fn percentage_needs_a_total_and_stops_at_100() {
        let line = |ratio| status("draining", ratio).to_line();
        assert_eq!(line(Some((1, 4))), "draining: 1 of 4 pods (25%)");
        assert_eq!(line(Some((u64::MAX, 4))), "draining: 1 of 4 pods (100%)");
        assert_eq!(line(Some((0, 0))), "draining: 1 of 4 pods");
    }

    #[test]
    fn bar_never_wraps_and_has_no_control_characters() {
        let draining = status("draining", Some((1, 4)));
        assert_eq!(
            draining.to_bar(80),
            "draining [=====               ]  25% 1 of 4 pods"
        );
        assert_eq!(draining.to_bar(18), "drai: 1 of 4 pods");
        for columns in 0..100 {
            let bar = status("\x1b[2J\n\u{4e16}\u{754c}", Some((1, 4))).to_bar(columns);
            assert!(bar.len() < columns.max(1), "{bar}");
            assert!(bar.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{bar:?}");
        }
    }
}
