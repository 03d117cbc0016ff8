//! The traffic of a large script, which must not cross a link on every call.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_wire::gossip::MemberState;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::both_kinds::Kind;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::simulate;

/// With three copies, two of the nodes must forward the commands on a key.
const NODES: usize = 5;
const CALLS: u64 = 20;
/// The size of BullMQ's largest script.
const SCRIPT_BYTES: usize = 40_000;
const BYTES_PER_CALL_MAX: u64 = 8_000;

fn traffic(cluster: &Cluster) -> u64 {
    let mut bytes = 0;
    for node in 1..=NODES {
        for peer in 1..=NODES {
            bytes += cluster.network.sent_between(address(node).ip(), address(peer).ip());
        }
    }
    bytes
}

fn check(kind: Kind) {
    simulate(1, 0.0, move |simulation| async move {
        let mut setup = Setup { nodes: NODES, copies: Some(3), ..Setup::default() };
        if kind == Kind::Atomic {
            setup.atomic.insert(Namespace::default());
        }
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        // A node sends the source until gossip has told it the release of the receiver.
        for node in 1..=NODES {
            while cluster.member_states(node).await.values().filter(|state| **state == MemberState::Alive).count()
                < NODES
            {
                sleep(Duration::from_millis(100)).await;
            }
        }
        let script = format!("return(redis.call('incr',KEYS[1]))--{}", "x".repeat(SCRIPT_BYTES));
        let eval = format!("eval {script} 1 counter");
        let mut count = 0;
        let mut next_reply = || {
            count += 1;
            Reply::Integer(count)
        };

        for node in 1..=NODES {
            let mut connection = cluster.listeners.connection(node);
            assert_eq!(connection.call("script flush").await, Reply::ok());
            // Only this node caches the script of an `EVAL`. The fetch of its source must not reorder a pipeline.
            let pipeline = [eval.as_str(), &eval, "incr counter", &eval, "incr counter"].map(str::to_owned);
            for reply in connection.pipeline(&pipeline).await {
                assert_eq!(reply, next_reply());
            }

            let Reply::Bulk(id) = connection.call(&format!("script load {script}")).await else { panic!("no ID") };
            let evalsha = format!("evalsha {} 1 counter", String::from_utf8_lossy(&id));
            for command in [&evalsha, &eval] {
                let before = traffic(&cluster);
                for _ in 0..CALLS {
                    assert_eq!(connection.call(command).await, next_reply());
                }
                let bytes = (traffic(&cluster) - before) / CALLS;
                assert!(bytes < BYTES_PER_CALL_MAX, "{command:.7} at node {node} moves {bytes} bytes");
            }
        }
        let is_fetch = |(branch, count)| branch == Branch::OmittedScriptFetched && count > 0;
        assert!(coverage::take().into_iter().any(is_fetch), "no node has fetched the script");
    });
}

#[test]
fn ordinary_script_is_not_sent_again() {
    check(Kind::Ordinary);
}

#[test]
fn atomic_script_is_not_sent_again() {
    check(Kind::Atomic);
}
