//! The steps of the demonstration. Each step acts on the cluster, waits until the nodes report the effect, and prints
//! what they have reported. Start reading at [`run`].

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use dynamomini_client::{BatchPut, CausalContext, Client, ClientError, PutOptions, Written};
use dynamomini_common::env::millis;
use dynamomini_model::types::{Consistency, Namespace, NodeName};
use dynamomini_model::version::{Context, Dot};
use dynamomini_testkit::relay::Relay;
use dynamomini_transport::TlsFiles;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, KeyContent, KeyState};
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::status::NodeStatus;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::dev::cluster::Cluster;
use crate::dev::demo::narrator::Narrator;
use crate::dev::files::NodeEntry;
use crate::dev::ready;
use crate::output::count;
use crate::versions::VersionFormat;

const CART: &str = "cart:7";
/// The number of further keys, which give anti-entropy something to copy.
const OTHER_KEYS: u64 = 1_000;
/// The longest wait for one effect. It is generous, because five nodes share a machine that may be busy.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs all steps on a cluster that has just become ready.
pub(super) async fn run(
    cluster: &mut Cluster,
    nodes: &[NodeEntry],
    identity: &TlsFiles,
    network: Relay,
    narrator: &mut Narrator,
) -> anyhow::Result<()> {
    let mut demo = cluster.supervise(Demo::connect(nodes, identity, network, narrator)).await?;
    let before_wipe = async {
        demo.show_nodes().await?;
        demo.place_keys().await?;
        demo.partition().await?;
        let conflict = demo.write_on_both_sides().await?;
        demo.overwrite_on_smaller_side().await?;
        demo.heal(&conflict).await?;
        let merged = demo.merge(&conflict).await?;
        anyhow::Ok((merged, demo.prepare_wipe().await?))
    };
    let (merged, before) = cluster.supervise(before_wipe).await?;
    let wiped = demo.minority.coordinator.clone();
    cluster
        .wipe(nodes.iter().find(|node| node.id == wiped).context("the cart's owner is not a node of the cluster")?)
        .await?;
    cluster.supervise(demo.refill(&wiped, &before, merged)).await
}

struct Demo<'a> {
    narrator: &'a mut Narrator,
    network: Relay,
    client: Client,
    versions: VersionFormat,
    nodes: Vec<NodeName>,
    /// The owners of the cart, in order of preference.
    owners: Vec<NodeName>,
    majority: Side,
    minority: Side,
}

/// One side of the network partition.
struct Side {
    nodes: Vec<NodeName>,
    /// An owner of the cart on this side.
    coordinator: NodeName,
    /// A client that sends all requests to `coordinator`.
    shopper: Client,
}

/// The result of the writes during the partition.
struct Conflict {
    writes: Vec<Written>,
    /// The nodes that store a hint for the cart.
    hint_holders: BTreeSet<NodeName>,
    /// The status of the nodes before the writes.
    before: Vec<NodeStatus>,
}

impl<'a> Demo<'a> {
    /// Connects the clients, and chooses the sides so that each has an owner of the cart and a fallback node.
    async fn connect(
        nodes: &[NodeEntry],
        identity: &TlsFiles,
        network: Relay,
        narrator: &'a mut Narrator,
    ) -> anyhow::Result<Self> {
        // The duplicate of a hedged write can outlast the reply, and would leave hints when the network splits.
        let seeds = || nodes.iter().map(|node| node.quic.as_str());
        let builder = || ready::builder(identity, seeds(), REQUEST_TIMEOUT).map(|builder| builder.hedging(None));
        let client = builder()?.connect().await?;
        let view = client.view();
        let namespace = Namespace::default();
        let (_, partition) = view.place(&namespace, CART.as_bytes());
        let ring = view.ring_of(&namespace).context("the cluster has no default namespace")?;
        let owners: Vec<NodeName> = ring.preference_list(partition).iter().map(|node| view.name_of(*node)).collect();
        let fallbacks: Vec<NodeName> = ring.fallback_nodes(partition).iter().map(|node| view.name_of(*node)).collect();
        let ([first, second, third], [near, far]) = (&owners[..], &fallbacks[..]) else {
            bail!("expected 3 owners and 2 fallback nodes, but found {} and {}", owners.len(), fallbacks.len());
        };

        let side = async |coordinator: &NodeName, others: &[&NodeName]| {
            let mut nodes: Vec<NodeName> = others.iter().copied().chain([coordinator]).cloned().collect();
            nodes.sort();
            let shopper = builder()?.pin(coordinator.clone()).connect().await?;
            anyhow::Ok(Side { nodes, coordinator: coordinator.clone(), shopper })
        };
        let majority = side(first, &[second, near]).await?;
        let minority = side(third, &[far]).await?;
        let nodes = nodes.iter().map(|node| node.id.clone()).collect();
        let versions = VersionFormat::of_cluster(&view);
        Ok(Self { narrator, network, client, versions, nodes, owners, majority, minority })
    }

    async fn show_nodes(&self) -> anyhow::Result<()> {
        let statuses = self.statuses().await?;
        let engine = &status_of(&statuses, &self.majority.coordinator)?.engine;
        let text = format!("{} are serving, with {engine} storage.", list(&self.nodes));
        let nodes: Vec<_> = statuses
            .iter()
            .map(|status| json!({"id": status.node, "pid": status.process.map(|process| process.pid)}))
            .collect();
        self.narrator.observe("ready", &text, json!({"nodes": nodes, "storage": engine}))
    }

    async fn place_keys(&mut self) -> anyhow::Result<()> {
        let mechanism = "The hash of a key selects a partition of the ring, and each partition has three owners.";
        self.narrator.step("A key and its owners", mechanism).await?;
        let view = self.client.view();
        let partition = view.place(&Namespace::default(), CART.as_bytes()).1.number();
        let partitions = view.partitions().count();
        let text = format!("{CART} is in partition {partition} of {partitions}, owned by {}.", list(&self.owners));
        self.narrator.observe("owners", &text, json!({"key": CART, "partition": partition, "owners": self.owners}))?;

        self.write_to_all_owners("milk", &CausalContext::default()).await?;

        let put = |number| BatchPut {
            key: format!("item:{number}").into(),
            value: Some("in stock".into()),
            context: CausalContext::default(),
            ttl: None,
            condition: None,
        };
        let puts = (0..OTHER_KEYS).map(put).collect();
        for written in self.client.multi_put(puts, on_all_owners(&CausalContext::default())).await {
            written.context("failed to write the other keys")?;
        }
        let statuses = wait_until("the nodes have counted their keys", async || self.settled_statuses().await).await?;
        let shares: Vec<String> = statuses.iter().map(|status| format!("{} on {}", status.keys, status.node)).collect();
        let text = format!("After {OTHER_KEYS} more keys, there are {}.", list(&shares));
        let nodes: Vec<_> = statuses.iter().map(|status| json!({"id": status.node, "keys": status.keys})).collect();
        self.narrator.observe("keys", &text, json!({"nodes": nodes}))
    }

    async fn partition(&mut self) -> anyhow::Result<()> {
        let mechanism = "Nodes probe each other, and spread the news by gossip when a member stops responding.";
        self.narrator.step("The network splits", mechanism).await?;
        self.network.isolate(&self.minority.nodes);
        let cut_at = Instant::now();
        let text = format!(
            "All packets between [{}] and [{}] are now dropped.",
            join(&self.majority.nodes, " "),
            join(&self.minority.nodes, " ")
        );
        self.narrator.observe("partition", &text, json!({"sides": [self.majority.nodes, self.minority.nodes]}))?;

        for (side, other) in [(&self.majority, &self.minority), (&self.minority, &self.majority)] {
            let detected = async || self.check_gossip(&side.nodes, &other.nodes).await;
            wait_until("gossip has detected the partition", detected).await?;
            let after = cut_at.elapsed();
            let text = format!(
                "After {:.1} s, {} report {} as failed.",
                after.as_secs_f64(),
                list(&side.nodes),
                list(&other.nodes)
            );
            let values = json!({"nodes": side.nodes, "failed": other.nodes, "after_ms": millis(after)});
            self.narrator.observe("detected", &text, values)?;
        }
        Ok(())
    }

    async fn write_on_both_sides(&mut self) -> anyhow::Result<Conflict> {
        let mechanism =
            "Another node accepts the write for an unreachable owner, and keeps a hint to deliver it later.";
        self.narrator.step("Both sides write to the cart", mechanism).await?;
        let before = self.statuses().await?;
        let mut writes = Vec::new();
        for (side, item) in [(&self.majority, "eggs"), (&self.minority, "bread")] {
            let node = &side.coordinator;
            let found = side
                .shopper
                .with_sloppy_reads()
                .get(CART)
                .await
                .with_context(|| format!("failed to read through {node}"))?;
            let read = found.value()?.with_context(|| format!("{node} did not find the cart"))?;
            let value = format!("{}, {item}", String::from_utf8_lossy(&read));
            let written = side.shopper.put(CART, value.clone(), PutOptions::after(&found.context)).await;
            let written = written.with_context(|| format!("failed to write through {node}"))?;
            let Written { dot, acks, .. } = written;
            let version = self.versions.dot(dot);
            let text = format!(
                "A shopper adds {item} through {node}: {value:?} is version {version}, confirmed by {acks} nodes."
            );
            let values = json!({"coordinator": node, "value": value, "dot": dot.to_string(), "acks": acks});
            self.narrator.observe("written", &text, values)?;
            writes.push(written);
        }

        let mut hint_holders = BTreeSet::new();
        for side in [&self.majority, &self.minority] {
            let hints = wait_until("both sides have stored hints", async || self.find_hints(side).await).await?;
            for (holder, targets) in hints {
                let role = if self.owners.contains(&holder) { "Owner" } else { "Fallback node" };
                let text = format!("{role} {holder} keeps a hint for {}.", list(&targets));
                self.narrator.observe("hint", &text, json!({"id": holder, "hints_for": targets}))?;
                hint_holders.insert(holder);
            }
        }
        Ok(Conflict { writes, hint_holders, before })
    }

    async fn overwrite_on_smaller_side(&mut self) -> anyhow::Result<()> {
        let mechanism = "A set replaces values that it has not seen, so it needs a majority of the key's owners.";
        self.narrator.step("The smaller side refuses an overwrite", mechanism).await?;
        let node = &self.minority.coordinator;
        let started = Instant::now();
        let error = match self.minority.shopper.set(CART, "nothing").await {
            Ok(_) => bail!("{node} accepted a set without a majority of the owners"),
            Err(error) => error,
        };
        let ClientError::Quorum(quorum) = &error else { return Err(error).context("failed to send the set") };
        ensure!(!error.may_have_applied(), "the set may have been applied: {error}");
        let after = started.elapsed();
        let down: Vec<&NodeName> = quorum.missing.iter().map(|(owner, _)| owner).collect();
        let text = format!(
            "A set of {CART} through {node} fails after {} ms, because {} are down. Nothing was written.",
            after.as_millis(),
            list(&down)
        );
        self.narrator.observe("refused", &text, json!({"coordinator": node, "down": down, "after_ms": millis(after)}))
    }

    async fn heal(&mut self, conflict: &Conflict) -> anyhow::Result<()> {
        let mechanism = "Once an owner is reachable again, the hints bring it the writes that it has missed.";
        self.narrator.step("The network heals", mechanism).await?;
        self.network.heal();
        let healed_at = Instant::now();
        wait_until("gossip reports all nodes as alive", async || self.check_gossip(&self.nodes, &[]).await).await?;
        let after = healed_at.elapsed();
        let text = format!("After {:.1} s, every node reports all {} as up.", after.as_secs_f64(), self.nodes.len());
        self.narrator.observe("healed", &text, json!({"after_ms": millis(after)}))?;

        let statuses = wait_until("all hints are delivered", async || self.settled_statuses().await).await?;
        for holder in &conflict.hint_holders {
            let earlier = counter(status_of(&conflict.before, holder)?, "hints_delivered")?;
            let delivered = counter(status_of(&statuses, holder)?, "hints_delivered")?.saturating_sub(earlier);
            ensure!(delivered > 0, "{holder} dropped its hints without delivering them");
            let text = format!("{holder} has delivered {}, and has none left.", count(delivered, "hint"));
            self.narrator.observe("delivered", &text, json!({"id": holder, "hints": delivered}))?;
        }

        // No client has read the cart since the writes, so read repair plays no part in this.
        let dots: BTreeSet<Dot> = conflict.writes.iter().map(|written| written.dot).collect();
        wait_until("all owners store both versions", async || self.check_owners_store(&dots).await).await?;
        let versions: Vec<String> = conflict.writes.iter().map(|written| self.versions.dot(written.dot)).collect();
        let text = format!("{} each store both versions, {}.", list(&self.owners), list(&versions));
        let dots: Vec<String> = dots.iter().map(Dot::to_string).collect();
        self.narrator.observe("converged", &text, json!({"owners": self.owners, "dots": dots}))
    }

    /// Reads the siblings and replaces them with their union. Returns the dot of the merged cart.
    async fn merge(&mut self, conflict: &Conflict) -> anyhow::Result<Dot> {
        let mechanism =
            "Neither version vector includes the other, so a read returns both values for the client to merge.";
        self.narrator.step("Two siblings and their merge", mechanism).await?;
        let found = self.majority.shopper.get(CART).await.context("failed to read the cart")?;
        ensure!(found.siblings.len() == 2, "expected 2 siblings, but the read returned {}", found.siblings.len());

        let mut items = BTreeSet::new();
        for written in &conflict.writes {
            let sibling = found.siblings.iter().find(|sibling| sibling.dot == written.dot);
            let sibling =
                sibling.with_context(|| format!("the read lacks version {}", self.versions.dot(written.dot)))?;
            // A read returns one vector for all siblings. The vector of a single sibling is the context of its write,
            // which the coordinator has confirmed in its reply, plus its own dot.
            let mut vector = written.context.version_vector().clone();
            vector.add(sibling.dot);
            let included = found.siblings.iter().filter(|sibling| vector.covers(sibling.dot)).count();
            ensure!(
                included == 1,
                "the version vector of a sibling includes {included} siblings instead of only itself"
            );
            let value = String::from_utf8_lossy(&sibling.value);
            let text = format!("Sibling {value:?} has the version vector {}.", self.versions.vector(&vector));
            let values = json!({"value": value, "dot": sibling.dot.to_string(), "vector": entries(&vector)});
            self.narrator.observe("sibling", &text, values)?;
            items.extend(value.split(", ").map(str::to_owned));
        }

        let union = items.into_iter().collect::<Vec<_>>().join(", ");
        let merged = self.write_to_all_owners(&union, &found.context).await?;
        let found = self.minority.shopper.get(CART).await.context("failed to read the merged cart")?;
        ensure!(found.value()?.is_some_and(|value| value == union), "the read did not return the merged cart");
        let vector = self.versions.vector(found.context.version_vector());
        let text =
            format!("A read through {} returns only that value, with the vector {vector}.", self.minority.coordinator);
        let values =
            json!({"value": union, "dot": merged.to_string(), "vector": entries(found.context.version_vector())});
        self.narrator.observe("merged", &text, values)?;
        Ok(merged)
    }

    /// Starts the last step, and returns the status of the nodes at a time when no hints are pending.
    async fn prepare_wipe(&mut self) -> anyhow::Result<Vec<NodeStatus>> {
        let mechanism =
            "Anti-entropy compares hash trees (Merkle trees) between owners, and copies the records that differ.";
        self.narrator.step("A node loses its disk", mechanism).await?;
        wait_until("no hints are pending", async || self.settled_statuses().await).await
    }

    /// Follows the refill of a node that has just been restarted without its data.
    async fn refill(&self, node: &NodeName, before: &[NodeStatus], cart: Dot) -> anyhow::Result<()> {
        let restarted_at = Instant::now();
        let old = status_of(before, node)?;
        let text = format!("{node} was killed, and is restarting without its {} keys.", old.keys);
        self.narrator.observe("wiped", &text, json!({"id": node, "keys": old.keys}))?;

        let refilled = async || {
            let statuses = self.settled_statuses().await?;
            let new = status_of(&statuses, node)?;
            ensure!(new.epoch != old.epoch, "{node} still has its old store");
            ensure!(new.keys == old.keys, "{node} has {} of {} keys", new.keys, old.keys);
            for peer in &new.sync.peers {
                ensure!(peer.verified == peer.trees, "{node} has not compared all hash trees with {}", peer.name);
            }
            self.check_owners_store(&BTreeSet::from([cart])).await?;
            Ok(statuses)
        };
        let statuses = wait_until("anti-entropy has refilled the node", refilled).await?;
        let after = restarted_at.elapsed();

        let mut total = 0;
        for peer in &status_of(&statuses, node)?.sync.peers {
            let earlier = status_of(before, &peer.name)?;
            let current = status_of(&statuses, &peer.name)?;
            // Hints and read repair are the other ways in which a replica receives records that it has missed.
            for name in ["hints_delivered", "read_repairs"] {
                let is_unchanged = counter(current, name)? == counter(earlier, name)?;
                ensure!(is_unchanged, "anti-entropy did not act alone: the counter {name} of {} has risen", peer.name);
            }
            // Either owner can start a comparison, and only that owner counts the records.
            let records = peer.records_in + records_sent(current, node).saturating_sub(records_sent(earlier, node));
            total += records;
            let text = format!(
                "{node} compared {} with {}, and received {}.",
                count(peer.verified, "hash tree"),
                peer.name,
                count(records, "record")
            );
            self.narrator.observe(
                "compared",
                &text,
                json!({"id": node, "peer": peer.name, "trees": peer.verified, "records": records}),
            )?;
        }
        ensure!(total > 0, "{node} has its keys, but anti-entropy has copied no records");
        let text = format!(
            "After {:.1} s, {node} has all {} keys again, including {CART} at version {}.",
            after.as_secs_f64(),
            old.keys,
            self.versions.dot(cart)
        );
        self.narrator.observe("refilled", &text, json!({"id": node, "keys": old.keys, "after_ms": millis(after)}))
    }

    /// Writes the cart, confirms that it is the only version on each owner, and returns its dot.
    async fn write_to_all_owners(&self, value: &str, context: &CausalContext) -> anyhow::Result<Dot> {
        let written = self.majority.shopper.put(CART, value.to_owned(), on_all_owners(context)).await;
        let Written { dot, acks, .. } = written.context("failed to write the cart")?;
        self.check_owners_store(&BTreeSet::from([dot])).await?;
        let node = &self.majority.coordinator;
        let version = self.versions.dot(dot);
        let text =
            format!("A shopper writes {value:?} through {node}: all {acks} owners store it as version {version}.");
        let values = json!({"coordinator": node, "value": value, "dot": dot.to_string(), "acks": acks});
        self.narrator.observe("written", &text, values)?;
        Ok(dot)
    }

    /// Checks that each observer reports the nodes in `failed` as failed, and is connected to all other nodes.
    async fn check_gossip(&self, observers: &[NodeName], failed: &[NodeName]) -> anyhow::Result<()> {
        for observer in observers {
            let report = self.client.members_seen_by(observer).await?;
            for node in &self.nodes {
                let member = report.members.iter().find(|member| member.name == *node);
                let state = member.with_context(|| format!("{observer} does not know {node}"))?.state;
                let expected = if failed.contains(node) { MemberState::Failed } else { MemberState::Alive };
                ensure!(state == expected, "{observer} reports {node} as {}", state.as_str());
            }
            for peer in self.client.status(observer).await?.peers {
                let is_expected = (peer.state == "up") != failed.contains(&peer.name);
                ensure!(is_expected, "the connection from {observer} to {} is {}", peer.name, peer.state);
            }
        }
        Ok(())
    }

    /// Returns the nodes of a side that store hints for the cart, each with the owners that its hints are for. Fails
    /// unless there is a hint for every owner on the other side.
    async fn find_hints(&self, side: &Side) -> anyhow::Result<Vec<(NodeName, Vec<NodeName>)>> {
        let mut hints = Vec::new();
        for node in &side.nodes {
            let targets = self.inspect_cart(node).await?.hints;
            if !targets.is_empty() {
                hints.push((node.clone(), targets));
            }
        }
        for owner in self.owners.iter().filter(|owner| !side.nodes.contains(owner)) {
            ensure!(hints.iter().any(|(_, targets)| targets.contains(owner)), "no node has a hint for {owner}");
        }
        Ok(hints)
    }

    /// Checks that each owner stores exactly these versions of the cart.
    async fn check_owners_store(&self, expected: &BTreeSet<Dot>) -> anyhow::Result<()> {
        for owner in &self.owners {
            let KeyContent::Record { versions, .. } = self.inspect_cart(owner).await?.content else {
                bail!("{owner} has no readable record of the cart");
            };
            let dots: BTreeSet<Dot> = versions.iter().map(|version| version.dot).collect();
            let stored: Vec<String> = dots.iter().map(|dot| self.versions.dot(*dot)).collect();
            ensure!(dots == *expected, "{owner} stores the cart as {}", list(&stored));
        }
        Ok(())
    }

    /// Returns what a node stores for the cart. Unlike a read, this repairs nothing.
    async fn inspect_cart(&self, node: &NodeName) -> anyhow::Result<KeyState> {
        let request = ExamineRequest::Key { namespace: Namespace::default(), key: Blob(CART.into()) };
        match self.client.examine(node, request).await? {
            ExamineReply::Key(state) => Ok(state),
            _ => bail!("{node} sent an unexpected response type"),
        }
    }

    async fn statuses(&self) -> anyhow::Result<Vec<NodeStatus>> {
        Ok(try_join_all(self.nodes.iter().map(|node| self.client.status(node))).await?)
    }

    /// Like [`Self::statuses`], but fails unless all nodes are ready, no hints are pending, and the key counts add up
    /// to one copy per owner. A node's count can lag behind its writes.
    async fn settled_statuses(&self) -> anyhow::Result<Vec<NodeStatus>> {
        let statuses = self.statuses().await?;
        for NodeStatus { node, hints, not_ready, .. } in &statuses {
            ensure!(not_ready.is_empty(), "{node} is not ready: {}", not_ready.join("; "));
            ensure!(*hints == 0, "{node} still has {}", count(*hints, "hint"));
        }
        let copies: u64 = statuses.iter().map(|status| status.keys).sum();
        let expected = (OTHER_KEYS + 1) * self.owners.len() as u64;
        ensure!(copies == expected, "the nodes count {copies} copies of keys instead of {expected}");
        Ok(statuses)
    }
}

/// Repeats `check` until it succeeds. After [`EFFECT_TIMEOUT`], fails with the reason of the last attempt.
async fn wait_until<T>(effect: &str, check: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + EFFECT_TIMEOUT;
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(reason) if Instant::now() >= deadline => {
                bail!("timed out after {} s waiting until {effect}: {reason:#}", EFFECT_TIMEOUT.as_secs())
            }
            Err(reason) => tracing::info!("waiting until {effect}: {reason:#}"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the options of a write that leaves no hints behind, which would blur the observations of later steps.
fn on_all_owners(context: &CausalContext) -> PutOptions {
    PutOptions { w: Some(Consistency::All), sloppy: Some(false), ..PutOptions::after(context) }
}

fn status_of<'a>(statuses: &'a [NodeStatus], node: &NodeName) -> anyhow::Result<&'a NodeStatus> {
    statuses.iter().find(|status| status.node == *node).with_context(|| format!("there is no status of {node}"))
}

fn counter(status: &NodeStatus, name: &str) -> anyhow::Result<u64> {
    let entry = status.counters.iter().find(|(counter, _)| counter == name);
    Ok(entry.with_context(|| format!("{} does not report the counter {name}", status.node))?.1)
}

/// Returns the number of records that a node has sent to `peer` in the comparisons that the node has started.
fn records_sent(status: &NodeStatus, peer: &NodeName) -> u64 {
    status.sync.peers.iter().filter(|sync| sync.name == *peer).map(|sync| sync.records_out).sum()
}

/// Returns the entries of a version vector as dots, in the form that JSON output uses.
fn entries(vector: &Context) -> Vec<String> {
    vector.entries().iter().map(|&(actor, counter)| Dot { actor, counter }.to_string()).collect()
}

/// Formats items as in "n1, n2 and n3".
fn list(items: &[impl ToString]) -> String {
    match items {
        [rest @ .., last] if !rest.is_empty() => format!("{} and {}", join(rest, ", "), last.to_string()),
        _ => join(items, ""),
    }
}

fn join(items: &[impl ToString], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn missing_effect_fails_with_the_last_observation() {
        let check = async || -> anyhow::Result<()> { bail!("n2 still has 1 hint") };
        let error = wait_until("all hints are delivered", check).await.unwrap_err().to_string();
        assert_eq!(error, "timed out after 90 s waiting until all hints are delivered: n2 still has 1 hint");
    }
}
