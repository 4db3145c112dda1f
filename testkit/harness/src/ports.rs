//! Loopback ports for the processes that tests start, outside the range from which the kernel assigns ports.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener};

use parking_lot::Mutex;

const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u16 = 12_000;
/// How many ports a process reserves at a time, by listening on the first one.
const PORTS_PER_RESERVATION: u16 = 100;

/// The ports reserved by this process. Other processes do not use them, even while a node restarts and does not listen.
struct ReservedPorts {
    /// One listener for each reservation.
    listeners: Vec<TcpListener>,
    /// Unused ports, followed by those returned before, the oldest first.
    ports: VecDeque<u16>,
    unused_count: usize,
}

/// Returns a loopback port on which no process listens. The port is from a range that this process has reserved, so
/// concurrent tests do not receive it too.
///
/// # Panics
/// None of 12,000 ports is free.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<ReservedPorts> =
        Mutex::new(ReservedPorts { listeners: Vec::new(), ports: VecDeque::new(), unused_count: 0 });
    RESERVED.lock().take_free().expect("one of 12,000 loopback ports is free")
}

impl ReservedPorts {
    /// Returns the next reserved port on which no process listens, or `None` if it finds none.
    fn take_free(&mut self) -> Option<u16> {
        for _ in 0..PORT_COUNT {
            if let Some(port) = self.take_next()
                && listen(port).is_some()
            {
                return Some(port);
            }
        }
        None
    }

    /// Returns a reserved port that was never handed out, and reserves more if there is none. If no more can be reserved,
    /// returns the port that was handed out longest ago.
    fn take_next(&mut self) -> Option<u16> {
        if self.unused_count == 0 {
            self.reserve();
        }
        self.unused_count = self.unused_count.saturating_sub(1);
        let port = self.ports.pop_front()?;
        self.ports.push_back(port);
        Some(port)
    }

    /// Reserves the first range of ports that no process has reserved, by listening on its first port, and adds its other
    /// ports as unused. Does nothing if all ranges are reserved.
    fn reserve(&mut self) {
        for first in (FIRST_PORT..FIRST_PORT + PORT_COUNT).step_by(PORTS_PER_RESERVATION.into()) {
            let Some(listener) = listen(first) else { continue };
            self.listeners.push(listener);

            let new_ports = first + 1..first + PORTS_PER_RESERVATION;
            self.unused_count = new_ports.len();
            for port in new_ports.rev() {
                self.ports.push_front(port);
            }
            return;
        }
    }
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
}
