use super::*;
use clap::Parser;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    store: StoreArgs,
}

fn parse(arguments: &[&str]) -> Result<StoreArgs, clap::Error> {
    Cli::try_parse_from([&["store"], arguments].concat()).map(|cli| cli.store)
}

fn sample(bytes: u64, millis: u64, cpu_millis: u64) -> TransferSample {
    TransferSample { bytes, elapsed: Duration::from_millis(millis), cpu: Duration::from_millis(cpu_millis) }
}

fn case(operation: DeviceOperation, ours: Vec<TransferSample>, fio: Vec<TransferSample>) -> DeviceCase {
    DeviceCase { operation, block_bytes: 65_536, record_bytes: 69_632, depth: 8, ours, fio }
}

#[test]
fn invalid_options_are_refused() {
    for bad in [&["disk"][..], &["--rounds", "0"], &["--size", "much"], &["--block-bytes", "x"]] {
        assert!(parse(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn disk_usage_stays_within_the_size_option() {
    let dir = Path::new("/nowhere");
    for arguments in [&["--size", "4GiB"][..], &["--size", "2GiB"], &["--quick"]] {
        let args = parse(arguments).unwrap();
        assert!(2 * args.device_plan(dir).unwrap().file_bytes <= args.size());
    }
}

#[test]
fn a_case_is_compared_by_its_median_pair() {
    let ours = vec![sample(1_000, 1_000, 10), sample(100, 1_000, 20), sample(1_900, 1_000, 30)];
    let fio = vec![sample(1_000, 1_000, 10), sample(1_000, 1_000, 10), sample(1_000, 1_000, 10)];
    let found = Ok(Fio { version: "fio-3".into() });
    let figures = case_figures(&case(DeviceOperation::Get, ours, fio), &found);
    let [speed, processor] = figures.as_slice() else { panic!("{figures:?}") };
    assert_eq!((speed.name.as_str(), speed.peer_name.as_deref()), ("get, 64 KiB, depth 8", Some("fio-3")));
    assert_eq!((speed.ratio, speed.met), (Some(1.0), Some(true)));
    assert_eq!((processor.unit.as_str(), processor.goal), ("s per GB", None));
    assert!(processor.ratio > Some(1.0));
}

#[test]
fn puts_have_their_own_goal() {
    let held = |ours| {
        let case = case(DeviceOperation::Put, vec![sample(ours, 1_000, 1)], vec![sample(1_000, 1_000, 1)]);
        case_figures(&case, &Ok(Fio { version: String::new() }))[0].met
    };
    assert_eq!([held(900), held(899)], [Some(true), Some(false)]);
}

#[test]
fn without_fio_no_goal_is_evaluated() {
    let absent = Err("fio is not installed".to_owned());
    let figures = case_figures(&case(DeviceOperation::Get, vec![sample(1, 1, 1)], vec![]), &absent);
    let [speed, processor] = figures.as_slice() else { panic!("{figures:?}") };
    assert_eq!(speed.peer_name.as_deref(), Some("fio (absent: fio is not installed)"));
    assert!(speed.ours.is_some() && speed.met.is_none() && processor.peer.is_none());
}

#[test]
fn the_detail_has_every_sample() {
    let case = case(DeviceOperation::Get, vec![sample(2_000_000_000, 1_000, 500)], vec![]);
    let detail = detail(&[case]);
    assert_eq!(detail["cells"][0]["ours_gb_per_s_and_cpu_s_per_gb"][0], serde_json::json!([2.0, 0.25]));
    assert_eq!(detail["cells"][0]["fio_block_bytes"], 69_632);
}
