//! A node records what Redis clients try and it does not support, for the operator.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini_resp::{Mode, PipelineOrder, Settings};
use dynamomini_wire::examine::{RedisLimitation, ReportScope};
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, node};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

async fn start(simulation: Simulation) -> Cluster {
    let setup = Setup { nodes: 1, quorum_of_one: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Sends commands that are separated by semicolons on a new connection.
async fn send(cluster: &Cluster, commands: &str) {
    cluster.listeners.connection(1).pipeline(&commands.split("; ").collect::<Vec<_>>()).await;
}

pub(crate) async fn limitations(client: &Client) -> Vec<RedisLimitation> {
    client.report(&node(1), ReportScope::Health).await.unwrap().details.redis_limitations
}

#[test]
fn each_kind_is_recorded_with_its_remedy() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = cluster.client(1).await;
        let users = "default nopass *:*+script\nplain nopass *:*".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..settings() });
        let cases = [
            ("geopos k a", "GEOPOS", "not implemented"),
            ("SORT k BY w*", "SORT with patterns that name other keys", "MGET or HGET"),
            ("MULTI; BLPOP k 0; EXEC", "BLPOP", "atomic namespace"),
            ("LMOVE a b left left", "LMOVE on several keys", "remove from one key"),
            ("MSETNX a 1 b 1", "MSETNX on several keys", "SET with NX"),
            ("FUNCTION LOAD x", "FUNCTION", "use EVAL"),
            ("CLIENT TRACKING on", "CLIENT TRACKING", "client-side caching"),
            ("CLIENT PAUSE 1", "CLIENT PAUSE", "not implemented"),
            ("CLUSTER LINKS", "CLUSTER LINKS", "not implemented"),
            ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory", "configured by its file"),
            ("CONFIG SET notify-keyspace-events KEA", "CONFIG SET notify-keyspace-events", "PUBLISH"),
            ("PSUBSCRIBE __keyspace@0__:*", "a subscription to keyspace notifications", "PUBLISH"),
            ("MULTI; SET a 1; SET b 1; SET c 1; EXEC", "MULTI on several keys", "make the namespace atomic"),
            ("MULTI; KEYS *; EXEC", "KEYS inside MULTI", "outside MULTI"),
            ("WATCH a b; MULTI; EXEC", "WATCH with several keys", "watch one key"),
            ("EVAL redis.call('mget','a','b') 0", "used a second key", "only one key"),
            ("EVAL redis.pcall('xlen','a') 0", "XLEN inside a script", "change the script"),
            ("EVAL redis.pcall('keys','*') 0", "KEYS inside a script", "change the script"),
            ("EVAL repeat\tuntil\tfalse 0", "ran for too long", "redis.script_timeout_ms"),
            ("EVAL string.rep('x',1e9) 0", "ran out of memory", "redis.script_memory_mib"),
            ("AUTH plain any; SCRIPT FLUSH; EVAL return 0", "without the script grant", "*+script"),
            ("CLIENT SETINFO lib-name rueidis; CLUSTER SLOTS", "rueidis switched to cluster mode", "SCAN and KEYS"),
            (
                "CLIENT SETINFO lib-name SE.Redis; CLUSTER NODES",
                "StackExchange.Redis switched to cluster mode",
                "redis.mode",
            ),
        ];
        for (commands, ..) in cases {
            send(&cluster, commands).await;
        }

        let recorded = limitations(&client).await;
        assert_eq!(recorded.len(), cases.len(), "{recorded:#?}");
        for (commands, subject, remedy) in cases {
            let matches = |hit: &RedisLimitation| hit.subject.ends_with(subject) && hit.remedy.contains(remedy);
            assert!(recorded.iter().any(|hit| matches(hit) && hit.count == 1), "{commands}: {recorded:#?}");
        }
    });
}

#[test]
fn default_rules_are_recorded_with_their_settings() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = cluster.client(1).await;
        let pipeline = (0..100).map(|number| format!("SET k{number} 1")).collect::<Vec<_>>().join("; ");
        let cases = [
            ("MSET a 1 b 1", "MSET on several keys", r#"redis.multi_key = "per-key""#),
            (pipeline.as_str(), "writes ran one at a time", r#"redis.pipelines = "concurrent""#),
        ];

        // An operator who has made a choice gets no report, even if the order is the default one.
        cluster.configure_listener(1, Settings { pipelines: Some(PipelineOrder::Writes), ..settings() });
        for (commands, ..) in cases {
            send(&cluster, commands).await;
        }
        assert_eq!(limitations(&client).await, []);

        cluster.configure_listener(1, Settings { pipelines: None, splits_commands: false, ..settings() });
        for (commands, ..) in cases {
            send(&cluster, commands).await;
        }
        let recorded = limitations(&client).await;
        assert_eq!(recorded.len(), cases.len(), "{recorded:#?}");
        for (_, subject, setting) in cases {
            let hit = recorded.iter().find(|hit| hit.subject.ends_with(subject)).expect(subject);
            assert!(hit.remedy.contains(setting) && hit.remedy.contains("--atomic true"), "{hit:?}");
            assert_eq!(hit.count, 1, "{hit:?}");
        }
    });
}

#[test]
fn errors_give_the_true_reason() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        for (command, reason) in [
            ("SMOVE k k m", "SMOVE is not supported: changing two keys atomically needs an atomic namespace"),
            ("DBSIZE", "because it covers a whole database"),
            ("COPY a b", "because atomic changes of several keys"),
            ("SORT a GET w*", "--atomic true"),
            ("SORT a STORE b", "because atomic changes of several keys"),
            ("PFMERGE a b", "because atomic changes of several keys"),
            ("COPY a a", "because it runs in several steps"),
        ] {
            let reply = cluster.listeners.connection(1).pipeline(&["MULTI", command]).await.pop().unwrap();
            assert!(reply.is_error_with("CROSSSLOT") && reply.to_string().contains(reason), "{command}: {reply}");
        }
    });
}

#[test]
fn finding_has_its_own_alert() {
    let rules = include_str!("../../deploy/alerts.yml").split("- alert: ");
    for rule in rules.filter(|rule| rule.contains("dynamomini_findings")) {
        let selects_others = [r#"finding!="redis_limitation""#, r#"{finding="backup_overdue"}"#];
        assert!(selects_others.iter().any(|text| rule.contains(text)) || rule.contains("severity: info"), "{rule}");
    }
}

#[test]
fn mistakes_probes_and_strangers_are_not_recorded() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = cluster.client(1).await;
        send(&cluster, "GET; CLIENT MAINT_NOTIFICATIONS on; EVAL error() 0; EVAL redis.call('get','a') 1 b").await;
        send(&cluster, "CLIENT SETINFO lib-name redis-py; CLUSTER SLOTS; SUBSCRIBE __keys").await;
        for mode in [Mode::Standalone, Mode::Cluster] {
            cluster.configure_listener(1, Settings { mode, ..settings() });
            send(&cluster, "CLIENT SETINFO lib-name SE.Redis; SENTINEL MASTERS; CLUSTER NODES").await;
        }
        cluster.configure_listener(1, Settings { users: Some("app nopass *:*".parse().unwrap()), ..settings() });
        send(&cluster, "GEOPOS k a").await;
        assert_eq!(limitations(&client).await, []);
    });
}

#[test]
fn record_is_bounded_and_expires() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = cluster.client(1).await;
        let long = "x".repeat(10_000);
        for number in 0..100 {
            send(&cluster, &format!("CLIENT SETNAME {number}{long}; {number}\x1b\n{long}; BLPOP k 0")).await;
        }

        let recorded = limitations(&client).await;
        assert_eq!(recorded.len(), dynamomini_node::limits::REDIS_LIMITATION_SUBJECTS_MAX + 2);
        assert_eq!(recorded.iter().map(|hit| hit.count).sum::<u64>(), 200);
        for text in recorded.iter().flat_map(|hit| hit.clients.iter().chain([&hit.subject])) {
            assert!(
                text.len() < 2 * dynamomini_resp::limits::REDIS_LIMITATION_NAME_MAX && !text.contains(char::is_control),
                "{text}"
            );
        }
        let blocking = recorded.iter().find(|hit| hit.subject == "BLPOP").unwrap();
        assert_eq!(
            (blocking.count, blocking.clients.len()),
            (100, dynamomini_node::limits::REDIS_LIMITATION_CLIENTS_MAX)
        );
        assert!(blocking.clients[2].starts_with("99x") && blocking.clients[2].contains(" at 127.0.0.1 (user "));

        sleep(dynamomini_node::limits::REDIS_LIMITATION_RETENTION - Duration::from_secs(60)).await;
        send(&cluster, "BLPOP k 0").await;
        sleep(Duration::from_secs(60)).await;
        send(&cluster, "GEOPOS k a").await;
        let recorded = limitations(&client).await;
        let counts: Vec<_> = recorded.iter().map(|hit| (hit.subject.as_str(), hit.count)).collect();
        assert_eq!(counts, [("BLPOP", 101), ("GEOPOS", 1)]);
    });
}
