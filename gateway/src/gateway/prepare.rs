//! Prepares a request for an engine: keeps its conversation stable, predicts its prompt and decides its hints.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::json::count_values;
use serde_json::Value;

use super::block_hints::{BlockHints, prefixes_to_retain};
use super::engine_request::{EngineRequest, omitted_media};
use super::prediction::Predictor;
use super::{Gateway, Policy, record_stage};
use crate::fleet::ServedModel;
use crate::model::PROMPT_BYTES_MAX;
use crate::protocols::conversation::{Conversation, ItemContent, TOOLS_MAX};
use crate::protocols::{ApiError, ErrorKind, GenerateRequest, Protocol, parse_json};
use crate::sessions::{PromptSource, remove_attribution, session_name};
use crate::tenants::Tenant;

/// The budget of a tenant in tokens until the capacity of the store is known, if its engines report no context window.
const FIRST_BUDGET_TOKENS: usize = 128 << 10;
/// Limit of the JSON values in the arguments of all calls. Each value is at least two tokens of the prompt.
const ARGUMENT_VALUES_MAX: usize = 1 << 19;
/// Limit of the names of unknown fields that are logged.
const IGNORED_FIELDS_MAX: usize = 64;

impl Gateway {
    /// Parses the body of a request.
    ///
    /// # Errors
    /// [`ApiError`]: the request is invalid.
    pub fn parse(
        &self,
        protocol: Protocol,
        body: &[u8],
        tenant: &Tenant,
    ) -> Result<GenerateRequest, ApiError> {
        let began = Instant::now();
        let mut body: Value = parse_json(body)
            .map_err(|error| ApiError::invalid(format!("the body is not valid JSON: {error}")))?;
        if protocol == Protocol::Responses {
            tenant.memory().stored.resolve_references(&mut body)?;
        }
        let request = GenerateRequest::parse(protocol, body, &self.policy().passed_fields)?;
        metrics::counter!("hearth_gateway_ignored_fields_total").increment(request.ignored.len() as u64);
        for field in request.ignored.iter().take(IGNORED_FIELDS_MAX) {
            let mut logged = self.ignored_fields.lock();
            let field = format!("{field:.100}");
            if logged.len() < IGNORED_FIELDS_MAX && logged.insert(field.clone()) {
                tracing::warn!(
                    field,
                    "requests have an unknown field, which is ignored; if engines need it, add it to --pass-fields"
                );
            }
        }
        record_stage("parse", began.elapsed());
        Ok(request)
    }

    /// Prepares a request. Blocks the thread for some milliseconds, or until an engine has tokenized the prompt.
    ///
    /// # Errors
    /// [`ApiError`]: the request is invalid.
    pub fn prepare(
        &self,
        mut request: GenerateRequest,
        tenant: Arc<Tenant>,
    ) -> Result<EngineRequest, ApiError> {
        let (began, policy) = (Instant::now(), self.policy());
        let served = self.restore(&mut request, &tenant, &policy)?;
        if policy.rewrites {
            request.conversation.pair_results()?;
        }
        // Clients choose the names of sessions, so a name is valid only within one tenant.
        let sessions = &tenant.memory().sessions;
        let session = sessions
            .continued_by(&request)
            .unwrap_or_else(|| format!("{}/{}", tenant.name, session_name(&request)));
        let parent = request.hints.parent.as_ref().map(|parent| format!("{}/{parent}", tenant.name));
        let turn = sessions.begin_turn(&session, parent.as_deref(), &mut request, policy.rewrites);
        if let Some(changed) = &turn.origin.changed {
            tracing::info!(session, %changed, "the prompt of a session does not begin like the previous one");
            metrics::counter!("hearth_gateway_prefix_changes_total", "part" => changed.kind()).increment(1);
        }
        if turn.findings().refuses_effort_none {
            request.replace_disabled_thinking();
        }
        if turn.findings().is_text_only {
            let items = request.conversation.count_omissible_items();
            request.conversation.replace_media(items, omitted_media);
        }
        let predictor =
            Predictor { served: &served, tenant: &tenant, request: &request, rewrites: policy.rewrites };
        let (conversation, prompt) = predictor.predict(turn.findings().source);
        if prompt.is_late {
            turn.update_findings(|findings| findings.source = PromptSource::Estimate);
        }
        let prefix_tokens = |items, parts| predictor.prefix_tokens(&prompt, &turn.digests, items, parts);
        // Without nodes, the engines have no connector that uses hints, and vLLM warns about each of them.
        let has_nodes = served.placement.has_router() && request.protocol != Protocol::Embeddings;
        let mut hints = match has_nodes {
            true => BlockHints::new(&request, &turn, || prefix_tokens(turn.shared_items, usize::MAX)),
            false => BlockHints::default(),
        };
        let prefixes = prefixes_to_retain(&request, prompt.tokens.len(), prefix_tokens);
        let retained_tokens = prefixes.iter().map(|prefix| prefix.tokens).max().unwrap_or_default();
        if has_nodes && !prefixes.is_empty() && served.accepts_hints() {
            let (account, scope) =
                ([&tenant.name[..], &served.base], (&served.name, &request.hints.cache_salt));
            let tokens_max = self.count_budget_tokens(&tenant, &served, &policy);
            hints.retention = self.budgets.admit(account, tokens_max, scope, &prompt.tokens, prefixes);
        }
        served.placement.end_prompts(&session, &turn.ended);
        record_stage("tokenize", prompt.tokenization);
        record_stage("render", began.elapsed().saturating_sub(prompt.tokenization));
        Ok(EngineRequest {
            request,
            served,
            tenant,
            policy,
            session,
            parent,
            turn,
            conversation,
            prompt,
            hints,
            retained_tokens,
            body_bytes: 0,
        })
    }

    /// Returns the number of tokens in the prompt of a request, as an engine counts them if one can. Blocks the thread.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare).
    pub fn count_tokens(&self, mut request: GenerateRequest, tenant: &Tenant) -> Result<usize, ApiError> {
        let policy = self.policy();
        let served = self.restore(&mut request, tenant, &policy)?;
        let predictor = Predictor { served: &served, tenant, request: &request, rewrites: policy.rewrites };
        let (_, mut prompt) = predictor.predict(PromptSource::Engine);
        if prompt.source == PromptSource::Estimate && served.files.is_some() {
            (_, prompt) = predictor.predict(PromptSource::Files);
        }
        Ok(prompt.tokens.len())
    }

    /// Restores the parts of the conversation that the client omitted or serialised differently, and sets the tenant's cache
    /// salt and the name of the model, which it returns.
    fn restore(
        &self,
        request: &mut GenerateRequest,
        tenant: &Tenant,
        policy: &Policy,
    ) -> Result<Arc<ServedModel>, ApiError> {
        let served = self.model(&request.model, tenant)?;
        request.model.clone_from(&served.name);
        if let Some(previous) = request.reply.previous_response.clone() {
            tenant.memory().stored.resume(&previous, request)?;
        }
        if request.protocol.has_conversation() && request.conversation.items.is_empty() {
            return Err(ApiError::invalid("the conversation is empty; send at least one message"));
        }
        check_sizes(&request.conversation)?;
        if served.always_reasons() {
            request.replace_disabled_thinking();
        }
        if policy.rewrites {
            tenant.memory().calls.restore(&mut request.conversation);
            request.conversation.repair_arguments();
            remove_attribution(&mut request.conversation);
        }
        request.hints.cache_salt = tenant.cache_salt(request.hints.cache_salt.as_deref());
        if let Some(limit) = tenant.settings.priority_max {
            let precedence = &mut request.hints.precedence;
            precedence.priority = precedence.priority.min(limit);
            precedence.tier = precedence.tier.min(u32::try_from(limit.max(0)).unwrap_or(u32::MAX));
        }
        Ok(served)
    }

    /// Returns how many tokens of a model a tenant may retain.
    fn count_budget_tokens(&self, tenant: &Tenant, served: &ServedModel, policy: &Policy) -> usize {
        let share = policy.retained_percent / 100.0 * tenant.weight_share;
        let tokens =
            tenant.settings.retained_tokens.unwrap_or(match served.capacity_tokens(&self.fleet.capacity) {
                Some(tokens) => (tokens as f64 * share).ceil() as usize,
                None if share == 0.0 => 0,
                // An engine reports the size of a token only after its first request, whose markers must have an effect too.
                None => served.context_tokens.unwrap_or(usize::MAX).min(FIRST_BUDGET_TOKENS),
            });
        metrics::gauge!("hearth_gateway_retention_budget_tokens", "tenant" => tenant.name.clone(), "model" => served.base.clone())
            .set(tokens as f64);
        tokens
    }
}

/// Checks the number of tools, and the size of the arguments of calls before they are parsed. Arguments are JSON inside
/// strings, so the limit on the values of a body does not cover them.
fn check_sizes(conversation: &Conversation) -> Result<(), ApiError> {
    let (mut bytes, mut values, tools) = (0, 0, conversation.tools.len());
    for item in &conversation.items {
        let ItemContent::ToolCall(call) = &item.content else { continue };
        let text = call.arguments.as_bytes();
        bytes += text.len();
        // Arguments that are encoded twice hide their values in a string.
        values += if text.trim_ascii_start().starts_with(b"\"") {
            text.len() / 2
        } else {
            count_values(text, None)
        };
    }
    if bytes > PROMPT_BYTES_MAX || values > ARGUMENT_VALUES_MAX {
        let message = format!(
            "the arguments of tool calls have {bytes} bytes and {values} values; send at most {PROMPT_BYTES_MAX} and {ARGUMENT_VALUES_MAX}"
        );
        return Err(ApiError { message, kind: ErrorKind::TooLarge });
    }
    if tools > TOOLS_MAX {
        return Err(ApiError::invalid(format!("`tools` has {tools} tools; send at most {TOOLS_MAX}")));
    }
    Ok(())
}
