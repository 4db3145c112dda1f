//! Striping of one call across several connections.

/// Distributes blocks round-robin over at most `stripes` parts, one for each connection. Neighbours go to different
/// connections, so that blocks arrive roughly in chain order.
pub(crate) fn distribute<T>(blocks: Vec<T>, stripes: usize) -> Vec<Vec<T>> {
    let part_count = stripes.min(blocks.len()).max(1);
    let mut parts: Vec<Vec<T>> = (0..part_count).map(|_| Vec::new()).collect();
    for (position, block) in blocks.into_iter().enumerate() {
        parts[position % part_count].push(block);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_go_to_different_connections() {
        assert_eq!(distribute(vec![0, 1, 2, 3, 4], 2), [vec![0, 2, 4], vec![1, 3]]);
        assert_eq!(distribute(vec![0, 1], 4), [[0], [1]]);
        assert_eq!(distribute(vec![0, 1], 0), [[0, 1]]);
        assert_eq!(distribute(Vec::<u8>::new(), 4), [[]; 1] as [[u8; 0]; 1]);
    }
}
