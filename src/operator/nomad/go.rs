//! Reimplements the parts of Go's standard library whose results Nomad's clients can observe.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;

/// Query parameters, parsed as in Go: pairs with a semicolon or an invalid escape are ignored.
pub(super) struct QueryParameters(Vec<(String, String)>);

impl QueryParameters {
    pub(super) fn parse(query: &str) -> Self {
        let pairs = query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';'));
        let decoded = pairs.filter_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((unescape(key, b' ')?, unescape(value, b' ')?))
        });
        Self(decoded.collect())
    }

    pub(super) fn all(&self, key: &str) -> Vec<&str> {
        self.0.iter().filter(|(found, _)| found == key).map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn first(&self, key: &str) -> Option<&str> {
        self.all(key).first().copied()
    }
}

/// Decodes the escapes of a path. Plus signs stay. Returns the path unchanged if an escape is
/// invalid.
pub(super) fn unescaped_path(path: &str) -> String {
    unescape(path, b'+').unwrap_or_else(|| path.to_owned())
}

fn unescape(text: &str, plus: u8) -> Option<String> {
    let mut bytes = text.bytes();
    let mut out = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'+' => plus,
            b'%' => {
                let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
                let value = digit(bytes.next())? * 16 + digit(bytes.next())?;
                u8::try_from(value).ok()?
            }
            byte => byte,
        });
    }
    Some(String::from_utf8_lossy(&out).into_owned())
}

/// Returns the canonical form of a path, without empty, `.` and `..` segments. Returns `None` if
/// the path is already canonical.
pub(super) fn canonical(path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let slash = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    let canonical = format!("/{}{slash}", parts.join("/"));
    (canonical != path).then_some(canonical)
}

/// Returns Go's error message if `text` is not a UUID.
pub(super) fn uuid_error(text: &str) -> Option<String> {
    if text.len() != 36 {
        return Some("uuid string is wrong length".to_owned());
    }
    let dashes = [8, 13, 18, 23];
    if dashes.iter().any(|&at| text.as_bytes()[at] != b'-') {
        return Some("uuid is improperly formatted".to_owned());
    }
    let digits = text.bytes().enumerate().filter(|(at, _)| !dashes.contains(at));
    let bad = digits.map(|(_, byte)| byte).find(|byte| !byte.is_ascii_hexdigit())?;
    let shown = match bad {
        b' '..=b'~' | 0xa1..=0xac | 0xae.. => format!(" '{}'", char::from(bad)),
        _ => String::new(),
    };
    Some(format!("encoding/hex: invalid byte: U+{bad:04X}{shown}"))
}

/// Returns Go's error message if `text` is not an IP address with a port.
pub(super) fn address_error(text: &str) -> Option<String> {
    let (host, port) = match text.rsplit_once(':') {
        None => return Some("not an ip:port".to_owned()),
        Some(("", _)) => return Some("no IP".to_owned()),
        Some((_, "")) => return Some("no port".to_owned()),
        Some((host, _)) if host.starts_with('[') && !host.ends_with(']') => {
            return Some("missing ]".to_owned());
        }
        Some(parts) => parts,
    };
    let bracketed = host.starts_with('[');
    let inner = if bracketed { &host[1..host.len() - 1] } else { host };
    let number = port.bytes().all(|byte| byte.is_ascii_digit()).then(|| port.parse::<u16>().ok());
    if number.flatten().is_none() {
        return Some(format!("invalid port {} parsing {}", quoted(port), quoted(text)));
    }
    let (address, zone) = inner.split_once('%').map_or((inner, None), |(a, z)| (a, Some(z)));
    match address.parse::<IpAddr>() {
        _ if zone == Some("") => {
            Some(format!("ParseAddr({}): zone must be a non-empty string", quoted(inner)))
        }
        Ok(IpAddr::V6(_)) if bracketed => None,
        Ok(IpAddr::V4(_)) if !bracketed && zone.is_none() => None,
        Ok(IpAddr::V6(_)) => Some(format!(
            "invalid ip:port {}, IPv6 addresses must be surrounded by square brackets",
            quoted(text)
        )),
        Ok(IpAddr::V4(_)) if bracketed => Some(format!(
            "invalid ip:port {}, square brackets can only be used with IPv6 addresses",
            quoted(text)
        )),
        _ => Some(format!("ParseAddr({}): unable to parse IP", quoted(inner))),
    }
}

/// Quotes a string as Go's `%q` does.
pub(super) fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{b}' => out.push_str("\\v"),
            '\u{c}' => out.push_str("\\f"),
            c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c if c.is_control() || is_format(c) => {
                out.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Returns whether `c` is an invisible character that could affect a terminal, or a space other
/// than U+0020.
fn is_format(c: char) -> bool {
    let other_space = c.is_whitespace() && c != ' ';
    other_space
        || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Parses a number, or returns Go's error message.
pub(super) fn parse_u64(text: &str) -> Result<u64, String> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let reason = if is_number { "value out of range" } else { "invalid syntax" };
    let error = || format!("strconv.ParseUint: parsing {}: {reason}", quoted(text));
    text.parse().ok().filter(|_| is_number).ok_or_else(error)
}

/// Returns the error of Go's JSON decoder for a value with a wrong type.
pub(super) fn cannot_decode(value: &Value, target: &str) -> String {
    let kind = match value {
        Value::Array(_) => "array",
        Value::Bool(_) => "bool",
        Value::Null => "null",
        Value::Number(_) => "number",
        Value::Object(_) => "object",
        Value::String(_) => "string",
    };
    format!("json: cannot unmarshal {kind} into Go {target}")
}

/// Parses a Go duration: an optional sign and numbers with units, or a plain zero. Returns
/// nanoseconds, or Go's error message.
pub(super) fn parse_duration(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {}", quoted(text));
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total = 0_u64;
    while !rest.is_empty() {
        let is_digit = |c: char| c.is_ascii_digit();
        let number = rest.find(|c| !is_digit(c) && c != '.').unwrap_or(rest.len());
        let (digits, after) = rest.split_at(number);
        if digits.matches('.').count() > 1 || !digits.contains(is_digit) {
            return Err(invalid());
        }
        let end = after.find(|c| is_digit(c) || c == '.').unwrap_or(after.len());
        let unit = match &after[..end] {
            "" => return Err(format!("time: missing unit in duration {}", quoted(text))),
            name => UNITS.iter().find(|(unit, _)| *unit == name).ok_or_else(|| {
                format!("time: unknown unit {} in duration {}", quoted(name), quoted(text))
            })?,
        };
        let added = nanos(digits, unit.1).and_then(|nanos| total.checked_add(nanos));
        total = added.ok_or_else(invalid)?;
        rest = &after[end..];
    }
    let total = i64::try_from(total).map_err(|_| invalid())?;
    Ok(if text.starts_with('-') { -total } else { total })
}

/// Multiplies a decimal number with the nanoseconds of a unit. Returns `None` if the result is too
/// large.
fn nanos(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()? };
    // More digits have no effect, because the longest unit has 13.
    let fraction = &fraction[..fraction.len().min(18)];
    let digits = if fraction.is_empty() { 0 } else { fraction.parse::<u128>().ok()? };
    let rest = digits * u128::from(unit) / 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    whole.checked_mul(unit)?.checked_add(u64::try_from(rest).ok()?)
}

/// Formats a duration as Go does, for example `1m30s` or `200ms`.
pub(super) fn format_duration(time: Duration) -> String {
    let nanos = time.as_nanos();
    let minutes = time.as_secs() / 60;
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => decimal(nanos, 1, "ns"),
        1_000..1_000_000 => decimal(nanos, 1_000, "µs"),
        1_000_000..1_000_000_000 => decimal(nanos, 1_000_000, "ms"),
        _ => {
            let seconds = decimal(nanos % 60_000_000_000, 1_000_000_000, "s");
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

/// Formats a time in a unit, without zeros at the end.
fn decimal(nanos: u128, unit: u128, name: &str) -> String {
    let text = format!("{}.{:09}", nanos / unit, nanos % unit * 1_000_000_000 / unit);
    format!("{}{name}", text.trim_end_matches('0').trim_end_matches('.'))
}

const UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_format_of_go() {
        let cases = [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5µs"),
            (27_291_304, "27.291304ms"),
            (200_000_000, "200ms"),
            (10_000_000_000, "10s"),
            (90_500_000_000, "1m30.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ];
        for (nanos, text) in cases {
            assert_eq!(format_duration(Duration::from_nanos(nanos)), text);
            assert_eq!(parse_duration(text), Ok(i64::try_from(nanos).unwrap()));
        }
        assert_eq!(parse_duration("-.5h1.000000000000000000001s"), Ok(-1_801_000_000_000));
        assert_eq!(parse_duration("0"), Ok(0));
    }

    #[test]
    fn errors_are_those_of_go() {
        let error = |text: &str| parse_duration(text).unwrap_err();
        for text in ["", "-", "abc", ".s", "1.2.3s", "9223372037s", "99999999999999999999s"] {
            assert_eq!(error(text), format!("time: invalid duration \"{text}\""));
        }
        assert_eq!(error("10"), "time: missing unit in duration \"10\"");
        assert_eq!(error("1d"), "time: unknown unit \"d\" in duration \"1d\"");
    }
}
