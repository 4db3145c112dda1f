//! Sizes and transfer rates.
//!
//! `KiB`, `MiB`, `GiB` and `TiB` are binary units, and `KB`, `MB`, `GB` and `TB` are decimal ones. As in Kubernetes, the `B`
//! is optional: `10G` is `10GB`, and `10Gi` is `10GiB`.

use bytesize::ByteSize;

/// Smallest number that counts as bytes without a unit. Other tools have settings in GiB or MiB, so a smaller number probably
/// has a missing unit.
const PLAIN_BYTES_MIN: u64 = 1 << 20;

/// Parses a size such as `512MiB`, `3.84 TB` or `0`, and returns bytes.
///
/// # Errors
/// The text is not a size, or is a small number without a unit.
pub fn parse(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.parse::<f64>().is_ok_and(|number| number > 0.0 && number < PLAIN_BYTES_MIN as f64) {
        return Err(format!("add a unit, as in {text}GiB, {text}MiB or {text}B"));
    }
    parse_bytes(text)
}

/// Parses a size for a setting whose name states the unit, such as `--block-bytes`. Any plain number counts as bytes.
///
/// # Errors
/// The text is not a size.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    // The library truncates fractional bytes, and 0 disables many limits.
    let number = text.trim_end_matches(['B', 'b', ' ']);
    let is_fraction_of_bytes = number.parse::<f64>().is_ok_and(|number| number.fract() != 0.0);
    match text.parse::<ByteSize>() {
        Ok(ByteSize::MAX) => Err(format!("{text:?} is too large; use less than 16EiB")),
        Ok(size) if !is_fraction_of_bytes => Ok(size.as_u64()),
        _ => Err(format!("{text:?} is not a size; write a number and a unit, such as 512MiB, 1.5TiB or 0")),
    }
}

/// Parses a transfer rate such as `2GiB`, `2GiB/s` or `100Gbit/s`, and returns bytes per second.
///
/// # Errors
/// The text is not a rate, or its unit could be bits or bytes, as in `100G` and `100Gb`.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let invalid = |_| format!("{text:?} is not a rate; add a unit, as in 2GiB/s or 100Gbit/s");
    let amount = ["/s", "/sec", "ps"].iter().find_map(|period| text.strip_suffix(period)).unwrap_or(text);
    let bit_units = ["bit", "bits", "Bit", "Bits"];
    if let Some(bits) =
        text.strip_suffix("bps").or_else(|| bit_units.iter().find_map(|unit| amount.strip_suffix(unit)))
    {
        return Ok(parse(bits).map_err(invalid)?.div_ceil(8));
    }

    let bytes = parse(amount).map_err(invalid)?;
    // `100G` and `100Gb` are the usual names of a NIC's speed in bits.
    if amount.ends_with(char::is_alphabetic) && !amount.ends_with(['B', 'i']) {
        let number = amount.trim_end_matches('b');
        return Err(format!("{text:?} could mean bits or bytes; write {number}bit/s or {number}B/s"));
    }
    Ok(bytes)
}

/// Parses an amount per day such as `8TiB` or `8TiB/day`, and returns bytes.
///
/// # Errors
/// As [`parse`].
pub fn parse_per_day(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let amount = ["/day", "/d", "per day"].iter().find_map(|period| text.strip_suffix(period));
    if text.ends_with("/s") {
        return Err("write the bytes per day, such as 8TiB/day".into());
    }
    parse(amount.unwrap_or(text))
}

/// Formats bytes with a binary unit and one decimal, such as `533.0 GiB`.
pub fn format(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats bytes per second, such as `2.0 GiB/s`.
pub fn format_rate(bytes_per_second: u64) -> String {
    format!("{}/s", format(bytes_per_second))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_have_their_documented_values() {
        for (text, bytes) in [
            ("0", 0),
            ("4096B", 4096),
            ("1048576", 1 << 20),
            ("64KiB", 65_536),
            (" 1 GiB\r\n", 1 << 30),
            ("2gb", 2_000_000_000),
            ("10G", 10_000_000_000),
            ("10GB", 10_000_000_000),
            ("1Gi", 1 << 30),
            ("500M", 500_000_000),
            ("1.5TiB", 3 << 39),
            ("3.84TB", 3_840_000_000_000),
            ("533.0 GiB", 533 << 30),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        assert_eq!(parse_bytes("4096"), Ok(4096));
        for text in ["8TiB", "8TiB/day", "8.0 TiB per day"] {
            assert_eq!(parse_per_day(text), Ok(8 << 40), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_invalid_sizes_name_the_cause() {
        for bad in ["", "GiB", "-1", "1,5GiB", "9XB", "NaN", "inf", "2000000.5", "0.4B"] {
            assert!(parse(bad).expect_err(bad).contains("is not a size"), "{bad}");
        }
        for plain in ["8", "500", "0.5", "1048575"] {
            assert!(parse(plain).expect_err(plain).contains(&format!("add a unit, as in {plain}GiB")));
        }
        assert!(parse("99999999999TiB").expect_err("an overflow").contains("too large"));
        assert!(parse_bytes("0.5").is_err());
    }

    #[test]
    fn rates_distinguish_bits_from_bytes() {
        for text in ["100Gbit", "100 Gbit/s", "100Gbps", "12.5GB", "12.5 GB/s", "12.5GBps", "100GBit/s"] {
            assert_eq!(parse_rate(text), Ok(12_500_000_000), "{text}");
        }
        assert_eq!(parse_rate("2Gi"), Ok(2 << 30));
        for text in ["100G", "100Gb", "100Gb/s", "100Gb/sec"] {
            assert!(parse_rate(text).expect_err(text).ends_with("write 100Gbit/s or 100GB/s"), "{text}");
        }
        assert!(parse_rate("100/s").expect_err("no unit").contains("add a unit"));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn printed_sizes_and_rates_are_accepted(bits in any::<u64>(), shift in 1..64u32) {
            let bytes = bits >> shift;
            let parsed = parse(&format(bytes)).expect("a printed size");
            // The printed number is at least 1.0, and is rounded to a tenth.
            prop_assert!(parsed.abs_diff(bytes) <= bytes / 20 + 1);
            prop_assert_eq!(format(parsed), format(bytes));
            prop_assert_eq!(parse_rate(&format_rate(bytes)), Ok(parsed));
        }
    }
}
