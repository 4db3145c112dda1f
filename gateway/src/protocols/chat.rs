//! Chat completions, completions and embeddings: <https://platform.openai.com/docs/api-reference/chat>.
//!
//! Engines serve these protocols themselves. The gateway reads the conversation of a request, and passes the answer on.

use axum::response::sse::Event;
use dynamo_protocols::types as api;
use serde_json::{Map, Value, json};

use super::{Answer, ApiError, EventEncoder, Fields, GenerateRequest, Protocol, parse_part, parse_parts};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, Part, TOOLS_MAX, ToolCall, ToolDefinition, text_of,
};

/// Reads the fields of a request that contain its prompt.
pub(super) fn parse(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    if let Some(Value::Object(options)) = fields.take("stream_options").filter(|_| request.is_streamed) {
        request.reply.includes_usage = options.get("include_usage") == Some(&true.into());
        request.fields.insert("stream_options".into(), options.into());
    }
    if request.protocol != Protocol::Chat {
        // vLLM also embeds conversations.
        let names =
            if request.protocol == Protocol::Completions { &["prompt"][..] } else { &["input", "messages"] };
        let prompt = names.iter().find_map(|name| Some(((*name).to_owned(), fields.take(name)?)));
        request
            .fields
            .extend([prompt.ok_or_else(|| ApiError::invalid(format!("`{}` is missing", names[0])))?]);
        return Ok(());
    }
    for mut tool in fields.list("tools")? {
        request.hints.take_markers(&mut tool, 0);
        request.conversation.tools.push(parse_tool(tool)?);
    }
    for (index, mut message) in fields.list("messages")?.into_iter().enumerate() {
        let markers = request.hints.markers.len();
        request.hints.take_markers(&mut message, 0);
        request.conversation.items.extend(parse_message(index, message)?);
        request.hints.move_markers(markers, request.conversation.items.len(), None);
    }
    if request.conversation.items.is_empty() {
        return Err(ApiError::invalid("`messages` is empty"));
    }
    let has_free_text = request.conversation.tools.iter().any(|tool| tool.takes_free_text);
    if has_free_text && fields.take("n").is_some_and(|count| count != 1) {
        return Err(ApiError::invalid(
            "`n` is not 1 although a tool is `custom`; send one request for each answer",
        ));
    }
    read_tool_choice(fields.take("tool_choice"), request)
}

fn parse_message(index: usize, message: Value) -> Result<Vec<Item>, ApiError> {
    let mut fields = Fields::new(message, "a message")?;
    let (role, content): (String, _) = (fields.required("role")?, fields.take("content").unwrap_or_default());
    let mut unchanged = Map::new();
    if role == "developer" {
        unchanged.insert("role".into(), role.clone().into());
    } else if role == "assistant" && !content.is_string() {
        unchanged.insert("content".into(), content.clone());
    }
    // The engine decides about the parts that are not plain text.
    let read_part = |part: Value| match (part["type"] == "text" && part["text"].is_string(), part) {
        (false, part @ Value::Object(_)) => Ok(Part::Media(part)),
        (_, part) => parse_part(part),
    };
    let parts = match content {
        Value::Array(parts) => parts.into_iter().map(read_part).collect::<Result<_, _>>()?,
        other => parse_parts(other)?,
    };
    let mut calls = fields.list("tool_calls")?;
    let contents = match role.as_str() {
        "system" | "developer" => vec![ItemContent::System(parts)],
        "user" => vec![ItemContent::User(parts)],
        "tool" | "function" => {
            let id_field = if role == "tool" { "tool_call_id" } else { "name" };
            vec![ItemContent::ToolResult { call_id: fields.optional(id_field)?.unwrap_or_default(), parts }]
        }
        "assistant" => {
            // Engines and their clients use both names.
            let reasoning = fields.optional("reasoning")?.or(fields.optional("reasoning_content")?);
            let mut contents: Vec<_> = reasoning.map(ItemContent::Reasoning).into_iter().collect();
            // The deprecated field `function_call` has no id. Its result refers to the call by the name of the
            // function.
            if let Some(function) = fields.take("function_call").filter(|_| calls.is_empty()) {
                calls.push(json!({ "id": function["name"], "function": function }));
            }
            let text = text_of(&parts);
            if !text.is_empty() || calls.is_empty() {
                contents.push(ItemContent::Text(text));
            }
            for call in calls {
                contents.push(ItemContent::ToolCall(parse_call(call)?));
            }
            contents
        }
        role => {
            return Err(ApiError::invalid(format!(
                "a message has the unknown role {role:?}; use system, developer, user, assistant or tool"
            )));
        }
    };
    unchanged.extend(fields.into_map().into_iter().filter(|(_, value)| !value.is_null()));
    let mut fields = Some(unchanged);
    Ok(contents
        .into_iter()
        .map(|content| Item { message: Some(index), content, fields: fields.take() })
        .collect())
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

/// Parses the definition of a function, or of a tool that takes free text.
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
    let (name, format) = (definition.required("name")?, definition.take("format").unwrap_or_default());
    let mut function = definition.into_map();
    function.retain(|_, value| !value.is_null());
    function.extend(is_deferred.map(|is_deferred| ("defer_loading".into(), is_deferred)));
    if takes_free_text {
        function.insert("parameters".into(), free_text_schema(&format));
    }
    Ok(ToolDefinition { name, namespace: None, function, takes_free_text })
}

/// The parameters of a tool that takes free text, which models generate as the only argument.
fn free_text_schema(format: &Value) -> Value {
    // The schema is that of vLLM's own Responses.
    let mut argument = json!({ "type": "string", "description": "The freeform text payload for this tool." });
    // Chat completions nest the grammar, and Responses does not.
    if let Some(grammar) = format.get("grammar").unwrap_or(format)["definition"].as_str() {
        argument["description"] = format!("Text of this grammar:\n{grammar}").into();
    }
    json!({
        "type": "object", "properties": { FREE_TEXT_ARGUMENT: argument }, "required": [FREE_TEXT_ARGUMENT],
        "additionalProperties": false,
    })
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

/// Sets the engine's `tool_choice`. Engines have no list of allowed tools, so the other tools are removed.
pub(super) fn read_tool_choice(choice: Option<Value>, request: &mut GenerateRequest) -> Result<(), ApiError> {
    let (Some(choice), conversation) = (choice, &mut request.conversation) else { return Ok(()) };
    // Chat completions nest the list, and Responses does not.
    let allowed = choice.get("allowed_tools").unwrap_or(&choice);
    let translated = match (choice.as_str(), chosen_name(&choice, conversation)) {
        (Some("auto" | "none" | "required"), _) => choice.clone(),
        (None, Some(name)) => json!({ "type": "function", "function": { "name": name } }),
        (None, None) if choice["type"] == "allowed_tools" => {
            let tools = allowed["tools"].as_array().into_iter().flatten().take(TOOLS_MAX);
            let names: Vec<String> = tools.filter_map(|tool| chosen_name(tool, conversation)).collect();
            conversation.tools.retain(|tool| names.contains(&tool.model_name()));
            allowed["mode"].as_str().unwrap_or("auto").into()
        }
        _ => {
            return Err(ApiError::invalid(format!(
                "`tool_choice` is {choice}; use \"auto\", \"none\", \"required\" or the name of a function"
            )));
        }
    };
    if !conversation.tools.is_empty() {
        request.fields.insert("tool_choice".into(), translated);
    } else if translated != "auto" && translated != "none" {
        return Err(ApiError::invalid("`tool_choice` requires a call, but there is no tool; send `tools`"));
    }
    Ok(())
}

/// Returns the variables that vLLM gives to a template for the fields of a request.
pub fn template_arguments(fields: &Map<String, Value>) -> Map<String, Value> {
    let mut arguments =
        fields.get("chat_template_kwargs").and_then(Value::as_object).cloned().unwrap_or_default();
    let present = |name: &str| fields.get(name).filter(|value| !value.is_null()).cloned();
    if let Some(effort) = present("reasoning_effort") {
        arguments.entry("enable_thinking").or_insert((effort != "none").into());
        arguments.insert("reasoning_effort".into(), effort);
    }
    arguments.extend(present("documents").map(|documents| ("documents".into(), documents)));
    arguments
}

/// Returns the engine's body or chunk with the gateway's id and counts, and with the calls of tools that take free text.
pub(super) fn to_body(mut body: Value, answer: &Answer, tools: &Conversation) -> Value {
    let Some(fields) = body.as_object_mut() else { return body };
    fields.extend([("id".into(), answer.id.as_str().into()), ("model".into(), answer.model.as_str().into())]);
    fields.retain(|name, _| !name.ends_with("_transfer_params"));
    if let Some(Value::Object(usage)) = fields.get_mut("usage") {
        let details = usage.get_mut("prompt_tokens_details").and_then(Value::as_object_mut);
        let mut details = details.map(std::mem::take).unwrap_or_default();
        details.insert("cached_tokens".into(), answer.usage.cached_tokens.into());
        details.insert("cache_write_tokens".into(), answer.usage.written_tokens.into());
        usage.insert("prompt_tokens_details".into(), details.into());
    }
    for message in messages_in(&mut body) {
        // Clients of vLLM read the first name, and those of SGLang the second.
        let names = ["reasoning", "reasoning_content"];
        if let Some(text) =
            names.iter().filter_map(|name| message.get(*name)).find(|text| text.is_string()).cloned()
        {
            message.extend(names.map(|name| (name.to_owned(), text.clone())));
        }
    }
    let calls = body.pointer_mut("/choices/0/message/tool_calls").and_then(Value::as_array_mut);
    for (written, call) in calls.into_iter().flatten().zip(answer.calls()) {
        if let Some(custom) = custom_call(call, tools) {
            *written = custom;
        }
    }
    body
}

/// Returns the message or the delta of each choice.
fn messages_in(body: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let choices = body.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
    let fields = choices.filter_map(Value::as_object_mut).flatten();
    fields
        .filter(|(name, _)| *name == "message" || *name == "delta")
        .filter_map(|(_, value)| value.as_object_mut())
}

/// Returns the call of a tool that takes free text; `None` for other tools.
fn custom_call(call: &ToolCall, tools: &Conversation) -> Option<Value> {
    let custom = json!({ "name": call.name, "input": free_text_of(call, tools)? });
    Some(json!({ "id": call.id, "type": "custom", "custom": custom }))
}

/// Returns the text that a call passes to a tool that takes free text; `None` for other tools.
pub(super) fn free_text_of(call: &ToolCall, conversation: &Conversation) -> Option<String> {
    conversation.tool(&call.name).filter(|tool| tool.takes_free_text)?;
    let arguments: Value = super::parse_json(call.arguments.as_bytes()).unwrap_or_default();
    Some(arguments[FREE_TEXT_ARGUMENT].as_str().unwrap_or(&call.arguments).to_owned())
}

/// Passes the chunks of an engine on. A call with free text is sent once, in the last chunk.
pub(super) struct ChatEncoder {
    tools: Conversation,
    includes_usage: bool,
    /// The engine's index of each call with free text.
    free_text_calls: Vec<Value>,
}

impl ChatEncoder {
    pub(super) fn new(request: &GenerateRequest) -> Self {
        let tools = request.conversation.tools.iter().filter(|tool| tool.takes_free_text).cloned().collect();
        let tools = Conversation { tools, items: Vec::new() };
        Self { tools, includes_usage: request.reply.includes_usage, free_text_calls: Vec::new() }
    }

    fn replace_free_text_calls(&mut self, delta: &mut Map<String, Value>, finished: Option<&Answer>) {
        let mut calls = match delta.shift_remove("tool_calls") {
            Some(Value::Array(calls)) => calls,
            _ => Vec::new(),
        };
        calls.retain(|call| {
            let is_known = self.free_text_calls.contains(&call["index"]);
            let name = call["function"]["name"].as_str().unwrap_or_default();
            let is_new = !is_known && self.tools.tool(name).is_some();
            self.free_text_calls.extend(is_new.then(|| call["index"].clone()));
            !is_known && !is_new
        });
        let complete =
            finished.into_iter().flat_map(Answer::calls).filter_map(|call| custom_call(call, &self.tools));
        for (mut call, index) in complete.zip(&self.free_text_calls) {
            call["index"] = index.clone();
            calls.push(call);
        }
        if !calls.is_empty() {
            delta.insert("tool_calls".into(), calls.into());
        }
    }
}

impl EventEncoder for ChatEncoder {
    fn pass_on(&mut self, mut chunk: Value, answer: &Answer) -> Option<Event> {
        // The gateway always requests the usage from the engine.
        if !self.includes_usage
            && chunk
                .as_object_mut()?
                .shift_remove("usage")
                .is_some_and(|usage| usage.is_object() && chunk["choices"][0].is_null())
        {
            return None;
        }
        let finished = chunk["choices"][0]["finish_reason"].is_string().then_some(answer);
        if let Some(delta) = messages_in(&mut chunk).next().filter(|_| !self.tools.tools.is_empty()) {
            self.replace_free_text_calls(delta, finished);
        }
        Some(Event::default().data(to_body(chunk, answer, &self.tools).to_string()))
    }

    fn finish(&mut self, _: &Answer) -> Vec<Event> {
        vec![Event::default().data("[DONE]")]
    }

    fn fail(&mut self, error: &ApiError, _: &Answer) -> Vec<Event> {
        vec![Event::default().data(error.to_body(Protocol::Chat).to_string())]
    }

    fn ping(&mut self, _: &Answer) -> Vec<Event> {
        vec![Event::default().comment("ping")]
    }
}
