//! The NCCL settings that Hearth uses as defaults, from all the places where NCCL reads them.
//!
//! *Source*: "Environment Variables" in NCCL's user guide, and its `src/misc/param.cc`.

use std::env;
use std::fs::read;
use std::path::PathBuf;
use std::sync::LazyLock;

/// Returns a setting's value from the environment, or else from the user's file, or else from `/etc/nccl.conf`. Returns
/// `None` if it is missing or empty.
pub(crate) fn read_setting(name: &str) -> Option<String> {
    static FILES: LazyLock<String> = LazyLock::new(read_files);
    let value = match env::var_os(name) {
        Some(value) => value.to_string_lossy().trim().to_owned(),
        None => find_value(&FILES, name)?.to_owned(),
    };
    if value.is_empty() { None } else { Some(value) }
}

/// Parses the number at the start of a value as C does, so also as hexadecimal or octal. Returns `None` if there is none.
pub(crate) fn parse_number(value: &str) -> Option<i64> {
    let (sign, unsigned) = match value.strip_prefix('-') {
        Some(unsigned) => (-1, unsigned),
        None => (1, value.strip_prefix('+').unwrap_or(value)),
    };
    let (radix, text) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let digits = text.split(|letter: char| !letter.is_digit(radix)).next()?;
    Some(sign * i64::from_str_radix(digits, radix).ok()?)
}

/// Returns the lines from the user's file, followed by those from the system file.
fn read_files() -> String {
    let user_file = match env::var_os("NCCL_CONF_FILE") {
        Some(path) if !path.is_empty() => Some(PathBuf::from(path)),
        _ => env::home_dir().map(|home| home.join(".nccl.conf")),
    };
    let mut lines = String::new();
    for path in user_file.into_iter().chain([PathBuf::from("/etc/nccl.conf")]) {
        lines.push_str(&String::from_utf8_lossy(&read(path).unwrap_or_default()));
        lines.push('\n');
    }
    lines
}

/// Returns the value in the first line `NAME=VALUE` with this name.
fn find_value<'a>(lines: &'a str, name: &str) -> Option<&'a str> {
    lines.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_with_the_whole_name_applies() {
        let lines = "#NCCL_IB_TC=1\nNCCL_IB_TCP=2\nNCCL_IB_TC=3\r\nNCCL_IB_HCA==mlx5_0\nNCCL_IB_TC=4";
        let values = ["NCCL_IB_TC", "NCCL_IB_HCA", "NCCL_IB_SL"].map(|name| find_value(lines, name));
        assert_eq!(values, [Some("3"), Some("=mlx5_0"), None]);
    }

    #[test]
    fn numbers_have_the_syntax_of_c() {
        for text in ["106", "+106", "0x6a", "0X6A", "0152", "106 # lossless"] {
            assert_eq!(parse_number(text), Some(106), "{text}");
        }
        assert_eq!(["0", "-1", "high", "0x", ""].map(parse_number), [Some(0), Some(-1), None, None, None]);
    }
}
