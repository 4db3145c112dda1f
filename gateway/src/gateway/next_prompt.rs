//! Lets an engine compute the start of the next prompt in advance.
//!
//! Some templates leave out the reasoning of earlier turns. The prompt after an answer then differs from what the engine has
//! generated, and would have to be computed from there on.

use super::Gateway;
use super::block_hints::BlockHints;
use super::engine_request::EngineRequest;
use crate::engines::EngineRank;
use crate::protocols::conversation::{Item, ItemContent, Part};
use crate::protocols::{Answer, ApiError, OutputReader};

impl Gateway {
    /// Computes the part of the next prompt that is known after an answer. Does nothing if the limit of such
    /// computations is reached.
    pub(super) async fn compute_next_prompt(
        &self,
        mut prepared: EngineRequest,
        mut answer: Answer,
        rank: &EngineRank,
    ) {
        let Ok(_permit) = self.next_prompts.try_acquire() else { return };
        // What a template omits depends on the kind of the next message, so a placeholder stands in for that message.
        let unknown = || vec![Part::Text("-".into())];
        let mut next: Vec<_> = answer
            .calls()
            .map(|call| ItemContent::ToolResult { call_id: call.id.clone(), parts: unknown() })
            .collect();
        next.extend(next.is_empty().then(|| ItemContent::User(unknown())));
        let contents = answer.items.iter().map(ItemContent::from).chain(next);
        prepared.request.conversation.items.extend(contents.map(|content| Item::new(None, content)));
        prepared.request.fields.retain(|name, _| {
            matches!(name.as_str(), "chat_template_kwargs" | "reasoning_effort" | "documents")
        });
        (prepared.hints, prepared.request.is_streamed) = (BlockHints::default(), false);
        prepared.encode_conversation();
        let mut body = prepared.body(&rank.engine, &[]);
        body.fields.insert("max_tokens".into(), 1.into());
        let result = async {
            let body = rank.generate(body).await?.next().await?.unwrap_or_default();
            OutputReader::default().read_usage(&body, &mut answer);
            prepared.tenant.charge(answer.usage.computed_tokens());
            Ok::<_, ApiError>(())
        };
        if let Err(error) = result.await {
            tracing::debug!(%error, "the next prompt was not computed in advance");
        }
        metrics::counter!("hearth_gateway_next_prompts_total").increment(1);
    }
}
