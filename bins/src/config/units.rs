//! Numbers, sizes, times, truth values and lists, as people write them in files and flags.

use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The items of a list with commas. Scripts leave spaces around them, and a comma at the end.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// What Go and YAML 1.1 read as true or false, in any case.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Ok(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

/// A whole number with a prefix for its base, such as `0x2710`. Go's flags take these.
fn with_radix(text: &str) -> Option<u64> {
    let mut prefixes = [("0x", 16), ("0o", 8), ("0b", 2)].into_iter();
    prefixes.find_map(|(prefix, radix)| {
        u64::from_str_radix(&text.strip_prefix(prefix)?.replace('_', ""), radix).ok()
    })
}

/// Splits a text into the number with which it begins, and the rest.
fn split_number(text: &str) -> (&str, &str) {
    if with_radix(text).is_some() {
        return (text, "");
    }
    let is_exponent =
        |at: usize| text[at + 1..].starts_with(|c: char| c.is_ascii_digit() || "+-".contains(c));
    let is_part = |(at, c): &(usize, char)| {
        c.is_ascii_digit() || "._+-".contains(*c) || (*c == 'e' && is_exponent(*at))
    };
    let (number, rest) =
        text.split_at(text.char_indices().find(|part| !is_part(part)).map_or(text.len(), |(at, _)| at));
    (number, rest.trim_start())
}

/// `number` times `unit`, and whether that was whole before it was rounded.
fn scaled(number: &str, unit: u64) -> Option<(u128, bool)> {
    let number = number.replace('_', "");
    if let Some(whole) = number.parse().ok().or_else(|| with_radix(&number)) {
        return Some((u128::from(whole) * u128::from(unit), true));
    }
    let product =
        number.parse::<f64>().ok().filter(|number| number.is_finite() && *number >= 0.0)? * unit as f64;
    Some((product.round() as u128, product.fract() == 0.0))
}

fn lowercase(text: &str) -> Result<String, String> {
    if text.contains(',') {
        return Err(format!("the comma in {text:?} is ambiguous; write 1.5 or 1500"));
    }
    Ok(text.trim().to_ascii_lowercase())
}

fn fitting<T: TryFrom<u64>>(text: &str, value: u128) -> Result<T, String> {
    let value = u64::try_from(value).ok().and_then(|value| value.try_into().ok());
    value.ok_or_else(|| format!("{text:?} is too large"))
}

/// A whole number, such as `10000`, `10_000` or `1e+04`. Templates write the last.
pub(crate) fn count<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    match scaled(&lowercase(text)?, 1) {
        Some((count, true)) => fitting(text, count),
        _ => Err(format!("{text:?} is not a whole number, 0 or greater")),
    }
}

/// A number of bytes, such as `1048576`, `64MiB` or `1.5 GB`.
pub(crate) fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let wrong = || format!("{text:?} is neither a number of bytes nor a size such as 64MiB");
    let lowercase = lowercase(text)?;
    let (number, unit) = split_number(&lowercase);
    let power = unit.chars().next().and_then(|prefix| "kmgt".find(prefix)).map(|at| at as u32 + 1);
    let unit_bytes = match (power, unit.get(1..)) {
        _ if matches!(unit, "" | "b" | "bytes") => 1,
        (Some(power), Some("i" | "ib")) => 1024_u64.pow(power),
        (Some(power), Some("b")) => 1000_u64.pow(power),
        (Some(_), Some("")) => {
            let prefix = unit.to_ascii_uppercase();
            return Err(format!(
                "{text:?} is ambiguous; write {number}{prefix}iB or {number}{prefix}B, or a number of bytes"
            ));
        }
        _ => return Err(wrong()),
    };
    match scaled(number, unit_bytes) {
        Some((bytes, is_whole)) if is_whole || unit_bytes > 1 => fitting(text, bytes),
        _ => Err(wrong()),
    }
}

/// A time such as `5s`, `1h30m` or `1.5 min`. A plain number counts in `plain`.
pub(crate) fn duration(text: &str, plain: Duration) -> Result<Duration, String> {
    let wrong = || format!("{text:?} is not a time such as 500ms, 5s or 1h30m");
    let lowercase = lowercase(text)?;
    let (mut rest, mut total_ns) = (lowercase.as_str(), 0_u128);
    loop {
        let (number, after) = split_number(rest);
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        let unit = match unit {
            "" if number == lowercase => plain,
            "ns" => Duration::from_nanos(1),
            "us" | "µs" | "μs" => Duration::from_micros(1),
            "ms" => MILLISECOND,
            "s" | "sec" | "second" | "seconds" => SECOND,
            "m" | "min" | "minute" | "minutes" => 60 * SECOND,
            "h" | "hour" | "hours" => 3600 * SECOND,
            "d" | "day" | "days" => 86_400 * SECOND,
            _ => return Err(wrong()),
        };
        let (ns, _) = scaled(number, fitting(text, unit.as_nanos())?).ok_or_else(wrong)?;
        (rest, total_ns) = (after.trim_start(), total_ns.saturating_add(ns));
        if rest.is_empty() {
            return Ok(Duration::new(
                fitting(text, total_ns / 1_000_000_000)?,
                (total_ns % 1_000_000_000) as u32,
            ));
        }
    }
}

/// A time as a whole number of `unit`.
fn duration_in<T: TryFrom<u64>>(text: &str, unit: Duration) -> Result<T, String> {
    let ns = duration(text, unit)?.as_nanos();
    if !ns.is_multiple_of(unit.as_nanos()) {
        return Err(format!("{text:?} is not a multiple of {unit:?}"));
    }
    fitting(text, ns / unit.as_nanos())
}

pub(crate) fn milliseconds<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    duration_in(text, MILLISECOND)
}

/// The same forms in a TOML file, for `deserialize_with`. A value may have quotes or not.
pub(crate) mod in_file {
    use super::{Deserialize, Deserializer, Error};

    pub(crate) fn read<'de, D: Deserializer<'de>, T>(
        value: D,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<T, D::Error> {
        match toml::Value::deserialize(value)? {
            toml::Value::String(text) => parse(&text),
            other => parse(&other.to_string()),
        }
        .map_err(Error::custom)
    }

    pub(crate) fn boolean<'de, D: Deserializer<'de>>(value: D) -> Result<bool, D::Error> {
        read(value, super::boolean)
    }

    pub(crate) fn count<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
        read(value, super::count)
    }

    pub(crate) fn bytes<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
        read(value, super::bytes)
    }

    pub(crate) fn milliseconds<'de, D: Deserializer<'de>>(value: D) -> Result<u64, D::Error> {
        read(value, super::milliseconds)
    }

    pub(crate) fn seconds<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
        read(value, |text| super::duration_in(text, super::SECOND))
    }

    /// One of several words, in any case.
    pub(crate) fn word<'de, D: Deserializer<'de>, E: clap::ValueEnum, T: From<E>>(
        value: D,
    ) -> Result<T, D::Error> {
        read(value, |text| {
            E::from_str(text.trim(), true).map(T::from).map_err(|_| {
                let known = E::value_variants().iter().filter_map(E::to_possible_value);
                let known: Vec<_> = known.map(|word| format!("`{}`", word.get_name())).collect();
                format!("unknown value `{text}`; known: {}", known.join(", "))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_can_be_written_in_many_ways() {
        for text in [
            "2097152",
            "2_097_152",
            "2.097152e+06",
            "2.097152E6",
            "2MiB",
            " 2 mib ",
            "2Mi",
            "2048KiB",
            "2.097152MB",
        ] {
            assert_eq!(bytes(text), Ok(2_u64 << 20), "{text}");
        }
        assert_eq!(bytes("18446744073709551615"), Ok(u64::MAX));
        for (text, expected) in [
            ("64M", "write 64MiB or 64MB"),
            ("1,024", "the comma"),
            ("1e30", "too large"),
            ("1.5", "neither a number"),
            ("-1", "neither a number"),
            ("MiB", "neither a number"),
            ("5s", "neither a number"),
            ("1ä", "neither a number"),
            ("", "neither a number"),
        ] {
            assert!(bytes::<u64>(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn a_time_can_be_written_in_many_ways() {
        for text in ["5400", "5.4e+03", "90m", "1h30m", "1H 30M", "1.5 hours", "5400000ms", "5400000000000ns"]
        {
            assert_eq!(duration(text, SECOND), Ok(5400 * SECOND), "{text}");
        }
        for text in ["", "x", "5x", "-1h", "m", "1h30", "1 2", "1:30", "1,5s", "1e400", "1e300h", "nan"] {
            assert!(duration(text, SECOND).is_err(), "{text}");
        }
        assert_eq!(milliseconds("0.1s"), Ok(100_u64));
        assert!(milliseconds::<u64>("500us").unwrap_err().contains("not a multiple of 1ms"));
    }

    #[test]
    fn a_count_is_whole() {
        assert_eq!((count("1e+04"), count("10000.0")), (Ok(10_000_u32), Ok(10_000_u32)));
        for text in ["1.5", "-1", "inf", "10k", "1e10"] {
            assert!(count::<u32>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn whole_numbers_can_have_the_prefixes_of_go() {
        assert_eq!(["0x2710", "0X27_10", "0o23420"].map(count::<u64>), [const { Ok(10_000) }; 3]);
        assert_eq!(["0x1B", "0b11", "0b"].map(bytes::<u64>), [Ok(27), Ok(3), Ok(0)]);
        assert_eq!(milliseconds::<u64>("0x3e8"), Ok(1_000));
        assert!(["0x", "0xg", "0b2", "-0x1"].map(count::<u64>).iter().all(Result::is_err));
    }
}
