//! Engine report limits, layout ids and the layout encoding.

use hearth_proto::limits::{
    BLOCK_BYTES_MAX, BLOCK_TOKENS_MAX, PARTITION_NAME_BYTES_MAX, ROUTER_MEASURES_MAX,
};
use hearth_proto::router::{EngineAdapter, EngineLayout, PromptTokens, ReportEngineRequest};
use hearth_proto::{ModelTag, v1};
use hearth_router::stored::{LayoutError, StoredLayout};
use prost::Message;

use crate::error::ApiError;

/// Maximum served names per engine.
const SERVED_NAMES_MAX: usize = 16;
/// Size limit for the encoded layout, which every lookup for its model decodes.
const LAYOUT_BYTES_MAX: usize = 8 << 10;
/// Memory limit for one engine's adapters.
const ADAPTERS_BYTES_MAX: usize = 256 << 10;
/// Size limit for one encoded adapter. A lookup rehashes the adapter's name and path for each prompt block.
const ADAPTER_BYTES_MAX: usize = 2 << 10;
/// Upper bound for each total that an engine reports: a million tokens per second for eight years.
const TOTAL_MAX: u64 = 1 << 48;
/// Memory limit for one engine's problems.
const PROBLEMS_BYTES_MAX: usize = 8 << 10;
/// Size limit for an engine's traits, which become part of a command.
const TRAITS_BYTES_MAX: usize = 256 << 10;
/// Maximum sequence number for a KV event batch. It leaves headroom for subsequent batches.
const EVENT_SEQ_MAX: u64 = 1 << 62;

/// The id of a registered layout within its namespace.
pub(crate) type RegistrationId = [u8; 16];

/// The part of a layout that decides whether two engines find each other's blocks.
#[derive(Clone, Debug)]
pub(super) struct SharedLayout {
    /// The integration. Engines of different kinds are not expected to share blocks.
    pub(super) kind: String,
    pub(super) id: Vec<u8>,
}

impl SharedLayout {
    pub(super) fn of(layout: &EngineLayout) -> Self {
        // Engines with the same keys may differ in other fields, such as their further served names.
        let mut id = match layout.series.first() {
            Some(segments) => segments.layout_id.to_vec(),
            None => registration_id(layout).to_vec(),
        };
        if let Some(hashing) = &layout.hashing {
            id.extend_from_slice(&hashing.root);
        }
        Self { kind: layout.kind.clone(), id }
    }
}

/// Checks that a report has its required fields, and is within the limits.
pub(crate) fn check_report(report: &ReportEngineRequest) -> Result<(), ApiError> {
    if report.process.is_empty() {
        return Err(ApiError::Missing("`process`"));
    }
    if let Some(batches) = &report.event_batches {
        return check_range("`first_seq`", batches.first_seq, EVENT_SEQ_MAX);
    }
    check_served_names(&report.models)?;
    let names = [&report.process, &report.engine_id, &report.instance, &report.host, &report.serving_host];
    if names.iter().any(|name| name.len() > PARTITION_NAME_BYTES_MAX) {
        return Err(ApiError::TooLarge {
            what: "the name or the id of an engine",
            bytes_max: PARTITION_NAME_BYTES_MAX,
        });
    }
    check_totals(&report.tokens.unwrap_or_default())?;
    if report.adapters.iter().any(|adapter| adapter.encoded_len() > ADAPTER_BYTES_MAX) {
        return Err(ApiError::TooLarge {
            what: "the name and the path of an adapter",
            bytes_max: ADAPTER_BYTES_MAX,
        });
    }
    if adapters_bytes(&report.adapters) > ADAPTERS_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "the list of adapters", bytes_max: ADAPTERS_BYTES_MAX });
    }
    let problems_bytes: usize =
        report.problems.iter().map(|problem| size_of_val(problem) + problem.encoded_len()).sum();
    if problems_bytes > PROBLEMS_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "the list of problems", bytes_max: PROBLEMS_BYTES_MAX });
    }
    if report.prefills.len() > ROUTER_MEASURES_MAX {
        return Err(ApiError::TooManyMeasurements);
    }
    if report.traits.len() > TRAITS_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "`traits`", bytes_max: TRAITS_BYTES_MAX });
    }
    check_range("`event_block_tokens`", report.event_block_tokens.into(), BLOCK_TOKENS_MAX.into())?;
    check_range("`serving_port`", report.serving_port.into(), u16::MAX.into())?;
    if let Some(events) = report.events {
        check_range("a port in `events`", events.port.max(events.replay_port).into(), u16::MAX.into())?;
        check_range("`block_tokens`", events.block_tokens.into(), BLOCK_TOKENS_MAX.into())?;
    }
    if let Some(layout) = &report.layout {
        check_layout(layout)?;
    }
    Ok(())
}

/// Returns the memory that a list of adapters takes. An empty adapter has no encoded bytes, but takes memory too.
pub(super) fn adapters_bytes(adapters: &[EngineAdapter]) -> usize {
    adapters.iter().map(|adapter| size_of_val(adapter) + adapter.encoded_len()).sum()
}

/// Checks that an engine can have counted these totals.
fn check_totals(tokens: &PromptTokens) -> Result<(), ApiError> {
    // The pattern names every field, so that a new one cannot stay unchecked.
    let PromptTokens {
        engine,
        hearth,
        computed,
        saved_ms,
        not_stored,
        unusable,
        cheaper_to_compute,
        late_or_failed,
        not_allowed,
    } = *tokens;
    for total in [
        engine,
        hearth,
        computed,
        saved_ms,
        not_stored,
        unusable,
        cheaper_to_compute,
        late_or_failed,
        not_allowed,
    ] {
        check_range("a total in `tokens`", total, TOTAL_MAX)?;
    }
    Ok(())
}

fn check_range(what: &'static str, given: u64, max: u64) -> Result<(), ApiError> {
    if given > max {
        return Err(ApiError::OutOfRange { what, given, max });
    }
    Ok(())
}

/// Checks that a layout is valid, and within the limits. A layout whose hashes the router cannot compute is valid too.
fn check_layout(layout: &EngineLayout) -> Result<(), ApiError> {
    check_served_names(&layout.models)?;
    if layout.encoded_len() > LAYOUT_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "a layout", bytes_max: LAYOUT_BYTES_MAX });
    }
    // Lookups use these two sizes even if the hashes of the layout are unknown.
    check_range("`block_tokens`", layout.block_tokens.into(), BLOCK_TOKENS_MAX.into())?;
    check_range("`token_bytes`", layout.token_bytes, BLOCK_BYTES_MAX as u64)?;
    if layout.model_tag.len() != size_of::<ModelTag>() {
        return Err(LayoutError::Invalid("model tag").into());
    }
    // A model purge would succeed without revoking such a layout's keys.
    if layout.epoch == 0 {
        return Err(LayoutError::Invalid("purge epoch").into());
    }
    match StoredLayout::parse(layout) {
        Ok(_) | Err(LayoutError::UnknownHashes) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn check_served_names(models: &[String]) -> Result<(), ApiError> {
    let has_valid_count = (1..=SERVED_NAMES_MAX).contains(&models.len());
    let has_valid_lengths = models.iter().all(|name| (1..=PARTITION_NAME_BYTES_MAX).contains(&name.len()));
    if !has_valid_count || !has_valid_lengths {
        return Err(ApiError::ServedNames { names_max: SERVED_NAMES_MAX });
    }
    Ok(())
}

/// Returns the id under which a layout is registered: a digest of its whole description.
pub(crate) fn registration_id(layout: &EngineLayout) -> RegistrationId {
    let digest = blake3::hash(&layout.encode_to_vec());
    *digest.as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// Returns the model tag of a layout that [`check_report`] has accepted.
pub(crate) fn model_tag_of(layout: &EngineLayout) -> ModelTag {
    layout.model_tag.first_chunk().copied().unwrap_or_default()
}

/// Returns the layout of a record; `None` if this build cannot read it.
pub(crate) fn decode_layout(record: &v1::LayoutRecord) -> Option<EngineLayout> {
    EngineLayout::decode(record.description.clone()).ok()
}
