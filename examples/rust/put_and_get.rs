//! Stores two blocks in a cluster and reads them back.
//!
//! Start a node with `hearthd`, and run the example with the node's address:
//!
//! ```sh
//! cargo run --example put_and_get -- 127.0.0.1:7400
//! ```

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use hearth_client::{
    Chain, Client, ClientConfig, GetOptions, GetResult, Layout, PrefixHash, PutBlock, PutOptions, PutResult,
};

const BLOCK_BYTES: usize = 1 << 20;
const BLOCK_TOKENS: u32 = 64;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    run(&address, &mut std::io::stdout()).await
}

pub(crate) async fn run(address: &str, output: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let mut config = ClientConfig::new([address]);
    // An engine sets the time after which it computes a block instead of waiting for it.
    config.deadline = Duration::from_secs(30);
    let client = Client::connect(config).await?;

    // Engines share blocks only if all properties of their KV caches are equal.
    let layout = Layout::new("example", "bf16", BLOCK_TOKENS, &[BLOCK_BYTES as u64 / 2]);
    // An engine has a hash of all tokens up to the end of each block.
    let prefix_hashes = [PrefixHash::new(&[1; 32])?, PrefixHash::new(&[2; 32])?];
    let chain = Chain::new(layout.id(), &prefix_hashes)?;

    let blocks = [vec![1_u8; BLOCK_BYTES], vec![2_u8; BLOCK_BYTES]];
    let puts = [PutBlock::new(0, blocks[0].clone()), PutBlock::new(1, blocks[1].clone())];
    let results = client.put(&chain, &puts, PutOptions::default()).await?;
    for (index, result) in results.iter().enumerate() {
        match result {
            PutResult::Stored { node, .. } => writeln!(output, "block {index} is stored on node {node}")?,
            PutResult::NotStored(reason) => {
                return Err(format!("block {index} is not stored: {reason:?}").into());
            }
        }
    }

    let results = client.get_chain(&chain, BLOCK_BYTES, GetOptions::default()).await;
    for (index, result) in results.iter().enumerate() {
        match result {
            GetResult::Hit(hit) => {
                assert!(hit.buffer.as_slice() == blocks[index], "block {index} has other bytes");
                writeln!(output, "block {index} was read over {}", hit.transport.as_str())?;
            }
            GetResult::Miss { reason, .. } => {
                return Err(format!("block {index} was not read: {}", reason.as_str()).into());
            }
        }
    }
    Ok(())
}
