//! The name or address of a host.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use rustls::pki_types::DnsName;

/// The default port of `listen.quic`.
const QUIC_PORT: u16 = 7400;

/// A DNS name in lower case, or an IP address. It needs no quoting in a shell, and cannot be mistaken for a flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Host(String);

impl Host {
    pub(super) fn is_ipv6(&self) -> bool {
        self.0.contains(':')
    }

    /// Returns the host in the form that a colon may follow.
    pub(super) fn bracketed(&self) -> String {
        if self.is_ipv6() { format!("[{self}]") } else { self.to_string() }
    }

    /// Returns the QUIC address of the host's node.
    pub(super) fn quic(&self) -> String {
        format!("{}:{QUIC_PORT}", self.bracketed())
    }
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const LOCAL: &str =
            "other hosts cannot reach this address; for a cluster on this machine, run `dynamomini dev`";

        let text = text.trim();
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(address) = unbracketed.parse::<IpAddr>() {
            let address = address.to_canonical();
            let is_local = address.is_loopback() || address.is_unspecified();
            return if is_local { Err(LOCAL) } else { Ok(Self(address.to_string())) };
        }
        if DnsName::try_from(text).is_err() {
            return Err("expected a DNS name or an IP address, without a user or a port");
        }
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        if name == "localhost" { Err(LOCAL) } else { Ok(Self(name)) }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
