//! A cluster with data, clients and namespaces, one dimension of which may be ten times as large as usual.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{EvictionPolicy, Namespace};
use dynamomini_common::knobs::Knob;
use dynamomini_storage::Durability;
use rand::distr::{Alphanumeric, SampleString};
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::fixtures::both_kinds::Kind;
use crate::listeners;
use crate::network::Conditions;
use crate::resp_client::Connection;
use crate::world::Simulation;

pub(super) const NODES: [usize; 3] = [1, 2, 3];
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(4);

/// Something that a cost can grow with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dimension {
    /// The number of keys that no case names.
    OtherKeys,
    /// The size of the values of those keys.
    OtherValues,
    /// The size of the string `large`.
    OwnValue,
    /// The number of members of `hash`, `list`, `set`, `zset`, and `names`, whose members all have the same score. In an
    /// atomic namespace, also the number of entries of `stream`, which are all pending for `alice` in the group `workers`.
    Members,
    /// The number of clients that are connected, subscribed to other channels, or blocked on other keys.
    IdleClients,
    /// The number of other namespaces, each of which is a cache. Only `other1` has keys, which are one group.
    Namespaces,
    /// The number of copies of a case in a pipeline. Only the round trips must not grow with it.
    PipelineLength,
}

impl Dimension {
    pub(super) const ALL: [Self; 7] = [
        Self::OtherKeys,
        Self::OtherValues,
        Self::OwnValue,
        Self::Members,
        Self::IdleClients,
        Self::Namespaces,
        Self::PipelineLength,
    ];

    pub(super) fn parse(name: &str) -> Self {
        let found = Self::ALL.into_iter().find(|dimension| format!("{dimension:?}") == name);
        found.unwrap_or_else(|| panic!("`{name}` is not one of {:?}", Self::ALL))
    }
}

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    kind: Kind,
    multiplied: Option<Dimension>,
    idle_clients: Vec<Connection>,
}

impl Fixture {
    /// Starts a cluster whose default namespace is of this kind.
    pub(super) async fn start(simulation: Simulation, kind: Kind, multiplied: Option<Dimension>) -> Self {
        // Nothing is cached, as with data that is much larger than the caches. A case then does not depend on the
        // cases before it.
        Knob::SequencerCache.shrink(u32::MAX);
        Knob::RegisterSize.shrink(16);
        let mut setup = Setup { nodes: NODES.len(), durability: Some(Durability::EveryBatch), ..Setup::default() };
        // With small files, the log cleaner would run during most samples.
        setup.log_file_bytes = Some(8 << 20);
        if kind == Kind::Atomic {
            setup.atomic.insert(Namespace::default());
        }
        let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
        let cluster = Cluster::start_with(simulation, conditions, setup).await;
        for node in NODES {
            let mut settings = listeners::settings();
            settings.sentinel_name = Some("cost".to_owned());
            settings.timeout = Duration::from_secs(60);
            cluster.configure_listener(node, settings);
        }

        let client = cluster.client(1).await;
        let mut fixture = Self { cluster, client, kind, multiplied, idle_clients: Vec::new() };
        fixture.create_namespaces().await;
        fixture.write_keys().await;
        fixture.connect_idle_clients().await;
        sleep(Duration::from_secs(10)).await;
        fixture
    }

    pub(super) fn size(&self, dimension: Dimension) -> usize {
        let usual = match dimension {
            Dimension::OtherKeys => 200,
            Dimension::OtherValues => 1_000,
            Dimension::OwnValue => 20_000,
            Dimension::Members if self.kind == Kind::Atomic => 1_000,
            Dimension::Members => 20,
            Dimension::IdleClients => 30,
            Dimension::Namespaces => 10,
            Dimension::PipelineLength => 5,
        };
        if self.multiplied == Some(dimension) { 10 * usual } else { usual }
    }

    async fn create_namespaces(&self) {
        let mut settings = NamespaceSettings::default();
        settings.max_bytes = Some(1 << 30);
        settings.eviction = Some(EvictionPolicy::AllKeysLru);
        settings.atomic = Some(false);
        for number in 0..self.size(Dimension::Namespaces) {
            let name = Namespace::new(format!("other{number}")).unwrap();
            self.client.create_namespace(name, None, settings.clone()).await.unwrap();
        }

        let group = (0..self.size(Dimension::OtherKeys)).map(|index| (format!("{{group}}{index}"), "value"));
        let results = self.client.in_namespace(Namespace::new("other1").unwrap()).multi_set(group).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }

    /// Fills the empty default namespace.
    pub(super) async fn write_keys(&self) {
        let members = |prefix: fn(usize) -> String, suffix: &str| -> String {
            (0..self.size(Dimension::Members))
                .map(|index| format!(" {}member-{index:05}{suffix}", prefix(index)))
                .collect()
        };
        let mut commands = vec![
            "mset text hello number 1".to_owned(),
            "sadd few member-00001 member-00002 absent".to_owned(),
            format!("setrange large {} x", self.size(Dimension::OwnValue)),
            format!("hset hash{}", members(|_| String::new(), " 1")),
            format!("rpush list{}", members(|_| String::new(), "")),
            format!("sadd set{}", members(|_| String::new(), "")),
            format!("zadd zset{}", members(|index| format!("{index} "), "")),
            format!("zadd names{}", members(|_| "0 ".to_owned(), "")),
        ];
        if self.kind == Kind::Atomic {
            let entries = self.size(Dimension::Members);
            // One script is much cheaper than a command for each entry.
            let script = "for\tn=1,ARGV[1]\tdo\tredis.call('xadd',KEYS[1],n,'field','value')\tend";
            commands.push(format!("eval {script} 1 stream {entries}"));
            commands.push("xgroup create stream workers 0".to_owned());
            commands.push("xreadgroup group workers alice streams stream >".to_owned());
        }
        let value =
            Alphanumeric.sample_string(&mut self.cluster.simulation.rng("value"), self.size(Dimension::OtherValues));
        commands.extend((0..self.size(Dimension::OtherKeys)).map(|index| format!("set other{index} {value}")));

        let mut connection = self.cluster.listeners.connection(1);
        for chunk in commands.chunks(100) {
            let replies = connection.pipeline(chunk).await;
            assert!(!replies.iter().any(|reply| reply.is_error()), "{replies:?}");
        }
    }

    async fn connect_idle_clients(&mut self) {
        for number in 0..self.size(Dimension::IdleClients) {
            let command = match number / NODES.len() % 3 {
                0 if self.kind == Kind::Atomic => format!("blpop empty{number} 0"),
                1 => format!("subscribe channel{number}"),
                _ => "ping".to_owned(),
            };
            let mut connection = self.cluster.listeners.connection(NODES[number % NODES.len()]);
            connection.send(&[command]).await.unwrap();
            self.idle_clients.push(connection);
        }
    }
}
