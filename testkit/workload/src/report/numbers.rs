//! Number formatting for tables.

/// Formats a number with about four significant digits.
pub(super) fn format_number(value: f64) -> String {
    let magnitude = value.abs();
    if magnitude == 0.0 {
        "0".into()
    } else if magnitude >= 1_000.0 {
        format_integer(value.round() as i64)
    } else if magnitude >= 100.0 {
        format!("{value:.1}")
    } else if magnitude >= 1.0 {
        format!("{value:.2}")
    } else if magnitude >= 0.01 {
        format!("{value:.3}")
    } else {
        format!("{value:.2e}")
    }
}

/// Formats a number with about four significant digits, and a missing one as a dash.
pub(super) fn format_optional(value: Option<f64>) -> String {
    match value {
        Some(value) => format_number(value),
        None => "-".into(),
    }
}

/// Formats an integer with thousands separators.
pub(super) fn format_integer(value: i64) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        let remaining_digits = digits.len() - index;
        if index > 0 && remaining_digits.is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0 { format!("-{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_about_four_significant_digits() {
        let cases = [(0.0, "0"), (0.0123, "0.012"), (2.345, "2.35"), (123.45, "123.5"), (1e7, "10,000,000")];
        for (value, want) in cases {
            assert_eq!(format_number(value), want);
        }
        assert_eq!([format_integer(0), format_integer(-1_234), format_integer(999)], ["0", "-1,234", "999"]);
    }
}
