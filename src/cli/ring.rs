//! `dynamomini ring`: the owners of a key, or how evenly partitions are distributed.

use std::collections::BTreeMap;

use anyhow::Context as _;
use dynamomini_client::Client;
use dynamomini_common::meter::quantity::span;
use dynamomini_model::types::{Namespace, NamespacePolicy, NodeId, NodeName, Zone};
use dynamomini_placement::layout::Stage;
use dynamomini_placement::ring::{Balance, NodeLoad, Ring};
use dynamomini_placement::view::ClusterView;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::Context;
use crate::connect::{Connect, KeyEncoding};
use crate::table::{row, table};

/// Arguments of `ring`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "With a key, the command shows the key's partition and owners. The owners are the nodes that store \
the key, listed in order of preference. The fallback nodes are shown next: they accept writes for owners that are \
down. The command checks whether each of these nodes is up. While the partition is moving to other nodes, both the old \
and the new owners receive writes, so both are shown.

Without a key, the command shows how many partitions each node and each zone owns. It also shows the ideal number, \
which depends on the node weights and the zones. Namespaces that have the same owners share one \
table.

Examples:
  dynamomini ring cart:7
  dynamomini ring --namespace orders cart:7 --json | jq -r '.owners[].id'
  dynamomini ring"
)]
pub(crate) struct Args {
    /// The key.
    key: Option<String>,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Some(name) = self.key else {
            return self.connect.run(context, async |client, _| {
                let view = client.view();
                context.output.print(&balance_object(&view), |_| balance_text(&view))
            });
        };
        let key = self.encoding.decode(&name)?;
        self.connect.run(context, async |client, config| {
            let owners = Owners::find(client, &config.namespace, &key).await?;
            context.output.print(&owners.object(&name), |_| owners.text(&name))
        })
    }
}

/// The nodes responsible for one key.
struct Owners {
    namespace: Namespace,
    policy: NamespacePolicy,
    position: u64,
    partition: u32,
    owners: Vec<ProbedNode>,
    /// During an ownership change, the other set of nodes that receives the key's writes. These are the future owners
    /// at first, and the former owners once reads have switched to the new owners.
    others: Vec<ProbedNode>,
    /// Whether reads already go to the next owners.
    reads_next: bool,
    fallbacks: Vec<ProbedNode>,
}

/// A node in a preference list.
struct ProbedNode {
    name: String,
    zone: String,
    quic: String,
    /// The result of a status request to the node.
    state: Result<(), String>,
}

impl Owners {
    async fn find(client: &Client, namespace: &Namespace, key: &[u8]) -> anyhow::Result<Self> {
        let view = client.view();
        let unknown_namespace = || {
            let names: Vec<String> = view.namespaces().map(|(name, _)| name.to_string()).collect();
            format!("unknown namespace {namespace}: this cluster has {}", names.join(", "))
        };
        let policy = view.policy(namespace).with_context(unknown_namespace)?.clone();
        let copies = view.copies(namespace).with_context(unknown_namespace)?;
        let ring = view.ring(copies).context("internal error: the cluster view has no ring for this namespace")?;
        let (position, partition) = view.place(namespace, key);
        let owners = ring.preference_list(partition).to_vec();
        // Each fallback node stands in for one owner, so at most as many fallback nodes as owners are ever used.
        let fallbacks = ring.fallback_nodes(partition).into_iter().take(owners.len()).collect();
        let others = view.other_owners(copies, partition).to_vec();
        let owners = probe(client, &view, owners).await;
        let fallbacks = probe(client, &view, fallbacks).await;
        let others = probe(client, &view, others).await;
        let reads_next = view.layout().stage() == Some(Stage::Reading);
        Ok(Self {
            namespace: namespace.clone(),
            policy,
            position,
            partition: partition.number(),
            owners,
            others,
            reads_next,
            fallbacks,
        })
    }

    fn object(&self, key: &str) -> Value {
        let list = |nodes: &[ProbedNode]| nodes.iter().map(ProbedNode::object).collect::<Vec<_>>();
        json!({
            "key": key,
            "namespace": self.namespace.as_str(),
            "partition": self.partition,
            "position": format!("{:016x}", self.position),
            "n": self.policy.n,
            "r": self.policy.r.to_string(),
            "w": self.policy.w.to_string(),
            "owners": list(&self.owners),
            "next_owners": list(if self.reads_next { &[] } else { &self.others }),
            "former_owners": list(if self.reads_next { &self.others } else { &[] }),
            "stand_ins": list(&self.fallbacks),
        })
    }

    fn text(&self, key: &str) -> String {
        let NamespacePolicy { n, r, w, .. } = &self.policy;
        let mut rows = vec![row(["ROLE", "NODE", "ZONE", "ADDRESS", "STATE"])];
        rows.extend(self.owners.iter().enumerate().map(|(index, node)| node.row(&format!("owner {}", index + 1))));
        let other = if self.reads_next { "former owner" } else { "next owner" };
        rows.extend(self.others.iter().enumerate().map(|(index, node)| node.row(&format!("{other} {}", index + 1))));
        rows.extend(
            self.fallbacks.iter().enumerate().map(|(index, node)| node.row(&format!("fallback {}", index + 1))),
        );
        let down = self
            .owners
            .iter()
            .chain(&self.others)
            .chain(&self.fallbacks)
            .filter_map(|node| Some((node, node.state.as_ref().err()?)));
        let reasons = down.fold(String::new(), |text, (node, error)| format!("{text}{}: {error}\n", node.name));
        format!(
            "key {key} in namespace {}: partition {}, position {:016x}, N={n} R={r} W={w}\n\n{}{}{reasons}",
            self.namespace,
            self.partition,
            self.position,
            table(&rows),
            if reasons.is_empty() { "" } else { "\n" },
        )
    }
}

async fn probe(client: &Client, view: &ClusterView, nodes: Vec<NodeId>) -> Vec<ProbedNode> {
    let members = nodes.iter().filter_map(|node| view.members().get(node));
    join_all(members.map(async |member| {
        let state = client.status(&member.name).await.map(drop).map_err(|error| error.to_string());
        ProbedNode { name: member.name.to_string(), zone: member.zone.to_string(), quic: member.quic.clone(), state }
    }))
    .await
}

impl ProbedNode {
    fn object(&self) -> Value {
        json!({
            "id": self.name, "zone": self.zone, "quic": self.quic, "up": self.state.is_ok(),
            "error": self.state.as_ref().err(),
        })
    }

    fn row(&self, role: &str) -> Vec<String> {
        row([role, &self.name, &self.zone, &self.quic, if self.state.is_ok() { "up" } else { "unreachable" }])
    }
}

/// Returns each member's zone and load, sorted by name.
fn loads(view: &ClusterView, ring: &Ring, balance: &Balance) -> Vec<(NodeName, Zone, NodeLoad)> {
    let members = ring.members().iter().zip(&balance.nodes);
    let mut loads: Vec<_> =
        members.map(|(member, load)| (view.name_of(member.id), member.zone.clone(), load.clone())).collect();
    loads.sort_by(|a, b| a.0.cmp(&b.0));
    loads
}

/// Returns the rings in use, ordered by replica count.
fn rings(view: &ClusterView) -> Vec<&Ring> {
    view.rings().collect()
}

/// Returns the names of the namespaces that one of the view's rings places.
fn namespaces_on<'a>(view: &'a ClusterView, ring: &Ring) -> Vec<&'a str> {
    let is_on_ring = |name: &&Namespace| view.ring_of(name).is_some_and(|used| std::ptr::eq(used, ring));
    view.namespaces().map(|(name, _)| name).filter(is_on_ring).map(Namespace::as_str).collect()
}

/// The summed load of a zone's nodes.
#[derive(Default)]
struct ZoneLoad {
    owned: u32,
    /// The number of partitions whose first owner is in this zone.
    first: u32,
    ideal: f64,
}

fn zones(loads: &[(NodeName, Zone, NodeLoad)]) -> BTreeMap<Zone, ZoneLoad> {
    let mut zones: BTreeMap<Zone, ZoneLoad> = BTreeMap::new();
    for (_, zone, load) in loads {
        let sum = zones.entry(zone.clone()).or_default();
        sum.owned += load.owned;
        sum.first += load.first;
        sum.ideal += load.ideal;
    }
    zones
}

fn ratio(owned: u32, ideal: f64) -> f64 {
    if ideal > 0.0 { f64::from(owned) / ideal } else { 1.0 }
}

fn balance_object(view: &ClusterView) -> Value {
    let ring_object = |ring: &Ring| {
        let balance = ring.balance();
        let loads = loads(view, ring, &balance);
        let nodes = loads.iter().map(|(name, zone, load)| {
            json!({
                "id": name.as_str(), "zone": zone.as_str(), "weight": load.weight,
                "owned": load.owned, "first": load.first, "ideal": load.ideal, "ratio": load.ratio,
            })
        });
        let zones = zones(&loads).into_iter().map(|(zone, ZoneLoad { owned, first, ideal })| {
            json!({
                "zone": zone.as_str(), "owned": owned, "first": first, "ideal": ideal, "ratio": ratio(owned, ideal),
            })
        });
        json!({
            "n": ring.replicas(),
            "namespaces": namespaces_on(view, ring),
            "max_over_mean": balance.max_over_mean,
            "first_max_over_mean": balance.first_max_over_mean,
            "nodes": nodes.collect::<Vec<_>>(),
            "zones": zones.collect::<Vec<_>>(),
        })
    };
    let namespaces = view.namespaces().map(|(name, policy)| {
        json!({
            "name": name.as_str(), "n": policy.n, "r": policy.r.to_string(), "w": policy.w.to_string(),
            "conflict": policy.conflict.to_string(), "sloppy": policy.sloppy, "atomic": view.is_atomic(name),
            "ttl_s": policy.ttl.map(|ttl| ttl.as_secs()),
        })
    });
    json!({
        "cluster": view.info().cluster.as_str(),
        "partitions": view.partitions().count(),
        "namespaces": namespaces.collect::<Vec<_>>(),
        "rings": rings(view).into_iter().map(ring_object).collect::<Vec<_>>(),
    })
}

fn balance_text(view: &ClusterView) -> String {
    let mut rows = vec![row(["NAMESPACE", "N", "R", "W", "CONFLICT", "SLOPPY", "TTL"])];
    rows.extend(view.namespaces().map(|(name, policy)| {
        let NamespacePolicy { n, r, w, conflict, ttl, sloppy } = policy;
        let ttl = ttl.map_or_else(|| "never".to_owned(), span);
        let sloppy = if *sloppy { "yes" } else { "no" };
        let conflict = if view.is_atomic(name) { "none (atomic)".to_owned() } else { conflict.to_string() };
        row([name.as_str(), &n.to_string(), &r.to_string(), &w.to_string(), &conflict, sloppy, &ttl])
    }));
    let cluster = &view.info().cluster;
    let partitions = view.partitions().count();
    let head =
        format!("cluster {cluster}: {} members, {partitions} partitions\n\n{}", view.members().len(), table(&rows));
    rings(view).into_iter().fold(head, |text, ring| format!("{text}\n{}", ring_text(view, ring)))
}

fn ring_text(view: &ClusterView, ring: &Ring) -> String {
    let balance = ring.balance();
    let mut rows = vec![row(["NODE", "ZONE", "WEIGHT", "OWNED", "FIRST OWNER", "IDEAL", "RATIO"])];
    let loads = loads(view, ring, &balance);
    rows.extend(loads.iter().map(|(name, zone, load)| {
        let numbers = [load.weight, load.owned, load.first].map(|number| number.to_string());
        let [weight, owned, first] = &numbers;
        let ideal = format!("{:.1}", load.ideal);
        let ratio = format!("{:.3}", load.ratio);
        row([name.as_str(), zone.as_str(), weight, owned, first, &ideal, &ratio])
    }));
    let zones = zones(&loads);
    if zones.len() > 1 {
        rows.extend(zones.into_iter().map(|(zone, ZoneLoad { owned, first, ideal })| {
            let owned_text = owned.to_string();
            let first = first.to_string();
            let ideal_text = format!("{ideal:.1}");
            let ratio = format!("{:.3}", ratio(owned, ideal));
            row(["zone total", zone.as_str(), "", &owned_text, &first, &ideal_text, &ratio])
        }));
    }
    let (replicas, percent) = (ring.replicas(), 100.0 * balance.max_over_mean);
    let namespaces = namespaces_on(view, ring).join(", ");
    format!("N={replicas} ({namespaces}): the fullest node has {percent:.1}% of its ideal share\n{}", table(&rows))
}
