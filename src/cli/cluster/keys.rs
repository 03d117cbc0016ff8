//! `dynamomini cluster keys`: rotates the keys that encrypt gossip datagrams.

use std::time::Duration;

use clap::Subcommand;
use dynamomini_common::meter::quantity::span;
use dynamomini_membership::seal::KeyId;
use dynamomini_wire::gossip::{KeyStatus, KeyringCommand, KeysReport};
use serde_json::{Value, json};

use crate::Context;
use crate::connect::Connect;
use crate::table::{row, table};

/// Arguments of `cluster keys`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Nodes generate the keys that encrypt gossip, and exchange those keys over authenticated connections. \
No configuration is needed. To rotate the key:
  dynamomini cluster keys add            distribute a new key; members use it only to decrypt for
                                         now
  dynamomini cluster keys use ID         encrypt with the new key (a member switches once it has had
                                         the key for 10 s)
  dynamomini cluster keys list           repeat until every member has the new key and the key's
                                         state is `in use`
  dynamomini cluster keys remove OLD     revoke the old key permanently

`use` is rejected if a live member has not received the new key. `remove` is rejected while the old key is still in \
use. A member that was down receives the keys when it reconnects. Changes require an administrator certificate."
)]
pub(super) struct Keys {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the keys and the members that have them.
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Generate a key and distribute it to all members. Members do not encrypt with the key until you run `use`.
    Add {
        #[command(flatten)]
        connect: Connect,
    },
    /// Start encrypting gossip with the given key.
    Use {
        /// The key ID, as shown by `list`.
        id: KeyId,
        /// Proceed even if some live members did not receive the key.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        connect: Connect,
    },
    /// Revoke the given key permanently.
    Remove {
        /// The key ID, as shown by `list`.
        id: KeyId,
        #[command(flatten)]
        connect: Connect,
    },
}

impl Keys {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let (connect, command, action) = match self.command {
            Command::List { connect } => (connect, KeyringCommand::List, ""),
            Command::Add { connect } => (connect, KeyringCommand::Add, "added"),
            Command::Use { id, force, connect } => {
                (connect, KeyringCommand::Use { id: id.0, force }, "selected for encryption")
            }
            Command::Remove { id, connect } => (connect, KeyringCommand::Remove { id: id.0 }, "removed"),
        };
        connect.run(context, async |client, _| {
            let report = client.gossip_keys(command).await?;
            let now_ms = context.env.wall_ms();
            context.output.print(&object(&report), |_| text(&report, action, now_ms))
        })
    }
}

fn state(key: &KeyStatus) -> &'static str {
    match key {
        KeyStatus { removed: true, .. } => "removed",
        KeyStatus { seals: true, preferred: true, .. } => "in use",
        KeyStatus { seals: true, .. } => "still in use",
        KeyStatus { preferred: true, .. } => "soon in use",
        KeyStatus { .. } => "decrypt only",
    }
}

fn text(report: &KeysReport, action: &str, now_ms: u64) -> String {
    let mut text = String::new();
    if let Some(subject) = report.subject {
        text.push_str(&format!("key {} {action}\n\n", KeyId(subject)));
    }
    let mut rows = vec![row(["KEY", "STATE", "AGE"])];
    for key in &report.keys {
        let age = span(Duration::from_millis(now_ms.saturating_sub(key.made_ms)));
        rows.push(row([&KeyId(key.id).to_string(), state(key), &age]));
    }
    text.push_str(&table(&rows));
    let names = |names: &[dynamomini_model::types::NodeName]| {
        names.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    };
    text.push_str(&format!("\nmembers that have these keys: {}\n", names(&report.agree)));
    if !report.missed.is_empty() {
        text.push_str(&format!("members whose keys are not up to date: {}\n", names(&report.missed)));
    }
    text
}

fn object(report: &KeysReport) -> Value {
    let keys: Vec<Value> = report
        .keys
        .iter()
        .map(|key| {
            json!({
                "id": KeyId(key.id).to_string(), "made_ms": key.made_ms, "preferred": key.preferred,
                "seals": key.seals, "removed": key.removed,
            })
        })
        .collect();
    let names = |names: &[dynamomini_model::types::NodeName]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
    json!({
        "keys": keys,
        "subject": report.subject.map(|id| KeyId(id).to_string()),
        "agree": names(&report.agree),
        "missed": names(&report.missed),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_the_state_of_each_key() {
        let key =
            |number, preferred, seals, removed| KeyStatus { id: [number; 8], made_ms: 0, preferred, seals, removed };
        let report = KeysReport {
            keys: vec![key(1, false, true, false), key(2, true, false, false), key(3, false, false, true)],
            subject: Some([2; 8]),
            agree: vec!["n1".parse().unwrap()],
            missed: vec!["n2".parse().unwrap()],
        };
        let text = text(&report, "selected for encryption", 60_000);
        assert!(text.starts_with("key 0202020202020202 selected for encryption"), "{text}");
        assert!(text.contains("0101010101010101  still in use  1m 0s"), "{text}");
        assert!(text.contains("members whose keys are not up to date: n2"), "{text}");
        assert_eq!(object(&report)["keys"][2]["removed"], true);
    }
}
