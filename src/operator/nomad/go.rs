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
        self.0.iter().filter(|(name, _)| name == key).map(|(_, value)| value.as_str()).collect()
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

/// Decodes percent escapes, and replaces each `+` by `plus`. Returns `None` for an invalid escape.
fn unescape(text: &str, plus: u8) -> Option<String> {
    let mut bytes = text.bytes();
    let mut out = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        match byte {
            b'+' => out.push(plus),
            b'%' => {
                let high = char::from(bytes.next()?).to_digit(16)?;
                let low = char::from(bytes.next()?).to_digit(16)?;
                out.push(u8::try_from(high * 16 + low).ok()?);
            }
            byte => out.push(byte),
        }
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
            ".." => {
                parts.pop();
            }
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
    if dashes.iter().any(|&index| text.as_bytes()[index] != b'-') {
        return Some("uuid is improperly formatted".to_owned());
    }

    let digits = text.bytes().enumerate().filter(|(index, _)| !dashes.contains(index));
    let bad = digits.map(|(_, byte)| byte).find(|byte| !byte.is_ascii_hexdigit())?;

    // Go also shows the character if it is printable in Latin-1.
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

    let is_valid_port =
        port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok();
    if !is_valid_port {
        return Some(format!("invalid port {} parsing {}", quoted(port), quoted(text)));
    }

    // Strip the brackets and the zone of an IPv6 address, as in `[fe80::1%eth0]`.
    let has_brackets = host.starts_with('[');
    let bare_host = if has_brackets { &host[1..host.len() - 1] } else { host };
    let (address, zone) = match bare_host.split_once('%') {
        Some((address, zone)) => (address, Some(zone)),
        None => (bare_host, None),
    };
    if zone == Some("") {
        return Some(format!("ParseAddr({}): zone must be a non-empty string", quoted(bare_host)));
    }

    match address.parse::<IpAddr>() {
        Ok(IpAddr::V6(_)) if has_brackets => None,
        Ok(IpAddr::V4(_)) if !has_brackets && zone.is_none() => None,
        Ok(IpAddr::V6(_)) => Some(format!(
            "invalid ip:port {}, IPv6 addresses must be surrounded by square brackets",
            quoted(text)
        )),
        Ok(IpAddr::V4(_)) if has_brackets => Some(format!(
            "invalid ip:port {}, square brackets can only be used with IPv6 addresses",
            quoted(text)
        )),
        // An IPv4 address with a zone, or no IP address at all.
        Ok(IpAddr::V4(_)) | Err(_) => {
            Some(format!("ParseAddr({}): unable to parse IP", quoted(bare_host)))
        }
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
    let reason = match text.parse() {
        Ok(number) if is_number => return Ok(number),
        Err(_) if is_number => "value out of range",
        _ => "invalid syntax",
    };
    Err(format!("strconv.ParseUint: parsing {}: {reason}", quoted(text)))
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

    // Add up the components, such as `1h` and `2.5m` in `1h2.5m`.
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total_nanos = 0_u64;
    while !rest.is_empty() {
        let (number, after_number) = split_while(rest, is_numeric);
        let has_digit = number.contains(|c: char| c.is_ascii_digit());
        if !has_digit || number.matches('.').count() > 1 {
            return Err(invalid());
        }

        let (unit, after_unit) = split_while(after_number, |c| !is_numeric(c));
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {}", quoted(text)));
        }
        let Some(&(_, nanos_per_unit)) = UNITS.iter().find(|(name, _)| *name == unit) else {
            return Err(format!(
                "time: unknown unit {} in duration {}",
                quoted(unit),
                quoted(text)
            ));
        };

        let component = nanos(number, nanos_per_unit).ok_or_else(invalid)?;
        total_nanos = total_nanos.checked_add(component).ok_or_else(invalid)?;
        rest = after_unit;
    }

    let total_nanos = i64::try_from(total_nanos).map_err(|_| invalid())?;
    Ok(if text.starts_with('-') { -total_nanos } else { total_nanos })
}

/// Splits `text` after the longest prefix whose characters all satisfy `predicate`.
fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    let end = text.find(|c| !predicate(c)).unwrap_or(text.len());
    text.split_at(end)
}

/// Multiplies a decimal number with the nanoseconds of a unit. Returns `None` if the result is too
/// large.
fn nanos(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()? };

    // Further digits have no effect, because the nanoseconds of the longest unit have 13 digits.
    let fraction = &fraction[..fraction.len().min(18)];
    let numerator = if fraction.is_empty() { 0 } else { fraction.parse::<u128>().ok()? };
    let denominator = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let fraction_nanos = u64::try_from(numerator * u128::from(unit) / denominator).ok()?;

    whole.checked_mul(unit)?.checked_add(fraction_nanos)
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
