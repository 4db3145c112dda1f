//! Tests of the budgets of bytes. They take a budget away or read its count, and measure neither time nor memory.

use hearth_gateway::memory::{GatewayMemory, MemoryUse};

use super::*;

fn memory(fixture: &Fixture) -> Arc<GatewayMemory> {
    let tenant = fixture.gateway().policy().tenants.find("").expect("no key is needed");
    Arc::clone(&tenant.gateway_memory)
}

fn document(number: usize) -> String {
    format!("{number} {}", "word ".repeat(60_000))
}

#[tokio::test]
async fn short_prompts_and_new_turns_of_long_conversations_pass_waiting_documents() {
    let fixture = Fixture::start(1, answer).await;
    let mut messages = vec![json!({ "role": "user", "content": document(0) })];
    let first = fixture.ask(PATHS[0], &json!({ "model": MODEL, "messages": messages })).await;
    messages.push(first.json()["choices"][0]["message"].clone());
    messages.push(json!({ "role": "user", "content": "And?" }));

    let memory = memory(&fixture);
    let longest_prompt = memory.preparation.enter("default", 1.0, usize::MAX);
    assert!(longest_prompt.is_started());
    let documents: Vec<_> = (1..=3).map(|number| send(&fixture, "", &document(number))).collect();
    until(async || memory.preparation.waiting_count() == documents.len()).await;

    let short = send(&fixture, "", "Well?");
    let next_turn = json!({ "model": MODEL, "messages": messages });
    let next_turn = fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).json(&next_turn);
    let next_turn = tokio::spawn(next_turn.send());
    until(async || short.is_finished() && next_turn.is_finished()).await;
    assert_eq!(fixture.engines[0].requests().len(), 3, "no document has reached the engine");

    documents[0].abort();
    until(async || memory.preparation.waiting_count() == 2).await;
    drop(longest_prompt);
    until(async || fixture.engines[0].requests().len() == 5).await;
    until(async || memory.requests.used_bytes() == 0).await;
}

#[tokio::test]
async fn running_and_waiting_requests_hold_their_bytes_until_they_end() {
    let fixture = Fixture::start_with(1, "engine_requests = 1", answer).await;
    let memory = memory(&fixture);
    let text = "Wait ".repeat(20_000);
    let running = send(&fixture, "", &text);
    until_counts(&fixture, (1, 0)).await;
    let request_bytes = memory.requests.used_bytes();
    // The request has its text twice, and this model has a token of four bytes for each byte.
    assert!(request_bytes > 6 * text.len(), "{request_bytes}");
    // Commas within a text are no JSON values.
    let waiting = send(&fixture, "", &text.replace(' ', ","));
    until_counts(&fixture, (1, 1)).await;
    assert_eq!(memory.requests.used_bytes(), 2 * request_bytes);

    let mut others = memory.requests.open("default", 1.0);
    let capacity_bytes = memory.bytes_for(MemoryUse::Requests);
    others.resize(capacity_bytes - 2 * request_bytes).expect("the rest is free");
    let refused = fixture.post(PATHS[0], question("Well?"), &[]).await;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers.contains_key("retry-after"));

    drop(others);
    running.abort();
    waiting.abort();
    until(async || memory.requests.used_bytes() == 0).await;
}

#[tokio::test]
async fn a_short_request_is_charged_for_the_stored_conversation_that_it_continues() {
    let fixture = Fixture::start(1, answer).await;
    let memory = memory(&fixture);
    let text = document(0);
    let first = fixture.ask(PATHS[1], &json!({ "model": MODEL, "input": text })).await.json();
    until(async || memory.requests.used_bytes() == 0).await;

    let body = json!({ "model": MODEL, "input": "Wait", "previous_response_id": first["id"] });
    let _running =
        tokio::spawn(fixture.client.post(format!("{}{}", fixture.address, PATHS[1])).json(&body).send());
    until_counts(&fixture, (1, 0)).await;
    assert!(memory.requests.used_bytes() > 6 * text.len());
}

#[tokio::test]
async fn a_large_answer_needs_free_memory_and_is_not_computed_again_without_it() {
    let fixture = Fixture::start(2, |_: &str| Ok("word ".repeat(1 << 20))).await;
    let memory = memory(&fixture);
    let mut others = memory.requests.open("default", 1.0);
    others.resize(memory.bytes_for(MemoryUse::Requests) - (1 << 20)).expect("all is free");

    assert_eq!(status(&fixture, "").await, Some(StatusCode::SERVICE_UNAVAILABLE));
    assert_eq!(fixture.engines.iter().map(|engine| engine.requests().len()).sum::<usize>(), 1);

    drop(others);
    assert_eq!(status(&fixture, "").await, Some(StatusCode::OK));
    until(async || memory.requests.used_bytes() == 0).await;
}
