//! Chat completions: <https://platform.openai.com/docs/api-reference/chat>.

use axum::response::sse::Event;
use dynamo_protocols::types::{self as api, ChatCompletionStreamResponseDelta as Delta};
use serde_json::{Map, Value, json};

use super::{
    Answer, AnswerItem, ApiError, EventEncoder, Fields, GenerateRequest, OutputEvent, Protocol, ReplyOptions,
    StopReason, ToolChoice, Usage, new_id, parse_parts, to_u32, unix_seconds,
};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, TOOLS_MAX, ToolCall, ToolDefinition, text_of,
};
use crate::protocols::hints::RequestHints;

/// Sampling parameters that engines accept under the same name.
pub(super) const SAMPLING: &[&str] = &[
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "seed",
    "stop",
    "stop_token_ids",
    "presence_penalty",
    "frequency_penalty",
    "repetition_penalty",
    "logit_bias",
    "min_tokens",
    "ignore_eos",
    "response_format",
    "thinking_token_budget",
];

/// Parses a request.
///
/// # Errors
/// [`ApiError`], which names the invalid field.
pub fn parse(body: Value) -> Result<GenerateRequest, ApiError> {
    let mut fields = Fields::new(body, "the request")?;
    let mut conversation = Conversation::default();
    for (index, message) in fields.list("messages")?.into_iter().enumerate() {
        let contents = parse_message(message)?;
        conversation.items.extend(contents.into_iter().map(|content| Item { message: Some(index), content }));
    }
    if conversation.items.is_empty() {
        return Err(ApiError::invalid("`messages` is empty"));
    }
    for tool in fields.list("tools")? {
        conversation.tools.extend(parse_tool(tool)?);
    }
    if !fields.list("functions")?.is_empty() {
        return Err(ApiError::invalid(
            "`functions` is not supported; send `tools`, and read `tool_calls` in the answer",
        ));
    }
    if fields.take("n").is_some_and(|count| count != 1) {
        return Err(ApiError::invalid("`n` is not 1; send one request for each answer"));
    }
    let mut sampling = Map::new();
    fields.move_to(&mut sampling, SAMPLING);
    fields.move_to(&mut sampling, &["max_tokens"]);
    if let Some(limit) = fields.take("max_completion_tokens") {
        sampling.insert("max_tokens".into(), limit);
    }
    let mut template_arguments = std::collections::HashMap::new();
    if let Some(Value::Object(arguments)) = fields.take("chat_template_kwargs") {
        template_arguments.extend(arguments);
    }
    if let Some(effort) = fields.take("reasoning_effort") {
        template_arguments.insert("reasoning_effort".into(), effort);
    }
    let stream_options = fields.take("stream_options").unwrap_or_default();
    Ok(GenerateRequest {
        model: fields.required("model")?,
        tool_choice: parse_tool_choice(fields.take("tool_choice"), &conversation)?,
        conversation,
        sampling,
        template_arguments,
        is_streamed: fields.optional("stream")?.unwrap_or_default(),
        hints: RequestHints::take_from(&mut fields),
        reply: ReplyOptions {
            has_one_call_at_most: fields.take("parallel_tool_calls") == Some(false.into()),
            includes_usage: stream_options["include_usage"] == true,
            ..ReplyOptions::default()
        },
        ignored: fields.into_unknown(),
    })
}

fn parse_message(message: Value) -> Result<Vec<ItemContent>, ApiError> {
    let mut fields = Fields::new(message, "a message")?;
    let parts = parse_parts(fields.take("content").unwrap_or_default())?;
    match fields.required::<String>("role")?.as_str() {
        "system" | "developer" => Ok(vec![ItemContent::System(parts)]),
        "user" => Ok(vec![ItemContent::User(parts)]),
        "tool" | "function" => {
            let call_id = fields.optional("tool_call_id")?.or(fields.optional("name")?).unwrap_or_default();
            Ok(vec![ItemContent::ToolResult { call_id, parts }])
        }
        "assistant" => {
            let mut contents = Vec::new();
            // Engines and their clients use both names.
            let reasoning = fields.take("reasoning_content").or_else(|| fields.take("reasoning"));
            if let Some(Value::String(text)) = reasoning {
                contents.push(ItemContent::Reasoning(text));
            }
            let text = text_of(&parts);
            if !text.is_empty() {
                contents.push(ItemContent::Text(text));
            }
            let mut calls = fields.list("tool_calls")?;
            // The deprecated field `function_call` has no id. Its result refers to the call by the name of the
            // function.
            if let Some(function) = fields.take("function_call").filter(|_| calls.is_empty()) {
                calls.push(json!({ "id": function["name"], "function": function }));
            }
            for call in calls {
                contents.push(ItemContent::ToolCall(parse_call(call)?));
            }
            Ok(contents)
        }
        role => Err(ApiError::invalid(format!(
            "a message has the unknown role {role:?}; use system, developer, user, assistant or tool"
        ))),
    }
}

fn parse_call(call: Value) -> Result<ToolCall, ApiError> {
    let mut fields = Fields::new(call, "a tool call")?;
    let id = fields.optional("id")?.unwrap_or_default();
    if let Some(custom) = fields.take("custom") {
        let custom = Fields::new(custom, "`custom` of a tool call")?;
        let api::CustomToolCall { name, input } = custom.read("tool_calls.custom", &[("input", "")])?;
        return Ok(ToolCall { id, name, arguments: json!({ FREE_TEXT_ARGUMENT: input }).to_string() });
    }
    let mut function = fields.take("function").unwrap_or_default();
    // The library accepts only strings and objects. PHP encodes an empty object as a list.
    if let Some(other) = function.get_mut("arguments").filter(|value| !value.is_string() && !value.is_null())
    {
        *other = other.to_string().into();
    }
    let function = Fields::new(function, "`function` of a tool call")?;
    let api::FunctionCall { name, arguments } =
        function.read("tool_calls.function", &[("arguments", "{}")])?;
    Ok(ToolCall { id, name, arguments })
}

/// Parses the definition of a tool; `None` for a kind that only the client's provider could run.
pub(super) fn parse_tool(tool: Value) -> Result<Option<ToolDefinition>, ApiError> {
    let mut fields = Fields::new(tool, "a tool")?;
    let kind: String = fields.optional("type")?.unwrap_or_default();
    let takes_free_text = kind == "custom";
    if kind != "function" && !takes_free_text {
        return Ok(None);
    }
    let mut definition = match fields.take(&kind) {
        Some(nested) => Fields::new(nested, "the definition of a tool")?,
        // The Responses API has the same fields, but does not nest them in `function`.
        None => fields,
    };
    let format = definition.take("format").unwrap_or_default();
    let api::FunctionObject { name, description, parameters, .. } = definition.read("tools", &[])?;
    let parameters =
        if takes_free_text { free_text_schema(&format) } else { parameters.unwrap_or(json!({})) };
    Ok(Some(ToolDefinition { name, namespace: None, description, parameters, takes_free_text }))
}

/// The parameters of a tool that takes free text, which models generate as the only argument.
fn free_text_schema(format: &Value) -> Value {
    let mut argument = json!({ "type": "string" });
    // Chat completions nest the grammar, and Responses does not.
    if let Some(grammar) = format.get("grammar").unwrap_or(format)["definition"].as_str() {
        argument["description"] = format!("Text of this grammar:\n{grammar}").into();
    }
    json!({ "type": "object", "properties": { FREE_TEXT_ARGUMENT: argument }, "required": [FREE_TEXT_ARGUMENT] })
}

/// Returns the model's name for the tool that a choice names. The namespace is optional.
fn chosen_name(choice: &Value, conversation: &Conversation) -> Option<String> {
    let name = [choice, &choice["function"], &choice["custom"]]
        .into_iter()
        .find_map(|tool| tool["name"].as_str())?;
    if let Some(namespace) = choice["namespace"].as_str() {
        return Some(format!("{namespace}__{name}"));
    }
    let named = conversation.tools.iter().take(TOOLS_MAX).filter(|tool| tool.name == name);
    let tool = named.min_by_key(|tool| tool.namespace.is_some());
    Some(tool.map_or_else(|| name.to_owned(), ToolDefinition::model_name))
}

pub(super) fn parse_tool_choice(
    choice: Option<Value>,
    conversation: &Conversation,
) -> Result<ToolChoice, ApiError> {
    let Some(choice) = choice else { return Ok(ToolChoice::Auto) };
    // Chat completions nest the list, and Responses does not.
    let allowed = choice.get("allowed_tools").unwrap_or(&choice);
    match (choice.as_str(), chosen_name(&choice, conversation)) {
        (Some("auto"), _) => Ok(ToolChoice::Auto),
        (Some("none"), _) => Ok(ToolChoice::None),
        (Some("required"), _) => Ok(ToolChoice::Required),
        (None, Some(name)) => Ok(ToolChoice::Named(name)),
        (None, None) if allowed["mode"] == "required" => {
            let tools = allowed["tools"].as_array().into_iter().flatten().take(TOOLS_MAX);
            Ok(ToolChoice::AnyOf(tools.filter_map(|tool| chosen_name(tool, conversation)).collect()))
        }
        (None, None) if choice["type"] == "allowed_tools" => Ok(ToolChoice::Auto),
        _ => Err(ApiError::invalid(format!(
            "`tool_choice` is {choice}; use \"auto\", \"none\", \"required\" or the name of a function"
        ))),
    }
}

/// Returns the body of an answer.
pub fn to_body(answer: &Answer, conversation: &Conversation) -> Value {
    let (mut reasoning, mut text, mut calls) = (String::new(), String::new(), Vec::new());
    for item in &answer.items {
        match item {
            AnswerItem::Reasoning(part) => reasoning.push_str(part),
            AnswerItem::Text(part) => text.push_str(part),
            AnswerItem::ToolCall(call) => calls.push(to_call(call, conversation)),
        }
    }
    #[expect(deprecated, reason = "`function_call` has no default")]
    let message = api::ChatCompletionResponseMessage {
        role: api::Role::Assistant,
        content: (!text.is_empty() || calls.is_empty())
            .then_some(api::ChatCompletionMessageContent::Text(text)),
        reasoning_content: Some(reasoning).filter(|text| !text.is_empty()),
        tool_calls: Some(calls).filter(|calls| !calls.is_empty()),
        refusal: None,
        function_call: None,
        audio: None,
    };
    let finish_reason = Some(finish_reason(&answer.stop));
    let body = json!(api::CreateChatCompletionResponse {
        id: answer.id.clone(),
        object: "chat.completion".into(),
        created: to_u32(unix_seconds()),
        model: answer.model.clone(),
        choices: vec![api::ChatChoice { index: 0, message, finish_reason, logprobs: None }],
        usage: Some(to_usage(answer.usage)),
        service_tier: None,
        system_fingerprint: None,
    });
    repeat_reasoning(body, "message")
}

/// Adds `reasoning`, which clients of vLLM read. The library writes only `reasoning_content`.
fn repeat_reasoning(mut body: Value, field: &str) -> Value {
    if let Some(text) = body["choices"][0][field].get("reasoning_content").cloned() {
        body["choices"][0][field]["reasoning"] = text;
    }
    body
}

fn to_call(call: &ToolCall, conversation: &Conversation) -> api::ChatCompletionMessageToolCall {
    let ToolCall { id, name, arguments } = call.clone();
    let custom =
        free_text_of(call, conversation).map(|input| api::CustomToolCall { name: name.clone(), input });
    let r#type = if custom.is_some() { api::FunctionType::Custom } else { api::FunctionType::Function };
    api::ChatCompletionMessageToolCall { id, r#type, function: api::FunctionCall { name, arguments }, custom }
}

/// Returns the text that a call passes to a tool that takes free text; `None` for other tools.
pub(super) fn free_text_of(call: &ToolCall, conversation: &Conversation) -> Option<String> {
    conversation.tool(&call.name).filter(|tool| tool.takes_free_text)?;
    let arguments: Value = serde_json::from_str(&call.arguments).unwrap_or_default();
    Some(arguments[FREE_TEXT_ARGUMENT].as_str().unwrap_or(&call.arguments).to_owned())
}

const fn finish_reason(stop: &StopReason) -> api::FinishReason {
    match stop {
        StopReason::EndOfTurn | StopReason::StopSequence(_) => api::FinishReason::Stop,
        StopReason::ToolCalls => api::FinishReason::ToolCalls,
        StopReason::Length => api::FinishReason::Length,
    }
}

fn to_usage(usage: Usage) -> api::CompletionUsage {
    let cached_tokens = Some(to_u32(usage.cached_tokens));
    let reasoning_tokens = Some(to_u32(usage.reasoning_tokens));
    api::CompletionUsage {
        prompt_tokens: to_u32(usage.prompt_tokens),
        completion_tokens: to_u32(usage.output_tokens),
        total_tokens: to_u32(usage.prompt_tokens + usage.output_tokens),
        prompt_tokens_details: Some(api::PromptTokensDetails { cached_tokens, ..Default::default() }),
        completion_tokens_details: Some(api::CompletionTokensDetails {
            reasoning_tokens,
            ..Default::default()
        }),
    }
}

const EMPTY_DELTA: Delta = Delta {
    role: None,
    content: None,
    reasoning_content: None,
    tool_calls: None,
    refusal: None,
    function_call: None,
};

/// Writes `chat.completion.chunk` events.
pub struct ChatEncoder {
    conversation: Conversation,
    includes_usage: bool,
    created: u64,
    /// Number of tool calls so far.
    calls: u32,
}

impl ChatEncoder {
    /// Returns an encoder for the answer to a request.
    pub fn new(request: &GenerateRequest) -> Self {
        Self {
            conversation: request.conversation.only_tools(),
            includes_usage: request.reply.includes_usage,
            created: unix_seconds(),
            calls: 0,
        }
    }

    fn chunk(&self, answer: &Answer, choices: Vec<api::ChatChoiceStream>) -> Event {
        let chunk = json!(api::CreateChatCompletionStreamResponse {
            id: answer.id.clone(),
            object: "chat.completion.chunk".into(),
            created: to_u32(self.created),
            model: answer.model.clone(),
            // The only chunk without choices is the one with the usage.
            usage: choices.is_empty().then(|| to_usage(answer.usage)),
            choices,
            service_tier: None,
            system_fingerprint: None,
        });
        Event::default().data(repeat_reasoning(chunk, "delta").to_string())
    }

    fn delta(&self, answer: &Answer, delta: Delta, finish_reason: Option<api::FinishReason>) -> Event {
        self.chunk(answer, vec![api::ChatChoiceStream { index: 0, delta, finish_reason, logprobs: None }])
    }

    /// Returns what an event adds to the last call. A call with free text is sent once, when it is complete.
    fn call_delta(&self, event: &OutputEvent, answer: &Answer) -> Option<Delta> {
        let AnswerItem::ToolCall(call) = answer.items.last()? else { return None };
        let takes_free_text = self.conversation.tool(&call.name).is_some_and(|tool| tool.takes_free_text);
        let name = Some(call.name.clone());
        let mut chunk =
            api::ChatCompletionMessageToolCallChunk { index: self.calls - 1, ..Default::default() };
        match (event, takes_free_text) {
            (OutputEvent::ToolCall(_), false) => {
                (chunk.id, chunk.r#type) = (Some(call.id.clone()), Some(api::FunctionType::Function));
                chunk.function = Some(api::FunctionCallStream { name, arguments: Some(String::new()) });
            }
            (OutputEvent::Arguments(text), false) => {
                chunk.function = Some(api::FunctionCallStream { name: None, arguments: Some(text.clone()) });
            }
            (OutputEvent::CallDone, true) => {
                (chunk.id, chunk.r#type) = (Some(call.id.clone()), Some(api::FunctionType::Custom));
                let input = free_text_of(call, &self.conversation);
                chunk.custom = Some(api::CustomToolCallStream { name, input });
            }
            _ => return None,
        }
        Some(Delta { tool_calls: Some(vec![chunk]), ..EMPTY_DELTA })
    }
}

fn text_delta(text: &str) -> Delta {
    Delta { content: Some(api::ChatCompletionMessageContent::Text(text.into())), ..EMPTY_DELTA }
}

impl EventEncoder for ChatEncoder {
    fn start(&mut self, answer: &Answer) -> Vec<Event> {
        vec![self.delta(answer, Delta { role: Some(api::Role::Assistant), ..text_delta("") }, None)]
    }

    fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Vec<Event> {
        self.calls += u32::from(matches!(event, OutputEvent::ToolCall(_)));
        let delta = match event {
            OutputEvent::Reasoning(text) => {
                Some(Delta { reasoning_content: Some(text.clone()), ..EMPTY_DELTA })
            }
            OutputEvent::Text(text) => Some(text_delta(text)),
            _ => self.call_delta(event, answer),
        };
        delta.into_iter().map(|delta| self.delta(answer, delta, None)).collect()
    }

    fn finish(&mut self, answer: &Answer) -> Vec<Event> {
        let mut events = vec![self.delta(answer, EMPTY_DELTA, Some(finish_reason(&answer.stop)))];
        if self.includes_usage {
            events.push(self.chunk(answer, Vec::new()));
        }
        events.push(Event::default().data("[DONE]"));
        events
    }

    fn fail(&mut self, error: &ApiError) -> Vec<Event> {
        vec![Event::default().data(error.to_body(Protocol::Chat).to_string())]
    }

    fn ping(&self) -> Event {
        Event::default().comment("ping")
    }
}

/// Returns a new id for a chat completion, with OpenAI's prefix `chatcmpl-`.
pub fn new_answer_id() -> String {
    new_id("chatcmpl-")
}
