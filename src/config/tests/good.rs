//! Valid configurations: layer precedence, the resulting values and their display.

use std::time::Duration;

use dynamomini_client::ClientBuilder;
use dynamomini_model::types::{ConflictPolicy, Consistency, Namespace, RateLimit};

use crate::merge::Inputs;
use crate::node::{Durability, EngineConfig, Preset};
use crate::redis::{RedisEndpoint, Secret};
use crate::tests::{NODE, NOW_MS, file, fixture_dir, mask_fixture_dir};
use crate::{ClientConfig, HostChecks, load_client, load_node, show};

const RICH: &str = r#"
[storage]
engine = "redis"
durability = "interval"
[storage.redis]
url = "redis://app:hunter2@10.0.0.9/2"
[namespaces.default]
r = 1
ttl = "7d"
[namespaces.orders]
n = 5
w = "all"
conflict = "last-write-wins"
[timeouts]
request_ms = "8s"
[[members]]
name = "n2"
quic = "10.0.0.2:7400"
[[members]]
name = "n1"
quic = "10.0.0.1:7400"
zone = "east"
weight = 250
"#;

#[test]
fn node_outside_the_member_list_joins_through_seeds() {
    let mut inputs = file("joining", &format!("{NODE}[[members]]\nname = \"n2\"\nquic = \"10.0.0.2:7400\"\n"));
    inputs.flags.push(("cluster.seeds".to_owned(), "10.0.0.2:7400".to_owned()));
    let config = load_node(&inputs, HostChecks::All, NOW_MS).into_result().unwrap();
    assert_eq!((config.members.len(), config.seeds.len()), (0, 1));
}

#[test]
fn sites_and_their_levels_are_read() {
    let settings = "[namespaces.default]\nr = 'local-quorum'\nw = 'each-quorum'\n\
                    [[members]]\nname = 'n1'\nquic = 'h1:1'\nsite = 'eu'\nzone = 'a'\n\
                    [[members]]\nname = 'n2'\nquic = 'h2:1'\n";
    let config =
        load_node(&file("sites", &format!("{NODE}{settings}")), HostChecks::All, NOW_MS).into_result().unwrap();
    let zones: Vec<&str> = config.members.iter().map(|member| member.zone.as_str()).collect();
    assert_eq!((config.zone.as_str(), &zones[..]), ("eu/a", &["eu/a", "default"][..]));
    let policy = &config.namespaces[&Namespace::default()];
    assert_eq!((policy.r, policy.w), (Consistency::LOCAL_QUORUM, Consistency::EACH_QUORUM));
}

#[test]
fn default_site_counts_as_set_only_if_written() {
    let member = "[[members]]\nname = 'n1'\nquic = 'h1:1'\n";
    for (site, is_set) in [("", false), ("site = 'default'\n", true)] {
        let inputs = file("default-site", &format!("{NODE}{member}{site}"));
        assert_eq!(load_node(&inputs, HostChecks::All, NOW_MS).into_result().unwrap().is_site_set, is_set);
    }
}

#[test]
fn rate_limits_are_read_by_name() {
    let limits = "[rate_limits]\nclient_requests = '*=10, web@shop=20'\nclient_bytes = 'web@shop=1KiB'\n\
                  namespace_requests = 'carts=30'\nnamespace_bytes = '*=2MiB'\n";
    let config = load_node(&file("rates", &format!("{NODE}{limits}")), HostChecks::All, NOW_MS).into_result().unwrap();
    let rates = |limit: RateLimit| (limit.requests, limit.bytes);
    assert_eq!(rates(config.rate_limits.clients.get("web@shop")), (Some(20), Some(1 << 10)));
    assert_eq!(rates(config.rate_limits.clients.get("other")), (Some(10), None));
    assert_eq!(rates(config.rate_limits.namespaces.get("carts")), (Some(30), Some(2 << 20)));
}

#[test]
fn layer_precedence() {
    let mut inputs = file("layers", &format!("{NODE}[net]\nlanes = 2\nmtu_max = 1300\n[gossip]\ninterval_ms = 700\n"));
    inputs.env.insert("DYNAMOMINI_NET_LANES".to_owned(), "3".to_owned());
    inputs.env.insert("DYNAMOMINI_NET_MTU_MAX".to_owned(), "1400".to_owned());
    inputs.flags.push(("net.lanes".to_owned(), "5".to_owned()));
    let config = load_node(&inputs, HostChecks::All, NOW_MS).into_result().unwrap();
    assert_eq!((config.lanes, config.mtu_max), (5, 1400));
    assert_eq!(config.gossip.interval, Some(Duration::from_millis(700)));
    assert_eq!((config.gossip.preset, config.gossip.push_pull), (Preset::Lan, None), "defaults come from the preset");
    assert_eq!(config.data_dir, fixture_dir().join("data"), "a path is relative to the file");
}

#[test]
fn builds_full_node_config() {
    let config = load_node(&file("rich", &format!("{NODE}{RICH}")), HostChecks::All, NOW_MS).into_result().unwrap();
    let EngineConfig::Redis(redis) = &config.storage.engine else { panic!("not Redis") };
    assert_eq!(redis.endpoint, RedisEndpoint::Tcp("10.0.0.9:6379".parse().unwrap()));
    assert_eq!(redis.password.as_ref().map(Secret::expose), Some("hunter2"));
    assert_eq!(redis.database, 2);
    assert_eq!(config.storage.durability, Durability::Interval(Duration::from_millis(100)));
    let orders = &config.namespaces[&Namespace::new("orders").unwrap()];
    assert_eq!((orders.n, orders.r, orders.w), (5, Consistency::Count(1), Consistency::All));
    assert_eq!(orders.conflict, ConflictPolicy::LastWriteWins);
    assert_eq!(orders.ttl, Some(Duration::from_secs(7 * 86_400)));
    assert_eq!((config.zone.as_str(), config.weight), ("east", 250), "taken from [[members]]");
    assert_eq!(config.advertise.quic.map(|at| at.to_string()).as_deref(), Some("10.0.0.1:7400"));
    let names: Vec<&str> = config.members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["n1", "n2"], "ordered by name");
}

#[test]
fn no_members_means_single_node() {
    let text = NODE.replacen("127.0.0.1:0", "127.0.0.1:7400", 1);
    let config = load_node(&file("alone", &text), HostChecks::None, NOW_MS).into_result().unwrap();
    assert_eq!(config.members.len(), 1);
    assert_eq!(config.members[0].quic.to_string(), "127.0.0.1:7400");
}

#[test]
fn seeds_leave_members_empty() {
    let text = NODE.replacen("127.0.0.1:0", "127.0.0.1:7400", 1);
    let text = text.replacen("[cluster]\n", "[cluster]\nseeds = [\"10.0.0.1:7400\", \"db.example.org:7400\"]\n", 1);
    let config = load_node(&file("seeds", &text), HostChecks::None, NOW_MS).into_result().unwrap();
    assert!(config.members.is_empty());
    assert_eq!(
        config.seeds.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["10.0.0.1:7400", "db.example.org:7400"]
    );
}

#[test]
fn wildcard_gossip_advertises_quic_host() {
    let text = NODE.replacen("127.0.0.1:0", "0.0.0.0:7400", 1).replacen("127.0.0.1:0", "0.0.0.0:7401", 1);
    let text = format!("{text}[advertise]\nquic = \"db1.example.org:9000\"\n");
    let config = load_node(&file("everywhere", &text), HostChecks::None, NOW_MS).into_result().unwrap();
    assert_eq!(config.advertise.gossip.map(|at| at.to_string()).as_deref(), Some("db1.example.org:7401"));
}

#[test]
fn members_can_come_from_flags_and_environment() {
    let mut inputs = file("members", &format!("{NODE}{RICH}"));
    inputs.env.insert("DYNAMOMINI_MEMBERS".to_owned(), "name=n1,quic=a:1; name=n3,quic=b:2,zone=west".to_owned());
    let config = load_node(&inputs, HostChecks::None, NOW_MS).into_result().unwrap();
    assert_eq!(config.members.iter().map(|member| member.zone.as_str()).collect::<Vec<_>>(), ["default", "west"]);
    inputs.members.push("name=n1,quic=c:3".to_owned());
    let config = load_node(&inputs, HostChecks::None, NOW_MS).into_result().unwrap();
    assert_eq!(config.members[0].quic.to_string(), "c:3");
}

#[test]
fn warns_only_about_misspelled_variables() {
    let mut inputs = file("typo", NODE);
    inputs.env.insert("DYNAMOMINI_STORGE_ENGINE".to_owned(), "redis".to_owned());
    inputs.env.insert("DYNAMOMINI_SERVICE_HOST".to_owned(), "10.0.0.1".to_owned());
    let validated = load_node(&inputs, HostChecks::None, NOW_MS);
    let warnings: Vec<String> = validated.merged.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(
        warnings[0],
        "environment DYNAMOMINI_STORGE_ENGINE: is not a setting; did you mean DYNAMOMINI_STORAGE_ENGINE?"
    );
    assert!(!warnings.iter().any(|warning| warning.contains("SERVICE_HOST")), "{warnings:?}");
}

#[test]
fn warns_about_too_few_members() {
    let warnings = |more: &str| {
        let validated = load_node(&file("few", &format!("{NODE}{more}")), HostChecks::None, NOW_MS);
        validated.merged.warnings.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert!(warnings("")[0].contains("this node forms a single-node cluster"));
    let member = |name: &str, port| format!("[[members]]\nname = \"{name}\"\nquic = \"h:{port}\"\n");
    let two = member("n1", 1) + &member("n2", 2);
    assert_eq!(warnings(&two), [""; 0], "a small cluster gains the default number of copies as it grows");
    let raised = format!("[namespaces.default]\nn = 5\n{two}");
    assert!(warnings(&raised)[0].contains("the replication factor is 5, but the member count is 2"));
    assert_eq!(warnings(&(two + &member("n3", 3))), [""; 0]);
}

#[test]
fn warns_about_port_mismatch() {
    let warnings = |quic: &str, more: &str| {
        let text = NODE.replacen("127.0.0.1:0", "0.0.0.0:7400", 1);
        let text = format!("{text}[[members]]\nname = \"n1\"\nquic = \"{quic}\"\n[namespaces.default]\nn = 1\n{more}");
        let validated = load_node(&file("port", &text), HostChecks::None, NOW_MS);
        validated.merged.warnings.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert!(warnings("h:7600", "")[0].contains("on port 7600, but listen.quic uses port 7400"));
    assert_eq!(warnings("h:7400", ""), [""; 0]);
    assert_eq!(warnings("h:7600", "[advertise]\nquic = \"h:7600\"\n"), [""; 0], "the port may differ behind a NAT");
}

#[test]
fn warns_about_too_few_partitions() {
    let members: String = (1..=60).map(|n| format!("[[members]]\nname = \"n{n}\"\nquic = \"h{n}:1\"\n")).collect();
    let validated = load_node(&file("many", &format!("{NODE}{members}")), HostChecks::None, NOW_MS);
    let warnings: Vec<String> = validated.merged.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("1024 partitions are recommended for up to 40 nodes") && warnings[0].contains("use 2048"),
        "{warnings:?}"
    );
}

#[test]
fn show_lists_sources_and_masks_secrets() {
    let mut inputs = file("show", &format!("{NODE}{RICH}"));
    inputs.env.insert("DYNAMOMINI_LOG_LEVEL".to_owned(), "debug".to_owned());
    inputs.flags.push(("net.lanes".to_owned(), "5".to_owned()));
    inputs.sets.push("namespaces.orders.ttl=never".to_owned());
    let validated = load_node(&inputs, HostChecks::None, NOW_MS);
    let lines: Vec<String> = show::text(&validated.merged)
        .lines()
        .map(|line| mask_fixture_dir(line).split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(lines.join("\n"), include_str!("show.txt").trim_end());
    let json = show::json(&validated.merged).to_string();
    assert!(!json.contains("hunter2"), "a secret was shown: {json}");
}

#[test]
fn library_reads_client_file_leniently() {
    const REST: &str = "[cluster]\nname = \"shop\"\n[tls]\nca = \"ca.crt\"\ncert = \"web.crt\"\nkey = \"web.key\"\n";
    let inputs = file("lenient", &format!("nodes = []\ntimeout_ms = \"1h\"\nr = 2\n{REST}"));
    let builder = format!("{:?}", ClientBuilder::from_config(inputs.file.as_ref().unwrap()).unwrap());
    assert!(builder.contains("timeout: 3600s, r: Some(Count(2))"), "{builder}");
    assert_eq!(load_client(&inputs, HostChecks::None, NOW_MS).merged.problems.len(), 2);

    let error = ClientBuilder::from_config(file("no-nodes", REST).file.unwrap()).unwrap_err();
    assert_eq!(mask_fixture_dir(&error.to_string()), "D/no-nodes.toml: nodes: is missing");
}

#[test]
fn builds_client_config() {
    let text = "nodes = [\"n1:7400\", \"[::1]:7500\"]\nr = 2\ntimeout_ms = 700\n[cluster]\nname = \"shop\"\n[tls]\nca = \"ca.crt\"\ncert = \"web.crt\"\nkey = \"web.key\"\n";
    let mut inputs = file("client", text);
    inputs.flags.push(("w".to_owned(), "all".to_owned()));
    inputs.env.insert("DYNAMOMINI_CLIENT_NAMESPACE".to_owned(), "orders".to_owned());
    let config: ClientConfig = load_client(&inputs, HostChecks::All, NOW_MS).into_result().unwrap();
    assert_eq!(config.nodes.iter().map(ToString::to_string).collect::<Vec<_>>(), ["n1:7400", "[::1]:7500"]);
    assert_eq!((config.r, config.w), (Some(Consistency::Count(2)), Some(Consistency::All)));
    assert_eq!(config.timeout, Duration::from_millis(700));
    assert_eq!(config.namespace.as_str(), "orders");
}

#[test]
fn redis_listener_drains_and_uses_tls_by_default_unless_on_loopback() {
    let listener = |sets: &[&str]| {
        let inputs = Inputs { sets: sets.iter().map(ToString::to_string).collect(), ..file("listener", NODE) };
        let config = load_node(&inputs, HostChecks::None, NOW_MS).into_result().ok()?;
        config.redis.map(|redis| (redis.tls, redis.drain.as_millis()))
    };
    let [public, loopback] = ["listen.redis=0.0.0.0:6379", "listen.redis=127.0.0.1:6379"];
    assert_eq!(listener(&[public]), Some((true, 3_000)));
    assert_eq!(listener(&[public, "redis.tls=false"]), Some((true, 3_000)));
    assert_eq!(listener(&[public, "redis.plaintext=true", "redis.drain_ms=0"]), Some((false, 0)));
    assert_eq!(listener(&[loopback]), Some((false, 0)));
    assert_eq!(listener(&[loopback, "redis.tls_cert=c", "redis.tls_key=k"]), Some((true, 0)));
    assert_eq!(listener(&[public, "redis.tls_cert=c"]), None);
    assert_eq!(listener(&[public, "redis.plaintext=true", "redis.tls=true"]), None);
}
