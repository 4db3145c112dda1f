//! The matrix of transport, role and operation (INV-CALLER). The fake hosts and the lab both run it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_client::Tls;
use hearth_fabric::{
    BlockBuf, BlockStatus, ConnectError, Connection, ConnectionOptions, CopyHead, GetItem, PutItem,
    TransferMemory, Transport, TransportKind, socket_path,
};
use hearth_harness::{CertificateAuthority, TestCluster, TlsNode};
use hearth_proto::{BlockKey, CopyPurpose, Incarnation, NamespaceId, Urgency, v1};

/// Long enough that an RDMA device transfers a block by itself.
const BLOCK_BYTES: usize = 64 << 10;
/// Time limit of each call, which suffices on emulated processors.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What a node lets a caller do.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Refused,
    /// The caller reads, puts and removes the blocks of exactly this namespace.
    Served {
        namespace: &'static str,
        may_copy: bool,
    },
}

/// The ways to one node.
pub(crate) struct Matrix<'a> {
    pub(crate) node: &'a TlsNode,
    pub(crate) rdma_address: &'a str,
    /// The address of the caller's RDMA device.
    pub(crate) rdma_source: IpAddr,
    pub(crate) memory: TransferMemory,
}

impl Matrix<'_> {
    /// Asserts the decision for each caller on each transport. Returns how many of the callers the node serves.
    pub(crate) async fn check_decisions(&self) -> usize {
        let issue = |uri| Some(self.node.tls(uri).expect("a certificate is issued"));
        let stranger = CertificateAuthority::new().expect("keys");
        let foreign = stranger.issue_role("hearth", "hearth://node").expect("a certificate is issued");
        // This stranger trusts the node, so that the node has to refuse it.
        let forged = stranger.issue_role("hearth", "hearth://node").expect("a certificate is issued");
        std::fs::write(forged.path().join("ca.crt"), self.node.authority.pem())
            .expect("the folder is writable");
        let expired =
            self.node.authority.issue_for_time("engine", TlsNode::TENANT, -20, -10).expect("a certificate");
        let read = |folder: &tempfile::TempDir| Some(Tls::read(folder.path()).expect("the files are valid"));

        let callers = [
            ("node", issue("hearth://node"), Decision::Served { namespace: "default", may_copy: true }),
            (
                "operator",
                issue(TlsNode::OPERATOR),
                Decision::Served { namespace: "default", may_copy: false },
            ),
            ("engine", issue(TlsNode::ENGINE), Decision::Served { namespace: "default", may_copy: false }),
            ("tenant", issue(TlsNode::TENANT), Decision::Served { namespace: "team-a", may_copy: false }),
            ("reader", issue("hearth://reader"), Decision::Refused),
            ("unknown tenant", issue("hearth://namespace/team-b"), Decision::Refused),
            ("expired tenant", read(&expired), Decision::Refused),
            ("other cluster", read(&foreign), Decision::Refused),
            ("forged node", read(&forged), Decision::Refused),
            ("no certificate", None, Decision::Refused),
        ];
        for (name, tls, expected) in &callers {
            for transport in TransportKind::ALL {
                assert_eq!(
                    &self.decision(transport, tls.clone()).await,
                    expected,
                    "{name} over {transport:?}"
                );
            }
        }
        callers.iter().filter(|(_, _, expected)| *expected != Decision::Refused).count()
    }

    /// Asserts that a tenant's loads end on each transport when its certificate expires after `validity_s`.
    pub(crate) async fn check_expiry(&self, validity_s: i64) {
        let certificate = self.node.authority.issue_for_time("engine", TlsNode::TENANT, -10, validity_s);
        let certificate = certificate.expect("a certificate is issued");
        let tls = Tls::read(certificate.path()).expect("the files are valid");
        let mut connections = Vec::new();
        for transport in TransportKind::ALL {
            connections
                .push(self.connect(transport, Some(tls.clone())).await.expect("the certificate is valid"));
        }
        let key = new_key();
        assert_eq!(put(&connections[0], key, None).await, Ok(()));

        let have_ended = async || {
            let mut ended_count = 0;
            for connection in &connections {
                match get(connection, key).await {
                    Ok(()) => {}
                    Err(BlockStatus::Disconnected) => ended_count += 1,
                    Err(status) => panic!("{status:?} over {:?}", connection.transport_kind()),
                }
            }
            ended_count == connections.len()
        };
        let timeout = TIMEOUT + Duration::from_secs(validity_s.unsigned_abs());
        TestCluster::wait_until("all connections end", timeout, have_ended)
            .await
            .expect("the node ends them");
    }

    /// Tries every operation as one caller, and observes its effects as the engines of both namespaces.
    async fn decision(&self, transport: TransportKind, tls: Option<Tls>) -> Decision {
        let connected = self.connect(transport, tls).await;
        let maps = std::fs::read_to_string("/proc/self/maps").expect("a process can read its own mappings");
        assert!(!maps.contains("hearth-arena"), "INV-TENANT");
        let caller = match connected {
            Ok(caller) => caller,
            Err(error @ (ConnectError::DeadlineExceeded | ConnectError::NoRdma(_))) => panic!("{error:?}"),
            Err(_) => return Decision::Refused,
        };
        assert_eq!(caller.transport_kind(), transport);

        let mut namespaces = Vec::new();
        for (namespace, role) in [("default", TlsNode::ENGINE), ("team-a", TlsNode::TENANT)] {
            let tls = self.node.tls(role).expect("a certificate is issued");
            let owner = self.connect(TransportKind::Tcp, Some(tls)).await.expect("the owner is served");
            if shares_blocks(&caller, &owner).await {
                namespaces.push(namespace);
            }
        }
        let [namespace] = namespaces[..] else { panic!("the caller has the namespaces {namespaces:?}") };

        // A forbidden copy ends the connection, so it is the last operation.
        let head = CopyHead {
            namespace: NamespaceId::DEFAULT,
            purpose: CopyPurpose::Replica,
            queue: v1::EvictionQueue::Normal,
            idle_ms: 0,
            age_ms: 0,
            is_pinned: false,
        };
        let may_copy = put(&caller, new_key(), Some(head)).await != Err(BlockStatus::Disconnected);
        caller.close().await;
        Decision::Served { namespace, may_copy }
    }

    async fn connect(&self, transport: TransportKind, tls: Option<Tls>) -> Result<Connection, ConnectError> {
        let options = ConnectionOptions { tls, memory: self.memory.clone(), ..ConnectionOptions::default() };
        let address = self.node.data_address();
        match transport {
            TransportKind::Shm => {
                Connection::shm(&socket_path(&self.node.socket_dir(), &address), options, deadline()).await
            }
            TransportKind::Rdma => {
                Connection::rdma(self.rdma_address, Some(self.rdma_source), options, deadline()).await
            }
            TransportKind::Tcp => Connection::tcp(&address, options, deadline()).await,
        }
    }
}

/// Returns whether `caller` finds, reads, removes and adds the blocks of `owner`. Asserts that it can do all or none of that.
async fn shares_blocks(caller: &Connection, owner: &Connection) -> bool {
    let stored = new_key();
    assert_eq!(put(owner, stored, None).await, Ok(()));
    let tiers = caller.contains(vec![stored], deadline()).await.expect("the node answers");
    let finds = tiers[0] != hearth_fabric::TierBits::NONE;
    let reads = get(caller, stored).await.is_ok();
    caller.remove(vec![stored], deadline()).await.expect("the node answers");
    let removes = get(owner, stored).await == Err(BlockStatus::Miss);

    let added = new_key();
    assert_eq!(put(caller, added, None).await, Ok(()));
    let adds = get(owner, added).await.is_ok();
    assert_eq!([finds, removes, adds], [reads; 3]);
    reads
}

async fn put(connection: &Connection, key: BlockKey, copy_of: Option<CopyHead>) -> Result<(), BlockStatus> {
    let item = PutItem { copy_of, ..PutItem::new(key, payload(key)) };
    let answer = connection.put(vec![item], deadline()).next().await.expect("each block has an answer");
    answer.result.map(drop)
}

async fn get(connection: &Connection, key: BlockKey) -> Result<(), BlockStatus> {
    let item = GetItem { key, buffer: BlockBuf::with_capacity(BLOCK_BYTES) };
    let mut answers = connection.get(vec![item], Incarnation::ANY, Urgency::Normal, deadline());
    let answer = answers.next().await.expect("each block has an answer");
    answer.result?;
    assert!(answer.buffer.as_slice() == payload(key), "INV-BYTES");
    Ok(())
}

fn new_key() -> BlockKey {
    BlockKey(rand::random())
}

fn payload(key: BlockKey) -> Bytes {
    key.0.repeat(BLOCK_BYTES / key.0.len()).into()
}

fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}
