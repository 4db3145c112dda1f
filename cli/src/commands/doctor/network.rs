//! The listeners of the node: its TCP ports, and the socket for engines on the same host.

use std::io;
use std::net::{SocketAddr, TcpListener};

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
    pub(super) fn read(config: &Config) -> Self {
        let listeners = [
            ("--listen", Some(config.listen)),
            ("--data-listen", Some(config.data_listen)),
            ("--http-listen", Some(config.http_listen)),
            ("--probe-listen", config.probe_listen),
        ];
        // The sockets stay open until the end, so that two settings with the same port conflict.
        let bind = |(flag, address): (&str, Option<SocketAddr>)| {
            address.map(|address| (format!("{flag} {address}"), TcpListener::bind(address)))
        };
        let bound: Vec<_> = listeners.into_iter().filter_map(bind).collect();
        let is_writable = |dir| access(existing_folder(dir), Access::WRITE_OK | Access::EXEC_OK).is_ok();
        Self {
            unbound: bound
                .into_iter()
                .filter_map(|(name, bound)| Some((name, bound.err()?.kind())))
                .collect(),
            is_socket_dir_writable: config.socket_dir.as_deref().is_some_and(is_writable),
        }
    }

    pub(super) fn findings(&self, config: &Config, is_running: bool) -> [Finding; 2] {
        [self.port_finding(is_running), self.socket_finding(config)]
    }

    fn port_finding(&self, is_running: bool) -> Finding {
        let (used, refused): (Vec<_>, Vec<_>) =
            self.unbound.iter().partition(|(_, cause)| *cause == io::ErrorKind::AddrInUse);
        if let Some(refused) = list(refused.iter().map(|(name, cause)| format!("{name} ({cause})"))) {
            let fix = "use an address of this host (`ip -brief address`) or 0.0.0.0, and a port above 1023";
            return Finding::error("ports", format!("cannot listen on {refused}"), fix);
        }
        match list(used.iter().map(|(name, _)| name.clone())) {
            None => Finding::ok("ports", "all ports are free"),
            Some(_) if is_running => Finding::ok("ports", "the running node uses its ports"),
            Some(used) => Finding::error(
                "ports",
                format!("already in use: {used}"),
                "choose other ports, or stop the process that `ss -ltnp` shows. If that is the node to check, run this \
                 command as its user and with its settings: `hearth doctor --config FILE` or `hearth doctor -- FLAGS`",
            ),
        }
    }

    fn socket_finding(&self, config: &Config) -> Finding {
        let problem = match &config.socket_dir {
            None => "the node has no --socket-dir".into(),
            Some(dir) if !self.is_socket_dir_writable => {
                format!("this user cannot write to {}", dir.display())
            }
            Some(dir) => {
                let host =
                    config.advertise_host.clone().unwrap_or_else(|| config.data_listen.ip().to_string());
                let socket = socket_path(dir, &format!("{host}:{}", config.data_listen.port()));
                if socket.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
                    return Finding::ok("shared-memory", format!("the socket belongs in {}", dir.display()));
                }
                format!("{} is too long for a socket", socket.display())
            }
        };
        Finding::warning(
            "shared-memory",
            format!("{problem}, so engines on this host read blocks over TCP"),
            "set HEARTH_SOCKET_DIR of the node and the engines to a short, writable path such as /run/hearth \
             (RuntimeDirectory=hearth in a systemd unit)",
        )
    }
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
