//! KV event publisher registrations, and the name and event source derived from an engine's report. The module performs no
//! I/O.
//!
//! A report contains only ports. The host is always the report's sender, so that no report can direct the router to another
//! host.

use std::net::IpAddr;

use hearth_proto::NamespaceId;
use hearth_proto::router::ReportEngineRequest;
use hearth_router::catalog::{PartitionKey, WorkerKey};

use super::address::PublisherAddress;
use crate::tenancy::partition_names::DEFAULT_TENANT;

/// How many characters from the random process name are used to distinguish engines on one host.
const PROCESS_CHARS: usize = 8;

/// Identifies a worker of a partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EngineKey {
    pub(crate) partition: PartitionKey,
    pub(crate) worker: WorkerKey,
}

/// Registration of a publisher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) partition: PartitionKey,
    pub(crate) worker: WorkerKey,
    /// Whether the instance has a number as its name.
    pub(crate) has_numeric_name: bool,
    /// Whether the request had Dynamo's format. The response then has it too.
    pub(crate) uses_dynamo_format: bool,
    pub(crate) endpoint: PublisherAddress,
    pub(crate) replay: Option<PublisherAddress>,
    /// Whether the registration expires after the publisher has been unreachable for a long time.
    pub(crate) expires: bool,
}

impl Registration {
    pub(super) fn key(&self) -> EngineKey {
        EngineKey { partition: self.partition.clone(), worker: self.worker.clone() }
    }
}

/// The way in which the router receives the events of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EventSource {
    /// The router subscribes to a ZMQ publisher.
    Publisher(Registration),
    /// The adapter in `process` forwards them.
    Adapter { key: EngineKey, process: String },
}

impl EventSource {
    pub(super) fn key(&self) -> EngineKey {
        match self {
            Self::Publisher(registration) => registration.key(),
            Self::Adapter { key, .. } => key.clone(),
        }
    }

    /// Returns the registration, if the source is a ZMQ publisher.
    pub(super) fn registration(&self) -> Option<&Registration> {
        match self {
            Self::Publisher(registration) => Some(registration),
            Self::Adapter { .. } => None,
        }
    }
}

/// Returns the host at which the router reaches a report's sender, formatted for use in an address. `node_address` is the
/// `HOST:PORT` of the node that received the report.
pub(crate) fn sender_host(sender: IpAddr, node_address: &str) -> String {
    match sender.to_canonical() {
        // The router may run on another host, for which this address would mean itself.
        address if address.is_loopback() => hearth_text::address::split(node_address).unwrap_or_default().0,
        address => format_host(address),
    }
}

/// Returns an IP address in the form that precedes a port.
fn format_host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

/// Returns the name that an engine on `host` asks for; `None` if no requests can be placed on the process.
pub(super) fn requested_name(report: &ReportEngineRequest, host: &str) -> Option<WorkerKey> {
    if report.has_only_problems {
        return None;
    }
    let instance = if let Some(name) = stable_name(report, host) {
        name
    } else if report.engine_id.is_empty() {
        return None;
    } else if let Some(events) = report.events {
        // Each rank adds its number to the port. The ranks of an engine share the name, which also outlasts a restart.
        format!("{host}:{}", events.port.saturating_sub(report.dp_rank))
    } else {
        process_name(report, host)
    };
    WorkerKey::new(&instance, report.dp_rank).ok()
}

/// Returns the name that an engine on `host` keeps when it restarts: its instance name, or else its address and serving
/// port. The data-parallel ranks behind one port share the name.
pub(super) fn stable_name(report: &ReportEngineRequest, host: &str) -> Option<String> {
    if !report.instance.is_empty() {
        return Some(report.instance.clone());
    }
    if report.serving_port == 0 {
        return None;
    }

    let serving_host = report.serving_host.trim_matches(['[', ']']);
    // Engines on all hosts listen on the unspecified and loopback addresses, so those identify none.
    let host = match serving_host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) if address.is_unspecified() || address.is_loopback() => host.to_owned(),
        Ok(address) => format_host(address),
        Err(_) if matches!(serving_host, "" | "localhost") => host.to_owned(),
        Err(_) => serving_host.to_owned(),
    };
    Some(format!("{host}:{}", report.serving_port))
}

/// Returns a name that only the process of a report has.
pub(super) fn process_name(report: &ReportEngineRequest, host: &str) -> String {
    format!("{host}/{}", report.process.chars().take(PROCESS_CHARS).collect::<String>())
}

/// Returns the partition of the engines that use Hearth and serve a model; `None` if the name or the block size is invalid.
pub(super) fn engine_partition(
    namespace: NamespaceId,
    model: &str,
    block_tokens: u32,
) -> Option<PartitionKey> {
    Some(PartitionKey::new(model, DEFAULT_TENANT, None, block_tokens).ok()?.in_namespace(namespace))
}

/// Returns how the router follows the events of an engine on `host`; `None` if it has none yet.
pub(super) fn event_source(
    namespace: NamespaceId,
    report: &ReportEngineRequest,
    host: &str,
    worker: &WorkerKey,
) -> Option<EventSource> {
    let partition = |block_tokens| engine_partition(namespace, &report.models[0], block_tokens);
    let Some(ports) = report.events else {
        let key = EngineKey { partition: partition(report.event_block_tokens)?, worker: worker.clone() };
        return Some(EventSource::Adapter { key, process: report.process.clone() });
    };
    // The port may belong to another tenant's engine on the same host, whose prompts the router would then reveal to this
    // one (INV-TENANT). Only adapters of 0.1.0 announce ports.
    if namespace != NamespaceId::DEFAULT {
        return None;
    }
    let address = |port: u32| PublisherAddress::parse(&format!("tcp://{host}:{port}")).ok();
    Some(EventSource::Publisher(Registration {
        partition: partition(ports.block_tokens)?,
        worker: worker.clone(),
        has_numeric_name: false,
        uses_dynamo_format: false,
        endpoint: address(ports.port)?,
        replay: address(ports.replay_port),
        expires: false,
    }))
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::EventPorts;

    use super::*;

    #[test]
    fn an_engine_is_named_by_its_instance_or_its_address_or_its_process() {
        for (instance, serving_host, serving_port, expected) in [
            ("a", "10.0.0.9", 8_000, "a"),
            ("", "", 8_000, "10.0.0.7:8000"),
            ("", "0.0.0.0", 8_001, "10.0.0.7:8001"),
            ("", "::", 8_000, "10.0.0.7:8000"),
            ("", "127.0.0.1", 8_000, "10.0.0.7:8000"),
            ("", "[::1]", 8_000, "10.0.0.7:8000"),
            ("", "localhost", 8_000, "10.0.0.7:8000"),
            ("", "10.0.0.9", 8_000, "10.0.0.9:8000"),
            ("", "fd00:0::9", 8_000, "[fd00::9]:8000"),
            ("", "gpu-3", 8_000, "gpu-3:8000"),
            ("", "10.0.0.9", 0, "10.0.0.7/3fa85f64"),
        ] {
            let report = ReportEngineRequest {
                process: "3fa85f6457174562".into(),
                engine_id: "id".into(),
                instance: instance.into(),
                serving_host: serving_host.into(),
                serving_port,
                dp_rank: 1,
                ..ReportEngineRequest::default()
            };
            let worker = requested_name(&report, "10.0.0.7").unwrap();
            assert_eq!((worker.instance(), worker.dp_rank()), (expected, 1));
        }
    }

    #[test]
    fn the_router_connects_only_to_the_host_of_the_sender() {
        for (sender, expected) in [
            ("10.0.0.7", "10.0.0.7"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
            ("fd00::7", "[fd00::7]"),
            ("127.0.0.1", "node-3"),
            ("::1", "node-3"),
        ] {
            let host = sender_host(sender.parse().unwrap(), "node-3:7400");
            let report = ReportEngineRequest {
                models: vec!["m".into()],
                engine_id: "id".into(),
                host: "victim".into(),
                dp_rank: 1,
                events: Some(EventPorts { port: 5_558, replay_port: 0, block_tokens: 16 }),
                ..ReportEngineRequest::default()
            };
            let worker = requested_name(&report, &host).unwrap();
            assert_eq!((worker.instance(), worker.dp_rank()), (format!("{expected}:5557").as_str(), 1));
            let source = event_source(NamespaceId::DEFAULT, &report, &host, &worker).unwrap();
            assert_eq!(event_source(NamespaceId(1), &report, &host, &worker), None, "INV-TENANT");
            let publisher = source.registration().unwrap();
            assert_eq!(publisher.endpoint.to_string(), format!("tcp://{expected}:5558"));
            assert_eq!(publisher.replay, None);
        }
    }
}
