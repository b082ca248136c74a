//! A typical web server for scenarios. It supports keep-alive, and on SIGTERM it closes idle connections and completes the requests
//! in progress.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use nix::sys::signal::{SigSet, Signal};

const PORT: u16 = 80;
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhello\n";

#[derive(Default)]
struct Server {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_shutting_down: bool,
    /// The number of requests in progress.
    busy: usize,
    /// The idle connections, by number.
    idle: BTreeMap<usize, TcpStream>,
}

impl Server {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves the requests of one connection.
    fn serve(&self, number: usize, stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            {
                let mut state = self.lock();
                if state.is_shutting_down {
                    return Ok(());
                }
                state.idle.insert(number, stream.try_clone()?);
            }
            let begun = reader.fill_buf().map(|bytes| !bytes.is_empty());
            {
                let mut state = self.lock();
                // A shutdown closes idle connections and removes them from the map, so a missing entry means that this connection is
                // closed.
                if state.idle.remove(&number).is_none() || !begun? {
                    return Ok(());
                }
                state.busy += 1;
            }
            let answered = respond(&mut reader);
            self.lock().busy -= 1;
            self.changed.notify_all();
            answered?;
        }
    }

    /// Closes idle connections, and returns when all requests are complete.
    fn shut_down(&self) {
        let mut state = self.lock();
        state.is_shutting_down = true;
        for stream in std::mem::take(&mut state.idle).into_values() {
            // The client may have closed it.
            drop(stream.shutdown(Shutdown::Both));
        }
        let busy = self.changed.wait_while(state, |state| state.busy > 0);
        drop(busy.unwrap_or_else(PoisonError::into_inner));
    }
}

fn respond(reader: &mut BufReader<&TcpStream>) -> io::Result<()> {
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        if reader.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    reader.get_mut().write_all(RESPONSE)
}

fn main() -> io::Result<()> {
    let term = SigSet::from(Signal::SIGTERM);
    // Block the signal before any thread starts, so that all threads inherit the mask.
    term.thread_block()?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    let server = Arc::new(Server::default());
    let serving = server.clone();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let server = serving.clone();
            std::thread::spawn(move || {
                let served = stream.and_then(|stream| server.serve(number, &stream));
                if let Err(error) = served {
                    eprintln!("connection {number}: {error}");
                }
            });
        }
    });
    term.wait()?;
    server.shut_down();
    Ok(())
}
