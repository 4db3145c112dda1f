//! Comma-separated lists. White space around an item and empty items are ignored, so `a,b`, `a, b` and `a,b,` are equal.

use std::fmt::Display;

/// The items in one setting value. Without this alias, clap would treat the `Vec` as a repeated flag. A flag that may also be
/// repeated has the type `Vec<CommaList<T>>`.
pub type CommaList<T> = Vec<T>;

/// Returns the items of a list.
pub fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Returns a parser for a list that may be empty.
pub fn of<T, E: Display>(
    parse_item: fn(&str) -> Result<T, E>,
) -> impl Fn(&str) -> Result<CommaList<T>, String> + Clone + Send + Sync {
    move |text| split(text).map(|item| parse_item(item).map_err(|error| error.to_string())).collect()
}

/// Returns a parser for a list with at least one item. An empty value often comes from an unset variable in a script, and
/// must not silently select a default.
pub fn non_empty<T, E: Display>(
    parse_item: fn(&str) -> Result<T, E>,
) -> impl Fn(&str) -> Result<CommaList<T>, String> + Clone + Send + Sync {
    move |text| {
        let items = of(parse_item)(text)?;
        if items.is_empty() {
            return Err("the list is empty; name at least one item, or remove the setting".into());
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_empty_list_or_an_invalid_item_is_an_error() {
        assert_eq!(of(str::parse::<u8>)(" , "), Ok(Vec::new()));
        assert!(non_empty(str::parse::<u8>)(" , ").expect_err("no item").contains("empty"));
        assert!(of(str::parse::<u8>)("1, x").is_err());
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn every_spelling_has_the_same_items(
            items in prop::collection::vec(any::<u32>(), 1..8),
            separator in "[ \t]{0,2},[ ,\r\n]{0,3}",
            end in "[ ,\r\n]{0,3}",
        ) {
            let texts: Vec<String> = items.iter().map(u32::to_string).collect();
            prop_assert_eq!(non_empty(str::parse::<u32>)(&(texts.join(&separator) + &end)), Ok(items));
        }
    }
}
