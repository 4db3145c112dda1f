//! Tests of clients that read slowly, stop reading or disconnect.

use tokio::io::AsyncWriteExt;

use super::*;

/// Returns the bytes that the kernel holds for both ends of all connections to the port at the end of `url`.
///
/// Source: the columns of `/proc/net/tcp` in proc_net(5). The result may lack a connection if others end meanwhile.
fn count_socket_bytes(url: &str) -> usize {
    let (_, port) = url.rsplit_once(':').expect("the address has a port");
    let suffix = format!(":{:04X}", port.parse::<u16>().expect("a port"));
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");

    let mut bytes = 0;
    for line in table.lines().skip(1) {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, _, queues, ..] = columns[..] else { panic!("{line} is no socket") };
        if local.ends_with(&suffix) || remote.ends_with(&suffix) {
            for queue in queues.split(':') {
                bytes += usize::from_str_radix(queue, 16).expect("a hexadecimal size");
            }
        }
    }
    bytes
}

#[tokio::test]
async fn slow_clients_and_silent_engines_do_not_affect_others() {
    /// The JSON of an event has this length, without its framing.
    const EVENT_BYTES_MIN: usize = 149;
    /// The long answer has 285,000 events.
    const BUFFERED_EVENTS_MAX: usize = 20_000;

    let answer = |prompt: &str| {
        Ok(match prompt {
            _ if prompt.contains("Novel") => "word ".repeat(400_000),
            _ if prompt.contains("Silence") => format!("Well{HANG}"),
            _ => "Yes.".into(),
        })
    };
    let fixture = Fixture::start(1, answer).await;
    let ask = |text: &str| {
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": text }], "stream": true })
            .to_string()
    };
    let url = format!("{}{}", fixture.address, PATHS[0]);
    let mut waiting = Vec::new();
    for text in ["Novel", "Silence"] {
        let response = fixture.client.post(&url).body(ask(text)).send().await.expect("the gateway answers");
        let mut events = response.bytes_stream();
        events.next().await.expect("an event").expect("a connection");
        waiting.push(events);
    }
    // The engine stops when all buffers are full.
    let mut sent_events = 0;
    until(async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let earlier_events = sent_events;
        sent_events = fixture.engines[0].sent.load(Ordering::Relaxed);
        sent_events == earlier_events
    })
    .await;
    // The kernel enlarges the buffers of sockets as it likes, to tens of megabytes. Only the other events are the gateway's.
    until(async || {
        let socket_bytes = count_socket_bytes(&fixture.addresses[0]) + count_socket_bytes(&fixture.address);
        eprintln!("the engine has sent {sent_events} events, and the sockets hold {socket_bytes} bytes");
        sent_events < socket_bytes / EVENT_BYTES_MIN + BUFFERED_EVENTS_MAX
    })
    .await;
    assert_eq!(fixture.post(PATHS[0], ask("Well?"), &[]).await.status, StatusCode::OK);
}

#[tokio::test]
async fn a_client_that_stops_reading_releases_its_engine() {
    let answer = async |request: Received| {
        let event =
            format!("data: {}\n\n", json!({ "choices": [{ "delta": { "content": "word ".repeat(800) } }] }));
        if request.body["seed"] == 13 { endless(event).into_response() } else { yes() }
    };
    let engines = RawEngines::start(1, "engine_requests = 1", plain, answer).await;
    let Fixture { client, address, .. } = &engines.gateway;
    let body = question(json!({ "seed": 13, "stream": true }));
    let unread = client.post(format!("{address}{}", PATHS[0])).json(&body).send().await.expect("an answer");
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
    let text = unread.text().await.expect("a complete stream");
    let last = text.lines().rfind(|line| line.starts_with("data: {")).expect("an event");
    assert!(last.contains("too slowly"), "{last}");
}

#[tokio::test]
async fn a_client_that_disconnects_cancels_the_work_of_its_engine() {
    // Each answer holds a reference until the gateway closes its connection. The seed is the number of its tokens.
    let running = Arc::new(());
    let counter = Arc::downgrade(&running);
    let answer = move |request: Received| {
        let (running, tokens) = (counter.upgrade(), request.body["seed"].as_u64().expect("a seed"));
        let event = format!("data: {}\n\n", json!({ "choices": [{ "delta": { "content": "word " } }] }));
        let parts = futures::stream::repeat(event).take(tokens as usize).chain(futures::stream::pending());
        let parts = parts.map(move |part| running.as_ref().map(|_| part).ok_or("the test has ended"));
        std::future::ready(Body::from_stream(parts).into_response())
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let address = engines.gateway.address.trim_start_matches("http://");
    for (is_streamed, tokens) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        let body = question(json!({ "seed": tokens, "stream": is_streamed })).to_string();
        let head = format!("POST {} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}", PATHS[0], body.len());
        let mut client = tokio::net::TcpStream::connect(address).await.expect("the gateway listens");
        client.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.expect("the request is sent");
        until(async || Arc::strong_count(&running) == 2).await;
        drop(client);
        until(async || Arc::strong_count(&running) == 1).await;
    }
}
