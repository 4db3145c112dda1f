//! Lets an engine compute the start of the next prompt in advance.
//!
//! Some templates leave out the reasoning of earlier turns. The prompt after an answer then differs from what the engine has
//! generated, and would have to be computed from there on.

use serde_json::Value;

use super::Gateway;
use super::block_hints::BlockHints;
use super::engine_request::EngineRequest;
use crate::engines::EngineRank;
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part};
use crate::protocols::{Answer, ApiError, OutputReader};

/// The fields of a request that the next prompt keeps, because the template reads them.
const TEMPLATE_FIELDS: [&str; 3] = ["chat_template_kwargs", "reasoning_effort", "documents"];

impl Gateway {
    /// Lets `rank` compute the start of a conversation's next prompt, so that the client's next request finds it cached.
    /// `prepared` is the request that has just been served, and `answer` is its answer.
    ///
    /// The tenant is charged for the computed tokens. Does nothing if too many such computations are running.
    pub(super) async fn compute_next_prompt(
        &self,
        mut prepared: EngineRequest,
        mut answer: Answer,
        rank: &EngineRank,
    ) {
        let Ok(_permit) = self.next_prompts.try_acquire() else { return };

        append_next_turn(&mut prepared.request.conversation, &answer);
        prepared.request.fields.retain(|name, _| TEMPLATE_FIELDS.contains(&name.as_str()));
        prepared.request.is_streamed = false;
        prepared.hints = BlockHints::default();
        prepared.encode_conversation();

        match request_one_token(&prepared, rank).await {
            Ok(body) => {
                // The served request is charged already, also if the engine reports no usage for this one.
                answer.usage = Default::default();
                OutputReader::default().read_usage(&body, &mut answer);
                prepared.tenant.settle_tokens(0, answer.usage.computed_tokens());
            }
            Err(error) => tracing::debug!(%error, "the next prompt was not computed in advance"),
        }
        metrics::counter!("hearth_gateway_next_prompts_total").increment(1);
    }
}

/// Appends an answer to its conversation, and placeholders for the client's next messages: a result for each call, or else a
/// message of the user. What a template omits depends on the kind of these messages.
fn append_next_turn(conversation: &mut Conversation, answer: &Answer) {
    let items = &mut conversation.items;
    for generated in &answer.items {
        items.push(Item::new(None, ItemContent::from(generated)));
    }
    for call in answer.calls() {
        let result = ItemContent::ToolResult { call_id: call.id.clone(), parts: placeholder() };
        items.push(Item::new(None, result));
    }
    if answer.calls().next().is_none() {
        items.push(Item::new(None, ItemContent::User(placeholder())));
    }
}

fn placeholder() -> Vec<Part> {
    vec![Part::Text("-".into())]
}

/// Lets a rank compute the prompt of a request, and returns the body of its answer of one token.
async fn request_one_token(prepared: &EngineRequest, rank: &EngineRank) -> Result<Value, ApiError> {
    let mut body = prepared.body(&rank.engine, &[]);
    body.fields.insert("max_tokens".into(), 1.into());
    let mut stream = rank.generate(body).await?;
    Ok(stream.next().await?.unwrap_or_default())
}
