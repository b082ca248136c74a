//! A TCP relay between the controllers and a CA, which makes the CA unreachable or slow. Each ACME request has its own connection.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use super::super::MINUTE;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Open,
    /// Connections are closed at once.
    Down,
    /// The next connection waits.
    Slow,
    /// A connection is waiting.
    Holding,
    /// The waiting connection may pass, and the next one waits again.
    Releasing,
    Stopped,
}

pub(super) struct Relay {
    pub(super) port: u16,
    mode: Arc<(Mutex<Mode>, Condvar)>,
}

impl Relay {
    pub(super) fn start(target_port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("the port").port();
        let mode = Arc::new((Mutex::new(Mode::Open), Condvar::new()));
        let shared = mode.clone();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                match admit(&shared) {
                    Mode::Stopped => return,
                    Mode::Down => {}
                    _ => forward(client.expect("a connection"), target_port),
                }
            }
        });
        Self { port, mode }
    }

    pub(super) fn set(&self, mode: Mode) {
        *self.mode.0.lock().expect("the mode") = mode;
        self.mode.1.notify_all();
    }

    /// Lets requests pass one by one, and returns the first result of `check`. The next request is waiting at that time.
    pub(super) fn step_until<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let mode = self.mode.0.lock().expect("the mode");
            let waited = self
                .mode
                .1
                .wait_timeout_while(mode, MINUTE, |mode| *mode != Mode::Holding);
            let has_timed_out = waited.expect("the mode").1.timed_out();
            assert!(!has_timed_out, "no further request to the CA");
            match check() {
                Some(found) => return found,
                None => self.set(Mode::Releasing),
            }
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.set(Mode::Stopped);
        // Wakes the thread. The connection is refused if the thread has ended.
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

/// Holds a new connection while the relay is slow, and returns the mode that applies to it.
fn admit((mode, changed): &(Mutex<Mode>, Condvar)) -> Mode {
    let mut mode = mode.lock().expect("the mode");
    if matches!(*mode, Mode::Slow | Mode::Releasing) {
        *mode = Mode::Holding;
        changed.notify_all();
    }
    *changed
        .wait_while(mode, |mode| *mode == Mode::Holding)
        .expect("the mode")
}

fn forward(client: TcpStream, target_port: u16) {
    let server = TcpStream::connect(("127.0.0.1", target_port)).expect("the CA");
    let clone = |stream: &TcpStream| stream.try_clone().expect("a socket");
    for (mut from, mut to) in [(clone(&client), clone(&server)), (server, client)] {
        // Either side may reset its connection, for example when the leader is killed.
        std::thread::spawn(move || {
            drop(
                to.set_nodelay(true)
                    .and_then(|()| std::io::copy(&mut from, &mut to)),
            );
            drop(to.shutdown(Shutdown::Both));
        });
    }
}
