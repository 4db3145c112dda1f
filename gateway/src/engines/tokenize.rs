//! The `/tokenize` and `/detokenize` endpoints, through which an engine exposes its rendered prompts.

use std::fmt::Display;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{Engine, EngineBody, error_message};
use crate::protocols::chat::template_arguments;
use crate::protocols::{ApiError, ErrorKind, Protocol};

/// The request fields that `/tokenize` also accepts, besides the conversation and the template arguments.
const PROMPT_FIELDS: [&str; 7] = [
    "prompt",
    "add_generation_prompt",
    "continue_final_message",
    "add_special_tokens",
    "chat_template",
    "media_io_kwargs",
    "mm_processor_kwargs",
];

impl Engine {
    /// Asks the engine to tokenize a prompt. `conversation` is the tools and messages as JSON, as in [`EngineBody`], and
    /// `fields` are the other fields in the client's request. Only fields that affect the prompt are sent.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: the engine does not respond in time. [`ErrorKind::InvalidRequest`]: it refuses the prompt.
    /// [`ErrorKind::EngineFailed`]: it does not have this path.
    pub async fn tokenize(
        &self,
        model: &str,
        conversation: &[u8],
        fields: &Map<String, Value>,
    ) -> Result<Arc<[u32]>, ApiError> {
        #[derive(Deserialize)]
        struct Tokenized {
            tokens: Vec<u32>,
        }
        let mut prompt_fields = Map::new();
        for name in PROMPT_FIELDS {
            if let Some(value) = fields.get(name) {
                prompt_fields.insert(name.to_owned(), value.clone());
            }
        }
        prompt_fields.insert("model".into(), model.into());
        if !conversation.is_empty() {
            prompt_fields.insert("chat_template_kwargs".into(), template_arguments(fields).into());
        }

        let body = EngineBody { protocol: Protocol::Chat, fields: prompt_fields, conversation };
        let answer: Tokenized = self.post("/tokenize", body.to_json()).await?;
        Ok(answer.tokens.into())
    }

    /// Decodes tokens to text.
    ///
    /// # Errors
    /// As [`tokenize`](Self::tokenize).
    pub async fn detokenize(&self, model: &str, tokens: &[u32]) -> Result<String, ApiError> {
        #[derive(Deserialize)]
        struct Detokenized {
            /// SGLang uses the second name.
            #[serde(alias = "text")]
            prompt: String,
        }
        let body = serde_json::json!({ "model": model, "tokens": tokens }).to_string();
        let answer: Detokenized = self.post("/detokenize", body.into()).await?;
        Ok(answer.prompt)
    }

    /// Posts a body and parses the response. Returns the same errors as [`tokenize`](Self::tokenize).
    async fn post<T: DeserializeOwned>(&self, path: &str, body: Vec<u8>) -> Result<T, ApiError> {
        let (status, answer) = match self.ask(Method::POST, path, body).await {
            Ok(response) => response,
            Err(error) => return Err(path_error(ErrorKind::Overloaded, path, error)),
        };
        match status {
            StatusCode::BAD_REQUEST => {
                let message = error_message(&String::from_utf8_lossy(&answer));
                Err(ApiError::invalid(message))
            }
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                Err(path_error(ErrorKind::Overloaded, path, status))
            }
            _ => {
                serde_json::from_slice(&answer).map_err(|_| path_error(ErrorKind::EngineFailed, path, status))
            }
        }
    }
}

fn path_error(kind: ErrorKind, path: &str, problem: impl Display) -> ApiError {
    ApiError { message: format!("{path}: {problem:#}"), kind }
}
