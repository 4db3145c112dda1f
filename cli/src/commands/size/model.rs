//! A model's KV cache size, from its shape or its Hugging Face `config.json`.

use serde_json::Value;

/// Keys with these prefixes describe recurrent states or additional caches, whose size depends on the engine.
const UNSUPPORTED_KEYS: [&str; 5] =
    ["mamba_", "ssm_", "linear_", "hybrid_override_pattern", "index_head_dim"];
/// Values of `layer_types` for layers with keys and values. Sliding windows count in full, which is an upper bound.
const ATTENTION_LAYERS: [&str; 3] = ["full_attention", "sliding_attention", "chunked_attention"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KvShape {
    pub(super) layers: u32,
    pub(super) kv_heads: u32,
    /// Numbers that one head stores for a token: a key and a value, or one latent vector.
    pub(super) head_values: u64,
}

impl KvShape {
    /// Reads the shape from the content of a `config.json`.
    ///
    /// # Errors
    /// The reason why the shape is unknown.
    pub(super) fn from_config(config: &Value) -> Result<Self, String> {
        // Multimodal models nest their language model.
        let config = config.get("text_config").unwrap_or(config);
        if let Some(name) = find_unsupported(config) {
            return Err(format!("the model has {name:?}, so the size of its cache depends on the engine"));
        }
        let layers = required_number(config, "num_hidden_layers", "n_layer")?;

        // Latent attention stores one vector for all heads.
        if let Some(latent_rank) = positive_number(config, "kv_lora_rank") {
            let rotary_size = positive_number(config, "qk_rope_head_dim").unwrap_or(0);
            let head_values = u64::from(latent_rank) + u64::from(rotary_size);
            return Ok(Self { layers, kv_heads: 1, head_values });
        }

        let heads = required_number(config, "num_attention_heads", "n_head")?;
        let head_size = match positive_number(config, "head_dim") {
            Some(size) => size,
            None => required_number(config, "hidden_size", "n_embd")?.div_ceil(heads),
        };
        let kv_heads = match positive_number(config, "num_key_value_heads") {
            Some(kv_heads) => kv_heads,
            None if config["multi_query"] == true => 1,
            None => heads,
        };
        Ok(Self { layers, kv_heads, head_values: 2 * u64::from(head_size) })
    }

    /// Bytes that all tensor-parallel ranks together store for a token. Ranks with the same head store it once.
    pub(super) fn token_bytes(&self, value_bytes: u8) -> f64 {
        f64::from(self.layers) * f64::from(self.kv_heads) * self.head_values as f64 * f64::from(value_bytes)
    }
}

/// Returns the first key or layer type in a `config.json` which shows that the model caches more than attention keys and
/// values, such as recurrent states. The size of such a cache cannot be derived from the file.
fn find_unsupported(config: &Value) -> Option<&str> {
    for key in config.as_object()?.keys() {
        if UNSUPPORTED_KEYS.iter().any(|start| key.starts_with(start)) {
            return Some(key);
        }
    }
    let layer_types = config["layer_types"].as_array()?;
    layer_types.iter().filter_map(Value::as_str).find(|layer_type| !ATTENTION_LAYERS.contains(layer_type))
}

/// Returns the positive number under `key`, or else under `alias`, which other families of models use.
fn required_number(config: &Value, key: &str, alias: &str) -> Result<u32, String> {
    if let Some(number) = positive_number(config, key) {
        return Ok(number);
    }
    positive_number(config, alias).ok_or_else(|| format!("{key:?} is not a positive number"))
}

fn positive_number(config: &Value, key: &str) -> Option<u32> {
    let number = u32::try_from(config[key].as_u64()?).ok()?;
    if number > 0 { Some(number) } else { None }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn known_models_have_their_published_sizes() {
        let llama_70b = json!({
            "num_hidden_layers": 80, "num_attention_heads": 64, "num_key_value_heads": 8, "hidden_size": 8192,
        });
        let qwen3_32b = json!({
            "num_hidden_layers": 64, "num_attention_heads": 64, "num_key_value_heads": 8, "hidden_size": 5120,
            "head_dim": 128,
        });
        let deepseek_v3 = json!({
            "num_hidden_layers": 61, "num_attention_heads": 128, "num_key_value_heads": 128, "kv_lora_rank": 512,
            "qk_rope_head_dim": 64,
        });
        for (config, bytes) in [
            (&llama_70b, 327_680),
            (&json!({ "text_config": llama_70b }), 327_680),
            (&qwen3_32b, 262_144),
            (&deepseek_v3, 70_272),
            (&json!({ "n_layer": 12, "n_head": 12, "n_embd": 768 }), 36_864),
        ] {
            assert_eq!(KvShape::from_config(config).unwrap().token_bytes(2), f64::from(bytes), "{config}");
        }
    }

    #[test]
    fn unknown_shapes_are_refused_instead_of_guessed() {
        for (config, reason) in [
            (json!([]), "num_hidden_layers"),
            (json!({ "num_hidden_layers": 2, "num_attention_heads": 0 }), "num_attention_heads"),
            (json!({ "num_hidden_layers": 2, "mamba_d_state": 16 }), "mamba_d_state"),
            (json!({ "layer_types": ["full_attention", "conv"] }), "conv"),
        ] {
            let error = KvShape::from_config(&config).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
