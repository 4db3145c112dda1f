//! The node's listeners: its TCP ports, and the socket for engines on the same host.

use std::io;
use std::net::TcpListener;

use hearth_fabric::socket_path;
use hearth_server::config::Config;
use rustix::fs::{Access, access};

use super::disk::existing_folder;
use super::finding::{Finding, list};

/// Longest path of a Unix socket. *Source*: unix(7).
const SOCKET_PATH_BYTES_MAX: usize = 107;

#[derive(Debug)]
pub(super) struct NetworkFacts {
    /// Listeners that cannot be bound: the flag with its address, and the cause.
    unbound: Vec<(String, io::ErrorKind)>,
    is_socket_dir_writable: bool,
}

impl NetworkFacts {
    /// Briefly binds the node's TCP ports, and checks whether this user can write to the socket directory.
    pub(super) fn read(config: &Config) -> Self {
        let is_socket_dir_writable = match &config.socket_dir {
            Some(dir) => access(existing_folder(dir), Access::WRITE_OK | Access::EXEC_OK).is_ok(),
            None => false,
        };
        Self { unbound: try_listeners(config), is_socket_dir_writable }
    }

    pub(super) fn findings(&self, config: &Config, is_running: bool) -> [Finding; 2] {
        [self.port_finding(is_running), self.socket_finding(config)]
    }

    /// Reports listeners that cannot be bound. Ports that are in use are no problem if the node runs.
    fn port_finding(&self, is_running: bool) -> Finding {
        let mut in_use = Vec::new();
        let mut refused = Vec::new();
        for (setting, cause) in &self.unbound {
            if *cause == io::ErrorKind::AddrInUse {
                in_use.push(setting.clone());
            } else {
                refused.push(format!("{setting} ({cause})"));
            }
        }

        if let Some(refused) = list(refused) {
            let fix = "use an address of this host (`ip -brief address`) or 0.0.0.0, and a port above 1023";
            return Finding::error("ports", format!("cannot listen on {refused}"), fix);
        }
        match list(in_use) {
            None => Finding::ok("ports", "all ports are free"),
            Some(_) if is_running => Finding::ok("ports", "the running node uses its ports"),
            Some(in_use) => Finding::error(
                "ports",
                format!("already in use: {in_use}"),
                "choose other ports, or stop the process that `ss -ltnp` shows. If that is the node to check, run this \
                 command as its user and with its settings: `hearth doctor --config FILE` or `hearth doctor -- FLAGS`",
            ),
        }
    }

    /// Checks that the node can create the socket through which engines on this host get shared memory.
    fn socket_finding(&self, config: &Config) -> Finding {
        let Some(dir) = &config.socket_dir else { return socket_warning("the node has no --socket-dir") };
        if !self.is_socket_dir_writable {
            return socket_warning(&format!("this user cannot write to {}", dir.display()));
        }

        let host = config.advertise_host.clone().unwrap_or_else(|| config.data_listen.ip().to_string());
        let data_address = format!("{host}:{}", config.data_listen.port());
        let socket = socket_path(dir, &data_address);
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return socket_warning(&format!("{} is too long for a socket", socket.display()));
        }
        Finding::ok("shared-memory", format!("the socket belongs in {}", dir.display()))
    }
}

/// Briefly binds all the node's TCP listeners. Returns the flag, address and cause for each one that fails.
fn try_listeners(config: &Config) -> Vec<(String, io::ErrorKind)> {
    let mut listeners = vec![
        ("--listen", config.listen),
        ("--data-listen", config.data_listen),
        ("--http-listen", config.http_listen),
    ];
    if let Some(address) = config.probe_listen {
        listeners.push(("--probe-listen", address));
    }

    // The sockets stay open until the end, so that two settings with the same port conflict.
    let mut open_sockets = Vec::new();
    let mut unbound = Vec::new();
    for (flag, address) in listeners {
        match TcpListener::bind(address) {
            Ok(socket) => open_sockets.push(socket),
            Err(error) => unbound.push((format!("{flag} {address}"), error.kind())),
        }
    }
    unbound
}

/// Returns the warning for a `problem` that keeps the node from creating its socket for shared memory.
fn socket_warning(problem: &str) -> Finding {
    Finding::warning(
        "shared-memory",
        format!("{problem}, so engines on this host read blocks over TCP"),
        "set HEARTH_SOCKET_DIR of the node and the engines to a short, writable path such as /run/hearth \
         (RuntimeDirectory=hearth in a systemd unit)",
    )
}

#[cfg(test)]
mod tests {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable};

    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::*;

    #[test]
    fn only_the_node_itself_may_use_its_ports() {
        for (cause, is_running, level, text) in [
            (None, false, Level::Ok, "free"),
            (Some(AddrInUse), true, Level::Ok, "the running node"),
            (Some(AddrInUse), false, Level::Error, "already in use: --listen"),
            (Some(AddrNotAvailable), true, Level::Error, "an address of this host"),
        ] {
            let unbound = cause.map(|cause| ("--listen 10.0.0.1:7400".into(), cause)).into_iter().collect();
            let facts = NetworkFacts { unbound, is_socket_dir_writable: true };
            assert_only([facts.port_finding(is_running)], level, text);
        }
    }

    #[test]
    fn the_socket_needs_a_short_writable_folder() {
        for (dir, is_socket_dir_writable, level, text) in [
            ("/run/hearth", true, Level::Ok, "/run/hearth"),
            ("/run/hearth", false, Level::Warning, "cannot write"),
            ("off", false, Level::Warning, "no --socket-dir"),
            (&"/long".repeat(20), true, Level::Warning, "too long"),
        ] {
            let facts = NetworkFacts { unbound: Vec::new(), is_socket_dir_writable };
            assert_only([facts.socket_finding(&test_config(&format!("--socket-dir {dir}")))], level, text);
        }
    }
}
