//! Parses and validates a single value from a TOML document, a flag or an environment variable.
//!
//! This module knows neither the source of a value nor its relation to other values.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use dynamomini_common::env::millis;
use dynamomini_model::types::{Consistency, Invalid, parse_duration, parse_size};
use toml::de::DeValue;

use crate::settings::{Kind, closest};

/// A value that is valid for its setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A string. Also holds paths, addresses and choices.
    Text(String),
    /// An integer.
    Integer(u64),
    /// A boolean.
    Bool(bool),
    /// A list of strings.
    List(Vec<String>),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Bool(flag) => write!(f, "{flag}"),
            Self::List(texts) => f.write_str(&texts.join(", ")),
        }
    }
}

#[cfg(feature = "cli")]
impl Value {
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Text(text) => text.as_str().into(),
            Self::Integer(number) => (*number).into(),
            Self::Bool(flag) => (*flag).into(),
            Self::List(texts) => texts.clone().into(),
        }
    }
}

/// The reason why a value was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueError {
    /// A description of the problem.
    pub message: String,
    /// The suggested fix. Empty if `message` already includes it.
    pub fix: String,
}

impl ValueError {
    fn new(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { message: message.into(), fix: fix.into() }
    }
}

/// Converts and validates a TOML value.
///
/// # Errors
/// Fails if the value has the wrong type or is not allowed.
pub fn from_toml(kind: &Kind, value: &DeValue<'_>) -> Result<Value, ValueError> {
    match (kind, value) {
        (Kind::Integer(..) | Kind::Millis(..) | Kind::Mebibytes(..), DeValue::Integer(number)) => {
            match u64::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) => bounded(kind, number),
                Err(_) => Err(out_of_bounds(kind, &number.to_string())),
            }
        }
        (Kind::Consistency | Kind::Number(..), DeValue::Integer(number)) => from_text(kind, &number.to_string()),
        (Kind::Bool, DeValue::Boolean(flag)) => Ok(Value::Bool(*flag)),
        (Kind::Integer(..) | Kind::Number(..) | Kind::Bool | Kind::HostPorts | Kind::Strings, DeValue::String(_)) => {
            Err(wrong_type(kind, value))
        }
        (_, DeValue::String(text)) => from_text(kind, text),
        (Kind::HostPorts | Kind::Strings, DeValue::Array(items)) => {
            let texts: Option<Vec<&str>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            let mixed = || ValueError::new("contains an element that is not a string", "write it as [\"host:7400\"]");
            texts.map_or_else(|| Err(mixed()), |texts| list(kind, &texts))
        }
        _ => Err(wrong_type(kind, value)),
    }
}

/// Parses and validates the text of a flag, an environment variable or a default.
///
/// # Errors
/// Fails if the value is not allowed.
pub fn from_text(kind: &Kind, text: &str) -> Result<Value, ValueError> {
    let value = Value::Text(text.to_owned());
    match kind {
        Kind::Text(check, _) | Kind::Number(check, _) => {
            check(text).map(|()| value).map_err(|message| ValueError::new(message, ""))
        }
        Kind::Choice(choices) if choices.contains(&text) => Ok(value),
        Kind::Choice(choices) => Err(not_a_choice(text, choices)),
        Kind::Integer(..) => match text.parse() {
            Ok(number) => bounded(kind, number),
            Err(_) => Err(out_of_bounds(kind, text)),
        },
        Kind::Millis(..) => match (text.parse(), parse_duration(text)) {
            (Ok(number), _) => bounded(kind, number),
            (_, Ok(span)) => bounded(kind, millis(span)),
            _ => Err(out_of_bounds(kind, text)),
        },
        Kind::Mebibytes(..) => match (text.trim().parse(), parse_size(text)) {
            (Ok(number), _) => bounded(kind, number),
            // Round up, because a limit of 0 means no limit.
            (_, Some(bytes)) => bounded(kind, bytes.div_ceil(1 << 20)).map_err(|_| out_of_bounds(kind, text)),
            _ => Err(out_of_bounds(kind, text)),
        },
        Kind::Bool => match text {
            "true" => Ok(Value::Bool(true)),
            "false" => Ok(Value::Bool(false)),
            _ => Err(not_a_choice(text, &["true", "false"])),
        },
        Kind::Span if text == "never" => Ok(value),
        Kind::Span => parse_duration(text).map(|_| value).map_err(|invalid| ValueError::new(invalid.to_string(), "")),
        Kind::Path | Kind::Secret if text.is_empty() => {
            Err(ValueError::new("is empty", "set a value, or remove the key"))
        }
        // Bytes that were not UTF-8 have been turned into replacement characters, so this path would name a different
        // file than the user intended.
        Kind::Path if text.contains(char::REPLACEMENT_CHARACTER) => {
            Err(ValueError::new("is not UTF-8", "choose another path"))
        }
        // Later errors would quote the path, and with it a private key.
        Kind::Path if text.contains("-----BEGIN ") => {
            Err(ValueError::new("holds PEM text instead of a path", "save the text in a file, and give its path"))
        }
        Kind::Path | Kind::Secret => Ok(value),
        Kind::Consistency => {
            text.parse::<Consistency>().map(|_| value).map_err(|invalid| ValueError::new(invalid.to_string(), ""))
        }
        Kind::Listen => text.parse::<SocketAddr>().map(|_| value).map_err(|_| {
            let fix = "write an IP address and a port, such as 0.0.0.0:7400, 10.0.0.5:7400 or [::]:7400";
            ValueError::new(format!("{text:?} is not a valid listen address"), fix)
        }),
        Kind::HostPort => {
            text.parse::<HostPort>().map(|_| value).map_err(|invalid| ValueError::new(invalid.to_string(), ""))
        }
        Kind::HostPorts | Kind::Strings => {
            list(kind, &text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect::<Vec<_>>())
        }
    }
}

fn list(kind: &Kind, texts: &[&str]) -> Result<Value, ValueError> {
    if matches!(kind, Kind::HostPorts) {
        if texts.is_empty() {
            return Err(ValueError::new("is empty", "list at least one host:port"));
        }
        for text in texts {
            text.parse::<HostPort>().map_err(|invalid| ValueError::new(invalid.to_string(), ""))?;
        }
    }
    Ok(Value::List(texts.iter().map(|text| (*text).to_owned()).collect()))
}

fn bounded(kind: &Kind, number: u64) -> Result<Value, ValueError> {
    match kind {
        Kind::Integer(min, max) | Kind::Millis(min, max) | Kind::Mebibytes(min, max)
            if !(*min..=*max).contains(&number) =>
        {
            Err(out_of_bounds(kind, &number.to_string()))
        }
        _ => Ok(Value::Integer(number)),
    }
}

fn out_of_bounds(kind: &Kind, given: &str) -> ValueError {
    let fix = match kind {
        Kind::Millis(min, max) => format!("use milliseconds from {min} to {max}, or a duration such as \"5s\""),
        Kind::Mebibytes(min, max) => format!("use MiB from {min} to {max}, or a size such as \"512MiB\""),
        Kind::Integer(min, max) => format!("use an integer from {min} to {max}"),
        _ => String::new(),
    };
    ValueError::new(format!("{given} is not allowed"), fix)
}

fn not_a_choice(given: &str, choices: &[&str]) -> ValueError {
    let suggestion = closest(given, choices.iter().copied()).map(|candidate| format!("; did you mean {candidate}?"));
    ValueError::new(
        format!("{given:?} is not allowed"),
        format!("use {}{}", choices.join(", "), suggestion.unwrap_or_default()),
    )
}

fn wrong_type(kind: &Kind, value: &DeValue<'_>) -> ValueError {
    let (expected, example) = match kind {
        Kind::Integer(min, max) => ("an integer", format!("a whole number from {min} to {max}")),
        Kind::Mebibytes(..) => ("an integer of MiB or a string", "a whole number, or a size in quotes".to_owned()),
        Kind::Number(_, shape) => ("an integer", format!("a {shape}")),
        Kind::Millis(..) => ("an integer of milliseconds or a string", "500, or \"5s\"".to_owned()),
        Kind::Bool => ("a boolean", "true or false".to_owned()),
        Kind::HostPorts | Kind::Strings => ("an array of strings", "[\"host:7400\"]".to_owned()),
        Kind::Span => ("a string", "\"30s\"".to_owned()),
        Kind::Consistency => ("a string or an integer", "\"quorum\", or 2".to_owned()),
        Kind::Choice(choices) => ("a string", format!("one of {choices:?}")),
        Kind::Listen => ("a string", "\"0.0.0.0:7400\"".to_owned()),
        Kind::HostPort => ("a string", "\"host:7400\"".to_owned()),
        Kind::Text(..) | Kind::Path | Kind::Secret => ("a string", "\"...\"".to_owned()),
    };

    // If only the quotes are wrong, keep the user's value: an example would change the meaning of the setting.
    let fix = match value.as_str().map(|text| from_text(kind, text)) {
        Some(Ok(Value::List(texts))) => format!("write it as {texts:?}"),
        Some(Ok(intended)) => format!("write it as {intended}, without quotes"),
        Some(Err(_)) | None => format!("write it as {example}"),
    };
    ValueError::new(format!("must be {expected}, not {}", describe(value)), fix)
}

fn describe(value: &DeValue<'_>) -> String {
    let article = if value.type_str().starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {}", value.type_str())
}

/// A host name or IP address with a nonzero port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// Returns the host name, or the IP address without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with a different port.
    pub fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl FromStr for HostPort {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = || Invalid::new("address", text, "host:port, such as db1.example.org:7400 or [2001:db8::5]:7400");
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse::<u16>().ok().filter(|port| *port != 0).ok_or_else(invalid)?;

        if let Some(inner) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            let address: IpAddr = inner.parse().map_err(|_| invalid())?;
            return Ok(Self { host: address.to_string(), port });
        }

        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        let is_valid =
            !host.is_empty() && host.len() <= 253 && host.bytes().all(allowed) && !host.starts_with(['.', '-']);
        if is_valid { Ok(Self { host: host.to_owned(), port }) } else { Err(invalid()) }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_port_round_trips() {
        for good in ["db1.example.org:7400", "10.0.0.1:1", "[2001:db8::5]:7400", "node_1:80"] {
            assert_eq!(good.parse::<HostPort>().unwrap().to_string(), good);
        }
        for bad in ["db1", "db1:", "db1:0", ":7400", "2001:db8::5:7400", "a b:1", "[x]:1", "db1:70000"] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn mebibytes_accept_number_or_size() {
        let kind = Kind::Mebibytes(0, 4096);
        for (text, mib) in [("2048", 2048), (" 2048", 2048), ("2gb", 2048), ("1.5GiB", 1536), ("1kb", 1)] {
            assert_eq!(from_toml(&kind, &DeValue::String(text.into())), Ok(Value::Integer(mib)), "{text}");
        }
        assert_eq!(from_text(&kind, "5Gi"), Err(out_of_bounds(&kind, "5Gi")));
    }

    #[test]
    fn millis_accept_number_or_duration() {
        let kind = Kind::Millis(10, 60_000);
        assert_eq!(from_text(&kind, "5s"), Ok(Value::Integer(5_000)));
        assert_eq!(from_text(&kind, "5"), Err(out_of_bounds(&kind, "5")));
        assert_eq!(from_text(&kind, "50"), Ok(Value::Integer(50)));
    }
}
