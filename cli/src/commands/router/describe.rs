//! Human-readable descriptions of router responses.

use hearth_proto::router::{CostTerms, LoadPlan, LoadStep, Miss, MissReason, Tier};

/// Returns a worker's name: its engine name, followed by its data-parallel rank unless that is 0. The router uses the same
/// format in `Miss::holder`, so the names can be compared.
pub(super) fn worker_name(instance: &str, dp_rank: u32) -> String {
    match dp_rank {
        0 => instance.to_owned(),
        rank => format!("{instance} rank {rank}"),
    }
}

/// Formats seconds as milliseconds. Adding zero avoids the output "-0.00".
pub(super) fn format_ms(seconds: f64) -> String {
    format!("{:.2}", seconds * 1e3 + 0.0)
}

/// Formats the router's cost estimate as a sum of its terms in milliseconds. The terms for eviction and affinity are
/// omitted if they are zero.
pub(super) fn describe_terms(terms: &CostTerms) -> String {
    let mut text = format!(
        "queue {} + load {} + compute {} + decode {}",
        format_ms(terms.queue_s),
        format_ms(terms.load_s),
        format_ms(terms.compute_s),
        format_ms(terms.decode_s)
    );
    if terms.eviction_s != 0.0 {
        text += &format!(" + eviction {}", format_ms(terms.eviction_s));
    }
    if terms.affinity_s != 0.0 {
        text += &format!(" - affinity {}", format_ms(terms.affinity_s));
    }
    text
}

/// The blocks that a worker has, loads and computes for a prompt.
pub(super) fn describe_plan(plan: &LoadPlan) -> String {
    let mut parts = Vec::new();
    if plan.resident_blocks > 0 {
        parts.push(format!("has {} blocks", plan.resident_blocks));
    }

    let loads: Vec<String> =
        plan.loads.iter().map(|step| format!("{} from {}", step.blocks, describe_source(*step))).collect();
    if !loads.is_empty() {
        parts.push(format!("loads {}", loads.join(" and ")));
    }

    let mut computes = format!("computes {} tokens", plan.new_tokens);
    if plan.not_worth_loading_blocks > 0 {
        computes += &format!(", including {} blocks that are slower to load", plan.not_worth_loading_blocks);
    }
    parts.push(computes);
    parts.join(", ")
}

/// Names the place from which a step of a plan loads its blocks, such as "local memory".
fn describe_source(step: LoadStep) -> &'static str {
    match step.tier() {
        Tier::Host if step.is_local => "local memory",
        Tier::Host => "remote memory",
        Tier::Nvme if step.is_local => "local disk",
        Tier::Nvme => "remote disks",
        Tier::Gpu => "a GPU",
        Tier::Remote => "remote storage",
        Tier::Unspecified => "another tier",
    }
}

/// Returns a sentence that names a prompt's first block that is not cached or not usable, and gives the reason. `now_ms` is
/// the current Unix time, for the time since an eviction.
pub(super) fn describe_miss(miss: &Miss, now_ms: u64) -> String {
    let state = if is_unusable(miss.reason()) { "cannot be used" } else { "is not cached" };
    format!("block {} {state}: {}", miss.block, describe_reason(miss, "it", &miss.holder, now_ms))
}

/// Describes why a worker's or node's cached prefix ends, or why one of its later blocks cannot be used.
pub(super) fn describe_end(end: &Miss, now_ms: u64) -> String {
    if is_unusable(end.reason()) {
        let block = format!("block {}", end.block);
        return describe_reason(end, &block, &end.holder, now_ms);
    }
    // The sentence starts with the worker or node name, so the reason does not repeat it.
    let reason = describe_reason(end, "it", "", now_ms);
    format!("{} {}: {reason}", end.holder, describe_prefix(end.block))
}

/// Whether the `reason` of a miss means that the block is cached somewhere, but cannot be used for this request.
fn is_unusable(reason: MissReason) -> bool {
    matches!(
        reason,
        MissReason::ParentMissing
            | MissReason::LayoutDiffers
            | MissReason::NamespaceDiffers
            | MissReason::NodeDown
    )
}

/// Describes a cached prefix of `blocks` blocks that is shorter than the prompt. The text continues a sentence that starts
/// with a worker or node name.
pub(super) fn describe_prefix(blocks: u32) -> String {
    match blocks {
        0 => "does not hold the first block".to_owned(),
        1 => "holds the first block, not the next".to_owned(),
        _ => format!("holds the first {blocks} blocks, not the next"),
    }
}

/// Returns the miss reason as a sentence. `block` is the sentence's subject, such as "it" or "block 3". `holder` is the
/// worker or node to name; with an empty one, the sentence names none.
fn describe_reason(miss: &Miss, block: &str, holder: &str, now_ms: u64) -> String {
    let age = format_age(miss.at_ms, now_ms);
    let on = if holder.is_empty() { String::new() } else { format!(" on {holder}") };
    let mut text = match miss.reason() {
        // The sentences that return here need no detail.
        MissReason::ParentMissing => return format!("{block} is cached{on}, but a block before it is not"),
        MissReason::NodeDown if holder.is_empty() => {
            return format!("{block} is cached on a node that does not respond");
        }
        MissReason::NodeDown => return format!("{block} is cached{on}, which does not respond"),
        MissReason::NeverStored => format!("{block} was never stored, or its record has expired"),
        MissReason::Evicted => format!("{block} was evicted{}{on}{age}", tier_suffix(miss.tier())),
        MissReason::Expired => format!("{block} was dropped{on} when its retention ended{age}"),
        MissReason::StateLost => format!("the record of cached blocks{on} was lost{age}"),
        MissReason::LayoutDiffers => format!("{block} is cached{on} in another layout"),
        // The other tenant's nodes are not disclosed.
        MissReason::NamespaceDiffers => return format!("{block} is cached for another tenant"),
        MissReason::Corrupt => format!("{block} was corrupt{on}{age}"),
        MissReason::Deleted => format!("{block} was deleted{on}{age}"),
        MissReason::Unspecified => "the reason is unknown".to_owned(),
    };
    if !miss.detail.is_empty() {
        text += &format!(" ({})", miss.detail);
    }
    text
}

/// Returns the words that continue "was evicted" with the tier, with a leading space; empty for a remote or unknown tier.
fn tier_suffix(tier: Tier) -> &'static str {
    match tier {
        Tier::Gpu => " from GPU memory",
        Tier::Host => " from host memory",
        Tier::Nvme => " from disk",
        Tier::Remote | Tier::Unspecified => "",
    }
}

/// Formats the time since an event with a leading space, in the largest unit of which it has at least two. The text is
/// empty if the event has no timestamp.
fn format_age(at_ms: u64, now_ms: u64) -> String {
    if at_ms == 0 {
        return String::new();
    }
    let seconds = now_ms.saturating_sub(at_ms) / 1_000;
    for (unit_seconds, unit) in [(86_400, "days"), (3_600, "h"), (60, "min")] {
        if seconds >= 2 * unit_seconds {
            return format!(" {} {unit} ago", seconds / unit_seconds);
        }
    }
    format!(" {seconds} s ago")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn miss(reason: MissReason, holder: &str) -> Miss {
        Miss { block: 3, reason: reason.into(), holder: holder.into(), ..Miss::default() }
    }

    #[test]
    fn a_miss_is_described_in_a_sentence() {
        let evicted = Miss {
            tier: Tier::Gpu.into(),
            at_ms: NOW_MS - 8_400,
            detail: "its priority was 35".into(),
            ..miss(MissReason::Evicted, "e")
        };
        assert_eq!(
            describe_miss(&evicted, NOW_MS),
            "block 3 is not cached: it was evicted from GPU memory on e 8 s ago (its priority was 35)"
        );
        assert_eq!(
            describe_miss(&miss(MissReason::NeverStored, ""), NOW_MS),
            "block 3 is not cached: it was never stored, or its record has expired"
        );
        assert_eq!(
            describe_miss(&miss(MissReason::Deleted, ""), NOW_MS),
            "block 3 is not cached: it was deleted"
        );
        assert_eq!(
            describe_miss(&miss(MissReason::NodeDown, ""), NOW_MS),
            "block 3 cannot be used: it is cached on a node that does not respond"
        );
        assert_eq!(
            describe_end(&miss(MissReason::NodeDown, "n"), NOW_MS),
            "block 3 is cached on n, which does not respond"
        );
        let hole = describe_end(&miss(MissReason::ParentMissing, "e"), NOW_MS);
        assert_eq!(hole, "block 3 is cached on e, but a block before it is not");
        let other_tenant = describe_end(&miss(MissReason::NamespaceDiffers, ""), NOW_MS);
        assert_eq!(other_tenant, "block 3 is cached for another tenant");
        let nothing = Miss { block: 0, ..miss(MissReason::NeverStored, "e") };
        assert_eq!(
            describe_end(&nothing, NOW_MS),
            "e does not hold the first block: it was never stored, or its record has expired"
        );
    }

    #[test]
    fn each_reason_has_its_own_text() {
        let all = (0..).map_while(|number| MissReason::try_from(number).ok());
        let texts: std::collections::BTreeSet<String> =
            all.clone().map(|reason| describe_miss(&miss(reason, "e"), NOW_MS)).collect();
        assert_eq!((texts.len(), all.count()), (11, 11));
    }

    #[test]
    fn ages_use_the_largest_fitting_unit() {
        for (before_ms, text) in
            [(0, " 0 s ago"), (119_999, " 119 s ago"), (120_000, " 2 min ago"), (7_200_000, " 2 h ago")]
        {
            assert_eq!(format_age(NOW_MS - before_ms, NOW_MS), text);
        }
        assert_eq!(format_age(NOW_MS - 3 * 86_400_000, NOW_MS), " 3 days ago");
        assert_eq!(format_age(NOW_MS + 5_000, NOW_MS), " 0 s ago", "the clocks differ");
        assert_eq!(format_age(0, NOW_MS), "");
    }

    #[test]
    fn a_plan_lists_what_is_loaded_and_computed() {
        let step = |tier: Tier, is_local, blocks| LoadStep { tier: tier.into(), is_local, blocks };
        let plan = LoadPlan {
            resident_blocks: 12,
            loads: vec![step(Tier::Host, true, 8), step(Tier::Nvme, false, 4)],
            compute_from_block: 24,
            not_worth_loading_blocks: 3,
            new_tokens: 100,
            cached_tokens: 384,
        };
        assert_eq!(
            describe_plan(&plan),
            "has 12 blocks, loads 8 from local memory and 4 from remote disks, computes 100 tokens, including 3 \
             blocks that are slower to load"
        );
        let terms = CostTerms { queue_s: 0.0015, total_s: 1.0, ..CostTerms::default() };
        assert_eq!(describe_terms(&terms), "queue 1.50 + load 0.00 + compute 0.00 + decode 0.00");
        assert_eq!(format_ms(-0.0), "0.00");
        let text = describe_terms(&CostTerms { eviction_s: 0.5, affinity_s: 0.25, ..terms });
        assert!(text.ends_with(" + eviction 500.00 - affinity 250.00"), "{text}");
    }
}
