//! Chat completions, completions and embeddings: <https://platform.openai.com/docs/api-reference/chat>.
//!
//! Engines serve these protocols themselves. The gateway reads a request's conversation, and forwards the response.

use axum::response::sse::Event;
use dynamo_protocols::types as api;
use serde_json::{Map, Value, json};

use super::{
    ApiError, EventEncoder, Fields, GenerateRequest, ModelResponse, Protocol, parse_part, parse_parts,
};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, Part, TOOLS_MAX, ToolCall, ToolDefinition, text_of,
};

/// Moves the prompt and the `stream_options` of a chat completion, a completion or an embedding from the client's
/// `fields` into the `request`.
pub(super) fn parse(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    let stream_options = fields.take("stream_options");
    if request.is_streamed
        && let Some(Value::Object(options)) = stream_options
    {
        request.reply.includes_usage = options.get("include_usage") == Some(&true.into());
        request.fields.insert("stream_options".into(), options.into());
    }
    match request.protocol {
        Protocol::Completions => pass_on_prompt(&["prompt"], fields, request),
        // vLLM also embeds conversations.
        Protocol::Embeddings => pass_on_prompt(&["input", "messages"], fields, request),
        _ => read_conversation(fields, request),
    }
}

/// Moves a completion or embedding prompt unchanged into the fields that the engine receives. The prompt is the first of the
/// fields `names` that the client has sent. Fails if the client has sent none.
fn pass_on_prompt(
    names: &[&str],
    fields: &mut Fields,
    request: &mut GenerateRequest,
) -> Result<(), ApiError> {
    for &name in names {
        if let Some(prompt) = fields.take(name) {
            request.fields.insert(name.to_owned(), prompt);
            return Ok(());
        }
    }
    Err(ApiError::invalid(format!("`{}` is missing", names[0])))
}

/// Reads the tools, the messages and the `tool_choice` of a chat completion.
fn read_conversation(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    for mut tool in fields.list("tools")? {
        request.hints.take_markers(&mut tool, 0);
        request.conversation.tools.push(parse_tool(tool)?);
    }

    for (index, mut message) in fields.list("messages")?.into_iter().enumerate() {
        // The position of the markers is only known when their message has become items.
        let first_marker = request.hints.markers.len();
        request.hints.take_markers(&mut message, 0);
        request.conversation.items.extend(parse_message(index, message)?);
        request.hints.move_markers(first_marker, request.conversation.items.len(), None);
    }
    if request.conversation.items.is_empty() {
        return Err(ApiError::invalid("`messages` is empty"));
    }

    // The gateway translates free-text tool calls only in a response's first choice.
    let has_free_text = request.conversation.tools.iter().any(|tool| tool.takes_free_text);
    if has_free_text
        && let Some(answer_count) = fields.take("n")
        && answer_count != 1
    {
        return Err(ApiError::invalid(
            "`n` is not 1 although a tool is `custom`; send one request for each choice",
        ));
    }
    read_tool_choice(fields.take("tool_choice"), request)
}

/// Converts the message at `index` in a chat completion to conversation items. An assistant message may yield several items:
/// its reasoning, its text and each tool call. The first item also stores the message's other fields, which the engine
/// receives unchanged.
fn parse_message(index: usize, message: Value) -> Result<Vec<Item>, ApiError> {
    let mut fields = Fields::new(message, "a message")?;
    let role: String = fields.required("role")?;
    let content = fields.take("content").unwrap_or_default();

    // The items cannot represent the role `developer`, nor an assistant's content that is null or a list. These values
    // are stored separately, so that the engine receives them as the client sent them.
    let mut unchanged = Map::new();
    if role == "developer" {
        unchanged.insert("role".into(), role.clone().into());
    } else if role == "assistant" && !content.is_string() {
        unchanged.insert("content".into(), content.clone());
    }

    let parts = parse_content(content)?;
    let calls = fields.list("tool_calls")?;
    if role != "assistant" && !calls.is_empty() {
        return Err(ApiError::invalid("only an assistant message may have `tool_calls`; change its role"));
    }
    let contents = match role.as_str() {
        "system" | "developer" => vec![ItemContent::System(parts)],
        "user" => vec![ItemContent::User(parts)],
        "tool" | "function" => {
            let id_field = if role == "tool" { "tool_call_id" } else { "name" };
            let call_id = fields.optional(id_field)?.unwrap_or_default();
            vec![ItemContent::ToolResult { call_id, parts }]
        }
        "assistant" => read_answer(&mut fields, text_of(&parts), calls)?,
        role => {
            return Err(ApiError::invalid(format!(
                "a message has the unknown role {role:?}; use system, developer, user, assistant or tool"
            )));
        }
    };
    unchanged.extend(fields.into_map().into_iter().filter(|(_, value)| !value.is_null()));

    let mut items: Vec<Item> = contents.into_iter().map(|content| Item::new(Some(index), content)).collect();
    if let Some(first) = items.first_mut() {
        first.fields = Some(unchanged);
    }
    Ok(items)
}

/// Converts the `content` of a message to parts. An object that is not plain text becomes [`Part::Media`] unchanged, so
/// that the engine decides whether it is valid.
fn parse_content(content: Value) -> Result<Vec<Part>, ApiError> {
    let Value::Array(values) = content else { return parse_parts(content) };
    let mut parts = Vec::new();
    for part in values {
        let is_plain_text = part["type"] == "text" && part["text"].is_string();
        if part.is_object() && !is_plain_text {
            parts.push(Part::Media(part));
        } else {
            parts.push(parse_part(part)?);
        }
    }
    Ok(parts)
}

/// Returns an assistant message's reasoning, `text` and `calls`, in that order. `fields` are the message's other fields.
fn read_answer(
    fields: &mut Fields,
    text: String,
    mut calls: Vec<Value>,
) -> Result<Vec<ItemContent>, ApiError> {
    let mut contents = Vec::new();
    // Engines and their clients use both names.
    let reasoning = fields.optional("reasoning")?;
    let reasoning_content = fields.optional("reasoning_content")?;
    if let Some(reasoning) = reasoning.or(reasoning_content) {
        contents.push(ItemContent::Reasoning(reasoning));
    }

    // The deprecated field `function_call` has no id. Its result refers to the call by the name of the function.
    if let Some(function) = fields.take("function_call")
        && calls.is_empty()
    {
        calls.push(json!({ "id": function["name"], "function": function }));
    }
    if !text.is_empty() || calls.is_empty() {
        contents.push(ItemContent::Text(text));
    }
    for call in calls {
        contents.push(ItemContent::ToolCall(parse_call(call)?));
    }
    Ok(contents)
}

/// Parses a `tool_calls` element. A call to a `custom` tool, which takes free text, becomes a function call with that text as
/// its only argument.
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
    if let Some(arguments) = function.get_mut("arguments")
        && !arguments.is_string()
        && !arguments.is_null()
    {
        *arguments = arguments.to_string().into();
    }
    let function = Fields::new(function, "`function` of a tool call")?;
    let api::FunctionCall { name, arguments } =
        function.read("tool_calls.function", &[("arguments", "{}")])?;
    Ok(ToolCall { id, name, arguments })
}

/// Parses the definition of a tool in chat completions or Responses. A `custom` tool, which takes free text, becomes a
/// function with one string parameter. Types other than `function` and `custom` are refused.
pub(super) fn parse_tool(tool: Value) -> Result<ToolDefinition, ApiError> {
    let mut fields = Fields::new(tool, "a tool")?;
    let kind: String = fields.optional("type")?.unwrap_or_else(|| "function".into());
    let takes_free_text = kind == "custom";
    if kind != "function" && !takes_free_text {
        return Err(ApiError::invalid(format!(
            "a tool has the type {kind:?}, which only OpenAI's servers know; define it as a `function`"
        )));
    }

    let is_deferred = fields.take("defer_loading");
    let mut definition = match fields.take(&kind) {
        Some(nested) => Fields::new(nested, "the definition of a tool")?,
        // The Responses API has the same fields, but does not nest them in `function`.
        None => fields,
    };
    let name = definition.required("name")?;
    let format = definition.take("format").unwrap_or_default();

    let mut function = definition.into_map();
    function.retain(|_, value| !value.is_null());
    if let Some(is_deferred) = is_deferred {
        function.insert("defer_loading".into(), is_deferred);
    }
    if takes_free_text {
        function.insert("parameters".into(), free_text_schema(&format));
    }
    Ok(ToolDefinition { name, namespace: None, function, takes_free_text })
}

/// Returns the JSON schema of the parameters with which a tool that takes free text is presented as a function. It has
/// one string parameter. If the tool's `format` has a grammar, the parameter's description shows that grammar to the
/// model.
fn free_text_schema(format: &Value) -> Value {
    // The schema is that of vLLM's own Responses.
    let mut argument = json!({ "type": "string", "description": "The freeform text payload for this tool." });
    // Chat completions nest the grammar, and Responses does not.
    let grammar = format.get("grammar").unwrap_or(format);
    if let Some(definition) = grammar["definition"].as_str() {
        argument["description"] = format!("Text of this grammar:\n{definition}").into();
    }
    json!({
        "type": "object", "properties": { FREE_TEXT_ARGUMENT: argument }, "required": [FREE_TEXT_ARGUMENT],
        "additionalProperties": false,
    })
}

/// Returns the name under which the model knows the tool that a `tool_choice` selects; `None` if the `choice` names no
/// tool. If the `choice` gives no namespace, the namespace is looked up in the tools of the `conversation`.
fn chosen_name(choice: &Value, conversation: &Conversation) -> Option<String> {
    let places = [choice, &choice["function"], &choice["custom"]];
    let name = places.into_iter().find_map(|place| place["name"].as_str())?;
    if let Some(namespace) = choice["namespace"].as_str() {
        return Some(format!("{namespace}__{name}"));
    }

    // A tool without a namespace takes precedence over those in namespaces.
    let with_name = conversation.tools.iter().take(TOOLS_MAX).filter(|tool| tool.name == name);
    match with_name.min_by_key(|tool| tool.namespace.is_some()) {
        Some(tool) => Some(tool.model_name()),
        None => Some(name.to_owned()),
    }
}

/// Translates the client's `tool_choice` to the form of chat completions, and sets it in the engine's fields. Engines do
/// not support the choice `allowed_tools`, so the tools that it does not list are removed from the conversation. Fails if
/// the choice is invalid, or requires a call although there is no tool.
pub(super) fn read_tool_choice(choice: Option<Value>, request: &mut GenerateRequest) -> Result<(), ApiError> {
    let Some(choice) = choice else { return Ok(()) };
    let conversation = &mut request.conversation;
    let translated = if matches!(choice.as_str(), Some("auto" | "none" | "required")) {
        choice
    } else if let Some(name) = chosen_name(&choice, conversation) {
        json!({ "type": "function", "function": { "name": name } })
    } else if choice["type"] == "allowed_tools" {
        // Chat completions nest the list, and Responses does not.
        let allowed = choice.get("allowed_tools").unwrap_or(&choice);
        let tools = allowed["tools"].as_array().into_iter().flatten().take(TOOLS_MAX);
        let names: Vec<String> = tools.filter_map(|tool| chosen_name(tool, conversation)).collect();
        conversation.tools.retain(|tool| names.contains(&tool.model_name()));
        allowed["mode"].as_str().unwrap_or("auto").into()
    } else {
        return Err(ApiError::invalid(format!(
            "`tool_choice` is {choice}; use \"auto\", \"none\", \"required\" or the name of a function"
        )));
    };

    if !conversation.tools.is_empty() {
        request.fields.insert("tool_choice".into(), translated);
    } else if translated != "auto" && translated != "none" {
        return Err(ApiError::invalid("`tool_choice` requires a call, but there is no tool; send `tools`"));
    }
    Ok(())
}

/// Returns the template variables that vLLM derives from a request's fields.
pub fn template_arguments(fields: &Map<String, Value>) -> Map<String, Value> {
    let mut arguments = match fields.get("chat_template_kwargs") {
        Some(Value::Object(arguments)) => arguments.clone(),
        _ => Map::new(),
    };
    if let Some(effort) = fields.get("reasoning_effort")
        && !effort.is_null()
    {
        let enables_thinking = *effort != "none";
        arguments.entry("enable_thinking").or_insert(enables_thinking.into());
        arguments.insert("reasoning_effort".into(), effort.clone());
    }
    if let Some(documents) = fields.get("documents")
        && !documents.is_null()
    {
        arguments.insert("documents".into(), documents.clone());
    }
    arguments
}

/// Adapts an engine's response body or chunk for the client: sets the gateway's id, model name and cached token counts, and
/// removes the KV transfer fields. In a whole body, calls to free-text `tools` are converted back to the `custom` form.
pub(super) fn to_body(mut body: Value, answer: &ModelResponse, tools: &Conversation) -> Value {
    let Some(fields) = body.as_object_mut() else { return body };
    fields.insert("id".into(), answer.id.as_str().into());
    fields.insert("model".into(), answer.model.as_str().into());
    fields.retain(|name, _| !name.ends_with("_transfer_params"));
    if let Some(Value::Object(usage)) = fields.get_mut("usage") {
        write_cache_counts(usage, answer);
    }

    for message in messages_in(&mut body) {
        write_both_reasoning_fields(message);
    }
    if let Some(Value::Array(engine_calls)) = body.pointer_mut("/choices/0/message/tool_calls") {
        for (engine_call, call) in engine_calls.iter_mut().zip(answer.calls()) {
            if let Some(custom) = custom_call(call, tools) {
                *engine_call = custom;
            }
        }
    }
    body
}

/// Returns what an engine would send for an `answer` without any tokens: the body, or the stream chunks.
pub(crate) fn empty_completion(answer: &ModelResponse, is_streamed: bool) -> Vec<Value> {
    let (object, field) =
        if is_streamed { ("chat.completion.chunk", "delta") } else { ("chat.completion", "message") };
    let choice =
        json!({ "index": 0, field: { "role": "assistant", "content": "" }, "finish_reason": "length" });
    let completion = json!({
        "id": answer.id, "object": object, "created": answer.created_s, "model": answer.model, "choices": [choice],
    });

    let mut with_usage = completion.clone();
    with_usage["usage"] = json!({ "prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0 });
    if !is_streamed {
        return vec![with_usage];
    }
    with_usage["choices"] = json!([]);
    vec![completion, with_usage]
}

/// Writes a response's cache read and cache write token counts into the engine's `usage`.
fn write_cache_counts(usage: &mut Map<String, Value>, answer: &ModelResponse) {
    let mut details = match usage.get_mut("prompt_tokens_details") {
        Some(Value::Object(details)) => std::mem::take(details),
        _ => Map::new(),
    };
    details.insert("cached_tokens".into(), answer.usage.cached_tokens.into());
    details.insert("cache_write_tokens".into(), answer.usage.written_tokens.into());
    usage.insert("prompt_tokens_details".into(), details.into());
}

/// Writes a message's reasoning to both `reasoning` and `reasoning_content`. vLLM clients read the first field, and SGLang
/// clients the second.
fn write_both_reasoning_fields(message: &mut Map<String, Value>) {
    let names = ["reasoning", "reasoning_content"];
    let Some(text) = names.iter().find_map(|name| message.get(*name)?.as_str()) else { return };
    let text = Value::from(text);
    for name in names {
        message.insert(name.to_owned(), text.clone());
    }
}

/// Returns the message or the delta of each choice.
fn messages_in(body: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let choices = body.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
    let fields = choices.filter_map(Value::as_object_mut).flatten();
    fields
        .filter(|(name, _)| *name == "message" || *name == "delta")
        .filter_map(|(_, value)| value.as_object_mut())
}

/// Returns a `call` as the JSON of the type `custom`, if its tool in `tools` takes free text; `None` for other tools.
fn custom_call(call: &ToolCall, tools: &Conversation) -> Option<Value> {
    let input = free_text_of(call, tools)?;
    let custom = json!({ "name": call.name, "input": input });
    Some(json!({ "id": call.id, "type": "custom", "custom": custom }))
}

/// Returns the text that a call passes to a tool that takes free text; `None` for other tools. If the model has not
/// generated the expected JSON object, the raw arguments count as the text.
pub(super) fn free_text_of(call: &ToolCall, conversation: &Conversation) -> Option<String> {
    let tool = conversation.tool(&call.name)?;
    if !tool.takes_free_text {
        return None;
    }
    let arguments: Value = super::parse_json(call.arguments.as_bytes()).unwrap_or_default();
    Some(arguments[FREE_TEXT_ARGUMENT].as_str().unwrap_or(&call.arguments).to_owned())
}

/// Passes the chunks of an engine on. A call with free text is sent once, in the last chunk.
pub(super) struct ChatEncoder {
    /// A conversation with only those tools of the request that take free text.
    free_text_tools: Conversation,
    /// Whether the client has requested the usage.
    includes_usage: bool,
    /// The engine's index of each call with free text.
    free_text_indexes: Vec<Value>,
}

impl ChatEncoder {
    pub(super) fn new(request: &GenerateRequest) -> Self {
        let tools = request.conversation.tools.iter().filter(|tool| tool.takes_free_text).cloned().collect();
        Self {
            free_text_tools: Conversation { tools, items: Vec::new() },
            includes_usage: request.reply.includes_usage,
            free_text_indexes: Vec::new(),
        }
    }

    /// Removes streamed fragments of free-text tool calls from a chunk's `delta`, because the text can be extracted only from
    /// complete arguments. `finished` is the whole response if this is the last chunk. The complete calls are then added to
    /// the `delta`.
    fn replace_free_text_calls(&mut self, delta: &mut Map<String, Value>, finished: Option<&ModelResponse>) {
        let mut calls = Vec::new();
        if let Some(Value::Array(pieces)) = delta.shift_remove("tool_calls") {
            for piece in pieces {
                // Later pieces of a call have no name, so the index identifies them.
                if self.free_text_indexes.contains(&piece["index"]) {
                    continue;
                }
                let name = piece["function"]["name"].as_str().unwrap_or_default();
                if self.free_text_tools.tool(name).is_some() {
                    self.free_text_indexes.push(piece["index"].clone());
                } else {
                    calls.push(piece);
                }
            }
        }

        if let Some(answer) = finished {
            let complete_calls = answer.calls().filter_map(|call| custom_call(call, &self.free_text_tools));
            for (mut call, index) in complete_calls.zip(&self.free_text_indexes) {
                call["index"] = index.clone();
                calls.push(call);
            }
        }
        if !calls.is_empty() {
            delta.insert("tool_calls".into(), calls.into());
        }
    }
}

impl EventEncoder for ChatEncoder {
    fn pass_on(&mut self, mut chunk: Value, answer: &ModelResponse) -> Option<Event> {
        // The gateway always requests the usage from the engine.
        if !self.includes_usage {
            let usage = chunk.as_object_mut()?.shift_remove("usage").unwrap_or_default();
            let had_only_usage = usage.is_object() && chunk["choices"][0].is_null();
            if had_only_usage {
                return None;
            }
        }

        let is_last = chunk["choices"][0]["finish_reason"].is_string();
        if !self.free_text_tools.tools.is_empty()
            && let Some(delta) = messages_in(&mut chunk).next()
        {
            self.replace_free_text_calls(delta, is_last.then_some(answer));
        }
        let chunk = to_body(chunk, answer, &self.free_text_tools);
        Some(Event::default().data(chunk.to_string()))
    }

    fn finish(&mut self, _: &ModelResponse) -> Vec<Event> {
        vec![Event::default().data("[DONE]")]
    }

    fn fail(&mut self, error: &ApiError, _: &ModelResponse) -> Vec<Event> {
        vec![Event::default().data(error.to_body(Protocol::Chat).to_string())]
    }

    fn ping(&mut self, _: &ModelResponse) -> Vec<Event> {
        vec![Event::default().comment("ping")]
    }
}
