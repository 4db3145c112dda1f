//! Lets an engine compute the start of the next prompt in advance.
//!
//! Some templates leave out the reasoning of earlier turns. The prompt after an answer then differs from what the engine has
//! generated, and would have to be computed from there on.
//!
//! Engines accept hints only with a request, so this request also carries the hints that depend on the tools that the
//! answer calls.

use super::Gateway;
use super::block_hints::BlockHints;
use super::engine_request::EngineRequest;
use crate::engines::EngineRank;
use crate::protocols::AnswerItem;
use crate::protocols::conversation::{Item, ItemContent, Part};

impl Gateway {
    /// Computes the part of the next prompt that is known after an answer. Does nothing if the limit of such
    /// computations is reached.
    pub(super) async fn compute_next_prompt(
        &self,
        mut prepared: EngineRequest,
        answer: &[AnswerItem],
        mut hints: BlockHints,
        rank: &EngineRank,
    ) {
        let Ok(_permit) = self.next_prompts.try_acquire() else { return };
        let conversation = &mut prepared.request.conversation;
        conversation.items.extend(answer.iter().map(|item| Item { message: None, content: item.into() }));
        let known = conversation.items.len();
        // What a template omits depends on the kind of the next message, so a placeholder stands in for that message.
        let unknown = || vec![Part::Text("-".into())];
        let results: Vec<_> = answer
            .iter()
            .filter_map(|item| match item {
                AnswerItem::ToolCall(call) => {
                    Some(ItemContent::ToolResult { call_id: call.id.clone(), parts: unknown() })
                }
                _ => None,
            })
            .collect();
        let next = if results.is_empty() { vec![ItemContent::User(unknown())] } else { results };
        conversation.items.extend(next.into_iter().map(|content| Item { message: None, content }));
        let computed = tokio::task::spawn_blocking(move || {
            let (model, long_prompt) = (&prepared.served.model, &prepared.tenant.memory().long_prompt);
            let prompt = model.render(&prepared.request, prepared.turn.started, long_prompt).ok()?;
            let end =
                model.prefix_tokens(&prepared.request, known, prepared.turn.started, &prompt, long_prompt);
            prepared.tokens = prompt.tokens[..end].into();
            prepared.tenant.admit_ranges(&prepared.request, &prepared.tokens, &mut hints.retained);
            prepared.hints = hints;
            prepared.constraint = None;
            Some(prepared)
        });
        let Ok(Some(prepared)) = computed.await else { return };
        let (path, mut body) = prepared.engine_request(&[]);
        body.fields["max_tokens"] = 1.into();
        let result = async {
            let mut stream = rank.generate(path, body).await?;
            while let Some(chunk) = stream.next().await? {
                if let Some(usage) = chunk.usage {
                    prepared.tenant.charge(usage.prompt_tokens.saturating_sub(usage.cached_tokens()));
                }
            }
            Ok::<_, crate::protocols::ApiError>(())
        };
        if let Err(error) = result.await {
            tracing::debug!(%error, "the next prompt was not computed in advance");
        }
        metrics::counter!("hearth_gateway_next_prompts_total").increment(1);
    }
}
