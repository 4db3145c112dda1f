//! The gateway between agents and inference engines.
//!
//! An agent sends the same growing prompt again and again. The gateway keeps that prompt's prefix byte-identical, sends each
//! request to the engine that has or can load most of it, and marks which blocks the store keeps. The engine renders the
//! prompt and parses the output, so the gateway never changes a response (INV-SAME).
//!
//! | module | contents |
//! |---|---|
//! | `protocols/` | requests, hints and responses for chat completions, Responses and Messages, and the conversation that they share |
//! | `sessions/` | what must stay the same between a session's requests |
//! | `model/` | a model's template and tokenizer, which predict its prompts |
//! | `placement/` | which engine serves a request, and when |
//! | `engines/` | the engines' HTTP interface |
//! | `fleet/` | which engines exist, and which models they serve |
//! | `tenants/` | keys and limits |
//! | `memory/` | memory budgets, and prompt erasure |
//! | `gateway/` | the request path through these modules |
//! | `server`, `startup/` | HTTP interface, settings and startup |

pub mod engines;
pub mod fleet;
pub mod gateway;
pub mod memory;
pub mod model;
pub mod placement;
pub mod protocols;
pub mod server;
pub mod sessions;
pub mod startup;
pub mod tenants;
