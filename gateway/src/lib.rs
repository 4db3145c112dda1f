//! The gateway between agents and inference engines.
//!
//! An agent sends the same growing prompt again and again. The gateway keeps the start of that prompt the same, byte by
//! byte, sends each request to the engine that has or can load most of it, and marks which blocks the store keeps. The
//! engine renders the prompt and parses the output, so the gateway changes no answer (INV-SAME).
//!
//! | module | contents |
//! |---|---|
//! | `protocols/` | requests, hints and answers of chat completions, Responses and Messages, and the conversation that they share |
//! | `sessions/` | what must stay the same between the requests of a session |
//! | `model/` | the template and the tokenizer of a model, which predict its prompts |
//! | `placement/` | the choice of an engine, and the moment for it |
//! | `engines/` | the HTTP interface of engines |
//! | `fleet/` | which engines exist, and which models they serve |
//! | `tenants/` | keys and limits |
//! | `memory/` | budgets of bytes, and the erasure of prompts |
//! | `gateway/` | the way of a request through these modules |
//! | `server`, `startup/` | HTTP interface, settings and start |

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
