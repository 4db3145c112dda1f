//! The chat template of a model, which turns a conversation into the text of a prompt.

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
    /// The text of the template; empty for the native formatters of the renderer.
    source: String,
}

impl Template {
    /// Reads the template of the model in a folder.
    pub(super) fn load(folder: &Path) -> anyhow::Result<Self> {
        let read = |name: &str| -> anyhow::Result<Value> {
            let path = folder.join(name);
            let text =
                std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            serde_json::from_str(&text).with_context(|| format!("{} is not valid JSON", path.display()))
        };
        let model_type =
            read("config.json").ok().and_then(|config| Some(config["model_type"].as_str()?.to_lowercase()));
        let name = folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let native = native_formatter_for(&model_type, &name)
            .or_else(|| kimi_k3_formatter_for(&model_type, &name, true));
        if let Some(formatter) = native {
            return Ok(Self { formatter, source: String::new() });
        }
        let mut config = read("tokenizer_config.json")?;
        if let Ok(source) = std::fs::read_to_string(folder.join("chat_template.jinja")) {
            config["chat_template"] = source.into();
        }
        let sources: Vec<&mut Value> = match &mut config["chat_template"] {
            // Several templates, each with a name.
            Value::Array(named) => named.iter_mut().map(|entry| &mut entry["template"]).collect(),
            one => vec![one],
        };
        let mut source = String::new();
        for template in sources {
            let text = template.as_str().with_context(|| {
                format!("{} has no chat template; add the file chat_template.jinja", folder.display())
            })?;
            let text = replace_list_methods(text);
            source.push_str(&text);
            *template = text.into();
        }
        if let Value::Array(named) = &mut config["chat_template"] {
            for entry in named {
                *entry = Value::Object(
                    [(text_of(&entry["name"]), entry["template"].take())].into_iter().collect(),
                );
            }
        }
        let config: ChatTemplate =
            serde_json::from_value(config).context("tokenizer_config.json is invalid")?;
        let formatter = PromptFormatter::from_parts(config, ContextMixins::default(), false)
            .with_context(|| format!("the chat template of {} is invalid", folder.display()))?;
        Ok(Self { formatter, source })
    }

    /// Renders a prompt. `fields` are the other fields of the request.
    pub(super) fn render(&self, mut input: ChatInput, fields: &Map<String, Value>) -> anyhow::Result<String> {
        ensure!(
            fields.get("chat_template").is_none_or(Value::is_null),
            "the request has a template of its own"
        );
        self.prepare_like_vllm(&mut input);
        let is_continued = fields.get("continue_final_message") == Some(&true.into());
        if let Some(Value::String(text)) = input.messages.last_mut().and_then(|last| last.get_mut("content"))
        {
            text.extend(is_continued.then_some(TEXT_END));
        }
        let PromptFormatter::OAI(formatter) = &self.formatter;
        let mut text = formatter.render(&TemplateInput {
            messages: RefCell::new(Some(input.messages)),
            tools: Some(input.tools).filter(|tools| !tools.is_empty()).map(TemplateValue::from_serialize),
            arguments: template_arguments(fields).into_iter().collect(),
            begins_answer: !is_continued && fields.get("add_generation_prompt") != Some(&false.into()),
        })?;
        if is_continued {
            text.truncate(text.rfind(TEXT_END).context("the template does not show the last message")?);
        }
        Ok(text)
    }

    /// Changes messages and tools as vLLM does before it renders them.
    fn prepare_like_vllm(&self, input: &mut ChatInput) {
        let is_used = |word: &str| self.source.is_empty() || self.source.contains(word);
        let (has_reasoning, has_developer) =
            (is_used("reasoning_content"), is_used("developer\"") || is_used("developer'"));
        for message in &mut input.messages {
            if let Some(names) = referred_names(message)
                && !self.source.contains("tool_reference")
            {
                message["content"] = names.into();
            }
        }
        for message in input.messages.iter_mut().filter_map(Value::as_object_mut) {
            if !has_reasoning {
                // The renderer would add it to the text.
                message.shift_remove("reasoning_content");
            }
            if let Some(role) = message.get_mut("role").filter(|role| !has_developer && *role == "developer")
            {
                *role = "system".into();
            }
            let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten();
            for arguments in calls.filter_map(|call| call.get_mut("function")?.get_mut("arguments")) {
                // The native formatters read the arguments as text.
                if let Some(text) = arguments.as_str().filter(|_| !self.source.is_empty()) {
                    *arguments = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
                }
            }
        }
        for function in input.tools.iter_mut().filter_map(|tool| tool.get_mut("function")?.as_object_mut()) {
            let names =
                ["name", "description", "parameters", "strict", "defer_loading"].into_iter().enumerate();
            let fields = names.filter_map(|(index, name)| {
                Some((name.to_owned(), function.swap_remove(name).or((index < 3).then_some(Value::Null))?))
            });
            *function = fields.collect();
        }
    }
}

fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or("default").to_owned()
}

/// Replaces `append` and `pop(0)` on the lists of namespaces by assignments, because MiniJinja's lists are immutable.
fn replace_list_methods(source: &str) -> String {
    let replace = |piece: &str| {
        let (before, statement) = piece.rsplit_once("{%")?;
        let (target, value) = statement.split_once(" = ").filter(|(target, _)| target.contains("set "))?;
        let (call, end) = value.rsplit_once(')')?;
        let (list, statements) = match call.split_once(".append(") {
            Some((list, item)) => (list, format!("none %}}{{% set {list} = {list} + [{item}]")),
            None => call
                .strip_suffix(".pop(0")
                .map(|list| (list, format!("{list}[0] %}}{{% set {list} = {list}[1:]")))?,
        };
        // An assignment to another variable would only last until the end of its loop.
        let is_in_namespace = source.contains(&format!("{} = namespace(", list.split_once('.')?.0));
        is_in_namespace.then(|| format!("{before}{{%{target} = {statements}{end}"))
    };
    source.split_inclusive("%}").map(|piece| replace(piece).unwrap_or_else(|| piece.to_owned())).collect()
}

/// The variables of a template.
struct TemplateInput {
    /// The renderer takes the messages once, which saves a copy of the whole conversation.
    messages: RefCell<Option<Vec<Value>>>,
    tools: Option<TemplateValue>,
    arguments: HashMap<String, Value>,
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
