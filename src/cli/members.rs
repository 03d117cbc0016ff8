//! `dynamomini members`: cluster membership as one node sees it.

use std::time::Duration;

use dynamomini_client::Client;
use dynamomini_common::meter::quantity::{bytes, latency, span};
use dynamomini_doctor::NodeState;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{LinkReport, ReportScope};
use dynamomini_wire::gossip::{MemberState, MemberStatus, MembersReport};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::Context;
use crate::connect::Connect;
use crate::table::{row, table};

/// The polling interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `members`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Shows the members as one node sees them. Use --node to choose that node.

STATE   as in `status`, except that gossip does not tell whether a member is ready
SINCE   the time since the member last started or stopped responding
RTT     the round-trip time between the queried node and the member
LOSS    the share of the recent packets from the queried node to the member that were lost
WINDOW  the congestion window: the bytes that the queried node may have in flight to the member
CLOCK   how far the member's clock is ahead of (+) or behind (-) the other members' clocks
GOSSIP  the member's gossip address, or \"never reached\" for an owner that gossip does not know

Examples:
  dynamomini members
  dynamomini members --watch
  dynamomini members --json | jq -r '.members[] | select(.state != \"alive\") | .id'")]
pub(crate) struct Args {
    /// Keep running, and print the table again whenever a member's state, health or address changes.
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let watch = self.watch;
        self.connect.run(context, async |client, _| {
            let mut printed: Option<(Vec<MemberStatus>, Option<NodeName>)> = None;
            loop {
                let report = client.members().await?;
                let out_of_date = out_of_date_member(client, &report).await;
                let changed = printed.as_ref().is_none_or(|(members, was_out_of_date)| {
                    differs(members, &report.members) || *was_out_of_date != out_of_date
                });
                if changed {
                    let gap = if printed.is_some() && !context.output.is_json() { "\n" } else { "" };
                    let links = links(client, &report.node).await;
                    let object = object(&report, &links, out_of_date.as_ref());
                    context
                        .output
                        .print(&object, |_| format!("{gap}{}", text(&report, &links, out_of_date.as_ref())))?;
                    printed = Some((report.members, out_of_date));
                }
                if !watch {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}

/// Returns the member that is down and out of date. Gossip does not carry that, but the reporting node's status does.
async fn out_of_date_member(client: &Client, report: &MembersReport) -> Option<NodeName> {
    if report.members.iter().all(|member| member.state == MemberState::Alive) {
        return None;
    }
    let status = client.report(&report.node, ReportScope::Status).await;
    let status = status.inspect_err(|error| tracing::debug!(%error, "failed to get the node's status")).ok()?;
    let is_down = |name: &NodeName| status.stats.peers.iter().any(|peer| peer.name == *name && !peer.is_up());
    status.out_of_date.map(|member| member.name).filter(is_down)
}

/// Returns a node's measurements of its links. They need an administrator's certificate, unlike the membership.
async fn links(client: &Client, node: &NodeName) -> Vec<LinkReport> {
    match client.report(node, ReportScope::Health).await {
        Ok(report) => report.details.links,
        Err(error) => {
            tracing::debug!(%error, "failed to get the node's links");
            Vec::new()
        }
    }
}

/// Returns whether the membership changed, ignoring fields that change constantly, such as round-trip times.
fn differs(before: &[MemberStatus], now: &[MemberStatus]) -> bool {
    let stable_fields = |members: &[MemberStatus]| -> Vec<MemberStatus> {
        let clear_volatile = |member: &MemberStatus| MemberStatus {
            since_ms: 0,
            rtt_us: None,
            clock_offset_ms: None,
            incarnation: 0,
            ..member.clone()
        };
        members.iter().map(clear_volatile).collect()
    };
    stable_fields(before) != stable_fields(now)
}

fn text(report: &MembersReport, links: &[LinkReport], out_of_date: Option<&NodeName>) -> String {
    let head = ["MEMBER", "STATE", "SINCE", "RTT", "LOSS", "WINDOW", "CLOCK", "ZONE", "VERSION", "QUIC", "GOSSIP"]
        .map(str::to_owned);
    let mut rows = vec![head.to_vec()];
    for member in &report.members {
        // Hide the last known measurements of a member that is not running, because they would make it look healthy.
        let is_running = !matches!(member.state, MemberState::Failed | MemberState::Left);
        let rtt = member.rtt_us.filter(|_| is_running).map_or_else(|| "-".to_owned(), latency);
        let link = links.iter().find(|link| link.peer == member.name && is_running);
        let loss = link.map_or_else(|| "-".to_owned(), |link| format!("{:.1}%", link.loss() * 100.0));
        let window = link.map_or_else(|| "-".to_owned(), |link| bytes(link.window));
        let clock = member
            .clock_offset_ms
            .filter(|_| is_running)
            .map_or_else(|| "-".to_owned(), |offset| format!("{offset:+} ms"));
        rows.push(row([
            member.name.as_str(),
            &NodeState::of_member(member, None).to_string(),
            &span(Duration::from_millis(member.since_ms)),
            &rtt,
            &loss,
            &window,
            &clock,
            &member.zone,
            if member.software.is_empty() { "-" } else { &member.software },
            &member.quic,
            if member.gossip.is_empty() { "never reached" } else { &member.gossip },
        ]));
    }
    let mut text = table(&rows);
    if let Some(member) = out_of_date {
        text.push_str(&format!(
            "\n{member} is out of date after a long absence. It catches up automatically once it is back.\n"
        ));
    }
    if report.health_factor > 1 {
        let node = &report.node;
        let factor = report.health_factor;
        text.push_str(&format!(
            "\n{node} is missing probe responses and may itself be unhealthy, so its timeouts are {factor} times longer.\n"
        ));
    }
    text
}

fn object(report: &MembersReport, links: &[LinkReport], out_of_date: Option<&NodeName>) -> Value {
    let members: Vec<Value> = report
        .members
        .iter()
        .map(|member| {
            let link = links.iter().find(|link| link.peer == member.name);
            json!({
                "id": member.name.as_str(),
                "state": member.state.as_str(),
                "since_ms": member.since_ms,
                "ownership": member.ownership,
                "health": member.storage,
                "out_of_date": out_of_date == Some(&member.name),
                "zone": member.zone,
                "weight": member.weight,
                "quic": member.quic,
                "gossip": member.gossip,
                "admin": member.admin,
                "version": member.software,
                "protocol": member.protocol,
                "rtt_us": member.rtt_us,
                "loss": link.map(LinkReport::loss),
                "window_bytes": link.map(|link| link.window),
                "clock_offset_ms": member.clock_offset_ms,
                "certificate_expires_s": member.certificate_expires_s,
                "settings": format!("{:016x}", member.config),
                "incarnation": member.incarnation,
            })
        })
        .collect();
    let counters = report.counters.iter().map(|(name, count)| (name.clone(), json!(count)));
    json!({
        "node": report.node.as_str(),
        "gossip": report.gossip,
        "health_factor": report.health_factor,
        "members": members,
        "counters": counters.collect::<serde_json::Map<_, _>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> MembersReport {
        let member = |name: &str, state| MemberStatus {
            name: name.parse().unwrap(),
            state,
            since_ms: 61_000,
            ownership: "active".to_owned(),
            quic: "10.0.0.1:1".to_owned(),
            gossip: "10.0.0.1:2".to_owned(),
            zone: "z".to_owned(),
            weight: 100,
            storage: "ok".to_owned(),
            software: "0.1.0".to_owned(),
            protocol: 1,
            rtt_us: Some(1_234),
            clock_offset_ms: Some(-5),
            certificate_expires_s: 7,
            config: 1,
            incarnation: 2,
            admin: None,
        };
        MembersReport {
            node: "n1".parse().unwrap(),
            gossip: true,
            health_factor: 1,
            members: vec![member("n1", MemberState::Alive), member("n2", MemberState::Failed)],
            counters: vec![("probes".to_owned(), 3)],
        }
    }

    #[test]
    fn formats_members_as_text_and_json() {
        let report = report();
        let peer = report.members[0].name.clone();
        let links =
            [LinkReport { peer, rtt_us: 1, window: 49_152, loss_ppm: 125_000, loss_events: 9, since_loss_ms: None }];
        let text = text(&report, &links, None);
        assert!(text.contains("n1      up     1m 1s  1.23 ms  12.5%  48.0 KiB  -5 ms  z     0.1.0"), "{text}");
        assert!(text.contains("n2      down   1m 1s  -        -      -         -      z     0.1.0"), "{text}");
        let object = object(&report, &links, None);
        assert_eq!(object["members"][0]["loss"], 0.125);
        assert_eq!(object["members"][1]["state"], "failed");
        assert_eq!(object["counters"]["probes"], 3);
    }

    #[test]
    fn state_is_the_most_important_fact() {
        for (state, ownership, storage, expected) in [
            (MemberState::Alive, "joining", "ok", "joining"),
            (MemberState::Alive, "leaving", "read-only", "storage read-only"),
            (MemberState::Alive, "active", "catching-up", "catching-up"),
            (MemberState::Suspect, "joining", "slow", "unreachable"),
            (MemberState::Left, "active", "ok", "stopped"),
            (MemberState::Failed, "removed", "ok", "removed"),
        ] {
            let [ownership, storage] = [ownership, storage].map(str::to_owned);
            let member = MemberStatus { state, ownership, storage, ..report().members.remove(0) };
            assert_eq!(NodeState::of_member(&member, None).to_string(), expected);
        }
    }

    #[test]
    fn marks_the_out_of_date_member() {
        let report = report();
        let member = Some(&report.members[1].name);
        let text = text(&report, &[], member);
        assert!(text.contains("n2 is out of date after a long absence"), "{text}");
        let object = object(&report, &[], member);
        assert_eq!(object["members"][0]["out_of_date"], false);
        assert_eq!(object["members"][1]["out_of_date"], true);
        assert_eq!(object["members"][1]["health"], "ok");
    }

    #[test]
    fn watch_ignores_volatile_fields() {
        let (before, mut now) = (report().members, report().members);
        (now[0].rtt_us, now[0].since_ms, now[0].incarnation) = (None, 9, 9);
        assert!(!differs(&before, &now));
        now[1].state = MemberState::Alive;
        assert!(differs(&before, &now));
    }
}
