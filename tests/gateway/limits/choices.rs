//! Tests of requests with several choices, which count for all limits of their tenant.

use super::*;

const COMPLETIONS: &str = "/v1/completions";

async fn ask(fixture: &Fixture, key: &str, path: &str, mut body: Value) -> Reply {
    body["model"] = MODEL.into();
    if path != COMPLETIONS {
        body["messages"] = json!([{ "role": "user", "content": body["user"].as_str().unwrap_or("Well?") }]);
    }
    fixture.post(path, body.to_string(), &[("x-api-key", key)]).await
}

#[tokio::test]
async fn choices_that_alone_exceed_a_limit_reach_no_engine() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenants = tenant(&keys, "concurrent", "concurrent_requests = 1")
        + &tenant(&keys, "requests", "requests_per_minute = 100")
        + &tenant(&keys, "tokens", "tokens_per_minute = 1000");
    let fixture = Fixture::start_with(1, &tenants, answer).await;
    for (path, body, words) in [
        (PATHS[0], json!({ "n": 1_000, "max_tokens": 8_000 }), "the 1000 choices"),
        (PATHS[0], json!({ "n": 1_000 }), "the 1000 choices"),
        (PATHS[0], json!({ "n": "1000" }), "whole number"),
        (PATHS[0], json!({ "n": 1_000.0 }), "whole number"),
        (PATHS[0], json!({ "n": u64::MAX }), "ask for at most"),
        (COMPLETIONS, json!({ "prompt": "Well?", "n": 1, "best_of": 1_000 }), "the 1000 choices"),
        (
            COMPLETIONS,
            json!({ "prompt": "Well?", "n": 1_000, "max_tokens": 8_000, "max_completion_tokens": 1 }),
            "the 1000 choices",
        ),
        (COMPLETIONS, json!({ "prompt": vec!["Well?"; 50], "n": 20 }), "the 1000 choices"),
        (COMPLETIONS, json!({ "prompt": vec![[1, 2]; 1_000] }), "the 1000 choices"),
    ] {
        for key in ["concurrent", "requests", "tokens"] {
            let reply = ask(&fixture, key, path, body.clone()).await;
            assert_eq!(reply.status, StatusCode::BAD_REQUEST, "{key} {body}");
            assert!(reply.text.contains(words), "{key}: {}", reply.text);
        }
    }
    assert!(fixture.engines[0].requests().is_empty());

    let token_ids = json!({ "prompt": vec![1; 1_000] });
    assert_eq!(ask(&fixture, "concurrent", COMPLETIONS, token_ids).await.status, StatusCode::OK);
}

#[tokio::test]
async fn each_choice_counts_as_a_request_of_the_minute() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let fixture = Fixture::start_with(1, &tenant(&keys, "a", "requests_per_minute = 2"), answer).await;
    assert_eq!(ask(&fixture, "a", PATHS[0], json!({ "n": 2 })).await.status, StatusCode::OK);
    assert_eq!(status(&fixture, "a").await, Some(StatusCode::TOO_MANY_REQUESTS));
}

#[tokio::test]
async fn the_last_request_of_an_allowance_may_have_several_choices() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let fixture = Fixture::start_with(1, &tenant(&keys, "a", "requests_per_minute = 2"), answer).await;
    for choices in [1, 2] {
        assert_eq!(ask(&fixture, "a", PATHS[0], json!({ "n": choices })).await.status, StatusCode::OK);
    }
    assert_eq!(status(&fixture, "a").await, Some(StatusCode::TOO_MANY_REQUESTS));
}

#[tokio::test]
async fn running_choices_hold_their_places_and_their_tokens() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenants =
        tenant(&keys, "a", "concurrent_requests = 2") + &tenant(&keys, "b", "tokens_per_minute = 100");
    let fixture = Fixture::start_with(1, &tenants, answer).await;
    // The prompt alone is within the limit of tokens, and with the second choice far beyond it.
    let body = json!({ "user": format!("Wait{}", "!".repeat(60)), "n": 2, "max_tokens": 100 });

    let running = futures::future::join_all(["a", "b"].map(|key| ask(&fixture, key, PATHS[0], body.clone())));
    let checks = async {
        until(async || fixture.engines[0].requests().len() == 2).await;
        assert_eq!(status(&fixture, "b").await, Some(StatusCode::TOO_MANY_REQUESTS));
        let _waiting = send(&fixture, "a", "Well?");
        until_counts(&fixture, (2, 1)).await;
    };
    tokio::select! {
        replies = running => panic!("the engine never answers: {}", replies[0].text),
        () = checks => {}
    }
}
