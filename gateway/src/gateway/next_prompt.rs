//! Preparation for a conversation's next turn while its client runs a tool.
//!
//! *Speculative prefill* lets an engine compute the start of the next prompt. Some templates leave out reasoning from earlier
//! turns, so that prompt differs from what the engine has generated. *Prefetch* brings the prompt's stored blocks into memory
//! on the host that will receive it, and needs no engine.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::attempts::POLL_INTERVAL;
use super::block_hints::BlockHints;
use super::engine_request::EngineRequest;
use super::prediction::{Prompt, RenderedPrompt};
use crate::fleet::{Fleet, ServedModel};
use crate::placement::{EngineFilter, PlacementRequest};
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part};
use crate::protocols::hints::{Precedence, RequestHints};
use crate::protocols::{ApiError, ModelResponse, OutputReader};
use crate::sessions::PromptSource;
use crate::tenants::{Retention, Tenant, UnfinishedUsage};

/// The fields of a request that the next prompt keeps, because the template reads them.
const TEMPLATE_FIELDS: [&str; 3] = ["chat_template_kwargs", "reasoning_effort", "documents"];
/// Longest time by which a prefetch precedes the expected request. Blocks that arrive much earlier may be evicted again.
const PREFETCH_LEAD_MAX: Duration = Duration::from_secs(30);
/// The share of the nodes' memory that prefetches may fill in [`PREFETCH_CHARGE_TIME`]. The rest is for running requests.
const PREFETCH_MEMORY_SHARE: f64 = 0.5;
/// Time for which a prefetch counts against the tenant's budget. The nodes may work on it for that long.
const PREFETCH_CHARGE_TIME: Duration = Duration::from_secs(60);

/// A speculative prefill that waits for its rank.
struct SpeculativePrefill {
    /// The previous request with its response, and with placeholders for the client's next messages.
    prepared: EngineRequest,
    /// Number of tokens that the previous prompt does not have.
    new_tokens: usize,
}

/// A prefetch that waits for its time. It has no conversation, because it may wait for an hour.
struct Prefetch {
    served: Arc<ServedModel>,
    tenant: Arc<Tenant>,
    session: String,
    /// The digests of the previous request's conversation.
    digests: Vec<u64>,
    hints: RequestHints,
    prompt: Prompt,
    due_at: Instant,
}

/// Starts the speculative prefill and the prefetch that a request has asked for, after its `answer`.
pub(super) fn prepare_in_background(fleet: &Arc<Fleet>, mut prepared: EngineRequest, answer: &ModelResponse) {
    let hints = &prepared.request.hints;
    let is_wanted = hints.computes_next_prompt || hints.wants_prefetch();
    let has_ended = hints.ends_conversation() || prepared.ends_subagent(answer);
    if !is_wanted || has_ended || !prepared.request.protocol.has_conversation() {
        return;
    }
    let delay = hints.next_request_after.unwrap_or_default();
    let prefetch_at = Instant::now() + (delay / 2).max(delay.saturating_sub(PREFETCH_LEAD_MAX));
    append_next_turn(&mut prepared.request.conversation, answer);

    let fleet = Arc::clone(fleet);
    tokio::spawn(async move { prepare(&fleet, prepared, prefetch_at).await });
}

/// Applies the hints for the next turn, if the gateway has memory to spare. The conversation in `prepared` includes that
/// turn.
async fn prepare(fleet: &Fleet, mut prepared: EngineRequest, prefetch_at: Instant) {
    let computes = prepared.request.hints.computes_next_prompt;
    let prefetches = prepared.request.hints.wants_prefetch();
    let next_turn = prepared.turn.next_turn.clone();
    let tenant = Arc::clone(&prepared.tenant);
    prepared.memory.release();
    // The conversation exists twice: as items, and as JSON.
    let text_memory = tenant.reserve_spare(prepared.memory.parsed_bytes() + prepared.conversation.len());
    let token_memory = tenant.reserve_spare(size_of_val(&*prepared.prompt.tokens));
    if text_memory.is_none() || token_memory.is_none() {
        if computes {
            count_prefill("over_budget");
        }
        if prefetches {
            count_prefetch("over_budget");
        }
        return;
    }

    let Ok(prefill) = SpeculativePrefill::predict(prepared).await else { return };
    let prefetch = Prefetch::of(&prefill.prepared, prefetch_at);
    let computing = async {
        if computes {
            count_prefill(next_turn.run_until_cancelled(prefill.run()).await.unwrap_or("cancelled"));
        }
        drop(prefill);
        drop(text_memory);
    };
    let prefetching = async {
        if prefetches {
            prefetch.run(fleet, &next_turn).await;
        }
    };
    tokio::join!(computing, prefetching);
}

impl SpeculativePrefill {
    /// Predicts the next prompt from a request whose conversation has the next turn already.
    async fn predict(mut prepared: EngineRequest) -> Result<Self, ApiError> {
        let request = &mut prepared.request;
        request.fields.retain(|name, _| TEMPLATE_FIELDS.contains(&name.as_str()));
        request.is_streamed = false;
        request.choices = 1;
        // Work in advance must not overtake requests.
        let priority = request.hints.precedence.priority.min(0);
        request.hints.precedence = Precedence { priority, ..Precedence::default() };
        // No engine has received the prompt of a prewarm, or its markers.
        let is_prewarm = request.hints.is_prewarm;
        let retention =
            if is_prewarm { std::mem::take(&mut prepared.hints.retention) } else { Retention::default() };
        prepared.hints = BlockHints::in_background(retention);

        prepared.conversation = Vec::new();

        let tenant = Arc::clone(&prepared.tenant);
        let render_bytes = prepared.memory.render_bytes();
        let render = move || Ok((prepared.predictor().render(prepared.turn.findings().source), prepared));
        let (rendered, prepared) = tenant.queue_preparation(render_bytes).run(render).await?;
        rendered.run_in_turn(&tenant, render_bytes, move |rendered| Ok(Self::new(prepared, rendered))).await
    }

    /// Replaces the prompt of the previous request by the `rendered` one. Blocks the thread.
    fn new(prepared: EngineRequest, rendered: RenderedPrompt) -> Self {
        let is_prewarm = prepared.request.hints.is_prewarm;
        let (conversation, prompt) = prepared.predictor().tokenize(rendered);
        let pairs = prompt.tokens.iter().zip(prepared.prompt.tokens.iter());
        let known_tokens = if is_prewarm { 0 } else { pairs.take_while(|(a, b)| a == b).count() };
        let new_tokens = prompt.tokens.len() - known_tokens;
        Self { prepared: EngineRequest { conversation, prompt, ..prepared }, new_tokens }
    }

    /// Lets the session's rank compute the prompt as soon as it has capacity to spare, and charges the tenant. Returns the
    /// result for the metrics.
    async fn run(&self) -> &'static str {
        let EngineRequest { served, tenant, request, policy, .. } = &self.prepared;
        let filter = EngineFilter::new(&tenant.settings.engines, &request.hints.engines);
        let placement_request = self.prepared.to_placement();
        let deadline = Instant::now() + policy.wait_limit;
        let (permit, _turn) = loop {
            if let Some(permissions) = served.placement.take_idle_rank(tenant, &placement_request, &filter) {
                break permissions;
            }
            if Instant::now() >= deadline {
                return "busy";
            }
            sleep(POLL_INTERVAL).await;
        };
        let Ok(mut usage) = UnfinishedUsage::begin(tenant, self.new_tokens) else { return "over_budget" };

        let rank = &permit.rank;
        let mut body = self.prepared.body(&rank.engine, &[]);
        body.fields.insert("max_tokens".into(), 1.into());
        let answered: Result<_, ApiError> = async { rank.generate(body).await?.next().await }.await;
        let body = match answered {
            Ok(body) => body.unwrap_or_default(),
            Err(error) => {
                tracing::debug!(%error, "the next prompt was not computed in advance");
                usage.tokens = 0;
                return "failed";
            }
        };

        let mut answer = ModelResponse::default();
        OutputReader::default().read_usage(&body, &mut answer);
        usage.tokens = answer.usage.computed_tokens();
        if rank.engine.traits().is_sglang {
            self.prepared.send_hints_to_router(false);
        }
        "computed"
    }
}

impl Prefetch {
    fn of(prepared: &EngineRequest, due_at: Instant) -> Self {
        Self {
            served: Arc::clone(&prepared.served),
            tenant: Arc::clone(&prepared.tenant),
            session: prepared.session.clone(),
            digests: prepared.turn.digests.clone(),
            hints: prepared.request.hints.clone(),
            prompt: prepared.prompt.clone(),
            due_at,
        }
    }

    /// Prefetches the prompt when it is due, unless the `next_turn` starts first. Returns when the prefetch no longer counts
    /// against the tenant's budget.
    async fn run(&self, fleet: &Fleet, next_turn: &CancellationToken) {
        let Self { served, tenant, session, digests, hints, prompt, due_at } = self;
        if prompt.source == PromptSource::Estimate {
            return count_prefetch("failed");
        }
        if next_turn.run_until_cancelled(sleep_until(*due_at)).await.is_none() {
            return count_prefetch("cancelled");
        }
        let Some(mut charge) =
            tenant.memory().charge_prefetch(prompt.tokens.len(), self.budget_tokens(fleet))
        else {
            return count_prefetch("over_budget");
        };

        let request = PlacementRequest {
            tokens: &prompt.tokens,
            is_estimate: false,
            is_exact: false,
            digests,
            session,
            parent: None,
            // The turn is then recorded under the whole conversation alone.
            is_first_turn: true,
            hints,
            choices: 1,
            output_tokens: None,
            tokens_over_retention_budget: 0,
        };
        let filter = EngineFilter::new(&tenant.settings.engines, &hints.engines);
        let Some(response) = served.placement.prefetch(&request, &filter).await else {
            return count_prefetch("failed");
        };
        if response.prefetched_tokens == 0 {
            return count_prefetch(if response.stored_tokens == 0 { "not_stored" } else { "in_memory" });
        }
        count_prefetch("started");
        charge.reduce_to(response.prefetched_tokens as usize);
        sleep(PREFETCH_CHARGE_TIME).await;
    }

    /// Returns how many tokens the tenant may prefetch in [`PREFETCH_CHARGE_TIME`]. That is one context window while the
    /// size of a token is unknown.
    fn budget_tokens(&self, fleet: &Fleet) -> usize {
        match self.served.largest_traits().and_then(|traits| fleet.capacity.memory_tokens(traits)) {
            Some(tokens) => (tokens as f64 * PREFETCH_MEMORY_SHARE * self.tenant.weight_share) as usize,
            None => self.served.context_tokens.unwrap_or(self.prompt.tokens.len()),
        }
    }
}

/// Appends a response to its conversation, followed by placeholders for the client's next messages: a result for each of the
/// last calls, or else a user message. What a template omits depends on which kind follows. A conversation that does not end
/// with model output gets no placeholders.
fn append_next_turn(conversation: &mut Conversation, answer: &ModelResponse) {
    let items = &mut conversation.items;
    for generated in &answer.items {
        items.push(Item::new(None, ItemContent::from(generated)));
    }
    let generated_count = items.iter().rev().take_while(|item| item.content.is_generated()).count();

    let mut next_messages = Vec::new();
    for item in &items[items.len() - generated_count..] {
        if let ItemContent::ToolCall(call) = &item.content {
            next_messages.push(ItemContent::ToolResult { call_id: call.id.clone(), parts: placeholder() });
        }
    }
    if next_messages.is_empty() && generated_count > 0 {
        next_messages.push(ItemContent::User(placeholder()));
    }
    items.extend(next_messages.into_iter().map(|content| Item::new(None, content)));
}

fn placeholder() -> Vec<Part> {
    vec![Part::Text("-".into())]
}

fn count_prefill(result: &'static str) {
    metrics::counter!("hearth_gateway_next_prompts_total", "result" => result).increment(1);
}

fn count_prefetch(result: &'static str) {
    metrics::counter!("hearth_gateway_prefetches_total", "result" => result).increment(1);
}
