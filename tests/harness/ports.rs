//! Loopback ports for the processes that tests start, outside the range from which the kernel assigns ports.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener};

use parking_lot::Mutex;

const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;
/// Number of ports that a process reserves at once, by listening on the first of them.
const PORTS_PER_RESERVATION: u16 = 100;

/// The ports reserved by this process. Other processes do not use them, even while a node restarts and does not listen.
struct OwnPorts {
    listeners: Vec<TcpListener>,
    /// Unused ports, followed by those returned before, the oldest first.
    ports: VecDeque<u16>,
    unused: usize,
}

/// Returns a loopback port on which no process listens.
///
/// # Panics
/// None of 12,000 ports is free.
pub fn free_port() -> u16 {
    static OWN: Mutex<OwnPorts> =
        Mutex::new(OwnPorts { listeners: Vec::new(), ports: VecDeque::new(), unused: 0 });
    let mut own = OWN.lock();
    (0..COUNT)
        .filter_map(|_| own.next())
        .find(|&port| listen(port).is_some())
        .expect("one of 12,000 loopback ports is free")
}

impl OwnPorts {
    fn next(&mut self) -> Option<u16> {
        if self.unused == 0 {
            self.reserve();
        }
        self.unused = self.unused.saturating_sub(1);
        let port = self.ports.pop_front()?;
        self.ports.push_back(port);
        Some(port)
    }

    /// Reserves more ports, if other processes have not reserved all of them.
    fn reserve(&mut self) {
        let mut firsts = (FIRST..FIRST + COUNT).step_by(PORTS_PER_RESERVATION.into());
        if let Some((first, listener)) = firsts.find_map(|port| Some((port, listen(port)?))) {
            self.listeners.push(listener);
            (first + 1..first + PORTS_PER_RESERVATION).rev().for_each(|port| self.ports.push_front(port));
            self.unused = usize::from(PORTS_PER_RESERVATION) - 1;
        }
    }
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
}
