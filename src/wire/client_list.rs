//! The requests with which `CLIENT LIST` and `CLIENT KILL` reach the Redis connections of another node.

use serde::{Deserialize, Serialize};

/// Selects connections of one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientQuery {
    /// The user's role, such as `client` or `admin`. Users of different roles may have the same name.
    pub role: String,
    /// The user's name.
    pub user: String,
    /// The condition that the user's connections must meet.
    pub filter: ClientFilter,
}

/// The filter of a `CLIENT LIST` command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientFilter {
    /// All connections.
    All,
    /// The connections without a subscription.
    Normal,
    /// The connections with a subscription.
    Subscribed,
    /// The connections with these IDs.
    Ids(Vec<u64>),
}

/// Selects the connections that `CLIENT KILL` closes. A connection must meet every condition that is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KillFilter {
    /// The ID of the connection.
    pub id: Option<u64>,
    /// The ID of a connection that stays open.
    pub except_id: Option<u64>,
    /// The client's address.
    pub address: Option<String>,
    /// The address that the listener announces.
    pub listener: Option<String>,
    /// The user's role.
    pub role: Option<String>,
    /// The user's name.
    pub user: Option<String>,
    /// Whether the connection has a subscription.
    pub is_subscribed: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let query = ClientQuery { role: "r".to_owned(), user: "u".to_owned(), filter: ClientFilter::Ids(vec![300]) };
        assert_eq!(hex(&query), "017201750301ac02");
        assert_eq!(hex(&[ClientFilter::All, ClientFilter::Normal, ClientFilter::Subscribed]), "000102");
    }
}
