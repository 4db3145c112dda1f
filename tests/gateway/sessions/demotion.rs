//! Tests of the hints that demote the blocks of finished subagents and conversations.

use super::*;

#[tokio::test]
async fn the_blocks_of_a_finished_subagent_are_demoted_by_the_next_request() {
    let fixture = Fixture::start_with(1, WITH_NODES, |_: &str| Ok("Yes.".into())).await;
    let messages =
        json!([{ "role": "system", "content": "You help." }, { "role": "user", "content": "Look." }]);
    let body = json!({ "model": MODEL, "messages": messages }).to_string();
    let (parent, subagent) = (("x-claude-code-session-id", "s"), ("x-claude-code-agent-id", "a"));
    for headers in [&[parent, subagent][..], &[parent], &[parent]] {
        fixture.post(PATHS[0], body.clone(), headers).await;
    }
    let requests = fixture.engines[0].requests();
    let payload = |request: usize, action: usize| {
        payloads(&requests[request].body, "kv.demote").get(action).cloned().unwrap_or_default()
    };
    assert!(payload(0, 0)["token_start"].as_u64() > Some(0), "the instructions stay");
    assert_eq!(payload(1, 1), json!({ "previous": payload(0, 0)["request"] }));
    assert_eq!(payload(2, 1), Value::Null, "the parent has not ended");
}

#[tokio::test]
async fn the_blocks_of_ended_conversations_are_demoted() {
    let fixture = Fixture::start_with(1, WITH_NODES, |_: &str| Ok("Yes.".into())).await;
    let messages =
        json!([{ "role": "system", "content": "You help." }, { "role": "user", "content": "Summarize." }]);
    let body = json!({ "model": MODEL, "messages": messages }).to_string();
    for (header, is_demoted) in [("main", false), ("compaction", true)] {
        let headers = [("x-claude-code-request-class", header), ("x-claude-code-session-id", "s")];
        assert_eq!(fixture.post(PATHS[0], body.clone(), &headers).await.status, StatusCode::OK);
        let requests = fixture.engines[0].requests();
        let last = requests.last().expect("a request");
        let hint = &payloads(&last.body, "kv.demote")[0];
        // With `request`, the engine only remembers the blocks.
        assert_eq!(hint["request"].is_null(), is_demoted, "{hint}");
        if is_demoted {
            // Other sessions use the instructions.
            let start = last.prompt.find("Summarize.").expect("a user")
                - "<|im_start|><|im_end|><|im_start|>".len()
                + 3;
            assert_eq!(hint["token_start"], start);
        }
    }
}
