//! Durations, such as `500ms`, `24h`, `1h 30min` or `7 days`. A plain number uses the setting's unit.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A duration setting's unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the units")]
pub enum TimeUnit {
    Milliseconds,
    Seconds,
    Days,
}

impl TimeUnit {
    const fn length(self) -> Duration {
        match self {
            Self::Milliseconds => Duration::from_millis(1),
            Self::Seconds => Duration::from_secs(1),
            Self::Days => Duration::from_secs(86_400),
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Milliseconds => "milliseconds",
            Self::Seconds => "seconds",
            Self::Days => "days",
        }
    }
}

/// Parses a duration. A plain number is interpreted in `unit`.
///
/// # Errors
/// The text is not a duration, or has the unit `M`, which could be minutes or months.
pub fn parse(text: &str, unit: TimeUnit) -> Result<Duration, String> {
    let text = text.trim();
    let invalid = || {
        format!(
            "{text:?} is not a duration; write a number of {}, or a number and a unit, such as 500ms, 90s, 24h or 7d",
            unit.name()
        )
    };
    if let Ok(count) = text.parse::<u64>() {
        return Ok(saturating_duration(u128::from(count) * unit.length().as_millis()));
    }
    if let Ok(count) = text.parse::<f64>() {
        return Duration::try_from_secs_f64(count * unit.length().as_secs_f64()).map_err(|_| invalid());
    }

    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("the M in {text:?} could mean minutes or months; write min or days"));
    }
    // The library would join the numbers in `1 5h`.
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_digit = |character: char| character.is_ascii_digit();
    if words.windows(2).any(|pair| pair[0].ends_with(is_digit) && pair[1].starts_with(is_digit)) {
        return Err(invalid());
    }
    humantime::parse_duration(&text.to_lowercase()).map_err(|_| invalid())
}

fn saturating_duration(milliseconds: u128) -> Duration {
    match u64::try_from(milliseconds / 1_000) {
        Ok(seconds) => Duration::from_secs(seconds) + Duration::from_millis((milliseconds % 1_000) as u64),
        Err(_) => Duration::MAX,
    }
}

/// Returns a parser for a setting that is a whole multiple of `unit` within `range`.
///
/// The parser rejects a fractional value. Rounding `500ms` to 0 seconds would disable many limits.
pub fn whole<T>(
    unit: TimeUnit,
    range: RangeInclusive<T>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: TryFrom<u128> + PartialOrd + std::fmt::Display + Clone + Send + Sync + 'static,
{
    move |text| {
        let nanoseconds = parse(text, unit)?.as_nanos();
        let unit_nanoseconds = unit.length().as_nanos();
        if !nanoseconds.is_multiple_of(unit_nanoseconds) {
            return Err(format!("use a whole number of {}", unit.name()));
        }
        match T::try_from(nanoseconds / unit_nanoseconds) {
            Ok(count) if range.contains(&count) => Ok(count),
            _ => Err(format!("use {} to {} {}", range.start(), range.end(), unit.name())),
        }
    }
}

/// Parses a setting that is any whole number of seconds.
///
/// # Errors
/// As [`whole`].
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    whole(TimeUnit::Seconds, 0..=u64::MAX)(text)
}

/// Parses a setting that is any whole number of milliseconds.
///
/// # Errors
/// As [`whole`].
pub fn parse_ms(text: &str) -> Result<u64, String> {
    whole(TimeUnit::Milliseconds, 0..=u64::MAX)(text)
}

/// Formats a duration in the largest unit that gives a value of at least two, such as `90 s` or `3 h`. From one to ten
/// seconds, the result has one decimal.
pub fn format(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    for (unit_seconds, unit) in [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")] {
        if seconds >= 2.0 * unit_seconds {
            return format!("{} {unit}", (seconds / unit_seconds).round());
        }
    }
    if duration < Duration::from_secs(1) {
        return format!("{} ms", duration.as_millis());
    }
    if seconds < 10.0 {
        return format!("{:.1} s", (seconds * 10.0).round() / 10.0);
    }
    format!("{} s", seconds.round())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_plain_number_has_the_unit_of_its_setting() {
        for text in ["86400", "86400.0", "24h", "24H", " 1 day\n", "1d", "23h 60min", "0.5d 12h"] {
            assert_eq!(parse_seconds(text), Ok(86_400), "{text}");
        }
        for text in ["1500", "1.5s", "1500 ms"] {
            assert_eq!(parse_ms(text), Ok(1_500), "{text}");
        }
        assert_eq!(whole(TimeUnit::Days, 1..=400)("2 weeks"), Ok(14));
        assert_eq!(parse("0.25", TimeUnit::Seconds), Ok(Duration::from_millis(250)));
        assert_eq!(parse_seconds(&u64::MAX.to_string()), Ok(u64::MAX));
    }

    #[test]
    fn ambiguous_and_invalid_durations_name_the_cause() {
        for (text, cause) in [
            ("", "not a duration"),
            ("-1", "not a duration"),
            ("NaN", "not a duration"),
            ("1,5h", "not a duration"),
            ("1:30", "not a duration"),
            ("5M", "minutes or months"),
            ("5M 1H", "minutes or months"),
            ("1 5h", "not a duration"),
            ("500ms", "whole number of seconds"),
            ("0.5", "whole number of seconds"),
            ("0", "use 1 to 3600 seconds"),
            ("2h", "use 1 to 3600 seconds"),
            ("99999999999", "use 1 to 3600 seconds"),
        ] {
            let error = whole(TimeUnit::Seconds, 1..=3_600u32)(text).expect_err(text);
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn printed_durations_are_accepted(bits in any::<u64>(), shift in 20..64u32) {
            let duration = Duration::from_millis(bits >> shift);
            let parsed = parse(&format(duration), TimeUnit::Days).expect("a printed duration");
            // The printed number is rounded to a whole one of at least 2, or to a tenth of a second.
            prop_assert!(parsed.abs_diff(duration) <= (duration / 4).max(Duration::from_millis(50)));
            prop_assert_eq!(parse(&format(parsed), TimeUnit::Days), Ok(parsed));
        }

        #[test]
        fn whole_numbers_are_exact(count in any::<u64>()) {
            prop_assert_eq!(parse_ms(&count.to_string()), Ok(count));
            prop_assert_eq!(parse_seconds(&format!("{count} s")), Ok(count));
        }
    }
}
