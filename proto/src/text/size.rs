//! Sizes in text form: `512MiB`, `1Gi`, `4096`.

/// Parses a size in bytes, with binary (`KiB`, `MiB`, `GiB`, `TiB`) or decimal (`KB`, `MB`, `GB`, `TB`) units. The units
/// of Kubernetes are the same without the `B`.
///
/// # Errors
/// A message that shows the expected format.
pub fn parse(text: &str) -> Result<u64, String> {
    parse_bytes(text.trim()).ok_or_else(|| {
        format!("{text:?} is not a size: write a number and a unit, such as 512MiB, 4GiB or 0")
    })
}

/// Parses a whole number with an optional unit, in any case, and returns the size in bytes. Returns `None` if the number
/// or the unit is invalid, or if the size has more than 64 bits.
fn parse_bytes(text: &str) -> Option<u64> {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digit_count);
    let number: u64 = number.parse().ok()?;
    let factor: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "ki" | "kib" => 1 << 10,
        "mi" | "mib" => 1 << 20,
        "gi" | "gib" => 1 << 30,
        "ti" | "tib" => 1 << 40,
        "k" | "kb" => 1_000,
        "m" | "mb" => 1_000_000,
        "g" | "gb" => 1_000_000_000,
        "t" | "tb" => 1_000_000_000_000,
        _ => return None,
    };
    number.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn sizes_accept_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("64KiB", 65_536),
            ("1 GiB", 1 << 30),
            ("2gb", 2_000_000_000),
            ("1Gi", 1 << 30),
            ("500M", 500_000_000),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for bad in ["", "GiB", "-1", "1.5GiB", "9XB", "99999999999TiB"] {
            assert!(parse(bad).expect_err(bad).contains("is not a size"), "{bad}");
        }
    }
}
