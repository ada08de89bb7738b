//! The formats of Go that Nomad's clients send and expect: queries, paths, addresses and durations.

use std::net::SocketAddr;
use std::time::Duration;

use percent_encoding::percent_decode_str;

pub(super) struct QueryParameters(Vec<(String, String)>);

impl QueryParameters {
    pub(super) fn parse(query: &str) -> Self {
        // Nomad ignores a malformed pair, which decides the status of some requests.
        let pairs = query.split('&').filter(|pair| !pair.contains(';') && has_valid_escapes(pair));
        let decoded = pairs.flat_map(|pair| form_urlencoded::parse(pair.as_bytes()).into_owned());
        Self(decoded.collect())
    }

    pub(super) fn all(&self, key: &str) -> Vec<&str> {
        self.0.iter().filter(|(name, _)| name == key).map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn first(&self, key: &str) -> Option<&str> {
        self.all(key).first().copied()
    }
}

fn has_valid_escapes(text: &str) -> bool {
    let begins_with_byte =
        |text: &str| text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(begins_with_byte)
}

pub(super) fn unescaped_path(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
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

/// Returns the reason if `text` is not an IP address with a port.
pub(super) fn address_error(text: &str) -> Option<String> {
    // Go also accepts a name as the zone of an IPv6 address, as in `[fe80::1%eth0]:4647`.
    let zone = text.split_once('%').and_then(|(ip, rest)| Some((ip, rest.split_once(']')?)));
    let text = match zone {
        Some((ip, (zone, port))) if !zone.is_empty() => &format!("{ip}]{port}"),
        _ => text,
    };
    text.parse::<SocketAddr>().err().map(|error| error.to_string())
}

/// Parses a number without a sign.
pub(super) fn parse_u64(text: &str) -> Option<u64> {
    if text.starts_with('+') { None } else { text.parse().ok() }
}

/// Parses a Go duration, such as `-1h2.5m` or `0`, and returns its nanoseconds.
///
/// `humantime` has another syntax. It rejects `.5s` and `1.0001h`, and accepts `1d`.
pub(super) fn parse_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos = 0_i64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (_, nanos_per_unit) = UNITS.iter().find(|(name, _)| *name == unit)?;
        let component = (number.parse::<f64>().ok()? * nanos_per_unit).round();
        nanos = nanos.checked_add(i64::try_from(component as i128).ok()?)?;

        if tail.is_empty() {
            return Some(if text.starts_with('-') { -nanos } else { nanos });
        }
        rest = tail;
    }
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

const UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("μs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3_600e9),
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
            assert_eq!(parse_duration(text), Some(i64::try_from(nanos).unwrap()));
        }
        assert_eq!(parse_duration("-.5h1.000000000000000000001s"), Some(-1_801_000_000_000));
        assert_eq!(parse_duration("0"), Some(0));
    }

    #[test]
    fn durations_that_go_rejects_are_invalid() {
        for text in ["", "-", "abc", ".s", "1.2.3s", "9223372037s", "10", "1s1", "1d", "1 s"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
