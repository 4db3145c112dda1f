//! The paths `/tokenize` and `/detokenize`, with which an engine shows its prompts.

use std::sync::Arc;

use axum::http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{Engine, EngineBody, error_message};
use crate::protocols::chat::template_arguments;
use crate::protocols::{ApiError, ErrorKind, Protocol};

/// The fields of a request that `/tokenize` has too, besides the conversation and the arguments of the template.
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
    /// Returns the tokens of a prompt. `conversation` is as in [`EngineBody`], and `fields` are the other fields of the request.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: the engine does not answer in time. [`ErrorKind::InvalidRequest`]: it refuses the prompt.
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
        let mut sent: Map<String, Value> = PROMPT_FIELDS
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), fields.get(*name)?.clone())))
            .collect();
        sent.insert("model".into(), model.into());
        if !conversation.is_empty() {
            sent.insert("chat_template_kwargs".into(), template_arguments(fields).into());
        }
        let body = EngineBody { protocol: Protocol::Chat, fields: sent, conversation };
        Ok(self.post::<Tokenized>("/tokenize", body.to_json()).await?.tokens.into())
    }

    /// Returns the text of tokens.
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
        Ok(self.post::<Detokenized>("/detokenize", body.into()).await?.prompt)
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: Vec<u8>) -> Result<T, ApiError> {
        let failure = |kind, problem: &dyn std::fmt::Display| ApiError {
            message: format!("{path}: {problem:#}"),
            kind,
        };
        let (status, body) = self
            .ask(Method::POST, path, body)
            .await
            .map_err(|error| failure(ErrorKind::Overloaded, &error))?;
        match status {
            StatusCode::BAD_REQUEST => Err(ApiError::invalid(error_message(&String::from_utf8_lossy(&body)))),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                Err(failure(ErrorKind::Overloaded, &status))
            }
            _ => serde_json::from_slice(&body).map_err(|_| failure(ErrorKind::EngineFailed, &status)),
        }
    }
}
