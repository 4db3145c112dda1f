//! A model's chat template, which renders a conversation as prompt text.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, ensure};
use dynamo_renderer::{
    ChatTemplate, ContextMixins, OAIChatLikeRequest, PromptFormatter, kimi_k3_formatter_for,
    native_formatter_for,
};
use minijinja::Value as TemplateValue;
use serde_json::{Map, Value, json};

use super::ChatInput;
use super::rewrite::referred_names;
use crate::protocols::chat::template_arguments;

/// Marks the end of a text that the model continues. Real messages do not contain it.
const TEXT_END: char = '\u{1}';

/// A chat template.
pub(super) struct Template {
    formatter: PromptFormatter,
    /// The template source; empty for the renderer's native formatters.
    source: String,
}

impl Template {
    /// Reads the chat template from a model directory. A formatter that is built into the renderer library takes precedence,
    /// followed by `chat_template.jinja` and then the template in `tokenizer_config.json`.
    pub(super) fn load(folder: &Path) -> anyhow::Result<Self> {
        if let Some(formatter) = native_formatter(folder) {
            return Ok(Self { formatter, source: String::new() });
        }

        let mut config = read_json(&folder.join("tokenizer_config.json"))?;
        // The engine renders a byte-order mark as a part of the prompt, so the mark stays.
        if let Ok(source) = std::fs::read_to_string(folder.join("chat_template.jinja")) {
            config["chat_template"] = source.into();
        }
        let source = adapt_templates(&mut config["chat_template"]).with_context(|| {
            format!("{} has no chat template; add the file chat_template.jinja", folder.display())
        })?;

        let config: ChatTemplate =
            serde_json::from_value(config).context("tokenizer_config.json is invalid")?;
        let formatter = PromptFormatter::from_parts(config, ContextMixins::default(), false)
            .with_context(|| format!("the chat template of {} is invalid", folder.display()))?;
        Ok(Self { formatter, source })
    }

    /// Returns the prompt text for a conversation, as vLLM would render it. `fields` are the request's other fields. Fails if
    /// the template refuses the conversation, or if the request brings its own template.
    pub(super) fn render(&self, mut input: ChatInput, fields: &Map<String, Value>) -> anyhow::Result<String> {
        ensure!(
            fields.get("chat_template").is_none_or(Value::is_null),
            "the request has a template of its own"
        );
        self.prepare_like_vllm(&mut input);

        // If the model continues the last message, the prompt must end with that message's text. The end of the text is
        // marked here, so that whatever the template appends to the message can be cut off after the rendering.
        let is_continued = fields.get("continue_final_message") == Some(&true.into());
        if is_continued
            && let Some(last) = input.messages.last_mut()
            && let Some(Value::String(text)) = last.get_mut("content")
        {
            text.push(TEXT_END);
        }

        let tools =
            if input.tools.is_empty() { None } else { Some(TemplateValue::from_serialize(input.tools)) };
        let PromptFormatter::OAI(formatter) = &self.formatter;
        let mut text = formatter.render(&TemplateInput {
            messages: RefCell::new(Some(input.messages)),
            tools,
            arguments: template_arguments(fields).into_iter().collect(),
            begins_answer: !is_continued && fields.get("add_generation_prompt") != Some(&false.into()),
        })?;

        if is_continued {
            let end = text.rfind(TEXT_END).context("the template does not show the last message")?;
            text.truncate(end);
        }
        Ok(text)
    }

    /// Changes messages and tools as vLLM does before it renders them, so that the predicted prompt equals the engine's.
    /// What the template supports is guessed from the words in its source text.
    fn prepare_like_vllm(&self, input: &mut ChatInput) {
        for message in &mut input.messages {
            if let Some(names) = referred_names(message)
                && !self.source.contains("tool_reference")
            {
                message["content"] = names.into();
            }
        }

        let shows_reasoning = self.may_use("reasoning_content");
        let knows_developer = self.may_use("developer\"") || self.may_use("developer'");
        for message in input.messages.iter_mut().filter_map(Value::as_object_mut) {
            if !shows_reasoning {
                // The renderer would add the reasoning to the text.
                message.shift_remove("reasoning_content");
            }
            if !knows_developer
                && let Some(role) = message.get_mut("role")
                && *role == "developer"
            {
                *role = "system".into();
            }
            // The native formatters read the arguments as text.
            if !self.is_native() {
                parse_arguments(message);
            }
        }

        for tool in &mut input.tools {
            if let Some(Value::Object(function)) = tool.get_mut("function") {
                normalize_function(function);
            }
        }
    }

    /// Whether the prompt is formatted by code that is built into the renderer library, and not by a Jinja template.
    fn is_native(&self) -> bool {
        self.source.is_empty()
    }

    /// Whether the template may support a field or role, because its source text contains the `word`. A built-in
    /// formatter has no source text, and is assumed to support everything.
    fn may_use(&self, word: &str) -> bool {
        self.is_native() || self.source.contains(word)
    }
}

/// Returns the renderer's built-in formatter for the model in a directory, if there is one.
fn native_formatter(folder: &Path) -> Option<PromptFormatter> {
    let config = read_json(&folder.join("config.json")).unwrap_or_default();
    let model_type = config["model_type"].as_str().map(str::to_lowercase);
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    native_formatter_for(&model_type, &name).or_else(|| kimi_k3_formatter_for(&model_type, &name, true))
}

fn read_json(path: &Path) -> anyhow::Result<Value> {
    let text = hearth_text::file::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not valid JSON", path.display()))
}

/// Converts a model's `chat_template` field to the form that the renderer reads. The field is one template, or a list of
/// named templates.
///
/// Returns the joined template texts; `None` if a text is missing.
fn adapt_templates(chat_template: &mut Value) -> Option<String> {
    let Value::Array(entries) = chat_template else {
        let text = replace_list_methods(chat_template.as_str()?);
        *chat_template = text.as_str().into();
        return Some(text);
    };
    let mut joined = String::new();
    for entry in entries {
        let text = replace_list_methods(entry["template"].as_str()?);
        joined.push_str(&text);
        let name = entry["name"].as_str().unwrap_or("default");
        *entry = json!({ name: text });
    }
    Some(joined)
}

/// Parses the `arguments` of each tool call in a message, because Jinja templates expect an object and not JSON text.
/// Invalid JSON becomes an empty object.
fn parse_arguments(message: &mut Map<String, Value>) {
    let Some(Value::Array(calls)) = message.get_mut("tool_calls") else { return };
    for call in calls {
        if let Some(function) = call.get_mut("function")
            && let Some(arguments) = function.get_mut("arguments")
            && let Some(text) = arguments.as_str()
        {
            *arguments = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
        }
    }
}

/// Reduces the definition of a tool to the fields that vLLM passes to a template, in vLLM's order. Templates print the
/// definition as JSON, so the order affects the tokens.
fn normalize_function(function: &mut Map<String, Value>) {
    let mut original = std::mem::take(function);
    for name in ["name", "description", "parameters"] {
        function.insert(name.to_owned(), original.swap_remove(name).unwrap_or(Value::Null));
    }
    for name in ["strict", "defer_loading"] {
        if let Some(value) = original.swap_remove(name) {
            function.insert(name.to_owned(), value);
        }
    }
}

/// Returns Jinja template source with `append` and `pop(0)` calls replaced by assignments, because lists are immutable in
/// MiniJinja. Only lists that are attributes of a Jinja `namespace` are handled.
fn replace_list_methods(source: &str) -> String {
    let mut replaced = String::new();
    for piece in source.split_inclusive("%}") {
        match replace_list_method(piece, source) {
            Some(assignments) => replaced.push_str(&assignments),
            None => replaced.push_str(piece),
        }
    }
    replaced
}

/// Rewrites the statement that ends a `piece` of the template `source`; `None` unless it has one of these forms:
///
/// ```text
/// {% set x = ns.list.append(item) %}   becomes   {% set x = none %}{% set ns.list = ns.list + [item] %}
/// {% set x = ns.list.pop(0) %}         becomes   {% set x = ns.list[0] %}{% set ns.list = ns.list[1:] %}
/// ```
fn replace_list_method(piece: &str, source: &str) -> Option<String> {
    let (before, statement) = piece.rsplit_once("{%")?;
    let (target, value) = statement.split_once(" = ")?;
    if !target.contains("set ") {
        return None;
    }

    let (call, end) = value.rsplit_once(')')?;
    let (list, assignments) = match call.split_once(".append(") {
        Some((list, item)) => (list, format!("none %}}{{% set {list} = {list} + [{item}]")),
        None => {
            let list = call.strip_suffix(".pop(0")?;
            (list, format!("{list}[0] %}}{{% set {list} = {list}[1:]"))
        }
    };

    // An assignment to a variable outside a namespace would last only until its loop ends.
    let (owner, _) = list.split_once('.')?;
    if !source.contains(&format!("{owner} = namespace(")) {
        return None;
    }
    Some(format!("{before}{{%{target} = {assignments}{end}"))
}

/// The variables of a template.
struct TemplateInput {
    /// The renderer takes the messages once, which saves a copy of the whole conversation.
    messages: RefCell<Option<Vec<Value>>>,
    tools: Option<TemplateValue>,
    /// Further variables, such as `enable_thinking`.
    arguments: HashMap<String, Value>,
    /// The variable `add_generation_prompt`.
    begins_answer: bool,
}

impl OAIChatLikeRequest for TemplateInput {
    fn model(&self) -> String {
        // No formatter reads it.
        String::new()
    }

    fn messages(&self) -> TemplateValue {
        TemplateValue::from_serialize(&*self.messages.borrow())
    }

    fn template_messages_json_override(&self) -> Option<Value> {
        self.messages.take().map(Value::Array)
    }

    fn tools(&self) -> Option<TemplateValue> {
        self.tools.clone()
    }

    fn should_add_generation_prompt(&self) -> bool {
        self.begins_answer
    }

    fn chat_template_args(&self) -> Option<&HashMap<String, Value>> {
        Some(&self.arguments)
    }
}
