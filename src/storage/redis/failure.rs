//! The classification of Redis errors.

use redis::{ConnectionAddr, ErrorKind, RedisError, ServerErrorKind};

use crate::StoreError;
use crate::health::Fault;

/// A Redis error and its consequences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// The error for the caller.
    pub(super) error: StoreError,
    /// The fault to report, if the health changes.
    pub(super) fault: Option<Fault>,
    /// Whether the connection is broken, is in an unknown state, or leads to the wrong server.
    pub(super) disconnects: bool,
}

impl Failure {
    /// Returns the failure for a malformed response.
    pub(super) fn malformed() -> Self {
        let error = StoreError::Corrupt("Redis sent a malformed response".to_owned());
        Self { error, fault: None, disconnects: true }
    }

    /// Returns the failure of a handshake whose sentinel has been replaced.
    pub(super) fn lost_claim() -> Self {
        let message = "the node's ownership marker in Redis changed during the handshake";
        Self { error: StoreError::Unavailable(message.to_owned()), fault: None, disconnects: true }
    }

    /// Returns the failure for a response that has arrived after the switch to another server.
    pub(super) fn replaced_server() -> Self {
        let message = "the Redis server was replaced during the operation";
        Self { error: StoreError::Unavailable(message.to_owned()), fault: None, disconnects: true }
    }

    /// Returns the failure for a server that cannot be used until an operator acts.
    pub(super) fn down(message: String) -> Self {
        Self { error: StoreError::Unavailable(message.clone()), fault: Some(Fault::Down(message)), disconnects: true }
    }

    pub(super) fn of(error: &RedisError) -> Self {
        let message = error.to_string();
        let with_fault = |error: StoreError, fault: Fault| Self { error, fault: Some(fault), disconnects: false };
        if error.is_timeout() {
            return Self { error: StoreError::Timeout(message), fault: None, disconnects: true };
        }

        // A pipeline error has no code of its own, so use the code of the first command that failed.
        let first = error.clone().into_server_errors().and_then(|errors| Some(errors.first()?.1.clone()));
        let code = first.as_ref().map_or(error.code(), |first| Some(first.code()));
        // Before Redis 7, the code of an error inside a script appears in the middle of the message.
        let has_code = |name: &str| code == Some(name) || message.contains(&format!("-{name} "));

        if has_code("OOM") {
            let message = "Redis has reached its maxmemory".to_owned();
            return with_fault(StoreError::Full(message.clone()), Fault::Full(message));
        }
        if has_code("READONLY") {
            // A demoted primary keeps its clients. Only a new connection can reach the server that has replaced it.
            let reason = "Redis rejects writes because it has become a replica".to_owned();
            let failure = with_fault(StoreError::ReadOnly(reason.clone()), Fault::ReadOnly(reason));
            return Self { disconnects: true, ..failure };
        }
        for (code, reason) in READ_ONLY {
            if has_code(code) {
                return with_fault(StoreError::ReadOnly(reason.to_owned()), Fault::ReadOnly(reason.to_owned()));
            }
        }

        for code in ["NOAUTH", "WRONGPASS", "NOPERM"] {
            if has_code(code) {
                return with_fault(StoreError::Unavailable(message.clone()), Fault::Down(message));
            }
        }
        if has_code("WRONGTYPE") {
            let message = format!("a key with the node's prefix has an unexpected type: {message}");
            return Self { error: StoreError::Corrupt(message), fault: None, disconnects: false };
        }

        let disconnects = first.is_none() && !matches!(error.kind(), ErrorKind::Server(_));
        Self { error: StoreError::Unavailable(message), fault: None, disconnects }
    }
}

const READ_ONLY: [(&str, &str); 2] = [
    ("MISCONF", "Redis rejects writes because it cannot save its data; check its log and its disk"),
    ("NOREPLICAS", "Redis rejects writes because it has fewer replicas than min-replicas-to-write"),
];

/// Returns the remedy for a failure to connect, or to run the first command.
pub(super) fn connection_remedy(error: &RedisError, address: &ConnectionAddr) -> &'static str {
    let message = error.to_string();
    let says = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    let was_dropped = error.is_timeout() || !error.is_connection_refusal() && error.is_connection_dropped();
    let is_auth_error = error.kind() == ErrorKind::AuthenticationFailed
        || matches!(error.code(), Some("NOAUTH" | "WRONGPASS" | "NOPERM"))
        // If SELECT is the first command to be rejected, the client library drops the error code.
        || says(&["Authentication required", "has no permissions"]);

    match address {
        _ if is_auth_error => {
            "check the user name and password, and that the user may run INFO, and SELECT if a database is configured"
        }
        _ if error.code() == Some("LOADING") => "the server is loading its data; wait until it has finished",
        _ if says(&["PEM from file"]) => {
            "a file in the system's CA store is missing or corrupt; repair it, or set SSL_CERT_FILE to another file"
        }
        _ if says(&["UnknownIssuer", "BadSignature"]) => {
            "the server's certificate has an unknown issuer; set storage.redis.ca to the certificate of its CA"
        }
        _ if says(&["not valid for name"]) => {
            "use a host name in storage.redis.url that the server's certificate lists"
        }
        _ if says(&["invalid peer certificate"]) => "renew or replace the server's certificate, and check the clock",
        ConnectionAddr::TcpTls { .. } if was_dropped || says(&["alert", "corrupt message"]) => {
            "if the server requires a client certificate, set storage.redis.cert and storage.redis.key to one that it \
             trusts; if it does not use TLS, start storage.redis.url with redis://"
        }
        ConnectionAddr::Tcp(..) if was_dropped || error.kind() == ErrorKind::Parse => {
            "if the server requires TLS, start storage.redis.url with rediss://; otherwise check that it is running"
        }
        _ => "check that the server is running and that the address is correct",
    }
}

/// Checks whether the server does not have the script.
pub(super) fn is_no_script(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::NoScript)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(response: &str) -> Failure {
        let value = redis::parse_redis_value(response.as_bytes()).unwrap();
        Failure::of(&value.extract_error().unwrap_err())
    }

    #[test]
    fn errors_are_classified_for_all_versions() {
        let full = [
            "-OOM command not allowed when used memory > 'maxmemory'.\r\n",
            "-OOM command not allowed when used memory > 'maxmemory'. script: f_1, on @user_script:1.\r\n",
            "-ERR Error running script (call to f_1): @user_script:1: @user_script: 1: -OOM command not allowed\r\n",
        ];
        for response in full {
            assert!(matches!(failure(response).error, StoreError::Full(_)), "{response}");
        }
        let misconf = "-ERR Error running script (call to f_1): @user_script:1: -MISCONF Redis is configured to\r\n";
        for response in
            [misconf, "-MISCONF Redis is\r\n", "-READONLY You can't write\r\n", "-NOREPLICAS Not enough\r\n"]
        {
            assert!(matches!(failure(response).fault, Some(Fault::ReadOnly(_))), "{response}");
            assert_eq!(failure(response).disconnects, response.starts_with("-READONLY"), "{response}");
        }
        let loading = failure("-LOADING Redis is loading the dataset in memory\r\n");
        assert!(matches!(loading.error, StoreError::Unavailable(_)) && !loading.disconnects);
        assert!(matches!(failure("-NOAUTH Authentication required.\r\n").fault, Some(Fault::Down(_))));
        assert!(matches!(failure("-WRONGTYPE Operation against\r\n").error, StoreError::Corrupt(_)));
        let timeout = RedisError::from(std::io::Error::from(std::io::ErrorKind::TimedOut));
        assert!(matches!(Failure::of(&timeout).error, StoreError::Timeout(_)));
        assert!(Failure::of(&timeout).disconnects);
    }
}
