//! Determines the identity of each connection's client. The identity is checked again whenever one of its inputs
//! changes: the trust in the client's certificate, the users, or the node's membership in the cluster.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use dynamomini_commands::reply::CommandError;
use dynamomini_common::env::wait_idle;
use dynamomini_node::{LocalClient, Principal};
use dynamomini_transport::grants::{Grant, Permission, Permissions};
use dynamomini_transport::identity::{Certificate, IdentityError};
use dynamomini_transport::tls::KeyUsage;
use dynamomini_transport::trust::{Monitor, Verdict};
use dynamomini_transport::{Grants, Identity};
use futures_util::future::select;
use rustls::pki_types::CertificateDer;

use crate::clients::{Client, ClientTable};
use crate::logins::{Login, Logins};
use crate::users::Users;

/// The identity name of clients on a listener without authentication.
const ANONYMOUS_NAME: &str = "redis";

/// The state for access checks. All connections of a listener share it.
#[derive(Debug)]
pub(super) struct AccessControl {
    local: LocalClient,
    pub(super) logins: Logins,
    clients: Arc<ClientTable>,
}

impl AccessControl {
    pub(super) fn new(local: LocalClient, users: Option<Users>, clients: Arc<ClientTable>) -> Arc<Self> {
        Arc::new(Self { logins: Logins::new(local.clone(), users), local, clients })
    }

    /// Runs the loop that signals all connections when the users change, or when this node is excluded from the cluster
    /// or readmitted.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let exclusion = self.local.exclusion();
            let users_changed = self.logins.changed();
            self.logins.warn_about_ignored_users();
            for client in self.clients.all() {
                client.signal.raise();
            }
            wait_idle(select(pin!(self.local.exclusion_changed(exclusion)), pin!(users_changed))).await;
        }
    }

    /// Asks all open connections to close, so that their clients move to another node.
    pub(super) fn release_clients(&self) {
        for client in self.clients.all() {
            client.signal.release();
        }
    }

    /// Registers an unencrypted connection on a loopback address.
    pub(super) fn open(self: &Arc<Self>, id: u64, address: SocketAddr) -> Access {
        let client = self.clients.insert(id);
        // Raise the signal to force an initial check. That check rejects the connection if this node is excluded from
        // the cluster or the certificate is not trusted.
        client.signal.raise();
        Access {
            control: self.clone(),
            id,
            address,
            client,
            transport: Transport::Loopback,
            verdict: Verdict::default(),
            login: None,
        }
    }

    /// Registers an unencrypted connection that may come from any host.
    pub(super) fn open_plaintext(self: &Arc<Self>, id: u64, address: SocketAddr) -> Access {
        let mut access = self.open(id, address);
        access.transport = Transport::Plaintext;
        access
    }

    /// Registers a TLS connection. `chain` is empty if the client has presented no certificate.
    pub(super) fn open_tls(
        self: &Arc<Self>,
        id: u64,
        address: SocketAddr,
        chain: &[CertificateDer<'_>],
    ) -> Result<Access, IdentityError> {
        let mut access = self.open(id, address);
        let Some(leaf) = chain.first() else {
            access.transport = Transport::Tls;
            return Ok(access);
        };

        let identity = Certificate::parse(leaf)?.identity;
        let endpoint = self.local.endpoint();
        let verdict = access.verdict.clone();
        let client = access.client.clone();
        let counters = endpoint.counters().clone();
        let label = format!("{identity} at {address}");
        // A resumed TLS session supplies the certificate chain of its original handshake, so it is checked in the same
        // way as a new session.
        let monitor = endpoint.trust().monitor(chain, KeyUsage::Client, move |reason| {
            verdict.set(reason);
            client.signal.raise();
            counters.record_distrusted(&label, reason);
        });
        if let Err(reason) = monitor {
            access.verdict.set(reason);
            endpoint.counters().record_handshake_failure(reason.into());
        }
        access.transport = Transport::Certificate { identity, _monitor: monitor.ok() };
        Ok(access)
    }
}

/// The way in which a client is connected.
#[derive(Debug)]
enum Transport {
    Loopback,
    /// Unencrypted TCP on which only users with a password may log in.
    Plaintext,
    /// TLS without a client certificate.
    Tls,
    Certificate {
        identity: Identity,
        _monitor: Option<Monitor>,
    },
}

/// The credentials of one connection.
#[derive(Debug)]
pub(super) struct Access {
    control: Arc<AccessControl>,
    id: u64,
    address: SocketAddr,
    /// The connection's entry in the table of open connections.
    pub(super) client: Arc<Client>,
    transport: Transport,
    verdict: Verdict,
    /// The user that the client has authenticated as with `AUTH` or `HELLO`.
    login: Option<Login>,
}

impl Access {
    /// Returns whether [`Access::check`] may have a new result since the last call of this method, and resets the
    /// signal.
    pub(super) fn take_change(&self) -> bool {
        self.client.signal.take()
    }

    /// Returns whether [`AccessControl::release_clients`] has run since the last call of this method.
    pub(super) fn take_release(&self) -> bool {
        self.client.signal.take_release()
    }

    /// Waits until [`Access::take_change`] would return `true`. Cancel-safe.
    pub(super) async fn changed(&self) {
        poll_fn(|context| self.client.signal.poll(context)).await;
    }

    /// Checks whether a user may log in on this connection.
    pub(super) fn admits(&self, login: &Login) -> bool {
        !matches!(self.transport, Transport::Plaintext) || self.control.logins.needs_password(login)
    }

    /// Sets or clears the user that the client has authenticated as.
    pub(super) fn set_login(&mut self, login: Option<Login>) {
        self.login = login;
    }

    /// Returns the client's current principal, or `None` if the client must authenticate.
    pub(super) fn principal(&self) -> Option<Principal> {
        let logins = &self.control.logins;
        let identity = match (&self.login, &self.transport) {
            (Some(login), _) => logins.identity_of(login),
            (None, Transport::Certificate { identity, .. }) => Some(identity.clone()),
            (None, Transport::Plaintext) => None,
            (None, _) if logins.has_users() => logins.anonymous(),
            (None, Transport::Tls) => None,
            (None, Transport::Loopback) => {
                let permissions = Permissions::from_permissions(&Permission::ALL);
                let everything = Grant { namespace: None, permissions, prefix: Vec::new() };
                Identity::client(ANONYMOUS_NAME, Grants::new(vec![everything]).ok()?).ok()
            }
        };
        Some(Principal { verdict: self.verdict.clone(), ..Principal::new(identity?, self.address) })
    }

    /// Checks the connection's access again. Returns the up-to-date principal to use instead of `current`, or an error
    /// if the connection must be closed.
    pub(super) fn check(&self, current: Option<&Principal>) -> Result<Option<Principal>, CommandError> {
        if let (Some(reason), Transport::Certificate { identity, .. }) = (self.verdict.distrust(), &self.transport) {
            return Err(CommandError::denied(reason.message(identity)));
        }
        if let Some(exclusion) = self.control.local.exclusion() {
            return Err(CommandError::err(format!("{exclusion}; connect to another node")));
        }

        match (current, self.principal()) {
            (Some(Principal { identity, label, .. }), None) => {
                tracing::info!(
                    client = label,
                    "closing a Redis connection whose user was removed or has a new password"
                );
                let message = format!("user {} was removed or has a new password", identity.name());
                Err(CommandError::prefixed("NOAUTH", message))
            }
            (_, principal) => Ok(principal),
        }
    }
}

impl Drop for Access {
    fn drop(&mut self) {
        self.control.clients.remove(self.id);
    }
}
