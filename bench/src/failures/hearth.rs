//! Hearth as the tested system: three hearthd processes, durable puts, and real clients.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_client::{BlockBuf, Chain, Client, GetOptions, GetResult, PutBlock, PutOptions, PutResult};
use hearth_proto::v1::operate_client::OperateClient;
use hearth_proto::{AckLevel, BlockKey, LayoutId, PrefixHash, v1};
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::content;

use super::payload;
use super::probes::{ProbedSystem, run_probes};
use super::timeline::{Existence, FailureOutcome, KeyNumber, ReadOutcome};
use super::{CaseResult, FailureCase, FailurePlan, FailureResult};

const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of blocks in one put.
const BATCH: usize = 200;
/// The directory group and the control group.
const GROUPS: [u32; 2] = [1, 0];

/// Runs one case and returns its result.
pub(crate) async fn run(plan: &FailurePlan, case: FailureCase) -> anyhow::Result<CaseResult> {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: (plan.bytes() * 2 + (512 << 20)).to_string(),
        extra: Vec::new(),
        ..NodeOptions::default()
    };
    let options = ClusterOptions { nodes: NODES, node, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start(options).await?;
    let mut leaders = Vec::new();
    for group in GROUPS {
        leaders.push(cluster.wait_leader(group).await?);
    }
    match case {
        FailureCase::NodeKilled { replicas } => {
            if replicas > 1 {
                set_replicas(&cluster, replicas).await?;
            }
            let victim =
                (0..NODES).rev().find(|node| !leaders.contains(node)).context("every node is a leader")?;
            let clients = HearthClients::new(&cluster, plan, victim).await?;
            store(&cluster, plan, &[0, 1, 2]).await?;
            clients.wait_copies(plan, replicas).await?;
            cluster.nodes[victim].kill()?;
            let result = clients.watch(plan, plan.node_watch(replicas), replicas, async { Ok(()) }).await?;
            Ok(Ok(vec![(case.failures()[0], result)]))
        }
        FailureCase::LeaderKilled => {
            let leader = leaders[0];
            let clients = HearthClients::new(&cluster, plan, leader).await?;
            let others: Vec<usize> = (0..NODES).filter(|node| *node != leader).collect();
            store(&cluster, plan, &others).await?;
            clients.wait_copies(plan, 1).await?;
            let mut committed_s = None;
            cluster.nodes[leader].kill()?;
            let committed = async || cluster.committed_blocks(others[0]).await.unwrap_or(0);
            let (killed, before) = (Instant::now(), committed().await);
            let recovery = async {
                // The probe of puts creates changes that can be committed.
                TestCluster::wait_until("the directory commits again", TIMEOUT, async || {
                    committed().await > before
                })
                .await?;
                committed_s = Some(killed.elapsed().as_secs_f64());
                Ok(())
            };
            let result = clients.watch(plan, plan.leader_watch, 1, recovery).await?;
            Ok(Ok(vec![(case.failures()[0], FailureResult { committed_s, ..result })]))
        }
        FailureCase::AllRestarted => {
            let clients = HearthClients::new(&cluster, plan, 2).await?;
            store(&cluster, plan, &[0, 1, 2]).await?;
            clients.wait_copies(plan, 1).await?;
            let mut results = Vec::new();
            // All acknowledged blocks are on disk.
            let mut on_disk = plan.keys as usize;
            for failure in case.failures() {
                for node in &mut cluster.nodes {
                    node.kill()?;
                }
                let mut damaged = None;
                if failure.flips_bytes() {
                    let folder = cluster.folder();
                    damaged = Some(payload::flip_every_second(folder, plan.keys, plan.block_bytes)?.len());
                }
                let restart = async {
                    for node in &mut cluster.nodes {
                        node.launch()?;
                    }
                    for node in &mut cluster.nodes {
                        node.wait_ready(TIMEOUT).await?;
                    }
                    Ok(())
                };
                let result = clients.watch(plan, plan.restart_watch, 1, restart).await?;
                results.push((*failure, FailureResult { on_disk: Some(on_disk), damaged, ..result.clone() }));
                on_disk = result.outcome.correct;
            }
            Ok(Ok(results))
        }
    }
}

/// Sets the number of replicas of each block.
async fn set_replicas(cluster: &TestCluster, replicas: u32) -> anyhow::Result<()> {
    let address = format!("http://{}", cluster.nodes[0].control_address());
    let mut operate = OperateClient::connect(address).await?;
    let policy = v1::ClusterPolicy { replicas, ..v1::ClusterPolicy::default() };
    let request = v1::PutPolicyRequest { policy: Some(policy) };
    tokio::time::timeout(TIMEOUT, operate.put_policy(request)).await??;
    Ok(())
}

/// Puts all keys durably, in equal parts through each of the nodes `homes`.
async fn store(cluster: &TestCluster, plan: &FailurePlan, homes: &[usize]) -> anyhow::Result<()> {
    for (position, home) in homes.iter().enumerate() {
        let client = cluster.client(*home).await?;
        let keys: Vec<KeyNumber> =
            (0..plan.keys).filter(|key| *key as usize % homes.len() == position).collect();
        for keys in keys.chunks(BATCH) {
            let stored = put(&client, keys, plan.block_bytes, TIMEOUT).await?;
            ensure!(stored == keys.len(), "{stored} of {} blocks were stored durably", keys.len());
        }
    }
    Ok(())
}

/// Clients of the surviving nodes.
struct HearthClients {
    reader: Client,
    /// A client of another node, to check that the metadata has been distributed.
    other: Client,
    block_bytes: usize,
}

impl HearthClients {
    async fn new(cluster: &TestCluster, plan: &FailurePlan, victim: usize) -> anyhow::Result<Self> {
        let client = async |steps: usize| cluster.client((victim + steps) % NODES).await;
        Ok(Self { reader: client(1).await?, other: client(2).await?, block_bytes: plan.block_bytes })
    }

    /// Waits until both clients find `replicas` copies of every key.
    async fn wait_copies(&self, plan: &FailurePlan, replicas: u32) -> anyhow::Result<()> {
        let all: Vec<KeyNumber> = (0..plan.keys).collect();
        for client in [&self.reader, &self.other] {
            TestCluster::wait_until("every key has its copies", TIMEOUT, async || {
                copies(client, &all).await.is_ok_and(|result| result.iter().all(|count| *count >= replicas))
            })
            .await?;
        }
        Ok(())
    }

    async fn watch(
        &self,
        plan: &FailurePlan,
        time: Duration,
        replicas: u32,
        recovery: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<FailureResult> {
        let log = run_probes(self, plan.keys, time, recovery).await?;
        Ok(FailureResult::from_outcome(FailureOutcome::from_log(
            &log,
            u64::from(replicas) * u64::from(plan.keys),
        )))
    }
}

impl ProbedSystem for HearthClients {
    async fn exists(&self, keys: &[KeyNumber]) -> anyhow::Result<Vec<Existence>> {
        let lookup = self.reader.lookup(&chain(keys)?, None).await;
        let to_existence = |held: bool| match (lookup.source(), held) {
            (None, _) => Existence::Unknown,
            (Some(_), true) => Existence::Yes,
            (Some(_), false) => Existence::No,
        };
        Ok(lookup.replicas().iter().map(|replicas| to_existence(!replicas.is_empty())).collect())
    }

    async fn get(&self, key: KeyNumber) -> anyhow::Result<ReadOutcome> {
        let lookup = self.reader.lookup(&chain(&[key])?, None).await;
        let buffers = vec![(0, BlockBuf::with_capacity(self.block_bytes))];
        let expected = make_payload(key, self.block_bytes)?;
        let mut got = ReadOutcome::Missing;
        self.reader
            .get(&lookup, buffers, GetOptions::default(), |_, result| {
                if let GetResult::Hit(hit) = result {
                    let is_correct = hit.buffer.as_slice() == expected;
                    got = if is_correct { ReadOutcome::Correct } else { ReadOutcome::Wrong };
                }
            })
            .await?;
        Ok(got)
    }

    async fn get_all(&self, keys: &[KeyNumber]) -> anyhow::Result<Vec<ReadOutcome>> {
        let mut got = Vec::new();
        for key in keys {
            got.push(self.get(*key).await?);
        }
        Ok(got)
    }

    async fn put(&self, key: KeyNumber) -> anyhow::Result<bool> {
        Ok(put(&self.reader, &[key], self.block_bytes, Duration::from_secs(5)).await? == 1)
    }

    async fn is_found(&self, key: KeyNumber) -> anyhow::Result<bool> {
        Ok(self.other.lookup(&chain(&[key])?, None).await.held_prefix() == 1)
    }

    async fn copies(&self, keys: &[KeyNumber]) -> anyhow::Result<Vec<u32>> {
        copies(&self.reader, keys).await
    }
}

/// Returns how many nodes have each key, on any tier.
async fn copies(client: &Client, keys: &[KeyNumber]) -> anyhow::Result<Vec<u32>> {
    let lookup = client.lookup(&chain(keys)?, None).await;
    let nodes = |replicas: &Vec<hearth_client::Replica>| {
        let mut nodes: Vec<_> = replicas.iter().map(|replica| replica.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.len() as u32
    };
    Ok(lookup.replicas().iter().map(nodes).collect())
}

async fn put(
    client: &Client,
    keys: &[KeyNumber],
    block_bytes: usize,
    timeout: Duration,
) -> anyhow::Result<usize> {
    let block = |(index, key): (usize, &KeyNumber)| {
        anyhow::Ok(PutBlock::new(index, make_payload(*key, block_bytes)?))
    };
    let blocks: Vec<PutBlock> = keys.iter().enumerate().map(block).collect::<anyhow::Result<_>>()?;
    let options = PutOptions { ack: AckLevel::Durable, timeout: Some(timeout) };
    let results = client.put(&chain(keys)?, &blocks, options).await?;
    Ok(results.iter().filter(|result| matches!(result, PutResult::Stored { .. })).count())
}

fn chain(keys: &[KeyNumber]) -> anyhow::Result<Chain> {
    let keys = keys.iter().map(|key| block_key(*key)).collect::<anyhow::Result<_>>()?;
    Ok(Chain::from_keys(keys)?)
}

fn block_key(key: KeyNumber) -> anyhow::Result<BlockKey> {
    Ok(BlockKey::derive(LayoutId([0x6b; 32]), &PrefixHash::new(&payload::header(key))?))
}

fn make_payload(key: KeyNumber, block_bytes: usize) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; block_bytes];
    let header = payload::header(key);
    bytes[..header.len()].copy_from_slice(&header);
    content::fill(&block_key(key)?, &mut bytes[header.len()..]);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_different_payloads_and_block_keys() {
        let (first, second) = (make_payload(1, 4_096).unwrap(), make_payload(2, 4_096).unwrap());
        assert_eq!((first.len(), &first[..payload::header(1).len()]), (4_096, &payload::header(1)[..]));
        let same = first.iter().zip(&second).filter(|(a, b)| a == b).count();
        assert!(same < 1_024, "{same} bytes are the same");
        assert_ne!(block_key(1).unwrap(), block_key(2).unwrap());
    }
}
