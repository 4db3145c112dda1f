use clap::Parser;
use hearth_proto::router::{Chain, PlacePromptRequest, StoredChain, Urgency};

use super::*;
use crate::args::{Arguments, Command};

fn parse(line: &[&str]) -> Result<Command, String> {
    let line = ["hearth"].iter().chain(line);
    Arguments::try_parse_from(line).map(|arguments| arguments.command).map_err(|error| error.to_string())
}

fn parse_chain(flags: &[&str]) -> Result<Chain, String> {
    match parse(&[&["lookup", "--model", "m"], flags].concat())? {
        Command::Lookup(args) => args.chain.chain().map_err(|error| error.to_string()),
        other => panic!("not a lookup: {other:?}"),
    }
}

fn parse_place(flags: &[&str]) -> Result<PlacePromptRequest, String> {
    match parse(&[&["place", "--model", "m", "--tokens", "1,2"], flags].concat())? {
        Command::Place(args) => args.request().map_err(|error| error.to_string()),
        other => panic!("not a place: {other:?}"),
    }
}

#[test]
fn a_chain_accepts_exactly_one_kind_of_name() {
    let base = Chain { model: "m".into(), ..Chain::default() };
    assert_eq!(parse_chain(&["--tokens", "1,2"]), Ok(Chain { token_ids: vec![1, 2], ..base.clone() }));
    let hashes = Chain { seq_hashes: vec![u64::MAX, 255], ..base.clone() };
    assert_eq!(parse_chain(&["-1", "0xff"]), Ok(hashes));
    assert_eq!(parse_chain(&["--block-hashes", "3"]), Ok(Chain { block_hashes: vec![3], ..base.clone() }));

    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "[7, 8]").expect("writable");
    let path = file.path().to_str().expect("a printable path");
    assert_eq!(parse_chain(&["--tokens-file", path]), Ok(Chain { token_ids: vec![7, 8], ..base.clone() }));
    assert_eq!(parse_chain(&["--seq-hashes-file", path]), Ok(Chain { seq_hashes: vec![7, 8], ..base }));

    for (flags, message) in [
        (&[][..], "required"),
        (&["--tokens", "1", "--block-hashes", "2"], "cannot be used with"),
        (&["--tokens", "1", "2"], "cannot be used with"),
        (&["--tokens", "-1"], "--tokens"),
        (&["0xfg"], "not a 64-bit hash"),
        (&["--tokens", "1", "--prefix-hashes", "0011223344556677"], "--layout"),
    ] {
        let error = parse_chain(flags).expect_err("the arguments are invalid");
        assert!(error.contains(message), "{flags:?}: {error}");
    }
}

#[test]
fn a_chain_has_its_tenant_layout_and_salts() {
    let layout = "ab".repeat(32);
    let flags = [
        "--tenant",
        "t",
        "--lora",
        "l",
        "--block-size",
        "16",
        "--additional-salt",
        "s",
        "--cache-salt",
        "c",
        "--tokens",
        "1",
        "--prefix-hashes",
        "0011223344556677,8899aabbccddeeff",
        "--layout",
        &layout,
    ];
    let stored = StoredChain {
        layout_id: vec![0xab; 32].into(),
        prefix_hashes: [0x0011_2233_4455_6677_u64, 0x8899_aabb_ccdd_eeff]
            .map(|hash| hash.to_be_bytes().to_vec().into())
            .into(),
    };
    let expected = Chain {
        model: "m".into(),
        tenant: "t".into(),
        lora: "l".into(),
        block_size: 16,
        additional_salt: "s".into(),
        token_ids: vec![1],
        cache_salt: "c".into(),
        stored: Some(stored),
        ..Chain::default()
    };
    assert_eq!(parse_chain(&flags), Ok(expected));
    let named = parse_chain(&["1", "--layout", "raw"]).expect("the arguments are valid");
    assert_eq!(
        named.stored.map(|stored| stored.layout_id[..].to_vec()),
        Some(derive_raw_layout("raw").0.to_vec())
    );
}

#[test]
fn place_reserves_nothing_without_the_flag() {
    let default_request = parse_place(&[]).expect("the arguments are valid");
    assert!(default_request.dry_run && !default_request.explain && default_request.request_id.is_empty());
    let id = "AB".repeat(16);
    let flags = [
        "--reserve",
        "--explain",
        "--request-id",
        &id,
        "--urgency",
        "background",
        "--session",
        "s",
        "--output-tokens",
        "0",
        "--instances",
        "a,b",
    ];
    let expected = PlacePromptRequest {
        chain: default_request.chain,
        request_id: id.to_lowercase(),
        output_tokens: Some(0),
        urgency: Urgency::Background.into(),
        session: "s".into(),
        instances: vec!["a".into(), "b".into()],
        explain: true,
        dry_run: false,
        ..PlacePromptRequest::default()
    };
    assert_eq!(parse_place(&flags), Ok(expected));
    for (flags, message) in
        [(["--request-id", "12"], "32 hexadecimal digits"), (["--urgency", "soon"], "background")]
    {
        let error = parse_place(&flags).expect_err("the arguments are invalid");
        assert!(error.contains(message), "{flags:?}: {error}");
    }
}
